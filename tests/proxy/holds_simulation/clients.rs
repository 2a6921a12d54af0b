//! Takes requests to the apps as `src/proxy/forward.rs` and `lease.rs` do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::PeerId;
use ringpost_proxy::rules::holds::{Kind, Outcome};
use ringpost_proxy::rules::lifecycle::GRACE;
use ringpost_proxy::rules::search::Search;
use ringpost_proxy::rules::target::{Key, Refusal, is_gone};

use crate::checker;
use crate::node::{tend_holds, with_holds};
use crate::world::{Pid, Traffic, World, ms, secs};

pub const ROOMS: usize = 32;

/// Spreads the rooms evenly over the ring. A key starts with its room, for the sake of the trace.
pub fn key(room: usize) -> Key {
    Key(room as u64 * (u64::MAX / ROOMS as u64 + 1) + room as u64)
}

#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub room: usize,
    pub entry: Pid,
    pub started_at: Duration,
    /// Whether the entry node was ready at that time.
    pub was_ready: bool,
    /// When the client hangs up. Until then, it reconnects whenever it is disconnected.
    ends_at: Duration,
}

struct Searching {
    request: Request,
    search: Search,
    /// The process that has the offer, or `None` during a pause.
    offered_to: Option<PeerId>,
}

/// An accepted offer, which has a share in a hold.
struct Connection {
    request: Request,
    holder: Pid,
    has_reached_app: bool,
    is_closing: bool,
}

#[derive(Default)]
pub struct Clients {
    /// Each step of a search has a new ID, so that the events of earlier steps find nothing.
    searches: BTreeMap<u64, Searching>,
    connections: BTreeMap<u64, Connection>,
}

impl Clients {
    /// Returns whether any client that entered at this process is still there.
    pub fn is_using(&self, pid: Pid) -> bool {
        let searching = self.searches.values().map(|it| it.request);
        let connected = self.connections.values().map(|it| it.request);
        searching.chain(connected).any(|it| it.entry == pid)
    }

