//! Database changes underneath a running node: table ownership, schemas, privileges and dropped
//! tables.

use std::process::Command;

use ringpost_testkit::node::{built_binary, partitions, run};
use ringpost_testkit::postgres::{
    Postgres, Psql, relay_of, wait_archive_state, with_archive, with_url,
};
use ringpost_testkit::{Cluster, Signal, TIMEOUT, wait_until};
use serde_json::json;

use super::{connect, message, try_remove};

const RECONNECT: &str = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE application_name = 'ringpost'";
const IDS: &str = "SELECT string_agg(id, ' ' ORDER BY version) FROM public.ringpost_messages";

/// Starts a node with an archive and an outbox, which connects as the non-superuser role `node`.
fn started() -> Option<(Cluster, Postgres, Psql)> {
    let cluster = Cluster::reserve(1).with(&["--archive", "--outbox"]);
    let database = Postgres::for_cluster(&cluster)?;
    database.start();
    let mut sql = database.session();
    sql.run("CREATE ROLE node LOGIN PASSWORD 'p'; GRANT ALL ON SCHEMA public TO node");
    let url = format!(
        "postgres://node:p@{}/postgres?sslmode=disable",
        database.address
    );
    let cluster = with_url(cluster, &url).started();
    relay_of(&cluster);
    wait_archive_state(&cluster, "ok");
    Some((cluster, database, sql))
}

/// Waits until the first node has counted `count` more PostgreSQL errors.
#[track_caller]
fn wait_errors(cluster: &Cluster, count: u64) {
    let errors = || cluster.nodes[0].metric("ringpost_postgres_errors_total");
    let target = errors() + count;
    wait_until(3 * TIMEOUT, "errors are counted", || errors() >= target);
}

#[test]
fn node_from_another_cluster_leaves_the_tables_alone_and_logs_why() {
    let Some((mut production, database, mut sql)) = started() else {
        return;
    };
    sql.insert(message("bob", "kept"));
    sql.wait_for(IDS, &["kept"]);
    sql.wait_sent();
    production.nodes[0].signal(Signal::Kill);
    sql.insert(message("bob", "waits"));
    let staging = Cluster::reserve(1).with(&["--archive", "--cluster=staging"]);
    let staging = database.as_outbox_of(staging, "disable").started();
    assert!(!try_remove(&staging.nodes[0], "/v1/users/bob"));
    wait_archive_state(&staging, "other_cluster");
    wait_errors(&staging, 8);
    staging.nodes[0].wait_for_log("each cluster needs its own schema");
    assert_eq!(
        staging.nodes[0]
            .get_admin("/v1/users/carol/messages")
            .status,
        503
    );
    assert_eq!(sql.run(IDS), ["kept"]);
    assert_eq!(sql.run("SELECT count(*) FROM ringpost_outbox"), ["1"]);

    // The default `search_path` starts with the schema named after the user.
    sql.run("CREATE SCHEMA app");
    relay_of(&staging);
    production.nodes[0].start();
    sql.wait_for(IDS, &["kept waits"]);
}

#[test]
fn node_with_another_partition_count_never_takes_over_a_database_that_starts_later() {
    const STATE: &str = "SELECT id, partitions, (SELECT sum(generation) FROM ringpost_partitions) FROM ringpost_cluster";
    let Some((mut old, database)) = with_archive(Cluster::reserve(1)) else {
        return;
    };
    old.nodes[0].signal(Signal::Kill);
    let before = database.session().run(STATE);
    database.crash();

    let new = Cluster::reserve(1).with(&["--archive", "--partitions=512"]);
    let new = database.as_database_of(new, "disable").started();
    wait_archive_state(&new, "unavailable");
    database.start();
    wait_archive_state(&new, "other_cluster");
    let stored = partitions().count();
    let expected = format!("the archive has {stored} partitions, but --partitions is 512");
    new.nodes[0].wait_for_log(&expected);

    let url = format!("http://{}", new.nodes[0].admin);
    let mut bootstrap = Command::new(built_binary());
    bootstrap.args(["bootstrap", "--from-archive", "--node", &url]);
    let output = bootstrap.output().expect("the binary starts");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains(&expected),
        "{error}"
    );
    let output = run(&["archive", "--node", &url]).0;
    assert!(
        output.contains(&format!("--partitions {stored}")),
        "{output}"
    );
    assert_eq!(database.session().run(STATE), before);
}

