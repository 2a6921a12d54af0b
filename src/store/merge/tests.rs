use std::sync::Arc;

use super::*;
use crate::id::UserId;
use crate::store::{Ballot, Count, Key, Message, Process, Resume, Value};

const DAY_MS: Millis = 24 * 3_600_000;

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn inbox() -> StreamKey {
    StreamKey::Inbox(user("bob"))
}

fn open(copy: &mut PartitionLog, round: u32) {
    copy.open(Ballot::after(round, Process::default()), false);
}

fn append(copy: &mut PartitionLog, from: &str, id: &str, version: u64) {
    let message = Message::new(&user(from), id, "1", 0, false);
    let operation = Operation::Append {
        stream: inbox(),
        key: message.key(&inbox()),
        message,
        version: Version(version),
        age_ms: 0,
        count: Count::default(),
        earlier: Vec::new(),
    };
    copy.apply(1, &operation);
}

fn put(copy: &mut PartitionLog, key: Key, version: u64, value: Value) -> Offset {
    let version = Version(version);
    let operation = copy.merging(inbox(), key, &Versioned { version, value });
    copy.apply(1, &operation.unwrap())
}

fn member() -> Key {
    Key::Named("member".into())
}

/// Returns two copies that share the message `old` and an entry, and have an epoch of their own.
fn split() -> [PartitionLog; 2] {
    [1, 2].map(|round| {
        let mut copy = PartitionLog::new(Process::default(), &Arc::default());
        open(&mut copy, 0);
        append(&mut copy, "ann", "old", 10);
        put(&mut copy, member(), 11, Value::Maximum(1));
        open(&mut copy, round);
        copy
    })
}

/// Returns the amount of data that was set aside.
fn merge_at(now: Millis, copy: &mut PartitionLog, other: PartitionLog) -> usize {
    let others = [other];
    let mut merge = Merge::new(copy, &others, now, DAY_MS);
    while let Some(operations) = merge.next_stage(copy) {
        for operation in &operations {
            copy.apply(now, operation);
        }
    }
    merge.set_aside
}

fn merge(copy: &mut PartitionLog, other: PartitionLog) -> usize {
    merge_at(1, copy, other)
}

/// Merges two copies in both directions, and checks each result with the amount that was set aside.
fn merged_both_ways(make: impl Fn() -> [PartitionLog; 2], check: impl Fn(&PartitionLog, usize)) {
    for is_reversed in [false, true] {
        let mut copies = make();
        if is_reversed {
            copies.reverse();
        }
        let [mut copy, other] = copies;
        let set_aside = merge(&mut copy, other);
        check(&copy, set_aside);
    }
}

fn ids(copy: &PartitionLog) -> Vec<&str> {
    let mut ids: Vec<&str> = copy.messages(&inbox()).map(|it| it.message.id()).collect();
    ids.sort_unstable();
    ids
}

#[test]
fn a_removal_covers_what_the_other_side_accepted_before_it_and_nothing_after_it() {
    let make = || {
        let [mut one, mut other] = split();
        append(&mut other, "ann", "unseen", 20);
        put(&mut one, Key::Messages, 30, Value::Removed);
        append(&mut other, "ann", "later", 40);
        [one, other]
    };
    merged_both_ways(make, |copy, _| assert_eq!(ids(copy), ["later"]));
}

#[test]
fn a_removal_of_one_sender_leaves_the_messages_of_others() {
    let make = || {
        let [mut one, mut other] = split();
        append(&mut other, "ann", "unseen", 20);
        append(&mut other, "cy", "of cy", 21);
        put(&mut one, Key::MessagesFrom(user("ann")), 30, Value::Removed);
        [one, other]
    };
    merged_both_ways(make, |copy, _| assert_eq!(ids(copy), ["of cy"]));
}

#[test]
fn a_message_that_a_removal_has_spared_stays_after_a_merge() {
    let [mut one, mut other] = split();
    let through = one.end();
    append(&mut one, "ann", "uncommitted", 20);
    let (stream, key, state) = (inbox(), Key::Messages, Versioned::removed(Version(30)));
    one.apply(
        1,
        &Operation::Put {
            stream,
            key,
            state,
            through,
        },
    );
    merge(&mut other, one);
    assert_eq!(ids(&other), ["uncommitted"]);
}

#[test]
fn a_new_version_is_above_all_merged_ones_whatever_the_clock_says() {
    let [mut one, mut other] = split();
    put(&mut other, Key::Messages, 5000, Value::Removed);
    merge(&mut one, other);
    assert!(one.next_version(Version(1)) > Version(5000));
}

