//! Rooms while nodes crash, stop, restart and join.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, PATIENCE, Signal, promised, wait_until};

use super::reconnecting_client::ReconnectingClients;
use super::{assert_no_message, join, message, present, send, session_at};

/// Deadline for every stream to have all its copies again.
const COPIED: Duration = Duration::from_secs(20);
/// Deadline for a node to end after `SIGTERM`.
const DRAINED: Duration = Duration::from_secs(10);
/// Deadline for the users of a killed node to leave their rooms.
const GONE: Duration = Duration::from_secs(20);

/// Enough history for everything that is sent while a member reconnects, even on a busy machine.
const KEEPS_ALL: [&str; 4] = [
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
    let mut cluster = Cluster::of(3, &KEEPS_ALL);
    let room = cluster.user_of(0, "room");
    let clients = ReconnectingClients::start(addresses(&cluster), &room, 6, 3);
    for index in [0, 1] {
        clients.wait_for_more(100);
        cluster.nodes[index].signal(Signal::Kill);
        clients.wait_for_more(100);
        cluster.nodes[index].start();
        cluster.wait_settled(promised(COPIED));
    }
    clients.wait_for_more(100);
    clients.finish();
}

#[test]
fn members_that_reconnect_lose_nothing_in_a_rolling_restart() {
    let arguments = [&KEEPS_ALL[..], &["--drain-timeout", "4s"]].concat();
    let mut cluster = Cluster::of(3, &arguments);
    let room = cluster.user_of(1, "room");
    let clients = ReconnectingClients::start(addresses(&cluster), &room, 6, 3);
    for index in 0..3 {
        clients.wait_for_more(50);
        cluster.nodes[index].signal(Signal::Terminate);
        let status = cluster.nodes[index].wait_exit(promised(DRAINED));
        assert_eq!(status.code(), Some(0));
        clients.wait_for_more(20);
        cluster.nodes[index].start();
        cluster.wait_settled(promised(COPIED));
    }
    clients.wait_for_more(50);
    clients.finish();
}

#[test]
fn the_users_of_a_killed_node_leave_the_room_whichever_node_owned_it() {
    for owner in 0..3 {
        let mut cluster = Cluster::of(3, &[]);
        let room = cluster.user_of(owner, "room");
        let mut watchers = [0, 2].map(|index| session_at(&cluster, index, &format!("w{index}")));
        for watcher in &mut watchers {
            join(watcher, &room);
        }
        let mut members = Vec::new();
        // Bob has a second session at another node.
        for (index, user) in [(1, "ann"), (1, "bob"), (1, "cyd"), (2, "bob"), (0, "dan")] {
            let mut client = session_at(&cluster, index, user);
            join(&mut client, &room);
            members.push(client);
        }
        cluster.nodes[1].signal(Signal::Kill);
        let killed = Instant::now();
        for watcher in &mut watchers {
            let mut left: Vec<_> = (0..2)
                .map(|_| {
                    let news = watcher.find(2 * PATIENCE, |m| m["type"] == "left");
                    let news = news.unwrap_or_else(|| panic!("{room}: nobody has left"));
                    news["user"].as_str().expect("a user").to_owned()
                })
                .collect();
            left.sort();
            assert_eq!(left, ["ann", "cyd"]);
        }
        let after = killed.elapsed();
        assert!(after < promised(GONE), "{after:?}");
        for watcher in &mut watchers {
            assert_eq!(present(watcher, &room), ["bob", "dan", "w0", "w2"]);
            let news = watcher.find(Duration::from_millis(1), |m| m["type"] == "left");
            assert_eq!(news, None);
        }
        send(&mut watchers[0], &room, "after");
        for client in [&mut watchers[1]].into_iter().chain(&mut members[3..]) {
            assert_eq!(message(client)["id"], "after");
            assert_no_message(client);
        }
    }
}

#[test]
fn the_users_of_a_node_that_restarts_at_once_leave_its_rooms() {
    for owner in 0..2 {
        let mut cluster = Cluster::of(3, &[]);
        let room = cluster.user_of(owner, "room");
        let mut watcher = session_at(&cluster, 0, "watcher");
        join(&mut watcher, &room);
        let mut ann = session_at(&cluster, 1, "ann");
        join(&mut ann, &room);
        cluster.nodes[1].signal(Signal::Kill);
        cluster.nodes[1].start();
        cluster.wait_settled(promised(COPIED));
        wait_until(2 * PATIENCE, "Ann is no longer in the room", || {
            present(&mut watcher, &room) == ["watcher"]
        });
        // An owner that has restarted does not know that Ann was in the room, so it sends no event.
        if owner == 0 {
            let news = watcher.find(2 * PATIENCE, |m| m["type"] == "left");
            assert_eq!(news.expect("Ann has left")["user"], "ann");
        }
        assert_no_message(&mut watcher);
    }
}

#[test]
fn a_new_owner_knows_the_users_in_a_room_and_sends_no_events() {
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
    // Read the earlier `joined` events: one for each later user in each room. Bob's second session causes none.
    for (member, later) in members.iter_mut().zip([2, 1, 0, 0]) {
        for _ in 0..later * rooms.len() {
            let news = member.find(PATIENCE, |m| m["type"] == "joined");
            assert!(news.is_some(), "a `joined` event is missing");
        }
        assert_no_message(member);
    }
    let joining = cluster.add();
    cluster.nodes[joining].start();
    cluster.wait_settled(promised(COPIED));
    let moved: Vec<_> = rooms
        .iter()
        .filter(|room| cluster.owner(room) == joining)
        .collect();
    assert!(!moved.is_empty(), "none of the 16 rooms has moved");
    for room in &rooms {
        for index in 0..4 {
            let mut observer = session_at(&cluster, index, "eve");
            // A node may report its users to the new owner shortly after the cluster has settled.
            wait_until(PATIENCE, "the owner knows all users", || {
                present(&mut observer, room) == ["ann", "bob", "cyd"]
            });
        }
        send(&mut members[0], room, &format!("to {room}"));
    }
    // Messages to different rooms may come in any order.
    let expected: BTreeSet<_> = rooms.iter().map(|room| format!("to {room}")).collect();
    for member in &mut members {
        let mut told = BTreeSet::new();
        for _ in &rooms {
            let next = member.find(PATIENCE, |m| {
                m["type"] == "message" || m["type"] == "left" || m["type"] == "joined"
            });
            let next = next.expect("a message");
            let id = next["id"].as_str().unwrap_or_else(|| panic!("{next}"));
            told.insert(id.to_owned());
        }
        assert_eq!(told, expected);
        assert_no_message(member);
    }
    // The new owner also notices when a user leaves.
    let ann = members.remove(0);
    drop(ann);
    for room in &rooms {
        let news = members[1].find(2 * PATIENCE, |m| m["type"] == "left" && m["room"] == **room);
        assert_eq!(news.expect("Ann has left")["user"], "ann");
        assert_eq!(present(&mut members[1], room), ["bob", "cyd"], "{room}");
    }
}
