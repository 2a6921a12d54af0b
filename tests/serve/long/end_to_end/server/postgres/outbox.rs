//! How outbox rows are turned into messages.

use std::process::Command;

use ringpost_testkit::postgres::{PASSWORD, relay_of, with_outbox};
use ringpost_testkit::python::python_with;
use ringpost_testkit::{Signal, TIMEOUT, skipped, wait_until};
use serde_json::json;

use super::{connect, documented, message};
use crate::docs::sandbox::node_modules;

#[test]
fn only_committed_rows_are_sent_and_open_transactions_block_nothing() {
    let Some((mut cluster, database)) = with_outbox(1, &[]) else {
        return;
    };
    let mut slow = database.session();
    let mut quick = database.session();
    slow.run("BEGIN");
    slow.insert(message("bob", "late-1"));
    // The open transaction does not block a node's startup either.
    cluster.nodes[0].signal(Signal::Kill);
    cluster.nodes[0].start();
    relay_of(&cluster);
    let mut bob = connect(&cluster, "bob");
    quick.run("BEGIN");
    quick.insert(message("bob", "never"));
    quick.run("ROLLBACK");
    quick.insert(message("bob", "early"));
    bob.expect_messages(&["early"]);
    slow.insert(message("bob", "late-2"));
    slow.run("COMMIT");
    bob.expect_messages(&["late-1", "late-2"]);
    quick.wait_sent();
    bob.assert_quiet_and_alive();
}

#[test]
fn unsendable_message_moves_to_the_failed_table_with_a_reason() {
    let Some((cluster, database)) = with_outbox(1, &[]) else {
        return;
    };
    let mut sql = database.session();
    let mut bob = connect(&cluster, "bob");
    let edit = json!({"type": "edit", "from": "shop", "to": {"user": "bob"}, "id": "e", "target": "none", "body": 1});
    let mut odd_field = message("bob", "odd");
    let mut odd_body = message("bob", "last");
    (odd_field["\0"], odd_body["body"]) = (1.into(), "\0".into());
    sql.run("BEGIN; INSERT INTO ringpost_outbox (message) VALUES (repeat('x', 5000000))");
    sql.insert("no JSON");
    sql.insert(json!([message("bob", "first"), edit, odd_field]));
    sql.insert(odd_body);
    sql.run("COMMIT");
    assert_eq!(bob.expect_messages(&["first", "last"])[1]["body"], "\0");
    sql.wait_sent();
    let codes = sql.run("SELECT outbox_id, code FROM ringpost_outbox_failed ORDER BY id");
    assert_eq!(
        codes,
        [
            "1|too_large",
            "2|bad_request",
            "3|not_found",
            "3|bad_request"
        ]
    );
    let failed =
        sql.run("SELECT message, reason FROM ringpost_outbox_failed WHERE id > 1 ORDER BY id");
    assert_eq!(failed[0], "no JSON|the body is not JSON");
    assert!(failed[1].starts_with(&edit.to_string()), "{failed:?}");
    wait_until(TIMEOUT, "the failures are counted", || {
        cluster.nodes[0].metric("ringpost_postgres_outbox_failed_total") == 4
    });
}

#[test]
fn full_inbox_blocks_only_its_own_messages_and_keeps_their_order() {
    let Some((cluster, database)) = with_outbox(1, &["--max-inbox-messages", "2"]) else {
        return;
    };
    let mut sql = database.session();
    let mut carol = connect(&cluster, "carol");
    let to_both =
        json!({"from": "shop", "to": {"users": ["bob", "carol"]}, "id": "both", "body": 1});
    // A full inbox still accepts deletes, so one that jumped the queue would miss its target.
    let delete = |target| json!({"type": "delete", "from": "shop", "to": {"user": "bob"}, "id": format!("d-{target}"), "target": target});
    sql.insert(json!([
        message("bob", "1"),
        message("bob", "2"),
        to_both,
        delete("both")
    ]));
    carol.expect_messages(&["both"]);
    sql.insert(json!([delete("none"), message("bob", "last")]));
    sql.insert(message("carol", "next"));
    carol.expect_messages(&["next"]);
    wait_until(
        TIMEOUT,
        "bob's messages are waiting and the first has been retried",
        || {
            let waiting = sql.run("SELECT code, retries > 0 FROM ringpost_outbox_waiting WHERE stream = 'inbox:bob' ORDER BY id");
            waiting == ["inbox_full|t", "|f", "|f", "|f"]
                && cluster.nodes[0].metric("ringpost_postgres_outbox_lag_seconds") > 0
        },
    );
    let mut bob = connect(&cluster, "bob");
    for id in ["1", "2", "both", "last"] {
        let next = bob
            .find(3 * TIMEOUT, |message| message["type"] == "message")
            .expect("a message");
        assert_eq!(next["id"], id);
        bob.ack(&next);
    }
    sql.wait_sent();
    let failed = sql.run("SELECT message::json->>'id', code FROM ringpost_outbox_failed");
    assert_eq!(failed, ["d-none|not_found"]);
    carol.assert_quiet_and_alive();
}

