//! A slow or flapping node hands off its partitions, and gets them back once it is stable.

use std::thread;
use std::time::Duration;

use ringpost_testkit::{Client, Cluster, Signal, TIMEOUT, scaled, wait_until};

/// Longer than the time for which a node must be stable after its first incident.
const STABLE_WITHIN: Duration = Duration::from_secs(60);

/// Starts three nodes and stores one message for each of ten users owned by n3.
fn cluster_with_messages() -> (Cluster, Vec<String>) {
    let cluster = Cluster::reserve(3).with_disks("always").started();
    let users = cluster.users_of(2, "user", 10);
    store(&cluster, &users, "before");
    (cluster, users)
}

fn store(cluster: &Cluster, users: &[String], text: &str) {
    let url = cluster.nodes[0].url("sender") + "&redirect=never";
    let (mut sender, _) = Client::welcomed(&url);
    for user in users {
        let id = format!("{text}-{user}");
        assert_eq!(sender.store_accepted(user, &id, "1"), 2);
    }
}

fn owns_none(cluster: &Cluster, users: &[String]) -> bool {
    users.iter().all(|user| cluster.owner(user) != 2)
}

fn expect_handback(cluster: &Cluster, users: &[String]) {
    wait_until(scaled(STABLE_WITHIN), "n3 owns its users again", || {
        users.iter().all(|user| cluster.owner(user) == 2)
    });
    cluster.nodes[0].wait_for_log("n3 is stable again");
    cluster.wait_settled(scaled(3 * TIMEOUT));
    for user in users {
        let (mut reader, _) = Client::welcomed(&cluster.nodes[2].url(user));
        reader.expect_messages(&[&format!("before-{user}"), &format!("during-{user}")]);
    }
}

#[test]
fn a_slow_node_loses_its_partitions_until_it_is_stable() {
    let (mut cluster, users) = cluster_with_messages();
    wait_until(
        scaled(9 * TIMEOUT),
        "n3 has handed off its partitions",
        || {
            // These sleeps inject the fault; they do not wait for anything.
            cluster.nodes[2].signal(Signal::Stop);
            thread::sleep(Duration::from_millis(400));
            cluster.nodes[2].signal(Signal::Continue);
            thread::sleep(Duration::from_millis(50));
            owns_none(&cluster, &users)
        },
    );
    cluster.nodes[0].wait_for_log("n3 is slow: other nodes take over its partitions");
    assert_eq!(
        cluster.nodes[0].metric("ringpost_members_slow_or_flapping"),
        1
    );
    let view = cluster.nodes[0].view().expect("the node responds").0;
    let warning = "n3 is slow, and gets its partitions back once it is stable";
    assert_eq!(view["warnings"][0], warning);
    store(&cluster, &users, "during");
    assert!(!cluster.nodes[0].log_text().contains("is down"));
    expect_handback(&cluster, &users);
}

#[test]
fn a_node_loses_its_partitions_after_three_crashes_until_it_is_stable() {
    let (mut cluster, users) = cluster_with_messages();
    for _ in 0..3 {
        assert_eq!(
            cluster.nodes[0].metric("ringpost_members_slow_or_flapping"),
            0
        );
        cluster.nodes[2].signal(Signal::Kill);
        cluster.nodes[2].start();
        cluster.wait_agreed(scaled(TIMEOUT));
    }
    cluster.nodes[0].wait_for_log("n3 is flapping: other nodes take over its partitions");
    cluster.nodes[2].wait_ready();
    wait_until(scaled(TIMEOUT), "other nodes own n3's users", || {
        owns_none(&cluster, &users)
    });
    store(&cluster, &users, "during");
    expect_handback(&cluster, &users);
}
