//! The outbox in PostgreSQL on three nodes, beside `POST /v1/send`: the time until a client has a message, and the rate.
//!
//! `cargo bench --profile checked --bench outbox` needs PostgreSQL's programs, and starts a server of its own. With `--test`
//! all sizes are small.

use std::time::Instant;

use ringpost_testkit::Client;
use ringpost_testkit::postgres::with_outbox;
use serde_json::{Value, json};

fn message(to: &Value, id: &str) -> Value {
    json!({"from": "shop", "to": to, "id": id, "body": "x".repeat(100)})
}

/// Prints the time from the start of `send` until the client has the message.
fn measure_latency(way: &str, count: usize, bob: &mut Client, mut send: impl FnMut(&Value)) {
    let mut times = Vec::new();
    for number in 0..count {
        let (id, began) = (format!("{way}-{number}"), Instant::now());
        send(&message(&json!({"user": "bob"}), &id));
        let received = bob.expect_messages(&[&id]);
        times.push(began.elapsed());
        bob.ack(&received[0]);
    }
    times.sort_unstable();
    let (median, high) = (times[count / 2], times[count * 99 / 100]);
    println!("{way}, until the client has it: median {median:.1?}, 99 % {high:.1?}");
}

fn main() {
    let is_test = std::env::args().any(|flag| flag == "--test");
    let (singles, backlog) = if is_test { (10, 100) } else { (1000, 20_000) };
    let Some((cluster, database)) = with_outbox(3, &[]) else {
        return;
    };
    let (node, mut sql) = (&cluster.nodes[0], database.session());
    let post = |body: &Value| drop(node.call_admin("POST", "/v1/send", &body.to_string()));
    let mut bob = Client::welcomed(&node.url("bob")).0;
    measure_latency("POST", singles, &mut bob, post);
    measure_latency("INSERT and COMMIT", singles, &mut bob, |messages| {
        sql.insert(messages);
    });

    for rooms in [1000, 1] {
        let messages = |way: &str| -> Vec<Value> {
            let one = |n| {
                message(
                    &json!({"room": format!("{way}-{rooms}-{}", n % rooms)}),
                    &format!("{n}"),
                )
            };
            (0..backlog).map(one).collect()
        };
        let rate = |began: Instant| f64::from(backlog) / began.elapsed().as_secs_f64();
        let (posted, began) = (messages("post"), Instant::now());
        posted.chunks(1000).for_each(|list| post(&list.into()));
        let by_post = rate(began);
        let rows = Value::from(messages("row"));
        sql.run(&format!(
            "INSERT INTO ringpost_outbox (message) SELECT json_array_elements('{rows}')"
        ));
        let began = Instant::now();
        sql.wait_sent();
        println!(
            "{backlog} messages to {rooms} rooms, a second: {by_post:.0} in lists by POST, {:.0} as rows",
            rate(began)
        );
    }
    assert_eq!(
        sql.run("SELECT count(*) FROM ringpost_outbox_failed"),
        ["0"]
    );
}
