//! Each kind of file, change and operation comes back from the disk as it was written.

use std::sync::Arc;

use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_chat::{
    Chunk, Count, EpochId, Journal, Key, Message, Operation, PartitionLog, Replay, Value, Version,
    Versioned,
};
use ringpost_cluster::ring::PartitionId;

use super::node::{Node, Scratch, header};
use crate::storage::recovery;

/// The time of the changes on the node's clock.
const NOW: u64 = 1000;

fn new_copy(journal: &Arc<Journal>, partition: u16, round: u32) -> PartitionLog {
    let mut copy = PartitionLog::new(&Arc::default());
    copy.record(NOW, journal, PartitionId(partition));
    copy.open(EpochId::numbered(round + 1), round > 0);
    copy
}

/// Returns most kinds of operation, key and value.
fn operations() -> Vec<Operation> {
    let alice = UserId::new("alice").unwrap();
    let inbox = || StreamKey::from(&alice);
    let room = || StreamKey::Room(RoomName::new("lobby").unwrap());
    let append = |stream: StreamKey, number: u64| {
        let (id, body) = (format!("m{number}"), format!("\"text {number}\""));
        let mut message = Message::new(&alice, &id, &body, 5 * number, number == 3);
        if number == 4 {
            message.mark_of_backend();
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
        put(Key::Named("number".into()), Value::Number(9)),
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
        Operation::ForgetIds(1),
        Operation::ForgetLowWatermarks(2),
        Operation::ForgetMarks(6),
        Operation::ForgetEpochs(1),
        Operation::Age {
            by_ms: 60_000,
            longest_ms: 600_000,
        },
        Operation::Barrier,
    ]);
    all
}

/// Writes a directory with every kind of file and change, and returns the node, which still runs.
fn write(directory: &Scratch) -> Node {
    let mut node = Node::start(directory);
    let journal = Arc::clone(&node.copies.journal);
    // The first copy gets into a checkpoint, and the second one stays in the journal.
    for partition in [1, 2] {
        let mut copy = new_copy(&journal, partition, 0);
        for operation in operations() {
            copy.apply(NOW, &operation);
        }
        node.copies.all.insert(PartitionId(partition), copy);
        if partition == 1 {
            node.compact();
        }
    }
    // A replica with a gap gets a chunk, and its earlier copy ends.
    let owner = &node.copies.all[&PartitionId(1)];
    let earlier = new_copy(&journal, 3, 4);
    let mut replica = PartitionLog::new(&Arc::default());
    replica.record(NOW, &journal, PartitionId(3));
    replica.skip_to(owner.history(), owner.end());
    replica.add(NOW, content(owner));
    drop(earlier);
    node.copies.all.insert(PartitionId(3), replica);
    node.settle();
    node
}

fn content(copy: &PartitionLog) -> Chunk {
    let keys = copy.changed_after(0);
    Chunk {
        streams: keys
            .iter()
            .filter_map(|key| copy.state_of(NOW, key))
            .collect(),
        keyed: copy.keyed_entries(None).collect(),
        feed: copy.feed_entries(0, None).collect(),
        ids: copy.first_ids(usize::MAX, |_| true),
        meta: Some(copy.snapshot_meta()),
    }
}

#[test]
fn a_data_directory_is_read_as_it_was_written() {
    let directory = Scratch::new();
    let expected = write(&directory).copies.all;
    let mut replay = Replay::new(&Arc::default(), &Arc::default(), 0);
    let found = recovery::read(&directory.0, &header(), &mut replay).unwrap();
    assert_eq!((found.damaged, found.files.len()), (Vec::new(), 2));
    assert!(!replay.needs_checkpoints());
    let read = replay.end();
    assert!(read.keys().eq(expected.keys()));
    let state = |copy: &PartitionLog| {
        let kept: Vec<_> = copy.kept_after(0).cloned().collect();
        (copy.extent.clone(), kept, content(copy))
    };
    for (partition, copies) in &read {
        let states: Vec<_> = copies.iter().map(state).collect();
        assert_eq!(states, [state(&expected[partition])], "{partition:?}");
        let entries = copies[0].streams().flat_map(|(_, stream)| stream.after(0));
        let bodies: Vec<_> = entries.map(|entry| entry.message.body()).collect();
        assert_eq!(bodies, ["\"text 3\"", "\"text 4\""]);
    }
}
