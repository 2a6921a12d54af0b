//! The pure half of the disk: what the journal lets in, and what records restore if some of them
//! are missing.

use proptest::prelude::*;
use ringpost_base::id::{StreamKey, UserId};

use super::*;
use crate::{
    Budget, Count, EpochId, Key, KeyedEntry, PartitionLog, Replay, SnapshotMeta, StreamState,
    Version, Versioned,
};

const PARTITION: PartitionId = PartitionId(3);

fn message(from: &str, id: u64, bytes: usize) -> Message {
    let from = UserId::new(from).unwrap();
    Message::new(&from, &id.to_string(), &"1".repeat(bytes), 0, false)
}

fn inbox(number: u64) -> StreamKey {
    StreamKey::Inbox(UserId::new(&format!("user{number}")).unwrap())
}

fn append(copy: &mut PartitionLog, to: u64, bytes: usize) {
    let (stream, message) = (inbox(to), message("alice", copy.end(), bytes));
    let operation = Operation::Append {
        reactions: crate::Reactions::default(),
        key: message.key(&stream),
        stream,
        message,
        version: copy.next_version(Version::default()),
        age_ms: 0,
        count: Count::default(),
        is_restored: false,
    };
    copy.apply(copy.end(), &operation);
}

fn opened(journal: &Arc<Journal>) -> PartitionLog {
    let mut copy = PartitionLog::new(&Arc::default());
    copy.record(0, journal, PARTITION);
    copy.open(EpochId::numbered(1), false);
    copy
}

/// Everything that a copy has and claims.
#[derive(Debug, PartialEq)]
struct State {
    extent: CopyExtent,
    streams: Vec<StreamState>,
    keyed: Vec<KeyedEntry>,
    ids: Vec<(crate::MessageKey, crate::Offset)>,
    meta: SnapshotMeta,
}

fn state(copy: &PartitionLog) -> State {
    let keys = copy.changed_after(0);
    State {
        extent: copy.extent.clone(),
        streams: keys
            .iter()
            .filter_map(|key| copy.state_of(0, key))
            .collect(),
        keyed: copy.keyed_entries(None).collect(),
        ids: copy.first_ids(usize::MAX, |_| true),
        meta: copy.snapshot_meta(),
    }
}

fn restore(records: impl IntoIterator<Item = JournalRecord>) -> Option<PartitionLog> {
    let mut replay = Replay::new(&Arc::default(), &Arc::default(), 0);
    records.into_iter().for_each(|record| replay.repeat(record));
    replay.end().remove(&PARTITION)?.pop()
}

fn fill(copy: &mut PartitionLog, until: impl Fn() -> bool) {
    while !until() {
        append(copy, 0, 60_000);
    }
}

#[test]
fn a_writer_that_is_behind_slows_the_sender_of_a_flood_and_no_other() {
    let journal = Arc::new(Journal::new(false));
    let mut copy = opened(&journal);
    let (large, small) = (message("loud", 0, 65_536), message("quiet", 0, 100));
    assert!((0..100).all(|_| journal.admits(&large)));
    fill(&mut copy, || journal.is_behind());
    append(&mut copy, 0, 60_000);
    assert!(journal.admits(&large));
    assert!(!journal.admits(&large));
    assert!((0..50).all(|_| journal.admits(&small)));
    journal.take(1, 0);
    assert!(journal.is_behind() && journal.admits(&large));
    assert!(!journal.delays_transfers() && !journal.delays_acks());

    fill(&mut copy, || journal.is_full());
    assert!(journal.delays_acks() && !journal.admits(&small));
    let all = journal.take(usize::MAX, 0);
    assert_eq!((all.count, all.has_more), (journal.count(), false));
    assert!(!journal.is_behind() && journal.admits(&large));
}

#[test]
fn transfers_get_a_share_of_each_write_until_the_journal_is_full() {
    let journal = Arc::new(Journal::new(false));
    let mut copy = opened(&journal);
    fill(&mut copy, || journal.delays_acks());
    for _ in 0..3 {
        assert!(!journal.delays_transfers());
        journal.count_chunk(TRANSFER_BYTES);
        assert!(journal.delays_transfers());
        journal.take(1, 0);
    }
    fill(&mut copy, || journal.is_full());
    assert!(journal.delays_transfers());
}

#[test]
fn dropped_changes_are_not_taken_and_do_not_count() {
    let journal = Arc::new(Journal::new(true));
    let mut copy = opened(&journal);
    let before = journal.take(usize::MAX, 0).count;
    journal.take_changed();
    append(&mut copy, 0, 1);
    journal.suspend();
    append(&mut copy, 0, 1);
    let taken = journal.take(usize::MAX, 0);
    assert_eq!((taken.records, taken.count), (Vec::new(), before));
    assert!(journal.resume());
    assert_eq!(journal.take_changed(), [PARTITION]);

    journal.close();
    append(&mut copy, 0, 1);
    assert_eq!(journal.take(usize::MAX, 0).count, journal.count() - 1);
}

