//! Tests for the events that are waiting for the database, and for the callers that wait with them.

use super::*;
use crate::ChangeKind::Delete;

const BACKLOG_BYTES_MAX: usize = 200_000;

fn with_small_backlog() -> Owner {
    let mut owner = Owner::new();
    owner.world.config.feed.bytes_max = BACKLOG_BYTES_MAX;
    owner
}

fn backlog_bytes(owner: &Owner) -> usize {
    owner.world.budget.feed_usage().backlog_bytes
}

/// Sends messages until the backlog rejects one.
fn flood(owner: &mut Owner, to: &StreamKey, from: &str) {
    let mut outcomes = (0..10_000).map(|id| owner.try_send(to, message(from, &id.to_string())).1);
    let rejection = outcomes.find(|outcome| *outcome != Outcome::Done);
    assert_eq!(rejection, Some(Outcome::Busy));
}

#[test]
fn the_heaviest_sender_stops_first_and_removals_never_do() {
    let mut owner = with_small_backlog();
    flood(&mut owner, &room(), "ann");
    let percent = 100 * backlog_bytes(&owner) / BACKLOG_BYTES_MAX;
    assert!((50..60).contains(&percent), "{percent}");
    owner.send(message("bob", "1"));

    owner.world.config.feed.bytes_max = 0;
    let (_, outcome) = owner.try_send(&room(), message("cy", "1"));
    assert_eq!(outcome, Outcome::Busy);
    owner.send(change("ann", Delete, "1", "null"));
    owner.update_members(&[], &["bob"]);

    owner.world.config.feed.bytes_max = BACKLOG_BYTES_MAX;
    owner.archive();
    owner.send(message("ann", "later"));
}

#[test]
fn a_full_backlog_rejects_messages_for_inboxes_and_plain_rooms_and_drops_none() {
    let plain = StreamKey::Room(RoomName::new("plain").unwrap());
    for stream in [StreamKey::Inbox(user("bob")), plain] {
        let mut owner = with_small_backlog();
        owner.world.config.inboxes = owner.world.config.rooms;
        flood(&mut owner, &stream, "ann");
        let usage = owner.world.budget.feed_usage();
        assert!(
            usage.backlog_bytes > BACKLOG_BYTES_MAX / 2,
            "{stream:?}: {usage:?}"
        );
        assert_eq!(usage.expendable_bytes, 0, "{stream:?}");

        let lane = owner.replica().feed().lane(Consumer::Archive, &stream);
        let offsets = lane.unwrap().keys().copied().collect();
        owner.write(|tx| feed::settle(tx, Consumer::Archive, &stream, offsets));
        let (_, outcome) = owner.try_send(&stream, message("ann", "later"));
        assert_eq!(outcome, Outcome::Done, "{stream:?}");
    }
}

#[test]
fn a_blocked_room_does_not_stop_the_others() {
    let mut owner = with_small_backlog();
    let blocked = RoomName::new("blocked").unwrap();
    let update = UpdateMembers {
        add: vec![user("eve")],
        ..empty_update(blocked.clone())
    };
    owner.call(update).unwrap();
    let blocked = StreamKey::Room(blocked);
    for sender in 0..100 {
        flood(&mut owner, &blocked, &format!("user{sender}"));
    }
    let percent = 100 * backlog_bytes(&owner) / BACKLOG_BYTES_MAX;
    assert!((50..70).contains(&percent), "{percent}");

    // This is more than the whole backlog could hold, but each message leaves it again.
    for id in 0..1000 {
        owner.send(message("ann", &id.to_string()));
        owner.archive();
    }
}

#[test]
fn messages_in_a_gap_are_archived_when_their_room_gets_a_member() {
    let mut owner = Owner::without_archive();
    owner.set_archive(true);
    owner.sync();
    let position = owner.send(message("ann", "1"));
    owner.write(|tx| feed::drop_part(tx, Consumer::Archive, &room(), position.offset, 0, true));
    owner.update_members(&["ann"], &[]);

    owner.passivate();
    owner.activate();
    assert_eq!(owner.texts(), ["1 \"text\""]);
}

#[test]
fn a_removal_takes_effect_immediately_but_succeeds_only_once_it_is_archived() {
    for (is_archived, expected) in [(true, Outcome::Done), (false, Outcome::Unknown)] {
        let mut world = World::new(&["n1"]);
        world.config.feed.filter = FeedFilter::new(&[], true);
        world.config.feed.bytes_max = BACKLOG_BYTES_MAX;
        let mut store = world.store();
        let ctx = world.context();
        store.sync_all(&ctx);
        let add = UpdateMembers {
            add: vec![user("ann")],
            ..empty_update(name())
        };
        store.call(&ctx, add).unwrap();
        let remove = UpdateMembers {
            remove: vec![user("ann")],
            ..empty_update(name())
        };
        store.submit(&ctx, remove);
        assert_eq!(store.summary(&ctx, &name(), "ann"), None);
        let is_settled = |effect: &Effect<_, _>| matches!(effect, Effect::Settled { .. });
        assert!(!store.effects().iter().any(is_settled));

        if is_archived {
            store.write_to(&ctx, &room(), |tx| {
                let lane = tx.replica().feed().lane(Consumer::Archive, &room());
                let offsets = lane.unwrap().keys().copied().collect();
                let sequence = tx.replica().sync_state().sequence;
                archive_sync::acknowledge(tx, &room(), offsets, sequence);
            });
        } else {
            world.now += Duration::from_millis(ARCHIVE_WAIT_MS);
            store.tick(&world.context());
        }
        assert_eq!(store.settled().1, [expected]);
    }
}
