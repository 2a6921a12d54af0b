//! A database that goes back, as after a failover to a standby that lags.

use std::ops::Range;

use ringpost_testkit::postgres::{wait_archived, with_archive};
use ringpost_testkit::{Cluster, PATIENCE, Signal, wait_until};
use serde_json::json;

/// Enough that each node owns some.
const ROOMS: u64 = 20;

fn post(cluster: &Cluster, numbers: Range<u64>) {
    for room in 0..ROOMS {
        cluster.nodes[0].post_numbered(&json!({"room": format!("r{room}")}), numbers.clone());
    }
    wait_archived(cluster);
}

#[test]
fn idle_nodes_write_again_what_a_failover_has_undone() {
    const ROWS: &str =
        "SELECT sender, state, count(*) FROM ringpost_messages GROUP BY 1, 2 ORDER BY 1, 2";
    let Some((cluster, database)) = with_archive(Cluster::reserve(3)) else {
        return;
    };
    let node = &cluster.nodes[0];
    let leaving = json!({"from": "leaver", "to": {"room": "r0"}, "id": "x", "body": 1});
    node.call_admin("POST", "/v1/send", &leaving.to_string());
    post(&cluster, 0..1);
    database.take_copy();
    let delete =
        json!({"type": "delete", "from": "ann", "to": {"room": "r1"}, "id": "d", "target": "0"});
    node.call_admin("POST", "/v1/send", &delete.to_string());
    node.call_admin("DELETE", "/v1/users/leaver", "");
    node.call_admin("DELETE", "/v1/rooms/r2", "");
    post(&cluster, 1..6);
    let expected = ["ann|deleted|1", "ann||118"];
    database.session().wait_for(ROWS, &expected);

    database.fall_back_to_copy();
    let page = node.get_admin("/v1/rooms/empty/messages");
    assert_eq!(page.status, 503, "a standby is not read");
    database.promote();
    let mut sql = database.session();
    sql.wait_for(ROWS, &expected);
    assert_eq!(sql.run("SELECT count(*) FROM ringpost_gaps"), ["0"]);
    for node in &cluster.nodes {
        node.log_with("PostgreSQL has gone back");
        assert!(node.metric("ringpost_archive_setbacks_total") > 0);
    }
    wait_until(PATIENCE, "the archive is read again", || {
        node.get_admin("/v1/rooms/empty/messages").status == 200
    });
}

#[test]
fn what_the_database_loses_while_its_writer_is_down_becomes_a_gap_and_erasures_hold() {
    let Some((mut cluster, database)) = with_archive(Cluster::reserve(1).with_disks("always"))
    else {
        return;
    };
    let leaving = json!({"from": "leaver", "to": {"room": "r0"}, "id": "x", "body": 1});
    cluster.nodes[0].call_admin("POST", "/v1/send", &leaving.to_string());
    wait_archived(&cluster);
    database.take_copy();
    cluster.nodes[0].call_admin("DELETE", "/v1/users/leaver", "");
    post(&cluster, 0..2);
    let written = database
        .session()
        .run("SELECT events FROM ringpost_writers");
    let file = cluster
        .directory
        .join(format!("{}/archive", cluster.nodes[0].id));
    wait_until(PATIENCE, "the count is on the disk", || {
        let content = std::fs::read(&file).unwrap_or_default();
        String::from_utf8_lossy(&content).contains(&format!(r#""events":{},"#, written[0]))
    });
    cluster.nodes[0].signal(Signal::Kill);
    database.fall_back_to_copy();
    database.promote();
    cluster.nodes[0].start();
    let mut sql = database.session();
    let gaps = "SELECT count + 1, stream, first_ts < last_ts FROM ringpost_gaps";
    sql.wait_for(gaps, &[&format!("{}||t", written[0])]);
    sql.wait_for(
        "SELECT count(*) FROM ringpost_messages WHERE sender = 'leaver'",
        &["0"],
    );
    cluster.nodes[0].log_with("no node can write again");
}

#[test]
fn what_a_live_writer_has_forgotten_becomes_a_gap() {
    let Some((cluster, database)) = with_archive(Cluster::reserve(1)) else {
        return;
    };
    database.take_copy();
    // 36 MB, of which a node remembers 32 MiB.
    let body = "x".repeat(60_000);
    for list in 0..60 {
        let message = |number: u8| json!({"from": "ann", "to": {"room": "r"}, "id": format!("{list}-{number}"), "body": body});
        let messages = (0..10).map(message).collect::<serde_json::Value>();
        cluster.nodes[0].call_admin("POST", "/v1/send", &messages.to_string());
    }
    database
        .session()
        .wait_for("SELECT count(*) FROM ringpost_messages", &["600"]);
    wait_archived(&cluster);
    database.fall_back_to_copy();
    database.promote();
    let gaps = "SELECT count + (SELECT count(*) FROM ringpost_messages), stream, first_ts <= last_ts FROM ringpost_gaps";
    database.session().wait_for(gaps, &["600||t"]);
    cluster.nodes[0].log_with("no node can write again");
}
