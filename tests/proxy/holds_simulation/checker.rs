//! Checks the promise against what the apps and clients experience.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_proxy::rules::holds::is_counted;
use ringpost_proxy::rules::target::owner;

use crate::clients::{ROOMS, Request, key};
use crate::node::with_holds;
use crate::world::{Machine, Pid, World, secs};

/// One room on one instance of the app.
#[derive(Debug, Default)]
struct Room {
    connections: usize,
    closed_at: Duration,
}

#[derive(Default)]
pub struct Checker {
    /// Whether a node has crashed, paused or been cut off, and the cluster has yet to recover.
    pub is_faulty: bool,
    /// The pairs of machines that a fault has kept from hearing each other since then.
    pub separated: BTreeSet<(Machine, Machine)>,
    /// Since when the network has been fast enough to serve every request, if it is.
    pub prompt_since: Option<Duration>,
    /// When each node last asked each other one, while the cluster is at rest.
    pub questions: Option<BTreeMap<(Pid, Machine), Duration>>,
    /// The room that the run has failed on.
    pub culprit: Option<usize>,
    pub served: usize,
    pub handoffs: usize,
    rooms: BTreeMap<(usize, Pid), Room>,
    /// The processes whose apps have exited.
    exited: BTreeSet<Pid>,
    /// The process that last accepted an offer for each room.
    acceptors: BTreeMap<usize, Pid>,
    /// The rooms that a fault has given to a second process while the first was running.
    split: BTreeSet<usize>,
    /// Since when a process's ring has given a room to another.
    foreign_since: BTreeMap<(usize, Pid), Duration>,
}

impl Checker {
    pub fn end_fault(&mut self) {
        self.is_faulty = false;
        self.separated.clear();
        self.split.clear();
        // Gossip alone cannot keep a fault from leaving two copies behind.
        self.rooms.retain(|_, room| room.connections > 0);
    }
}

pub fn on_app_exit(world: &mut World, pid: Pid) {
    world.checker.exited.insert(pid);
}

fn fail(world: &mut World, room: usize, message: &str) -> ! {
    world.checker.culprit = Some(room);
    panic!("room {room} {message}");
}

pub fn on_accept(world: &mut World, pid: Pid, room: usize) {
    let checker = &mut world.checker;
    let before = checker.acceptors.insert(room, pid).filter(|it| *it != pid);
    checker.handoffs += usize::from(before.is_some());
    if checker.is_faulty && before.is_some_and(|it| world.nodes[it].is_running) {
        checker.split.insert(room);
    }
}

pub fn on_open(world: &mut World, pid: Pid, room: usize) {
    world.log(pid, Some(room), "opens");
    let (now, delay) = (world.now, world.settings.timing.handoff_delay);
    // Unless the operator has declared otherwise, an app keeps its rooms until it exits.
    let timing = world.settings.timing;
    let never_unloads = timing.awaits_exit && timing.rebalance.is_none();
    let has_exited = |pid| world.checker.exited.contains(pid);
    let mut instances = world.checker.rooms.range((room, 0)..(room + 1, 0));
    let rival = instances.find(|((_, other), state)| {
        let is_cached = never_unloads && !has_exited(other);
        *other != pid && (state.connections > 0 || now < state.closed_at + delay || is_cached)
    });
    if let Some(((_, other), state)) = rival.filter(|_| !world.checker.is_faulty) {
        let message = format!("opens on pid {pid}, but is in use on pid {other}: {state:?}");
        fail(world, room, &message);
    }
    let checker = &mut world.checker;
    checker.rooms.entry((room, pid)).or_default().connections += 1;
    checker.served += 1;
}

pub fn on_close(world: &mut World, pid: Pid, room: usize) {
    world.log(pid, Some(room), "closes");
    let state = world.checker.rooms.get_mut(&(room, pid)).expect("open");
    state.connections -= 1;
    state.closed_at = world.now;
}

/// Checks that a node has a reason to close a room's connections.
pub fn on_release(world: &mut World, pid: Pid, room: usize) {
    world.log(pid, Some(room), "is released");
    let (node, checker) = (&world.nodes[pid], &world.checker);
    let since = checker.foreign_since.get(&(room, pid));
    let period = world.settings.timing.rebalance;
    let is_due = since.zip(period).map(|(since, period)| *since + period / 2);
    let has_reason = node.is_closed
        || world.now < node.refuses_until
        || checker.is_faulty && !node.holds.view().me().is_some_and(is_counted)
        || is_due.is_some_and(|due| world.now >= due)
        || checker.split.contains(&room);
    if !has_reason {
        fail(world, room, &format!("is closed needlessly by pid {pid}"));
    }
}

