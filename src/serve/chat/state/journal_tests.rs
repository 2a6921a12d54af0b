//! Tests of journal backpressure, and of replay with missing records. None of them touches a disk.

use proptest::prelude::*;
use ringpost_cluster::ring::PartitionId;
use ringpost_common::config::DiskSync;
use ringpost_common::id::UserId;
use ringpost_replication::{Chunk as _, Operation as _, Replay, ReplicaExtent, RetainedOperation};

use super::testing::state_of;
use super::*;
use crate::{Count, EpochId, Journal, JournalRecord, ReplicaChange, StreamState};

const PARTITION: PartitionId = PartitionId(3);
/// What transfers may request between two writes while the journal is behind.
const TRANSFER_BYTES: usize = 1024 * 1024;

fn message(from: &str, id: u64, bytes: usize) -> Message {
    let from = UserId::new(from).unwrap();
    Message::new(&from, &id.to_string(), &"1".repeat(bytes), 0, false)
}

fn inbox(number: u64) -> StreamKey {
    StreamKey::Inbox(UserId::new(&format!("user{number}")).unwrap())
}

fn append(replica: &mut Replica, to: u64, bytes: usize) {
    let stream = inbox(to);
    let message = message("alice", replica.end(), bytes);
    let operation = Operation::Append {
        reactions: crate::Reactions::default(),
        key: message.key(&stream),
        stream,
        message,
        version: replica.next_version(Version::default()),
        age_ms: 0,
        count: Count::default(),
        is_restored: false,
    };
    replica.apply(replica.end(), &operation);
}

fn opened(journal: &Arc<Journal>) -> Replica {
    let mut replica = Replica::new(&Arc::default());
    replica.record(0, journal, PARTITION);
    replica.open(EpochId::numbered(1), false);
    replica
}

/// Everything that a replica has and claims.
#[derive(Debug, PartialEq)]
struct Contents {
    extent: ReplicaExtent,
    streams: Vec<StreamState>,
    rows: Vec<Row>,
    ids: Vec<(MessageKey, Offset)>,
    meta: SnapshotMeta,
}

fn state(replica: &Replica) -> Contents {
    let keys = replica.streams().changed_after(0);
    Contents {
        extent: replica.extent().clone(),
        streams: keys
            .iter()
            .filter_map(|key| state_of(replica, 0, key))
            .collect(),
        rows: replica.rows().after(None).collect(),
        ids: replica.ids().first(usize::MAX, |_| true),
        meta: replica.snapshot_meta(),
    }
}

fn restore(records: impl IntoIterator<Item = JournalRecord>) -> Option<Replica> {
    let mut replay = Replay::new(&Arc::new(Journal::new(DiskSync::Auto)), &Arc::default(), 0);
    records.into_iter().for_each(|record| replay.apply(record));
    replay.finish().remove(&PARTITION)?.pop()
}

fn admits(journal: &Journal, message: &Message) -> bool {
    journal.admits(message.from(), message.size())
}

fn checkpoint(
    journal: &Journal,
    replica: &Replica,
    now: Millis,
    part_bytes: usize,
) -> Vec<JournalRecord> {
    let replicas = [replica].into_iter();
    ringpost_replication::checkpoint(journal, PARTITION, replicas, now, 0, part_bytes)
}

/// Returns the approximate size of a change, in bytes.
fn size_of_change(change: &ReplicaChange) -> usize {
    let content = match change {
        ReplicaChange::Apply { operation, .. } => operation.size(),
        ReplicaChange::Retained(all) => all.iter().map(|retained| retained.operation.size()).sum(),
        ReplicaChange::Add { chunk, .. } | ReplicaChange::Part { chunk, .. } => chunk.size(),
        ReplicaChange::Head(extent) => size_of_val(&*extent.history.0),
        ReplicaChange::Begin | ReplicaChange::End => 0,
    };
    size_of::<ReplicaChange>() + content
}

