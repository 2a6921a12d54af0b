//! Compares the PostgreSQL outbox with `POST /v1/send` on three nodes, measuring delivery latency
//! and throughput.
//!
//! ```text
//! cargo bench --profile checked --bench outbox
//! ```
//!
//! The benchmark starts its own database, so it needs the PostgreSQL binaries. Pass `--test` for a
//! quick smoke test.

use std::time::Instant;

use ringpost_testkit::Client;
use ringpost_testkit::postgres::with_outbox;
use serde_json::{Value, json};

fn message(to: &Value, id: &str) -> Value {
    json!({"from": "shop", "to": to, "id": id, "body": "x".repeat(100)})
}

/// Measures and prints the time from calling `send` until the client receives the message.
fn measure_latency(method: &str, count: usize, bob: &mut Client, mut send: impl FnMut(&Value)) {
    let mut times = Vec::new();
    for number in 0..count {
        let id = format!("{method}-{number}");
        let start = Instant::now();
        send(&message(&json!({"user": "bob"}), &id));
        let received = bob.expect_messages(&[&id]);
        times.push(start.elapsed());
        bob.ack(&received[0]);
    }
    times.sort_unstable();
    let median = times[count / 2];
    let p99 = times[count * 99 / 100];
    println!("{method} to delivery: median {median:.1?}, p99 {p99:.1?}");
}

fn main() {
    let is_test = std::env::args().any(|flag| flag == "--test");
    let (singles, backlog) = if is_test { (10, 100) } else { (1000, 20_000) };
    let Some((cluster, database)) = with_outbox(3, &[]) else {
        return;
    };
    let node = &cluster.nodes[0];
    let mut sql = database.session();
    let post = |body: &Value| drop(node.call_admin("POST", "/v1/send", &body.to_string()));
    let mut bob = Client::welcomed(&node.url("bob")).0;
    measure_latency("POST", singles, &mut bob, post);
    measure_latency("INSERT and COMMIT", singles, &mut bob, |messages| {
        sql.insert(messages);
    });

    for rooms in [1000, 1] {
        let messages = |method: &str| -> Vec<Value> {
            let one = |n| {
                message(
                    &json!({"room": format!("{method}-{rooms}-{}", n % rooms)}),
                    &format!("{n}"),
                )
            };
            (0..backlog).map(one).collect()
        };
        let rate = |start: Instant| f64::from(backlog) / start.elapsed().as_secs_f64();
        let posted = messages("post");
        let start = Instant::now();
        posted.chunks(1000).for_each(|batch| post(&batch.into()));
        let by_post = rate(start);
        let rows = Value::from(messages("row"));
        sql.run(&format!(
            "INSERT INTO ringpost_outbox (message) SELECT json_array_elements('{rows}')"
        ));
        let start = Instant::now();
        sql.wait_sent();
        println!(
            "{backlog} messages to {rooms} rooms: {by_post:.0}/s by batched POST, {:.0}/s by outbox",
            rate(start)
        );
    }
    assert_eq!(
        sql.run("SELECT count(*) FROM ringpost_outbox_failed"),
        ["0"]
    );
}
