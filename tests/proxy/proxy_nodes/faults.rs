//! Planned changes and random faults under traffic, with an app that keeps [rooms](crate::rooms).
//!
//! Each round makes every kind of change or fault once. `RINGPOST_CHAOS_ROUNDS=N` sets the number
//! of rounds, and `RINGPOST_CHAOS_SEED=N` repeats the choices of an earlier run.

use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::namespaces::directions_where;
use ringpost_testkit::network::{self, Network};
use ringpost_testkit::{Rng, Signal, TIMEOUT, env_or, scaled, wait_until, within};

use crate::pods::Pods;
use crate::proxies::{Proxies, SECOND, assert_took, holder, ring};
use crate::traffic::{Traffic, keys};

/// The number of nodes that are normally running.
const NODES: usize = 3;

#[derive(Debug, Clone, Copy)]
enum Change {
    AddNode,
    StopNode,
    RestartAll,
    ReplaceAll,
    FailChecks,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Pause,
    Partition,
    Kill,
    AppRestart,
}

#[test]
#[ignore = "takes over 15 s; `.ci/run` runs it"]
fn a_planned_change_loses_no_update_and_fails_no_request() {
    let rng = Rng::from_env();
    let delay = format!("--handoff-delay={}ms", scaled(SECOND).as_millis());
    let flags = [&delay, "--rebalance=2s", "--health-path=/health"];
    let mut proxies = Proxies::reserve(NODES + 1, &flags);
    proxies.cluster = proxies.cluster.with_seeds(NODES);
    proxies.cluster.start_in_order(&[0, 1, 2]);
    proxies.wait_ring(&[0, 1, 2]);
    let traffic = Traffic::start(&proxies, &rng);
    traffic.wait_reunited(&proxies);

    for round in 0..env_or("RINGPOST_CHAOS_ROUNDS", 1) {
        for change in [
            Change::AddNode,
            Change::StopNode,
            Change::RestartAll,
            Change::ReplaceAll,
            Change::FailChecks,
        ] {
            println!("round {round}: {change:?}");
            apply(&mut proxies, change, &rng);
            let took = traffic.wait_reunited(&proxies);
            let updates = traffic.check_updates(&proxies);
            let counts = traffic.check_deliveries(&proxies);
            println!("  reunited after {took:.1?}; so far {updates} updates, and {counts:?}");
            assert!(counts.keys().eq(&[200]), "requests failed: {counts:?}");
        }
    }
}

fn apply(proxies: &mut Proxies, change: Change, rng: &Rng) {
    let victim = any_holder(proxies, rng);
    let mut old = running(proxies);
    rng.shuffle(&mut old);
    match change {
        Change::AddNode => {
            let new = add(proxies);
            // This can time out, because the node may own none of the keys.
            within(TIMEOUT, || holds_a_key(proxies, new));
        }
        Change::StopNode => stop(proxies, victim),
        Change::RestartAll => {
            for index in old {
                stop(proxies, index);
                start(proxies, index);
            }
        }
        Change::ReplaceAll => {
            for index in old {
                add(proxies);
                stop(proxies, index);
            }
        }
        Change::FailChecks => {
            proxies.apps[victim].state().is_failing = true;
            wait_until(scaled(2 * TIMEOUT), "its keys have moved", || {
                !holds_a_key(proxies, victim)
            });
            // A new process is back in the ring 10 s sooner.
            stop(proxies, victim);
            proxies.apps[victim].state().is_failing = false;
            start(proxies, victim);
        }
    }
}

fn running(proxies: &Proxies) -> Vec<usize> {
    let mut all = proxies.cluster.all();
    all.retain(|&index| proxies.node(index).is_started());
    all
}

/// Starts the spare node under a name that the cluster has never seen. Returns its index.
fn add(proxies: &mut Proxies) -> usize {
    let nodes = &mut proxies.cluster.nodes;
    let spare = nodes.iter().position(|node| !node.is_started());
    let spare = spare.expect("one node is stopped");
    let (slot, number) = nodes[spare]
        .id
        .split_once('-')
        .unwrap_or((&nodes[spare].id, "0"));
    let number: u32 = number.parse().expect("a number");
    nodes[spare].id = format!("{slot}-{}", number + 1);
    start(proxies, spare);
    spare
}

