use std::sync::Arc;

use ringpost_common::id::{RoomName, UserId};

use super::*;
use crate::features::history;
use crate::{Budget, Count, EpochId, Message, Position, Resume, SenderTombstone, Versioned};

const HOUR_MS: Millis = 3_600_000;
/// The node that saves, and the one that restores a minute later. Their own clocks have nothing in
/// common.
const SAVED: ClockReading = ClockReading {
    monotonic_ms: 10 * HOUR_MS,
    unix_ms: 1000 * HOUR_MS,
};
const RESTORED: ClockReading = ClockReading {
    monotonic_ms: 50 * HOUR_MS,
    unix_ms: SAVED.unix_ms + 60_000,
};

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn inbox(name: &str) -> StreamKey {
    StreamKey::Inbox(user(name))
}

fn open(round: u32, budget: Budget) -> Replica {
    let mut replica = Replica::new(&Arc::new(budget));
    replica.open(EpochId::numbered(round + 1), false);
    replica
}

fn send(replica: &mut Replica, stream: &StreamKey, id: &str, bytes: usize) -> Offset {
    let message = Message::new(&user("ann"), id, &"1".repeat(bytes), 7, true);
    let operation = Operation::Append {
        reactions: crate::Reactions::default(),
        stream: stream.clone(),
        key: message.key(stream),
        message,
        version: replica.next_version(Version(0)),
        age_ms: 0,
        count: Count::default(),
        is_restored: false,
    };
    replica.apply(SAVED.monotonic_ms - 1000, &operation)
}

fn ack(replica: &mut Replica, stream: &StreamKey, through: Offset) {
    let stream = stream.clone();
    replica.apply(0, &Operation::Read { stream, through });
}

fn remove(replica: &mut Replica, stream: &StreamKey) {
    let tombstone = Versioned::removed(replica.next_version(Version(0)));
    let put = replica.put_if_newer(stream, Key::Messages, &tombstone, replica.end());
    replica.apply(0, &put.unwrap());
}

/// Returns all parts from a place on. Without `keeps_listing` each part is read as by a new owner.
fn parts(replica: &Replica, place: Bookmark, keeps_listing: bool) -> Vec<Vec<SavedStream>> {
    let mut parts = Vec::new();
    let mut next = Some(place);
    let mut listing = Listing::default();
    while let Some(place) = next {
        if !keeps_listing {
            listing = Listing::default();
        }
        let part;
        (part, next) = save(replica, SAVED, replica.end(), place, &mut listing);
        parts.push(part);
    }
    parts
}

fn saved(replica: &Replica) -> Vec<SavedStream> {
    parts(replica, Bookmark::Start, true).concat()
}

fn restore_all(replica: &mut Replica, streams: &[SavedStream]) -> Result<Skipped, Outcome> {
    let mut all = Skipped::default();
    for saved in streams.iter().cloned() {
        let sent = SenderTombstones::default();
        let (operations, skipped) =
            restore_operations(replica, saved, RESTORED.unix_ms, HOUR_MS, &sent)?;
        for operation in &operations {
            replica.apply(RESTORED.monotonic_ms, operation);
        }
        all += skipped;
    }
    Ok(all)
}

/// Returns the IDs in a stream, each with `+` if it is acknowledged.
fn ids(replica: &Replica, key: &StreamKey) -> String {
    let read = replica.stream(key).map_or(0, |stream| stream.read);
    let ids = replica.streams().messages(key).map(|entry| {
        let sign = if entry.offset <= read { "+" } else { "" };
        format!("{}{sign}", entry.message.id())
    });
    ids.collect::<Vec<_>>().join(" ")
}

/// Returns a replica with many small inboxes, a large one that is half read, a room, and many
/// tombstones.
fn large_replica() -> Replica {
    let mut replica = open(0, Budget::default());
    let bob = inbox("bob");
    let room = StreamKey::Room(RoomName::new("r").unwrap());
    for n in 0..1500 {
        send(&mut replica, &inbox(&format!("u{n}")), "m", 1);
        remove(&mut replica, &inbox(&format!("gone{n}")));
    }
    for n in 0..40 {
        send(&mut replica, &room, &n.to_string(), 1);
        let offset = send(&mut replica, &bob, &n.to_string(), 10_000);
        if n == 20 {
            ack(&mut replica, &bob, offset);
        }
    }
    replica
}

#[test]
fn parts_are_bounded_and_identical_for_a_new_owner() {
    let replica = large_replica();
    let all = parts(&replica, Bookmark::Start, true);
    assert!(all.len() > 6);
    for part in &all {
        assert!(part.iter().map(SavedStream::size).sum::<usize>() < SAVED_BYTES + 11_000);
    }
    assert_eq!(all, parts(&replica, Bookmark::Start, false));
}