/// Runs the example `file` from `docs/guides/postgres.md`, wrapped in `before` and `after`, and
/// checks that bob receives its message.
fn assert_example_sends(mut interpreter: Command, file: &str, before: &str, after: &str) {
    let Some((cluster, database)) = with_outbox(1, &[]) else {
        return;
    };
    let text = documented("docs/guides/postgres.md", file);
    database
        .session()
        .run("CREATE TABLE orders (id integer, state text)");
    let host = database.address.ip().to_string();
    let port = database.address.port().to_string();
    interpreter.envs([
        ("PGHOST", &*host),
        ("PGPORT", &port),
        ("PGUSER", "app"),
        ("PGPASSWORD", PASSWORD),
        ("PGDATABASE", "postgres"),
    ]);
    let output = interpreter
        .arg(format!("{before}\n{text}\n{after}"))
        .output()
        .expect("the interpreter starts");
    assert!(output.status.success(), "{output:?}");
    connect(&cluster, "bob").expect_messages(&["shipped-7"]);
}

#[test]
fn django_example_sends_its_message() {
    let Some(python) = python_with("psycopg").and(python_with("django")) else {
        return;
    };
    let mut interpreter = Command::new(python);
    interpreter.arg("-c");
    let settings = "from django.conf import settings
settings.configure(DATABASES={'default': {'ENGINE': 'django.db.backends.postgresql', 'NAME': 'postgres'}})";
    assert_example_sends(interpreter, "orders.py", settings, "ship(7, 'bob')");
}

#[test]
fn node_example_sends_its_message() {
    let Some(modules) = node_modules().filter(|folder| folder.join("pg").is_dir()) else {
        return skipped("Node is not installed, or the package pg is not in clients/js");
    };
    let mut interpreter = Command::new("node");
    interpreter
        .current_dir(modules.join(".."))
        .args(["--input-type=module", "--eval"]);
    assert_example_sends(
        interpreter,
        "orders.mjs",
        "",
        "await ship(7, 'bob'); await pool.end();",
    );
}

#[test]
fn migration_guide_trigger_forwards_centrifugo_outbox_rows() {
    let Some((cluster, database)) = with_outbox(1, &[]) else {
        return;
    };
    let mut sql = database.session();
    let mut bob = connect(&cluster, "bob");
    bob.request(&json!({"type": "join", "id": "j", "room": "chat:1"}));
    sql.run("CREATE TABLE centrifugo_outbox (id bigserial PRIMARY KEY, method text NOT NULL, payload jsonb NOT NULL)");
    sql.run(&documented(
        "docs/guides/migrating.md",
        "centrifugo-outbox.sql",
    ));
    let once = json!({"channel": "chat:1", "data": {"n": 1}, "idempotency_key": "k".repeat(100)});
    for (method, payload) in [
        ("publish", once.clone()),
        ("publish", once),
        ("disconnect", json!({"user": "bob"})),
        ("broadcast", json!({"channels": []})),
        (
            "broadcast",
            json!({"channels": ["chat:1", "chat:2"], "b64data": "Mg=="}),
        ),
        (
            "publish",
            json!({"channel": "chat:1", "data": 3, "skip_history": true}),
        ),
        ("publish", json!({"channel": "#bob", "data": 4})),
    ] {
        sql.run(&format!(
            "INSERT INTO centrifugo_outbox (method, payload) VALUES ('{method}', '{payload}')"
        ));
        sql.wait_sent();
    }
    let mut bodies = [0; 4].map(|_| bob.expect("message")["body"].to_string());
    bodies.sort();
    assert_eq!(bodies, ["2", "3", "4", r#"{"n":1}"#]);
    bob.assert_quiet_and_alive();
    for (room, stored) in [("chat:1", 2), ("chat:2", 1)] {
        let page = cluster.nodes[0].call_admin("GET", &format!("/v1/rooms/{room}/messages"), "");
        assert_eq!(
            page["messages"].as_array().map(Vec::len),
            Some(stored),
            "{page}"
        );
    }
    let failed = "SELECT message::json->>'method' FROM ringpost_outbox_failed ORDER BY id";
    assert_eq!(sql.run(failed), ["disconnect", "broadcast"]);
}
