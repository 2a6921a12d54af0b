//! Runs webhooks, the archive and the outbox under load, while killing the nodes, the webhook
//! receiver and the database in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use ringpost_testkit::postgres::{Postgres, relay_of};
use ringpost_testkit::{Cluster, Signal, TIMEOUT, http, wait_until};
use serde_json::{Value, json};

use crate::messaging::webhooks::receiver::Receiver;
use crate::messaging::webhooks::start_with_webhook;

const ROOMS: usize = 12;
/// Interval between messages to a room.
const PAUSE: Duration = Duration::from_millis(10);
/// Number of rows committed to the outbox before each fault.
const ROWS: usize = 300;

/// Posts a batch, retrying on each node in turn until every message is accepted.
fn post(nodes: &[SocketAddr], batch: &Value) {
    let mut nodes = nodes.iter().cycle();
    let body = batch.to_string();
    wait_until(12 * TIMEOUT, "the messages are accepted", || {
        let result = http::call(
            *nodes.next().expect("a node"),
            ("POST", "/v1/send"),
            &[],
            body.as_bytes(),
        );
        result.is_ok_and(|response| response.status == 200 && !response.text().contains("failed"))
    });
}

/// Sends message `number` to each room, and edits every third one.
fn write(nodes: &[SocketAddr], number: usize) {
    let post_to_all = |message: Value| {
        let rooms = (0..ROOMS).map(|room| {
            let mut message = message.clone();
            message["to"] = json!({"room": format!("r{room}")});
            message
        });
        post(nodes, &rooms.collect());
    };
    post_to_all(json!({"from": "ann", "id": number.to_string(), "body": "first"}));
    if number.is_multiple_of(3) {
        post_to_all(
            json!({"type": "edit", "from": "ann", "id": format!("e{number}"), "target": number.to_string(), "body": "last"}),
        );
    }
}

#[test]
fn every_accepted_message_has_one_row_and_one_event_after_all_components_crash() {
    let flags = [
        "--archive",
        "--webhook-events=message",
        "--max-room-messages=10",
    ];
    let cluster = Cluster::reserve(3);
    let Some(database) = Postgres::for_cluster(&cluster) else {
        return;
    };
    database.start();
    let first = Receiver::start((cluster.ip, 0).into(), |_| 204);
    let address = first.address;
    let mut cluster =
        start_with_webhook(database.as_outbox_of(cluster, "disable"), address, &flags);
    let nodes: Vec<_> = cluster.nodes.iter().map(|node| node.admin).collect();
    let written = &AtomicUsize::new(0);
    let mut rows = 0;
    let mut commit_rows = || {
        database.session().run(&format!(
            "INSERT INTO ringpost_outbox (message)
             SELECT json_build_object('from', 'shop', 'to', json_build_object('room', 'shop'), 'id', n::text, 'body', n)
             FROM generate_series({rows}, {rows} + {ROWS} - 1) n"
        ));
        rows += ROWS;
    };
    let more_load = || {
        let target = written.load(Ordering::Relaxed) + 30;
        wait_until(12 * TIMEOUT, "more messages are accepted", || {
            written.load(Ordering::Relaxed) >= target
        });
    };
    let (mut events, second) = std::thread::scope(|scope| {
        // Dropping the sender stops the load, even if this thread panics.
        let (_running, is_running) = mpsc::channel::<()>();
        scope.spawn(move || {
            while is_running.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                write(&nodes, written.load(Ordering::Relaxed));
                written.fetch_add(1, Ordering::Relaxed);
            }
        });
        let kill = |cluster: &mut Cluster, node: usize| {
            cluster.nodes[node].signal(Signal::Kill);
            more_load();
            cluster.nodes[node].start();
            cluster.wait_agreed(3 * TIMEOUT);
            cluster.wait_settled(6 * TIMEOUT);
        };
        let relay = relay_of(&cluster);
        more_load();
        commit_rows();
        kill(&mut cluster, relay);
        let events = first.end();
        more_load();
        commit_rows();
        kill(&mut cluster, (relay + 1) % 3);
        commit_rows();
        database.crash();
        more_load();
        kill(&mut cluster, (relay + 2) % 3);
        database.start();
        (events, Receiver::start(address, |_| 204))
    });
    let written = written.load(Ordering::Relaxed);
    let mut sql = database.session();
    sql.wait_sent();
    wait_until(6 * TIMEOUT, "the feed is empty", || {
        cluster
            .nodes
            .iter()
            .all(|node| node.metric("ringpost_feed_bytes") == 0)
    });
    events.extend(second.events());
    // Collect each stream's message IDs in order of first arrival.
    let (mut reported, mut ids) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
    for event in events
        .iter()
        .filter(|event| ids.insert(event["id"].to_string()))
    {
        let text = |name: &str| event[name].as_str().expect("a string");
        reported
            .entry(text("stream"))
            .or_default()
            .push(text("message_id"));
    }
    assert_eq!(reported.len(), ROOMS + 1);
    for (stream, reported) in reported {
        let numbers = 0..if stream == "room:shop" { rows } else { written };
        let expected: Vec<_> = numbers.clone().map(|number| number.to_string()).collect();
        assert_eq!(reported, expected, "{stream}");
        let row = |number: usize| match stream {
            "room:shop" => format!("{number}|{number}"),
            _ if number.is_multiple_of(3) => format!(r#"{number}|"last""#),
            _ => format!(r#"{number}|"first""#),
        };
        let found = sql.run(&format!(
            "SELECT id, body FROM ringpost_messages WHERE stream = '{stream}' ORDER BY version"
        ));
        assert_eq!(found, numbers.map(row).collect::<Vec<_>>(), "{stream}");
    }
}
