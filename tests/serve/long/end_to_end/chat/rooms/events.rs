//! The `joined` and `left` room events.

use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, scaled};
use serde_json::{Value, json};

use super::{assert_no_message, join, leave, session_at};

/// How long a user may be disconnected before they leave the room.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Deadline for an event on a busy machine.
const EVENT_TIMEOUT: Duration = Duration::from_secs(20);

/// Asserts that the next `joined` or `left` event is exactly this one.
#[track_caller]
fn expect_event(client: &mut Client, kind: &str, room: &str, user: &str) {
    let event = client.find(EVENT_TIMEOUT, |m| {
        m["type"] == "joined" || m["type"] == "left"
    });
    let expected = json!({"type":kind,"room":room,"user":user});
    assert_eq!(event, Some(expected), "{}", client.url);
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
        // Bob is on the same node as the first device, so his events come after Ann's.
        let mut bob = session_at(&cluster, 0, "bob");
        join(&mut first, &room);
        join(&mut second, &room);
        join(&mut bob, &room);
        // The second device joins in between and causes no event.
        for watcher in &mut watchers {
            expect_event(watcher, "joined", &room, "ann");
            expect_event(watcher, "joined", &room, "bob");
        }
        // Ann's second device is still in the room, so this causes no event.
        leave(&mut first, &room);
        let requested_at = Instant::now();
        leave(&mut bob, &room);
        for watcher in &mut watchers {
            expect_event(watcher, "left", &room, "bob");
        }
        assert!(
            requested_at.elapsed() < scaled(GRACE_PERIOD),
            "a `leave` request takes effect immediately"
        );
        let closed_at = Instant::now();
        drop(second);
        for watcher in &mut watchers {
            expect_event(watcher, "left", &room, "ann");
        }
        let after = closed_at.elapsed();
        assert!(after >= GRACE_PERIOD, "Ann left after only {after:?}");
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
    expect_event(&mut watcher, "joined", &room, "ann");
    expect_event(&mut watcher, "joined", &room, "bob");
    let mut slowest = Duration::ZERO;
    for index in [2, 0, 1] {
        let start = Instant::now();
        drop(ann);
        ann = session_at(&cluster, index, "ann");
        join(&mut ann, &room);
        slowest = slowest.max(start.elapsed());
    }
    drop(bob);
    // Bob disconnects last, so any event for Ann would come first. Ignore hers if she was too slow
    // to reconnect.
    let is_relevant = |m: &Value| {
        let is_excused = m["user"] == "ann" && slowest >= GRACE_PERIOD;
        !is_excused && (m["type"] == "joined" || m["type"] == "left")
    };
    let expected = json!({"type":"left","room":room,"user":"bob"});
    assert_eq!(watcher.find(EVENT_TIMEOUT, is_relevant), Some(expected));
    ann.close();
    if slowest < GRACE_PERIOD {
        expect_event(&mut watcher, "left", &room, "ann");
    }
}

#[test]
fn clients_get_no_events_for_their_own_user_or_other_rooms() {
    let cluster = Cluster::of(3, &[]);
    let room = cluster.user_of(2, "room");
    let mut ann = session_at(&cluster, 0, "ann");
    let mut second_device = session_at(&cluster, 1, "ann");
    let mut outsider = session_at(&cluster, 1, "eve");
    join(&mut outsider, "elsewhere");
    join(&mut second_device, &room);
    join(&mut ann, &room);
    let mut bob = session_at(&cluster, 2, "bob");
    join(&mut bob, &room);
    leave(&mut bob, &room);
    for client in [&mut ann, &mut second_device] {
        expect_event(client, "joined", &room, "bob");
        expect_event(client, "left", &room, "bob");
    }
    join(&mut bob, "elsewhere");
    expect_event(&mut outsider, "joined", "elsewhere", "bob");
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
    let mut events = Vec::new();
    for _ in 0..6 {
        let event = watcher.find(EVENT_TIMEOUT, |m| {
            m["type"] == "joined" || m["type"] == "left"
        });
        events.push(event.expect("an event"));
    }
    let count = |kind: &str, room: &str| {
        let same = |m: &&Value| m["type"] == kind && m["room"] == room && m["user"] == "ann";
        events.iter().filter(same).count()
    };
    for room in &rooms[3..] {
        assert_eq!(
            (count("joined", room), count("left", room)),
            (1, 1),
            "{events:?}"
        );
    }
    assert_no_message(&mut watcher);
}
