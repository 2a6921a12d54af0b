//! What an owner does with changes: refusals, folds, silent senders, marks and backups.

use super::*;
use crate::id::RoomName;
use crate::partition::MemberUpdate;
use crate::partition::set::upkeep::OPEN_MS;
use crate::store::ChangeKind::{Append, Cancel, Delete, Edit, Finish};
use crate::store::{ChangeKind, Entry, MessageChange, MessageState, Meta};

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
    partitions: PartitionSet<()>,
}

impl Node {
    fn new() -> Self {
        let mut world = World::new(&["n1"]);
        world.config.rooms.age_max_ms = 1_000_000;
        let partitions = world.partitions();
        Self { world, partitions }
    }

    fn send(&mut self, to: &StreamKey, messages: &[Message]) -> Vec<Outcome> {
        (self.partitions).append(
            &self.world.context(),
            to,
            messages.to_vec(),
            None,
            SendCondition::Always,
            (),
        );
        let answers = effects(&mut self.partitions)
            .into_iter()
            .filter_map(|effect| match effect {
                Effect::Settled { outcomes, .. } => Some(outcomes),
                _ => None,
            });
        answers.flatten().collect()
    }

    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.now += Duration::from_secs(1);
            self.partitions.tick(&self.world.context());
        }
    }

    fn partition(&self) -> PartitionId {
        self.world.context().partition(&room())
    }

    fn copy(&self) -> &PartitionLog {
        self.partitions.of(self.partition()).copy().unwrap()
    }

    fn first(&self) -> &Entry {
        self.copy().messages(&room()).next().unwrap()
    }
}

