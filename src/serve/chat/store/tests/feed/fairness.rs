//! Tests that one sender cannot displace other senders' events or monopolize the node's CPU.

use std::time::Instant;

use super::*;
use crate::FeedAccount;
use crate::features::notices::{self, NoticeContext, Overdue};

/// The share of the feed, in bytes.
const FEED_QUOTA: usize = 100_000;

fn large(events: &[WebhookEvent], user_percent: u8) -> Node {
    let mut world = World::new(&["n1"]);
    world.budget = Arc::new(Budget::new(100_000_000, user_percent));
    world.config.room_members_max = 1000;
    let mut node = Node::of(world, events);
    let config = &mut node.world.config;
    (config.rooms.read_max, config.rooms.ids_max) = (10_000, 100_000);
    (config.conversations, config.feed.bytes_max) = (config.rooms, FEED_QUOTA);
    node
}

/// Returns a node whose only consumer is the webhook, so that no backlog stops a flood.
fn without_archive() -> Node {
    let mut node = large(&MESSAGE_EVENTS, 100);
    node.world.config.feed.filter = FeedFilter::new(&MESSAGE_EVENTS, false);
    node
}

fn message(from: &str, id: impl ToString + Copy, bytes: usize) -> Message {
    Message::new(&user(from), &id.to_string(), &"1".repeat(bytes), 0, false)
}

fn from_backend(mut message: Message) -> Message {
    message.set_from_backend();
    message
}

fn inbox(number: usize) -> StreamKey {
    StreamKey::Inbox(user(&format!("u{number}")))
}

fn add_members(node: &mut Node, count: usize) {
    node.add_members((0..count).map(|number| user(&format!("u{number}"))));
}

/// Returns the waiting events of all partitions and consumers.
fn waiting(node: &Node) -> Vec<&FeedEvent> {
    let replicas = node.store.partitions().replicas();
    replicas
        .flat_map(|(_, replica)| replica.feed().events())
        .collect()
}

/// Checks that the messages of modest senders outlast a flood, which `next` makes from numbers.
#[track_caller]
fn assert_survives_flood(count: usize, next: impl Fn(usize) -> (StreamKey, Message)) {
    let mut node = without_archive();
    let visitor = UserId::anonymous(1 << 30, 1);
    for (number, from) in ["ann", "bob", visitor.as_str()].into_iter().enumerate() {
        node.append(&room(), message(from, "kept", 5));
        node.append(&inbox(number), message(from, "kept", 5));
        node.append(
            &room(),
            from_backend(message(&format!("bot{number}"), "kept", 5)),
        );
    }
    for number in 0..count {
        let (to, message) = next(number);
        node.append(&to, message);
        node.trim_to(FEED_QUOTA);
    }
    assert!(node.world.budget.feed_usage().expendable_bytes <= FEED_QUOTA);
    let mut kept = 0;
    let mut flood = 0;
    for event in waiting(&node) {
        match (&event.kind, event.record()) {
            (EventKind::Gap(gap), _) => flood += usize::try_from(gap.count).unwrap(),
            (_, Some(record)) if record.message.id() == "kept" => kept += 1,
            _ => flood += 1,
        }
    }
    assert_eq!((kept, flood), (9, count));
}

#[test]
fn a_flood_of_large_messages_drops_only_the_senders_events() {
    assert_survives_flood(30, |number| (room(), message("eve", number, 10_000)));
}

#[test]
fn a_flood_across_partitions_drops_only_the_senders_events() {
    assert_survives_flood(400, |number| (inbox(number), message("eve", number, 1)));
}

#[test]
fn a_backend_flood_spares_its_other_sender_names_and_the_user_it_sends_as() {
    assert_survives_flood(400, |number| {
        (room(), from_backend(message("ann", number, 1)))
    });
}

