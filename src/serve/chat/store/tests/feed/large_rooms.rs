//! Tests for `unread` events in rooms with more than 1,000 members.

use super::*;
use crate::features::notices::{self, NoticeContext, Overdue};

const NO_NOTICES: [&str; 0] = [];

/// Returns a node whose room has the members `u0`, `u1`, and so on.
fn room_with_members(members: usize) -> Node {
    let mut world = World::new(&["n1"]);
    world.budget = Arc::new(Budget::new(100_000_000, 100));
    world.config.room_members_max = 100_000;
    let mut node = Node::of(world, &[WebhookEvent::Unread]);
    node.world.config.conversations.read_max = 1000;
    node.world.config.feed.bytes_max = 10_000_000;
    node.add_members((0..members).map(|number| user(&format!("u{number}"))));
    node
}

fn mentioning(users: &str) -> Meta<'_> {
    Meta {
        mentions: Some(Mentions(users)),
        ..Meta::default()
    }
}

fn post(node: &mut Node, id: &str, meta: Meta<'_>) -> Position {
    let message = Message::joined("u0", id, meta, r#""a""#, 0, false);
    node.append(&room(), message)
}

fn set_alerts(node: &mut Node, member: &str, alerts: &str) {
    let meta = Meta {
        change: Some(MessageChange::new(ChangeKind::Prefs, "m")),
        ..Meta::default()
    };
    let body = format!(r#"["{alerts}",{{}}]"#);
    let change = Message::joined(member, alerts, meta, &body, 0, false);
    node.append(&room(), change);
}

/// Lets all messages become overdue, and returns the sorted events.
fn pushes(node: &mut Node) -> Vec<String> {
    node.advance(30);
    let mut notices = node.take_webhooks(&room());
    notices.sort();
    notices
}

#[test]
fn a_mention_notifies_each_member_who_has_not_read_or_muted_it() {
    let mut node = room_with_members(1001);
    set_alerts(&mut node, "u2", "mentions");
    set_alerts(&mut node, "u3", "none");
    let at = post(&mut node, "m", mentioning("u0\nu1\nu2\nu3\nu4\nstranger"));
    let ctx = node.world.context();
    let read = node.store.mark_read(&ctx, &name(), &user("u4"), at);
    read.unwrap();
    post(&mut node, "later", Meta::default());
    assert_eq!(pushes(&mut node), ["u1 m 2", "u2 m 2"]);
    post(&mut node, "last", Meta::default());
    assert_eq!(pushes(&mut node), NO_NOTICES);
    set_alerts(&mut node, "u3", "all");
    assert_eq!(pushes(&mut node), ["u3 m 3"]);
}

#[test]
fn an_edit_that_adds_a_mention_notifies_and_a_deleted_mention_does_not() {
    let mut node = room_with_members(1001);
    post(&mut node, "m", Meta::default());
    let deleted = Message::joined("ann", "deleted", mentioning("u2"), "1", 0, false);
    node.append(&room(), deleted);
    node.change(Delete, "deleted", "null");
    assert_eq!(pushes(&mut node), NO_NOTICES);
    let edit = Meta {
        change: Some(MessageChange::new(Edit, "m")),
        ..mentioning("u1")
    };
    post(&mut node, "edit", edit);
    assert_eq!(pushes(&mut node), ["u1 m 1"]);
}

#[test]
fn a_mention_in_a_streaming_message_notifies_when_the_message_ends() {
    let mut node = room_with_members(1001);
    let open = Meta {
        state: Some(MessageState::Open),
        ..mentioning("u1")
    };
    post(&mut node, "m", open);
    assert_eq!(pushes(&mut node), NO_NOTICES);
    node.advance(31);
    assert_eq!(pushes(&mut node), ["u1 m 1"]);
}

#[test]
fn a_new_owner_sends_missing_notices_without_duplicates() {
    let mut node = room_with_members(1001);
    post(&mut node, "a", mentioning("u1"));
    assert_eq!(pushes(&mut node), ["u1 a 1"]);
    post(&mut node, "b", mentioning("u2"));
    let ctx = node.world.context();
    while node.store.shared.unread.pop(u64::MAX).is_some() {}
    node.store.take_over(&ctx, &room());
    assert_eq!(pushes(&mut node), ["u2 b 2"]);
}

#[test]
fn replacing_a_waiting_notice_keeps_the_mentions_of_its_other_recipients() {
    let mut node = room_with_members(1001);
    post(&mut node, "a", mentioning("u1\nu2"));
    node.advance(30);
    post(&mut node, "b", mentioning("u1"));
    assert_eq!(pushes(&mut node), ["u1 b 2", "u2 a 2"]);
}

#[test]
fn a_dropped_notice_is_substituted_by_a_mention_from_another_sender() {
    let mut node = room_with_members(1001);
    let earlier = Message::joined("u5", "a", mentioning("u1"), "1", 0, false);
    node.append(&room(), earlier);
    node.send(&room(), "plain");
    post(&mut node, "b", mentioning("u1"));
    node.advance(30);
    node.trim();
    assert_eq!(pushes(&mut node), ["gap 1", "u1 a 3"]);
}

#[test]
fn a_room_that_grows_loses_no_waiting_notice() {
    let mut node = room_with_members(1000);
    post(&mut node, "a", Meta::default());
    node.advance(30);
    node.add_members([user("new")]);
    post(&mut node, "b", mentioning("u1"));
    let notices = pushes(&mut node);
    assert_eq!(notices.len(), 999);
    assert!(notices.contains(&"u1 b 2".to_owned()));
    post(&mut node, "c", Meta::default());
    assert_eq!(pushes(&mut node), NO_NOTICES);
}

#[test]
fn a_room_that_shrinks_notifies_everyone_again() {
    let mut node = room_with_members(1001);
    post(&mut node, "a", mentioning("u1"));
    assert_eq!(pushes(&mut node), ["u1 a 1"]);
    post(&mut node, "b", Meta::default());
    let update = UpdateMembers {
        remove: vec![user("u2")],
        ..empty_update(name())
    };
    let ctx = node.world.context();
    let removed = node.store.write_to(&ctx, &room(), |tx| update.execute(tx));
    removed.unwrap();
    assert_eq!(pushes(&mut node).len(), 999);
}

#[test]
fn a_message_that_is_dropped_early_does_not_repeat_an_old_mention() {
    let mut node = room_with_members(1001);
    post(&mut node, "a", mentioning("u1"));
    assert_eq!(pushes(&mut node), ["u1 a 1"]);
    let after = node.end(&room()).offset;
    post(&mut node, "b", mentioning("u2"));
    let overdue = Overdue {
        after,
        through: 0,
        is_displaced: true,
    };
    let scan = notices::scan_unread(node.replica(&room()), &room(), overdue, context());
    assert_eq!(scan.operations.len(), 2, "one event, and u2's membership");
}

fn context() -> NoticeContext {
    NoticeContext {
        clock: Version::default(),
        body_bytes_max: 1000,
    }
}

#[test]
fn scan_cost_is_independent_of_the_member_count() {
    let reads = [1001, 20_000].map(|members| {
        let mut node = room_with_members(members);
        let overdue = Overdue {
            after: 0,
            through: post(&mut node, "m", mentioning("u1\nu2")).offset,
            is_displaced: false,
        };
        let scan = notices::scan_unread(node.replica(&room()), &room(), overdue, context());
        assert_eq!(scan.operations.len(), 3);
        scan.reads
    });
    assert_eq!(reads[0], reads[1]);
}

#[test]
fn thousands_of_mentions_are_spread_over_several_scans() {
    let mut node = room_with_members(2501);
    let names: Vec<_> = (1..=2500).map(|number| format!("u{number}")).collect();
    for users in names.chunks(Mentions::USERS_MAX) {
        post(&mut node, &users[0], mentioning(&users.join("\n")));
    }
    node.advance(10);
    assert_eq!(node.take_webhooks(&room()).len(), 1000);
    assert_eq!(pushes(&mut node).len(), 1500);
}
