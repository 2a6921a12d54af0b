//! When a node starts to serve, and what it reports until then.

use std::net::{Ipv4Addr, TcpListener};
use std::thread;
use std::time::{Duration, Instant};

use prost::Message as _;
use ringpost_net::wire::PROTOCOL_VERSION;
use ringpost_net::wire::proto::Caller;
use ringpost_proxy::rules::member::ProcessId;
use ringpost_proxy::wire::{Description, MODE, encode};
use ringpost_testkit::cluster::free_addresses;
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Node, Signal, TIMEOUT, holds_for, scaled, wait_until};

use crate::files::{secret, set_secrets};
use crate::proxies::{
    Case, POLL_INTERVAL, Proxies, SECOND, assert_took, holds, remove, ring, status, status_cell,
    wait_for_status,
};
use crate::wire::{EVENTS, Wire};

/// Outlasts the 10 s after which a node may start a ring.
const PATIENCE: Duration = Duration::from_secs(12);

/// Each case has a cluster of its own. They run together, because they all wait for 10 s.
#[test]
#[ignore = "takes over 15 s; `.ci/run` runs it"]
fn a_node_serves_only_once_it_cannot_split_a_ring() {
    let cases: [(usize, Case); 8] = [
        (1, a_node_that_is_no_seed_never_starts_a_ring),
        (2, a_seed_that_is_alone_waits_longer_if_a_seed_is_a_name),
        (1, a_silent_seed_blocks_a_start_until_it_is_removed),
        (1, a_node_without_seeds_is_ready_and_waits_for_its_app),
        (4, rejected_seeds_form_no_second_ring),
        (4, the_two_modes_reject_each_other),
        (2, an_unreachable_node_stays_out_of_the_ring),
        (3, a_node_that_has_left_is_called_again_only_if_it_is_a_seed),
    ];
    Proxies::run_together(&[], &cases);
}

/// Starts a node with these nodes as its seeds. Returns a time just before it started.
fn start(proxies: &mut Proxies, index: usize, seeds: &[usize]) -> Instant {
    let seeds = seeds
        .iter()
        .map(|&seed| proxies.node(seed).peer.to_string());
    proxies.cluster.nodes[index].seeds = seeds.collect::<Vec<_>>().join(",");
    let starting = Instant::now();
    proxies.cluster.nodes[index].start();
    starting
}

/// Waits until both `/readyz` and `ringpost status` give a reason that contains `words`.
#[track_caller]
fn wait_for_reason(node: &Node, words: &str) {
    retry(POLL_INTERVAL, scaled(TIMEOUT), || {
        let reason = node.check_ready().expect_err("the node is not ready");
        if !reason.contains(words) {
            return Err(reason);
        }
        let status = status(node);
        status.contains(words).then_some(()).ok_or(status)
    });
}

/// Returns whether a node is unready, outside its own ring, and without holds.
fn is_idle(node: &Node) -> bool {
    !node.is_ready() && !ring(node).contains(&node.id) && holds(node) == 0
}

fn a_node_that_is_no_seed_never_starts_a_ring(mut proxies: Proxies) {
    let absent = proxies.cluster.add();
    start(&mut proxies, 0, &[absent]);
    let (node, mut client) = (proxies.node(0), proxies.request(0, "a"));
    wait_for_reason(node, "looking for its seeds");
    holds_for(PATIENCE, "the node does not serve", || is_idle(node));
    wait_for_reason(node, "has not reached itself at one of its own --seeds");
    assert_eq!(client.response().status(), 503);
    assert_eq!(node.get_admin("/v1/all/").status, 503);
    assert!(proxies.requests().is_empty());
}

