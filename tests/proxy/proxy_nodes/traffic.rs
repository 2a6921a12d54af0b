//! Clients that keep updating rooms and sending requests, and the checks of what became of both.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::raw_ws::{ClientFrame, RawWs, TEXT};
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Rng, TIMEOUT, http, scaled, wait_until};

use crate::pods::Pods;
use crate::proxies::{Proxies, holder};
use crate::rooms::Updates;

const KEYS: usize = 9;
/// Time between two updates of a client, and between two checks.
const PACE: Duration = Duration::from_millis(250);
const NO_PANIC: &str = "no client has panicked";

/// What the apps have acknowledged to one client.
#[derive(Default)]
struct Acknowledged {
    updates: Updates,
    /// The app that echoed the latest update, and when that was sent. `None` while disconnected.
    last: Option<(String, Instant)>,
}

/// The status of each request that got a response, by its unique target.
type Statuses = Mutex<BTreeMap<String, u16>>;

/// Each key has a WebSocket client at each node. Dropping this stops all clients.
pub struct Traffic {
    clients: Vec<(String, Arc<Mutex<Acknowledged>>)>,
    statuses: Arc<Statuses>,
}

pub fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("key{number}"))
}

impl Traffic {
    pub fn start(proxies: &Proxies, rng: &Rng) -> Self {
        let entries: Vec<_> = proxies.cluster.nodes.iter().map(|n| n.listen).collect();
        let mut clients = Vec::new();
        for (number, key) in keys().flat_map(|key| vec![key; entries.len()]).enumerate() {
            let (entries, acknowledged) = (entries.clone(), Arc::default());
            let (target, weak) = (format!("/rooms?room={key}"), Arc::downgrade(&acknowledged));
            thread::spawn(move || chat(number, &entries, &target, &weak));
            clients.push((key, acknowledged));
        }
        let statuses = Arc::default();
        let (weak, fork) = (Arc::downgrade(&statuses), rng.fork());
        thread::spawn(move || post(&entries, &fork, &weak));
        Self { clients, statuses }
    }

    /// Waits until the nodes agree, only its holder's app has each room in memory, and every client
    /// has a working connection to that app.
    pub fn wait_reunited(&self, proxies: &Proxies) -> Duration {
        let (healed, cluster) = (Instant::now(), &proxies.cluster);
        retry(PACE, scaled(3 * TIMEOUT), || {
            if !cluster.agreed() {
                let views: Vec<_> = cluster.running().map(|n| (&n.id, n.view())).collect();
                return Err(format!("the nodes disagree: {views:?}"));
            }
            for key in keys() {
                let holders: BTreeSet<_> = cluster.running().map(|n| holder(n, &key)).collect();
                let apps: Vec<_> = proxies.rooms.instances(&key).into_keys().collect();
                let app_of = |id: &String| {
                    let index = cluster.index_of(&id.as_str().into())?;
                    Some(&proxies.apps[index].name)
                };
                if apps.len() != 1 || !holders.iter().map(app_of).eq([apps.first()]) {
                    return Err(format!("{key} is held by {holders:?}, and is on {apps:?}"));
                }
                for client in self.clients_of(&key) {
                    match &client.lock().expect(NO_PANIC).last {
                        Some((app, sent)) if *app == apps[0] && *sent > healed => {}
                        last => return Err(format!("{key} is on {apps:?}, a client on {last:?}")),
                    }
                }
            }
            Ok(healed.elapsed())
        })
    }

    /// Waits until every client has had a further update acknowledged.
    #[track_caller]
    pub fn wait_served(&self) {
        let start = Instant::now();
        wait_until(scaled(3 * TIMEOUT), "every client is served", || {
            self.clients.iter().all(|(_, client)| {
                let client = client.lock().expect(NO_PANIC);
                client.last.as_ref().is_some_and(|last| last.1 > start)
            })
        });
    }

    /// Returns the updates of a room that an app has acknowledged.
    pub fn acknowledged(&self, key: &str) -> Updates {
        let clients = self.clients_of(key);
        let updates = clients.flat_map(|it| it.lock().expect(NO_PANIC).updates.clone());
        updates.collect()
    }

    /// Stops all pods, and asserts that their apps have saved every acknowledged update.
    #[track_caller]
    pub fn stop_and_check_saves(&self, pods: &mut Pods) {
        let all = pods.cluster.all();
        pods.cluster.drain(&all, scaled(2 * TIMEOUT));
        for key in keys() {
            let (acknowledged, saved) = (self.acknowledged(&key), pods.saved(&key));
            let lost = acknowledged.difference(&saved).count();
            assert_eq!(lost, 0, "{key} has lost some of {}", acknowledged.len());
        }
        pods.assert_no_overlap();
    }

