//! `joined` and `left` events of rooms.

use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, promised};
use serde_json::{Value, json};

use super::{assert_no_message, join, leave, session_at};

/// After this time without a connection, a user has left the room.
const GONE: Duration = Duration::from_secs(5);
/// Deadline for an event on a busy machine.
const LATE: Duration = Duration::from_secs(20);

/// Checks the next `joined` or `left` event. An event of another room or user is a failure.
#[track_caller]
fn expect_news(client: &mut Client, kind: &str, room: &str, user: &str) {
    let news = client.find(LATE, |m| m["type"] == "joined" || m["type"] == "left");
    let expected = json!({"type":kind,"room":room,"user":user});
    assert_eq!(news, Some(expected), "{}", client.url);
}

#[test]
fn a_user_with_two_devices_causes_one_joined_and_one_left_event() {
    let cluster = Cluster::of(3, &[]);
    for owner in 0..3 {
        let room = cluster.user_of(owner, "room");
        let mut watchers = [0, 1, 2].map(|index| session_at(&cluster, index, "watcher"));
        for watcher in &mut watchers {
            join(watcher, &room);
        }
        let mut first = session_at(&cluster, 0, "ann");
        let mut second = session_at(&cluster, 1, "ann");
        // Bob is at the node of the first device, so his events come after those of Ann.
        let mut bob = session_at(&cluster, 0, "bob");
        join(&mut first, &room);
        join(&mut second, &room);
        join(&mut bob, &room);
        // The second device joins in between and causes no event.
        for watcher in &mut watchers {
            expect_news(watcher, "joined", &room, "ann");
            expect_news(watcher, "joined", &room, "bob");
        }
        // Ann's second device is still in the room, so this causes no event.
        leave(&mut first, &room);
        let asked = Instant::now();
        leave(&mut bob, &room);
        for watcher in &mut watchers {
            expect_news(watcher, "left", &room, "bob");
        }
        assert!(
            asked.elapsed() < promised(GONE),
            "a `leave` request takes effect at once"
        );
        let ended = Instant::now();
        drop(second);
        for watcher in &mut watchers {
            expect_news(watcher, "left", &room, "ann");
        }
        let after = ended.elapsed();
        assert!(after >= GONE, "Ann has left after only {after:?}");
        watchers.iter_mut().for_each(assert_no_message);
    }
}

#[test]
fn a_user_who_reconnects_in_time_causes_no_left_event() {
    let cluster = Cluster::of(3, &[]);
    let room = cluster.user_of(1, "room");
    let mut watcher = session_at(&cluster, 0, "watcher");
    join(&mut watcher, &room);
    let mut ann = session_at(&cluster, 1, "ann");
    let mut bob = session_at(&cluster, 1, "bob");
    join(&mut ann, &room);
    join(&mut bob, &room);
    expect_news(&mut watcher, "joined", &room, "ann");
    expect_news(&mut watcher, "joined", &room, "bob");
    let mut slowest = Duration::ZERO;
    for index in [2, 0, 1] {
        let start = Instant::now();
        drop(ann);
        ann = session_at(&cluster, index, "ann");
        join(&mut ann, &room);
        slowest = slowest.max(start.elapsed());
    }
    drop(bob);
    // Bob disconnects last, so an event of Ann would come first. Ignore hers if she reconnected too late.
    let is_news = |m: &Value| {
        let of_ann = m["user"] == "ann" && slowest >= GONE;
        !of_ann && (m["type"] == "joined" || m["type"] == "left")
    };
    let expected = json!({"type":"left","room":room,"user":"bob"});
    assert_eq!(watcher.find(LATE, is_news), Some(expected));
    ann.close();
    if slowest < GONE {
        expect_news(&mut watcher, "left", &room, "ann");
    }
}

#[test]
fn clients_get_no_events_of_their_own_user_or_of_other_rooms() {
    let cluster = Cluster::of(3, &[]);
    let room = cluster.user_of(2, "room");
    let mut ann = session_at(&cluster, 0, "ann");
    let mut twin = session_at(&cluster, 1, "ann");
    let mut outsider = session_at(&cluster, 1, "eve");
    join(&mut outsider, "elsewhere");
    join(&mut twin, &room);
    join(&mut ann, &room);
    let mut bob = session_at(&cluster, 2, "bob");
    join(&mut bob, &room);
    leave(&mut bob, &room);
    for client in [&mut ann, &mut twin] {
        expect_news(client, "joined", &room, "bob");
        expect_news(client, "left", &room, "bob");
    }
    join(&mut bob, "elsewhere");
    expect_news(&mut outsider, "joined", "elsewhere", "bob");
}

#[test]
fn rooms_with_announce_off_send_no_events() {
    let rules = r#"
        [[room]]
        name = "lobby"
        [[room]]
        name = "game-*"
        [[room]]
        name = "*"
        announce = false
    "#;
    let cluster = Cluster::reserve(2).with_rules(rules).started();
    let mut watcher = session_at(&cluster, 0, "watcher");
    let rooms = ["lobby2", "gam", "the lobby", "lobby", "game-", "game-7"];
    for room in rooms {
        join(&mut watcher, room);
    }
    let mut ann = session_at(&cluster, 1, "ann");
    for room in rooms {
        join(&mut ann, room);
        leave(&mut ann, room);
    }
    // Three of the rooms send events: one `joined` and one `left` each.
    let mut told = Vec::new();
    for _ in 0..6 {
        let news = watcher.find(LATE, |m| m["type"] == "joined" || m["type"] == "left");
        told.push(news.expect("an event"));
    }
    let count = |kind: &str, room: &str| {
        let same = |m: &&Value| m["type"] == kind && m["room"] == room && m["user"] == "ann";
        told.iter().filter(same).count()
    };
    for room in &rooms[3..] {
        assert_eq!(
            (count("joined", room), count("left", room)),
            (1, 1),
            "{told:?}"
        );
    }
    assert_no_message(&mut watcher);
}
