use ringpost_common::config::WebhookEvent;
use ringpost_common::id::{RoomName, UserId};

use super::testing::{duplicate, state_of};
use super::*;
use crate::features::{edits, history};
use crate::model::limits::ID_BYTES;
use crate::{
    Count, EpochId, EventKind, FeedEvent, FeedFilter, MessageRecord, Position, Resume, StreamHash,
};

#[test]
fn expires_the_oldest_low_watermarks_when_over_the_limit() {
    let mut replica = Replica::new(&Arc::default());
    let meta = SnapshotMeta {
        low_watermarks: (1..=10)
            .map(|offset| (StreamHash(offset), offset))
            .collect(),
        ..SnapshotMeta::default()
    };
    replica.local_state_mut().streams.add_low_watermarks(&meta);
    let surplus = [10, 8, 0].map(|max| replica.streams().surplus_low_watermarks(max));
    assert_eq!(surplus, [None, Some(6), Some(10)]);
}

fn room(name: &str) -> StreamKey {
    StreamKey::Room(RoomName::new(name).unwrap())
}

fn message(id: &str) -> Message {
    Message::new(&UserId::new("alice").unwrap(), id, "1", 0, false)
}

/// Returns a replica with two messages in room `a`, at offsets 1 and 2.
fn replica() -> Replica {
    let mut replica = Replica::new(&Arc::default());
    replica.open(EpochId::numbered(1), false);
    append(&mut replica, "1");
    append(&mut replica, "2");
    replica
}

fn appending(message: Message) -> Operation {
    Operation::Append {
        reactions: crate::Reactions::default(),
        stream: room("a"),
        key: message.key(&room("a")),
        message,
        version: Version(1),
        age_ms: 0,
        count: Count::default(),
        is_restored: false,
    }
}

fn append(replica: &mut Replica, id: &str) -> Offset {
    replica.apply(0, &appending(message(id)))
}

fn remove(replica: &mut Replica, through: Offset) {
    let operation = Operation::Drop {
        stream: room("a"),
        through,
    };
    replica.apply(0, &operation);
}

#[test]
fn empty_stream_keeps_its_low_watermark_until_the_default_replaces_it() {
    let mut replica = replica();
    remove(&mut replica, 2);
    assert!(replica.stream(&room("a")).is_none());
    let low_watermarks = |replica: &Replica| {
        [
            replica.streams().low_watermark(&room("a")),
            replica.streams().low_watermark(&room("b")),
        ]
    };
    assert_eq!(low_watermarks(&replica), [2, 0]);
    replica.apply(0, &Operation::ExpireLowWatermarks(1));
    assert_eq!(low_watermarks(&replica), [2, 1]);
    replica.apply(0, &Operation::ExpireLowWatermarks(3));
    assert_eq!(low_watermarks(&replica), [3, 3]);
    append(&mut replica, "3");
    assert_eq!(low_watermarks(&replica), [3, 3]);
}

#[test]
fn knows_its_senders_and_forgets_those_who_have_nothing_left() {
    let mut replica = replica();
    let user = |number: usize| UserId::new(&format!("u{number}")).unwrap();
    for number in 0..1000 {
        let message = Message::new(&user(number), "m", "1", 0, false);
        let offsets = vec![replica.apply(0, &appending(message))];
        assert!(replica.may_have_sent(&user(number)));
        let stream = room("a");
        replica.apply(0, &Operation::Evict { stream, offsets });
    }
    for replica in [&replica, &duplicate(&replica)] {
        assert!(replica.may_have_sent(&UserId::new("alice").unwrap()));
        let known = (0..1000).filter(|number| replica.may_have_sent(&user(*number)));
        assert!(known.count() < 100);
    }
}

#[test]
fn detects_duplicates_until_their_id_expires() {
    let mut replica = replica();
    remove(&mut replica, 2);
    let accepted =
        |replica: &Replica| ["1", "2"].map(|id| replica.ids().get(&message(id).key(&room("a"))));
    assert_eq!(accepted(&replica), [Some(1), Some(2)]);
    replica.apply(0, &Operation::ExpireIds(1));
    assert_eq!(accepted(&replica), [None, Some(2)]);
}

#[test]
fn resume_reports_missed_messages() {
    let mut replica = replica();
    let recovered = |replica: &Replica, from| {
        let resumed = history::resume(replica, &room("a"), from, replica.end(), false);
        resumed.recovered
    };
    let start = Resume::After(Position::START);
    let after = [0, 1, 2].map(|offset| Resume::After(replica.history().position(offset)));
    let all = |replica: &Replica| after.map(|from| recovered(replica, from));
    assert_eq!(recovered(&replica, start), Some(true));
    assert_eq!(all(&replica), [Some(true); 3]);
    remove(&mut replica, 1);
    assert_eq!(recovered(&replica, start), Some(false));
    assert_eq!(all(&replica), [Some(false), Some(true), Some(true)]);
    remove(&mut replica, 2);
    assert_eq!(recovered(&replica, start), Some(false));
    assert_eq!(all(&replica), [Some(false), Some(false), Some(true)]);
    replica.apply(0, &Operation::ExpireLowWatermarks(2));
    assert_eq!(
        recovered(&replica, start),
        Some(true),
        "the room counts as new"
    );
    assert_eq!(recovered(&replica, Resume::Unknown), Some(false));
    replica.open(EpochId::numbered(2), true);
    assert_eq!(all(&replica), [Some(false); 3], "messages may be lost");
}