    fn searches_at(&self, pid: Pid) -> Vec<u64> {
        let searches = self.searches.iter();
        let found = searches.filter(|(_, it)| it.request.entry == pid);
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
    let duration = world.up_to(if is_long { secs(120) } else { ms(100) });
    if let Some(entry) = world.pick(|node| !node.is_stopping()) {
        connect(world, entry, room, duration);
    }
}

pub fn connect(world: &mut World, entry: Pid, room: usize, duration: Duration) {
    let node = &world.nodes[entry];
    let (was_ready, ends_at) = (node.is_ready(), world.now + duration);
    let search = Search::new(&node.holds.view().me, world.settings.timing.handoff_delay);
    let request = Request {
        room,
        entry,
        started_at: world.now,
        was_ready,
        ends_at,
    };
    pause(world, request, search, Duration::ZERO);
}

fn pause(world: &mut World, request: Request, search: Search, delay: Duration) {
    let searching = Searching {
        request,
        search,
        offered_to: None,
    };
    let id = world.next_id();
    world.clients.searches.insert(id, searching);
    world.after(delay, request.entry, move |world| offer(world, id));
}

fn offer(world: &mut World, id: u64) {
    let searching = world.clients.searches.get_mut(&id);
    let Some(searching) = searching.filter(|it| it.offered_to.is_none()) else {
        return;
    };
    let (request, referrer) = (searching.request, searching.search.referrer.clone());
    let view = world.nodes[request.entry].holds.view();
    searching.offered_to = view.member(&searching.search.node).map(PeerId::from);
    match &searching.offered_to {
        Some(process) if process.node == view.me => {
            let verdict = accept(world, request.entry, request, referrer.as_ref());
            on_verdict(world, id, verdict);
        }
        Some(process) if !is_gone(view, process) => {
            let address = Arc::clone(&view.member(&process.node).expect("a member").peer);
            let generation = process.generation;
            let handle = move |world: &mut World, pid: Pid| {
                // `raw::admit` closes a connection that was meant for another process.
                if world.nodes[pid].holds.view().me().map(|me| me.generation) != Some(generation) {
                    return Err(Refusal::NotNow(String::new()));
                }
                accept(world, pid, request, referrer.as_ref())
            };
            world.call(
                Traffic::Calls,
                (request.entry, &address),
                secs(30),
                handle,
                move |world, verdict| {
                    on_verdict(
                        world,
                        id,
                        verdict.unwrap_or(Err(Refusal::NotNow(String::new()))),
                    );
                },
            );
        }
        _ => on_verdict(world, id, Err(Refusal::NotNow(String::new()))),
    }
}

fn accept(
    world: &mut World,
    pid: Pid,
    request: Request,
    referrer: Option<&NodeId>,
) -> Result<u64, Refusal> {
    let key = key(request.room);
    let mut verdict = with_holds(world, pid, |holds, now| {
        holds.accept(now, key, referrer, Kind::Stream)
    });
    if matches!(verdict, Err(Refusal::NotNow(_))) {
        tend_holds(world, pid);
    } else if verdict.is_ok() && world.now < world.nodes[pid].refuses_until {
        with_holds(world, pid, |holds, now| {
            holds.finish(now, key, Kind::Stream, Outcome::Unseen)
        });
        verdict = Err(Refusal::NotNow(String::new()));
    }
    let text = format_args!("offer from pid {}: {verdict:?}", request.entry);
    world.log(pid, Some(request.room), text);
    verdict?;
    checker::on_accept(world, pid, request.room);
    let connection = Connection {
        request,
        holder: pid,
        has_reached_app: false,
        is_closing: false,
    };
    let id = world.next_id();
    world.clients.connections.insert(id, connection);
    // The entry node may have given up, or be cut off.
    world.after(secs(20), pid, move |world| {
        let connection = world.clients.connections.get(&id);
        if connection.is_some_and(|it| !it.has_reached_app) {
            end(world, id);
        }
    });
    Ok(id)
}

fn on_verdict(world: &mut World, id: u64, verdict: Result<u64, Refusal>) {
    let searching = world.clients.searches.remove(&id);
    match (searching, verdict) {
        (Some(mut it), Err(refusal)) => {
            let delay = it.search.advance(&refusal, world.rng.random());
            pause(world, it.request, it.search, delay.unwrap_or_default());
        }
        (None, Err(_)) => {}
        (searching, Ok(id)) => {
            let Some(connection) = world.clients.connections.get(&id) else {
                return;
            };
            let link = (connection.request.entry, connection.holder);
            let follow_up = if searching.is_some() { reach_app } else { end };
            world.send(Traffic::Calls, link, move |world| follow_up(world, id));
        }
    }
}

fn reach_app(world: &mut World, id: u64) {
    let Some(connection) = world.clients.connections.get_mut(&id) else {
        return;
    };
    connection.has_reached_app = true;
    let (request, holder) = (connection.request, connection.holder);
    checker::on_open(world, holder, request.room);
    let duration = request.ends_at.saturating_sub(world.now).max(ms(1));
    world.after(duration, holder, move |world| end(world, id));
}

/// Ends the app's side of a connection.
fn end(world: &mut World, id: u64) {
    let Some(connection) = world.clients.connections.remove(&id) else {
        return;
    };
    let (request, holder) = (connection.request, connection.holder);
    let (key, was_used) = (key(request.room), connection.has_reached_app);
    let outcome = if was_used {
        Outcome::Served
    } else {
        Outcome::Unseen
    };
    with_holds(world, holder, |holds, now| {
        holds.finish(now, key, Kind::Stream, outcome)
    });
    if was_used {
        checker::on_close(world, holder, request.room);
    }
    let remaining = request.ends_at.saturating_sub(world.now);
    if !remaining.is_zero()
        && let Some(entry) = world.pick(|node| !node.is_stopping())
    {
        connect(world, entry, request.room, remaining);
    }
}

/// Closes connections. Most close at once, but some take their whole grace period.
fn close(world: &mut World, ids: Vec<u64>) {
    for id in ids {
        let is_slow = world.rng.random_ratio(1, 6);
        let delay = world.up_to(if is_slow { GRACE } else { ms(20) });
        let connection = world.clients.connections.get_mut(&id).expect("open");
        if !std::mem::replace(&mut connection.is_closing, true) {
            let holder = connection.holder;
            world.after(delay, holder, move |world| end(world, id));
        }
    }
}

pub fn on_release(world: &mut World, pid: Pid, released: Key) {
    let room = (0..ROOMS)
        .find(|&room| key(room) == released)
        .expect("a room");
    checker::on_release(world, pid, room);
    let is_affected = |it: &Connection| it.holder == pid && it.request.room == room;
    close(world, world.clients.connections(is_affected));
}

pub fn on_view(world: &mut World, pid: Pid, is_new_ring: bool) {
    let view = Arc::clone(world.nodes[pid].holds.view());
    for id in world.clients.searches_at(pid) {
        let searching = world.clients.searches.get_mut(&id).expect("listed");
        match &searching.offered_to {
            Some(it) if is_gone(&view, it) => {
                on_verdict(world, id, Err(Refusal::NotNow(String::new())));
            }
            None if is_new_ring => {
                searching.search.on_view_change();
                offer(world, id);
            }
            _ => {}
        }
    }
    let is_forwarded = |it: &Connection| it.request.entry == pid && it.holder != pid;
    for id in world.clients.connections(is_forwarded) {
        let Connection {
            request, holder, ..
        } = world.clients.connections[&id];
        let process = PeerId::from(&**world.nodes[holder].membership.identity());
        let is_lost = is_gone(&view, &process);
        if is_lost {
            checker::on_holder_lost(world, request, holder);
        }
        if is_lost || world.nodes[pid].is_closed {
            close(world, vec![id]);
        }
    }
}

pub fn expire_searches(world: &mut World, pid: Pid) {
    for id in world.clients.searches_at(pid) {
        let Searching {
            request, search, ..
        } = &world.clients.searches[&id];
        // A stopping node sends its clients elsewhere.
        let is_stopping = world.nodes[pid].is_closed;
        let mut timeout = search.timeout;
        if is_stopping {
            timeout = timeout.min(GRACE + world.settings.timing.handoff_delay);
        }
        let request = *request;
        if world.now >= request.started_at + timeout {
            world.clients.searches.remove(&id);
            if !is_stopping {
                checker::on_timeout(world, request);
            }
        }
    }
}

pub fn on_exit(world: &mut World, pid: Pid) {
    let searches = &mut world.clients.searches;
    searches.retain(|_, it| it.request.entry != pid);
    drop_connections(world, pid);
    let is_orphan = |it: &Connection| it.request.entry == pid;
    close(world, world.clients.connections(is_orphan));
}

/// Ends all connections of a process's app, as its crash does.
pub fn drop_connections(world: &mut World, pid: Pid) {
    for id in world.clients.connections(|it| it.holder == pid) {
        end(world, id);
    }
}
