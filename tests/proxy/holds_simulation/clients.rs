//! Takes requests to the apps as `forward.rs` and `lease.rs` in `src/proxy/` do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use ringpost_proxy::rules::holds::{Kind, Outcome};
use ringpost_proxy::rules::lifecycle::GRACE;
use ringpost_proxy::rules::member::ProcessId;
use ringpost_proxy::rules::search::Search;
use ringpost_proxy::rules::target::{Key, Refusal};

use crate::checker;
use crate::holder::{self, with_holds};
use crate::node::Node;
use crate::world::{Pid, World, ms, secs};

pub type Room = u64;
pub const ROOMS: Room = 24;
/// How long a holder waits for the request that follows its acceptance of an offer.
const FOLLOW_UP_TIMEOUT: Duration = secs(10);

/// Spreads the rooms evenly over the ring.
fn key(room: Room) -> Key {
    Key(room * (u64::MAX / ROOMS))
}

#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub room: Room,
    pub entry: Pid,
    pub kind: Kind,
    pub started_at: Duration,
    /// When the client hangs up. Until then, it reconnects whenever it is disconnected.
    pub ends_at: Duration,
    /// Whether the checker is waiting for it.
    pub is_probe: bool,
}

struct Searching {
    request: Request,
    search: Search,
    is_paused: bool,
}

/// An accepted offer, which has a share in a hold.
struct Connection {
    request: Request,
    holder: Pid,
    outcome: Outcome,
}

#[derive(Default)]
pub struct Clients {
    /// Each step of a search has a new ID, so that the events of earlier steps find nothing.
    searches: BTreeMap<u64, Searching>,
    connections: BTreeMap<u64, Connection>,
}

impl Clients {
    pub fn is_idle(&self, pid: Pid) -> bool {
        let is_involved = |it: &Connection| it.request.entry == pid || it.holder == pid;
        self.searches_at(pid).is_empty() && self.connections(is_involved).is_empty()
    }

    fn searches_at(&self, pid: Pid) -> Vec<u64> {
        let found = self
            .searches
            .iter()
            .filter(|(_, it)| it.request.entry == pid);
        found.map(|(id, _)| *id).collect()
    }

    fn connections(&self, is_wanted: impl Fn(&Connection) -> bool) -> Vec<u64> {
        let found = self.connections.iter().filter(|(_, it)| is_wanted(it));
        found.map(|(id, _)| *id).collect()
    }
}

/// Sends a short request or opens a long connection. Some rooms are popular, and others are rarely
/// in use.
pub fn arrive(world: &mut World) {
    let popular = world.rng.random_range(1..=ROOMS);
    let room = world.rng.random_range(0..popular) * 13 % ROOMS;
    let is_long = world.rng.random_ratio(1, 8);
    let kind = if is_long {
        Kind::Stream
    } else {
        Kind::Exchange
    };
    let ends_at = world.now + world.up_to(if is_long { secs(60) } else { ms(100) });
    connect(world, room, kind, ends_at);
}

/// Goes through a load balancer, which picks a ready node.
fn connect(world: &mut World, room: Room, kind: Kind, ends_at: Duration) {
    let host = world.pick(|world, host| world.node_on(host).is_some_and(Node::is_ready));
    if let Some(entry) = host.and_then(|it| world.machines[it].node) {
        let (started_at, is_probe) = (world.now, false);
        send(
            world,
            Request {
                room,
                entry,
                kind,
                started_at,
                ends_at,
                is_probe,
            },
        );
    }
}

pub fn send(world: &mut World, request: Request) {
    let me = world.nodes[request.entry].holder.holds.view().me.process;
    let search = Search::new(me, world.settings.timing().handoff_delay);
    step(world, request, search, None);
}