#[test]
fn restore_preserves_all_data_and_is_idempotent() {
    let replica = large_replica();
    let mut restored = open(1, Budget::default());
    let streams = saved(&replica);
    assert_eq!(restore_all(&mut restored, &streams), Ok(Skipped::default()));
    let end = restored.end();
    assert_eq!(restore_all(&mut restored, &streams), Ok(Skipped::default()));
    assert_eq!(restored.end(), end);
    assert_eq!(restored.streams().len(), replica.streams().len());
    for (key, _) in replica.streams().iter() {
        assert_eq!(ids(&restored, key), ids(&replica, key));
        for (old, new) in replica
            .streams()
            .messages(key)
            .zip(restored.streams().messages(key))
        {
            assert_eq!((&old.message, old.version), (&new.message, new.version));
            assert_eq!(RESTORED.monotonic_ms - new.at_ms, 61_000);
            assert!(restored.ids().get(&new.message.key(key)).is_some());
        }
    }
    let rows = |replica: &Replica| -> Vec<_> {
        let entries = replica.rows().after(None);
        entries
            .map(|entry| (entry.stream, entry.key, entry.state))
            .collect()
    };
    assert_eq!(rows(&restored), rows(&replica));
}

#[test]
fn skips_uncommitted_data() {
    let mut replica = open(0, Budget::default());
    let bob = inbox("bob");
    let committed = send(&mut replica, &bob, "a", 1);
    send(&mut replica, &bob, "b", 1);
    remove(&mut replica, &inbox("cy"));
    let (part, next) = save(
        &replica,
        SAVED,
        committed,
        Bookmark::Start,
        &mut Listing::default(),
    );
    assert_eq!((part.len(), part[0].messages.len()), (1, 1));
    assert_eq!(next, Some(Bookmark::Rows(None)));
}

#[test]
fn restarts_a_stream_in_another_history_without_duplicates() {
    let mut replica = open(0, Budget::default());
    let bob = inbox("bob");
    for id in ["a", "b", "c"] {
        send(&mut replica, &bob, id, SAVED_BYTES / 2);
    }
    let (mut streams, next) = save(&replica, SAVED, 3, Bookmark::Start, &mut Listing::default());
    let mut other = open(1, Budget::default());
    other.apply(0, &Operation::Barrier);
    restore_all(&mut other, &saved(&replica)).unwrap();
    let rest = parts(&other, next.unwrap(), true).concat();
    assert_eq!(rest[0].messages[0].message.id(), "a");
    streams.extend(rest);
    let mut restored = open(2, Budget::default());
    restore_all(&mut restored, &streams).unwrap();
    assert_eq!(ids(&restored, &bob), "a b c");
}

#[test]
fn retry_completes_an_interrupted_restore() {
    let mut replica = open(0, Budget::default());
    let bob = inbox("bob");
    // The last ID was used again after the dedupe window.
    for id in ["a", "b", "c", "a"] {
        send(&mut replica, &bob, id, 1);
    }
    ack(&mut replica, &bob, 2);
    let streams = saved(&replica);
    for done in 0..=5 {
        let mut restored = open(1, Budget::default());
        let sent = SenderTombstones::default();
        let first = restore_operations(
            &restored,
            streams[0].clone(),
            RESTORED.unix_ms,
            HOUR_MS,
            &sent,
        );
        for operation in &first.unwrap().0[..done] {
            restored.apply(0, operation);
        }
        restore_all(&mut restored, &streams).unwrap();
        assert_eq!(ids(&restored, &bob), "a+ b+ c a", "{done}");
    }
}

#[test]
fn message_received_before_the_restore_stays_unread() {
    let mut replica = open(0, Budget::default());
    let bob = inbox("bob");
    send(&mut replica, &bob, "a", 1);
    send(&mut replica, &bob, "b", 1);
    ack(&mut replica, &bob, 1);
    let mut restored = open(1, Budget::default());
    send(&mut restored, &bob, "new", 1);
    assert_eq!(
        restore_all(&mut restored, &saved(&replica))
            .unwrap()
            .overtaken,
        1
    );
    assert_eq!(ids(&restored, &bob), "new b");
}

/// Returns the parts of a stream with the messages `a` to `f`, two in each. In an inbox all are
/// acknowledged.
fn three_parts(stream: &StreamKey) -> Vec<SavedStream> {
    let mut replica = open(0, Budget::default());
    for id in ["a", "b", "c", "d", "e", "f"] {
        send(&mut replica, stream, id, SAVED_BYTES / 2);
    }
    ack(&mut replica, stream, 6);
    let parts = saved(&replica);
    assert_eq!(parts.len(), 3);
    parts
}

/// Drops the first messages of a stream.
fn evict(replica: &mut Replica, stream: &StreamKey, count: usize) {
    let offsets = replica
        .streams()
        .messages(stream)
        .take(count)
        .map(|entry| entry.offset);
    let stream = stream.clone();
    let offsets = offsets.collect();
    replica.apply(0, &Operation::Evict { stream, offsets });
}

