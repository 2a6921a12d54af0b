//! Rooms during node crashes, restarts and joins.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, Signal, TIMEOUT, scaled, wait_until};
use serde_json::Value;

use super::reconnecting_client::ReconnectingClients;
use super::{assert_no_message, join, message, present, send, session_at};

/// Deadline for all streams to be fully replicated again.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);
/// Deadline for a node to exit after `SIGTERM`.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Deadline for the users of a killed node to leave their rooms.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Enough history for everything that is sent while a member reconnects, even on a busy machine.
const LARGE_HISTORY: [&str; 4] = [
    "--max-room-messages",
    "100000",
    "--max-room-bytes",
    "16777216",
];

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.nodes.iter().map(|node| node.listen).collect()
}

#[test]
fn nothing_is_lost_when_the_owner_is_killed_under_load() {
    let mut cluster = Cluster::of(3, &LARGE_HISTORY);
    let room = cluster.user_of(0, "room");
    let clients = ReconnectingClients::start(addresses(&cluster), &room, 6, 3);
    for index in [0, 1] {
        clients.wait_for_more(100);
        cluster.nodes[index].signal(Signal::Kill);
        clients.wait_for_more(100);
        cluster.nodes[index].start();
        cluster.wait_settled(scaled(REPAIR_TIMEOUT));
    }
    clients.wait_for_more(100);
    clients.finish();
}

#[test]
fn reconnecting_members_lose_nothing_in_a_rolling_restart() {
    let arguments = [&LARGE_HISTORY[..], &["--drain-timeout", "4s"]].concat();
    let mut cluster = Cluster::of(3, &arguments);
    let room = cluster.user_of(1, "room");
    let clients = ReconnectingClients::start(addresses(&cluster), &room, 6, 3);
    for index in 0..3 {
        clients.wait_for_more(50);
        cluster.nodes[index].signal(Signal::Terminate);
        let status = cluster.nodes[index].wait_exit(scaled(DRAIN_TIMEOUT));
        assert_eq!(status.code(), Some(0));
        clients.wait_for_more(20);
        cluster.nodes[index].start();
        cluster.wait_settled(scaled(REPAIR_TIMEOUT));
    }
    clients.wait_for_more(50);
    clients.finish();
}

#[test]
fn users_on_a_killed_node_leave_the_room_whichever_node_owned_it() {
    for owner in 0..3 {
        let mut cluster = Cluster::of(3, &[]);
        let room = cluster.user_of(owner, "room");
        let mut watchers = [0, 2].map(|index| session_at(&cluster, index, &format!("w{index}")));
        for watcher in &mut watchers {
            join(watcher, &room);
        }
        let mut members = Vec::new();
        // Bob has a second session on another node.
        for (index, user) in [(1, "ann"), (1, "bob"), (1, "cyd"), (2, "bob"), (0, "dan")] {
            let mut client = session_at(&cluster, index, user);
            join(&mut client, &room);
            members.push(client);
        }
        cluster.nodes[1].signal(Signal::Kill);
        let killed = Instant::now();
        // During a failure, an event may be duplicated.
        let gone = BTreeSet::from(["ann", "cyd"].map(str::to_owned));
        let user_of = |event: Value| event["user"].as_str().expect("a user").to_owned();
        for watcher in &mut watchers {
            let mut left = BTreeSet::new();
            while left.len() < gone.len() {
                let event = watcher.find(2 * TIMEOUT, |m| m["type"] == "left");
                let event = event.unwrap_or_else(|| panic!("{room}: no `left` event"));
                left.insert(user_of(event));
            }
            assert_eq!(left, gone);
        }
        let after = killed.elapsed();
        assert!(after < scaled(LEAVE_TIMEOUT), "{after:?}");
        for watcher in &mut watchers {
            assert_eq!(present(watcher, &room), ["bob", "dan", "w0", "w2"]);
            while let Some(event) = watcher.find(Duration::from_millis(1), |m| m["type"] == "left")
            {
                let user = user_of(event);
                assert!(gone.contains(&user), "{user} has not left");
            }
        }
        send(&mut watchers[0], &room, "after");
        for client in [&mut watchers[1]].into_iter().chain(&mut members[3..]) {
            assert_eq!(message(client)["id"], "after");
            assert_no_message(client);
        }
    }
}

