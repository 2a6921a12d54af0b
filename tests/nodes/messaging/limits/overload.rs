//! A node with more work than it can do refuses some of it at once, and says when to try again.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::network::Network;
use ringpost_testkit::stored::{RECEIPT, stored_text};
use ringpost_testkit::{Client, Cluster, Node, PATIENCE, Signal, http, promised, wait_until};
use serde_json::{Value, json};

/// Messages of a greedy sender without a receipt, for each of which it sends another.
const WINDOW: usize = 900;
const JSON: [(&str, &str); 1] = [("Content-Type", "application/json")];

/// Reserves two nodes for which any wait is overload. It takes some intervals to notice that, in which a flood must fill no inbox.
fn impatient_cluster() -> Cluster {
    let flags = [
        ["--overload-delay", "1ms"],
        ["--max-inbox-messages", "1000000"],
        ["--max-inbox-bytes", "16777216"],
        ["--max-dedupe-ids", "1000000"],
    ];
    Cluster::reserve(2).with(flags.as_flattened())
}

/// Starts such nodes on a network that makes each stored message late. On loopback, a fast machine finishes some messages of a
/// flood within a millisecond, and so sees no overload.
fn slow_cluster() -> (Cluster, Network) {
    let mut cluster = impatient_cluster();
    let network = Network::between(&mut cluster);
    network.set_latency(Duration::from_millis(10));
    network.start(&mut cluster, &[0, 1]);
    cluster.wait_settled(promised(PATIENCE));
    (cluster, network)
}

fn session_at(node: &Node, user: &str) -> Client {
    Client::welcomed(&format!("{}&redirect=never", node.url(user))).0
}

/// Keeps [`WINDOW`] messages to a user under way, until `is_enough` says so of a receipt. Returns the receipts of all, by their numbers.
fn flood(client: &mut Client, to: &str, is_enough: impl Fn(&Value) -> bool) -> Vec<Value> {
    let text = |number: usize| stored_text(to, &number.to_string(), "1");
    flood_with(client, text, is_enough)
}