/// Makes the next offer of a search, unless its time runs out first.
fn step(world: &mut World, request: Request, search: Search, pause: Option<Duration>) {
    let left = (request.started_at + search.timeout).saturating_sub(world.now);
    let (id, is_paused) = (world.next_id(), true);
    world.clients.searches.insert(
        id,
        Searching {
            request,
            search,
            is_paused,
        },
    );
    world.after(left, request.entry, move |world| {
        if world.clients.searches.remove(&id).is_some() {
            checker::on_failure(world, request, "it has timed out");
        }
    });
    world.after(pause.unwrap_or_default(), request.entry, move |world| {
        offer(world, id);
    });
}

fn offer(world: &mut World, id: u64) {
    let Some(searching) = world
        .clients
        .searches
        .get_mut(&id)
        .filter(|it| it.is_paused)
    else {
        return;
    };
    searching.is_paused = false;
    let (request, node, referrer) = (
        searching.request,
        searching.search.node,
        searching.search.referrer,
    );
    let holder = &world.nodes[request.entry].holder;
    let (view, awaits_exit) = (holder.holds.view(), holder.holds.awaits_exit());
    let verdict = if holder.is_closed && request.kind == Kind::Stream {
        Err(Refusal::Final("it is stopping".into()))
    } else if node == view.me.process {
        accept(world, request.entry, request, referrer).map_err(|refusal| match refusal {
            Refusal::Releasing(_) if awaits_exit => Refusal::Final("it keeps the key".into()),
            refusal => refusal,
        })
    } else if view.is_unreachable(node) {
        Err(unreachable(view.member(node).is_some()))
    } else {
        let handle = move |world: &mut World, pid| accept(world, pid, request, referrer);
        return holder::call(
            world,
            (request.entry, node),
            secs(60),
            handle,
            move |world, it| {
                on_verdict(world, id, it.unwrap_or_else(|| Err(unreachable(false))));
            },
        );
    };
    on_verdict(world, id, verdict);
}

fn unreachable(is_member: bool) -> Refusal {
    if is_member {
        Refusal::Final("it does not answer heartbeats".into())
    } else {
        Refusal::NotNow("it is down".into())
    }
}

/// Returns whether a node can pass bytes to its app.
pub fn reaches_app(world: &World, pid: Pid) -> bool {
    let node = &world.nodes[pid];
    let machine = &world.machines[node.host];
    node.lease_end()
        .is_none_or(|end| machine.clock(world.now) < end)
        && machine
            .app
            .as_ref()
            .is_some_and(|it| it.is_listening(world.now))
}

fn accept(
    world: &mut World,
    pid: Pid,
    request: Request,
    referrer: Option<ProcessId>,
) -> Result<u64, Refusal> {
    let (key, kind, outcome) = (key(request.room), request.kind, Outcome::Unseen);
    let verdict = with_holds(world, pid, |holds, now| {
        holds.accept(now, key, referrer, kind)
    });
    world.log(
        world.nodes[pid].host,
        format_args!("room {}: {verdict:?}", request.room),
    );
    if matches!(verdict, Err(Refusal::NotNow(_))) {
        holder::tend(world, pid);
    }
    verdict?;
    if !reaches_app(world, pid) {
        with_holds(world, pid, |holds, now| {
            holds.finish(now, key, kind, outcome)
        });
        return Err(Refusal::NotNow("it cannot connect to its app".into()));
    }
    let id = world.next_id();
    world.clients.connections.insert(
        id,
        Connection {
            request,
            holder: pid,
            outcome,
        },
    );
    world.after(FOLLOW_UP_TIMEOUT, pid, move |world| {
        if world
            .clients
            .connections
            .get(&id)
            .is_some_and(|it| it.outcome == outcome)
        {
            end(world, id);
        }
    });
    Ok(id)
}

fn on_verdict(world: &mut World, id: u64, verdict: Result<u64, Refusal>) {
    match (world.clients.searches.remove(&id), verdict) {
        (Some(it), Err(Refusal::Final(why))) => checker::on_failure(world, it.request, &why),
        (Some(mut it), Err(refusal)) => {
            let pause = it.search.advance(&refusal, world.rng.random());
            step(world, it.request, it.search, pause);
        }
        (None, Err(_)) => {}
        (searching, Ok(id)) => {
            if let Some(holder) = world.clients.connections.get(&id).map(|it| it.holder) {
                let follow_up = if searching.is_some() { reach_app } else { end };
                let latency = world.up_to(world.settings.latency_max);
                world.after(latency, holder, move |world| follow_up(world, id));
            }
        }
    }
}