#[test]
fn anonymous_clients_from_one_address_share_an_account() {
    let from = |number| UserId::anonymous(7, number as u64);
    assert_survives_flood(400, |number| {
        (room(), message(from(number).as_str(), number, 1))
    });
}

#[test]
fn read_events_are_charged_to_the_reader() {
    let mut node = large(&[WebhookEvent::Read], 100);
    node.add_members(["bob", "eve"].map(user));
    for number in 0..400 {
        let at = node.send(&room(), &number.to_string());
        let reader = user(if number == 0 { "bob" } else { "eve" });
        let ctx = node.world.context();
        node.store.mark_read(&ctx, &name(), &reader, at).unwrap();
        node.archive(usize::MAX);
    }
    node.trim_to(FEED_QUOTA);
    let events = node.take(Webhook, &room(), 2);
    assert!(matches!(events[0].kind, EventKind::Gap(_)));
    assert!(matches!(&events[1].kind, EventKind::Read { user, .. } if user.as_str() == "bob"));
}

#[test]
fn gaps_from_a_flood_across_streams_do_not_fill_a_small_node() {
    let mut node = without_archive();
    let ctx = node.world.context();
    let is_near = |inbox: &StreamKey| ctx.partition(inbox).0 < 40;
    for inbox in (0..)
        .map(inbox)
        .filter(is_near)
        .take(400)
        .collect::<Vec<_>>()
    {
        node.send(&inbox, "m");
    }
    node.trim();
    let bytes = node.world.budget.feed_usage().bytes;
    assert!(bytes < FEED_QUOTA * 2 / 3, "{bytes}");
}

#[test]
fn delete_events_survive_trimming_and_count_toward_the_senders_quota() {
    let mut node = large(&MESSAGE_EVENTS, 1);
    node.world.config.feed.bytes_max = 10 * FEED_QUOTA;
    let ann = message("ann", "m", 1).charge().0;
    for id in (0..100).map(|number| number.to_string()) {
        node.send(&room(), &id);
        node.change(Delete, &id, "null");
    }
    node.trim();
    let is_delete =
        |event: &&FeedEvent| event.is_removal() && event.account() == FeedAccount::Client(ann);
    let deletes: Vec<_> = waiting(&node).into_iter().filter(is_delete).collect();
    assert_eq!(deletes.len(), 2 * 100);
    let bytes: usize = deletes.iter().map(|event| event.size()).sum();
    let before = node.world.budget.usage_of(ann).pinned;
    node.take_webhooks(&room());
    node.archive(usize::MAX);
    assert_eq!(before - node.world.budget.usage_of(ann).pinned, bytes);
}

#[test]
fn an_unread_event_for_many_members_stores_its_text_once() {
    let mut node = large(&[WebhookEvent::Unread], 100);
    add_members(&mut node, 1000);
    node.append(&room(), message("eve", "m", 60_000));
    node.advance(10);
    node.archive(usize::MAX);
    assert!(node.world.budget.feed_usage().bytes < FEED_QUOTA);
    let events = node.take(Webhook, &room(), 9);
    let users = events.iter().map(|event| match &event.kind {
        EventKind::Unread { users, .. } if users.len() == 1 => &users[0].user,
        other => panic!("{other:?}"),
    });
    assert_eq!(users.collect::<BTreeSet<_>>().len(), 1000);
}

#[test]
fn a_dropped_unread_event_is_substituted_only_once() {
    for (stream, members) in [(room(), 2), (inbox(0), 1)] {
        for losses in [1, 2] {
            let mut node = large(&[WebhookEvent::Unread], 100);
            add_members(&mut node, 2);
            for (from, id) in [
                ("cy", "old"),
                ("ann", "a"),
                ("eve", "flood"),
                ("eve", "more"),
            ] {
                node.append(&stream, message(from, id, 1));
            }
            node.advance(20);
            (0..losses).for_each(|_| node.trim());
            node.advance(20);
            let mut expected = vec![format!("gap {}", losses * members)];
            expected.extend(
                (0..members)
                    .map(|number| format!("u{number} a 4"))
                    .filter(|_| losses == 1),
            );
            assert_eq!(node.take_webhooks(&stream), expected);
        }
    }
}