#[test]
fn users_on_a_quickly_restarted_node_leave_their_rooms() {
    for owner in 0..2 {
        let mut cluster = Cluster::of(3, &[]);
        let room = cluster.user_of(owner, "room");
        let mut watcher = session_at(&cluster, 0, "watcher");
        join(&mut watcher, &room);
        let mut ann = session_at(&cluster, 1, "ann");
        join(&mut ann, &room);
        cluster.nodes[1].signal(Signal::Kill);
        cluster.nodes[1].start();
        cluster.wait_settled(scaled(REPAIR_TIMEOUT));
        wait_until(2 * TIMEOUT, "Ann is no longer in the room", || {
            present(&mut watcher, &room) == ["watcher"]
        });
        // A restarted owner does not know that Ann was in the room, so it sends no event.
        if owner == 0 {
            let event = watcher.find(2 * TIMEOUT, |m| m["type"] == "left");
            assert_eq!(event.expect("Ann has left")["user"], "ann");
        }
        assert_no_message(&mut watcher);
    }
}

#[test]
fn a_new_owner_recovers_room_presence_without_sending_events() {
    let mut cluster = Cluster::of(3, &[]);
    let rooms: Vec<_> = (0..16).map(|number| format!("room{number}")).collect();
    let mut members: Vec<Client> = [(0, "ann"), (1, "bob"), (2, "cyd"), (0, "bob")]
        .map(|(index, user)| session_at(&cluster, index, user))
        .into();
    for member in &mut members {
        for room in &rooms {
            join(member, room);
        }
    }
    // Consume the earlier `joined` events: one per later user and room. Bob's second session causes
    // none.
    for (member, later) in members.iter_mut().zip([2, 1, 0, 0]) {
        for _ in 0..later * rooms.len() {
            let event = member.find(TIMEOUT, |m| m["type"] == "joined");
            assert!(event.is_some(), "a `joined` event is missing");
        }
        assert_no_message(member);
    }
    let joining = cluster.add();
    cluster.nodes[joining].start();
    cluster.wait_settled(scaled(REPAIR_TIMEOUT));
    let moved: Vec<_> = rooms
        .iter()
        .filter(|room| cluster.owner(room) == joining)
        .collect();
    assert!(!moved.is_empty(), "none of the 16 rooms has moved");
    for room in &rooms {
        for index in 0..4 {
            let mut observer = session_at(&cluster, index, "eve");
            // A node may report its users to the new owner shortly after the cluster has settled.
            wait_until(TIMEOUT, "the owner knows all users", || {
                present(&mut observer, room) == ["ann", "bob", "cyd"]
            });
        }
        send(&mut members[0], room, &format!("to {room}"));
    }
    // Messages to different rooms may come in any order.
    let expected: BTreeSet<_> = rooms.iter().map(|room| format!("to {room}")).collect();
    for member in &mut members {
        let mut received = BTreeSet::new();
        for _ in &rooms {
            let next = member.find(TIMEOUT, |m| {
                m["type"] == "message" || m["type"] == "left" || m["type"] == "joined"
            });
            let next = next.expect("a message");
            let id = next["id"].as_str().unwrap_or_else(|| panic!("{next}"));
            received.insert(id.to_owned());
        }
        assert_eq!(received, expected);
        assert_no_message(member);
    }
    // The new owner also notices when a user leaves.
    let ann = members.remove(0);
    drop(ann);
    for room in &rooms {
        let event = members[1].find(2 * TIMEOUT, |m| m["type"] == "left" && m["room"] == **room);
        assert_eq!(event.expect("Ann has left")["user"], "ann");
        assert_eq!(present(&mut members[1], room), ["bob", "cyd"], "{room}");
    }
}
