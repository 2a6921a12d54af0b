//! A node's process: its roster, its lifecycle and its app's checks, driven as `membership.rs`,
//! `driver.rs` and `health.rs` in `src/proxy/` drive them.

use std::time::Duration;

use rand::RngExt as _;
use ringpost_base::id::{Generation, NodeId};
use ringpost_proxy::rules::health::{Health, Refusals};
use ringpost_proxy::rules::holds::Holds;
use ringpost_proxy::rules::lifecycle::{Action, Event, Lifecycle, Load, Phase, Plan};
use ringpost_proxy::rules::member::{AppState, Profile, Status};
use ringpost_proxy::rules::roster::seeds::SeedList;
use ringpost_proxy::rules::roster::{GOODBYE_TIMEOUT, Memory, Notice, Proof, Reply, Roster};

use crate::app::App;
use crate::holder::{self, Holder};
use crate::machine::{self, Role};
use crate::network::{self, Call, Failure};
use crate::settings::Mode;
use crate::world::{Host, Pid, World, ms, secs};
use crate::{checker, clients};

const CHECK_INTERVAL: Duration = secs(1);

pub struct Node {
    pub host: Host,
    /// Its start, on the machine's clock.
    pub origin: Duration,
    /// The true time at which a pause ends.
    pub resumes_at: Duration,
    pub roster: Roster,
    pub lifecycle: Lifecycle,
    pub holder: Holder,
    /// What it has reported to its keeper.
    pub memory: Memory,
    pub is_expelled: bool,
    pub has_left: bool,
    seeds: SeedList,
    /// Identifies the roster's timer, so that those that it has replaced do nothing.
    timer: u64,
    exit: Exit,
    health: (Health, Refusals),
    check_at: Duration,
}

/// The end of the driver.
#[derive(Default)]
struct Exit {
    left_at: Option<Duration>,
    is_due: bool,
}

impl Node {
    /// Returns when the lease ends, on the machine's clock.
    pub fn lease_end(&self) -> Option<Duration> {
        self.roster.lease_end().map(|end| self.origin + end)
    }

    pub fn is_leaving(&self) -> bool {
        self.exit.left_at.is_some()
    }

    pub fn is_ready(&self) -> bool {
        let me = &self.holder.holds.view().me.profile;
        self.lifecycle.phase() == Phase::Serving && me.has_joined() && me.app != AppState::Starting
    }
}

/// Returns a process's age on its own clock.
pub fn now(world: &World, pid: Pid) -> Duration {
    let node = &world.nodes[pid];
    let clock = world.machines[node.host].clock(world.now);
    clock.saturating_sub(node.origin)
}

pub fn start(world: &mut World, host: Host, memory: Memory) -> Pid {
    let (pid, settings, role) = (
        world.nodes.len(),
        &world.settings,
        world.machines[host].role,
    );
    let name = if settings.has_duplicate_id && host == 1 {
        0
    } else {
        host
    };
    let me = Profile {
        address: network::address(host),
        // Wall clocks may be wrong, so a later process can have a lower generation.
        generation: Generation((world.rng.random_range(0..2) << 32) | pid as u64),
        id: NodeId::new(&format!("n{name}")).expect("a valid ID"),
        url: "".into(),
        weight: 1,
        failover: settings.failover,
        linger: settings.linger() * u32::from(role == Role::Sidecar),
        revision: 0,
        status: Status::Joining,
        app: if role == Role::Witness {
            AppState::Absent
        } else {
            AppState::Starting
        },
    };
    world.log(host, format_args!("runs {:?}", me.process()));
    let seeds = network::resolve(world, host, &SeedList::default());
    let mut roster = Roster::new(me, settings.mode == Mode::Stateless, seeds.clone(), memory);
    let view = holder::view(roster.take_snapshot().expect("the first is news"));
    world.nodes.push(Node {
        host,
        origin: world.machines[host].clock(world.now),
        resumes_at: Duration::ZERO,
        lifecycle: Lifecycle::new(Plan {
            runs_app: role == Role::Command,
            has_handoff_path: settings.timing().has_handoff_path,
            drain_timeout: settings.drain_timeout,
            failover: settings.failover,
        }),
        holder: Holder::new(Holds::new(view, settings.timing(), world.rng.random())),
        memory: roster.memory(),
        roster,
        is_expelled: false,
        has_left: false,
        seeds,
        timer: 0,
        exit: Exit::default(),
        health: Default::default(),
        check_at: Duration::ZERO,
    });
    world.machines[host].node = Some(pid);
    set_timer(world, pid, Duration::ZERO);
    pid
}