/// Like an orchestrator, waits only until the node itself is ready.
fn start(proxies: &mut Proxies, index: usize) {
    proxies.cluster.nodes[index].start();
    proxies.node(index).wait_ready();
}

fn stop(proxies: &mut Proxies, index: usize) {
    proxies.cluster.drain(&[index], scaled(TIMEOUT));
}

fn holds_a_key(proxies: &Proxies, index: usize) -> bool {
    let app = &proxies.apps[index].name;
    keys().any(|key| proxies.rooms.instances(&key).contains_key(app))
}

/// Returns the holder of a random key, because a node without keys has nothing to lose.
fn any_holder(proxies: &Proxies, rng: &Rng) -> usize {
    let keys: Vec<_> = keys().collect();
    let asked = proxies.cluster.running().next().expect("a node is running");
    let id = holder(asked, rng.pick::<String>(&keys));
    let index = proxies.cluster.index_of(&id.into());
    index.expect("the key has a holder")
}

#[test]
#[ignore = "takes over 15 s; `.ci/run` runs it"]
fn no_key_stays_split_and_no_request_is_delivered_twice() {
    let rng = Rng::from_env();
    // Rebalancing would reunite a key that the nodes never found to be split.
    let flags = [
        "--rebalance=never",
        "--handoff-delay=500ms",
        "--failover=9s",
    ];
    let mut proxies = Proxies::reserve(NODES, &flags);
    let network = Network::between(&mut proxies.cluster);
    network.start(&mut proxies.cluster, &[0, 1, 2]);
    proxies.wait_ring(&[0, 1, 2]);
    let traffic = Traffic::start(&proxies, &rng);
    traffic.wait_reunited(&proxies);

    for round in 0..env_or("RINGPOST_CHAOS_ROUNDS", 1) {
        let mut faults = [
            Fault::Pause,
            Fault::Partition,
            Fault::Kill,
            Fault::AppRestart,
        ];
        rng.shuffle(&mut faults);
        for fault in faults {
            let victim = any_holder(&proxies, &rng);
            println!("round {round}: {fault:?} of n{}", victim + 1);
            inject(&mut proxies, &network, fault, victim, &rng);
            let took = traffic.wait_reunited(&proxies);
            let counts = traffic.check_deliveries(&proxies);
            println!("  reunited after {took:.1?}; responses so far: {counts:?}");
        }
    }
}

/// Injects a fault and heals it. Most faults last until the victim has left the ring.
fn inject(proxies: &mut Proxies, network: &Network, fault: Fault, victim: usize, rng: &Rng) {
    let (is_long, extra) = (rng.chance(0.75), rng.up_to(Duration::from_secs(1)));
    let last = |proxies: &Proxies| {
        let (witness, id) = (proxies.node((victim + 1) % NODES), &proxies.node(victim).id);
        // This can time out, because the ring keeps a node that has no healthy replacement.
        within(2 * TIMEOUT, || !is_long || !ring(witness).contains(id));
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

#[test]
#[ignore = "takes a minute; `just chaos` runs it"]
fn a_hung_app_leaves_the_ring_and_fails_healthz_after_a_minute_but_keeps_its_keys() {
    let pods = Pods::reserve(2, &[]).started();
    let keys: Vec<_> = pods.keys_of(1).take(2).collect();
    let is_alive = |index| pods.node(index).get_admin("/healthz").status == 200;
    let start = Instant::now();
    let last = pods.connect(0).get(&format!("/hang?room={}", keys[0]), "");
    assert_eq!(last.body, "n2");

    wait_until(scaled(20 * SECOND), "n2 is out of the ring", || {
        ring(pods.node(0)) == ["n1"]
    });
    assert!(is_alive(1));
    assert_eq!(pods.request(1, &keys[1]).response().body, "n1");
    wait_until(scaled(60 * SECOND), "/healthz fails", || !is_alive(1));
    assert_took(start, 60);
    assert!(is_alive(0));
    assert_eq!(holder(pods.node(0), &keys[0]), "n2");
    pods.assert_history(1, &["start"]);
}
