//! Which users are reported as online.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, Signal, TIMEOUT, scaled, wait_until};
use serde_json::json;

use super::{DETECTION_TIMEOUT, RECEIPT_TIMEOUT, session_at};

#[test]
fn presence_covers_users_on_all_nodes() {
    let cluster = Cluster::of(3, &[]);
    let online: Vec<_> = (0..3).map(|index| cluster.user_of(index, "on")).collect();
    let offline: Vec<_> = (0..3).map(|index| cluster.user_of(index, "off")).collect();
    // The last user has a guest session.
    let sessions = [
        session_at(&cluster, 0, &online[0]),
        session_at(&cluster, 1, &online[1]),
        session_at(&cluster, 0, &online[2]),
    ];
    let users = [online.as_slice(), offline.as_slice()].concat();
    let (mut observer, _) = Client::welcomed(&cluster.nodes[0].url("asker"));
    observer.send_json(&json!({"type":"presence","id":"p1","users":users}));
    let reply = observer.reply_to("p1", RECEIPT_TIMEOUT);
    assert_eq!(reply["type"], "presence", "{reply}");
    for user in &users {
        assert_eq!(
            reply["online"][user],
            online.contains(user),
            "{user}: {reply}"
        );
    }
    for session in sessions {
        session.close();
    }
    wait_until(TIMEOUT, "all users are offline", || {
        observer.send_json(&json!({"type":"presence","id":"p2","users":users}));
        let reply = observer.reply_to("p2", RECEIPT_TIMEOUT);
        users.iter().all(|user| reply["online"][user] == false)
    });
}

#[test]
fn guest_is_offline_after_disconnecting() {
    let cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alice_client = session_at(&cluster, 2, "alice");
    for is_graceful in [true, false] {
        let mut bob_client = session_at(&cluster, 0, &bob);
        assert_eq!(alice_client.deliver(&bob, "here", "1"), "sent");
        bob_client.expect("message");
        if is_graceful {
            bob_client.close();
        } else {
            drop(bob_client);
        }
        wait_until(TIMEOUT, "bob is offline", || {
            alice_client.deliver(&bob, "gone", "1") == "offline"
        });
    }
}

#[test]
fn guest_is_offline_after_its_node_crashes() {
    let mut cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alice_client = session_at(&cluster, 2, "alice");
    let mut bob_client = session_at(&cluster, 0, &bob);
    assert_eq!(alice_client.deliver(&bob, "here", "1"), "sent");
    bob_client.expect("message");
    cluster.nodes[0].signal(Signal::Kill);
    let killed_at = Instant::now();
    let mut outcomes = BTreeSet::new();
    wait_until(
        scaled(DETECTION_TIMEOUT) + RECEIPT_TIMEOUT,
        "bob is offline",
        || {
            let outcome = alice_client.deliver(&bob, "gone", "1");
            let offline = outcome == "offline";
            outcomes.insert(outcome);
            offline
        },
    );
    println!(
        "offline {:?} after kill -9, outcomes until then: {outcomes:?}",
        killed_at.elapsed()
    );
    let elapsed = killed_at.elapsed();
    assert!(
        elapsed < scaled(DETECTION_TIMEOUT + Duration::from_secs(1)),
        "{elapsed:?} {outcomes:?}"
    );
    assert!(!outcomes.contains("sent"), "{outcomes:?}");
}

#[test]
fn connected_users_stay_online_during_a_handoff() {
    let mut cluster = Cluster::of(2, &[]);
    let users: Vec<_> = (0..60).map(|n| format!("user{n}")).collect();
    let mut alice_client = session_at(&cluster, 1, "alice");
    // The new node has to replicate these messages before it can take over.
    for user in &users {
        alice_client.store_accepted(user, user, "0");
    }
    let _sessions: Vec<_> = users.iter().map(|u| session_at(&cluster, 0, u)).collect();
    let third = cluster.add();
    cluster.nodes[third].seeds = cluster.seeds();
    cluster.nodes[third].start();
    let mut outcomes = BTreeSet::new();
    let mut owners = BTreeSet::new();
    wait_until(
        3 * TIMEOUT,
        "the third node has taken over its partitions",
        || {
            for user in &users {
                outcomes.insert(alice_client.deliver(user, "passing", "1"));
            }
            cluster.settled()
        },
    );
    owners.extend(users.iter().map(|user| cluster.owner(user)));
    assert!(
        owners.contains(&third),
        "the third node owns none of the users"
    );
    assert!(!outcomes.contains("offline"), "{outcomes:?}");
    assert!(outcomes.contains("sent"), "{outcomes:?}");
}
