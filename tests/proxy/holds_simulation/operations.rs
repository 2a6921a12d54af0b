//! What operators and accidents do to a cluster. The scenarios are made of these steps.

use std::time::Duration;

use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use ringpost_proxy::rules::lifecycle::Event;
use ringpost_proxy::rules::roster::DismissError;

use crate::machine::{self, Power, Role};
use crate::world::{Host, Pid, World, ms, secs};
use crate::{checker, network, node};

/// How long a cluster gets to become whole, in addition to two handoff delays.
const RECOVERY: Duration = secs(35);

pub fn all(world: &World) -> Vec<Host> {
    world.hosts().collect()
}

/// Splits the machines at random into this many, and the rest.
pub fn split(world: &mut World, count: usize) -> (Vec<Host>, Vec<Host>) {
    let mut some = all(world);
    some.shuffle(&mut world.rng);
    let rest = some.split_off(count);
    (some, rest)
}

/// Starts every machine in any order, at once or spread out.
pub fn start_cluster(world: &mut World) {
    let gap_max = world.up_to_one_of(&[0, 30, 1000, 12_000]);
    for host in split(world, 0).1 {
        machine::start(world, host);
        let gap = world.up_to(gap_max);
        world.run(gap);
    }
    settle(world, &all(world));
}

/// Waits until these machines are a cluster in which all is well, and checks that it serves.
pub fn settle(world: &mut World, hosts: &[Host]) {
    let delay = world.settings.timing().handoff_delay;
    let deadline = world.now + RECOVERY + 2 * delay;
    while world.now < deadline && !hosts.iter().all(|it| is_well(world, *it, hosts.len())) {
        world.run(secs(1));
    }
    let entries: Vec<_> = hosts.iter().copied().take(7).collect();
    checker::probe(world, &entries, secs(15) + delay);
    checker::check_agreement(world, hosts);
}

/// Returns whether a node is ready, has a fresh lease, and knows this many members that are too.
fn is_well(world: &World, host: Host, count: usize) -> bool {
    world.node_on(host).is_some_and(|node| {
        let (view, failover) = (node.holder.holds.view(), world.settings.failover);
        let fresh_end = world.machines[host].clock(world.now) + failover.lease();
        let has_app = world.machines[host].role != Role::Witness;
        node.is_ready()
            && (view.me.is_in_ring && view.me.profile.app.is_healthy() || !has_app)
            && node
                .lease_end()
                .is_none_or(|end| end + 2 * failover.beat() > fresh_end)
            && view.members.len() == count
            && view.members.iter().all(|member| {
                let other = world.node_on(network::host_at(&member.profile.address));
                other.is_some_and(|it| *it.holder.holds.view().me == **member)
            })
    })
}

/// Ends all faults and starts whatever is down. Everything must then serve again.
pub fn heal(world: &mut World) {
    world.note(0, "healing");
    world.network.heal();
    let resumes_at = world.nodes.iter().map(|it| it.resumes_at).max();
    world.run(resumes_at.unwrap_or_default().saturating_sub(world.now));
    for machine in &mut world.machines {
        machine.restart_delay = Some(Duration::ZERO);
    }
    // A node that is about to be fenced or to stop must not pass for a well one.
    world.run(secs(3));
    settle(world, &all(world));
    for machine in &mut world.machines {
        machine.restart_delay = None;
    }
}

/// Starts or stops a node, or has an app fail its checks. Another app is always left to serve.
pub fn change(world: &mut World, host: Host) {
    let has_spare = world.hosts().any(|other| {
        let is_serving = |it: &node::Node| it.is_ready() && it.holder.holds.view().me.is_in_ring;
        let is_stopping = world.machines[other]
            .keeper
            .as_ref()
            .is_some_and(|it| it.is_stopping);
        other != host && !is_stopping && world.node_on(other).is_some_and(is_serving)
    });
    if world.machines[host].power != Power::On {
        machine::start(world, host);
    } else if world.rng.random_ratio(1, 4) {
        let until = world.now + world.up_to(secs(15));
        if let Some(app) = &mut world.machines[host].app {
            app.fails_until = until;
            world.note(host, "failing checks");
        }
    } else if has_spare {
        machine::order(world, host, Event::Stop);
        maybe_restart(world, host);
        // The next step must see that it is stopping.
        world.run(ms(1));
    }
}

