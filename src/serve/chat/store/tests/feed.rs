//! Tests for the events that an owner adds to the feed, the limits on them, and pagination into the
//! archive.

mod fairness;
mod large_rooms;
mod loaded;
mod reactions;

use proptest::prelude::*;
use ringpost_common::config::WebhookEvent;

use super::*;
use crate::ChangeKind::{Append, Delete, Edit};
use crate::Consumer::{Archive, Webhook};
use crate::features::members::ENTRIES_MAX;
use crate::features::{events, feed};
use crate::{
    ArchivePage, ChangeKind, Coverage, EventKind, FeedEvent, FeedFilter, FeedSurvey, Mentions,
    MessageChange, MessageState, Meta, PageQuery, SortKey, Viewer,
};

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn name() -> RoomName {
    RoomName::new("r").unwrap()
}

fn room() -> StreamKey {
    StreamKey::Room(name())
}

/// A node that is alone, and whose rooms keep three messages.
struct Node {
    world: World,
    store: TestStore,
    changes: usize,
    /// The archive of the room.
    rows: BTreeMap<SortKey, MessageRecord>,
}

impl Node {
    fn new(events: &[WebhookEvent]) -> Self {
        Self::of(World::new(&["n1"]), events)
    }

    fn of(mut world: World, events: &[WebhookEvent]) -> Self {
        let config = &mut world.config;
        config.feed.bytes_max = 1 << 18;
        config.inboxes.age_max_ms = 10_000_000;
        config.rooms = StreamLimits {
            read_max: 3,
            ids_max: 1000,
            ..config.inboxes
        };
        config.conversations = config.rooms;
        (config.feed.filter, config.feed.unread_after_ms) = (FeedFilter::new(events, true), 10_000);
        let mut store = world.store();
        store.sync_all(&world.context());
        let mut node = Self {
            world,
            store,
            changes: 0,
            rows: BTreeMap::new(),
        };

        node.advance(1);
        node
    }

    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.now += Duration::from_secs(1);
            self.store.tick(&self.world.context());
        }
    }

    fn replica(&self, key: &StreamKey) -> &Replica {
        self.store
            .partitions()
            .of(self.world.context().partition(key))
            .replica()
            .unwrap()
    }

    fn end(&self, key: &StreamKey) -> Position {
        self.replica(key)
            .history()
            .position(self.replica(key).end())
    }

    fn append(&mut self, to: &StreamKey, message: Message) -> Position {
        let ctx = self.world.context();
        self.store.append(&ctx, to, vec![message]);
        let end = self.end(to);
        if to.is_room() {
            self.store.mark_delivered(&ctx, to, end.offset);
        }
        end
    }

    fn send(&mut self, to: &StreamKey, id: &str) -> Position {
        self.append(to, Message::new(&user("ann"), id, "1", 0, false))
    }

    /// Changes a message of the room, also an archived one.
    fn change(&mut self, kind: ChangeKind, target: &str, body: &str) {
        self.changes += 1;
        let meta = Meta {
            change: Some(MessageChange::new(kind, target)),
            ..Meta::default()
        };
        let change = Message::joined("ann", &format!("c{}", self.changes), meta, body, 0, false);
        self.append(&room(), change.clone());
        for event in self.store.events() {
            if let Event::LookUp(lookup) = event {
                let all = events::unarchived(self.replica(&room()), &room(), Offset::MAX);
                let found = all
                    .chain(self.rows.values())
                    .find(|record| record.message.id() == target)
                    .cloned();
                self.store
                    .complete_lookup(lookup.change, found.ok_or(Outcome::NotFound));
                self.append(&room(), change.clone());
            }
        }
    }

    fn add_members(&mut self, names: impl IntoIterator<Item = UserId>) {
        let names: Vec<_> = names.into_iter().collect();
        for add in names.chunks(ENTRIES_MAX as usize) {
            let update = UpdateMembers {
                add: add.to_vec(),
                ..empty_update(name())
            };
            let before = self.replica(&room()).end();
            let ctx = self.world.context();
            self.store.call(&ctx, update).unwrap();
            // Archive the memberships, which would otherwise fill the backlog.
            self.store.write_to(&ctx, &room(), |tx| {
                let lane = tx.replica().feed().lane(Archive, &room()).unwrap();
                let offsets = lane.range(before + 1..).map(|(at, _)| *at).collect();
                feed::settle(tx, Archive, &room(), offsets);
            });
        }
    }

    /// Removes messages from the room, without waiting for the archive.
    fn remove(&mut self, key: Key) {
        self.store.write_to(&self.world.context(), &room(), |tx| {
            erasure::remove_messages(tx, &room(), key, TombstoneScope::ALL).unwrap();
        });
    }

    fn take(&mut self, consumer: Consumer, key: &StreamKey, count: usize) -> Vec<Arc<FeedEvent>> {
        let ctx = self.world.context();
        let view = self.store.view_of(&ctx, key).unwrap();
        let waiting = feed::waiting_events(view, consumer, key)
            .into_iter()
            .flatten();
        let read = |(at, _): (Position, _)| {
            (
                at.offset,
                feed::event(&ctx, view, consumer, key, at).unwrap(),
            )
        };
        let (offsets, events): (_, Vec<_>) = waiting.take(count).map(read).unzip();
        self.store
            .write_to(&ctx, key, |tx| feed::settle(tx, consumer, key, offsets));
        let parts = |event: Arc<FeedEvent>| (0..event.parts()).map(move |part| event.part(part));
        events.into_iter().flat_map(parts).collect()
    }

    /// Takes all events of the webhook, each as a short text.
    fn take_webhooks(&mut self, key: &StreamKey) -> Vec<String> {
        let text = |event: Arc<FeedEvent>| match (
            &event.kind,
            event.record().map(|record| &record.message),
        ) {
            (EventKind::Unread { users, .. }, Some(message)) => {
                format!("{} {} {}", users[0].user, message.id(), users[0].count)
            }
            (EventKind::Gap(gap), _) => format!("gap {}", gap.count),
            (_, Some(message)) => {
                format!(
                    "{} {} {}",
                    event.name().unwrap().as_str(),
                    message.id(),
                    message.body()
                )
            }
            _ => event.name().unwrap().as_str().to_owned(),
        };
        self.take(Webhook, key, usize::MAX)
            .into_iter()
            .map(text)
            .collect()
    }

    fn archive(&mut self, count: usize) {
        for record in self
            .take(Archive, &room(), count)
            .iter()
            .filter_map(|event| event.record())
        {
            self.rows
                .entry(record.sort_key())
                .or_insert(record.clone())
                .update(record);
        }
    }

    /// Gives up all expendable events.
    fn trim(&mut self) {
        self.trim_to(0);
    }

    fn trim_to(&mut self, bytes_max: usize) {
        let mut survey = FeedSurvey::default();
        self.store
            .partitions()
            .replicas()
            .for_each(|(id, replica)| survey.read(id, replica));
        for trim in survey.finish(bytes_max) {
            let ctx = self.world.context();
            self.store
                .write(&ctx, trim.partition, |tx| feed::trim(tx, &trim))
                .unwrap();
        }
    }

    /// Builds a page. The archive takes `meanwhile` events while it is asked.
    fn page(&mut self, before: Option<Position>, count: usize, meanwhile: usize) -> ArchivePage {
        let query = PageQuery {
            user: None,
            stream: room(),
            around: None,
            at: before,
            is_forward: false,
            count,
            bytes_max: 1000,
            visible_from: Version::default(),
            dedupe_ms: 40_000,
        };
        let served = self.store.served(&self.world.context(), &room()).unwrap();
        let mut page = ArchivePage::new(query, &served);
        if page.read_stream(&served) == Coverage::Complete {
            return page;
        }
        page.search_feed(&served);
        self.rows
            .values()
            .for_each(|record| page.offer(record.position, record));
        page.read_stream(&served);
        page.read_feed(&served, &self.world.sent);
        self.archive(meanwhile);
        let served = self.store.served(&self.world.context(), &room()).unwrap();
        loop {
            let is_before = |record: &&MessageRecord| {
                page.rows_before().is_none_or(|end| record.sort_key() < end)
            };
            let rows: Vec<_> = self
                .rows
                .values()
                .rev()
                .filter(is_before)
                .take(count + 1)
                .cloned()
                .collect();
            if page.read_rows(&served, &self.world.sent, &rows, rows.len() > count) {
                return page;
            }
        }
    }
}

