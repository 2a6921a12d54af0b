//! Test fixtures for the operations and events that passivate and activate rooms.

use std::sync::Arc;

use ringpost_chat::{
    Activation, Consumer, EventKind, FeedEvent, ListRow, Reported, RoomHash, RoomImage, Sequence,
    Stub, SyncState,
};

use super::*;
use crate::link::MemoryPressure;

const SEQUENCE: Sequence = Sequence {
    generation: 2,
    writes: 300,
};

fn stubs() -> Vec<Stub> {
    let stub = |byte| Stub {
        room: RoomHash([byte; 16]),
        top: 300,
    };
    vec![stub(1), stub(2)]
}

fn row() -> Row {
    Row {
        stream: room("lobby"),
        key: Key::Member(user("bob")),
        state: Versioned::removed(VERSION),
        offset: 19,
    }
}

fn event(kind: EventKind) -> Arc<FeedEvent> {
    Arc::new(FeedEvent {
        stream: room("lobby"),
        at: VERSION,
        kind,
    })
}

fn events() -> [Operation; 2] {
    let image = RoomImage {
        rows: vec![row()],
        checkpoint: vec![1, 2, 3],
        window_start: 18,
        list_rows: vec![ListRow {
            user: user("alice"),
            recency_ms: 1_732_350_000_123,
            recency_version: VERSION,
            alerting: 3,
            last_offset: 20,
            summary: vec![4, 5],
        }],
    };
    let saved = event(EventKind::Saved(Arc::new(image)));
    let removed = event(EventKind::Member {
        user: user("bob"),
        permissions: None,
        version: VERSION,
    });
    let for_both = Reported {
        for_archive: Some(event(EventKind::Rows([row()].into()))),
        ..Reported::new(Operation::Barrier, removed, vec![Consumer::Webhook])
    };
    let for_archive = Reported::new(Operation::Barrier, saved, vec![Consumer::Archive]);
    [for_both.into(), for_archive.into()]
}

fn operations() -> Vec<Operation> {
    let activation = Activation {
        room: room("lobby"),
        rows: vec![(row().key, row().state)],
        entries: vec![Entry::new(18, 1500, message(), VERSION, false)],
        unix_ms: 2000,
        low_watermark: 17,
        complete_after: 15,
        has_dropped: true,
        members_changed: Some(19),
    };
    let mut all = vec![
        Operation::Sync {
            sequence: SEQUENCE,
            stubs: stubs(),
        },
        Operation::Unsync,
        Operation::Archived {
            stream: room("lobby"),
            offsets: vec![3, 300],
            sequence: SEQUENCE,
        },
        Operation::Passivate {
            room: room("lobby"),
            top: 20,
        },
        Operation::Unindex {
            inbox: inbox("bob"),
            room: RoomName::new("lobby").unwrap(),
            archived: (PartitionId(7), SEQUENCE),
        },
        Operation::Activate(Arc::new(activation)),
    ];
    all.extend(events());
    all
}

pub fn requests() -> Vec<(&'static str, Request)> {
    let partition = PartitionId(300);
    let append = ReplicaMessage::Append {
        attempt: 2,
        before: 300,
        committed: 300,
        operations: operations(),
    };
    let meta = SnapshotMeta {
        stubs: stubs(),
        sync: SyncState {
            sequence: SEQUENCE,
            synced_at: 9,
            unsynced_at: 8,
        },
        ..meta()
    };
    let snapshot = |meta| {
        ReplicaMessage::Snapshot(Some(Box::new(SnapshotChunk {
            content: Chunk {
                meta: Some(meta),
                ..Chunk::default()
            },
            end: 301,
            ..SnapshotChunk::default()
        })))
    };
    let unindexed = SnapshotMeta {
        unindexed: vec![(PartitionId(7), SEQUENCE)],
        ..super::meta()
    };
    vec![
        (
            "unindexed",
            Request::Replica(partition, snapshot(unindexed).into()),
        ),
        ("archive", Request::Replica(partition, append.into())),
        (
            "archive",
            Request::Replica(partition, snapshot(meta).into()),
        ),
        ("memory pressure", Request::call(MemoryPressure(40))),
    ]
}
