//! A machine with its clock, its platform, and the keeper of `src/proxy/command/keeper.rs`.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use ringpost_proxy::rules::lifecycle::{Ending, Event};
use ringpost_proxy::rules::roster::Memory;

use crate::app::App;
use crate::settings::{DRIFT_MAX, Mode, Settings};
use crate::world::{Host, Pid, World, secs};
use crate::{checker, clients, handoffs, node};

/// These are the keeper's.
const RESTART_INTERVAL: Duration = secs(1);
const ABORT_TIMEOUT: Duration = secs(2);
/// How long DNS may take to follow the platform.
pub const DNS_LAG_MAX: Duration = secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    On,
    /// Nothing listens at the peer port.
    Off,
    /// Nothing runs, and nothing is refused.
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Command,
    Sidecar,
    Witness,
}

pub struct Machine {
    pub role: Role,
    pub power: Power,
    /// The speed of its clock.
    pub rate: f64,
    pub node: Option<Pid>,
    pub app: Option<App>,
    pub keeper: Option<Keeper>,
    /// How soon the platform starts `ringpost` again once it has exited, if at all.
    pub restart_delay: Option<Duration>,
    changed_at: Duration,
    dns_lag: Duration,
}

/// Its times are on the machine's clock.
#[derive(Default)]
pub struct Keeper {
    pub is_stopping: bool,
    aborted_at: Option<Duration>,
    /// The node that has died, and how its app is being ended.
    ending: Option<(Pid, Ending)>,
    /// Whether the node only says goodbye for its predecessor.
    is_last: bool,
}

impl Machine {
    pub fn new(host: Host, settings: &Settings, rng: &mut StdRng) -> Self {
        let is_last = host >= 2 && host + 1 == settings.machines;
        Self {
            role: match settings.mode {
                _ if settings.has_witness && is_last => Role::Witness,
                Mode::Sidecar => Role::Sidecar,
                _ => Role::Command,
            },
            power: Power::Off,
            rate: 1.0 + DRIFT_MAX * f64::from(rng.random_range(-2..=2)) / 2.0,
            node: None,
            app: None,
            keeper: None,
            restart_delay: None,
            changed_at: Duration::ZERO,
            dns_lag: DNS_LAG_MAX.mul_f64(rng.random()),
        }
    }

    pub fn clock(&self, now: Duration) -> Duration {
        now.mul_f64(self.rate)
    }
}

/// Starts `ringpost`, which remembers nothing.
pub fn start(world: &mut World, host: Host) {
    world.note(host, "start");
    set_power(world, host, Power::On);
    let machine = &mut world.machines[host];
    machine.restart_delay = None;
    machine.keeper = (machine.role == Role::Command).then(Keeper::default);
    node::start(world, host, Memory::default());
}

fn set_power(world: &mut World, host: Host, power: Power) {
    let machine = &mut world.machines[host];
    (machine.power, machine.changed_at, machine.keeper) = (power, world.now, None);
}

/// Sends `ringpost` its first or second signal.
pub fn order(world: &mut World, host: Host, order: Event) {
    world.log(host, format_args!("gets {order:?}"));
    let machine = &mut world.machines[host];
    let now = machine.clock(world.now);
    if let Some(keeper) = &mut machine.keeper {
        keeper.is_stopping = true;
        keeper.aborted_at = keeper.aborted_at.or((order == Event::Abort).then_some(now));
    }
    if let Some(pid) = machine.node {
        node::send(world, pid, order);
    }
}

/// Ends every process at once, and leaves the machine off or lost.
pub fn kill(world: &mut World, host: Host, power: Power) {
    world.note(
        host,
        if power == Power::Lost {
            "lost machine"
        } else {
            "killed container"
        },
    );
    set_power(world, host, power);
    if let Some(pid) = world.machines[host].node.take() {
        clients::on_exit(world, pid);
        handoffs::on_exit(world, pid);
    }
    handoffs::on_app_exit(world, host);
    world.machines[host].app = None;
}

/// Ends the app without warning. That of a sidecar is restarted.
pub fn crash_app(world: &mut World, host: Host) {
    world.note(host, "app crash");
    remove_app(world, host);
}

