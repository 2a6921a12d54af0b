//! What `accepted` and `recovered` promise while nodes are absent: `--min-copies auto`, restarts, drains, failed disks.

use std::time::Duration;

use ringpost_testkit::client::outcome;
use ringpost_testkit::{
    Client, Cluster, Node, PATIENCE, Position, Signal, http, promised, wait_until,
};
use serde_json::{Value, json};

/// So many users that each set of two nodes has the copies of some.
const USERS: usize = 40;
/// Sends outlast a failover, also on a busy machine.
const PATIENT: [&str; 2] = ["--request-timeout", "9s"];

/// Deadline for a cluster to settle. After a map in doubt, partitions wait 15 s for old leases.
fn settling() -> Duration {
    promised(3 * PATIENCE)
}

fn with_disks(count: usize, sync: &str) -> Cluster {
    let cluster = Cluster::reserve(count).with(&PATIENT);
    cluster.with_disks(sync).started()
}

fn users() -> impl Iterator<Item = String> {
    (0..USERS).map(|n| format!("user{n}"))
}

/// Sends a message to each user, as a backend. Checks that all are accepted with this number of copies.
#[track_caller]
fn send_to_all(node: &Node, id: &str, copies: u64) {
    let message = |user| json!({"from": "shop", "to": {"user": user}, "id": id, "body": 1});
    let batch = Value::Array(users().map(message).collect()).to_string();
    let headers = [("Content-Type", "application/json")];
    let answer = http::call(node.admin, ("POST", "/v1/send"), &headers, batch.as_bytes());
    let receipts = answer.expect("the node answers").json();
    for receipt in receipts.as_array().expect("a list") {
        assert_eq!(receipt["status"], "accepted", "{receipt}");
        assert_eq!(receipt["copies"], copies, "{receipt}");
    }
}

/// Returns the position of each user after the message with this id, the only one so far.
fn read_all(node: &Node, id: &str) -> Vec<Position> {
    let read = |user: String| {
        let (mut client, _) = Client::welcomed(&node.url(&user));
        Position::of(&client.expect_messages(&[id])[0])
    };
    users().map(read).collect()
}

/// Resumes each user. Those that hear `recovered:true` must get these messages. Returns their number.
#[track_caller]
fn resume_all(node: &Node, positions: &[Position], missed: &[&str]) -> usize {
    let is_recovered = |(user, position): &(String, &Position)| {
        let (mut client, welcome) = Client::welcomed(&(node.url(user) + &position.query()));
        // The field is missing while the inbox waits for absent nodes.
        let is_recovered = welcome["recovered"] == true;
        if is_recovered {
            client.expect_messages(missed);
        }
        is_recovered
    };
    users().zip(positions).filter(is_recovered).count()
}

fn kill(cluster: &mut Cluster, indexes: &[usize]) {
    // No node must have the time to notice the end of another one.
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
    // Less than `--drain-timeout`.
    assert!(node.wait_exit(Duration::from_secs(25)).success());
}

#[track_caller]
fn restart(cluster: &mut Cluster, indexes: &[usize]) {
    cluster.start_in_order(indexes);
    cluster.wait_settled(settling());
}

#[test]
fn a_node_that_is_cut_off_accepts_nothing_and_is_not_ready_until_the_others_are_back() {
    let mut cluster = Cluster::of(3, &PATIENT);
    let user = cluster.user_of(0, "bob");
    let url = cluster.nodes[0].url(&user);
    let (mut bob, _) = Client::welcomed(&url);
    assert_eq!(bob.store_accepted(&user, "before", "1"), 2);
    let url = url + &Position::of(&bob.expect_messages(&["before"])[0]).query();
    assert_eq!(cluster.nodes[0].metric("ringpost_min_copies"), 2);

    for node in &mut cluster.nodes[1..] {
        node.signal(Signal::Stop);
    }
    cluster.nodes[0].wait_cut_off();
    assert_eq!(cluster.nodes[0].metric("ringpost_members_absent"), 2);
    assert_eq!(bob.read_to_close(2 * PATIENCE).1, Some(1013));
    let (mut bob, welcome) = Client::welcomed(&url);
    assert!(welcome["recovered"].is_null(), "{welcome}");
    assert_eq!(outcome(&bob.store(&user, "alone", "2")), "unreachable");
    bob.assert_quiet_and_alive();

    for node in &mut cluster.nodes[1..] {
        node.signal(Signal::Continue);
    }
    cluster.wait_settled(settling());
    send_to_all(&cluster.nodes[0], "after", 2);
    let (mut bob, welcome) = Client::welcomed(&url);
    assert_eq!(welcome["recovered"], true, "{welcome}");
    bob.assert_quiet_and_alive();
}