#[test]
fn retry_does_not_reappend_evicted_history() {
    for stream in [inbox("bob"), StreamKey::Room(RoomName::new("r").unwrap())] {
        for (evicted, expires_ids) in (0..6).flat_map(|count| [(count, false), (count, true)]) {
            let parts = three_parts(&stream);
            let mut restored = open(1, Budget::default());
            restore_all(&mut restored, &parts).unwrap();
            evict(&mut restored, &stream, evicted);
            if expires_ids {
                restored.apply(0, &Operation::ExpireIds(restored.end()));
            }
            let before = ids(&restored, &stream);
            assert_eq!(restore_all(&mut restored, &parts), Ok(Skipped::default()));
            assert_eq!(ids(&restored, &stream), before, "{evicted} {expires_ids}");
        }
    }
}

#[test]
fn eviction_does_not_block_later_parts() {
    let room = StreamKey::Room(RoomName::new("r").unwrap());
    let parts = three_parts(&room);
    let mut restored = open(1, Budget::default());
    restore_all(&mut restored, &parts[..1]).unwrap();
    evict(&mut restored, &room, 1);
    restore_all(&mut restored, &parts[1..]).unwrap();
    assert_eq!(ids(&restored, &room), "b c d e f");
}

#[test]
fn ack_during_a_backup_covers_earlier_parts_without_a_gap() {
    let bob = inbox("bob");
    let mut parts = three_parts(&bob);
    parts[0].messages[1].is_acked = false;
    parts[2].messages[1].is_acked = false;
    for (evicted, expected) in [(0, "a+ b+ c+ d+ e+ f"), (1, "b c d e f")] {
        let mut restored = open(1, Budget::default());
        restore_all(&mut restored, &parts[..1]).unwrap();
        evict(&mut restored, &bob, evicted);
        assert_eq!(
            restore_all(&mut restored, &parts[1..]),
            Ok(Skipped::default())
        );
        assert_eq!(ids(&restored, &bob), expected);
        restore_all(&mut restored, &parts).unwrap();
        assert_eq!(ids(&restored, &bob), expected);
    }
}

#[test]
fn skips_and_counts_expired_and_removed_messages() {
    let mut replica = open(0, Budget::default());
    let bob = inbox("bob");
    send(&mut replica, &bob, "a", 1);
    let before = saved(&replica);
    remove(&mut replica, &bob);
    let tombstone = saved(&replica);
    for (streams, removed) in [([&before, &tombstone], 0), ([&tombstone, &before], 1)] {
        let mut restored = open(1, Budget::default());
        let skipped = restore_all(&mut restored, &streams.map(Vec::clone).concat());
        assert_eq!(
            (skipped.unwrap().removed, &*ids(&restored, &bob)),
            (removed, "")
        );
    }
    let empty = open(1, Budget::default());
    let sent = SenderTombstones::default();
    let plan = |age_max_ms| {
        restore_operations(
            &empty,
            before[0].clone(),
            RESTORED.unix_ms,
            age_max_ms,
            &sent,
        )
    };
    assert_eq!(plan(61_000).unwrap().1.expired, 1);
    assert_eq!(plan(61_001).unwrap().0.len(), 1);
    let tombstone = SenderTombstone {
        sender: user("ann"),
        version: before[0].messages[0].version,
        remaining_ms: HOUR_MS,
    };
    sent.add(0, &tombstone);
    assert_eq!(plan(HOUR_MS).unwrap().1.removed, 1);
}

#[test]
fn rejects_unread_messages_that_do_not_fit() {
    let mut replica = open(0, Budget::default());
    for name in ["bob", "cy", "di"] {
        send(&mut replica, &inbox(name), "a", 40_000);
    }
    // The quota of the sender is far too small, and does not count.
    let mut restored = open(1, Budget::new(100_000, 10));
    let outcome = restore_all(&mut restored, &saved(&replica));
    assert_eq!(outcome, Err(Outcome::NodeFull));
    assert_eq!(restored.streams().len(), 2);
}

fn is_recovered(replica: &Replica, stream: &StreamKey, position: Position) -> bool {
    let resumed = history::resume(
        replica,
        stream,
        Resume::After(position),
        replica.end(),
        false,
    );
    resumed.recovered.unwrap()
}

#[test]
fn restored_stream_is_recoverable_only_from_a_new_position() {
    for stream in [inbox("bob"), StreamKey::Room(RoomName::new("r").unwrap())] {
        let mut replica = open(0, Budget::default());
        let mut restored = open(1, Budget::default());
        for id in ["a", "b", "c"] {
            send(&mut replica, &stream, id, 1);
        }
        evict(&mut replica, &stream, 1);
        assert!(!is_recovered(&replica, &stream, Position::START));
        restore_all(&mut restored, &saved(&replica)).unwrap();
        assert!(!is_recovered(&restored, &stream, Position::START));
        assert!(is_recovered(
            &restored,
            &stream,
            restored.history().position(0)
        ));
        send(&mut restored, &inbox("new"), "a", 1);
        assert!(is_recovered(&restored, &inbox("new"), Position::START));
        evict(&mut restored, &stream, 1);
        assert!(!is_recovered(&restored, &stream, Position::START));
    }
}