/// Runs `f`, and then publishes whatever has changed.
pub fn with_roster<R>(
    world: &mut World,
    pid: Pid,
    f: impl FnOnce(&mut Roster, Duration) -> R,
) -> R {
    let now = now(world, pid);
    let was_eager = world.nodes[pid].roster.is_eager();
    let result = f(&mut world.nodes[pid].roster, now);
    while let Some(notice) = world.nodes[pid].roster.poll_notice() {
        on_notice(world, pid, &notice);
    }
    let node = &mut world.nodes[pid];
    let snapshot = node.roster.take_snapshot();
    let should_wake = snapshot.is_some() || node.roster.is_eager() && !was_eager;
    if let Some(snapshot) = snapshot {
        node.memory = node.roster.memory();
        holder::follow(world, pid, snapshot);
    }
    if should_wake {
        set_timer(world, pid, Duration::ZERO);
    }
    result
}

fn on_notice(world: &mut World, pid: Pid, notice: &Notice) {
    let host = world.nodes[pid].host;
    match notice {
        Notice::Joined { has_started_ring } => {
            world.note(
                host,
                if *has_started_ring {
                    "new ring"
                } else {
                    "join"
                },
            );
            send(world, pid, Event::Joined);
        }
        Notice::LeaseEnded(at) => {
            checker::on_fence(world, host, "fence");
            send(world, pid, Event::LeaseEnded(*at));
        }
        Notice::Expelled => {
            checker::on_fence(world, host, "expulsion");
            world.nodes[pid].is_expelled = true;
            send(world, pid, Event::Expelled);
        }
        Notice::Added(it) => {
            world.log(host, format_args!("adds {} {:?}", it.address, it.process()));
        }
        Notice::Forgotten(it) => {
            world.log(host, format_args!("forgets {}", it.address));
            world.note(host, "forgetting");
        }
        Notice::Removed(it, proof) => {
            world.log(
                host,
                format_args!("removes {} {:?}", it.address, it.process()),
            );
            world.note(
                host,
                match proof {
                    Proof::Goodbye => "goodbye",
                    Proof::Successor => "successor",
                    Proof::Expiry => "expiry",
                    Proof::Operator => "dismissal",
                    Proof::Hearsay => "hearsay",
                },
            );
        }
    }
}

fn set_timer(world: &mut World, pid: Pid, delay: Duration) {
    let timer = world.next_id();
    world.nodes[pid].timer = timer;
    world.after(delay, pid, move |world| {
        if world.nodes[pid].timer == timer {
            send_heartbeats(world, pid);
        }
    });
}

fn send_heartbeats(world: &mut World, pid: Pid) {
    let host = world.nodes[pid].host;
    let seeds = network::resolve(world, host, &world.nodes[pid].seeds);
    world.nodes[pid].seeds = seeds.clone();
    let (calls, wait) = with_roster(world, pid, |roster, now| {
        roster.set_seeds(seeds);
        (roster.tick(now), roster.next_tick().saturating_sub(now))
    });
    // Timers have a resolution of a millisecond.
    set_timer(
        world,
        pid,
        wait.min(secs(60)).div_f64(world.machines[host].rate) + ms(1),
    );
    for call in calls {
        let line = Call {
            from: pid,
            to: network::host_at(&call.to),
            timeout: world.settings.failover.round(),
            may_stall: false,
        };
        let answer = move |world: &mut World, callee| {
            with_roster(world, callee, |it, now| {
                it.on_heartbeat(now, &call.heartbeat)
            })
        };
        line.send(world, answer, move |world, result| {
            let reply = match result {
                Ok(Some(answer)) => Reply::Answer(answer),
                Err(Failure::Refused) => Reply::Refused,
                Ok(None) | Err(Failure::Silent) => Reply::Silent,
            };
            with_roster(world, pid, |it, now| {
                it.on_reply(now, &call.to, call.round, reply);
            });
        });
    }
}

