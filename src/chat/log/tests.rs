use ringpost_base::config::WebhookEvent;
use ringpost_base::id::{RoomName, UserId};

use super::*;
use crate::history::Position;
use crate::message::Message;
use crate::resume::Resume;
use crate::{Count, FeedFilter};

#[test]
fn the_oldest_low_watermarks_are_forgotten_if_there_are_too_many() {
    let mut copy = PartitionLog::new(&Arc::default());
    (1..=10)
        .for_each(|low_watermark| copy.set_low_watermark(StreamHash(low_watermark), low_watermark));
    let surplus = [10, 8, 0].map(|max| copy.surplus_low_watermarks(max));
    assert_eq!(surplus, [None, Some(6), Some(10)]);
}

fn room(name: &str) -> StreamKey {
    StreamKey::Room(RoomName::new(name).unwrap())
}

fn message(id: &str) -> Message {
    Message::new(&UserId::new("alice").unwrap(), id, "1", 0, false)
}

/// Returns a copy with two messages in room `a`, at offsets 1 and 2.
fn copy() -> PartitionLog {
    let mut copy = PartitionLog::new(&Arc::default());
    copy.open(EpochId::numbered(1), false);
    append(&mut copy, "1");
    append(&mut copy, "2");
    copy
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

fn append(copy: &mut PartitionLog, id: &str) -> Offset {
    copy.apply(0, &appending(message(id)))
}

fn remove(copy: &mut PartitionLog, through: Offset) {
    let operation = Operation::Drop {
        stream: room("a"),
        through,
    };
    copy.apply(0, &operation);
}

#[test]
fn an_empty_stream_keeps_its_low_watermark_until_a_common_one_replaces_it() {
    let mut copy = copy();
    remove(&mut copy, 2);
    assert!(copy.stream(&room("a")).is_none());
    let low_watermarks = |copy: &PartitionLog| {
        [
            copy.low_watermark(&room("a")),
            copy.low_watermark(&room("b")),
        ]
    };
    assert_eq!(low_watermarks(&copy), [2, 0]);
    copy.apply(0, &Operation::ForgetLowWatermarks(1));
    assert_eq!(low_watermarks(&copy), [2, 1]);
    copy.apply(0, &Operation::ForgetLowWatermarks(3));
    assert_eq!(low_watermarks(&copy), [3, 3]);
    append(&mut copy, "3");
    assert_eq!(low_watermarks(&copy), [3, 3]);
}

#[test]
fn a_repeat_is_recognised_until_its_id_is_forgotten() {
    let mut copy = copy();
    remove(&mut copy, 2);
    let accepted =
        |copy: &PartitionLog| ["1", "2"].map(|id| copy.accepted(&message(id).key(&room("a"))));
    assert_eq!(accepted(&copy), [Some(1), Some(2)]);
    copy.apply(0, &Operation::ForgetIds(1));
    assert_eq!(accepted(&copy), [None, Some(2)]);
}

#[test]
fn a_reader_learns_whether_messages_after_its_position_are_missing() {
    let mut copy = copy();
    let recovered = |copy: &PartitionLog, from| {
        let resumed = copy.resume(&room("a"), from, copy.end(), false);
        resumed.recovered
    };
    let start = Resume::After(Position::START);
    let after = [0, 1, 2].map(|offset| Resume::After(copy.history().position(offset)));
    let all = |copy: &PartitionLog| after.map(|from| recovered(copy, from));
    assert_eq!(recovered(&copy, start), Some(true));
    assert_eq!(all(&copy), [Some(true); 3]);
    remove(&mut copy, 1);
    assert_eq!(recovered(&copy, start), Some(false));
    assert_eq!(all(&copy), [Some(false), Some(true), Some(true)]);
    remove(&mut copy, 2);
    assert_eq!(recovered(&copy, start), Some(false));
    assert_eq!(all(&copy), [Some(false), Some(false), Some(true)]);
    copy.apply(0, &Operation::ForgetLowWatermarks(2));
    assert_eq!(
        recovered(&copy, start),
        Some(true),
        "the room counts as new"
    );
    assert_eq!(recovered(&copy, Resume::Unknown), Some(false));
    copy.open(EpochId::numbered(2), true);
    assert_eq!(all(&copy), [Some(false); 3], "messages may be lost");
}

#[test]
fn copies_return_all_memory_to_the_budget() {
    let budget = Arc::new(Budget::default());
    let mut copy = PartitionLog::new(&budget);
    copy.open(EpochId::numbered(1), false);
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
        copy.apply(0, &append);
    }
    let taken = || (budget.usage().total(), budget.usage_of(author).total());
    let once = taken();
    assert!(once.0 > 0 && once.1 > 0);
    let double = copy.duplicate();
    assert_eq!(taken(), (2 * once.0, 2 * once.1));
    drop(double);
    assert_eq!(taken(), once);
    let end = copy.end();
    let drop_all = Operation::Drop {
        stream: inbox,
        through: end,
    };
    for operation in [
        drop_all,
        Operation::ForgetIds(end),
        Operation::ForgetLowWatermarks(end),
    ] {
        assert_ne!(taken().0, 0, "before {operation:?}");
        copy.apply(0, &operation);
    }
    assert_eq!(taken(), (0, 0));
}

