use std::sync::Arc;

use ringpost_base::id::{RoomName, UserId};

use super::*;
use crate::{Budget, Count, EpochId, Resume, SentMark};

const HOUR_MS: Millis = 3_600_000;
/// The node that saves, and the one that restores a minute later. Their own clocks have nothing in
/// common.
const SAVED: ClockReading = ClockReading {
    own_ms: 10 * HOUR_MS,
    unix_ms: 1000 * HOUR_MS,
};
const RESTORED: ClockReading = ClockReading {
    own_ms: 50 * HOUR_MS,
    unix_ms: SAVED.unix_ms + 60_000,
};

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn inbox(name: &str) -> StreamKey {
    StreamKey::Inbox(user(name))
}

fn open(round: u32, budget: Budget) -> PartitionLog {
    let mut copy = PartitionLog::new(&Arc::new(budget));
    copy.open(EpochId::numbered(round + 1), false);
    copy
}

fn send(copy: &mut PartitionLog, stream: &StreamKey, id: &str, bytes: usize) -> Offset {
    let message = Message::new(&user("ann"), id, &"1".repeat(bytes), 7, true);
    let operation = Operation::Append {
        reactions: crate::Reactions::default(),
        stream: stream.clone(),
        key: message.key(stream),
        message,
        version: copy.next_version(Version(0)),
        age_ms: 0,
        count: Count::default(),
        is_restored: false,
    };
    copy.apply(SAVED.own_ms - 1000, &operation)
}

fn ack(copy: &mut PartitionLog, stream: &StreamKey, through: Offset) {
    let stream = stream.clone();
    copy.apply(0, &Operation::Read { stream, through });
}

fn remove(copy: &mut PartitionLog, stream: &StreamKey) {
    let mark = Versioned::removed(copy.next_version(Version(0)));
    let put = copy.put_if_newer_operation(stream.clone(), Key::Messages, &mark);
    copy.apply(0, &put.unwrap());
}

/// Returns all parts from a place on. Without `keeps_listing` each part is read as by a new owner.
fn parts(copy: &PartitionLog, place: Bookmark, keeps_listing: bool) -> Vec<Vec<SavedStream>> {
    let (mut parts, mut next, mut listing) = (Vec::new(), Some(place), Listing::default());
    while let Some(place) = next {
        if !keeps_listing {
            listing = Listing::default();
        }
        let part;
        (part, next) = copy.save(SAVED, copy.end(), place, &mut listing);
        parts.push(part);
    }
    parts
}

fn saved(copy: &PartitionLog) -> Vec<SavedStream> {
    parts(copy, Bookmark::Start, true).concat()
}

fn restore(copy: &mut PartitionLog, streams: &[SavedStream]) -> Result<Skipped, Outcome> {
    let mut all = Skipped::default();
    for saved in streams.iter().cloned() {
        let sent = SentMarks::default();
        let (operations, skipped) =
            copy.restore_operations(saved, RESTORED.unix_ms, HOUR_MS, &sent)?;
        for operation in &operations {
            copy.apply(RESTORED.own_ms, operation);
        }
        all += skipped;
    }
    Ok(all)
}

/// Returns the ids in a stream, each with `+` if it is acknowledged.
fn ids(copy: &PartitionLog, key: &StreamKey) -> String {
    let read = copy.stream(key).map_or(0, |stream| stream.read);
    let ids = copy.messages(key).map(|entry| {
        let sign = if entry.offset <= read { "+" } else { "" };
        format!("{}{sign}", entry.message.id())
    });
    ids.collect::<Vec<_>>().join(" ")
}

/// Returns a copy with many small inboxes, a large one that is half read, a room, and many marks.
fn large_copy() -> PartitionLog {
    let mut copy = open(0, Budget::default());
    let (bob, room) = (inbox("bob"), StreamKey::Room(RoomName::new("r").unwrap()));
    for n in 0..1500 {
        send(&mut copy, &inbox(&format!("u{n}")), "m", 1);
        remove(&mut copy, &inbox(&format!("gone{n}")));
    }
    for n in 0..40 {
        send(&mut copy, &room, &n.to_string(), 1);
        let offset = send(&mut copy, &bob, &n.to_string(), 10_000);
        if n == 20 {
            ack(&mut copy, &bob, offset);
        }
    }
    copy
}

#[test]
fn parts_are_bounded_and_the_same_for_a_new_owner() {
    let copy = large_copy();
    let all = parts(&copy, Bookmark::Start, true);
    assert!(all.len() > 6);
    for part in &all {
        assert!(part.iter().map(SavedStream::size).sum::<usize>() < SAVED_BYTES + 11_000);
    }
    assert_eq!(all, parts(&copy, Bookmark::Start, false));
}