#[test]
fn one_large_stream_is_cut_into_bounded_parts_and_counts_in_the_budget_as_before() {
    let journal = Arc::new(Journal::new(false));
    let mut copy = opened(&journal);
    (0..2000).for_each(|_| append(&mut copy, 0, 100));
    copy.commit(copy.end());
    let records = journal.checkpoint(PARTITION, [&copy].into_iter(), 5000, 0, 4096);
    for record in &records {
        let bytes: usize = record.all.iter().map(|(_, change)| change.size()).sum();
        assert!(bytes < 2 * 4096, "{bytes}");
    }
    let restored = restore(records).unwrap();
    assert_eq!(state(&restored), state(&copy));
    assert_eq!(restored.budget.usage(), copy.budget.usage());
    let budget = Arc::clone(&restored.budget);
    drop(restored);
    assert_eq!(budget.usage(), Budget::default().usage());
}

#[test]
fn a_new_copy_claims_nothing_until_all_of_it_is_written() {
    let mut copy = opened(&Arc::default());
    (0..20).for_each(|to| append(&mut copy, to, 60_000));
    copy.commit(copy.end());
    let journal = Arc::new(Journal::new(false));
    copy.record(100, &journal, PARTITION);
    let mut records = Vec::new();
    loop {
        assert!(restore(records.clone()).is_none());
        let taken = journal.take(1, 0);
        records.extend(taken.records);
        if !taken.has_more {
            break;
        }
    }
    assert!(records.len() > 5);
    assert_eq!(state(&restore(records).unwrap()), state(&copy));
}

fn kept(copy: &PartitionLog) -> Vec<KeptOperation> {
    copy.kept_after(0).cloned().collect()
}

#[test]
fn a_replayed_copy_keeps_the_same_operations_with_or_without_a_checkpoint() {
    let mut owner = opened(&Arc::default());
    (0..3).for_each(|to| append(&mut owner, to, 1));
    for (has_gap, kept_from) in [(false, 7), (true, 3)] {
        for checkpoint_after in [None, Some(5), Some(9)] {
            let journal = Arc::new(Journal::new(false));
            let mut copy = PartitionLog::new(&Arc::default());
            copy.record(0, &journal, PARTITION);
            if has_gap {
                copy.skip_to(owner.history(), 3);
            } else {
                copy.continue_with(0, owner.history(), &kept(&owner));
            }
            let mut records = Vec::new();
            while copy.end() < 9 {
                copy.commit(copy.end() - 1);
                append(&mut copy, 0, 1);
                if checkpoint_after == Some(copy.end()) {
                    // The checkpoint replaces all records so far.
                    journal.take(usize::MAX, 0);
                    records = journal.checkpoint(PARTITION, [&copy].into_iter(), 100, 0, 200);
                }
            }
            records.extend(journal.take(usize::MAX, 0).records);
            let restored = restore(records).unwrap();
            assert_eq!(restored.kept_from(), kept_from, "{checkpoint_after:?}");
            assert_eq!(kept(&restored), kept(&copy), "{checkpoint_after:?}");
            assert_eq!(state(&restored), state(&copy), "{checkpoint_after:?}");
        }
    }
}

#[test]
fn a_commit_that_no_operation_has_followed_is_forgotten_in_a_replay() {
    let journal = Arc::new(Journal::new(false));
    let mut copy = opened(&journal);
    append(&mut copy, 0, 1);
    copy.commit(1);
    let restored = restore(journal.take(usize::MAX, 0).records).unwrap();
    assert_eq!((copy.kept_from(), restored.kept_from()), (1, 0));
}

proptest! {
    #[test]
    fn whichever_records_are_missing_a_copy_gets_a_state_that_it_once_had(
        steps in prop::collection::vec((0..10_u8, 0..4_u64), 1..60),
        missing in prop::collection::vec(any::<prop::sample::Index>(), 0..3),
    ) {
        let journal = Arc::new(Journal::new(false));
        let mut copy = opened(&journal);
        let mut states = vec![state(&copy)];
        let (mut checkpoint, mut changes) = (Vec::new(), Vec::new());
        for (kind, to) in steps {
            let (stream, through) = (inbox(to), copy.end().saturating_sub(to));
            match kind {
                0 => checkpoint = journal.checkpoint(PARTITION, [&copy].into_iter(), 100, 0, 200),
                1 => changes.extend(journal.take(1000, 0).records),
                2 => _ = copy.apply(0, &Operation::Read { stream, through }),
                3 => {
                    let offsets = (1..=through).collect();
                    copy.apply(0, &Operation::Evict { stream, offsets });
                }
                4 => {
                    let state = Versioned::removed(copy.next_version(Version::default()));
                    copy.apply(0, &Operation::Put { stream, key: Key::Messages, state, through });
                }
                5 => _ = copy.apply(0, &Operation::Age { by_ms: 10, longest_ms: 100 }),
                _ => append(&mut copy, to, 50),
            }
            states.push(state(&copy));
        }
        changes.extend(journal.take(usize::MAX, 0).records);
        let mut records = [checkpoint, changes].concat();
        prop_assert_eq!(state(&restore(records.clone()).unwrap()), state(&copy));
        for place in missing {
            if !records.is_empty() {
                records.remove(place.index(records.len()));
            }
        }
        if let Some(restored) = restore(records) {
            prop_assert!(states.contains(&state(&restored)), "{:?}", state(&restored));
        }
    }
}
