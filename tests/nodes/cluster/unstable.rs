//! A node that is slow or crashes again and again stands aside, and gets its partitions back once it is stable.

use std::thread;
use std::time::Duration;

use ringpost_testkit::{Client, Cluster, PATIENCE, Signal, promised, wait_until};

/// Longer than a node must be steady after its first trouble.
const STEADY_WITHIN: Duration = Duration::from_secs(60);

/// Starts three nodes, and stores a message for each of some users that `n3` owns.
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

fn expect_all_back(cluster: &Cluster, users: &[String]) {
    wait_until(promised(STEADY_WITHIN), "n3 owns its users again", || {
        users.iter().all(|user| cluster.owner(user) == 2)
    });
    cluster.nodes[0].log_with("n3 is steady again");
    cluster.wait_settled(promised(3 * PATIENCE));
    for user in users {
        let (mut reader, _) = Client::welcomed(&cluster.nodes[2].url(user));
        reader.expect_messages(&[&format!("before-{user}"), &format!("aside-{user}")]);
    }
}

#[test]
fn a_slow_node_gives_up_its_partitions_until_it_has_been_steady() {
    let (mut cluster, users) = cluster_with_messages();
    wait_until(promised(9 * PATIENCE), "n3 has handed over", || {
        // These pauses are the fault, not a wait.
        cluster.nodes[2].signal(Signal::Stop);
        thread::sleep(Duration::from_millis(400));
        cluster.nodes[2].signal(Signal::Continue);
        thread::sleep(Duration::from_millis(50));
        owns_none(&cluster, &users)
    });
    cluster.nodes[0].log_with("n3 is slow: others take its partitions");
    assert_eq!(cluster.nodes[0].metric("ringpost_members_unsteady"), 1);
    let view = cluster.nodes[0].view().expect("it answers").0;
    let warning = "n3 is slow, and gets its partitions back once it is stable";
    assert_eq!(view["warnings"][0], warning);
    store(&cluster, &users, "aside");
    assert!(!cluster.nodes[0].log_text().contains("is down"));
    expect_all_back(&cluster, &users);
}

#[test]
fn a_node_gets_no_partitions_after_its_third_crash_until_it_has_been_steady() {
    let (mut cluster, users) = cluster_with_messages();
    for _ in 0..3 {
        assert_eq!(cluster.nodes[0].metric("ringpost_members_unsteady"), 0);
        cluster.nodes[2].signal(Signal::Kill);
        cluster.nodes[2].start();
        cluster.wait_agreed(promised(PATIENCE));
    }
    cluster.nodes[0].log_with("n3 is flapping: others take its partitions");
    cluster.nodes[2].wait_ready();
    wait_until(promised(PATIENCE), "others own the users of n3", || {
        owns_none(&cluster, &users)
    });
    store(&cluster, &users, "aside");
    expect_all_back(&cluster, &users);
}