#[test]
fn a_restored_copy_has_the_same_messages_ages_acks_and_marks_also_after_a_repeat() {
    let (copy, mut restored) = (large_copy(), open(1, Budget::default()));
    let streams = saved(&copy);
    assert_eq!(restore(&mut restored, &streams), Ok(Skipped::default()));
    let end = restored.end();
    assert_eq!(restore(&mut restored, &streams), Ok(Skipped::default()));
    assert_eq!(restored.end(), end);
    assert_eq!(restored.streams().len(), copy.streams().len());
    for (key, _) in copy.streams() {
        assert_eq!(ids(&restored, key), ids(&copy, key));
        for (old, new) in copy.messages(key).zip(restored.messages(key)) {
            assert_eq!((&old.message, old.version), (&new.message, new.version));
            assert_eq!(RESTORED.own_ms - new.at_ms, 61_000);
            assert!(restored.accepted(&new.message.key(key)).is_some());
        }
    }
    let keyed = |copy: &PartitionLog| -> Vec<_> {
        let entries = copy.keyed_entries(None);
        entries
            .map(|entry| (entry.stream, entry.key, entry.state))
            .collect()
    };
    assert_eq!(keyed(&restored), keyed(&copy));
}

#[test]
fn what_is_not_committed_is_not_saved() {
    let (mut copy, bob) = (open(0, Budget::default()), inbox("bob"));
    let committed = send(&mut copy, &bob, "a", 1);
    send(&mut copy, &bob, "b", 1);
    remove(&mut copy, &inbox("cy"));
    let (part, next) = copy.save(SAVED, committed, Bookmark::Start, &mut Listing::default());
    assert_eq!((part.len(), part[0].messages.len()), (1, 1));
    assert_eq!(next, Some(Bookmark::Keyed(None)));
}

#[test]
fn a_stream_begins_again_in_another_history_and_is_restored_once() {
    let (mut copy, bob) = (open(0, Budget::default()), inbox("bob"));
    for id in ["a", "b", "c"] {
        send(&mut copy, &bob, id, SAVED_BYTES / 2);
    }
    let (mut streams, next) = copy.save(SAVED, 3, Bookmark::Start, &mut Listing::default());
    let mut other = open(1, Budget::default());
    other.apply(0, &Operation::Barrier);
    restore(&mut other, &saved(&copy)).unwrap();
    let rest = parts(&other, next.unwrap(), true).concat();
    assert_eq!(rest[0].messages[0].message.id(), "a");
    streams.extend(rest);
    let mut restored = open(2, Budget::default());
    restore(&mut restored, &streams).unwrap();
    assert_eq!(ids(&restored, &bob), "a b c");
}

#[test]
fn a_restore_that_was_cut_off_after_any_operation_is_completed_by_a_repeat() {
    let (mut copy, bob) = (open(0, Budget::default()), inbox("bob"));
    // The last id was used again after the dedupe window.
    for id in ["a", "b", "c", "a"] {
        send(&mut copy, &bob, id, 1);
    }
    ack(&mut copy, &bob, 2);
    let streams = saved(&copy);
    for done in 0..=5 {
        let (mut restored, sent) = (open(1, Budget::default()), SentMarks::default());
        let first =
            restored.restore_operations(streams[0].clone(), RESTORED.unix_ms, HOUR_MS, &sent);
        for operation in &first.unwrap().0[..done] {
            restored.apply(0, operation);
        }
        restore(&mut restored, &streams).unwrap();
        assert_eq!(ids(&restored, &bob), "a+ b+ c a", "{done}");
    }
}

#[test]
fn a_message_that_has_come_meanwhile_stays_unread() {
    let (mut copy, bob) = (open(0, Budget::default()), inbox("bob"));
    send(&mut copy, &bob, "a", 1);
    send(&mut copy, &bob, "b", 1);
    ack(&mut copy, &bob, 1);
    let mut restored = open(1, Budget::default());
    send(&mut restored, &bob, "new", 1);
    assert_eq!(restore(&mut restored, &saved(&copy)).unwrap().overtaken, 1);
    assert_eq!(ids(&restored, &bob), "new b");
}

/// Returns the parts of a stream with the messages `a` to `f`, two in each. In an inbox all are
/// acknowledged.
fn three_parts(stream: &StreamKey) -> Vec<SavedStream> {
    let mut copy = open(0, Budget::default());
    for id in ["a", "b", "c", "d", "e", "f"] {
        send(&mut copy, stream, id, SAVED_BYTES / 2);
    }
    ack(&mut copy, stream, 6);
    let parts = saved(&copy);
    assert_eq!(parts.len(), 3);
    parts
}

/// Drops the first messages of a stream.
fn evict(copy: &mut PartitionLog, stream: &StreamKey, count: usize) {
    let offsets = copy.messages(stream).take(count).map(|entry| entry.offset);
    let (stream, offsets) = (stream.clone(), offsets.collect());
    copy.apply(0, &Operation::Evict { stream, offsets });
}

