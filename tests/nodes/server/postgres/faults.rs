//! The outbox while nodes and the database fail.

use std::ops::Range;

use ringpost_testkit::postgres::{Psql, relay_of, with_outbox};
use ringpost_testkit::{Cluster, PATIENCE, Signal, wait_until};

use super::{connect, message};

const ROOMS: usize = 20;
/// Rows that are committed right before each fault. They take several rounds.
const ROWS: usize = 4000;

/// Commits numbered messages of several senders to all rooms in turn.
fn insert(sql: &mut Psql, numbers: Range<usize>) {
    let (first, last) = (numbers.start, numbers.end - 1);
    sql.run(&format!(
        "INSERT INTO ringpost_outbox (message)
         SELECT json_build_object('from', 's' || n % 7, 'to', json_build_object('room', 'r' || n % {ROOMS}), 'id', n::text, 'body', n)
         FROM generate_series({first}, {last}) n"
    ));
}

/// Checks that each room has each of its messages once, and in order.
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
fn each_row_is_stored_once_and_in_order_although_nodes_and_the_database_crash() {
    let Some((mut cluster, database)) = with_outbox(3, &[]) else {
        return;
    };
    let mut count = 0;
    let mut load = |cluster: &Cluster| {
        cluster.wait_settled(6 * PATIENCE);
        let relay = relay_of(cluster);
        let taken = || cluster.nodes[relay].metric("ringpost_messages_of_backends_total");
        let before = taken();
        insert(&mut database.session(), count..count + ROWS);
        count += ROWS;
        wait_until(PATIENCE, "the relay is sending", || taken() > before);
        relay
    };
    // First the relay, and then a node that only owns rooms.
    for distance in [0, 1] {
        let victim = (load(&cluster) + distance) % 3;
        cluster.nodes[victim].signal(Signal::Kill);
        database.session().wait_sent();
        cluster.nodes[victim].start();
        cluster.wait_agreed(3 * PATIENCE);
    }
    load(&cluster);
    database.crash();
    database.start();
    database.session().wait_sent();
    assert_stored(&cluster, count);
}

#[test]
fn another_node_takes_over_from_a_relay_that_stands_still() {
    let Some((mut cluster, database)) = with_outbox(3, &[]) else {
        return;
    };
    let (mut sql, relay) = (database.session(), relay_of(&cluster));
    cluster.nodes[relay].signal(Signal::Stop);
    insert(&mut sql, 0..100);
    sql.wait_sent();
    cluster.nodes[relay].signal(Signal::Continue);
    cluster.wait_agreed(3 * PATIENCE);
    cluster.wait_settled(6 * PATIENCE);
    assert_stored(&cluster, 100);
}

#[test]
fn a_long_backlog_does_not_starve_a_short_one() {
    let Some((cluster, database)) = with_outbox(1, &[]) else {
        return;
    };
    let (mut sql, mut bob) = (database.session(), connect(&cluster, "bob"));
    // The trigger notes how many messages still wait when bob's is settled.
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
    wait_until(
        PATIENCE,
        "bob's message has left before most others",
        || sql.run("SELECT messages > 10000 FROM remaining") == ["t"],
    );
}

#[test]
fn a_row_that_cannot_be_deleted_for_a_while_is_delivered_once() {
    let Some((cluster, database)) = with_outbox(1, &[]) else {
        return;
    };
    let (mut sql, mut bob) = (database.session(), connect(&cluster, "bob"));
    sql.run(
        "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
         CREATE TRIGGER fail BEFORE DELETE ON ringpost_outbox EXECUTE FUNCTION fail()",
    );
    sql.insert(message("bob", "once"));
    wait_until(3 * PATIENCE, "the round is repeated", || {
        cluster.nodes[0].metric("ringpost_postgres_errors_total") > 1
    });
    cluster.nodes[0].log_with("disk_full");
    sql.run("DROP TRIGGER fail ON ringpost_outbox");
    sql.insert(message("bob", "next"));
    bob.expect_messages(&["once", "next"]);
}