#[test]
fn a_rejected_unread_event_is_not_substituted() {
    let mut node = large(&[WebhookEvent::Unread], 100);
    add_members(&mut node, 1);
    node.send(&room(), "a");
    node.append(&room(), message("eve", "b", 1));
    node.advance(20);
    let lane = node.replica(&room()).feed().lane(Webhook, &room()).unwrap();
    let offset = *lane.keys().next().unwrap();
    let ctx = node.world.context();
    node.store.write_to(&ctx, &room(), |tx| {
        feed::drop_part(tx, Webhook, &room(), offset, 0, true);
    });
    node.advance(20);
    assert_eq!(node.take_webhooks(&room()), ["gap 1"]);
}

#[test]
fn a_large_room_is_notified_at_a_bounded_rate() {
    let mut node = large(&[WebhookEvent::Unread], 100);
    node.world.config.feed.unread_after_ms = 1500;
    add_members(&mut node, 1000);
    let mut notices = 0;
    for second in 0..22 {
        node.send(&room(), &second.to_string());
        node.advance(1);
        node.archive(usize::MAX);
        notices += node.take_webhooks(&room()).len();
    }
    assert!((3000..=22 * 500).contains(&notices), "{notices}");
}

/// Returns the shortest time of a look at a room. Each other one of its older messages is deleted,
/// and all but the last of the newer ones.
fn scan_time(members: usize, messages: usize) -> Duration {
    let mut node = large(&[WebhookEvent::Unread], 100);
    add_members(&mut node, members);
    let mut after = 0;
    for number in 0..messages {
        let at = node.send(&room(), &number.to_string());
        if number < messages / 2 {
            after = at.offset;
        }
        if number % 2 == 1 || number >= messages / 2 {
            node.change(Delete, &number.to_string(), "null");
        }
        node.archive(usize::MAX);
    }
    let through = node.send(&room(), "last").offset;
    let overdue = Overdue {
        after,
        through,
        is_displaced: false,
    };
    let clock = Version::default();
    let body_bytes_max = 1000;
    let context = NoticeContext {
        clock,
        body_bytes_max,
    };
    let time = |_| {
        let start = Instant::now();
        let scan = notices::scan_unread(node.replica(&room()), &room(), overdue, context);
        assert_eq!(scan.operations.len(), 1 + members);
        start.elapsed()
    };
    (0..20).map(time).min().unwrap()
}

#[test]
fn unread_scans_count_skipped_mentions_as_work() {
    let mut node = Node::new(&[WebhookEvent::Unread]);
    node.world.config.conversations.read_max = 1000;
    node.add_members(["ann", "bob"].map(user));
    node.send(&room(), "first");
    for number in 0..100 {
        let meta = Meta {
            mentions: Some(Mentions("bob")),
            is_silent: true,
            ..Meta::default()
        };
        let message = Message::joined("ann", &number.to_string(), meta, "1", 0, false);
        node.append(&room(), message);
    }
    let overdue = Overdue {
        after: 0,
        through: node.end(&room()).offset,
        is_displaced: false,
    };
    let context = NoticeContext {
        clock: Version::default(),
        body_bytes_max: 1000,
    };
    let scan = notices::scan_unread(node.replica(&room()), &room(), overdue, context);
    assert!(scan.reads > 100, "{}", scan.reads);
}

#[test]
fn unread_scans_are_linear_in_members_plus_deleted_messages() {
    let apart = scan_time(1000, 4) + scan_time(2, 4000);
    let together = scan_time(1000, 4000);
    // The product would be several hundred times the sum. The rest is left for a busy machine.
    assert!(together < 25 * apart, "{together:?} and {apart:?}");
}
