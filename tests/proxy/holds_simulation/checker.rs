//! The promises. Each is checked against what the apps have in memory, and what clients see.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringpost_proxy::rules::holds::Kind;

use crate::clients::{self, ROOMS, Request, Room};
use crate::settings::Mode;
use crate::world::{Host, Pid, World, ms};

#[derive(Default)]
pub struct Checker {
    /// The machines that must not be fenced.
    pub protected: BTreeSet<Host>,
    /// Whether anything has happened but planned changes.
    pub has_faults: bool,
    /// How many of the requests of [`probe`] have yet to reach an app.
    probes: usize,
    last_hosts: BTreeMap<Room, Host>,
    /// With `--handoff-path`, the machines whose processes may end with a room's state.
    pub may_lose: BTreeSet<Host>,
    /// Each room's latest state, and whether that may have been lost since.
    states: BTreeMap<Room, (u64, bool)>,
    /// The rooms that have started afresh while nodes were between their goodbye and their exit,
    /// with those nodes' machines. One of them must lose the room's state.
    unexplained: BTreeMap<Room, BTreeSet<Host>>,
}

/// A request has found all of its room's state.
pub fn on_state(world: &mut World, room: Room, state: u64) {
    let before = world.checker.states.insert(room, (state, false));
    let (latest, may_be_lost) = before.unwrap_or_default();
    if world.settings.mode == Mode::Cooperating && state != latest + 1 {
        if !may_be_lost {
            let hosts: BTreeSet<_> = leavers(world).map(|it| world.nodes[it].host).collect();
            let may_be_explained =
                !hosts.is_empty() && world.checker.unexplained.insert(room, hosts).is_none();
            assert!(
                may_be_explained,
                "room {room} went from {latest} to {state}"
            );
        }
        *world.counts.entry("lost state").or_default() += 1;
    }
}

/// Notes that a process has ended with a room's state.
pub fn on_loss(world: &mut World, host: Host, room: Room) {
    if world.settings.mode == Mode::Cooperating {
        assert!(
            world.checker.may_lose.contains(&host),
            "n{host} has lost room {room}"
        );
        let unexplained = &mut world.checker.unexplained;
        if unexplained.get(&room).is_some_and(|it| it.contains(&host)) {
            unexplained.remove(&room);
        } else {
            world.checker.states.entry(room).or_default().1 = true;
        }
    }
}

/// A node has exited, and all of its states have been accounted for.
pub fn on_exit(world: &World, pid: Pid) {
    if leavers(world).all(|it| it == pid) {
        check_losses(world);
    }
}

/// Checks that every room that has started afresh has lost its state in a permitted way.
pub fn check_losses(world: &World) {
    let rooms = &world.checker.unexplained;
    assert!(rooms.is_empty(), "no exit has lost rooms {rooms:?}");
}

/// Returns the nodes that have said goodbye, and are still running.
fn leavers(world: &World) -> impl Iterator<Item = Pid> {
    let nodes = world.machines.iter().filter_map(|it| it.node);
    nodes.filter(|it| world.nodes[*it].is_leaving())
}

/// No key is on two running apps. `--stateless` promises that only without faults.
pub fn on_served(world: &mut World, host: Host, request: Request) {
    let room = request.room;
    if world.settings.mode != Mode::Stateless || !world.checker.has_faults {
        for other in world.hosts().filter(|it| *it != host) {
            let app = world.machines[other].app.as_ref();
            let has_room = app.is_some_and(|it| it.has(world.now, room));
            assert!(!has_room, "n{host} serves room {room}, which n{other} has");
        }
    }
    world.checker.probes -= usize::from(request.is_probe);
    *world.counts.entry("request").or_default() += 1;
    if world
        .checker
        .last_hosts
        .insert(room, host)
        .is_some_and(|it| it != host)
    {
        *world.counts.entry("handoff").or_default() += 1;
    }
}

/// Without faults, a request fails only at a node that has closed its client port since.
pub fn on_failure(world: &mut World, request: Request, why: &str) {
    let entry = &world.nodes[request.entry];
    let is_allowed = !request.is_probe && (world.checker.has_faults || entry.holder.is_closed);
    assert!(
        is_allowed,
        "{request:?} has failed at n{}: {why}",
        entry.host
    );
    *world.counts.entry("failed request").or_default() += 1;
}

pub fn on_fence(world: &mut World, host: Host, how: &'static str) {
    world.note(host, how);
    let settings = &world.settings;
    let has_leases = settings.mode != Mode::Stateless && settings.failover.0.is_some();
    let is_allowed =
        has_leases && world.checker.has_faults && !world.checker.protected.contains(&host);
    assert!(is_allowed, "n{host} must not be fenced: {how}");
}

/// Checks that each of these machines is ready, and finds every room within this time.
pub fn probe(world: &mut World, hosts: &[Host], patience: Duration) {
    assert!(!hosts.is_empty());
    for &host in hosts {
        let entry = world.machines[host].node;
        let Some(entry) = entry.filter(|it| world.nodes[*it].is_ready()) else {
            let obstacle = world.node_on(host).map(|it| it.roster.obstacle());
            panic!("n{host} is not ready: {obstacle:?}");
        };
        for room in 0..ROOMS {
            world.checker.probes += 1;
            let request = Request {
                room,
                entry,
                kind: Kind::Exchange,
                started_at: world.now,
                ends_at: world.now + ms(100),
                is_probe: true,
            };
            clients::send(world, request);
        }
    }
    let deadline = world.now + patience;
    while world.checker.probes > 0 {
        let count = world.checker.probes;
        assert!(world.now < deadline, "{count} requests are still waiting");
        world.run(ms(20).min(deadline.saturating_sub(world.now)));
    }
}

/// Checks that these machines are one cluster, which has no other members.
pub fn check_agreement(world: &World, hosts: &[Host]) {
    let view = |host: &Host| world.node_on(*host).expect("it runs").holder.holds.view();
    let all: BTreeSet<_> = hosts.iter().map(|it| view(it).me.process).collect();
    for host in hosts {
        let members: BTreeSet<_> = view(host).members.iter().map(|it| it.process).collect();
        assert_eq!(members, all, "the roster of n{host}");
    }
}
