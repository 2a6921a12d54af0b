//! Round-trips every kind of file, change and operation through the disk.
//!
//! A replica reaches the disk in two forms: as a snapshot in a *checkpoint* file, and as individual
//! changes in a *journal* file. The test builds three replicas (one checkpointed, one journaled,
//! and one filled from a [`Chunk`] of another replica's state), reads the directory back as startup
//! recovery does, and compares the result with the replicas in memory.

use std::sync::Arc;

use ringpost_chat::{
    Chunk, Count, EpochId, Journal, Key, Message, Operation, Replica, TableKey, Value, Version,
    Versioned,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::config::DiskSync;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_replication::Replay;

use super::node::{Node, TempDir, header};
use crate::recovery;

/// The node's clock reading for all changes.
const NOW: u64 = 1000;

/// Creates an empty replica in epoch `round + 1` that records its changes in `journal`.
fn new_replica(journal: &Arc<Journal>, partition: u16, round: u32) -> Replica {
    let mut log = Replica::new(&Arc::default());
    log.record(NOW, journal, PartitionId(partition));
    log.open(EpochId::numbered(round + 1), round > 0);
    log
}

/// Returns operations that cover most kinds of operation, key and value.
fn operations() -> Vec<Operation> {
    let alice = UserId::new("alice").unwrap();
    let inbox = || StreamKey::from(&alice);
    let room = || StreamKey::Room(RoomName::new("lobby").unwrap());
    let append = |stream: StreamKey, number: u64| {
        let id = format!("m{number}");
        let body = format!("\"text {number}\"");
        let mut message = Message::new(&alice, &id, &body, 5 * number, number == 3);
        if number == 4 {
            message.set_from_backend();
        }
        Operation::Append {
            reactions: ringpost_chat::Reactions::default(),
            key: message.key(&stream),
            stream,
            message,
            version: Version(10 * number),
            age_ms: 0,
            count: Count::default(),
            is_restored: number == 4,
        }
    };
    let put = |key, value| Operation::Put {
        stream: room(),
        key,
        state: Versioned {
            version: Version(55),
            value,
        },
        through: 6,
    };
    let mut all: Vec<_> = (1..=4).map(|number| append(inbox(), number)).collect();
    all.extend([
        append(room(), 5),
        put(Key::Messages, Value::Removed),
        put(Key::MessagesFrom(alice.clone()), Value::Removed),
        put(Key::Sent, Value::Removed),
        put(Key::Restore(9), Value::Encoded([9].into())),
        put(
            Key::Table(TableKey::new("numbers", "nine")),
            Value::Encoded([9].into()),
        ),
        Operation::Read {
            stream: inbox(),
            through: 3,
        },
        Operation::Drop {
            stream: inbox(),
            through: 1,
        },
        Operation::Evict {
            stream: inbox(),
            offsets: vec![2],
        },
        Operation::ExpireIds(1),
        Operation::ExpireLowWatermarks(2),
        Operation::ExpireTombstones(6),
        Operation::ExpireEpochs(1),
        Operation::Age {
            by_ms: 60_000,
            longest_ms: 600_000,
        },
        Operation::Barrier,
    ]);
    all
}

/// Populates a directory with every kind of file and change, and returns the running node.
fn populate_directory(directory: &TempDir) -> Node {
    let mut node = Node::start(directory);
    let journal = Arc::clone(&node.replicas.journal);
    // The first replica ends up in a checkpoint, and the second stays in the journal.
    for partition in [1, 2] {
        let mut log = new_replica(&journal, partition, 0);
        for operation in operations() {
            log.apply(NOW, &operation);
        }
        node.replicas.all.insert(PartitionId(partition), log);
        if partition == 1 {
            node.compact();
        }
    }
    // A replica with a gap receives a chunk, and the former replica is dropped.
    let owner = &node.replicas.all[&PartitionId(1)];
    let former = new_replica(&journal, 3, 4);
    let mut replica = Replica::new(&Arc::default());
    replica.record(NOW, &journal, PartitionId(3));
    replica.skip_to(owner.history(), owner.end());
    replica.install(NOW, to_chunk(owner));
    drop(former);
    node.replicas.all.insert(PartitionId(3), replica);
    node.settle();
    node
}

/// Returns a replica's entire content as one chunk.
fn to_chunk(log: &Replica) -> Chunk {
    let keys = log.streams().changed_after(0);
    let end = log.end();
    let state_of = |key| {
        let entries = log.streams().messages(key).cloned().collect();
        log.streams().part_of(NOW, end, key, 0, end, entries)
    };
    Chunk {
        streams: keys.iter().map(state_of).collect(),
        rows: log.rows().after(None).collect(),
        feed: log.feed_entries(0, None).collect(),
        ids: log.ids().first(usize::MAX, |_| true),
        meta: Some(log.snapshot_meta()),
    }
}

#[test]
fn round_trips_a_data_directory() {
    let directory = TempDir::new();
    let expected = populate_directory(&directory).replicas.all;
    let mut replay = Replay::new(&Arc::new(Journal::new(DiskSync::Auto)), &Arc::default(), 0);
    let found = recovery::read(&directory.0, &header(), None, &mut replay).unwrap();
    // The two files are the checkpoint for partition 1 and the journal.
    assert_eq!((found.damaged, found.files.len()), (Vec::new(), 2));
    assert!(!replay.needs_checkpoints());
    let recovered = replay.finish();
    assert!(recovered.keys().eq(expected.keys()));
    let state = |log: &Replica| {
        let retained: Vec<_> = log.retained_after(0).cloned().collect();
        (log.extent().clone(), retained, to_chunk(log))
    };
    for (partition, replicas) in &recovered {
        let states: Vec<_> = replicas.iter().map(state).collect();
        assert_eq!(states, [state(&expected[partition])], "{partition:?}");
        let entries = replicas[0]
            .streams()
            .iter()
            .flat_map(|(_, stream)| stream.after(0));
        let bodies: Vec<_> = entries.map(|entry| entry.message.body()).collect();
        // `operations` drops message 1, evicts message 2, and removes message 5 from the room.
        assert_eq!(bodies, ["\"text 3\"", "\"text 4\""]);
    }
}