#[test]
fn stops_using_tables_reassigned_to_another_cluster() {
    let Some((cluster, _database, mut sql)) = started() else {
        return;
    };
    let own = sql.run("SELECT name FROM ringpost_cluster").remove(0);
    sql.run("UPDATE ringpost_cluster SET name = 'other'");
    sql.insert(message("bob", "row"));
    cluster.nodes[0].call_admin("POST", "/v1/send", &message("bob", "direct").to_string());
    wait_errors(&cluster, 4);
    cluster.nodes[0].wait_for_log("belong to cluster");
    assert_eq!(sql.run(IDS), [""]);
    sql.run(&format!("UPDATE ringpost_cluster SET name = '{own}'"));
    sql.wait_for(IDS, &["direct row"]);
}

#[test]
fn keeps_its_tables_when_the_search_path_changes() {
    let Some((mut cluster, _database, mut sql)) = started() else {
        return;
    };
    sql.run("CREATE SCHEMA AUTHORIZATION node");
    cluster.nodes[0].signal(Signal::Kill);
    cluster.nodes[0].start();
    sql.insert(message("bob", "restarted"));
    sql.wait_for(IDS, &["restarted"]);

    sql.run("ALTER ROLE node SET search_path = node");
    sql.run(RECONNECT);
    sql.insert(message("bob", "running"));
    sql.wait_for(IDS, &["restarted running"]);
    cluster.nodes[0].wait_for_log("no longer in the search_path");
    assert_eq!(
        sql.run("SELECT to_regclass('node.ringpost_outbox') IS NULL"),
        ["t"]
    );

    cluster.nodes[0].signal(Signal::Kill);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_log("schema outside the search_path has tables");
}

#[test]
fn does_not_send_outbox_rows_that_it_cannot_delete() {
    let Some((cluster, _database, mut sql)) = started() else {
        return;
    };
    let mut bob = connect(&cluster, "bob");
    let terms = || {
        let log = cluster.nodes[0].log_text();
        log.matches("this node is now the outbox relay").count()
    };
    for (id, change, undo) in [
        (
            "privilege",
            "REVOKE DELETE ON ringpost_outbox FROM node",
            "GRANT DELETE ON ringpost_outbox TO node",
        ),
        (
            "read-only",
            "ALTER ROLE node SET default_transaction_read_only = on",
            "ALTER ROLE node RESET ALL",
        ),
        (
            "policy",
            "ALTER TABLE ringpost_outbox ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
            "ALTER TABLE ringpost_outbox DISABLE ROW LEVEL SECURITY",
        ),
        (
            "table",
            "ALTER TABLE ringpost_outbox_failed RENAME TO away",
            "ALTER TABLE away RENAME TO ringpost_outbox_failed",
        ),
    ] {
        let terms_before = terms();
        sql.run(change);
        sql.run(RECONNECT);
        // Transient messages are not deduplicated, so sending the row twice would be visible.
        let mut transient = message("bob", id);
        transient["qos"] = json!(0);
        sql.insert(transient);
        wait_errors(&cluster, 4);
        bob.assert_quiet_and_alive();
        // The log line for the term that just failed may have been written late.
        assert!(terms() <= terms_before + 1, "{id}");
        sql.run(undo);
        bob.expect_messages(&[id]);
        sql.wait_sent();
    }
    bob.assert_quiet_and_alive();
}

#[test]
fn rewrites_recent_messages_to_dropped_or_replaced_tables() {
    let Some((cluster, _database, mut sql)) = started() else {
        return;
    };
    let node = &cluster.nodes[0];
    sql.insert(message("bob", "first"));
    sql.wait_for(IDS, &["first"]);
    sql.run("CREATE TABLE empty (LIKE ringpost_messages INCLUDING ALL); ALTER TABLE empty OWNER TO node; DROP TABLE ringpost_messages");
    sql.insert(message("bob", "second"));
    wait_errors(&cluster, 1);
    node.wait_for_log("ringpost_messages is missing");
    sql.run("ALTER TABLE empty RENAME TO ringpost_messages");
    sql.wait_for(IDS, &["first second"]);

    sql.run("DROP OWNED BY node; GRANT ALL ON SCHEMA public TO node");
    node.wait_for_log("it lacks this cluster's tables");
    let url = format!("http://{}", node.admin);
    let (output, is_ok) = run(&["archive", "--accept-loss", "--node", &url]);
    assert!(is_ok, "{output}");
    sql.wait_for(IDS, &["first second"]);
    node.wait_for_log("the tables have disappeared");
    assert_eq!(node.metric("ringpost_archive_rollbacks_total"), 2);
}

