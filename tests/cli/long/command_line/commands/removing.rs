//! Tests for `ringpost remove`, and for how `ringpost status` reports absent members.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

use ringpost_testkit::node::Signal;
use ringpost_testkit::process::KillOnDrop;
use ringpost_testkit::{Client, Cluster, TIMEOUT, holds_for, http, scaled, wait_until};
use serde_json::json;

use super::{output, ringpost};

/// Runs a command against the first node. Returns its exit code, stdout and stderr.
fn run_on_first(cluster: &Cluster, line: &str) -> (i32, String, String) {
    let admin = cluster.nodes[0].admin;
    output(&mut ringpost(&format!("{line} --node http://{admin}")))
}

fn settled_cluster(count: usize, args: &[&str]) -> Cluster {
    let cluster = Cluster::of(count, args);
    cluster.wait_settled(scaled(TIMEOUT));
    wait_until(scaled(TIMEOUT), "all nodes are voters", || {
        let view = cluster.nodes[0].view().unwrap().0;
        view["voters"].as_array().unwrap().len() == count
    });
    cluster
}

fn kill(cluster: &mut Cluster, indexes: &[usize]) {
    for index in indexes {
        cluster.nodes[*index].signal(Signal::Kill);
    }
    for index in indexes {
        cluster.wait_down(&cluster.nodes[*index].id, scaled(2 * TIMEOUT));
    }
}

#[test]
fn a_live_member_hands_off_its_replicas_and_exits() {
    let mut cluster = settled_cluster(3, &[]);
    let user = cluster.user_of(2, "bob");
    cluster.nodes[0].post_numbered(&json!({"user": user}), 0..3);
    let (code, out, error) = run_on_first(&cluster, "remove n3");
    assert_eq!(code, 0, "{out}{error}");
    assert!(
        out.starts_with("n3 is live") && out.ends_with("n3 has been removed\n"),
        "{out}"
    );
    assert!(cluster.nodes[2].wait_exit(scaled(TIMEOUT)).success());

    let first = &cluster.nodes[0];
    let page = first.call_admin("GET", &format!("/v1/users/{user}/messages?limit=5"), "");
    assert_eq!(page["messages"].as_array().map(Vec::len), Some(3), "{page}");
    assert_eq!(first.metric("ringpost_partition_losses_total"), 0);
    let (_, status, _) = run_on_first(&cluster, "status");
    assert!(
        status.contains("a two-node cluster") && !status.contains("absent"),
        "{status}"
    );
    first.wait_for_log("a cluster of two");
}

#[test]
fn and_higher_removes_nodes_stopped_by_a_scale_down() {
    let mut cluster = Cluster::reserve(5).with_disks("auto").started();
    let user = cluster.user_of(3, "bob");
    cluster.nodes[0].post_numbered(&json!({"user": user}), 0..3);
    for node in cluster.nodes[3..].iter_mut().rev() {
        node.signal(Signal::Terminate);
        assert!(node.wait_exit(scaled(3 * TIMEOUT)).success());
    }
    let (code, out, error) = run_on_first(&cluster, "remove --and-higher n4");
    assert_eq!(code, 0, "{out}{error}");
    assert!(
        out.contains("n5 has been removed\n") && out.ends_with("n4 has been removed\n"),
        "{out}"
    );
    let first = &cluster.nodes[0];
    assert_eq!(first.view().unwrap().0["absent"], json!([]));
    let page = first.call_admin("GET", &format!("/v1/users/{user}/messages?limit=5"), "");
    assert_eq!(page["messages"].as_array().map(Vec::len), Some(3), "{page}");

    let (code, out, error) = run_on_first(&cluster, "remove --and-higher n6");
    assert!(code == 0 && out.starts_with("no member"), "{out}{error}");
}