#[test]
fn replicas_return_all_memory_to_the_budget() {
    let budget = Arc::new(Budget::default());
    let mut replica = Replica::new(&budget);
    replica.open(EpochId::numbered(1), false);
    let user = UserId::new("alice").unwrap();
    let messages = ["1", "2", "3"].map(|id| Message::new(&user, id, "1", 0, false));
    let author = messages[0].author;
    let inbox = StreamKey::from(&user);
    for message in messages {
        let append = Operation::Append {
            reactions: crate::Reactions::default(),
            stream: inbox.clone(),
            key: message.key(&inbox),
            message,
            version: Version(1),
            age_ms: 0,
            count: Count::default(),
            is_restored: false,
        };
        replica.apply(0, &append);
    }
    let totals = || (budget.usage().total(), budget.usage_of(author).total());
    let once = totals();
    assert!(once.0 > 0 && once.1 > 0);
    let double = duplicate(&replica);
    assert_eq!(totals(), (2 * once.0, 2 * once.1));
    drop(double);
    assert_eq!(totals(), once);
    let end = replica.end();
    let drop_all = Operation::Drop {
        stream: inbox,
        through: end,
    };
    for operation in [
        drop_all,
        Operation::ExpireIds(end),
        Operation::ExpireLowWatermarks(end),
    ] {
        assert_ne!(totals().0, 0, "before {operation:?}");
        replica.apply(0, &operation);
    }
    assert_eq!(totals(), (0, 0));
}

#[test]
fn complete_replica_retains_only_uncommitted_operations() {
    let mut replica = replica();
    assert_eq!(
        (replica.retained_from(), replica.retained_after(0).count()),
        (0, 2)
    );
    replica.commit(1);
    assert_eq!(
        (replica.retained_from(), replica.retained_after(0).count()),
        (1, 1)
    );
    // The news of a commit may be ahead of the replica.
    replica.commit(9);
    append(&mut replica, "3");
    replica.commit(0);
    assert_eq!(
        (replica.retained_from(), replica.retained_after(0).count()),
        (2, 1)
    );
}

#[test]
fn incomplete_replica_retains_committed_operations_up_to_a_limit() {
    let mut temp_replica = Replica::new(&Arc::default());
    temp_replica.skip_to(replica().history(), 2);
    let body = "1".repeat(1_000_000);
    let mut retained_from = Vec::new();
    for id in ["3", "4", "5", "6", "7"] {
        let message = Message::new(&UserId::new("alice").unwrap(), id, &body, 0, false);
        let offset = temp_replica.apply(0, &appending(message));
        temp_replica.commit(offset);
        retained_from.push(temp_replica.retained_from());
    }
    assert_eq!(retained_from, [2, 2, 2, 2, 3]);
    temp_replica.fill();
    assert_eq!(temp_replica.retained_from(), temp_replica.end());
}

#[test]
fn catches_up_from_retained_operations_across_epochs() {
    let mut behind = replica();
    let mut ahead = replica();
    append(&mut ahead, "3");
    ahead.open(EpochId::numbered(2), false);
    ahead.apply(0, &Operation::SkipTo(100));
    append(&mut ahead, "4");
    ahead.open(EpochId::numbered(3), false);
    let retained: Vec<_> = ahead.retained_after(0).cloned().collect();
    behind.continue_with(0, ahead.history(), &retained[3..]);
    assert_eq!(behind.end(), 2, "the next operation is missing");
    for _ in 0..2 {
        behind.continue_with(0, ahead.history(), &retained);
        assert_eq!(behind.extent(), ahead.extent());
        assert!(
            behind
                .streams()
                .messages(&room("a"))
                .eq(ahead.streams().messages(&room("a")))
        );
    }
}

#[test]
fn delete_tombstone_expires_with_its_id_and_events_stay_redacted() {
    let filter = FeedFilter::new(&[WebhookEvent::Message], false);
    let mut owner = Replica::new(&Arc::default());
    owner.open(EpochId::numbered(1), false);
    let record = MessageRecord::new(message("1"), owner.history().position(1), Version(1));
    let event = FeedEvent {
        stream: room("a"),
        at: Version(1),
        kind: EventKind::Message(record),
    };
    let consumers = filter.consumers(&event);
    owner.apply(
        0,
        &Reported::new(appending(message("1")), event, consumers).into(),
    );
    let mut behind = duplicate(&owner);
    let entry = owner.streams().messages(&room("a")).next().unwrap();
    let delete = edits::delete_operation(entry, &room("a"), Version(2));
    let at = owner.apply(0, &delete);
    let pinned = owner.budget().usage().pinned;
    assert_eq!(owner.rows().tombstone_count(), 1);

    owner.apply(0, &Operation::ExpireIds(at));
    assert_eq!(owner.rows().tombstone_count(), 0);
    assert!(owner.budget().usage().pinned + 2 * ID_BYTES < pinned);

    behind.skip_to(owner.history(), owner.end());
    let chunk = Chunk {
        streams: state_of(&owner, 0, &room("a")).into_iter().collect(),
        feed: owner
            .feed_entries(behind.extent().complete_through, None)
            .collect(),
        meta: Some(owner.snapshot_meta()),
        ..Chunk::default()
    };
    behind.install(0, chunk);
    for replica in [&owner, &behind] {
        let records = replica.feed().events().filter_map(|event| event.record());
        let bodies: Vec<_> = records.map(|record| record.message.body()).collect();
        assert_eq!((bodies, replica.ids().iter().count()), (vec!["null"], 0));
    }
}

/// One replica can receive an event that is already partly redacted, while another has the original.
#[test]
fn redacting_an_events_cause_and_its_text_commute() {
    let mut record = MessageRecord::new(message("1"), Position::START, Version(1));
    record.cause = Some(message("reaction"));
    let event = FeedEvent {
        stream: room("a"),
        at: Version(2),
        kind: EventKind::Changed(record),
    };
    let without_cause = event.with_record(MessageRecord::remove_cause);
    assert_eq!(without_cause.without_text(), event.without_text());
}
