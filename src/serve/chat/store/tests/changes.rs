//! Tests for message changes: validation, compaction, timeouts, tombstones and backups.

use super::*;
use crate::ChangeKind::{Append, Cancel, Delete, Edit, Finish};
use crate::features::edits;
use crate::{
    ChangeKind, Entry, EpochId, MessageChange, MessageState, Meta, OpenTimeout, SavedMessage,
    Viewer,
};

fn room() -> StreamKey {
    StreamKey::Room(RoomName::new("r").unwrap())
}

fn open(id: &str, body: &str) -> Message {
    let state = Some(MessageState::Open);
    Message::joined(
        "ann",
        id,
        Meta {
            state,
            ..Meta::default()
        },
        body,
        0,
        false,
    )
}

fn change(id: &str, kind: ChangeKind, target: &str, body: &str) -> Message {
    let change = Some(MessageChange::new(kind, target));
    Message::joined(
        "ann",
        id,
        Meta {
            change,
            ..Meta::default()
        },
        body,
        0,
        false,
    )
}

/// A node that is alone.
struct Node {
    world: World,
    store: TestStore,
}

impl Node {
    fn new() -> Self {
        let mut world = World::new(&["n1"]);
        world.config.rooms.age_max_ms = 1_000_000;
        let store = world.store();
        Self { world, store }
    }

    fn send(&mut self, to: &StreamKey, messages: &[Message]) -> Vec<Outcome> {
        self.store
            .append(&self.world.context(), to, messages.to_vec())
    }

    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.now += Duration::from_secs(1);
            self.store.tick(&self.world.context());
        }
    }

    fn partition(&self) -> PartitionId {
        self.world.context().partition(&room())
    }

    fn replica(&self) -> &Replica {
        self.store
            .partitions()
            .of(self.partition())
            .replica()
            .unwrap()
    }

    fn first(&self) -> &Entry {
        self.replica().streams().messages(&room()).next().unwrap()
    }
}

