//! The outbox under node and database failures.

use std::ops::Range;

use ringpost_testkit::postgres::{Psql, relay_of, with_outbox};
use ringpost_testkit::{Cluster, Signal, TIMEOUT, wait_until};

use super::{connect, message};

const ROOMS: usize = 20;
/// Number of rows committed right before each fault. Relaying them takes several rounds.
const ROWS: usize = 4000;

/// Commits numbered messages from several senders, round-robin across the rooms.
fn insert(sql: &mut Psql, numbers: Range<usize>) {
    let first = numbers.start;
    let last = numbers.end - 1;
    sql.run(&format!(
        "INSERT INTO ringpost_outbox (message)
         SELECT json_build_object('from', 's' || n % 7, 'to', json_build_object('room', 'r' || n % {ROOMS}), 'id', n::text, 'body', n)
         FROM generate_series({first}, {last}) n"
    ));
}

/// Asserts that every room contains each of its messages exactly once, in order.
#[track_caller]
fn assert_stored(cluster: &Cluster, count: usize) {
    for room in 0..ROOMS {
        let page = cluster.nodes[0]
            .get_admin(&format!("/v1/rooms/r{room}/messages?limit=1000"))
            .json();
        let messages = page["messages"].as_array().expect("a list").iter();
        let bodies: Vec<_> = messages.map(|message| message["body"].clone()).collect();
        assert_eq!(bodies, (room..count).step_by(ROOMS).collect::<Vec<_>>());
    }
}

#[test]
fn rows_are_stored_once_and_in_order_despite_node_and_database_crashes() {
    let Some((mut cluster, database)) = with_outbox(3, &[]) else {
        return;
    };
    let mut count = 0;
    let mut load = |cluster: &Cluster| {
        cluster.wait_settled(6 * TIMEOUT);
        let relay = relay_of(cluster);
        let relayed = || cluster.nodes[relay].metric("ringpost_messages_of_backends_total");
        let before = relayed();
        insert(&mut database.session(), count..count + ROWS);
        count += ROWS;
        wait_until(TIMEOUT, "the relay is sending", || relayed() > before);
        relay
    };
    // Kill the relay first, and then a node that merely owns rooms.
    for distance in [0, 1] {
        let victim = (load(&cluster) + distance) % 3;
        cluster.nodes[victim].signal(Signal::Kill);
        database.session().wait_sent();
        cluster.nodes[victim].start();
        cluster.wait_agreed(3 * TIMEOUT);
    }
    load(&cluster);
    database.crash();
    database.start();
    database.session().wait_sent();
    assert_stored(&cluster, count);
}

#[test]
fn another_node_takes_over_from_a_paused_relay() {
    let Some((mut cluster, database)) = with_outbox(3, &[]) else {
        return;
    };
    let mut sql = database.session();
    let relay = relay_of(&cluster);
    cluster.nodes[relay].signal(Signal::Stop);
    insert(&mut sql, 0..100);
    sql.wait_sent();
    cluster.nodes[relay].signal(Signal::Continue);
    cluster.wait_agreed(3 * TIMEOUT);
    cluster.wait_settled(6 * TIMEOUT);
    assert_stored(&cluster, 100);
}

#[test]
fn long_backlog_does_not_starve_a_short_one() {
    let Some((cluster, database)) = with_outbox(1, &[]) else {
        return;
    };
    let mut sql = database.session();
    let mut bob = connect(&cluster, "bob");
    // The trigger records how many messages are still waiting when bob's is sent.
    sql.run(&format!(
        "CREATE TABLE remaining (messages bigint);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
             'BEGIN INSERT INTO remaining SELECT count(*) FROM ringpost_outbox_waiting; RETURN NULL; END';
         CREATE TRIGGER note AFTER DELETE ON ringpost_outbox_waiting FOR EACH ROW WHEN (OLD.outbox_id = 0) EXECUTE FUNCTION note();
         INSERT INTO ringpost_outbox_waiting (outbox_id, created_at, stream, message)
         SELECT n, now(), 'room:r', json_build_object('from', 's', 'to', json_build_object('room', 'r'), 'id', n::text, 'body', n)
         FROM generate_series(1, 20000) n UNION ALL SELECT 0, now(), 'inbox:bob', '{}'",
        message("bob", "short")
    ));
    bob.expect_messages(&["short"]);
    wait_until(TIMEOUT, "bob's message is sent before most others", || {
        sql.run("SELECT messages > 10000 FROM remaining") == ["t"]
    });
}

#[test]
fn temporarily_undeletable_row_is_delivered_once() {
    let Some((cluster, database)) = with_outbox(1, &[]) else {
        return;
    };
    let mut sql = database.session();
    let mut bob = connect(&cluster, "bob");
    sql.run(
        "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
         CREATE TRIGGER fail BEFORE DELETE ON ringpost_outbox EXECUTE FUNCTION fail()",
    );
    sql.insert(message("bob", "once"));
    wait_until(3 * TIMEOUT, "the round is retried", || {
        cluster.nodes[0].metric("ringpost_postgres_errors_total") > 1
    });
    cluster.nodes[0].wait_for_log("disk_full");
    sql.run("DROP TRIGGER fail ON ringpost_outbox");
    sql.insert(message("bob", "next"));
    bob.expect_messages(&["once", "next"]);
}