const MESSAGE_EVENTS: [WebhookEvent; 3] = [
    WebhookEvent::Message,
    WebhookEvent::Changed,
    WebhookEvent::Removed,
];

#[test]
fn deleted_text_stays_redacted_in_queued_events_and_snapshots() {
    let mut node = Node::new(&MESSAGE_EVENTS);
    node.world.config.absence_ms = 4000;
    node.send(&room(), "a");
    node.send(&room(), "b");
    node.change(Edit, "a", "2");
    node.change(Delete, "a", "null");
    let has_text =
        |record: &MessageRecord| record.message.id() == "a" && record.message.body() != "null";
    assert!(
        !node
            .replica(&room())
            .feed_entries(0, None)
            .any(|entry| entry.event.record().is_some_and(has_text))
    );
    node.advance(20);
    assert_eq!(node.replica(&room()).rows().tombstone_count(), 0);
    assert_eq!(
        node.take_webhooks(&room()),
        [
            "message a null",
            "message b 1",
            "changed a null",
            "changed a null"
        ]
    );
}

#[test]
fn removing_a_sender_redacts_text_held_only_by_the_feed() {
    let mut node = Node::new(&MESSAGE_EVENTS);
    node.append(&room(), Message::new(&user("eve"), "spam", "1", 0, false));
    let _ = ["a", "b", "c"].map(|id| node.send(&room(), id));
    let tombstone = SenderTombstone {
        sender: user("eve"),
        version: node.world.context().clock().next(),
        remaining_ms: 1,
    };
    node.world.sent.add(0, &tombstone);
    let ctx = node.world.context();
    node.store.remove_sent(&ctx, &ctx.sent.all(0));
    node.world.sent = SenderTombstones::default();
    assert_eq!(
        node.take_webhooks(&room())[..2],
        ["message spam null", "message a 1"]
    );
}

