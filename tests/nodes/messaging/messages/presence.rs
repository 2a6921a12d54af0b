//! Which users count as online.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, PATIENCE, Signal, promised, wait_until};
use serde_json::json;

use super::{DETECTED, RECEIPT, session_at};

#[test]
fn presence_includes_the_users_of_all_nodes() {
    let cluster = Cluster::of(3, &[]);
    let online: Vec<_> = (0..3).map(|index| cluster.user_of(index, "on")).collect();
    let offline: Vec<_> = (0..3).map(|index| cluster.user_of(index, "off")).collect();
    // The last user is a guest.
    let sessions = [
        session_at(&cluster, 0, &online[0]),
        session_at(&cluster, 1, &online[1]),
        session_at(&cluster, 0, &online[2]),
    ];
    let users = [online.as_slice(), offline.as_slice()].concat();
    let (mut asker, _) = Client::welcomed(&cluster.nodes[0].url("asker"));
    asker.send_json(&json!({"type":"presence","id":"p1","users":users}));
    let reply = asker.reply_to("p1", RECEIPT);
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
    wait_until(PATIENCE, "all users are offline", || {
        asker.send_json(&json!({"type":"presence","id":"p2","users":users}));
        let reply = asker.reply_to("p2", RECEIPT);
        users.iter().all(|user| reply["online"][user] == false)
    });
}

#[test]
fn a_guest_is_offline_after_it_has_disconnected() {
    let cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alices = session_at(&cluster, 2, "alice");
    for polite in [true, false] {
        let mut bobs = session_at(&cluster, 0, &bob);
        assert_eq!(alices.deliver(&bob, "here", "1"), "sent");
        bobs.expect("message");
        if polite {
            bobs.close();
        } else {
            drop(bobs);
        }
        wait_until(PATIENCE, "bob is offline", || {
            alices.deliver(&bob, "gone", "1") == "offline"
        });
    }
}

#[test]
fn a_guest_is_offline_after_its_node_has_died() {
    let mut cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut alices = session_at(&cluster, 2, "alice");
    let mut bobs = session_at(&cluster, 0, &bob);
    assert_eq!(alices.deliver(&bob, "here", "1"), "sent");
    bobs.expect("message");
    cluster.nodes[0].signal(Signal::Kill);
    let killed = Instant::now();
    let mut outcomes = BTreeSet::new();
    wait_until(promised(DETECTED) + RECEIPT, "bob is offline", || {
        let outcome = alices.deliver(&bob, "gone", "1");
        let offline = outcome == "offline";
        outcomes.insert(outcome);
        offline
    });
    println!(
        "offline {:?} after kill -9, outcomes until then: {outcomes:?}",
        killed.elapsed()
    );
    let took = killed.elapsed();
    assert!(
        took < promised(DETECTED + Duration::from_secs(1)),
        "{took:?} {outcomes:?}"
    );
    assert!(!outcomes.contains("sent"), "{outcomes:?}");
}

#[test]
fn connected_users_never_count_as_offline_while_a_new_node_takes_over() {
    let mut cluster = Cluster::of(2, &[]);
    let users: Vec<_> = (0..60).map(|n| format!("user{n}")).collect();
    let mut alices = session_at(&cluster, 1, "alice");
    // The new node has to copy these messages before it takes over.
    for user in &users {
        alices.store_accepted(user, user, "0");
    }
    let _sessions: Vec<_> = users.iter().map(|u| session_at(&cluster, 0, u)).collect();
    let third = cluster.add();
    cluster.nodes[third].seeds = cluster.seeds();
    cluster.nodes[third].start();
    let mut told = BTreeSet::new();
    let mut owners = BTreeSet::new();
    wait_until(
        3 * PATIENCE,
        "the third node has taken over its partitions",
        || {
            for user in &users {
                told.insert(alices.deliver(user, "passing", "1"));
            }
            cluster.settled()
        },
    );
    owners.extend(users.iter().map(|user| cluster.owner(user)));
    assert!(
        owners.contains(&third),
        "the third node owns none of the users"
    );
    assert!(!told.contains("offline"), "{told:?}");
    assert!(told.contains("sent"), "{told:?}");
}