fn fill(replica: &mut Replica, until: impl Fn() -> bool) {
    while !until() {
        append(replica, 0, 60_000);
    }
}

#[test]
fn slow_writer_throttles_only_the_flooding_sender() {
    let journal = Arc::new(Journal::new(DiskSync::Auto));
    let mut replica = opened(&journal);
    let large = message("loud", 0, 65_536);
    let small = message("quiet", 0, 100);
    assert!((0..100).all(|_| admits(&journal, &large)));
    fill(&mut replica, || journal.is_behind());
    append(&mut replica, 0, 60_000);
    assert!(admits(&journal, &large));
    assert!(!admits(&journal, &large));
    assert!((0..50).all(|_| admits(&journal, &small)));
    journal.take(1, 0);
    assert!(journal.is_behind() && admits(&journal, &large));
    assert!(!journal.delays_transfers());

    fill(&mut replica, || journal.is_full());
    assert!(!admits(&journal, &small));
    let all = journal.take(usize::MAX, 0);
    assert_eq!((all.count, all.has_more), (journal.count(), false));
    assert!(!journal.is_behind() && admits(&journal, &large));
}

#[test]
fn transfers_get_a_quota_per_write_until_the_journal_is_full() {
    let journal = Arc::new(Journal::new(DiskSync::Auto));
    let mut replica = opened(&journal);
    journal.count_chunk(TRANSFER_BYTES);
    fill(&mut replica, || journal.delays_transfers());
    (0..10).for_each(|_| append(&mut replica, 0, 60_000));
    journal.take(1, 0);
    for _ in 0..3 {
        assert!(!journal.delays_transfers());
        journal.count_chunk(TRANSFER_BYTES);
        assert!(journal.delays_transfers());
        journal.take(1, 0);
    }
    fill(&mut replica, || journal.is_full());
    assert!(journal.delays_transfers());
}

#[test]
fn dropped_changes_never_count_as_written() {
    let journal = Arc::new(Journal::new(DiskSync::Always));
    let mut replica = opened(&journal);
    let before = journal.take(usize::MAX, 0).count;
    journal.take_changed();
    append(&mut replica, 0, 1);
    journal.suspend();
    append(&mut replica, 0, 1);
    let taken = journal.take(usize::MAX, 0);
    assert_eq!((taken.records, taken.count), (Vec::new(), before));
    assert!(journal.resume());
    assert_eq!(journal.take_changed(), [PARTITION]);

    journal.close();
    append(&mut replica, 0, 1);
    assert_eq!(journal.take(usize::MAX, 0).count, journal.count() - 1);
}

#[test]
fn checkpoint_splits_a_large_stream_and_preserves_its_memory_usage() {
    let journal = Arc::new(Journal::new(DiskSync::Auto));
    let mut replica = opened(&journal);
    (0..2000).for_each(|_| append(&mut replica, 0, 100));
    replica.commit(replica.end());
    let records = checkpoint(&journal, &replica, 5000, 4096);
    for record in &records {
        let bytes: usize = record
            .all
            .iter()
            .map(|(_, change)| size_of_change(change))
            .sum();
        assert!(bytes < 2 * 4096, "{bytes}");
    }
    let restored = restore(records).unwrap();
    assert_eq!(state(&restored), state(&replica));
    assert_eq!(restored.budget().usage(), replica.budget().usage());
    let budget = Arc::clone(&restored.budget);
    drop(restored);
    assert_eq!(budget.usage(), Budget::default().usage());
}

#[test]
fn does_not_restore_a_partially_written_replica() {
    let mut replica = opened(&Arc::new(Journal::new(DiskSync::Auto)));
    (0..20).for_each(|to| append(&mut replica, to, 60_000));
    replica.commit(replica.end());
    let journal = Arc::new(Journal::new(DiskSync::Auto));
    replica.record(100, &journal, PARTITION);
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
    assert_eq!(state(&restore(records).unwrap()), state(&replica));
}