#[test]
fn sends_outlast_a_failover_and_a_dead_node_no_longer_counts_after_the_longest_absence() {
    let flags = [&PATIENT[..], &["--max-absence", "2s"]].concat();
    let mut cluster = Cluster::of(3, &flags);
    kill(&mut cluster, &[2]);
    send_to_all(&cluster.nodes[0], "during", 2);
    wait_until(settling(), "one copy is enough", || {
        cluster.nodes[0].metric("ringpost_min_copies") == 1
    });
    drain(&mut cluster, 1);
    cluster.wait_settled(settling());
    send_to_all(&cluster.nodes[0], "alone", 1);
}

#[test]
fn nodes_that_leave_by_a_drain_do_not_count_until_they_come_back() {
    let mut cluster = Cluster::of(3, &PATIENT);
    let min_copies = |cluster: &Cluster| cluster.nodes[0].metric("ringpost_min_copies");
    drain(&mut cluster, 2);
    wait_until(PATIENCE, "two nodes count", || min_copies(&cluster) == 1);
    restart(&mut cluster, &[2]);
    assert_eq!(min_copies(&cluster), 2);
    drain(&mut cluster, 2);
    drain(&mut cluster, 1);
    cluster.wait_settled(settling());
    assert_eq!(cluster.nodes[0].metric("ringpost_members_absent"), 0);
    send_to_all(&cluster.nodes[0], "alone", 1);
}

#[test]
fn nodes_that_have_stopped_in_turn_regain_a_quorum_without_the_last_one() {
    let mut cluster = with_disks(3, "100ms");
    send_to_all(&cluster.nodes[0], "first", 2);
    let positions = read_all(&cluster.nodes[0], "first");
    for index in [2, 1, 0] {
        drain(&mut cluster, index);
    }
    cluster.start_in_order(&[2, 1]);
    wait_until(settling(), "n2 and n3 have a quorum", || {
        cluster.nodes[1].metric("ringpost_has_majority") == 1
    });
    restart(&mut cluster, &[0]);
    assert_eq!(resume_all(&cluster.nodes[1], &positions, &[]), USERS);
}