fn maybe_restart(world: &mut World, host: Host) {
    let delay = world.up_to_one_of(&[0, 1000, 20_000]);
    world.machines[host].restart_delay = world.rng.random_ratio(2, 3).then_some(delay);
}

/// Kills a process or a machine, after which `ringpost` starts afresh, if at all.
pub fn crash(world: &mut World, host: Host) {
    let Some(pid) = world.machines[host].node else {
        return;
    };
    let (has_keeper, is_awake) = (
        world.machines[host].keeper.is_some(),
        world.now >= world.nodes[pid].resumes_at,
    );
    match world.rng.random_range(0..7) {
        0 => machine::crash_app(world, host),
        1 => machine::kill(world, host, Power::Off),
        2 => machine::kill(world, host, Power::Lost),
        3 => {
            world.note(host, "second signal");
            machine::order(world, host, Event::Stop);
            machine::order(world, host, Event::Abort);
        }
        4 if has_keeper && is_awake => {
            world.note(host, "keeper crash");
            world.machines[host].keeper = None;
            node::send(world, pid, Event::KeeperLost);
        }
        _ => crash_node(world, host),
    }
    maybe_restart(world, host);
}

/// Returns the node, unless its keeper has died. Without both, nothing could end the app.
fn expendable_node(world: &World, host: Host) -> Option<Pid> {
    let machine = &world.machines[host];
    machine
        .node
        .filter(|_| machine.keeper.is_some() || machine.role != Role::Command)
}

pub fn crash_node(world: &mut World, host: Host) {
    if let Some(pid) = expendable_node(world, host) {
        world.note(host, "node crash");
        machine::end_node(world, pid, true);
    }
}

/// Freezes a node, while its keeper and its app run on.
///
/// Nothing closes the app's sockets for a frozen sidecar, so that wakes before it could be removed.
pub fn pause(world: &mut World, host: Host) {
    let mut duration = world.up_to_one_of(&[4000, 20_000, 40_000]);
    if let Some(pid) = expendable_node(world, host) {
        let (machine, node) = (&world.machines[host], &world.nodes[pid]);
        if machine.role == Role::Sidecar && world.settings.failover.0.is_some() {
            let left = node
                .lease_end()
                .unwrap_or_default()
                .saturating_sub(machine.clock(world.now));
            duration = duration.min(left + world.settings.failover.terminate_after());
        }
        world.log(host, format_args!("freezes for {duration:?}"));
        world.note(host, "pause");
        let resumes_at = &mut world.nodes[pid].resumes_at;
        *resumes_at = (world.now + duration).max(*resumes_at);
    }
}

/// Breaks some of the links between a group and the rest: all, one direction, or a random part.
pub fn partition(world: &mut World, near: &[Host], far: &[Host]) {
    let kind = match world.rng.random_range(0..5) {
        0 => {
            world.network.cut(near, far);
            "one-way partition"
        }
        1 => {
            world.network.cut(far, near);
            "one-way partition"
        }
        2 => {
            for (&a, &b) in near.iter().flat_map(|a| far.iter().map(move |b| (a, b))) {
                let links = [(a, b), (b, a)];
                let is_broken = world.rng.random_ratio(2, 3);
                let broken = links
                    .into_iter()
                    .filter(|_| is_broken && world.rng.random_ratio(3, 4));
                world.network.cuts.extend(broken);
            }
            "partial partition"
        }
        _ => {
            world.network.separate(near, far);
            "partition"
        }
    };
    world.note(near[0], kind);
    world.log(near[0], format_args!("cuts: {:?}", world.network.cuts));
}

/// Runs `ringpost remove` at a node.
pub fn dismiss(world: &mut World, at: Host, target: Host) -> Result<(), DismissError> {
    let pid = world.machines[at].node.expect("it runs");
    node::with_roster(world, pid, |it, now| {
        it.dismiss(now, &[network::address(target)])
    })
}
