//! The guarantees behind `accepted` and `recovered` while nodes are absent: `--min-replicas auto`,
//! restarts, drains and disk failures.

use std::time::Duration;

use ringpost_testkit::client::outcome;
use ringpost_testkit::{
    Client, Cluster, Node, Position, Signal, TIMEOUT, http, scaled, wait_until,
};
use serde_json::{Value, json};

/// Enough users that every pair of nodes holds both replicas of some inbox.
const USERS: usize = 40;
/// A request timeout that outlasts a failover, even on a busy machine.
const LONG_TIMEOUT: [&str; 2] = ["--request-timeout", "9s"];

/// Deadline for a cluster to settle. It covers the 15 s that unclean recovery waits for old leases
/// to expire.
fn settle_timeout() -> Duration {
    scaled(3 * TIMEOUT)
}

fn with_disks(count: usize, sync: &str) -> Cluster {
    let cluster = Cluster::reserve(count).with(&LONG_TIMEOUT);
    cluster.with_disks(sync).started()
}

fn users() -> impl Iterator<Item = String> {
    (0..USERS).map(|n| format!("user{n}"))
}

/// Sends a message to every user via the HTTP API, and asserts that each is accepted with this
/// number of replicas.
#[track_caller]
fn send_to_all(node: &Node, id: &str, replicas: u64) {
    let message = |user| json!({"from": "shop", "to": {"user": user}, "id": id, "body": 1});
    let batch = Value::Array(users().map(message).collect()).to_string();
    let headers = [("Content-Type", "application/json")];
    let response = http::call(node.admin, ("POST", "/v1/send"), &headers, batch.as_bytes());
    let receipts = response.expect("the node responds").json();
    for receipt in receipts.as_array().expect("a list") {
        assert_eq!(receipt["status"], "accepted", "{receipt}");
        assert_eq!(receipt["replicas"], replicas, "{receipt}");
    }
}

/// Reads each user's only message, which must have this ID, and returns the positions.
fn read_all(node: &Node, id: &str) -> Vec<Position> {
    let read = |user: String| {
        let (mut client, _) = Client::welcomed(&node.url(&user));
        Position::of(&client.expect_messages(&[id])[0])
    };
    users().map(read).collect()
}

/// Resumes every user's inbox, and returns how many report `recovered:true`. Those must receive the
/// `missed` messages.
#[track_caller]
fn resume_all(node: &Node, positions: &[Position], missed: &[&str]) -> usize {
    let is_recovered = |(user, position): &(String, &Position)| {
        let (mut client, welcome) = Client::welcomed(&(node.url(user) + &position.query()));
        // The field is missing while the inbox is unavailable.
        let is_recovered = welcome["recovered"] == true;
        if is_recovered {
            client.expect_messages(missed);
        }
        is_recovered
    };
    users().zip(positions).filter(is_recovered).count()
}

fn kill(cluster: &mut Cluster, indexes: &[usize]) {
    // Pause them all first, so that none can notice that another has died.
    for signal in [Signal::Stop, Signal::Kill] {
        for index in indexes {
            cluster.nodes[*index].signal(signal);
        }
    }
}

#[track_caller]
fn drain(cluster: &mut Cluster, index: usize) {
    let node = &mut cluster.nodes[index];
    node.signal(Signal::Terminate);
    // Shorter than `--drain-timeout`.
    assert!(node.wait_exit(Duration::from_secs(25)).success());
}

#[track_caller]
fn restart(cluster: &mut Cluster, indexes: &[usize]) {
    cluster.start_in_order(indexes);
    cluster.wait_settled(settle_timeout());
}