#[test]
fn a_refused_change_changes_nothing_and_only_an_append_stops_those_behind_it() {
    use Outcome::{Closed, Done, NotFound, OutOfOrder, Repeated, TooLarge};
    let mut node = Node::new();
    node.world.config.message_bytes_max = 6;
    let first = [
        (change("1", Edit, "m", "1"), NotFound),
        (open("m", r#""a""#), Done),
        (change("2", Append, "m", r#""b""#), Done),
        (change("2", Append, "m", r#""b""#), Repeated),
        (change("e", Edit, "m", "1234567"), TooLarge),
        (change("3", Append, "m", r#""cde""#), TooLarge),
        (change("4", Finish, "m", r#""cd""#), OutOfOrder),
    ];
    let second = [
        (change("4", Finish, "m", r#""cd""#), Done),
        (change("5", Append, "m", r#""""#), Closed),
        (change("6", Cancel, "m", "null"), Closed),
        (change("7", Delete, "2", "null"), NotFound),
    ];
    for batch in [&first[..], &second] {
        let (messages, outcomes): (Vec<_>, Vec<_>) = batch.iter().cloned().unzip();
        assert_eq!(node.send(&room(), &messages), outcomes);
    }
    node.pass(3);
    let message = &node.first().message;
    assert_eq!((message.body(), message.state()), (r#""abcd""#, None));
    assert!(!node.copy().is_changing() && node.partitions.changing.is_empty());
}

#[test]
fn an_open_message_is_cancelled_60_s_after_its_last_append() {
    let mut node = Node::new();
    node.send(&room(), &[open("m", r#""a""#)]);
    node.pass(50);
    node.send(&room(), &[change("1", Append, "m", r#""b""#)]);
    node.pass(OPEN_MS / 1000);
    assert!(node.first().is_open());
    node.pass(1);
    let message = node.first().as_of(Offset::MAX);
    assert_eq!(
        (message.body(), message.state()),
        (r#""ab""#, Some(MessageState::Cancelled))
    );
}

#[test]
fn an_unread_message_grows_only_within_the_limits_of_its_inbox() {
    let mut node = Node::new();
    node.world.config.inboxes.waiting_bytes_max = 100;
    let (inbox, text) = (
        StreamKey::from(&UserId::new("bob").unwrap()),
        format!("\"{:60}\"", ""),
    );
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
fn a_deleted_text_leaves_the_memory_at_once_and_its_mark_with_its_id() {
    let mut node = Node::new();
    node.send(
        &room(),
        &[open("m", r#""secret""#), change("1", Delete, "m", "null")],
    );
    assert!(!format!("{:?}", node.copy()).contains("secret"));
    assert_eq!(
        node.send(&room(), &[change("2", Edit, "m", "1")]),
        [Outcome::NotFound]
    );
    let (author, _) = open("m", "1").charge();
    assert_eq!(node.copy().marks(), 1);
    assert!(node.world.budget.usage_of(author).promised > 0);
    node.pass(2200);
    assert!(node.copy().stream(&room()).is_none() && node.copy().marks() == 0);
    assert_eq!(node.world.budget.usage_of(author).total(), 0);
}

#[test]
fn a_mark_deletes_the_text_of_a_backup_in_any_order() {
    let mut node = Node::new();
    node.send(&room(), &[open("m", r#""secret""#)]);
    let cursor = Cursor {
        backup: 1,
        partition: node.partition(),
        place: Bookmark::Start,
    };
    let save = |node: &mut Node| {
        let part = node
            .partitions
            .save_unserved(&node.world.context(), &cursor);
        part.unwrap().streams
    };
    let text = save(&mut node);
    node.send(&room(), &[change("1", Delete, "m", "null")]);
    let mut mark = save(&mut node);
    mark.retain(|part| part.messages.is_empty());
    for parts in [[text.clone(), mark.clone()], [mark, text]] {
        let mut restored = Node::new();
        for part in parts {
            (restored.partitions).restore(
                &restored.world.context(),
                cursor.partition,
                part,
                |_| (),
            );
        }
        assert!(restored.first().as_of(Offset::MAX).is_deleted());
    }
}

#[test]
fn a_replica_that_lacks_an_append_takes_no_later_one() {
    let mut node = Node::new();
    node.send(&room(), &[open("m", r#""a""#)]);
    let mut replica = node.copy().duplicate();
    node.send(&room(), &[change("1", Append, "m", r#""b""#)]);
    replica.skip_to(node.copy().history(), node.copy().end());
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
    let message = replica.messages(&room()).next().unwrap().as_of(Offset::MAX);
    assert_eq!((message.body(), replica.accepted(&key)), (r#""a""#, None));
}

#[test]
fn changes_are_not_unread_and_a_deleted_message_stops_counting() {
    let mut node = Node::new();
    let (name, bob) = (RoomName::new("r").unwrap(), UserId::new("bob").unwrap());
    let update = MemberUpdate {
        add: vec![bob.clone()],
        ..MemberUpdate::default()
    };
    (node
        .partitions
        .change_members(&node.world.context(), &name, &update, |_| ()))
    .unwrap();
    let mut after = |messages: &[Message]| {
        node.send(&room(), messages);
        let conversation = node.partitions.conversation(&node.world.context(), &name);
        let summary = conversation.unwrap().summary(&bob).unwrap();
        (summary.unread, summary.last.unwrap().1.body().to_owned())
    };
    let sent = [
        open("m", r#""a""#),
        open("n", r#""b""#),
        change("1", Append, "n", r#""c""#),
    ];
    assert_eq!(after(&sent), (2, r#""bc""#.into()));
    assert_eq!(
        after(&[change("2", Delete, "n", "null")]),
        (1, "null".into())
    );
}

#[test]
fn the_top_in_a_list_is_the_last_message_or_change_of_the_room() {
    let mut node = Node::new();
    let (name, bob) = (RoomName::new("r").unwrap(), UserId::new("bob").unwrap());
    let mut tops = Vec::new();
    for (message, user) in [
        (open("m", r#""a""#), "ann"),
        (change("1", Append, "m", r#""b""#), "carl"),
    ] {
        node.send(&room(), &[message]);
        node.partitions.opened.clear();
        let ctx = node.world.context();
        let sent = node.partitions.served(&ctx, &room()).unwrap().committed;
        let update = MemberUpdate {
            add: vec![bob.clone(), UserId::new(user).unwrap()],
            ..MemberUpdate::default()
        };
        (node.partitions.change_members(&ctx, &name, &update, |_| ())).unwrap();
        let conversation = node.partitions.conversation(&ctx, &name).unwrap();
        let top = conversation.summary(&bob).unwrap().top;
        assert!(sent < conversation.committed);
        let page = (node.partitions)
            .history(&ctx, &room(), Resume::After(top), 1024, Version::default())
            .unwrap();
        assert!(page.recovered && page.messages.is_empty() && top.offset <= sent);
        tops.push(top);
    }
    assert!(tops[0] < tops[1]);
}

/// Returns a node with two messages that have the id `m`.
fn with_reused_id() -> Node {
    let (mut node, ann) = (Node::new(), UserId::new("ann").unwrap());
    for body in [r#""first secret""#, r#""second secret""#] {
        let message = Message::new(&ann, "m", body, 0, false);
        assert_eq!(node.send(&room(), &[message]), [Outcome::Done]);
        node.pass(60);
    }
    node
}

#[test]
fn a_delete_and_its_mark_take_all_messages_with_a_reused_id() {
    let mut node = with_reused_id();
    let mut other = node.copy().duplicate();
    let deletes = ["1", "2"].map(|id| change(id, Delete, "m", "null"));
    assert_eq!(
        node.send(&room(), &deletes),
        [Outcome::Done, Outcome::NotFound]
    );
    assert_eq!(node.copy().messages(&room()).count(), 2);
    assert!(!format!("{:?}", node.copy()).contains("secret"));
    let mark = node.copy().keyed_entries(None).next().unwrap();
    let saved = SavedStream::of_entry(mark.stream, mark.key, mark.state);
    let (operations, _) = other
        .restore_operations(saved, 0, 1, &SentMarks::default())
        .unwrap();
    for operation in &operations {
        other.apply(1, operation);
    }
    assert!((other.messages(&room())).all(|entry| entry.as_of(Offset::MAX).is_deleted()));
}

#[test]
fn a_user_takes_over_the_unread_messages_of_a_backend_only_within_its_share_of_the_inbox() {
    for (bytes, count, fitting) in [(1, 30, 20), (30_000, 3, 2)] {
        let mut node = Node::new();
        node.world.config.inboxes.waiting_max = 40;
        node.world.config.inboxes.waiting_bytes_max = 128 * 1024;
        node.world.config.inboxes.ids_max = 1000;
        node.world.config.shares.user_of_inbox = 50;
        let inbox = StreamKey::Inbox(UserId::new("bob").unwrap());
        let body = format!("{:?}", "a".repeat(bytes));
        let mut outcomes = Vec::new();
        for number in 0..count {
            let mut message = open(&format!("m{number}"), &body);
            message.mark_of_backend();
            assert_eq!(node.send(&inbox, &[message]), [Outcome::Done]);
        }
        for number in 0..count {
            let append = change(&number.to_string(), Append, &format!("m{number}"), r#""""#);
            outcomes.extend(node.send(&inbox, &[append]));
        }
        let mut expected = vec![Outcome::Done; fitting];
        expected.resize(count, Outcome::OverInboxShare);
        assert_eq!(outcomes, expected);
    }
}