/// Each node is its own seed, and has another that refuses connections.
fn a_seed_that_is_alone_waits_longer_if_a_seed_is_a_name(mut proxies: Proxies) {
    let absent = free_addresses(Ipv4Addr::LOCALHOST.into())[0].port();
    thread::scope(|scope| {
        let waits = [("127.0.0.1", 3 * SECOND), ("localhost", 10 * SECOND)];
        for (node, (host, wait)) in proxies.cluster.nodes.iter_mut().zip(waits) {
            scope.spawn(move || {
                node.seeds = format!("{},{host}:{absent}", node.peer);
                let start = Instant::now();
                node.start();
                if host == "localhost" {
                    wait_for_reason(node, "looking for its seeds");
                    assert!(is_idle(node));
                }
                node.wait_ready();
                assert!(start.elapsed() >= wait, "{host}: {:?}", start.elapsed());
                assert_eq!(node.get("/?room=a").text(), node.id);
            });
        }
    });
}

fn a_silent_seed_blocks_a_start_until_it_is_removed(mut proxies: Proxies) {
    let silent = TcpListener::bind((proxies.cluster.ip, 0)).expect("a free port");
    let address = silent.local_addr().expect("it is bound").to_string();
    let node = &mut proxies.cluster.nodes[0];
    node.seeds = format!("{},{address}", node.peer);
    node.start();
    holds_for(PATIENCE, "the node does not serve", || is_idle(node));
    let advice = format!("`ringpost remove {address}`");
    wait_for_reason(node, &advice);
    node.wait_for_log(&advice);
    assert_eq!(node.metric("ringpost_proxy_awaited_nodes"), 1);
    assert_eq!(remove(node, &address), Ok(()));
    proxies.wait_ring(&[0]);
}

fn a_node_without_seeds_is_ready_and_waits_for_its_app(mut proxies: Proxies) {
    proxies.apps[0].stop();
    start(&mut proxies, 0, &[]);
    proxies.wait_ring(&[0]);
    let (sent, mut client) = (Instant::now(), proxies.request(0, "a"));
    let mut events = proxies.connect(0);
    events.request("GET /?room=a", EVENTS);
    assert_eq!(client.response().status(), 503);
    assert_took(sent, 10);
    events.expect_empty_event_stream();
    assert_eq!(holds(proxies.node(0)), 0, "a failed connect leaves no hold");
}

/// This is a rolling change of the secret, which has reached n2 and n3.
fn rejected_seeds_form_no_second_ring(mut proxies: Proxies) {
    for (index, name) in ["old", "new", "new"].into_iter().enumerate() {
        set_secrets(&mut proxies.cluster, index, &[secret(name)]);
        start(
            &mut proxies,
            index,
            if index == 0 { &[] } else { &[0, 1, 2] },
        );
    }
    let rejected = [proxies.node(1), proxies.node(2)];
    holds_for(PATIENCE, "neither serves", || {
        rejected.into_iter().all(is_idle)
    });
    for (node, other) in [(rejected[0], "n3"), (rejected[1], "n2")] {
        let view = node.view().expect("the node responds");
        assert!(view.member(other).is_some(), "they have met: {view:?}");
        wait_for_reason(node, "--cluster-secret-file");
        wait_for_reason(node, "stop all nodes");
        wait_for_status(
            node,
            &format!("{} is not in the ring: it has not joined", node.id),
        );
        assert_eq!(status_cell(node, &node.id, "app"), "passing");
        assert_eq!(node.metric("ringpost_proxy_app_up"), 1);
    }
    assert_eq!(ring(proxies.node(0)), ["n1"]);

    // A rejection by one seed does not keep a node from joining another that is serving.
    set_secrets(&mut proxies.cluster, 3, &[secret("old")]);
    start(&mut proxies, 3, &[0, 1, 2, 3]);
    proxies.node(3).wait_ready();
    assert!(ring(proxies.node(3)).contains(&"n1".to_owned()));
}