fn retained(replica: &Replica) -> Vec<RetainedOperation<Operation>> {
    replica.retained_after(0).cloned().collect()
}

#[test]
fn replay_retains_the_same_operations_with_or_without_a_checkpoint() {
    let mut owner = opened(&Arc::new(Journal::new(DiskSync::Auto)));
    (0..3).for_each(|to| append(&mut owner, to, 1));
    for (has_gap, retained_from) in [(false, 7), (true, 3)] {
        for checkpoint_after in [None, Some(5), Some(9)] {
            let journal = Arc::new(Journal::new(DiskSync::Auto));
            let mut replica = Replica::new(&Arc::default());
            replica.record(0, &journal, PARTITION);
            if has_gap {
                replica.skip_to(owner.history(), 3);
            } else {
                replica.continue_with(0, owner.history(), &retained(&owner));
            }
            let mut records = Vec::new();
            while replica.end() < 9 {
                replica.commit(replica.end() - 1);
                append(&mut replica, 0, 1);
                if checkpoint_after == Some(replica.end()) {
                    // The checkpoint replaces all records so far.
                    journal.take(usize::MAX, 0);
                    records = checkpoint(&journal, &replica, 100, 200);
                }
            }
            records.extend(journal.take(usize::MAX, 0).records);
            let restored = restore(records).unwrap();
            assert_eq!(
                restored.retained_from(),
                retained_from,
                "{checkpoint_after:?}"
            );
            assert_eq!(
                retained(&restored),
                retained(&replica),
                "{checkpoint_after:?}"
            );
            assert_eq!(state(&restored), state(&replica), "{checkpoint_after:?}");
        }
    }
}

#[test]
fn replay_loses_a_commit_with_no_later_operation() {
    let journal = Arc::new(Journal::new(DiskSync::Auto));
    let mut replica = opened(&journal);
    append(&mut replica, 0, 1);
    replica.commit(1);
    let restored = restore(journal.take(usize::MAX, 0).records).unwrap();
    assert_eq!((replica.retained_from(), restored.retained_from()), (1, 0));
}

proptest! {
    #[test]
    fn replay_with_missing_records_restores_an_earlier_state(
        steps in prop::collection::vec((0..10_u8, 0..4_u64), 1..60),
        missing in prop::collection::vec(any::<prop::sample::Index>(), 0..3),
    ) {
        let journal = Arc::new(Journal::new(DiskSync::Auto));
        let mut replica = opened(&journal);
        let mut states = vec![state(&replica)];
        let mut parts = Vec::new();
        let mut changes = Vec::new();
        for (kind, to) in steps {
            let stream = inbox(to);
            let through = replica.end().saturating_sub(to);
            match kind {
                0 => parts = checkpoint(&journal, &replica, 100, 200),
                1 => changes.extend(journal.take(1000, 0).records),
                2 => _ = replica.apply(0, &Operation::Read { stream, through }),
                3 => {
                    let offsets = (1..=through).collect();
                    replica.apply(0, &Operation::Evict { stream, offsets });
                }
                4 => {
                    let state = Versioned::removed(replica.next_version(Version::default()));
                    replica.apply(0, &Operation::Put { stream, key: Key::Messages, state, through });
                }
                5 => _ = replica.apply(0, &Operation::Age { by_ms: 10, longest_ms: 100 }),
                _ => append(&mut replica, to, 50),
            }
            states.push(state(&replica));
        }
        changes.extend(journal.take(usize::MAX, 0).records);
        let mut records = [parts, changes].concat();
        prop_assert_eq!(state(&restore(records.clone()).unwrap()), state(&replica));
        for position in missing {
            if !records.is_empty() {
                records.remove(position.index(records.len()));
            }
        }
        if let Some(restored) = restore(records) {
            prop_assert!(states.contains(&state(&restored)), "{:?}", state(&restored));
        }
    }
}
