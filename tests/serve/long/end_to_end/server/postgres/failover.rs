//! Database rollbacks, such as a failover to a lagging standby.

use std::ops::Range;

use ringpost_testkit::node::run;
use ringpost_testkit::postgres::{wait_archived, with_archive};
use ringpost_testkit::{Cluster, Signal, TIMEOUT, wait_until};
use serde_json::json;

/// Enough rooms for every node to own some.
const ROOMS: u64 = 20;

fn post(cluster: &Cluster, numbers: Range<u64>) {
    for room in 0..ROOMS {
        cluster.nodes[0].post_numbered(&json!({"room": format!("r{room}")}), numbers.clone());
    }
    wait_archived(cluster);
}

/// Checks that the only node waits for an operator, and accepts the loss.
#[track_caller]
fn accept_loss(cluster: &Cluster, room: &str) {
    let node = &cluster.nodes[0];
    let url = format!("http://{}", node.admin);
    node.wait_for_log("ringpost archive --accept-loss");
    for command in ["status", "archive"] {
        wait_until(TIMEOUT, "the partitions are reported", || {
            run(&[command, "--node", &url]).0.contains("\nbehind ")
        });
        let output = run(&[command, "--node", &url]).0;
        let safe = output.find("\nhelp ").expect("a safe action");
        assert!(output[safe..].contains("--accept-loss"), "{output}");
    }
    // Only the archive can tell that a message does not exist.
    let history = format!("/v1/rooms/{room}/messages?around_from=ann&around_id=unknown");
    assert_eq!(node.get_admin(&history).status, 503);

    let (output, is_ok) = run(&["archive", "--accept-loss", "--node", &url]);
    assert!(is_ok && output.starts_with("accepted"), "{output}");
    wait_until(3 * TIMEOUT, "the archive is usable again", || {
        let archive = &node.get_admin("/v1/cluster").json()["archive"];
        // A node that has just started reports its partitions as it opens them.
        let is_behind = archive["partitions_behind"] != 0;
        if is_behind {
            run(&["archive", "--accept-loss", "--node", &url]);
        }
        !is_behind && node.get_admin(&history).status == 404
    });
}

#[test]
fn idle_nodes_replay_writes_lost_in_a_failover() {
    const ROWS: &str =
        "SELECT sender, state, count(*) FROM ringpost_messages GROUP BY 1, 2 ORDER BY 1, 2";
    let Some((cluster, database)) = with_archive(Cluster::reserve(3)) else {
        return;
    };
    let node = &cluster.nodes[0];
    let leaving = json!({"from": "leaver", "to": {"room": "r0"}, "id": "x", "body": 1});
    node.call_admin("POST", "/v1/send", &leaving.to_string());
    post(&cluster, 0..1);
    database.take_base_backup();
    let delete =
        json!({"type": "delete", "from": "ann", "to": {"room": "r1"}, "id": "d", "target": "0"});
    node.call_admin("POST", "/v1/send", &delete.to_string());
    node.call_admin("DELETE", "/v1/users/leaver", "");
    node.call_admin("DELETE", "/v1/rooms/r2", "");
    post(&cluster, 1..6);
    let expected = ["ann|deleted|1", "ann||118"];
    database.session().wait_for(ROWS, &expected);

    database.restore_base_backup();
    let page = node.get_admin("/v1/rooms/empty/messages");
    assert_eq!(page.status, 503, "the node must not read from a standby");
    database.promote();
    let mut sql = database.session();
    sql.wait_for(ROWS, &expected);
    assert_eq!(sql.run("SELECT count(*) FROM ringpost_gaps"), ["0"]);
    for node in &cluster.nodes {
        node.wait_for_log("the database was rolled back");
        assert!(node.metric("ringpost_archive_rollbacks_total") > 0);
    }
    wait_until(TIMEOUT, "the archive is readable again", || {
        node.get_admin("/v1/rooms/empty/messages").status == 200
    });
}

#[test]
fn writes_lost_while_their_writer_is_down_wait_for_an_operator_and_erasures_hold() {
    let Some((mut cluster, database)) = with_archive(Cluster::reserve(1).with_disks("always"))
    else {
        return;
    };
    let leaving = json!({"from": "leaver", "to": {"room": "r0"}, "id": "x", "body": 1});
    cluster.nodes[0].call_admin("POST", "/v1/send", &leaving.to_string());
    wait_archived(&cluster);
    database.take_base_backup();
    cluster.nodes[0].call_admin("DELETE", "/v1/users/leaver", "");
    post(&cluster, 0..2);
    cluster.nodes[0].signal(Signal::Terminate);
    cluster.nodes[0].wait_exit(6 * TIMEOUT);
    database.restore_base_backup();
    database.promote();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    accept_loss(&cluster, "r1");
    database.session().wait_for(
        "SELECT sender, count(*) FROM ringpost_messages GROUP BY 1",
        &[&format!("ann|{}", 2 * ROOMS)],
    );
}

#[test]
fn writes_evicted_from_a_live_writer_wait_for_an_operator() {
    let Some((cluster, database)) = with_archive(Cluster::reserve(1)) else {
        return;
    };
    database.take_base_backup();
    // Write 36 MB, of which the node retains only the last 32 MiB for replay.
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
    database.restore_base_backup();
    database.promote();
    accept_loss(&cluster, "r");
    let last = "SELECT count(*) FROM ringpost_messages WHERE id = '59-9'";
    database.session().wait_for(last, &["1"]);
}

#[test]
fn an_owner_that_finds_a_later_epoch_syncs_instead_of_staying_fenced() {
    let Some((cluster, database)) = with_archive(Cluster::reserve(1)) else {
        return;
    };
    post(&cluster, 0..1);
    // A node sees this after an undetected restore of a disk snapshot.
    let mut sql = database.session();
    sql.run("UPDATE ringpost_partitions SET fencing_token = 1::bigint << 50 WHERE writes > 0");
    post(&cluster, 1..2);
    let count = (2 * ROOMS).to_string();
    sql.wait_for("SELECT count(*) FROM ringpost_messages", &[&count]);
}
