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
fn messages_from_before_the_first_member_join_the_backlog() {
    let mut owner = Owner::without_archive();
    owner.set_archive(true);
    owner.sync();
    let position = owner.send(message("ann", "1"));
    assert_eq!(backlog_bytes(&owner), 0);
    owner.update_members(&["ann"], &[]);
    owner.write(|tx| feed::drop_part(tx, Consumer::Archive, &room(), position.offset, 0, true));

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
