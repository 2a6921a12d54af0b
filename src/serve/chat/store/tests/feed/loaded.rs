//! Tests for changes to messages that only the archive has.

use super::*;
use crate::ChangeKind::React;
use crate::features::eviction::Eviction;
use crate::state::testing::{duplicate, state_of};

/// Returns a node whose room has dropped and archived `a`, and the positions of `a` to `d`.
fn with_archived(members: &[&str]) -> (Node, [Position; 4]) {
    let mut node = Node::new(&[]);
    node.add_members(members.iter().copied().map(user));
    let positions = ["a", "b", "c", "d"].map(|id| node.send(&room(), id));
    node.archive(usize::MAX);
    (node, positions)
}

fn change(kind: ChangeKind, id: &str, body: &str) -> Message {
    let meta = Meta {
        change: Some(MessageChange::new(kind, "a")),
        ..Meta::default()
    };
    Message::joined("ann", id, meta, body, 0, false)
}

impl Node {
    fn try_append(&mut self, to: &StreamKey, message: &Message) -> Outcome {
        let ctx = self.world.context();
        self.store.append(&ctx, to, vec![message.clone()])[0]
    }

    /// Returns whether a reader recovers, and the offset and body of each change that it receives.
    fn changes_after(&self, key: &StreamKey, from: Resume) -> (bool, Vec<(Offset, String)>) {
        let ctx = self.world.context();
        let view = self.store.view_of(&ctx, key).unwrap();
        let page = history::after(&ctx, view, key, from, 1000, Viewer::default()).unwrap();
        let changes = page.messages.iter().map(|(_, message)| {
            let change = message.change().expect("no message is new");
            (change.offset, message.body().to_owned())
        });
        (page.recovered, changes.collect())
    }

    fn loaded(&self) -> usize {
        self.replica(&room()).streams().loaded(&room()).len()
    }

    fn unread(&self, name: &str) -> u64 {
        let summary = self
            .store
            .summary(&self.world.context(), &super::name(), name);
        summary.unwrap().unread
    }
}

#[test]
fn a_loaded_message_keeps_its_position_and_outlasts_newer_messages() {
    let (mut node, [a, .., d]) = with_archived(&[]);
    node.change(Edit, "a", "2");
    let changes = node.changes_after(&room(), Resume::After(d));
    assert_eq!(changes, (true, vec![(a.offset, "2".to_owned())]));

    for id in ["e", "f", "g", "h"] {
        node.send(&room(), id);
    }
    assert_eq!(node.loaded(), 1);
    let page = node.page(None, 10, 0);
    let (records, _) = page.messages();
    let ids: String = records.iter().map(|record| record.message.id()).collect();
    assert_eq!(ids, "abcdefgh");
    assert_eq!((records[0].position, records[0].message.body()), (a, "2"));
}

#[test]
fn a_page_has_a_reaction_to_a_loaded_message_before_it_is_compacted() {
    let (mut node, _) = with_archived(&[]);
    node.change(React, "a", r#""+1""#);
    let page = node.page(None, 10, 0);
    assert_eq!(page.messages().0[0].reactions.iter().count(), 1);
}

#[test]
fn appends_and_cancels_do_not_find_a_message_that_a_reaction_has_loaded() {
    let (mut node, _) = with_archived(&[]);
    node.change(React, "a", r#""+1""#);
    assert_eq!(node.loaded(), 1);
    for kind in [ChangeKind::Append, ChangeKind::Finish, ChangeKind::Cancel] {
        let outcome = node.try_append(&room(), &change(kind, "late", r#""x""#));
        assert_eq!(outcome, Outcome::NotFound, "{kind:?}");
    }
}

#[test]
fn only_deleting_a_loaded_message_changes_the_unread_count() {
    let (mut node, _) = with_archived(&["ann", "bob"]);
    node.change(Edit, "a", "2");
    assert_eq!((node.loaded(), node.unread("bob")), (1, 4));
    node.change(Delete, "a", "null");
    assert_eq!(node.unread("bob"), 3);
}

#[test]
fn deleting_a_message_from_before_the_conversation_uncounts_no_other() {
    let (mut node, [.., d]) = with_archived(&[]);
    let drop = Operation::Drop {
        stream: room(),
        through: d.offset,
    };
    let ctx = node.world.context();
    node.store.write_to(&ctx, &room(), |tx| tx.append(&drop));
    node.add_members([user("bob")]);
    node.send(&room(), "e");
    node.change(Delete, "a", "null");
    assert_eq!((node.loaded(), node.unread("bob")), (1, 1));
}

#[test]
fn an_empty_inbox_delivers_the_change_and_has_nothing_unread() {
    let mut node = Node::new(&[]);
    let inbox = StreamKey::from(&user("bob"));
    let edit = change(Edit, "c", "2");
    assert_eq!(node.try_append(&inbox, &edit), Outcome::Busy);
    let message = Message::new(&user("ann"), "a", "1", 0, false);
    let record = MessageRecord::new(message, Position::START, Version(1));
    node.store.complete_lookup(edit.key(&inbox), Ok(record));
    assert_eq!(node.try_append(&inbox, &edit), Outcome::Done);
    assert_eq!(node.try_append(&inbox, &edit), Outcome::Repeated);

    let (_, changes) = node.changes_after(&inbox, Resume::Unread);
    assert_eq!(changes, [(0, "2".to_owned())]);
    let replica = node.replica(&inbox);
    assert_eq!(replica.stream(&inbox).unwrap().unread().messages, 0);
    let state = |replica| state_of(replica, 0, &inbox).unwrap();
    assert_eq!(state(&duplicate(replica)), state(replica));

    node.store
        .ack(&node.world.context(), &inbox, node.end(&inbox));
    assert_eq!(node.changes_after(&inbox, Resume::Unread).1, []);
}

#[test]
fn a_lookup_that_predates_another_change_is_repeated() {
    for is_in_flight in [false, true] {
        let (mut node, _) = with_archived(&[]);
        let old = node.rows.values().next().unwrap().clone();
        let reaction = change(React, "slow", r#""+1""#);
        assert_eq!(node.try_append(&room(), &reaction), Outcome::Busy);
        node.store.events();
        let key = reaction.key(&room());
        if !is_in_flight {
            node.store.complete_lookup(key, Ok(old.clone()));
        }
        node.change(Edit, "a", "2");
        node.store.write_to(&node.world.context(), &room(), |tx| {
            let offsets = vec![tx.replica().streams().loaded(&room())[0].offset];
            let stream = room();
            tx.append(&Operation::Evict { stream, offsets });
        });
        if is_in_flight {
            node.store.complete_lookup(key, Ok(old));
        }
        assert_eq!(node.try_append(&room(), &reaction), Outcome::Busy);
    }
}

#[test]
fn a_new_message_displaces_a_loaded_one_with_its_id() {
    let (mut node, _) = with_archived(&[]);
    node.change(Edit, "a", "2");
    node.advance(200);
    assert_eq!(node.loaded(), 1);
    node.send(&room(), "a");
    assert_eq!(node.loaded(), 0);
}

#[test]
fn evicting_a_loaded_message_leaves_a_gap() {
    let (mut node, [.., d]) = with_archived(&[]);
    node.change(Edit, "a", "2");
    let ctx = node.world.context();
    let eviction = Eviction {
        partition: ctx.partition(&room()),
        through: node.end(&room()),
        user: Some(user("ann")),
        for_conversations: false,
    };
    node.store
        .write_to(&ctx, &room(), |tx| eviction.apply(tx, |_| true));
    assert_eq!(
        node.changes_after(&room(), Resume::After(d)),
        (false, vec![])
    );
}