/// Like [`flood`]. `text` makes the request whose id is a number.
fn flood_with(
    client: &mut Client,
    text: impl Fn(usize) -> String,
    is_enough: impl Fn(&Value) -> bool,
) -> Vec<Value> {
    client.send_texts(&(0..WINDOW).map(&text).collect::<Vec<_>>());
    let (mut receipts, mut unanswered) = (vec![Value::Null; WINDOW], WINDOW);
    let (mut goes_on, began) = (true, Instant::now());
    while unanswered > 0 {
        let receipt = client.recv_json(RECEIPT);
        goes_on &= !is_enough(&receipt);
        assert!(began.elapsed() < 3 * RECEIPT, "the flood never ends");
        let number: usize = receipt["id"].as_str().unwrap().parse().unwrap();
        receipts[number] = receipt;
        if goes_on {
            client.send_text(&text(receipts.len()));
            receipts.push(Value::Null);
        } else {
            unanswered -= 1;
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
fn a_rejected_message_is_not_stored_and_no_later_one_overtakes_its_repeat() {
    let (cluster, _network) = slow_cluster();
    let (node, to) = (&cluster.nodes[0], cluster.user_of(1, "reader"));
    let mut greedy = session_at(node, "greedy");
    let receipts = flood(&mut greedy, &to, is_rejection);
    let first = receipts.iter().position(is_rejection).unwrap();
    receipts[first..].iter().for_each(assert_is_overload);
    let rejected = (receipts.len() - first) as u64;
    assert_eq!(node.metric("ringpost_requests_shed_total"), rejected);
    node.log_with("those of the busiest senders are refused");

    greedy.store_accepted(&to, &first.to_string(), "1");
    greedy.store_accepted(&to, "last", "1");
    let mut reader = session_at(&cluster.nodes[1], &to);
    let ids: Vec<_> = (0..=first).map(|number| number.to_string()).collect();
    let ids: Vec<_> = ids.iter().map(String::as_str).chain(["last"]).collect();
    reader.expect_messages(&ids);
}

#[test]
fn a_client_that_does_not_repeat_a_rejected_message_may_send_others_later() {
    let (cluster, _network) = slow_cluster();
    let (mut greedy, to) = (session_at(&cluster.nodes[0], "greedy"), "reader");
    let count = flood(&mut greedy, to, is_rejection).len();
    let mut numbers = count..;
    wait_until(PATIENCE, "a new message is accepted", || {
        !is_rejection(&greedy.store(to, &numbers.next().unwrap().to_string(), "1"))
    });
}

#[test]
fn a_flood_with_qos_0_is_rejected_in_part_and_then_accepted_again() {
    let cluster = impatient_cluster().started();
    let to = cluster.user_of(1, "absent");
    let text = |number: usize| {
        let id = number.to_string();
        json!({"type": "send", "id": id, "to": {"user": to}, "qos": 0, "body": 1}).to_string()
    };
    let is_shed = |receipt: &Value| receipt["error"]["code"] == "rate_limited";
    let was_shed = AtomicBool::new(false);
    let is_enough = |receipt: &Value| was_shed.fetch_or(is_shed(receipt), Ordering::Relaxed);
    // One session cannot make a round of the node's threads long, because it is read only a little at a time.
    let mut sessions: Vec<_> = (0..32)
        .map(|number| session_at(&cluster.nodes[0], &format!("greedy{number}")))
        .collect();
    thread::scope(|scope| {
        for session in &mut sessions {
            scope.spawn(|| {
                let receipts = flood_with(session, text, is_enough);
                receipts
                    .iter()
                    .filter(|receipt| is_shed(receipt))
                    .for_each(assert_is_overload);
            });
        }
    });
    let greedy = &mut sessions[0];
    wait_until(PATIENCE, "a message reaches its owner again", || {
        greedy.send_text(&text(0));
        greedy.recv_json(RECEIPT)["error"]["code"] == "offline"
    });
}

#[test]
fn a_quiet_user_and_a_quiet_backend_are_served_while_greedy_users_are_rejected() {
    let (cluster, _network) = slow_cluster();
    let (node, to) = (&cluster.nodes[0], &cluster.user_of(1, "reader"));
    let shed = || node.metric("ringpost_requests_shed_total");
    let is_over = &AtomicBool::new(false);
    thread::scope(|scope| {
        for number in 0..4 {
            let mut greedy = session_at(node, &format!("greedy{number}"));
            scope.spawn(move || flood(&mut greedy, to, |_| is_over.load(Ordering::Relaxed)));
        }
        let mut quiet = session_at(node, "quiet");
        wait_until(RECEIPT, "greedy users are refused", || shed() > 0);
        // It is answered when the messages that came before the first refusal are finished.
        wait_until(RECEIPT, "the first backlog is gone", || {
            !is_rejection(&quiet.store(to, "first", "1"))
        });
        let (mut rejected, shed_before, mut numbers) = (BTreeSet::new(), shed(), 0..);
        while shed() < shed_before + 10 * WINDOW as u64 {
            let id = format!("q{}", numbers.next().unwrap());
            let message = json!({"from": "shop", "to": {"user": to}, "id": id, "body": 1});
            let of_backend = http::call(
                node.admin,
                ("POST", "/v1/send"),
                &JSON,
                message.to_string().as_bytes(),
            );
            if is_rejection(&quiet.store(to, &id, "1")) || of_backend.unwrap().status != 200 {
                rejected.insert(id);
            }
        }
        is_over.store(true, Ordering::Relaxed);
        assert_eq!(rejected, BTreeSet::new());
    });
}

#[test]
fn no_message_of_a_batch_of_centrifugo_overtakes_one_that_was_rejected() {
    let (cluster, _network) = slow_cluster();
    let (node, to) = (&cluster.nodes[0], &cluster.user_of(1, "reader"));
    let publish = json!({"publish": {"channel": format!("#{to}"), "data": 1}});
    // The broadcast makes the backend the busiest sender.
    let channels: Vec<_> = (0..20_000).map(|number| format!("#u{number}")).collect();
    let mut commands = vec![json!({"broadcast": {"channels": channels, "data": 1}})];
    commands.resize(100, publish);
    let batch = json!({"commands": commands}).to_string();
    let is_over = &AtomicBool::new(false);
    let mut rejected = Vec::new();
    thread::scope(|scope| {
        for number in 0..4 {
            let mut greedy = session_at(node, &format!("greedy{number}"));
            scope.spawn(move || flood(&mut greedy, to, |_| is_over.load(Ordering::Relaxed)));
        }
        node.log_with("those of the busiest senders are refused");
        wait_until(RECEIPT, "a message of a batch is refused", || {
            let answer = http::call(node.admin, ("POST", "/api/batch"), &JSON, batch.as_bytes());
            let answer = answer.unwrap().json();
            let codes = answer["replies"].as_array().unwrap().iter();
            let codes = codes.map(|reply| reply["error"]["code"].as_u64());
            rejected = codes.skip_while(Option::is_none).collect();
            !rejected.is_empty()
        });
        is_over.store(true, Ordering::Relaxed);
    });
    // "Too many requests".
    assert_eq!(BTreeSet::from_iter(rejected), [Some(111)].into());
}

#[test]
fn logins_that_would_wait_too_long_are_told_to_come_again() {
    let flags = [
        ["--overload-delay", "400ms"],
        ["--threads", "1"],
        ["--handshake-timeout", "1s"],
    ];
    let mut cluster = Cluster::of(2, flags.as_flattened());
    let users = cluster.users_of(1, "user", 200);
    // No login of its users ends now.
    cluster.nodes[1].signal(Signal::Stop);
    let node = &cluster.nodes[0];
    let handshakes = users.iter().map(|user| {
        let mut stream = super::connect_from(super::ELSEWHERE, node.listen);
        let head = super::handshake(node, &format!("user={user}&redirect=never"));
        std::io::Write::write_all(&mut stream, head.as_bytes()).unwrap();
        stream
    });
    let mut streams: Vec<_> = handshakes.collect();
    let answers = streams
        .iter_mut()
        .map(|stream| http::read_response(stream).unwrap().0);
    let rejected: Vec<_> = answers.filter(|answer| answer.status != 101).collect();
    assert!(
        (1..=200 - 8).contains(&rejected.len()),
        "{}",
        rejected.len()
    );
    for answer in &rejected {
        super::assert_says_when(answer, 503);
    }
    let counted = node.metric("ringpost_requests_shed_total");
    assert_eq!(counted, rejected.len() as u64);
}