#[test]
fn a_repeat_does_not_append_evicted_history_behind_later_messages() {
    for stream in [inbox("bob"), StreamKey::Room(RoomName::new("r").unwrap())] {
        for (evicted, forgets_ids) in (0..6).flat_map(|count| [(count, false), (count, true)]) {
            let (parts, mut restored) = (three_parts(&stream), open(1, Budget::default()));
            restore(&mut restored, &parts).unwrap();
            evict(&mut restored, &stream, evicted);
            if forgets_ids {
                restored.apply(0, &Operation::ForgetIds(restored.end()));
            }
            let before = ids(&restored, &stream);
            assert_eq!(restore(&mut restored, &parts), Ok(Skipped::default()));
            assert_eq!(ids(&restored, &stream), before, "{evicted} {forgets_ids}");
        }
    }
}

#[test]
fn an_eviction_does_not_keep_out_later_parts() {
    let room = StreamKey::Room(RoomName::new("r").unwrap());
    let (parts, mut restored) = (three_parts(&room), open(1, Budget::default()));
    restore(&mut restored, &parts[..1]).unwrap();
    evict(&mut restored, &room, 1);
    restore(&mut restored, &parts[1..]).unwrap();
    assert_eq!(ids(&restored, &room), "b c d e f");
}

#[test]
fn an_ack_during_the_backup_covers_earlier_parts_and_leaves_no_hole() {
    let bob = inbox("bob");
    let mut parts = three_parts(&bob);
    parts[0].messages[1].is_acked = false;
    parts[2].messages[1].is_acked = false;
    for (evicted, expected) in [(0, "a+ b+ c+ d+ e+ f"), (1, "b c d e f")] {
        let mut restored = open(1, Budget::default());
        restore(&mut restored, &parts[..1]).unwrap();
        evict(&mut restored, &bob, evicted);
        assert_eq!(restore(&mut restored, &parts[1..]), Ok(Skipped::default()));
        assert_eq!(ids(&restored, &bob), expected);
        restore(&mut restored, &parts).unwrap();
        assert_eq!(ids(&restored, &bob), expected);
    }
}

#[test]
fn expired_and_removed_messages_are_counted_and_not_restored() {
    let (mut copy, bob) = (open(0, Budget::default()), inbox("bob"));
    send(&mut copy, &bob, "a", 1);
    let before = saved(&copy);
    remove(&mut copy, &bob);
    let mark = saved(&copy);
    for (streams, removed) in [([&before, &mark], 0), ([&mark, &before], 1)] {
        let mut restored = open(1, Budget::default());
        let skipped = restore(&mut restored, &streams.map(Vec::clone).concat());
        assert_eq!(
            (skipped.unwrap().removed, &*ids(&restored, &bob)),
            (removed, "")
        );
    }
    let (empty, sent) = (open(1, Budget::default()), SentMarks::default());
    let plan = |age_max_ms| {
        empty.restore_operations(before[0].clone(), RESTORED.unix_ms, age_max_ms, &sent)
    };
    assert_eq!(plan(61_000).unwrap().1.expired, 1);
    assert_eq!(plan(61_001).unwrap().0.len(), 1);
    let mark = SentMark {
        sender: user("ann"),
        version: before[0].messages[0].version,
        left_ms: HOUR_MS,
    };
    sent.add(0, &mark);
    assert_eq!(plan(HOUR_MS).unwrap().1.removed, 1);
}

#[test]
fn unread_messages_that_do_not_fit_are_rejected() {
    let mut copy = open(0, Budget::default());
    for name in ["bob", "cy", "di"] {
        send(&mut copy, &inbox(name), "a", 40_000);
    }
    // The share of the sender is far too small, and does not count.
    let mut restored = open(1, Budget::new(100_000, 10));
    let outcome = restore(&mut restored, &saved(&copy));
    assert_eq!(outcome, Err(Outcome::NodeFull));
    assert_eq!(restored.streams().len(), 2);
}

fn is_recovered(copy: &PartitionLog, stream: &StreamKey, position: Position) -> bool {
    let resumed = copy.resume(stream, Resume::After(position), copy.end(), false);
    resumed.recovered.unwrap()
}

#[test]
fn a_restored_stream_is_not_recovered_from_the_start_but_from_a_new_position() {
    for stream in [inbox("bob"), StreamKey::Room(RoomName::new("r").unwrap())] {
        let (mut copy, mut restored) = (open(0, Budget::default()), open(1, Budget::default()));
        for id in ["a", "b", "c"] {
            send(&mut copy, &stream, id, 1);
        }
        evict(&mut copy, &stream, 1);
        assert!(!is_recovered(&copy, &stream, Position::START));
        restore(&mut restored, &saved(&copy)).unwrap();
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