#[test]
fn a_whole_copy_keeps_only_the_operations_that_it_does_not_know_to_be_committed() {
    let mut copy = copy();
    assert_eq!((copy.kept_from(), copy.kept_after(0).count()), (0, 2));
    copy.commit(1);
    assert_eq!((copy.kept_from(), copy.kept_after(0).count()), (1, 1));
    // The news of a commit may be ahead of the copy.
    copy.commit(9);
    append(&mut copy, "3");
    copy.commit(0);
    assert_eq!((copy.kept_from(), copy.kept_after(0).count()), (2, 1));
}

#[test]
fn a_copy_with_a_gap_keeps_committed_operations_up_to_a_limit_and_until_it_is_whole() {
    let mut temp_replica = PartitionLog::new(&Arc::default());
    temp_replica.skip_to(copy().history(), 2);
    let body = "1".repeat(1_000_000);
    let mut kept_from = Vec::new();
    for id in ["3", "4", "5", "6", "7"] {
        let message = Message::new(&UserId::new("alice").unwrap(), id, &body, 0, false);
        let offset = temp_replica.apply(0, &appending(message));
        temp_replica.commit(offset);
        kept_from.push(temp_replica.kept_from());
    }
    assert_eq!(kept_from, [2, 2, 2, 2, 3]);
    temp_replica.fill();
    assert_eq!(temp_replica.kept_from(), temp_replica.end());
}

#[test]
fn a_copy_continues_with_the_kept_operations_of_another_one_each_in_its_epoch() {
    let (mut behind, mut ahead) = (copy(), copy());
    append(&mut ahead, "3");
    ahead.open(EpochId::numbered(2), false);
    ahead.apply(0, &Operation::SkipTo(100));
    append(&mut ahead, "4");
    ahead.open(EpochId::numbered(3), false);
    let kept: Vec<_> = ahead.kept_after(0).cloned().collect();
    behind.continue_with(0, ahead.history(), &kept[3..]);
    assert_eq!(behind.end(), 2, "the next operation is missing");
    for _ in 0..2 {
        behind.continue_with(0, ahead.history(), &kept);
        assert_eq!(behind.extent, ahead.extent);
        assert!(behind.messages(&room("a")).eq(ahead.messages(&room("a"))));
    }
}

#[test]
fn the_mark_of_a_delete_goes_with_its_id_and_no_copy_keeps_the_text_in_an_event() {
    let filter = FeedFilter::new(&[WebhookEvent::Message], false);
    let mut owner = PartitionLog::new(&Arc::default());
    owner.open(EpochId::numbered(1), false);
    let reported = owner.reported_operation(&appending(message("1")), filter, Version(1));
    owner.apply(0, &reported.unwrap());
    let mut behind = owner.duplicate();
    let entry = owner.messages(&room("a")).next().unwrap();
    let delete = entry.delete_operation(&room("a"), Version(2));
    let at = owner.apply(0, &delete);
    let promised = owner.budget.usage().promised;
    assert_eq!(owner.marks(), 1);

    owner.apply(0, &Operation::ForgetIds(at));
    assert_eq!(owner.marks(), 0);
    assert!(owner.budget.usage().promised + 2 * ID_BYTES < promised);

    behind.skip_to(owner.history(), owner.end());
    let chunk = Chunk {
        streams: owner.state_of(0, &room("a")).into_iter().collect(),
        feed: owner.feed_entries(behind.extent.whole, None).collect(),
        meta: Some(owner.snapshot_meta()),
        ..Chunk::default()
    };
    behind.add(0, chunk);
    for copy in [&owner, &behind] {
        let records = copy.feed.events().filter_map(|event| event.record());
        let bodies: Vec<_> = records.map(|record| record.message.body()).collect();
        assert_eq!((bodies, copy.ids.len()), (vec!["null"], 0));
    }
}