#[test]
fn an_isolated_node_is_unready_and_accepts_nothing_until_the_others_return() {
    let mut cluster = Cluster::of(3, &LONG_TIMEOUT);
    let user = cluster.user_of(0, "bob");
    let url = cluster.nodes[0].url(&user);
    let (mut bob, _) = Client::welcomed(&url);
    assert_eq!(bob.store_accepted(&user, "before", "1"), 2);
    let url = url + &Position::of(&bob.expect_messages(&["before"])[0]).query();
    assert_eq!(cluster.nodes[0].metric("ringpost_min_replicas"), 2);

    for node in &mut cluster.nodes[1..] {
        node.signal(Signal::Stop);
    }
    cluster.nodes[0].wait_cut_off();
    assert_eq!(cluster.nodes[0].metric("ringpost_members_absent"), 2);
    assert_eq!(bob.read_to_close(2 * TIMEOUT).1, Some(1013));
    let (mut bob, welcome) = Client::welcomed(&url);
    assert!(welcome["recovered"].is_null(), "{welcome}");
    assert_eq!(outcome(&bob.store(&user, "alone", "2")), "unreachable");
    bob.assert_quiet_and_alive();

    for node in &mut cluster.nodes[1..] {
        node.signal(Signal::Continue);
    }
    cluster.wait_settled(settle_timeout());
    send_to_all(&cluster.nodes[0], "after", 2);
    let (mut bob, welcome) = Client::welcomed(&url);
    assert_eq!(welcome["recovered"], true, "{welcome}");
    bob.assert_quiet_and_alive();
}

#[test]
fn sends_survive_a_failover_and_a_dead_node_stops_counting_after_max_absence() {
    let flags = [&LONG_TIMEOUT[..], &["--max-absence", "2s"]].concat();
    let mut cluster = Cluster::of(3, &flags);
    kill(&mut cluster, &[2]);
    send_to_all(&cluster.nodes[0], "during", 2);
    wait_until(settle_timeout(), "one replica is enough", || {
        cluster.nodes[0].metric("ringpost_min_replicas") == 1
    });
    drain(&mut cluster, 1);
    cluster.wait_settled(settle_timeout());
    send_to_all(&cluster.nodes[0], "alone", 1);
}

#[test]
fn drained_nodes_do_not_count_until_they_return() {
    let mut cluster = Cluster::of(3, &LONG_TIMEOUT);
    let min_replicas = |cluster: &Cluster| cluster.nodes[0].metric("ringpost_min_replicas");
    drain(&mut cluster, 2);
    wait_until(TIMEOUT, "only two nodes are counted", || {
        min_replicas(&cluster) == 1
    });
    restart(&mut cluster, &[2]);
    assert_eq!(min_replicas(&cluster), 2);
    drain(&mut cluster, 2);
    drain(&mut cluster, 1);
    cluster.wait_settled(settle_timeout());
    assert_eq!(cluster.nodes[0].metric("ringpost_members_absent"), 0);
    send_to_all(&cluster.nodes[0], "alone", 1);
}

#[test]
fn nodes_stopped_one_by_one_regain_a_quorum_without_the_last() {
    let mut cluster = with_disks(3, "100ms");
    send_to_all(&cluster.nodes[0], "first", 2);
    let positions = read_all(&cluster.nodes[0], "first");
    for index in [2, 1, 0] {
        drain(&mut cluster, index);
    }
    cluster.start_in_order(&[2, 1]);
    wait_until(settle_timeout(), "n2 and n3 have a quorum", || {
        cluster.nodes[1].metric("ringpost_has_quorum") == 1
    });
    restart(&mut cluster, &[0]);
    assert_eq!(resume_all(&cluster.nodes[1], &positions, &[]), USERS);
}