fn the_two_modes_reject_each_other(mut proxies: Proxies) {
    let [proxy, serve, joins_serve, serve_joins] = [0, 1, 2, 3];
    for (index, seeds) in [
        (proxy, &[][..]),
        (serve, &[serve]),
        (joins_serve, &[serve, joins_serve]),
        (serve_joins, &[proxy]),
    ] {
        if [serve, serve_joins].contains(&index) {
            proxies.cluster.nodes[index].args.clear();
        }
        set_secrets(&mut proxies.cluster, index, &[secret("ours")]);
        start(&mut proxies, index, seeds);
    }
    wait_for_reason(proxies.node(joins_serve), "runs `ringpost serve`");
    holds_for(PATIENCE, "the rejection blocks a start", || {
        is_idle(proxies.node(joins_serve))
    });
    for node in proxies.cluster.running() {
        let view = node.view().expect("the node responds");
        assert!(view.members().all(|it| it["id"] == node.id), "{view:?}");
    }
    let view = proxies.node(serve_joins).view().expect("the node responds");
    let failures = view.0["failed_seeds"].to_string();
    assert!(failures.contains("proxy"), "{view:?}");

    // No ring can be hiding at a seed that refuses connections.
    proxies.cluster.signal(&[serve], Signal::Kill);
    proxies.node(joins_serve).wait_ready();
}

fn an_unreachable_node_stays_out_of_the_ring(mut proxies: Proxies) {
    let absent = proxies.cluster.add();
    let nowhere = proxies.node(absent).peer;
    proxies.flag(1, &format!("--advertise-peer={nowhere}"));
    start(&mut proxies, 0, &[]);
    proxies.node(0).wait_ready();
    start(&mut proxies, 1, &[0]);
    let (n1, n2) = (proxies.node(0), proxies.node(1));
    let mut keys = 0..;
    holds_for(PATIENCE, "n1 serves every new key alone", || {
        let target = format!("/?room={}", keys.next().expect("the range is endless"));
        n1.is_ready() && ring(n1) == ["n1"] && n1.get(&target).text() == "n1" && is_idle(n2)
    });
    wait_for_reason(n2, "--advertise-peer");
    let view = n1.view().expect("the node responds");
    assert!(view.member("n2").is_none(), "{view:?}");
}

fn a_node_that_has_left_is_called_again_only_if_it_is_a_seed(mut proxies: Proxies) {
    proxies.cluster = proxies.cluster.with_seeds(2);
    let mut proxies = proxies.started_together();
    proxies.cluster.drain(&[1, 2], scaled(TIMEOUT));
    proxies.cluster.wait_agreed(scaled(TIMEOUT));
    let [seed, other] = [1, 2].map(|index| {
        let address = proxies.node(index).peer;
        let listener = retry(POLL_INTERVAL, TIMEOUT, || TcpListener::bind(address));
        listener.set_nonblocking(true).expect("a valid socket");
        listener
    });
    holds_for(TIMEOUT, "nobody calls n3", || other.accept().is_err());
    wait_until(scaled(TIMEOUT), "n1 calls n2", || seed.accept().is_ok());
}

/// A peer that has not noticed a restart would close the connection as soon as it did.
#[test]
fn a_node_does_not_serve_a_call_that_was_meant_for_its_predecessor() {
    let proxies = Proxies::reserve(1, &[]).started();
    let node = proxies.node(0);
    let view = node.get_admin("/v1/cluster").json();
    let generation = view["members"][0]["generation"].as_u64().unwrap();
    let caller = Caller {
        cluster: "ringpost".to_owned(),
        protocol_version: PROTOCOL_VERSION,
        node: "caller".to_owned(),
        generation: 1,
        partitions: MODE.partitions.count().into(),
        mode: MODE.name.to_owned(),
        mode_version: MODE.protocol_version,
        data: encode(&Description {
            process: ProcessId(1),
            key_sources: "query:room".to_owned(),
            is_stateless: false,
        }),
    };
    let caller = caller.encode_to_vec();
    let offer_to = |addressee: u64| {
        let mut peer = Wire::connect(node.peer);
        let length = u16::try_from(caller.len()).unwrap().to_be_bytes();
        let preface = b"RINGPOST RAW CONNECTION\n".as_slice();
        let offer = b"OFFER /keys/1 HTTP/1.1\r\nHost: n1\r\n\r\n";
        peer.send([preface, &addressee.to_be_bytes(), &length, &caller, offer].concat());
        peer.head().ok().map(|head| head.status())
    };
    assert_eq!(offer_to(generation - 1), None);
    assert_eq!(offer_to(generation), Some(204));
}
