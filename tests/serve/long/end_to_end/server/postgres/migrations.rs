//! The migration that builds an index in the background, on tables as 0.5.0 created them.

use std::fs;

use ringpost_testkit::postgres::{Postgres, Psql, wait_archive_state, with_url};
use ringpost_testkit::{Cluster, Signal, TIMEOUT, repository_root, wait_until};
use serde_json::{Value, json};

const VERSION: &str = "SELECT max(version) FROM ringpost_migrations";
const VALIDITY: &str = "SELECT indisvalid FROM pg_index
    WHERE indexrelid::regclass::text ^@ 'ringpost_rows_importing'";
/// The sessions that are building or dropping an index.
const BUILDS: &str = "pg_stat_activity WHERE state = 'active' AND application_name = 'ringpost'
    AND query LIKE '% INDEX CONCURRENTLY %'";
/// A concurrent build waits for this transaction, for as long as the test likes.
const BLOCK_BUILDS: &str = "BEGIN; LOCK ringpost_rows IN ROW EXCLUSIVE MODE";

fn migration(name: &str) -> String {
    let folder = repository_root().join("src/serve/archive/postgres/migrations");
    fs::read_to_string(folder.join(name)).unwrap()
}

fn create_by_hand(sql: &mut Psql) {
    sql.run("\\set schema public\nSELECT");
    sql.run(&migration("3_importing_index.sql"));
}

/// Starts a database whose tables lack the index, and have an unfinished import.
fn old_tables(nodes: usize) -> Option<(Cluster, Postgres, Psql)> {
    let cluster = Cluster::reserve(nodes).with(&["--archive"]);
    let database = Postgres::for_cluster(&cluster)?;
    database.start();
    let mut sql = database.session();
    sql.run("SET client_min_messages = error");
    sql.run(&migration("1_outbox.sql"));
    sql.run(&migration("2_archive.sql"));
    sql.run(
        r"CREATE TABLE ringpost_migrations (version integer PRIMARY KEY);
        INSERT INTO ringpost_migrations VALUES (1), (2);
        DROP INDEX ringpost_rows_importing;
        INSERT INTO ringpost_rows VALUES
            ('partial', E'table:import\n', 1, false, 1, '\x81ab69735f636f6d706c657465c2')",
    );
    Some((cluster, database, sql))
}

fn awaiting_import(cluster: &Cluster) -> Value {
    cluster.nodes[0].get_admin("/v1/cluster").json()["archive"]["awaiting_import"].clone()
}

/// Asserts that the nodes can write to the table of the index.
#[track_caller]
fn expect_archiving(cluster: &Cluster, sql: &mut Psql) {
    wait_archive_state(cluster, "ok");
    cluster.nodes[0].call_admin("PUT", "/v1/rooms/ticket/members/ann", "{}");
    cluster.nodes[0].post_numbered(&json!({"room": "ticket"}), 0..1);
    let is_written = "SELECT count(*) > 0 FROM ringpost_rows WHERE room = 'ticket'";
    sql.wait_for(is_written, &["t"]);
}

#[track_caller]
fn expect_migrated(cluster: &Cluster, sql: &mut Psql) {
    sql.wait_for(VERSION, &["3"]);
    assert_eq!(sql.run(VALIDITY), ["t"]);
    wait_until(3 * TIMEOUT, "the unfinished import is named", || {
        awaiting_import(cluster) == json!(["partial"])
    });
}

#[test]
fn one_node_builds_the_index_past_any_timeout_while_all_keep_archiving() {
    let Some((cluster, database, mut sql)) = old_tables(3) else {
        return;
    };
    let mut writer = database.session();
    writer.run(BLOCK_BUILDS);
    sql.run("ALTER ROLE app SET statement_timeout = '5s'; ALTER ROLE app SET lock_timeout = '1s'");
    let cluster = database.as_database_of(cluster, "disable").started();
    expect_archiving(&cluster, &mut sql);

    // This is longer than a node waits for any statement.
    let outlasted = format!("SELECT now() - query_start > '17s' FROM {BUILDS}");
    sql.wait_for(&outlasted, &["t"]);
    assert_eq!(sql.run(VERSION), ["2"]);
    // Finding it without the index would read the whole table.
    assert_ne!(awaiting_import(&cluster), json!(["partial"]));
    writer.run("COMMIT");

    expect_migrated(&cluster, &mut sql);
    let builds = |log: String| log.matches("building the index").count();
    let builds = cluster.nodes.iter().map(|node| builds(node.log_text()));
    assert_eq!(builds.sum::<usize>(), 1);
}

#[test]
fn an_index_that_a_kill_has_left_invalid_is_rebuilt() {
    let Some((cluster, database, mut sql)) = old_tables(1) else {
        return;
    };
    let mut writer = database.session();
    writer.run(BLOCK_BUILDS);
    let cluster = database.as_database_of(cluster.with_disks("always"), "disable");
    let mut cluster = cluster.started();
    sql.wait_for(VALIDITY, &["f"]);
    cluster.nodes[0].signal(Signal::Kill);
    database.crash();
    database.start();
    let mut sql = database.session();
    assert_eq!(sql.run(VALIDITY), ["f"]);

    cluster.nodes[0].start();
    expect_migrated(&cluster, &mut sql);
}

#[test]
fn an_index_that_was_made_by_hand_is_kept() {
    const OID: &str = "SELECT 'ringpost_rows_importing'::regclass::oid";
    let Some((cluster, database, mut sql)) = old_tables(1) else {
        return;
    };
    create_by_hand(&mut sql);
    let before = sql.run(OID);
    let cluster = database.as_database_of(cluster, "disable").started();
    expect_migrated(&cluster, &mut sql);
    assert_eq!(sql.run(OID), before);
}

#[test]
fn a_user_that_does_not_own_the_tables_keeps_archiving_and_reports_the_index() {
    let Some((cluster, database, mut sql)) = old_tables(1) else {
        return;
    };
    sql.run(
        "CREATE ROLE node LOGIN PASSWORD 'p'; GRANT ALL ON ALL TABLES IN SCHEMA public TO node",
    );
    let address = database.address;
    let url = format!("postgres://node:p@{address}/postgres?sslmode=disable");
    let cluster = with_url(cluster, &url).started();
    cluster.nodes[0].wait_for_log("must be owner of table ringpost_rows");
    expect_archiving(&cluster, &mut sql);
    create_by_hand(&mut sql);
    expect_migrated(&cluster, &mut sql);
}

#[test]
fn the_index_is_built_through_a_pooler_whose_session_keeps_its_timeout() {
    let Some((cluster, database, mut sql)) = old_tables(1) else {
        return;
    };
    sql.run("ALTER ROLE app SET statement_timeout = '9s'");
    let Some((_pooler, url)) = database.pooler() else {
        return;
    };
    let cluster = with_url(cluster, &format!("{url}?sslmode=disable")).started();
    expect_migrated(&cluster, &mut sql);
    let mut pooled = database.session_at(&url);
    assert_eq!(pooled.run("SHOW statement_timeout"), ["9s"]);
}