#[test]
fn a_copy_that_has_missed_forgotten_marks_keeps_only_its_later_data() {
    let make = || {
        let [mut one, mut other] = split();
        append(&mut other, "ann", "unseen", 20);
        put(&mut one, Key::Messages, 30, Value::Removed);
        let last = put(&mut one, member(), 31, Value::Removed);
        append(&mut one, "ann", "here", 32);
        one.apply(1, &Operation::ForgetMarks(last));
        assert_eq!(one.keyed_entries(None).count(), 0);
        append(&mut other, "ann", "later", 40);
        [one, other]
    };
    merged_both_ways(make, |copy, set_aside| {
        assert_eq!(ids(copy), ["here", "later"]);
        let member = copy.keyed(&inbox(), &member());
        assert!(member.is_none_or(|it| it.value.is_mark()), "{member:?}");
        assert_ne!(set_aside, 0);
        assert_eq!(copy.forgotten.version, Version(31));
    });
}

#[test]
fn a_copy_that_has_received_the_forgotten_marks_keeps_everything() {
    let make = || {
        let mut copies = split().map(|copy| copy.before_gap());
        for (copy, round) in copies.iter_mut().zip(1..) {
            copy.branch.history.0.truncate(1);
            put(copy, Key::MessagesFrom(user("cy")), 30, Value::Removed);
            open(copy, round);
        }
        let [mut one, mut other] = copies;
        one.apply(1, &Operation::ForgetMarks(3));
        // It is older than the mark, and has come from a third copy.
        append(&mut other, "ann", "merged", 20);
        [one, other]
    };
    merged_both_ways(make, |copy, set_aside| {
        assert_eq!((ids(copy), set_aside), (vec!["merged", "old"], 0));
    });
}

#[test]
fn an_expired_message_is_not_merged_and_readers_hear_of_the_gap() {
    let [mut one, mut other] = split();
    append(&mut other, "ann", "expired", 20);
    let position = Resume::After(one.history().position(one.end()));
    merge_at(DAY_MS + 1, &mut one, other);
    assert_eq!(ids(&one), ["old"]);
    let resumed = one.resume(&inbox(), position, one.end(), false);
    assert_eq!(resumed.unwrap().recovered, Some(false));
}

#[test]
fn a_merged_branch_is_stored_without_the_shared_history_and_its_readers_resume() {
    let [mut one, mut other] = [100, 101].map(|own| {
        let mut copy = PartitionLog::new(Process::default(), &Arc::default());
        for round in (0..50).chain([own]) {
            open(&mut copy, round);
            append(&mut copy, "ann", &round.to_string(), round.into());
        }
        copy
    });
    let position = Resume::After(other.history().position(other.end()));
    other.apply(1, &Operation::Barrier);
    merge(&mut one, other);
    assert_eq!(one.forks[0].branch.history.0.len(), 2);
    let resumed = one.resume(&inbox(), position, one.end(), false).unwrap();
    let new = one
        .messages(&inbox())
        .filter(|it| it.offset > resumed.cursor && !resumed.has_seen(it));
    let new: Vec<&str> = new.map(|entry| entry.message.id()).collect();
    assert_eq!((new, resumed.recovered), (vec!["100"], Some(true)));
}

#[test]
fn after_a_merge_readers_learn_of_messages_dropped_on_the_other_side() {
    let [mut here, mut there] = split();
    let seen = Resume::After(here.history().position(2));
    append(&mut there, "ann", "dropped", 20);
    let (stream, through) = (inbox(), there.end());
    there.apply(1, &Operation::Drop { stream, through });
    there.apply(1, &Operation::ForgetFloors(through + 1));
    here.apply(
        1,
        &Operation::Drop {
            stream: inbox(),
            through: 2,
        },
    );
    merge(&mut here, there);
    let resumed = here.resume(&inbox(), seen, here.end(), false);
    assert_eq!(resumed.unwrap().recovered, Some(false));
}

#[test]
fn an_ack_after_a_split_for_a_message_from_before_it_is_merged() {
    let [mut one, mut other] = split();
    other.apply(
        1,
        &Operation::Read {
            stream: inbox(),
            through: 1,
        },
    );
    merge(&mut one, other);
    assert_eq!(one.stream(&inbox()).unwrap().read, 1);
}

#[test]
fn a_merge_leaves_no_news_although_there_are_more_branches_than_a_copy_keeps() {
    let side = |round| {
        let [mut copy, _] = split();
        copy.branch.history.0.truncate(1);
        open(&mut copy, round);
        copy.apply(1, &Operation::Barrier);
        copy
    };
    let [mut one, mut other] = [1000, 1001].map(side);
    (1..100).for_each(|round| _ = merge(&mut other, side(round)));
    let others = [other];
    let mut merge = Merge::new(&one, &others, 1, DAY_MS);
    while let Some(operations) = merge.next_stage(&one) {
        for operation in &operations {
            one.apply(1, operation);
        }
    }
    let known: Vec<Branch> = one.known().cloned().collect();
    assert_eq!((known.len(), others[0].new_after(&known)), (65, None));
}