/// Queues an event for the driver, which has another thread.
pub fn send(world: &mut World, pid: Pid, event: Event) {
    world.after(Duration::ZERO, pid, move |world| handle(world, pid, event));
}

pub fn handle(world: &mut World, pid: Pid, event: Event) {
    let now = now(world, pid);
    world.nodes[pid].lifecycle.handle(now, event);
    drive(world, pid);
}

pub fn poll(world: &mut World, pid: Pid) {
    check_app(world, pid);
    holder::poll(world, pid);
    if world.nodes[pid].lifecycle.phase() > Phase::Serving {
        drive(world, pid);
    }
}

fn drive(world: &mut World, pid: Pid) {
    let (now, host) = (now(world, pid), world.nodes[pid].host);
    if let Some(signal) = world.nodes[pid].lifecycle.signal(now)
        && let Some(app) = &mut world.machines[host].app
    {
        app.signal(world.now, signal);
    }
    while !world.nodes[pid].exit.is_due {
        let node = &mut world.nodes[pid];
        let load = Load {
            has_busy_keys: node.holder.holds.has_busy_keys(),
            is_handing_off: node.holder.holds.is_handing_off(),
            is_settled: node.holder.holds.is_settled(now),
            is_idle: world.clients.is_idle(pid),
        };
        let Some(action) = node.lifecycle.poll(now, load) else {
            return;
        };
        world.log(host, format_args!("{action:?}"));
        match action {
            Action::StartApp => {
                assert!(world.machines[host].app.is_none(), "n{host} has two apps");
                world.machines[host].app = Some(App::start(world));
            }
            Action::LeaveRing => with_roster(world, pid, |roster, _| roster.drain()),
            Action::HandOffAll => holder::with_holds(world, pid, |holds, _| holds.hand_off_all()),
            Action::Close => {
                world.nodes[pid].holder.is_closed = true;
                holder::with_holds(world, pid, |holds, _| holds.close());
                clients::on_close(world, pid);
            }
            Action::Goodbye { has_let_go } => {
                with_roster(world, pid, |roster, now| roster.leave(now, has_let_go));
                world.nodes[pid].exit.left_at = Some(now);
            }
            Action::Halt => clients::on_exit(world, pid),
            Action::StopRouting => clients::stop_routing(world, pid),
            Action::Exit => world.nodes[pid].exit.is_due = true,
        }
    }
    let node = &mut world.nodes[pid];
    let left_at = node.exit.left_at;
    if left_at.is_none_or(|at| node.roster.has_said_goodbye() || now >= at + GOODBYE_TIMEOUT) {
        node.has_left = left_at.is_some();
        machine::end_node(world, pid, false);
    }
}

fn check_app(world: &mut World, pid: Pid) {
    let now = now(world, pid);
    let node = &mut world.nodes[pid];
    let machine = &world.machines[node.host];
    let is_sidecar = machine.role == Role::Sidecar;
    if now < node.check_at || node.holder.is_closed || machine.app.is_none() && !is_sidecar {
        return;
    }
    let app = machine.app.as_ref().filter(|it| it.is_listening(world.now));
    let has_passed = app.is_some_and(|it| world.now >= it.fails_until);
    let is_gone = node.health.1.record(app.is_none(), now);
    let state = match node.health.0.record(has_passed, now, now) {
        AppState::Starting if is_sidecar => AppState::Down,
        state => state,
    };
    if state != AppState::Starting {
        node.check_at = now + CHECK_INTERVAL;
        with_roster(world, pid, |roster, _| roster.set_app(state));
    }
    if is_gone && is_sidecar {
        holder::with_holds(world, pid, |holds, _| holds.release_all());
    }
}
