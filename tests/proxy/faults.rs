//! Random pauses, network partitions, crashes and app restarts under traffic.
//!
//! Each round injects every kind of fault once. `RINGPOST_CHAOS_ROUNDS=N` sets the number of
//! rounds, and `RINGPOST_CHAOS_SEED=N` repeats the choices of an earlier run.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::namespaces::directions_where;
use ringpost_testkit::network::{self, Network};
use ringpost_testkit::raw_ws::{ClientFrame, RawWs, TEXT};
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Rng, Signal, TIMEOUT, env_or, http, scaled, within};

use crate::proxies::{Proxies, owner, ring};

const NODES: usize = 3;
const KEYS: usize = 9;
/// Time between two messages of a client, and between two checks.
const PACE: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy)]
enum Fault {
    Pause,
    Partition,
    Kill,
    AppRestart,
}

/// The app that last echoed a client's message, and when that message was sent.
type LastEcho = Mutex<Option<(String, Instant)>>;
/// The status of each request that got a response, by its unique target.
type Statuses = Mutex<BTreeMap<String, u16>>;

#[test]
fn no_key_stays_split_and_no_request_is_delivered_twice() {
    let rng = Rng::from_env();
    let mut proxies = Proxies::reserve(NODES, &[]);
    proxies.cluster = proxies.cluster.with_production_defaults();
    let network = Network::between(&mut proxies.cluster);
    network.start(&mut proxies.cluster, &[0, 1, 2]);
    proxies.wait_ring(&[0, 1, 2]);

    // The traffic stops when the test drops `clients` and `statuses`.
    let entries = [0, 1, 2].map(|index| proxies.node(index).listen);
    let mut clients = Vec::new();
    for number in 0..KEYS * NODES {
        let (key, last) = (format!("key{}", number / NODES), Arc::default());
        let (target, weak) = (format!("/?room={key}"), Arc::downgrade(&last));
        thread::spawn(move || chat(entries[number % NODES], &target, &weak));
        clients.push((key, last));
    }
    let statuses = Arc::default();
    let (weak, fork) = (Arc::downgrade(&statuses), rng.fork());
    thread::spawn(move || post(&entries, &fork, &weak));
    wait_reunited(&proxies, &clients);

    for round in 0..env_or("RINGPOST_CHAOS_ROUNDS", 1) {
        let mut faults = [
            Fault::Pause,
            Fault::Partition,
            Fault::Kill,
            Fault::AppRestart,
        ];
        rng.shuffle(&mut faults);
        for fault in faults {
            let victim = rng.range(0..NODES);
            println!("round {round}: {fault:?} of n{}", victim + 1);
            inject(&mut proxies, &network, fault, victim, &rng);
            let took = wait_reunited(&proxies, &clients);
            let counts = check_deliveries(&proxies, &statuses);
            println!("  reunited after {took:.1?}; responses so far: {counts:?}");
        }
    }
}

/// Injects a fault and heals it. Most faults last until the victim's keys have moved.
fn inject(proxies: &mut Proxies, network: &Network, fault: Fault, victim: usize, rng: &Rng) {
    let (is_long, extra) = (rng.chance(0.75), rng.up_to(Duration::from_secs(1)));
    let last = |proxies: &Proxies| {
        let (witness, id) = (proxies.node((victim + 1) % NODES), &proxies.node(victim).id);
        // This can time out, because the ring keeps a node that has no healthy replacement.
        within(TIMEOUT, || !is_long || !ring(witness).contains(id));
        thread::sleep(extra);
    };
    match fault {
        Fault::Pause => {
            proxies.cluster.signal(&[victim], Signal::Stop);
            last(proxies);
            proxies.cluster.signal(&[victim], Signal::Continue);
        }
        Fault::Partition => {
            let kind = *rng.pick(&[network::Fault::Reject, network::Fault::Stall]);
            network.cut(
                kind,
                &directions_where(NODES, |from, to| from == victim || to == victim),
            );
            last(proxies);
            network.heal();
        }
        Fault::Kill => {
            proxies.cluster.signal(&[victim], Signal::Kill);
            last(proxies);
            network.start(&mut proxies.cluster, &[victim]);
        }
        Fault::AppRestart => {
            proxies.apps[victim].stop();
            last(proxies);
            proxies.apps[victim].start();
        }
    }
}

/// Waits until the nodes agree, and every client has a working connection to its key's owner. That
/// need not involve all nodes, because a flapping one stays out of the ring for a while.
fn wait_reunited(proxies: &Proxies, clients: &[(String, Arc<LastEcho>)]) -> Duration {
    let healed = Instant::now();
    retry(PACE, scaled(3 * TIMEOUT), || {
        if !proxies.cluster.agreed() {
            let views: Vec<_> = proxies
                .cluster
                .running()
                .map(|n| (&n.id, n.view()))
                .collect();
            return Err(format!("the nodes disagree: {views:?}"));
        }
        for (key, last) in clients {
            let owner = owner(proxies.node(0), key);
            match &*last.lock().expect("no client has panicked") {
                Some((app, sent)) if *app == owner && *sent > healed => {}
                last => return Err(format!("{owner} owns {key}, but a client has {last:?}")),
            }
        }
        Ok(healed.elapsed())
    })
}

/// Compares the responses with what the apps saw. Returns how often each status occurred.
fn check_deliveries(proxies: &Proxies, statuses: &Statuses) -> BTreeMap<u16, usize> {
    // A delivery precedes its response, so read the responses first.
    let statuses = statuses.lock().expect("no client has panicked").clone();
    let mut delivered = BTreeSet::new();
    for request in proxies
        .requests()
        .iter()
        .filter(|r| r.line.starts_with("POST"))
    {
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

/// Keeps a WebSocket open. It has no heartbeat, because reconnecting would hide a split.
fn chat(entry: SocketAddr, target: &str, last: &Weak<LastEcho>) {
    let mut socket = None;
    while let Some(last) = last.upgrade() {
        socket = socket.or_else(|| RawWs::connect(&entry.to_string(), target).ok());
        let echo = socket.as_mut().and_then(|socket| {
            let sent = Instant::now();
            socket.send(&ClientFrame::text("hello")).ok()?;
            let frame = socket.read_frame_within(100 * TIMEOUT).ok()??;
            let app = socket.response_header("app")?.to_owned();
            (frame.opcode == TEXT).then_some((app, sent))
        });
        socket = socket.filter(|_| echo.is_some());
        *last.lock().expect("the test has not panicked") = echo;
        drop(last);
        thread::sleep(PACE);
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