#[test]
fn after_a_stop_of_all_nodes_two_of_three_have_everything_and_one_alone_waits() {
    let mut cluster = with_disks(3, "always");
    send_to_all(&cluster.nodes[0], "first", 2);
    let positions = read_all(&cluster.nodes[0], "first");
    send_to_all(&cluster.nodes[0], "second", 2);
    for node in &mut cluster.nodes {
        node.signal(Signal::Terminate);
    }
    for node in &mut cluster.nodes {
        node.wait_exit(settling());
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
fn old_copies_are_not_taken_for_the_newest_while_absent_nodes_may_have_more() {
    let mut cluster = with_disks(5, "always");
    send_to_all(&cluster.nodes[0], "first", 2);
    let positions = read_all(&cluster.nodes[0], "first");
    kill(&mut cluster, &[0]);
    cluster.wait_settled(settling());
    send_to_all(&cluster.nodes[1], "second", 2);
    kill(&mut cluster, &[1, 2, 3, 4]);
    cluster.start_in_order(&[0, 1, 2]);
    cluster.running().for_each(Node::wait_ready);
    // The partitions of n4 and n5 wait, although n1 has old copies of some.
    let served = resume_all(&cluster.nodes[0], &positions, &["second"]);
    assert!((1..USERS).contains(&served), "{served}");
    restart(&mut cluster, &[3]);
    assert_eq!(
        resume_all(&cluster.nodes[0], &positions, &["second"]),
        USERS
    );
}

#[test]
fn a_node_that_has_lost_its_disk_does_not_vouch_for_old_copies() {
    let mut cluster = with_disks(3, "always");
    send_to_all(&cluster.nodes[0], "first", 2);
    let positions = read_all(&cluster.nodes[0], "first");
    kill(&mut cluster, &[0]);
    send_to_all(&cluster.nodes[1], "second", 2);
    kill(&mut cluster, &[1, 2]);
    std::fs::remove_dir_all(cluster.directory.join("n2")).expect("our own directory");
    // These two do not know where the second messages went, so they wait for n3.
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
fn a_damaged_map_is_reported_and_learned_from_the_others() {
    let mut cluster = with_disks(3, "always");
    send_to_all(&cluster.nodes[0], "first", 2);
    let positions = read_all(&cluster.nodes[0], "first");
    kill(&mut cluster, &[0]);
    std::fs::write(cluster.directory.join("n1/map"), "damaged").expect("our own file");
    restart(&mut cluster, &[0]);
    let node = &cluster.nodes[0];
    node.log_with("the partition map in the data directory is damaged");
    assert_eq!(node.metric("ringpost_disk_errors_total"), 1);
    assert_eq!(resume_all(node, &positions, &[]), USERS);
}

#[cfg(target_os = "linux")]
#[test]
fn a_node_whose_disk_fails_hands_over_and_serves_sessions_until_the_disk_works_again() {
    let flags = [&PATIENT[..], &["--redirect", "never"]].concat();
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
    let receipt = alice.reply_to("during", settling());
    assert_ne!(outcome(&receipt), "unreachable", "{receipt}");
    wait_until(settling(), "the node has given its copies away", || {
        node.metric("ringpost_streams_held") == 0
    });
    cluster.wait_settled(settling());
    assert_eq!(alice.store_accepted(&user, "during", "1"), 2);
    send_to_all(node, "second", 2);

    limit_files("unlimited");
    wait_until(settling(), "the node has its share again", || {
        node.metric("ringpost_streams_owned") > 0
    });
    cluster.wait_settled(settling());
    kill(&mut cluster, &[0, 1, 2]);
    cluster.nodes[0].start();
    wait_until(PATIENCE, "the disk has the copies of the node", || {
        cluster.nodes[0].metric("ringpost_streams_held") > 0
    });
    // The vote of n1 was only in its memory since the failure, so the map needs both other nodes.
    restart(&mut cluster, &[1, 2]);
    assert_eq!(
        resume_all(&cluster.nodes[0], &positions, &["second"]),
        USERS
    );
}

#[test]
fn a_node_with_a_disk_is_expected_back_after_sigterm_and_nobody_copies_its_data() {
    let cluster = Cluster::reserve(3)
        .with(&PATIENT)
        .with(&["--repair-after", "10m"]);
    let mut cluster = cluster.with_disks("100ms").started();
    send_to_all(&cluster.nodes[0], "before", 2);
    let positions = read_all(&cluster.nodes[0], "before");
    let held = |cluster: &Cluster| {
        let others = cluster.nodes[..2].iter();
        others
            .map(|node| node.metric("ringpost_streams_held"))
            .collect::<Vec<_>>()
    };
    let before = held(&cluster);

    cluster.nodes[2].signal(Signal::Terminate);
    assert!(cluster.nodes[2].wait_exit(settling()).success());
    let absent = || cluster.nodes[0].view().expect("the node answers").0["absent"].clone();
    wait_until(settling(), "n3 is an absent member", || {
        absent() == json!(["n3"])
    });
    assert_eq!(held(&cluster), before);
    send_to_all(&cluster.nodes[0], "meanwhile", 2);

    cluster.nodes[2].start();
    cluster.wait_settled(settling());
    assert!(cluster.nodes[2].metric("ringpost_fetched_bytes_total") > 0);
    cluster.nodes[0].signal(Signal::Kill);
    send_to_all(&cluster.nodes[2], "after", 2);
    assert_eq!(
        resume_all(&cluster.nodes[2], &positions, &["meanwhile", "after"]),
        USERS
    );
}

#[test]
fn nodes_that_start_without_a_third_one_are_ready_although_they_put_off_its_repair() {
    let cluster = Cluster::reserve(3)
        .with(&PATIENT)
        .with(&["--repair-after", "10m"]);
    let mut cluster = cluster.with_disks("always").started();
    // A new owner gives its stand-in the last operations, because it does not know that they were committed. Only those
    // before them are old data.
    for id in ["old", "last"] {
        send_to_all(&cluster.nodes[0], id, 2);
    }
    kill(&mut cluster, &[0, 1, 2]);
    cluster.start_in_order(&[0, 1]);
    cluster.running().for_each(Node::wait_ready);
    send_to_all(&cluster.nodes[0], "after", 2);
    assert!(!cluster.settled());
}

/// Returns a cluster whose last node has stopped for a restart. The others stand in for it, and would put off its repair for longer
/// than any test waits. No drain ends by its time-out.
fn cluster_with_temp_replicas(nodes: usize) -> Cluster {
    let flags = ["--repair-after", "10m", "--drain-timeout", "10m"];
    let cluster = Cluster::reserve(nodes).with(&PATIENT).with(&flags);
    let mut cluster = cluster.with_disks("100ms").started();
    for id in ["old", "last"] {
        send_to_all(&cluster.nodes[0], id, 2);
    }
    cluster.nodes[nodes - 1].signal(Signal::Terminate);
    assert!(cluster.nodes[nodes - 1].wait_exit(settling()).success());
    send_to_all(&cluster.nodes[0], "meanwhile", 2);
    cluster
}

#[test]
fn the_restart_of_a_temp_replica_does_not_wait_for_a_repair_that_is_put_off() {
    let mut cluster = cluster_with_temp_replicas(3);
    cluster.nodes[1].signal(Signal::Terminate);
    assert!(cluster.nodes[1].wait_exit(settling()).success());
    cluster.start_in_order(&[1]);
    cluster.running().for_each(Node::wait_ready);
    send_to_all(&cluster.nodes[0], "after", 2);
}

#[test]
fn a_temp_replica_that_leaves_for_good_is_replaced_at_once() {
    let mut cluster = cluster_with_temp_replicas(4);
    let target = ("DELETE", "/v1/cluster/members/n3");
    let answer = http::call(cluster.nodes[0].admin, target, &[], b"").unwrap();
    assert!([200, 202].contains(&answer.status), "{}", answer.text());
    assert!(cluster.nodes[2].wait_exit(settling()).success());
    send_to_all(&cluster.nodes[0], "after", 2);
}