fn remove_app(world: &mut World, host: Host) {
    handoffs::on_app_exit(world, host);
    if world.machines[host].app.take().is_some()
        && let Some(pid) = world.machines[host].node
    {
        clients::on_app_exit(world, pid);
        if world.machines[host].role == Role::Command {
            node::send(world, pid, Event::AppExited);
        }
    }
}

/// Ends the node's process, whether or not it has asked for that.
pub fn end_node(world: &mut World, pid: Pid, has_crashed: bool) {
    let host = world.nodes[pid].host;
    world.machines[host].node = None;
    clients::on_exit(world, pid);
    handoffs::on_exit(world, pid);
    let (machine, node) = (&mut world.machines[host], &world.nodes[pid]);
    let (now, is_stopping) = (machine.clock(world.now), node.lifecycle.is_stopping());
    match &mut machine.keeper {
        Some(keeper) if !keeper.is_last => {
            keeper.is_stopping |= is_stopping;
            let closed_at = node.lease_end().map_or(now, |end| end.min(now));
            keeper.ending = Some((pid, Ending::forced(closed_at, world.settings.failover)));
        }
        // A sidecar or witness that is fenced restarts within its process.
        None if machine.role != Role::Command && !has_crashed && !is_stopping => {
            let memory = node.memory.clone();
            node::start(world, host, memory);
        }
        _ => set_power(world, host, Power::Off),
    }
}

pub fn poll(world: &mut World, host: Host) {
    poll_platform(world, host);
    let app = world.machines[host].app.as_ref();
    if app.is_some_and(|it| it.has_exited(world.now)) {
        world.log(host, "has no app anymore");
        remove_app(world, host);
    }
    poll_keeper(world, host);
    if let Some(pid) = world.machines[host].node
        && world.now >= world.nodes[pid].resumes_at
    {
        node::poll(world, pid);
    }
}

fn poll_platform(world: &mut World, host: Host) {
    let machine = &world.machines[host];
    let (power, age) = (machine.power, world.now.saturating_sub(machine.changed_at));
    // The platform cannot tell that a lost machine is dead, so only a scenario delists that.
    match power {
        _ if age < machine.dns_lag => {}
        Power::On => _ = world.network.listed.insert(host),
        Power::Off => _ = world.network.listed.remove(&host),
        Power::Lost => {}
    }
    if power != Power::On && machine.restart_delay.is_some_and(|it| age >= it) {
        start(world, host);
    } else if power == Power::On && machine.role == Role::Sidecar && machine.app.is_none() {
        world.machines[host].app = Some(App::start(world));
    }
}

fn poll_keeper(world: &mut World, host: Host) {
    let machine = &mut world.machines[host];
    let now = machine.clock(world.now);
    let Some(keeper) = &mut machine.keeper else {
        return;
    };
    if let Some(pid) = machine.node {
        let has_expired = world.nodes[pid].lease_end().is_some_and(|end| now >= end);
        if has_expired
            || keeper
                .aborted_at
                .is_some_and(|at| now >= at + ABORT_TIMEOUT)
        {
            if has_expired {
                checker::on_fence(world, host, "fence by the keeper");
            }
            end_node(world, pid, true);
        }
        return;
    }
    let (pid, mut ending) = keeper
        .ending
        .expect("a keeper without a node is ending one");
    let node = &world.nodes[pid];
    if node.is_expelled || keeper.aborted_at.is_some() {
        ending = Ending::within(now, Duration::ZERO);
    }
    if let Some(app) = &mut machine.app {
        if let Some(signal) = ending.signal(now) {
            app.signal(world.now, signal);
        }
    } else if node.has_left {
        set_power(world, host, Power::Off);
    } else if keeper.is_stopping || now >= node.origin + RESTART_INTERVAL {
        let (memory, is_last) = (node.memory.clone(), keeper.is_stopping);
        (keeper.is_last, keeper.aborted_at) = (is_last, is_last.then_some(now));
        world.note(host, "restart by the keeper");
        let pid = node::start(world, host, memory);
        if is_last {
            node::handle(world, pid, Event::Stop);
        }
    }
}