fn reach_app(world: &mut World, id: u64) {
    let Some(&Connection {
        request, holder, ..
    }) = world.clients.connections.get(&id)
    else {
        return;
    };
    if !reaches_app(world, holder) {
        return end(world, id);
    }
    let host = world.nodes[holder].host;
    checker::on_served(world, host, request);
    let name = request.room.to_string();
    assert!(with_holds(world, holder, |it, _| it
        .set_name(key(request.room), name.as_bytes())));
    let app = world.machines[host].app.as_mut().expect("it listens");
    let state = app.open(request.room);
    checker::on_state(world, request.room, state);
    world
        .clients
        .connections
        .get_mut(&id)
        .expect("it is open")
        .outcome = Outcome::Served;
    let duration = request.ends_at.saturating_sub(world.now) + ms(1);
    world.after(duration, holder, move |world| end(world, id));
}

/// Ends the app's side of a connection.
fn end(world: &mut World, id: u64) {
    let Some(Connection {
        request,
        holder,
        outcome,
    }) = world.clients.connections.remove(&id)
    else {
        return;
    };
    let Request {
        room,
        kind,
        ends_at,
        ..
    } = request;
    with_holds(world, holder, |holds, now| {
        holds.finish(now, key(room), kind, outcome)
    });
    let app = &mut world.machines[world.nodes[holder].host].app;
    if let Some(app) = app.as_mut().filter(|_| outcome == Outcome::Served) {
        app.close(world.now, room);
    }
    if world.now < ends_at && kind == Kind::Stream {
        world.after(ms(50), None, move |world| {
            connect(world, room, kind, ends_at);
        });
    }
}

/// Closes connections gracefully. Most close at once, but some take their whole grace period. An
/// offer that has been accepted still gets its request.
fn close(world: &mut World, is_affected: impl Fn(&Connection) -> bool) {
    for id in world.clients.connections(is_affected) {
        let connection = &world.clients.connections[&id];
        let (holder, is_open) = (connection.holder, connection.outcome == Outcome::Served);
        let delay = if is_open {
            world.up_to_one_of(&[20, 20, 20, 5000])
        } else {
            GRACE
        };
        world.after(delay, holder, move |world| end(world, id));
    }
}

pub fn on_release(world: &mut World, pid: Pid, released: Key) {
    close(world, |it| {
        it.holder == pid && key(it.request.room) == released
    });
}

pub fn on_view(world: &mut World, pid: Pid) {
    let view = Arc::clone(world.nodes[pid].holder.holds.view());
    for id in world.clients.searches_at(pid) {
        let it = world.clients.searches.get_mut(&id).expect("it is listed");
        let node = it.search.node;
        if it.is_paused {
            it.search.on_view_change();
            offer(world, id);
        } else if view.is_unreachable(node) {
            on_verdict(world, id, Err(unreachable(view.member(node).is_some())));
        }
    }
}

pub fn on_close(world: &mut World, pid: Pid) {
    close(world, |it| it.request.entry == pid && it.holder != pid);
}

pub fn stop_routing(world: &mut World, pid: Pid) {
    for id in world.clients.searches_at(pid) {
        let searching = world.clients.searches.remove(&id).expect("it is listed");
        checker::on_failure(world, searching.request, "it is stopping");
    }
}

pub fn on_exit(world: &mut World, pid: Pid) {
    stop_routing(world, pid);
    on_app_exit(world, pid);
    on_close(world, pid);
}

pub fn on_app_exit(world: &mut World, pid: Pid) {
    for id in world.clients.connections(|it| it.holder == pid) {
        end(world, id);
    }
}