#[test]
fn connecting_node_gives_way_to_an_operator_who_locks_several_tables() {
    const WAITING: &str = "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted AND relation = 'ringpost_migrations'::regclass";
    let Some((cluster, _database, mut sql)) = started() else {
        return;
    };
    // Only a new connection reads this table, and it does so after reading `ringpost_cluster`.
    sql.run("BEGIN; LOCK ringpost_migrations");
    sql.run(RECONNECT);
    sql.wait_for(WAITING, &["t"]);
    cluster.nodes[0].wait_for_log("canceling statement due to lock timeout");
    sql.run("LOCK ringpost_cluster; COMMIT");
    sql.insert(message("bob", "later"));
    sql.wait_for(IDS, &["later"]);
}

#[test]
fn migration_backs_off_from_a_lock_and_retries() {
    let cluster = Cluster::reserve(1);
    let Some(database) = Postgres::for_cluster(&cluster) else {
        return;
    };
    database.start();
    let mut sql = database.session();
    let mut other = database.session();
    sql.run(include_str!(
        "../../../../../../src/serve/archive/postgres/migrations/1_outbox.sql"
    ));
    sql.run("CREATE TABLE ringpost_migrations (version integer PRIMARY KEY); INSERT INTO ringpost_migrations VALUES (1)");
    // The next migration creates this table, so it has to wait for the outcome.
    other.run("BEGIN; CREATE TABLE ringpost_gaps ()");
    let cluster = database.as_outbox_of(cluster, "disable").started();
    cluster.nodes[0].wait_for_log("the tables need a migration");
    sql.run("SET lock_timeout = '3s'");
    sql.insert(message("bob", "meanwhile"));
    other.run("ROLLBACK");
    relay_of(&cluster);
    sql.wait_sent();
}

#[test]
fn delete_rejected_by_a_new_table_waits_without_restoring_the_text() {
    const BODIES: &str = "SELECT body FROM ringpost_messages";
    let Some((cluster, _database, mut sql)) = started() else {
        return;
    };
    sql.insert(message("bob", "secret"));
    sql.wait_for(IDS, &["secret"]);
    sql.insert(json!({"type": "delete", "from": "shop", "to": {"user": "bob"}, "id": "d", "target": "secret"}));
    sql.wait_for(BODIES, &["null"]);
    sql.run(
        "BEGIN; CREATE TABLE picky (LIKE ringpost_messages INCLUDING ALL, CONSTRAINT no_state CHECK (state IS NULL));
         ALTER TABLE picky OWNER TO node; DROP TABLE ringpost_messages; ALTER TABLE picky RENAME TO ringpost_messages; COMMIT",
    );
    wait_errors(&cluster, 4);
    assert_eq!(sql.run("SELECT count(*) FROM ringpost_messages"), ["0"]);
    sql.run("ALTER TABLE ringpost_messages DROP CONSTRAINT no_state");
    sql.wait_for(BODIES, &["null"]);
    assert_eq!(sql.run("SELECT count(*) FROM ringpost_gaps"), ["0"]);
}

#[test]
fn logs_that_archive_writes_resumed_only_once_the_database_is_writable() {
    const LINE: &str = "archive writes have resumed";
    let Some((cluster, _database, mut sql)) = started() else {
        return;
    };
    let node = &cluster.nodes[0];
    sql.run("ALTER ROLE node SET default_transaction_read_only = on");
    sql.run(RECONNECT);
    wait_errors(&cluster, 1);
    node.call_admin("POST", "/v1/send", &message("bob", "waits").to_string());
    wait_errors(&cluster, 8);
    assert!(!node.log_text().contains(LINE));
    wait_archive_state(&cluster, "unavailable");
    sql.run("ALTER ROLE node RESET ALL");
    sql.wait_for(IDS, &["waits"]);
    node.wait_for_log(LINE);
    wait_archive_state(&cluster, "ok");
}