    /// Asserts that each room contains all of its acknowledged updates. Returns their number.
    pub fn check_updates(&self, proxies: &Proxies) -> usize {
        let check = |key: String| {
            // An update precedes its acknowledgment, so read the acknowledgments first.
            let updates = self.acknowledged(&key);
            // The room may be between two instances.
            let (app, kept) = retry(PACE, scaled(TIMEOUT), || {
                let instance = proxies.rooms.instances(&key).pop_first();
                instance.ok_or("no instance has the room")
            });
            let lost = updates.difference(&kept).count();
            assert_eq!(lost, 0, "{key} on {app} has lost some of {}", updates.len());
            updates.len()
        };
        keys().map(check).sum()
    }

    /// Compares the responses with what the apps saw. Returns how often each status occurred.
    pub fn check_deliveries(&self, proxies: &Proxies) -> BTreeMap<u16, usize> {
        // A delivery precedes its response, so read the responses first.
        let statuses = self.statuses.lock().expect(NO_PANIC).clone();
        let (requests, mut delivered) = (proxies.requests(), BTreeSet::new());
        for request in requests.iter().filter(|r| r.line.starts_with("POST")) {
            let is_first = delivered.insert(request.target().to_owned());
            assert!(is_first, "delivered twice: {request:?}");
        }
        let mut counts = BTreeMap::new();
        for (target, status) in statuses {
            let outcome = (status, delivered.contains(&target));
            let is_valid = matches!(outcome, (200, true) | (502, _) | (503, false));
            assert!(is_valid, "status and delivery of {target}: {outcome:?}");
            *counts.entry(status).or_default() += 1;
        }
        assert!(counts.contains_key(&200), "{counts:?}");
        counts
    }

    fn clients_of(&self, key: &str) -> impl Iterator<Item = &Mutex<Acknowledged>> {
        let clients = self.clients.iter().filter(move |client| client.0 == key);
        clients.map(|client| &*client.1)
    }
}

/// Keeps a WebSocket open, at the client's own entry if possible, and otherwise at the next that
/// works. It has no heartbeat, because reconnecting would hide a split.
fn chat(client: usize, entries: &[SocketAddr], target: &str, log: &Weak<Mutex<Acknowledged>>) {
    let connect = || {
        let order = entries.iter().cycle().skip(client).take(entries.len());
        let mut order = order.map(ToString::to_string);
        order.find_map(|entry| RawWs::connect(&entry, target).ok())
    };
    let mut socket = None;
    for number in 0..u32::MAX {
        let Some(log) = log.upgrade() else {
            return;
        };
        let (update, was_open) = (format!("{client}.{number}"), socket.is_some());
        socket = socket.or_else(connect);
        let last = socket.as_mut().and_then(|socket| {
            let sent = Instant::now();
            socket.send(&ClientFrame::text(&update)).ok()?;
            let frame = socket.read_frame_within(100 * TIMEOUT).ok()??;
            let app = socket.response_header("app")?.to_owned();
            (frame.opcode == TEXT).then_some((app, sent))
        });
        socket = socket.filter(|_| last.is_some());
        {
            let mut log = log.lock().expect("the test has not panicked");
            log.updates.extend(last.is_some().then_some(update));
            log.last = last;
        }
        drop(log);
        // Reconnecting at once gives the next instance the best chance to load the room too early.
        if socket.is_some() || !was_open {
            thread::sleep(PACE);
        }
    }
}

/// Sends numbered requests, each from its own thread so that a fault does not slow the others.
fn post(entries: &[SocketAddr], rng: &Rng, statuses: &Weak<Statuses>) {
    for number in (0..u32::MAX).take_while(|_| statuses.strong_count() > 0) {
        let target = format!("/{number}?room=key{}", rng.range(0..KEYS));
        // A node could repeat a request without a body most easily.
        let (entry, body) = (*rng.pick(entries), *rng.pick(&["", "body"]));
        let statuses = statuses.clone();
        thread::spawn(move || {
            let response = http::call(entry, ("POST", &target), &[], body.as_bytes()).ok()?;
            statuses
                .upgrade()?
                .lock()
                .ok()?
                .insert(target, response.status)
        });
        thread::sleep(PACE / 5);
    }
}