pub fn on_timeout(world: &mut World, request: Request) {
    world.log(request.entry, Some(request.room), "times out");
    let since = world.checker.prompt_since;
    if request.was_ready && since.is_some_and(|since| request.started_at >= since) {
        fail(world, request.room, &format!("is not served: {request:?}"));
    }
}

/// Checks that a running node is declared down only because of a fault.
pub fn on_gossip(world: &World, pid: Pid, view: &View) {
    let may_rejoin = world.checker.is_faulty || !view.me().is_some_and(Member::is_handing_off);
    let has_rejoined = view.rejoins != world.nodes[pid].holds.view().rejoins;
    assert!(
        may_rejoin || !has_rejoined,
        "pid {pid} rejoins in mid-handoff"
    );
    for member in view
        .members
        .iter()
        .filter(|it| it.state == MemberState::Down)
    {
        let other = &world.nodes[usize::try_from(member.generation.0 - 1).expect("a pid")];
        let has_left = !other.is_running || other.membership.next_deadline().is_none();
        // A starting node that met this process's successor first does not answer it.
        let own = world.nodes[pid].membership.identity();
        let is_successor = |it: &Member| it.generation > own.generation;
        let is_ignored = !member.standing.is_serving
            && other
                .membership
                .view()
                .member(&own.id)
                .is_some_and(is_successor);
        let has_cause = has_left || is_ignored || world.checker.is_faulty;
        assert!(has_cause, "pid {pid} falsely declares {} down", member.id);
    }
}

/// Checks that an entry node gives up on a holder only if a fault has come between them.
pub fn on_holder_lost(world: &mut World, request: Request, holder: Pid) {
    let [entry, to] = [request.entry, holder].map(|pid| world.nodes[pid].machine);
    if !world.checker.separated.contains(&(entry, to)) {
        let message = format!("is closed by n{entry}, although it could always reach n{to}");
        fail(world, request.room, &message);
    }
}

fn is_owner(view: &View, room: usize) -> bool {
    owner(view, view.partitions.at(key(room).0)).is_some_and(|it| it.id == view.me)
}

pub fn on_view(world: &mut World, pid: Pid) {
    for room in 0..ROOMS {
        let foreign_since = &mut world.checker.foreign_since;
        if is_owner(world.nodes[pid].holds.view(), room) {
            foreign_since.remove(&(room, pid));
        } else {
            foreign_since.entry((room, pid)).or_insert(world.now);
        }
    }
    check_takers(world);
}

/// Checks that at most one node would accept each room, so that a violation does not depend on a
/// client arriving at the right moment.
pub fn check_takers(world: &mut World) {
    if world.checker.is_faulty {
        return;
    }
    let running: Vec<_> = world.running().collect();
    for room in 0..ROOMS {
        let mut takers = running.clone();
        takers.retain(|&pid| {
            with_holds(world, pid, |it, now| it.locate(now, key(room), None)).is_ok()
        });
        if takers.len() > 1 {
            fail(world, room, &format!("has several takers: pids {takers:?}"));
        }
    }
}

/// Checks that every room in use is on its owner, once rebalancing has had its time.
pub fn check_balance(world: &mut World) {
    let stray = world.checker.rooms.iter().find(|((room, pid), state)| {
        state.connections > 0 && !is_owner(world.nodes[*pid].holds.view(), *room)
    });
    if let Some((&(room, pid), _)) = stray {
        fail(world, room, &format!("has not moved away from pid {pid}"));
    }
}

pub fn on_question(world: &mut World, pid: Pid, to: Machine) {
    let Some(questions) = &mut world.checker.questions else {
        return;
    };
    let last = questions.insert((pid, to), world.now);
    // After rebalancing, no node has a key that another needs to know of.
    let is_needed = world.settings.timing.rebalance.is_none();
    let is_due = last.is_none_or(|last| world.now >= last + secs(60));
    assert!(is_needed && is_due, "pid {pid} asks n{to} while at rest");
}
