use ringpost_common::id::UserId;

use super::*;
use crate::model::limits::PERIODS;

const LIMITS: StreamLimits = StreamLimits {
    unread_max: 100,
    unread_bytes_max: 1 << 20,
    read_max: 2,
    read_bytes_max: 1 << 20,
    age_max_ms: 1000,
    ids_max: 200,
    when_full: WhenFull::Reject,
};
const QUOTAS: Quotas = Quotas {
    node_percent: 100,
    inbox_percent: 30,
};

fn message_from(from: &str) -> Message {
    let mut message = Message::new(&UserId::new(from).unwrap(), "m", "1", 0, false);
    if from == "backend" {
        message.set_from_backend();
    }
    message
}

/// Appends a message whose time equals its offset.
fn append_to(stream: &mut Stream, from: &str) -> Offset {
    let offset = stream.entries.back().map_or(0, |entry| entry.offset) + 1;
    let message = message_from(from);
    let entry = Entry::new(offset, offset, message, Version(1), false);
    stream.append(entry);
    offset
}

/// Appends messages from this sender until the stream rejects one. Returns their number and the
/// rejection.
fn fill(stream: &mut Stream, from: &str) -> (usize, Outcome) {
    let mut count = 0;
    loop {
        if let Err(full) = stream.admit(&message_from(from), false, &LIMITS, QUOTAS) {
            return (count, full);
        }
        append_to(stream, from);
        count += 1;
    }
}

fn offsets<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Vec<Offset> {
    entries.into_iter().map(|entry| entry.offset).collect()
}

#[test]
fn users_have_an_inbox_quota_but_backends_do_not() {
    let mut stream = Stream::new(None, 0);
    for user in ["alice", "bob", "carol"] {
        assert_eq!(fill(&mut stream, user), (30, Outcome::OverInboxQuota));
    }
    assert_eq!(fill(&mut stream, "dave"), (10, Outcome::InboxFull));
    assert_eq!(fill(&mut stream, "backend"), (100, Outcome::InboxFull));
    let room_outcome = stream.admit(&message_from("dave"), true, &LIMITS, QUOTAS);
    assert_eq!(room_outcome, Err(Outcome::Busy));
}

#[test]
fn id_limit_bounds_messages_that_are_read_immediately() {
    let mut stream = Stream::new(None, 0);
    let admit = |stream: &Stream| stream.admit(&message_from("backend"), false, &LIMITS, QUOTAS);
    for _ in 0..LIMITS.ids_max {
        assert_eq!(admit(&stream), Ok(Vec::new()));
        let offset = append_to(&mut stream, "backend");
        stream.mark_read(offset);
    }
    assert_eq!(admit(&stream), Err(Outcome::InboxFull));
    let recent = stream.recent.as_mut().unwrap();
    (0..PERIODS).for_each(|_| recent.next_period());
    assert_eq!(admit(&stream), Ok(Vec::new()));
}

#[test]
fn displaces_own_messages_at_quota_and_otherwise_the_oldest_of_the_same_origin() {
    let mut stream = Stream::new(None, 0);
    for from in ["backend", "alice", "bob", "carol", "dave"] {
        fill(&mut stream, from);
    }
    let limits = StreamLimits {
        when_full: WhenFull::DropOldest,
        ..LIMITS
    };
    let displaced = |from| stream.admit(&message_from(from), false, &limits, QUOTAS);
    assert_eq!(displaced("backend"), Ok(vec![1]));
    assert_eq!(displaced("dave"), Ok(vec![101]), "below the quota");
    assert_eq!(displaced("bob"), Ok(vec![131]), "at the quota");
}

