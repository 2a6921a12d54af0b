//! A node's views and holds, driven as `cluster.rs` and `holder.rs` in `src/proxy/` drive them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringpost_cluster::ring::{Partitions, Ring, RingNode, Seed};
use ringpost_proxy::rules::holds::Holds;
use ringpost_proxy::rules::member::ProcessId;
use ringpost_proxy::rules::view::{Snapshot, View};

use crate::network::{self, Call};
use crate::world::{Pid, World, ms, secs};
use crate::{clients, handoffs, node};

const HOLDS_TICK: Duration = ms(250);
const ASK_TIMEOUT: Duration = secs(5);
const RING_PAUSE_PER_PAIR: Duration = Duration::from_micros(500);
const RING_PAUSE_MAX: Duration = secs(2);
/// Far fewer than a real ring has, but enough for the largest cluster.
const PARTITIONS: Partitions = Partitions(8);

thread_local! {
    /// Building rings would otherwise take most of the time.
    static RINGS: RefCell<BTreeMap<Vec<RingNode>, Arc<Ring>>> = RefCell::default();
}

pub struct Holder {
    pub holds: Holds,
    /// Whether the node has closed its connections, because it is stopping.
    pub is_closed: bool,
    /// The latest snapshot that has no view yet, and the true time at which it gets one.
    snapshot: Option<Snapshot>,
    builds_at: Duration,
    tends_at: Duration,
}

impl Holder {
    pub fn new(holds: Holds) -> Self {
        Self {
            holds,
            is_closed: false,
            snapshot: None,
            builds_at: Duration::ZERO,
            tends_at: Duration::ZERO,
        }
    }
}

pub fn view(snapshot: Snapshot) -> Arc<View> {
    let build = |nodes: &Vec<_>| Arc::new(Ring::build(Seed(0), PARTITIONS, nodes.clone()));
    Arc::new(View::new(snapshot, PARTITIONS, |nodes| {
        RINGS.with_borrow_mut(|rings| Arc::clone(rings.entry(nodes).or_insert_with_key(build)))
    }))
}

/// Runs `f`, and then closes the connections of any keys that it has released.
pub fn with_holds<R>(world: &mut World, pid: Pid, f: impl FnOnce(&mut Holds, Duration) -> R) -> R {
    let now = node::now(world, pid);
    let holds = &mut world.nodes[pid].holder.holds;
    let result = f(holds, now);
    for key in holds.take_released() {
        clients::on_release(world, pid, key);
    }
    result
}

/// Has a view built, which takes a while. Snapshots that arrive meanwhile replace this one.
pub fn follow(world: &mut World, pid: Pid, snapshot: Snapshot) {
    let holder = &mut world.nodes[pid].holder;
    if holder.snapshot.replace(snapshot).is_some() {
        return;
    }
    let delay = holder.builds_at.saturating_sub(world.now) + ms(1) + network::stall(world);
    world.after(delay, pid, move |world| {
        let holder = &mut world.nodes[pid].holder;
        let view = view(holder.snapshot.take().expect("one is waiting"));
        if !Arc::ptr_eq(&view.ring, &holder.holds.view().ring) {
            let count = u32::try_from(view.members.len()).expect("a small number");
            holder.builds_at = world.now + RING_PAUSE_MAX.min(RING_PAUSE_PER_PAIR * count * count);
        }
        with_holds(world, pid, |holds, now| holds.set_view(now, view));
        tend(world, pid);
        clients::on_view(world, pid);
    });
}

pub fn poll(world: &mut World, pid: Pid) {
    if world.now >= world.nodes[pid].holder.tends_at {
        tend(world, pid);
    } else {
        handoffs::tend(world, pid);
    }
}

/// Runs the timers of the holds, and sends their questions.
pub fn tend(world: &mut World, pid: Pid) {
    let (moving, asks, retry_in) = with_holds(world, pid, |holds, now| {
        let (moving, asks) = (holds.tick(now), holds.take_asks(now));
        (
            moving,
            asks,
            holds.next_retry().map(|at| at.saturating_sub(now)),
        )
    });
    if moving > 0 {
        world.note(world.nodes[pid].host, "rebalancing");
    }
    world.nodes[pid].holder.tends_at =
        world.now + retry_in.map_or(HOLDS_TICK, |it| it.min(HOLDS_TICK));
    handoffs::tend(world, pid);
    for ask in asks {
        let question = ask.question.clone();
        let answer = move |world: &mut World, callee| {
            let answer = with_holds(world, callee, |holds, now| holds.answer(now, &question));
            tend(world, callee);
            answer
        };
        call(
            world,
            (pid, ask.to),
            ASK_TIMEOUT,
            answer,
            move |world, answer| {
                if with_holds(world, pid, |holds, now| {
                    holds.on_answer(now, &ask, answer.flatten())
                }) > 0
                {
                    world.note(world.nodes[pid].host, "conflict");
                }
                tend(world, pid);
            },
        );
    }
}

/// Calls a member. Any other process at its address closes the connection.
pub fn call<T: 'static>(
    world: &mut World,
    (from, to): (Pid, ProcessId),
    timeout: Duration,
    handle: impl FnOnce(&mut World, Pid) -> T + 'static,
    finish: impl FnOnce(&mut World, Option<T>) + 'static,
) {
    let member = world.nodes[from].holder.holds.view().member(to);
    let call = Call {
        from,
        to: network::host_at(&member.expect("only members are called").profile.address),
        timeout,
        may_stall: true,
    };
    let admit = move |world: &mut World, pid: Pid| {
        let is_meant = world.nodes[pid].holder.holds.view().me.process == to;
        is_meant.then(|| handle(world, pid))
    };
    call.send(world, admit, move |world, result| {
        finish(world, result.ok().flatten());
    });
}
