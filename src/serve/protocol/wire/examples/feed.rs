//! Test fixtures for the event feed and the archive.

use ringpost_chat::{
    Consumer, EventKind, FeedEntry, FeedEvent, FeedTrim, Gap, MessageRecord, Reported, UnreadCount,
};

use super::*;
use crate::client::Messages;

fn record() -> MessageRecord {
    MessageRecord {
        reactions: super::reactions(),
        cause: Some(super::reaction()),
        message: message(),
        position: position(18),
        version: VERSION,
        revision: Version(5),
        ended: 19,
        count: Count {
            number: 7,
            sender: ringpost_chat::Sender::CaughtUp,
        },
        is_in_conversation: true,
    }
}

fn event(kind: EventKind) -> FeedEvent {
    FeedEvent {
        stream: room("lobby"),
        at: VERSION,
        kind,
    }
}

fn append() -> Operation {
    Operation::Append {
        reactions: ringpost_chat::Reactions::default(),
        stream: room("lobby"),
        key: MessageKey([1; 16]),
        message: message(),
        version: VERSION,
        age_ms: 0,
        is_restored: false,
        count: Count::default(),
    }
}

fn operations() -> Vec<Operation> {
    let settle = Operation::Settle {
        consumer: Consumer::Archive,
        stream: room("lobby"),
        offsets: vec![3, 300],
    };
    let gap = Gap {
        count: 1,
        until: VERSION,
        has_other_streams: true,
        message: Some(MessageName::new("alice", "m1")),
    };
    let member = |permissions| EventKind::Member {
        user: user("bob"),
        permissions,
        version: VERSION,
    };
    let notified = Operation::Notified(inbox("bob"));
    let count = |name| UnreadCount {
        is_mentioned: true,
        user: user(name),
        count: 3,
    };
    let unread = EventKind::Unread {
        users: ["bob", "cy"].map(count).into(),
        record: record(),
    };
    let alone = [
        EventKind::Message(record()),
        EventKind::Changed(record()),
        EventKind::Reacted(MessageRecord::new(super::reaction(), position(19), VERSION)),
        member(None),
        member(Some(Permissions::ReadWrite)),
        EventKind::Read {
            user: user("bob"),
            position: position(18),
        },
        EventKind::Removed {
            key: Key::Sent,
            version: VERSION,
        },
    ];
    let joined = [
        (append(), EventKind::Message(record())),
        (notified, unread),
        (settle.clone(), EventKind::Gap(gap)),
    ];
    let all = joined
        .into_iter()
        .chain(alone.map(|event| (Operation::Barrier, event)));
    let reported =
        all.map(|(operation, kind)| Reported::new(operation, event(kind), Consumer::ALL.into()));
    let load = Operation::Load {
        stream: room("lobby"),
        record: Box::new(record()),
    };
    reported
        .map(Operation::from)
        .chain([settle, load])
        .collect()
}

pub fn requests() -> Vec<(&'static str, Request)> {
    let partition = PartitionId(300);
    let consumer = Consumer::Webhook;
    let mut state = StreamState {
        notice: 17,
        ..stream()
    };
    state.entries[0].set_loaded_from(position(3));
    let content = Chunk {
        streams: vec![state],
        rows: Vec::new(),
        ids: Vec::new(),
        feed: vec![FeedEntry {
            consumer,
            offset: 18,
            event: event(EventKind::Message(record())).into(),
        }],
        meta: Some(SnapshotMeta {
            feed: [vec![18], vec![3, 18]],
            ..meta()
        }),
    };
    let snapshot = ReplicaMessage::Snapshot(Some(Box::new(SnapshotChunk {
        content,
        end: 301,
        ..SnapshotChunk::default()
    })));
    let append = ReplicaMessage::Append {
        attempt: 2,
        before: 300,
        committed: 300,
        operations: [operations(), vec![Operation::SkipTo(1 << 48)]].concat(),
    };
    let trim = FeedTrim {
        partition,
        consumer,
        through: position(20),
        offsets: vec![3, 20],
    };
    vec![
        ("feed", Request::Replica(partition, append.into())),
        ("feed", Request::Replica(partition, snapshot.into())),
        ("trim feed", Request::call(TrimFeed(trim))),
    ]
}

/// Returns the content of a reply to `ReadHistory` that comes from the archive.
pub fn page() -> ReplyBody {
    ReplyBody::Call(Payload::new(Messages {
        messages: vec![StoredMessage {
            position: position(300),
            message: message(),
        }],
        position: position(17),
        top: position(20),
        recovered: Some(false),
        more: true,
        newer: true,
        truncated: false,
    }))
}