#[test]
fn after_a_full_outage_two_of_three_nodes_recover_everything_but_one_waits() {
    let mut cluster = with_disks(3, "always");
    send_to_all(&cluster.nodes[0], "first", 2);
    let positions = read_all(&cluster.nodes[0], "first");
    send_to_all(&cluster.nodes[0], "second", 2);
    for node in &mut cluster.nodes {
        node.signal(Signal::Terminate);
    }
    for node in &mut cluster.nodes {
        node.wait_exit(settle_timeout());
    }
    restart(&mut cluster, &[0, 1, 2]);
    assert_eq!(
        resume_all(&cluster.nodes[0], &positions, &["second"]),
        USERS
    );

    kill(&mut cluster, &[0, 1, 2]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_cut_off();
    restart(&mut cluster, &[1]);
    assert_eq!(
        resume_all(&cluster.nodes[0], &positions, &["second"]),
        USERS
    );
}

#[test]
fn stale_replicas_are_not_served_while_absent_nodes_may_have_newer_data() {
    let mut cluster = with_disks(5, "always");
    send_to_all(&cluster.nodes[0], "first", 2);
    let positions = read_all(&cluster.nodes[0], "first");
    kill(&mut cluster, &[0]);
    cluster.wait_settled(settle_timeout());
    send_to_all(&cluster.nodes[1], "second", 2);
    kill(&mut cluster, &[1, 2, 3, 4]);
    cluster.start_in_order(&[0, 1, 2]);
    cluster.running().for_each(Node::wait_ready);
    // Partitions on n4 and n5 stay unavailable, even though n1 has stale replicas of some.
    let served = resume_all(&cluster.nodes[0], &positions, &["second"]);
    assert!((1..USERS).contains(&served), "{served}");
    restart(&mut cluster, &[3]);
    assert_eq!(
        resume_all(&cluster.nodes[0], &positions, &["second"]),
        USERS
    );
}

#[test]
fn a_node_that_lost_its_disk_does_not_vouch_for_stale_replicas() {
    let mut cluster = with_disks(3, "always");
    send_to_all(&cluster.nodes[0], "first", 2);
    let positions = read_all(&cluster.nodes[0], "first");
    kill(&mut cluster, &[0]);
    send_to_all(&cluster.nodes[1], "second", 2);
    kill(&mut cluster, &[1, 2]);
    std::fs::remove_dir_all(cluster.directory.join("n2")).expect("the directory is writable");
    // Neither of these knows where the second messages were stored, so they wait for n3.
    cluster.start_in_order(&[0, 1]);
    cluster.running().for_each(Node::wait_cut_off);
    cluster.start_in_order(&[2]);
    cluster.nodes[0].wait_ready();
    // Partitions whose former replica cannot catch up still wait for n2's directory.
    assert!(resume_all(&cluster.nodes[0], &positions, &["second"]) > USERS / 2);
    assert_eq!(
        cluster.nodes[0].metric("ringpost_partition_losses_total"),
        0
    );
}

#[test]
fn a_corrupt_map_is_reported_and_fetched_from_peers() {
    let mut cluster = with_disks(3, "always");
    send_to_all(&cluster.nodes[0], "first", 2);
    let positions = read_all(&cluster.nodes[0], "first");
    kill(&mut cluster, &[0]);
    std::fs::write(cluster.directory.join("n1/map"), "damaged").expect("the file is writable");
    restart(&mut cluster, &[0]);
    let node = &cluster.nodes[0];
    node.wait_for_log("the partition map in the data directory is damaged");
    assert_eq!(node.metric("ringpost_disk_errors_total"), 1);
    assert_eq!(resume_all(node, &positions, &[]), USERS);
}

#[cfg(target_os = "linux")]
#[test]
fn a_node_with_a_failed_disk_hands_off_and_keeps_serving_sessions_until_it_recovers() {
    let flags = [&LONG_TIMEOUT[..], &["--redirect", "never"]].concat();
    let mut cluster = Cluster::reserve(3).with(&flags).with_disks("always");
    let runner = ["bash", "-c", "trap '' XFSZ; exec \"$0\" \"$@\""];
    cluster.nodes[0].runner = runner.map(str::to_owned).to_vec();
    let mut cluster = cluster.started();
    let user = cluster.user_of(0, "bob");
    let node = &cluster.nodes[0];
    let limit_files = |bytes: &str| {
        let mut command = std::process::Command::new("prlimit");
        command.args([format!("--pid={}", node.pid()), format!("--fsize={bytes}:")]);
        assert!(command.status().expect("prlimit is installed").success());
    };
    let (mut alice, _) = Client::welcomed(&node.url("alice"));
    send_to_all(node, "first", 2);
    let positions = read_all(node, "first");

    limit_files("1");
    alice.send_stored(&user, "during", "1");
    let receipt = alice.reply_to("during", settle_timeout());
    assert_ne!(outcome(&receipt), "unreachable", "{receipt}");
    wait_until(
        settle_timeout(),
        "the node has handed off its replicas",
        || node.metric("ringpost_streams_held") == 0,
    );
    cluster.wait_settled(settle_timeout());
    assert_eq!(alice.store_accepted(&user, "during", "1"), 2);
    send_to_all(node, "second", 2);

    limit_files("unlimited");
    wait_until(settle_timeout(), "the node owns partitions again", || {
        node.metric("ringpost_streams_owned") > 0
    });
    cluster.wait_settled(settle_timeout());
    kill(&mut cluster, &[0, 1, 2]);
    cluster.nodes[0].start();
    wait_until(
        TIMEOUT,
        "the node has loaded its replicas from disk",
        || cluster.nodes[0].metric("ringpost_streams_held") > 0,
    );
    // Since the failure, n1's vote existed only in memory, so a quorum needs both other nodes.
    restart(&mut cluster, &[1, 2]);
    assert_eq!(
        resume_all(&cluster.nodes[0], &positions, &["second"]),
        USERS
    );
}

#[test]
fn a_durable_node_is_expected_back_after_sigterm_and_its_data_is_not_copied() {
    let cluster = Cluster::reserve(3)
        .with(&LONG_TIMEOUT)
        .with(&["--repair-after", "10m"]);
    let mut cluster = cluster.with_disks("auto").started();
    send_to_all(&cluster.nodes[0], "before", 2);
    let positions = read_all(&cluster.nodes[0], "before");
    let held = |cluster: &Cluster| {
        cluster.nodes[..2]
            .iter()
            .map(|node| node.metric("ringpost_streams_held"))
            .collect::<Vec<_>>()
    };
    let before = held(&cluster);

    cluster.nodes[2].signal(Signal::Terminate);
    assert!(cluster.nodes[2].wait_exit(settle_timeout()).success());
    let absent = || cluster.nodes[0].view().expect("the node responds").0["absent"].clone();
    wait_until(settle_timeout(), "n3 is an absent member", || {
        absent() == json!(["n3"])
    });
    assert_eq!(held(&cluster), before);
    send_to_all(&cluster.nodes[0], "meanwhile", 2);

    cluster.nodes[2].start();
    cluster.wait_settled(settle_timeout());
    assert!(cluster.nodes[2].metric("ringpost_fetched_bytes_total") > 0);
    cluster.nodes[0].signal(Signal::Kill);
    send_to_all(&cluster.nodes[2], "after", 2);
    assert_eq!(
        resume_all(&cluster.nodes[2], &positions, &["meanwhile", "after"]),
        USERS
    );
}

#[test]
fn nodes_starting_without_the_third_are_ready_while_repair_is_deferred() {
    let cluster = Cluster::reserve(3)
        .with(&LONG_TIMEOUT)
        .with(&["--repair-after", "10m"]);
    let mut cluster = cluster.with_disks("always").started();
    // A new owner sends its temporary replica the latest operations, because it does not know that
    // they were committed. Only earlier operations count as old data, hence two rounds.
    for id in ["old", "last"] {
        send_to_all(&cluster.nodes[0], id, 2);
    }
    kill(&mut cluster, &[0, 1, 2]);
    cluster.start_in_order(&[0, 1]);
    cluster.running().for_each(Node::wait_ready);
    send_to_all(&cluster.nodes[0], "after", 2);
    assert!(!cluster.settled());
}

/// Returns a cluster whose last node has stopped for a restart. The other nodes hold temporary
/// replicas in its place. Repair and the drain timeout are both set longer than any test waits.
fn cluster_with_temp_replicas(nodes: usize) -> Cluster {
    let flags = ["--repair-after", "10m", "--drain-timeout", "10m"];
    let cluster = Cluster::reserve(nodes).with(&LONG_TIMEOUT).with(&flags);
    let mut cluster = cluster.with_disks("auto").started();
    for id in ["old", "last"] {
        send_to_all(&cluster.nodes[0], id, 2);
    }
    cluster.nodes[nodes - 1].signal(Signal::Terminate);
    assert!(
        cluster.nodes[nodes - 1]
            .wait_exit(settle_timeout())
            .success()
    );
    send_to_all(&cluster.nodes[0], "meanwhile", 2);
    cluster
}

#[test]
fn restarting_a_temp_replica_does_not_wait_for_a_deferred_repair() {
    let mut cluster = cluster_with_temp_replicas(3);
    cluster.nodes[1].signal(Signal::Terminate);
    assert!(cluster.nodes[1].wait_exit(settle_timeout()).success());
    cluster.start_in_order(&[1]);
    cluster.running().for_each(Node::wait_ready);
    send_to_all(&cluster.nodes[0], "after", 2);
}

#[test]
fn a_removed_temp_replica_is_replaced_immediately() {
    let mut cluster = cluster_with_temp_replicas(4);
    let target = ("DELETE", "/v1/cluster/members/n3");
    let response = http::call(cluster.nodes[0].admin, target, &[], b"").unwrap();
    assert!([200, 202].contains(&response.status), "{}", response.text());
    assert!(cluster.nodes[2].wait_exit(settle_timeout()).success());
    send_to_all(&cluster.nodes[0], "after", 2);
}