#[test]
fn and_higher_keeps_waiting_if_the_queried_node_exits() {
    let mut cluster = Cluster::reserve(3).with_disks("auto").started();
    let line = format!(
        "remove --and-higher n3 --node http://{}",
        cluster.nodes[2].admin
    );
    let mut command = KillOnDrop(ringpost(&line).stdout(Stdio::piped()).spawn().unwrap());
    let mut out = BufReader::new(command.0.stdout.take().unwrap()).lines();
    assert!(out.next().unwrap().unwrap().starts_with("n3 is live"));
    cluster.nodes[2].signal(Signal::Terminate);
    assert!(cluster.nodes[2].wait_exit(scaled(3 * TIMEOUT)).success());
    holds_for(
        Duration::from_secs(2),
        "the command waits for another node",
        || command.0.try_wait().unwrap().is_none(),
    );
}

#[test]
fn one_signal_does_not_interrupt_a_removed_members_drain() {
    let mut cluster = settled_cluster(3, &[]);
    let user = cluster.user_of(2, "bob");
    // A client that ignores its redirect keeps the drain going for several seconds.
    let _lingering = Client::welcomed(&cluster.nodes[2].url(&user));
    let target = ("DELETE", "/v1/cluster/members/n3");
    let response = http::call(cluster.nodes[0].admin, target, &[], b"").unwrap();
    assert_eq!(response.status, 202, "{}", response.text());
    cluster.nodes[2].signal(Signal::Terminate);
    assert!(cluster.nodes[2].wait_exit(scaled(2 * TIMEOUT)).success());
}

#[test]
fn removing_the_only_replicas_requires_accept_loss() {
    let mut cluster = settled_cluster(3, &["--replicas", "1"]);
    kill(&mut cluster, &[2]);
    assert!(cluster.nodes[0].metric("ringpost_partitions_unavailable") > 0);
    let (_, status, _) = run_on_first(&cluster, "status");
    assert!(
        status.contains("ringpost remove --accept-loss n3"),
        "{status}"
    );

    let (code, out, error) = run_on_first(&cluster, "remove n3");
    assert_eq!(code, 1, "{out}{error}");
    assert!(
        out.contains("the only in-sync replicas") && error.contains("--accept-loss"),
        "{out}{error}"
    );
    assert_eq!(cluster.nodes[0].view().unwrap().0["absent"], json!(["n3"]));

    let (code, out, error) = run_on_first(&cluster, "remove --accept-loss n3");
    assert_eq!(code, 0, "{out}{error}");
    // The partitions resume once n3's lease is certain to have expired.
    wait_until(
        ringpost_map::LEASES_OVER + scaled(TIMEOUT),
        "all partitions are available",
        || cluster.nodes[0].metric("ringpost_partitions_unavailable") == 0,
    );
    assert!(cluster.nodes[0].metric("ringpost_partition_losses_total") > 0);
}

#[test]
fn status_suggests_a_forced_removal_that_restores_the_quorum() {
    let mut cluster = settled_cluster(3, &[]);
    kill(&mut cluster, &[1, 2]);
    let (code, _, error) = run_on_first(&cluster, "remove n2");
    assert!(code == 1 && error.contains("--force"), "{error}");
    let (_, status, _) = run_on_first(&cluster, "status");
    assert!(status.contains("ringpost remove --force n2 n3"), "{status}");

    let (code, out, error) = run_on_first(&cluster, "remove --force n2 n3");
    assert_eq!(code, 0, "{out}{error}");
    wait_until(scaled(TIMEOUT), "n1 has a quorum on its own", || {
        let view = cluster.nodes[0].view().unwrap().0;
        view["quorum"] == true && view["voters"] == json!(["n1"]) && view["absent"] == json!([])
    });
}

#[test]
fn rejects_removing_an_unknown_node_or_the_last_member() {
    let cluster = settled_cluster(1, &[]);
    for (line, expected, words) in [
        ("remove n9", 1, "not a member"),
        ("remove n1", 1, "no other member would remain"),
        ("remove --accept-loss n1", 1, "n1 is running"),
        ("remove n1 n9", 2, "only --force"),
    ] {
        let (code, _, error) = run_on_first(&cluster, line);
        assert!(code == expected && error.contains(words), "{line}: {error}");
    }
}