#[test]
fn a_dropped_open_message_is_reported_with_its_latest_text() {
    let mut node = Node::new(&[WebhookEvent::Changed]);
    let open = Meta {
        state: Some(MessageState::Open),
        ..Meta::default()
    };
    node.append(
        &room(),
        Message::joined("ann", "m", open, r#""a""#, 0, false),
    );
    node.change(Append, "m", r#""b""#);
    assert_eq!(node.take_webhooks(&room()), [""; 0]);
    // A room of one message has no place to keep an open one.
    node.world.config.rooms.read_max = 1;
    node.send(&room(), "x");
    assert_eq!(node.take_webhooks(&room()), [r#"changed m "ab""#]);
}

#[test]
fn open_messages_survive_a_busy_room_and_age_from_when_they_end() {
    let mut node = Node::new(&[]);
    let open = Meta {
        state: Some(MessageState::Open),
        ..Meta::default()
    };
    node.append(
        &room(),
        Message::joined("ann", "m", open, r#""a""#, 0, false),
    );
    let stored = |node: &Node| -> String {
        let all = node.replica(&room()).streams().messages(&room());
        all.map(|entry| entry.message.id()).collect()
    };
    node.append(
        &room(),
        Message::joined("ann", "n", open, r#""a""#, 0, false),
    );
    let _ = ["1", "2", "3", "4"].map(|id| node.send(&room(), id));
    assert_eq!(
        stored(&node),
        "m34",
        "open messages may fill half of the room"
    );
    node.change(ChangeKind::Finish, "m", r#""b""#);
    let _ = ["5", "6"].map(|id| node.send(&room(), id));
    assert_eq!(stored(&node), "m56");
    node.send(&room(), "7");
    assert_eq!(stored(&node), "567");
}

#[test]
fn pages_include_a_silent_message_dropped_after_an_open_message() {
    let mut node = Node::new(&[]);
    node.world.config.conversations.read_max = 6;
    node.add_members(["ann", "bob"].map(user));
    for id in ["m", "n", "s", "1", "2", "3", "4"] {
        let meta = Meta {
            state: matches!(id, "m" | "n").then_some(MessageState::Open),
            is_silent: id == "s",
            ..Meta::default()
        };
        node.append(
            &room(),
            Message::joined("ann", id, meta, r#""a""#, 0, false),
        );
    }
    let page = node.page(None, 5, 0);
    let (records, _) = page.messages();
    let ids: String = records.iter().map(|record| record.message.id()).collect();
    assert_eq!(ids, "s1234");
}

#[test]
fn the_latest_page_skips_the_archive_after_an_edited_message_is_dropped() {
    let mut node = Node::new(&[]);
    let _ = ["1", "2", "3"].map(|id| node.send(&room(), id));
    node.change(Edit, "1", "2");
    node.send(&room(), "4");
    let mut page = node.page(None, 2, 0);
    let served = node.store.served(&node.world.context(), &room()).unwrap();
    assert_eq!(page.read_stream(&served), Coverage::Complete);
}

#[test]
fn an_empty_open_message_does_not_displace_the_previous_notice() {
    for (body, notices) in [
        (r#""""#, "bob fire 2"),
        ("[]", "bob fire 2"),
        (r#""a""#, "bob m 2"),
    ] {
        let mut node = Node::new(&[WebhookEvent::Unread]);
        node.add_members(["ann", "bob"].map(user));
        node.send(&room(), "fire");
        let open = Meta {
            state: Some(MessageState::Open),
            ..Meta::default()
        };
        node.append(&room(), Message::joined("ann", "m", open, body, 0, false));
        node.change(ChangeKind::Cancel, "m", "null");
        node.advance(30);
        assert_eq!(node.take_webhooks(&room()), [notices]);
    }
}

#[test]
fn a_later_mention_or_unmute_triggers_a_notice() {
    let change = |from, id, kind, mentions, body| {
        let meta = Meta {
            change: Some(MessageChange::new(kind, "m")),
            mentions,
            ..Meta::default()
        };
        Message::joined(from, id, meta, body, 0, false)
    };
    let mention = change("ann", "e", ChangeKind::Edit, Some(Mentions("bob")), "2");
    let unmute = change("bob", "q", ChangeKind::Prefs, None, r#"["all",{}]"#);
    for later in [mention, unmute] {
        let mut node = Node::new(&[WebhookEvent::Unread]);
        node.add_members(["ann", "bob"].map(user));
        let mute = change("bob", "p", ChangeKind::Prefs, None, r#"["mentions",{}]"#);
        node.append(&room(), mute);
        node.send(&room(), "m");
        node.advance(30);
        assert_eq!(node.take_webhooks(&room()), [""; 0]);
        node.append(&room(), later);
        node.advance(11);
        assert_eq!(node.take_webhooks(&room()), ["bob m 1"]);
    }
}

#[test]
fn trimming_leaves_one_leading_gap_and_preserves_removals() {
    let mut node = Node::new(&MESSAGE_EVENTS);
    node.send(&room(), "a");
    node.change(Delete, "a", "null");
    node.trim();
    node.send(&room(), "b");
    node.remove(Key::Messages);
    node.trim();
    node.send(&room(), "c");
    assert_eq!(
        node.take_webhooks(&room()),
        ["gap 2", "changed a null", "removed", "message c 1"]
    );
    node.archive(usize::MAX);
    assert_eq!(node.world.budget.feed_usage().bytes, 0);
}

#[test]
fn trimming_spares_the_archives_events() {
    for stream in [room(), StreamKey::Inbox(user("bob"))] {
        let mut node = Node::new(&MESSAGE_EVENTS);
        node.send(&stream, "a");
        node.trim();
        assert_eq!(node.take_webhooks(&stream), ["gap 1"]);
        let events = node.take(Archive, &stream, 9);
        let names: Vec<_> = events.iter().map(|event| event.name()).collect();
        assert_eq!(names, [Some(WebhookEvent::Message)], "{stream:?}");
    }
}

#[test]
fn many_streams_share_a_gap_that_counts_all_their_events() {
    let mut node = Node::new(&MESSAGE_EVENTS);
    let all = (0..).map(|number| StreamKey::Inbox(user(&format!("u{number}"))));
    let ctx = node.world.context();
    let inboxes: Vec<_> = all
        .filter(|inbox| ctx.partition(inbox) == ctx.partition(&room()))
        .take(20)
        .collect();
    for inbox in &inboxes {
        node.send(inbox, "m");
    }
    node.trim();
    let gaps = inboxes
        .iter()
        .flat_map(|inbox| node.take(Webhook, inbox, 9));
    let gaps = gaps.map(|event| match &event.kind {
        EventKind::Gap(gap) => (gap.count, event.only_stream().is_some()),
        other => panic!("{other:?}"),
    });
    let mut gaps: Vec<_> = gaps.collect();
    gaps.sort_unstable();
    assert_eq!(gaps, [vec![(1, true); 7], vec![(13, false)]].concat());
}

#[test]
fn a_reused_message_id_is_reported_in_a_later_dedupe_period() {
    let mut node = Node::new(&MESSAGE_EVENTS);
    let _ = ["a", "b", "c", "d"].map(|id| node.send(&room(), id));
    node.advance(60);
    node.send(&room(), "a");
    let events = node.take(Webhook, &room(), 9);
    let [first, second] = [0, 4].map(|index| events[index].record().unwrap());
    assert_eq!([first.message.id(), second.message.id()], ["a"; 2]);
    // Event IDs tell the two messages apart by this period.
    let period = |record: &MessageRecord| record.version.unix_ms() / node.world.config.ids_ms;
    assert_ne!(period(first), period(second));
}

#[test]
fn inbox_notices_report_the_newest_unread_message() {
    let mut node = Node::new(&[WebhookEvent::Unread]);
    let bob = StreamKey::Inbox(user("bob"));
    let read = node.send(&bob, "read");
    node.advance(5);
    node.store.ack(&node.world.context(), &bob, read);
    let first = node.send(&bob, "a");
    node.advance(9);
    node.send(&bob, "b");
    assert_eq!(node.take_webhooks(&bob), [""; 0]);
    node.advance(1);
    assert_eq!(node.take_webhooks(&bob), ["bob b 2"]);
    let ctx = node.world.context();
    node.store.take_over(&ctx, &bob);
    node.advance(20);
    node.store.ack(&node.world.context(), &bob, first);
    node.advance(20);
    assert_eq!(node.take_webhooks(&bob), [""; 0]);
    for id in ["replaced", "d"] {
        node.send(&bob, id);
        node.advance(10);
    }
    assert_eq!(node.take_webhooks(&bob), ["bob d 3"]);
}

#[test]
fn members_get_one_notice_per_period_while_messages_arrive() {
    // Once the room has dropped each message before it is overdue.
    for read_max in [3, 100] {
        let mut node = Node::new(&[WebhookEvent::Unread]);
        node.world.config.conversations.read_max = read_max;
        node.add_members(["ann", "bob"].map(user));
        let mut notices = Vec::new();
        for second in 0..60 {
            if second < 25 {
                node.send(&room(), &second.to_string());
            }
            node.advance(1);
            notices.extend(
                node.take_webhooks(&room())
                    .into_iter()
                    .map(|text| (second, text)),
            );
        }
        assert!(
            notices.is_sorted_by(|one, next| one.0 + 10 <= next.0),
            "{notices:?}"
        );
        let texts: Vec<_> = notices.iter().map(|(_, text)| text.as_str()).collect();
        assert!(
            matches!(texts[..], ["bob 9 10", .., "bob 24 25"]),
            "{notices:?}"
        );
    }
}

#[test]
fn a_notice_replaces_only_the_queued_notice_for_the_same_user() {
    let mut node = Node::new(&[WebhookEvent::Unread]);
    node.add_members(["ann", "bob", "cy"].map(user));
    node.send(&room(), "a");
    node.advance(10);
    node.append(&room(), Message::new(&user("cy"), "b", "1", 0, false));
    node.advance(10);
    let mut notices = node.take_webhooks(&room());
    notices.sort();
    assert_eq!(notices, ["ann b 1", "bob b 2", "cy a 1"]);
}

#[test]
fn finishing_an_open_message_notifies_users_who_read_its_start() {
    let bob = user("bob");
    for (to, is_finished) in [
        (room(), true),
        (room(), false),
        (StreamKey::from(&bob), false),
    ] {
        let mut node = Node::new(&[WebhookEvent::Unread]);
        node.add_members([bob.clone()]);
        let open = Meta {
            state: Some(MessageState::Open),
            ..Meta::default()
        };
        let opened_at = node.append(&to, Message::joined("ann", "m", open, r#""a""#, 0, false));
        let ctx = node.world.context();
        if to.is_room() {
            node.store
                .mark_read(&ctx, &name(), &bob, opened_at)
                .unwrap();
        } else {
            node.store.ack(&ctx, &to, opened_at);
        }
        node.advance(61 - u64::from(is_finished) * 30);
        if is_finished {
            node.change(ChangeKind::Finish, "m", r#""text""#);
        }
        node.advance(9);
        assert_eq!(node.take_webhooks(&to), [""; 0]);
        node.advance(1);
        assert_eq!(node.take_webhooks(&to), ["bob m 1"]);
    }
}

#[test]
fn notices_truncate_long_messages() {
    let mut node = Node::new(&[WebhookEvent::Unread]);
    node.world.config.message_bytes_max = 5000;
    node.add_members([user("bob")]);
    node.append(
        &room(),
        Message::new(
            &user("ann"),
            "m",
            &format!("{:?}", "x".repeat(4999)),
            0,
            false,
        ),
    );
    node.advance(10);
    let events = node.take(Webhook, &room(), 1);
    let (meta, body) = events[0].record().unwrap().message.meta_and_body();
    assert!(meta.is_truncated);
    assert_eq!(body, format!("{:?}", "x".repeat(4094)));
}

#[test]
fn only_rooms_of_up_to_1000_members_report_messages_without_mentions() {
    for (members, events) in [(1000, 1000), (1001, 0)] {
        let mut node = Node::new(&[WebhookEvent::Unread]);
        node.world.config.room_members_max = members;
        node.add_members((0..members).map(|number| user(&number.to_string())));
        node.send(&room(), "a");
        node.advance(10);
        assert_eq!(node.take_webhooks(&room()).len(), events);
    }
}

#[test]
fn changes_to_archived_messages_become_a_gap_after_an_hour() {
    let mut node = Node::new(&[]);
    let [.., last] = ["a", "b", "c", "d"].map(|id| node.send(&room(), id));
    node.archive(9);
    node.change(Edit, "a", "2");
    let read = |node: &Node| {
        let ctx = node.world.context();
        let from = Resume::After(last);
        let view = node.store.view_of(&ctx, &room()).unwrap();
        let page = history::after(&ctx, view, &room(), from, 1000, Viewer::default()).unwrap();
        let bodies = page.messages.iter().map(|(_, message)| message.body());
        (page.recovered, bodies.collect::<String>())
    };
    assert_eq!(read(&node), (true, "2".into()));
    node.advance(3700);
    assert_eq!(read(&node), (false, String::new()));
}

proptest! {
    #[test]
    fn pagination_returns_each_message_once_with_its_latest_text(
        writes in prop::collection::vec((0..8_u8, 0..20_usize), 1..60),
        reads in prop::collection::vec((1..6_usize, 0..3_usize, 0..3_usize), 60),
    ) {
        let mut node = Node::new(&[]);
        let mut bodies = BTreeMap::new();
        for (number, (kind, other)) in writes.into_iter().enumerate() {
            let body = bodies.get_mut(&other).filter(|body| *body != "null");
            match (kind, body) {
                (0, _) => node.archive(other),
                (1 | 2, Some(body)) => {
                    *body = if kind == 1 { number.to_string() } else { "null".to_owned() };
                    node.change(if kind == 1 { Edit } else { Delete }, &other.to_string(), body);
                }
                (3, _) => _ = node.append(&room(), Message::new(&user("eve"), &number.to_string(), "0", 0, false)),
                _ => {
                    node.send(&room(), &number.to_string());
                    bodies.insert(number, "1".to_owned());
                }
            }
        }
        // This archive never applies the removal.
        node.remove(Key::MessagesFrom(user("eve")));
        let mut before = None;
        let mut found = Vec::new();
        for (turn, (count, meanwhile, new)) in reads.into_iter().enumerate() {
            let page = node.page(before, count, meanwhile);
            let (records, more) = page.messages();
            found.extend(records.iter().rev().map(|record| (record.message.id().parse().unwrap(), record.message.body().to_owned())));
            if !more {
                break;
            }
            before = Some(records[0].position);
            (0..new).for_each(|number| _ = node.send(&room(), &format!("new {turn} {number}")));
        }
        prop_assert_eq!(found, bodies.into_iter().rev().collect::<Vec<(usize, _)>>());
    }
}

#[test]
fn a_new_member_becomes_a_reader_even_if_the_last_message_to_end_is_gone() {
    let mut node = Node::new(&[]);
    node.add_members([user("ann")]);
    let meta = Meta {
        state: Some(MessageState::Open),
        ..Meta::default()
    };
    let open = Message::joined("ann", "a", meta, r#""a""#, 0, false);
    let opened = node.append(&room(), open);
    node.change(ChangeKind::Finish, "a", r#""""#);
    node.add_members([user("bob")]);
    let drop = Operation::Drop {
        stream: room(),
        through: opened.offset,
    };
    let ctx = node.world.context();
    node.store.write_to(&ctx, &room(), |tx| tx.append(&drop));

    let (replica, top) = (node.replica(&room()), node.end(&room()).offset);
    let row = crate::features::read_positions::advanced(replica, &room(), &user("bob"), top);
    let (member, _) = crate::model::record(row.as_ref(), None).expect("the read changes the row");
    assert!(member.is_reader);
}