#[test]
fn removes_surplus_read_messages_and_expired_messages() {
    let mut stream = Stream::new(None, 0);
    (0..5).for_each(|_| _ = append_to(&mut stream, "alice"));
    assert!(!stream.has_surplus(&LIMITS));
    assert_eq!(stream.mark_read(4), 4);
    assert!(stream.has_surplus(&LIMITS));
    assert_eq!(stream.surplus(&LIMITS, 30, Offset::MAX, None), [1, 2]);
    assert_eq!(offsets(&stream.remove(2, |_| true)), [1, 2]);
    assert_eq!(
        (stream.has_surplus(&LIMITS), stream.low_watermark),
        (false, 2)
    );
    let inbox = StreamKey::Inbox(UserId::new("bob").unwrap());
    assert_eq!(stream.expired(&inbox, 1002, &LIMITS), None);
    assert_eq!(stream.expired(&inbox, 1005, &LIMITS), Some(5));
    // Without a maximum age, only the acknowledged messages expire, and only after a day.
    let unlimited = LIMITS.keeping_all();
    let last_read = stream.through(stream.read).next_back().map(|it| it.offset);
    assert!(last_read.is_some() && stream.unread().messages > 0);
    assert_eq!(stream.expired(&inbox, 86_000_000, &unlimited), None);
    assert_eq!(stream.expired(&inbox, 1 << 50, &unlimited), last_read);
}

#[test]
fn trims_users_over_quota_first_then_the_oldest_messages() {
    let limits = StreamLimits {
        read_max: 100,
        ..LIMITS
    };
    let surplus = |senders: &[(&str, usize)]| {
        let mut stream = Stream::default();
        for (from, count) in senders {
            (0..*count).for_each(|_| _ = append_to(&mut stream, from));
        }
        stream.mark_read(Offset::MAX);
        stream.surplus(&limits, 50, Offset::MAX, None)
    };
    assert_eq!(surplus(&[("ann", 10), ("eve", 93)]), [11, 12, 13]);
    assert_eq!(
        surplus(&[("ann", 26), ("bob", 26), ("eve", 51)]),
        [1, 2, 53]
    );
    assert_eq!(surplus(&[("ann", 30), ("bob", 30), ("eve", 43)]), [1, 2, 3]);
    assert_eq!(surplus(&[("ann", 10), ("backend", 93)]), [1, 2, 3]);
}

#[test]
fn removes_messages_by_sender() {
    let mut stream = Stream::new(None, 0);
    for from in ["alice", "bob", "alice", "bob", "alice"] {
        append_to(&mut stream, from);
    }
    stream.mark_read(2);
    let is_from_alice = |entry: &Entry| entry.message.from() == "alice";
    assert_eq!(offsets(&stream.remove(4, is_from_alice)), [1, 3]);
    assert_eq!(offsets(stream.after(0)), [2, 4, 5]);
    assert_eq!(stream.low_watermark, 3);
    assert_eq!(stream.unread().messages, 2);
}

fn entry_of(offset: Offset, id: &str, version: u64) -> Entry {
    let message = Message::new(
        &ringpost_common::id::UserId::new("ann").unwrap(),
        id,
        "1",
        0,
        false,
    );
    Entry::new(offset, 0, message, Version(version), false)
}

#[test]
fn lookup_in_a_long_stream_checks_few_messages() {
    let mut stream = Stream::default();
    (1..=10_000).for_each(|number| stream.push(entry_of(number, &number.to_string(), number)));
    for id in ["unknown", "1"] {
        assert!(stream.lookup().indexes("ann", id).count() < 10);
    }
    let hidden = [9_000, 10_001].map(|version| stream.hidden_through(Version(version)));
    assert_eq!(hidden, [8_999, Offset::MAX]);
}

proptest::proptest! {
    #[test]
    fn lookup_matches_a_linear_scan(
        steps in proptest::collection::vec((0..8_u8, 0..12_u64), 1..400),
    ) {
        let mut stream = Stream::default();
        for (offset, (kind, number)) in (1..).zip(steps) {
            let id = number.to_string();
            let version = Version(offset / 2 + number);
            let all = || stream.after(0);
            match kind {
                0 => _ = stream.remove(offset / 2, |entry| entry.offset % 12 <= number),
                1 => assert!(stream.named("ann", &id).eq(all().rev().filter(|entry| entry.message.id() == id))),
                2 => {
                    let visible = || all().filter(|entry| entry.version >= version);
                    assert!(stream.visible(version, Offset::MAX).eq(visible()));
                    let first = visible().next().map(|entry| entry.offset);
                    let after = stream.after(stream.hidden_through(version)).next();
                    assert_eq!(after.map(|entry| entry.offset), first);
                }
                _ => stream.push(entry_of(offset, &id, version.0)),
            }
        }
    }
}
