//! Load shedding: an overloaded node rejects some requests immediately and tells their senders when
//! to retry.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::network::Network;
use ringpost_testkit::stored::{RECEIPT_TIMEOUT, stored_text};
use ringpost_testkit::{Client, Cluster, Node, Signal, TIMEOUT, http, scaled, wait_until};
use serde_json::{Value, json};

/// Number of messages that a greedy sender keeps in flight.
const WINDOW: usize = 900;
const JSON: [(&str, &str); 1] = [("Content-Type", "application/json")];

/// Reserves two nodes that treat almost any queueing delay as overload. Detection takes several
/// intervals, so the inbox limits are raised to keep a flood from filling an inbox first.
fn impatient_cluster() -> Cluster {
    let flags = [
        ["--overload-delay", "1ms"],
        ["--max-inbox-messages", "1000000"],
        ["--max-inbox-bytes", "16777216"],
        ["--max-dedupe-ids", "1000000"],
    ];
    Cluster::reserve(2).with(flags.as_flattened())
}

/// Starts an [`impatient_cluster`] with enough network latency to delay every stored message. On
/// plain loopback, a fast machine completes some messages within a millisecond and never detects
/// overload.
fn slow_cluster() -> (Cluster, Network) {
    let mut cluster = impatient_cluster();
    let network = Network::between(&mut cluster);
    network.set_latency(Duration::from_millis(10));
    network.start(&mut cluster, &[0, 1]);
    cluster.wait_settled(scaled(TIMEOUT));
    (cluster, network)
}

fn session_at(node: &Node, user: &str) -> Client {
    Client::welcomed(&format!("{}&redirect=never", node.url(user))).0
}

/// Keeps [`WINDOW`] messages to the user `to` in flight until a receipt satisfies `should_stop`.
/// Returns all receipts, indexed by message number.
fn flood(client: &mut Client, to: &str, should_stop: impl Fn(&Value) -> bool) -> Vec<Value> {
    let text = |number: usize| stored_text(to, &number.to_string(), "1");
    flood_with(client, text, should_stop)
}

/// Like [`flood`], but `text` builds each request. It must use its argument as the request ID.
fn flood_with(
    client: &mut Client,
    text: impl Fn(usize) -> String,
    should_stop: impl Fn(&Value) -> bool,
) -> Vec<Value> {
    client.send_texts(&(0..WINDOW).map(&text).collect::<Vec<_>>());
    let mut receipts = vec![Value::Null; WINDOW];
    let mut in_flight = WINDOW;
    let mut is_sending = true;
    let started_at = Instant::now();
    while in_flight > 0 {
        let receipt = client.recv_json(RECEIPT_TIMEOUT);
        is_sending &= !should_stop(&receipt);
        assert!(
            started_at.elapsed() < 3 * RECEIPT_TIMEOUT,
            "the flood never ends"
        );
        let number: usize = receipt["id"].as_str().unwrap().parse().unwrap();
        receipts[number] = receipt;
        if is_sending {
            client.send_text(&text(receipts.len()));
            receipts.push(Value::Null);
        } else {
            in_flight -= 1;
        }
    }
    receipts
}

fn is_rejection(receipt: &Value) -> bool {
    receipt["status"] == "failed"
}

#[track_caller]
fn assert_is_overload(receipt: &Value) {
    let error = &receipt["error"];
    assert_eq!(error["code"], "rate_limited", "{receipt}");
    assert_eq!(error["retry_after_ms"], 500, "{receipt}");
}

#[test]
fn shed_message_is_not_stored_and_later_ones_do_not_overtake_its_retry() {
    let (cluster, _network) = slow_cluster();
    let node = &cluster.nodes[0];
    let to = cluster.user_of(1, "reader");
    let mut greedy = session_at(node, "greedy");
    let receipts = flood(&mut greedy, &to, is_rejection);
    let first = receipts.iter().position(is_rejection).unwrap();
    receipts[first..].iter().for_each(assert_is_overload);
    let rejected = (receipts.len() - first) as u64;
    assert_eq!(node.metric("ringpost_requests_shed_total"), rejected);
    node.wait_for_log("shedding load from the busiest senders");

    greedy.store_accepted(&to, &first.to_string(), "1");
    greedy.store_accepted(&to, "last", "1");
    let mut reader = session_at(&cluster.nodes[1], &to);
    let ids: Vec<_> = (0..=first).map(|number| number.to_string()).collect();
    let ids: Vec<_> = ids.iter().map(String::as_str).chain(["last"]).collect();
    reader.expect_messages(&ids);
}

#[test]
fn client_that_never_retries_a_shed_message_can_send_others_later() {
    let (cluster, _network) = slow_cluster();
    let mut greedy = session_at(&cluster.nodes[0], "greedy");
    let to = "reader";
    let count = flood(&mut greedy, to, is_rejection).len();
    let mut numbers = count..;
    wait_until(TIMEOUT, "a new message is accepted", || {
        !is_rejection(&greedy.store(to, &numbers.next().unwrap().to_string(), "1"))
    });
}