#[test]
fn rejected_changes_have_no_effect_and_only_appends_block_later_ones() {
    use Outcome::{Closed, Done, NotFound, OutOfOrder, Repeated, TooLarge, WrongForm};
    let mut node = Node::new();
    (
        node.world.config.message_bytes_max,
        node.world.config.open_bytes_max,
    ) = (6, 4);
    let first = [
        (change("1", Edit, "m", "1"), NotFound),
        (open("m", r#""a""#), Done),
        (change("2", Append, "m", r#""b""#), Done),
        (change("2", Append, "m", r#""b""#), Repeated),
        (change("p", Append, "m", r#"{"parts":[{}]}"#), WrongForm),
        (change("e", Edit, "m", "1234567"), TooLarge),
        (change("3", Append, "m", r#""cde""#), TooLarge),
        (change("4", Finish, "m", r#""cd""#), OutOfOrder),
    ];
    let second = [
        (change("4", Finish, "m", r#""cd""#), Done),
        (change("5", Append, "m", r#""""#), Closed(None)),
        (change("6", Cancel, "m", "null"), Closed(None)),
        (change("7", Delete, "2", "null"), NotFound),
    ];
    for batch in [&first[..], &second] {
        let (messages, outcomes): (Vec<_>, Vec<_>) = batch.iter().cloned().unzip();
        assert_eq!(node.send(&room(), &messages), outcomes);
    }
    node.advance(3);
    let message = &node.first().message;
    assert_eq!((message.body(), message.state()), (r#""abcd""#, None));
    assert!(!node.replica().streams().is_changing());
    // Only retention is still scheduled.
    let owned = node.store.owned[node.partition().get()].as_ref().unwrap();
    assert_eq!(
        node.store.due[&node.partition()],
        owned.schedule.retention.due_ms()
    );
}

#[test]
fn an_open_message_times_out_after_its_last_append() {
    for seconds in [60, 200] {
        let mut node = Node::new();
        let meta = Meta {
            state: Some(MessageState::Open),
            timeout: OpenTimeout::from_seconds(seconds).unwrap(),
            ..Meta::default()
        };
        node.send(
            &room(),
            &[Message::joined("ann", "m", meta, r#""a""#, 0, false)],
        );
        node.advance(50);
        node.send(&room(), &[change("1", Append, "m", r#""b""#)]);
        node.advance(50);
        node.send(&room(), &[change("2", Append, "m", r#""""#)]);
        node.advance(seconds);
        assert!(node.first().is_open());
        node.advance(1);
        let message = node.first().as_of(Offset::MAX);
        let timed_out = Some(MessageState::TimedOut);
        assert_eq!((message.body(), message.state()), (r#""ab""#, timed_out));
        let late = change("3", Append, "m", r#""c""#);
        assert_eq!(node.send(&room(), &[late]), [Outcome::Closed(timed_out)]);
    }
}

impl Node {
    /// Begins a new epoch of the room's partition with the same replica.
    fn reelect(&mut self, is_loss: bool) {
        let partition = self.partition();
        let entry = Arc::make_mut(&mut self.world.map.entries.all[partition.get()]);
        entry.epoch.number += 1;
        entry.version += 1;
        if is_loss {
            entry.loss = Some(entry.epoch);
        }
        self.store.update(&self.world.context(), false);
    }
}

const INTERRUPTED: Outcome = Outcome::Closed(Some(MessageState::TimedOut));

#[test]
fn a_loss_closes_open_messages_but_a_failover_does_not() {
    let mut node = Node::new();
    node.send(&room(), &[open("m", r#""a""#)]);
    node.reelect(false);
    let append = change("1", Append, "m", r#""b""#);
    assert_eq!(node.send(&room(), &[append]), [Outcome::Done]);

    node.reelect(true);
    let late = [
        change("2", Append, "m", r#""d""#),
        change("3", Finish, "m", r#""""#),
    ];
    assert_eq!(node.send(&room(), &late), [INTERRUPTED; 2]);
    assert_eq!(node.first().as_of(Offset::MAX).body(), r#""ab""#);

    node.send(&room(), &[open("later", r#""a""#)]);
    node.reelect(false);
    let changes = [
        change("4", Append, "later", r#""b""#),
        change("5", Edit, "m", r#""abcd""#),
    ];
    assert_eq!(node.send(&room(), &changes), [Outcome::Done; 2]);
}

#[test]
fn a_later_owner_closes_messages_left_open_after_a_loss() {
    let mut node = Node::new();
    node.send(&room(), &[open("m", r#""a""#)]);
    let mut replica = duplicate(node.replica());
    replica.open(EpochId::numbered(8), true);
    replica.open(EpochId::numbered(9), false);
    assert_eq!(edits::interrupt_operations(&replica, Version(0)).len(), 1);
}

#[test]
fn a_long_open_message_is_not_copied_on_every_append() {
    let mut node = Node::new();
    let rooms = &mut node.world.config.rooms;
    (rooms.ids_max, rooms.read_bytes_max) = (10_000, 1 << 20);
    let text = "x".repeat(400_000);
    node.send(&room(), &[open("m", &format!(r#"[{{"text":"{text}"}}]"#))]);
    let mut compactions = BTreeSet::new();
    for number in 0..500 {
        let append = change(&number.to_string(), Append, "m", r#""y""#);
        assert_eq!(node.send(&room(), &[append]), [Outcome::Done]);
        node.advance(1);
        compactions.insert(node.first().rewritten_at());
    }
    assert!((2..=4).contains(&compactions.len()), "{compactions:?}");
    node.send(&room(), &[change("end", Finish, "m", r#"{"parts":[{}]}"#)]);
    node.advance(3);
    let expected = format!(r#"[{{"text":"{text}{}"}},{{}}]"#, "y".repeat(500));
    assert!(node.first().message.body() == expected && !node.replica().streams().is_changing());
}

#[test]
fn appends_to_unread_messages_respect_inbox_limits() {
    let mut node = Node::new();
    node.world.config.inboxes.unread_bytes_max = 100;
    let inbox = StreamKey::from(&UserId::new("bob").unwrap());
    let text = format!("\"{:60}\"", "");
    let messages = [
        open("m", r#""""#),
        change("1", Append, "m", &text),
        change("2", Append, "m", &text),
    ];
    assert_eq!(
        node.send(&inbox, &messages),
        [Outcome::Done, Outcome::Done, Outcome::InboxFull]
    );
}

#[test]
fn delete_frees_the_text_immediately_and_its_tombstone_expires() {
    let mut node = Node::new();
    node.send(
        &room(),
        &[open("m", r#""secret""#), change("1", Delete, "m", "null")],
    );
    assert!(!format!("{:?}", node.replica()).contains("secret"));
    assert_eq!(
        node.send(&room(), &[change("2", Edit, "m", "1")]),
        [Outcome::NotFound]
    );
    let (author, _) = open("m", "1").charge();
    assert_eq!(node.replica().rows().tombstone_count(), 1);
    assert!(node.world.budget.usage_of(author).pinned > 0);
    node.advance(2200);
    assert!(
        node.replica().stream(&room()).is_none() && node.replica().rows().tombstone_count() == 0
    );
    assert_eq!(node.world.budget.usage_of(author).total(), 0);
}

#[test]
fn tombstones_delete_restored_text_in_any_order() {
    let mut node = Node::new();
    node.send(&room(), &[open("m", r#""secret""#)]);
    let cursor = Cursor {
        backup: 1,
        content: crate::Content::Memory,
        partition: node.partition(),
        place: Bookmark::Start,
    };
    let save = |node: &mut Node| {
        let part = node.store.save(&node.world.context(), &cursor);
        part.unwrap().streams
    };
    let text = save(&mut node);
    node.send(&room(), &[change("1", Delete, "m", "null")]);
    let mut tombstone = save(&mut node);
    tombstone.retain(|part| part.messages.is_empty());
    for parts in [[text.clone(), tombstone.clone()], [tombstone, text]] {
        let mut restored = Node::new();
        for part in parts {
            restored
                .store
                .restore(&restored.world.context(), cursor.partition, part);
        }
        assert!(restored.first().as_of(Offset::MAX).is_deleted());
    }
}

#[test]
fn a_replica_that_missed_an_append_ignores_later_ones() {
    let mut node = Node::new();
    node.send(&room(), &[open("m", r#""a""#)]);
    let mut replica = duplicate(node.replica());
    node.send(&room(), &[change("1", Append, "m", r#""b""#)]);
    replica.skip_to(node.replica().history(), node.replica().end());
    let change = change("2", Append, "m", r#""c""#);
    let key = change.key(&room());
    let operation = Operation::Change {
        stream: room(),
        key: Some(key),
        target: node.first().offset,
        after: node.first().last_change(),
        change,
        version: Version(1),
    };
    replica.apply(1, &operation);
    let message = replica
        .streams()
        .messages(&room())
        .next()
        .unwrap()
        .as_of(Offset::MAX);
    assert_eq!((message.body(), replica.ids().get(&key)), (r#""a""#, None));
}

/// A room of which ann and bob are members.
struct Chat(Node);

impl Chat {
    fn new() -> Self {
        let mut chat = Self(Node::new());
        chat.0.world.config.rooms.ids_max = 1000;
        chat.add("ann", false);
        chat.add("bob", false);
        chat
    }

    fn add(&mut self, user: &str, hides_history: bool) {
        let mut update = UpdateMembers {
            add: vec![UserId::new(user).unwrap()],
            ..empty_update(RoomName::new("r").unwrap())
        };
        update.grant.hides_history = Some(hides_history);
        let ctx = self.0.world.context();
        self.0.store.call(&ctx, update).unwrap();
    }

    /// Sends a message or a change, and returns a position that is not before it.
    fn send(&mut self, message: Message) -> Position {
        assert_eq!(self.0.send(&room(), &[message]), [Outcome::Done]);
        self.0.replica().history().position(self.0.replica().end())
    }

    fn post(&mut self, from: &str, id: &str) -> Position {
        self.send(Message::new(&UserId::new(from).unwrap(), id, "1", 0, false))
    }

    fn read(&mut self, user: &str, position: Position) {
        let name = RoomName::new("r").unwrap();
        let user = UserId::new(user).unwrap();
        self.0
            .store
            .mark_read(&self.0.world.context(), &name, &user, position)
            .unwrap();
    }

    fn summary(&self, user: &str) -> Summary {
        let name = RoomName::new("r").unwrap();
        self.0
            .store
            .summary(&self.0.world.context(), &name, user)
            .unwrap()
    }

    fn unread<const N: usize>(&self, users: [&str; N]) -> [u64; N] {
        users.map(|user| self.summary(user).unread)
    }
}

#[test]
fn sending_advances_the_read_position_only_if_the_sender_is_caught_up() {
    let mut chat = Chat::new();
    let start = chat.summary("ann").read;
    let [first, ..] = [("bob", "1"), ("ann", "2"), ("bob", "3"), ("ann", "4")]
        .map(|(from, id)| chat.post(from, id));
    assert_eq!(chat.unread(["ann", "bob"]), [2, 2]);
    assert_eq!(
        [chat.summary("ann").read, chat.summary("bob").read],
        [start, first]
    );
    chat.send(change("d", Delete, "2", "null"));
    assert_eq!(chat.unread(["ann", "bob"]), [2, 1]);
    chat.read("ann", first);
    assert_eq!(chat.unread(["ann"]), [1]);
    // The own messages do not begin to count when they are dropped.
    let last = chat.post("bob", "5");
    chat.0.advance(1100);
    assert_eq!(
        (
            chat.0.replica().streams().messages(&room()).count(),
            chat.unread(["ann", "bob"])
        ),
        (1, [2, 1])
    );
    chat.read("ann", last);
    let own = chat.post("ann", "6");
    assert_eq!((chat.summary("ann").read, chat.unread(["ann"])), (own, [0]));
}

#[test]
fn an_open_message_becomes_unread_when_it_ends() {
    let mut chat = Chat::new();
    chat.add("away", false);
    let opened_at = chat.send(open("m", r#""a""#));
    chat.send(change("1", Append, "m", r#""b""#));
    chat.read("bob", opened_at);
    chat.add("new", false);
    chat.add("blind", true);
    let all = ["ann", "bob", "away", "new", "blind"];
    assert_eq!(chat.unread(all), [0; 5]);
    let end = chat.send(change("2", Finish, "m", r#""c""#));
    chat.add("late", false);
    assert_eq!(
        (chat.unread(all), chat.unread(["late"])),
        ([0, 1, 1, 1, 0], [0])
    );
    chat.send(change("3", Edit, "m", "1"));
    chat.0.advance(3);
    chat.read("bob", end);
    chat.read("away", opened_at);
    assert_eq!(chat.unread(all), [0, 0, 1, 1, 0]);
    chat.send(change("4", Delete, "m", "null"));
    assert_eq!(chat.unread(all), [0; 5]);
}

#[test]
fn restore_counts_finished_open_messages_as_unread_but_not_own_messages() {
    let mut chat = Chat::new();
    let _ = [("bob", "1"), ("ann", "2"), ("bob", "3")].map(|(from, id)| chat.post(from, id));
    chat.add("cy", false);
    let opened_at = chat.send(open("m", r#""a""#));
    chat.read("cy", opened_at);
    chat.post("cy", "4");
    chat.send(change("end", Finish, "m", r#""b""#));
    assert_eq!(restored(&mut chat).unread(["ann", "bob", "cy"]), [3, 3, 1]);
}

#[test]
fn restore_keeps_later_messages_read_when_an_old_open_message_has_ended() {
    let mut chat = Chat::new();
    let config = &mut chat.0.world.config;
    (config.rooms.unread_max, config.conversations.read_max) = (1000, 1000);
    chat.send(open("m", r#""a""#));
    for number in 0..256 {
        let last = chat.post("ann", &number.to_string());
        chat.read("bob", last);
    }
    chat.send(change("end", Finish, "m", r#""b""#));
    assert_eq!(chat.unread(["bob"]), [1]);
    assert_eq!(restored(&mut chat).unread(["bob"]), [1]);
}

/// Returns a new node with a backup of the room.
fn restored(chat: &mut Chat) -> Chat {
    let cursor = Cursor {
        backup: 1,
        content: crate::Content::Memory,
        partition: chat.0.partition(),
        place: Bookmark::Start,
    };
    let saved = chat.0.store.save(&chat.0.world.context(), &cursor);
    let mut restored = Chat(Node::new());
    for part in saved.unwrap().streams {
        let ctx = restored.0.world.context();
        restored.0.store.restore(&ctx, cursor.partition, vec![part]);
    }
    restored
}

#[test]
fn members_cannot_cancel_or_detect_hidden_open_messages() {
    let mut chat = Chat::new();
    chat.send(open("m", r#""a""#));
    chat.add("cy", true);
    let meta = Meta {
        change: Some(MessageChange {
            author: "ann",
            ..MessageChange::new(ChangeKind::Cancel, "m")
        }),
        ..Meta::default()
    };
    let cancels = [("cy", "1"), ("bob", "2"), ("cy", "3")];
    let cancels = cancels.map(|(from, id)| Message::joined(from, id, meta, "null", 0, false));
    assert_eq!(
        chat.0.send(&room(), &cancels),
        [Outcome::NotFound, Outcome::Done, Outcome::NotFound]
    );
}

#[test]
fn room_list_top_is_the_last_message_or_change() {
    let mut node = Node::new();
    let name = RoomName::new("r").unwrap();
    let bob = UserId::new("bob").unwrap();
    let mut tops = Vec::new();
    for (message, user) in [
        (open("m", r#""a""#), "ann"),
        (change("1", Append, "m", r#""b""#), "carl"),
    ] {
        node.send(&room(), &[message]);

        let ctx = node.world.context();
        let sent = node.store.served(&ctx, &room()).unwrap().committed;
        let update = UpdateMembers {
            add: vec![bob.clone(), UserId::new(user).unwrap()],
            ..empty_update(name.clone())
        };
        node.store.call(&ctx, update).unwrap();
        let top = node.store.summary(&ctx, &name, "bob").unwrap().top;
        let view = node.store.view_of(&ctx, &room()).unwrap();
        assert!(sent < view.committed);
        let page = history::after(
            &ctx,
            view,
            &room(),
            Resume::After(top),
            1024,
            Viewer::default(),
        )
        .unwrap();
        assert!(page.recovered && page.messages.is_empty() && top.offset <= sent);
        tops.push(top);
    }
    assert!(tops[0] < tops[1]);
}

#[test]
fn deduplicates_messages_while_stored_and_changes_within_the_window() {
    // A short stream is searched in another way than a long one.
    for others in [0, 40] {
        let mut node = Node::new();
        let ann = UserId::new("ann").unwrap();
        (
            node.world.config.rooms.unread_max,
            node.world.config.rooms.ids_max,
        ) = (100, 100);
        let message = |id: &str| Message::new(&ann, id, "1", 0, false);
        let first = [
            message("kept"),
            message("deleted"),
            change("1", Edit, "kept", "2"),
            change("2", Delete, "deleted", "null"),
        ];
        assert_eq!(node.send(&room(), &first), [Outcome::Done; 4]);
        for number in 0..others {
            assert_eq!(
                node.send(&room(), &[message(&format!("m{number}"))]),
                [Outcome::Done]
            );
        }
        node.advance(100);
        let repeated = Outcome::Repeated;
        let done = Outcome::Done;
        assert_eq!(
            node.send(&room(), &first),
            [repeated, repeated, done, Outcome::NotFound]
        );
        let from_bob = Message::new(&UserId::new("bob").unwrap(), "kept", "1", 0, false);
        assert_eq!(node.send(&room(), &[from_bob]), [done]);
        node.advance(1200);
        assert_eq!(node.send(&room(), &first[..1]), [done]);
    }
}

/// Returns a node with two messages that have the id `m`, as a backup can bring them.
fn with_reused_id() -> Node {
    let mut node = Node::new();
    let ann = UserId::new("ann").unwrap();
    let partition = node.partition();
    let ctx = node.world.context();
    let saved = |(version, body)| SavedMessage {
        reactions: crate::Reactions::default(),
        message: Message::new(&ann, "m", body, 0, false),
        version: Version(version),
        accepted_ms: ctx.unix_ms(),
        is_acked: false,
        number: version,
    };
    let part = SavedStream {
        is_archived: false,
        stream: room(),
        messages: [(1, r#""first secret""#), (2, r#""second secret""#)]
            .map(saved)
            .into(),
        rows: Vec::new(),
    };
    node.store.restore(&ctx, partition, vec![part]);
    node
}

#[test]
fn delete_and_its_tombstone_cover_all_messages_with_a_reused_id() {
    let mut node = with_reused_id();
    let mut other = duplicate(node.replica());
    let deletes = ["1", "2"].map(|id| change(id, Delete, "m", "null"));
    assert_eq!(
        node.send(&room(), &deletes),
        [Outcome::Done, Outcome::NotFound]
    );
    assert_eq!(node.replica().streams().messages(&room()).count(), 2);
    assert!(!format!("{:?}", node.replica()).contains("secret"));
    let tombstone = node.replica().rows().after(None).next().unwrap();
    let saved = SavedStream::from_entry(tombstone.stream, tombstone.key, tombstone.state);
    let (operations, _) =
        backup::restore_operations(&other, saved, 0, 1, &SenderTombstones::default()).unwrap();
    for operation in &operations {
        other.apply(1, operation);
    }
    assert!(
        other
            .streams()
            .messages(&room())
            .all(|entry| entry.as_of(Offset::MAX).is_deleted())
    );
}

#[test]
fn appends_to_unread_backend_messages_count_toward_the_inbox_quota() {
    for (bytes, count, fitting) in [(1, 30, 20), (30_000, 3, 2)] {
        let mut node = Node::new();
        node.world.config.inboxes.unread_max = 40;
        node.world.config.inboxes.unread_bytes_max = 128 * 1024;
        node.world.config.inboxes.ids_max = 1000;
        node.world.config.quotas.inbox_percent = 50;
        let inbox = StreamKey::Inbox(UserId::new("bob").unwrap());
        let body = format!("{:?}", "a".repeat(bytes));
        let mut outcomes = Vec::new();
        for number in 0..count {
            let mut message = open(&format!("m{number}"), &body);
            message.set_from_backend();
            assert_eq!(node.send(&inbox, &[message]), [Outcome::Done]);
        }
        for number in 0..count {
            let append = change(&number.to_string(), Append, &format!("m{number}"), r#""""#);
            outcomes.extend(node.send(&inbox, &[append]));
        }
        let mut expected = vec![Outcome::Done; fitting];
        expected.resize(count, Outcome::OverInboxQuota);
        assert_eq!(outcomes, expected);
    }
}
