//! `ringpost remove`, and what `ringpost status` says about absent members.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

use ringpost_testkit::node::Signal;
use ringpost_testkit::process::Killed;
use ringpost_testkit::{Client, Cluster, PATIENCE, holds_for, http, promised, wait_until};
use serde_json::json;

use super::{output, ringpost};

/// Runs a command at the first node. Returns its exit code, its output and its errors.
fn at_first(cluster: &Cluster, line: &str) -> (i32, String, String) {
    let admin = cluster.nodes[0].admin;
    output(&mut ringpost(&format!("{line} --node http://{admin}")))
}

fn settled(count: usize, args: &[&str]) -> Cluster {
    let cluster = Cluster::of(count, args);
    cluster.wait_settled(promised(PATIENCE));
    wait_until(promised(PATIENCE), "all nodes vote", || {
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
        cluster.wait_down(&cluster.nodes[*index].id, promised(2 * PATIENCE));
    }
}

#[test]
fn a_live_member_gives_its_copies_away_and_stops() {
    let mut cluster = settled(3, &[]);
    let user = cluster.user_of(2, "bob");
    cluster.nodes[0].post_numbered(&json!({"user": user}), 0..3);
    let (code, said, error) = at_first(&cluster, "remove n3");
    assert_eq!(code, 0, "{said}{error}");
    assert!(
        said.starts_with("n3 lives") && said.ends_with("n3 is removed\n"),
        "{said}"
    );
    assert!(cluster.nodes[2].wait_exit(promised(PATIENCE)).success());

    let first = &cluster.nodes[0];
    let page = first.call_admin("GET", &format!("/v1/users/{user}/messages?limit=5"), "");
    assert_eq!(page["messages"].as_array().map(Vec::len), Some(3), "{page}");
    assert_eq!(first.metric("ringpost_partition_losses_total"), 0);
    let (_, status, _) = at_first(&cluster, "status");
    assert!(
        status.contains("a cluster of two") && !status.contains("absent"),
        "{status}"
    );
    first.log_with("a cluster of two");
}

#[test]
fn and_higher_removes_the_nodes_that_a_scale_down_has_stopped() {
    let mut cluster = Cluster::reserve(5).with_disks("100ms").started();
    let user = cluster.user_of(3, "bob");
    cluster.nodes[0].post_numbered(&json!({"user": user}), 0..3);
    for node in cluster.nodes[3..].iter_mut().rev() {
        node.signal(Signal::Terminate);
        assert!(node.wait_exit(promised(3 * PATIENCE)).success());
    }
    let (code, said, error) = at_first(&cluster, "remove --and-higher n4");
    assert_eq!(code, 0, "{said}{error}");
    assert!(
        said.contains("n5 is removed\n") && said.ends_with("n4 is removed\n"),
        "{said}"
    );
    let first = &cluster.nodes[0];
    assert_eq!(first.view().unwrap().0["absent"], json!([]));
    let page = first.call_admin("GET", &format!("/v1/users/{user}/messages?limit=5"), "");
    assert_eq!(page["messages"].as_array().map(Vec::len), Some(3), "{page}");

    let (code, said, error) = at_first(&cluster, "remove --and-higher n6");
    assert!(code == 0 && said.starts_with("no member"), "{said}{error}");
}

#[test]
fn and_higher_does_not_take_the_end_of_the_node_that_it_asks_for_a_removal() {
    let mut cluster = Cluster::reserve(3).with_disks("100ms").started();
    let line = format!(
        "remove --and-higher n3 --node http://{}",
        cluster.nodes[2].admin
    );
    let mut command = Killed(ringpost(&line).stdout(Stdio::piped()).spawn().unwrap());
    let mut said = BufReader::new(command.0.stdout.take().unwrap()).lines();
    assert!(said.next().unwrap().unwrap().starts_with("n3 lives"));
    cluster.nodes[2].signal(Signal::Terminate);
    assert!(cluster.nodes[2].wait_exit(promised(3 * PATIENCE)).success());
    holds_for(
        Duration::from_secs(2),
        "the command waits for another node",
        || command.0.try_wait().unwrap().is_none(),
    );
}

#[test]
fn the_first_signal_does_not_cut_the_drain_of_a_removed_member_short() {
    let mut cluster = settled(3, &[]);
    let user = cluster.user_of(2, "bob");
    // A client that does not move keeps the drain going for seconds.
    let _stays = Client::welcomed(&cluster.nodes[2].url(&user));
    let target = ("DELETE", "/v1/cluster/members/n3");
    let answer = http::call(cluster.nodes[0].admin, target, &[], b"").unwrap();
    assert_eq!(answer.status, 202, "{}", answer.text());
    cluster.nodes[2].signal(Signal::Terminate);
    assert!(cluster.nodes[2].wait_exit(promised(2 * PATIENCE)).success());
}

#[test]
fn an_absent_member_with_the_only_copies_is_removed_only_if_the_loss_is_accepted() {
    let mut cluster = settled(3, &["--replicas", "1"]);
    kill(&mut cluster, &[2]);
    assert!(cluster.nodes[0].metric("ringpost_partitions_unavailable") > 0);
    let (_, status, _) = at_first(&cluster, "status");
    assert!(
        status.contains("ringpost remove --accept-loss n3"),
        "{status}"
    );

    let (code, said, error) = at_first(&cluster, "remove n3");
    assert_eq!(code, 1, "{said}{error}");
    assert!(
        said.contains("the only in-sync copies") && error.contains("--accept-loss"),
        "{said}{error}"
    );
    assert_eq!(cluster.nodes[0].view().unwrap().0["absent"], json!(["n3"]));

    let (code, said, error) = at_first(&cluster, "remove --accept-loss n3");
    assert_eq!(code, 0, "{said}{error}");
    // The partitions begin again when the lease of n3 has certainly ended.
    wait_until(
        ringpost_cluster::map::LEASES_OVER + promised(PATIENCE),
        "no partition waits",
        || cluster.nodes[0].metric("ringpost_partitions_unavailable") == 0,
    );
    assert!(cluster.nodes[0].metric("ringpost_partition_losses_total") > 0);
}

#[test]
fn without_a_majority_status_names_the_forced_removal_which_restores_it() {
    let mut cluster = settled(3, &[]);
    kill(&mut cluster, &[1, 2]);
    let (code, _, error) = at_first(&cluster, "remove n2");
    assert!(code == 1 && error.contains("--force"), "{error}");
    let (_, status, _) = at_first(&cluster, "status");
    assert!(status.contains("ringpost remove --force n2 n3"), "{status}");

    let (code, said, error) = at_first(&cluster, "remove --force n2 n3");
    assert_eq!(code, 0, "{said}{error}");
    wait_until(promised(PATIENCE), "n1 is a majority", || {
        let view = cluster.nodes[0].view().unwrap().0;
        view["majority"] == true && view["voters"] == json!(["n1"]) && view["absent"] == json!([])
    });
}

#[test]
fn neither_a_stranger_nor_the_last_member_is_removed() {
    let cluster = settled(1, &[]);
    for (line, expected, words) in [
        ("remove n9", 1, "no member"),
        ("remove n1", 1, "no other member would remain"),
        ("remove --accept-loss n1", 1, "n1 is running"),
        ("remove n1 n9", 2, "only --force"),
    ] {
        let (code, _, error) = at_first(&cluster, line);
        assert!(code == expected && error.contains(words), "{line}: {error}");
    }
}