#[test]
fn qos_0_flood_is_partly_shed_and_then_accepted_again() {
    let cluster = impatient_cluster().started();
    let to = cluster.user_of(1, "absent");
    let text = |number: usize| {
        let id = number.to_string();
        json!({"type": "send", "id": id, "to": {"user": to}, "qos": 0, "body": 1}).to_string()
    };
    let is_shed = |receipt: &Value| receipt["error"]["code"] == "rate_limited";
    let was_shed = AtomicBool::new(false);
    let should_stop = |receipt: &Value| was_shed.fetch_or(is_shed(receipt), Ordering::Relaxed);
    // A single session cannot delay the node's event loop, because the node reads only a little
    // from it at a time.
    let mut sessions: Vec<_> = (0..32)
        .map(|number| session_at(&cluster.nodes[0], &format!("greedy{number}")))
        .collect();
    thread::scope(|scope| {
        for session in &mut sessions {
            scope.spawn(|| {
                let receipts = flood_with(session, text, should_stop);
                receipts
                    .iter()
                    .filter(|receipt| is_shed(receipt))
                    .for_each(assert_is_overload);
            });
        }
    });
    let greedy = &mut sessions[0];
    wait_until(TIMEOUT, "a message reaches its owner again", || {
        greedy.send_text(&text(0));
        greedy.recv_json(RECEIPT_TIMEOUT)["error"]["code"] == "offline"
    });
}

#[test]
fn quiet_users_and_backends_are_served_while_greedy_users_are_shed() {
    let (cluster, _network) = slow_cluster();
    let node = &cluster.nodes[0];
    let to = &cluster.user_of(1, "reader");
    let shed = || node.metric("ringpost_requests_shed_total");
    let is_done = &AtomicBool::new(false);
    thread::scope(|scope| {
        for number in 0..4 {
            let mut greedy = session_at(node, &format!("greedy{number}"));
            scope.spawn(move || flood(&mut greedy, to, |_| is_done.load(Ordering::Relaxed)));
        }
        let mut quiet = session_at(node, "quiet");
        wait_until(RECEIPT_TIMEOUT, "greedy users are shed", || shed() > 0);
        // This succeeds once the messages admitted before the first rejection have completed.
        wait_until(RECEIPT_TIMEOUT, "the initial backlog clears", || {
            !is_rejection(&quiet.store(to, "first", "1"))
        });
        let mut rejected = BTreeSet::new();
        let shed_before = shed();
        let mut numbers = 0..;
        while shed() < shed_before + 10 * WINDOW as u64 {
            let id = format!("q{}", numbers.next().unwrap());
            let message = json!({"from": "shop", "to": {"user": to}, "id": id, "body": 1});
            let backend_response = http::call(
                node.admin,
                ("POST", "/v1/send"),
                &JSON,
                message.to_string().as_bytes(),
            );
            if is_rejection(&quiet.store(to, &id, "1")) || backend_response.unwrap().status != 200 {
                rejected.insert(id);
            }
        }
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(rejected, BTreeSet::new());
    });
}

#[test]
fn centrifugo_batch_preserves_order_after_a_shed_message() {
    let (cluster, _network) = slow_cluster();
    let node = &cluster.nodes[0];
    let to = &cluster.user_of(1, "reader");
    let publish = json!({"publish": {"channel": format!("#{to}"), "data": 1}});
    // The broadcast makes the backend the busiest sender.
    let channels: Vec<_> = (0..20_000).map(|number| format!("#u{number}")).collect();
    let mut commands = vec![json!({"broadcast": {"channels": channels, "data": 1}})];
    commands.resize(100, publish);
    let batch = json!({"commands": commands}).to_string();
    let is_done = &AtomicBool::new(false);
    let mut rejected = Vec::new();
    thread::scope(|scope| {
        for number in 0..4 {
            let mut greedy = session_at(node, &format!("greedy{number}"));
            scope.spawn(move || flood(&mut greedy, to, |_| is_done.load(Ordering::Relaxed)));
        }
        node.wait_for_log("shedding load from the busiest senders");
        wait_until(RECEIPT_TIMEOUT, "a message in the batch is shed", || {
            let response = http::call(node.admin, ("POST", "/api/batch"), &JSON, batch.as_bytes());
            let response = response.unwrap().json();
            let codes = response["replies"].as_array().unwrap().iter();
            let codes = codes.map(|reply| reply["error"]["code"].as_u64());
            rejected = codes.skip_while(Option::is_none).collect();
            !rejected.is_empty()
        });
        is_done.store(true, Ordering::Relaxed);
    });
    // 111 is Centrifugo's "too many requests".
    assert_eq!(BTreeSet::from_iter(rejected), [Some(111)].into());
}

#[test]
fn logins_that_would_queue_too_long_are_told_to_retry() {
    let flags = [
        ["--overload-delay", "400ms"],
        ["--threads", "1"],
        ["--handshake-timeout", "1s"],
    ];
    let mut cluster = Cluster::of(2, flags.as_flattened());
    let users = cluster.users_of(1, "user", 200);
    // Pause the users' owner, so that none of their logins can complete.
    cluster.nodes[1].signal(Signal::Stop);
    let node = &cluster.nodes[0];
    let handshakes = users.iter().map(|user| {
        let mut stream = super::connect_from(super::OTHER_ADDRESS, node.listen);
        let head = super::handshake(node, &format!("user={user}&redirect=never"));
        std::io::Write::write_all(&mut stream, head.as_bytes()).unwrap();
        stream
    });
    let mut streams: Vec<_> = handshakes.collect();
    let responses = streams
        .iter_mut()
        .map(|stream| http::read_response(stream).unwrap().0);
    let rejected: Vec<_> = responses
        .filter(|response| response.status != 101)
        .collect();
    assert!(
        (1..=200 - 8).contains(&rejected.len()),
        "{}",
        rejected.len()
    );
    for response in &rejected {
        super::assert_retry_after(response, 503);
    }
    let counted = node.metric("ringpost_requests_shed_total");
    assert_eq!(counted, rejected.len() as u64);
}
