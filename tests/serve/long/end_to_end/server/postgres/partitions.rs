//! An archive table that has been partitioned with the SQL from the PostgreSQL guide.

use ringpost_testkit::postgres::{Psql, wait_archived, with_archive};
use ringpost_testkit::{Cluster, TIMEOUT, wait_until};
use serde_json::json;

use super::documented;

const COUNTS: &str = "SELECT sender, count(*) FROM ringpost_messages GROUP BY 1 ORDER BY 1";

fn run_documented(sql: &mut Psql, name: &str) {
    sql.run(&documented("docs/guides/postgres.md", name));
}

/// Sends ten messages from `sender` to the room `r`.
fn post(cluster: &Cluster, sender: &str) {
    let message = |number: u8| json!({"from": sender, "to": {"room": "r"}, "id": number.to_string(), "body": number});
    let list = (0..10).map(message).collect::<serde_json::Value>();
    cluster.nodes[0].call_admin("POST", "/v1/send", &list.to_string());
}

/// Partitions the archive, and waits until the node has rewritten its messages to the new table.
pub(super) fn partition(cluster: &Cluster, sql: &mut Psql) {
    let before = sql.run("SELECT txid_current()").remove(0);
    run_documented(sql, "partition.sql");
    let older =
        format!("SELECT count(*) FROM ringpost_messages WHERE xmin::text::bigint < {before}");
    sql.wait_for(&older, &["0"]);
    assert_eq!(
        cluster.nodes[0].metric("ringpost_archive_rollbacks_total"),
        1
    );
}

/// Ends the `messages_before` partition at the current version. Returns a statement that creates
/// `messages_now`, which covers the rest of the year.
fn partition_from_now(sql: &mut Psql) -> String {
    let now = sql
        .run("SELECT max(first_version) + 1 FROM ringpost_messages")
        .remove(0);
    sql.run(&format!(
        "BEGIN; ALTER TABLE ringpost_messages DETACH PARTITION messages_before;
         ALTER TABLE ringpost_messages ATTACH PARTITION messages_before FOR VALUES FROM (MINVALUE) TO ({now}); COMMIT"
    ));
    format!(
        "CREATE TABLE messages_now PARTITION OF ringpost_messages
         FOR VALUES FROM ({now}) TO (extract(epoch FROM date_trunc('year', now() AT TIME ZONE 'UTC') + interval '1 year') * 1000000)"
    )
}

#[test]
fn erasure_deletes_only_its_own_rows_across_partitions() {
    let Some((cluster, database)) = with_archive(Cluster::reserve(1)) else {
        return;
    };
    let mut sql = database.session();
    post(&cluster, "old");
    wait_archived(&cluster);
    partition(&cluster, &mut sql);
    for _ in 0..2 {
        run_documented(&mut sql, "next-year.sql");
    }
    let create = partition_from_now(&mut sql);
    sql.run(&create);
    post(&cluster, "leaver");
    post(&cluster, "new");
    sql.wait_for(COUNTS, &["leaver|10", "new|10", "old|10"]);
    // Give each row that will be erased the same `ctid` as a row in another partition that must
    // survive.
    sql.wait_for(
        "VACUUM FULL ringpost_messages;
         SELECT count(*) FROM ringpost_messages gone JOIN ringpost_messages kept ON gone.ctid = kept.ctid
         WHERE gone.sender = 'leaver' AND kept.sender = 'old'",
        &["10"],
    );
    cluster.nodes[0].call_admin("DELETE", "/v1/users/leaver", "");
    sql.wait_for(COUNTS, &["new|10", "old|10"]);
    assert_eq!(sql.run("SELECT count(*) FROM ringpost_gaps"), ["0"]);
}

#[test]
fn messages_wait_for_a_missing_partition_but_not_for_a_dropped_one() {
    let Some((cluster, database)) = with_archive(Cluster::reserve(1)) else {
        return;
    };
    let node = &cluster.nodes[0];
    let mut sql = database.session();
    post(&cluster, "old");
    post(&cluster, "leaver");
    wait_archived(&cluster);
    partition(&cluster, &mut sql);
    let create = partition_from_now(&mut sql);
    post(&cluster, "new");
    wait_until(3 * TIMEOUT, "the rows are rejected repeatedly", || {
        node.metric("ringpost_postgres_errors_total") > 3
    });
    node.call_admin("DELETE", "/v1/users/leaver", "");
    sql.wait_for(COUNTS, &["old|10"]);
    node.wait_for_log("has no partition for a message");
    sql.run(&create);
    sql.wait_for(COUNTS, &["new|10", "old|10"]);
    assert_eq!(sql.run("SELECT count(*) FROM ringpost_gaps"), ["0"]);

    sql.run("DROP TABLE messages_before");
    let delete =
        json!({"type": "delete", "from": "old", "to": {"room": "r"}, "id": "d", "target": "1"});
    node.call_admin("POST", "/v1/send", &delete.to_string());
    post(&cluster, "newer");
    sql.wait_for(COUNTS, &["new|10", "newer|10"]);
    sql.wait_for("SELECT stream, count FROM ringpost_gaps", &["room:r|1"]);
}
