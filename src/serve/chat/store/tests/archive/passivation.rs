//! Tests that a room leaves memory only when that is safe, and returns unchanged.

use super::*;
use crate::ChangeKind::{Append, Delete, Edit, Finish, React};
use crate::features::erasure::EraseRoom;
use crate::features::passivation::WINDOW_MESSAGES;
use crate::features::room_data::RoomData;
use crate::model::limits::Author;
use crate::{Data, STUB_BYTES, Usage};

/// Uses every feature that leaves a trace in a room. Returns the positions along the way.
fn converse(owner: &mut Owner) -> Vec<Position> {
    let data = Data::parse(r#"{"title":"Late parcel"}"#).unwrap();
    owner
        .write(|tx| tx.put::<RoomData>(&room(), &(), data))
        .unwrap();
    owner.update_members(&["cy", "dan"], &[]);
    let mut positions = vec![Position::START];
    for message in [
        message("ann", "1"),
        message("bob", "2"),
        message("ann", "3"),
        open_message("4"),
        change("ann", Append, "4", "\"b\""),
        message("ann", "5"),
        change("ann", Finish, "4", "\"c\""),
        change("ann", Edit, "1", "\"edited\""),
        change("ann", Delete, "3", "null"),
        change("bob", React, "5", "\"+1\""),
    ] {
        positions.push(owner.send(message));
    }
    let read = MarkRead {
        room: name(),
        user: user("cy"),
        position: Some(positions[2]),
    };
    owner.call(read).unwrap();
    owner.update_members(&[], &["dan"]);
    owner.compact();
    positions
}

#[test]
fn clients_see_no_difference_after_an_activation() {
    let mut owner = Owner::new();
    let positions = converse(&mut owner);
    let observe = |owner: &Owner| {
        let resumes: Vec<_> = positions.iter().map(|at| owner.resume(*at)).collect();
        let summaries = ["ann", "bob", "cy", "dan"].map(|user| owner.summary(user));
        (resumes, summaries)
    };
    let before = observe(&owner);
    assert_eq!(owner.unread("cy"), Some(2));

    for _ in 0..2 {
        owner.passivate();
        assert!(owner.replica().streams_with_data().next().is_none());
        owner.activate();
        assert_eq!(observe(&owner), before);
    }
    owner.send(message("bob", "6"));
    assert_eq!(owner.unread("cy"), Some(3));
}

#[test]
fn list_rows_agree_with_the_summaries_and_have_no_text() {
    let mut owner = Owner::new();
    let last = owner.send(message("ann", "1"));
    owner.passivate();
    let image = owner.database.image.clone().unwrap();
    let rows = image.list_rows.iter();
    let rows: Vec<_> = rows
        .map(|row| (row.user.as_str(), row.alerting, row.last_offset))
        .collect();
    assert_eq!(rows, [("ann", 0, last.offset), ("bob", 1, last.offset)]);
    for bytes in [&image.checkpoint, &image.list_rows[1].summary] {
        assert!(!bytes.windows(4).any(|window| window == b"text"));
    }
}

#[test]
fn a_long_room_keeps_its_counts_and_reports_the_messages_that_it_does_not_load() {
    let mut owner = Owner::new();
    let positions: Vec<_> = (0..300)
        .map(|id| owner.send(message("ann", &id.to_string())))
        .collect();
    owner.passivate();
    owner.activate();
    assert_eq!(owner.texts().len(), WINDOW_MESSAGES);
    assert_eq!(owner.unread("bob"), Some(300));
    let recovered = [42, 43].map(|index| owner.resume(positions[index]).0);
    assert_eq!(recovered, [false, true]);
}

#[test]
fn a_passive_room_costs_only_its_stub() {
    let mut owner = Owner::new();
    converse(&mut owner);
    owner.passivate();
    owner.activate();
    owner.passivate();
    owner.write(|tx| tx.append(&Operation::ExpireIds(tx.committed())));

    let budget = Arc::clone(&owner.world.budget);
    assert_eq!(budget.usage(), Usage::pinned(STUB_BYTES));
    assert_eq!(budget.feed_usage().backlog_bytes, 0);
    for name in ["ann", "bob"] {
        assert_eq!(budget.usage_of(Author::user(name)), Usage::NONE);
    }
    drop(owner);
    assert_eq!(budget.usage(), Usage::NONE);
}

#[test]
fn a_passive_room_never_looks_empty() {
    let mut owner = Owner::new();
    let first = owner.send(message("ann", "1"));
    let last = owner.send(message("ann", "2"));
    owner.passivate();
    owner.events.clear();

    let erase = EraseRoom {
        room: name(),
        id: None,
    };
    let remove = |tx: &mut Transaction<'_>| {
        erasure::remove_messages(tx, &room(), Key::Messages, TombstoneScope::ALL)
    };
    let outcomes = [
        Some(owner.try_send(&room(), message("ann", "3")).1),
        owner.call(summarize(&name(), "bob")).err(),
        owner.call(empty_update(name())).err(),
        owner.call(erase).err(),
        owner.write(remove).err(),
    ];
    assert_eq!(outcomes, [Some(Outcome::Busy); 5]);
    let is_activation = |event: &&Event| matches!(event, Event::Activate(_));
    assert_eq!(owner.events.iter().filter(is_activation).count(), 5);

    let ctx = owner.world.context();
    let is_served = |at, is_reader| {
        history::subscribe(&ctx, owner.view(), &room(), Resume::After(at), is_reader).is_ok()
    };
    assert!(is_served(last, true));
    assert!(!is_served(first, true) && !is_served(last, false));
}

#[test]
fn a_room_is_not_served_until_its_activation_has_committed() {
    let mut owner = Owner::new();
    owner.passivate();
    owner.log.is_stalled = true;
    owner.finish_load(owner.load()).unwrap();
    assert_eq!(owner.begin_load(), Load::Wait);
    assert_eq!(owner.call(summarize(&name(), "bob")), Err(Outcome::Busy));

    owner.log.is_stalled = false;
    owner.log.commit();
    assert!(owner.call(summarize(&name(), "bob")).is_ok());
}

#[test]
fn a_room_with_unfinished_work_stays_active() {
    let cases: [fn(&mut Owner); 5] = [
        |owner| _ = owner.send(open_message("2")),
        |owner| _ = owner.send(change("bob", React, "1", "\"+1\"")),
        |owner| {
            let update = UpdateMembers {
                add: vec![user("cy")],
                ..empty_update(name())
            };
            owner.call(update).unwrap();
        },
        |owner| owner.status.may_advance_horizon = false,
        |owner| owner.state.is_archive_behind = true,
    ];
    for (index, case) in cases.into_iter().enumerate() {
        let mut owner = Owner::new();
        owner.send(message("ann", "1"));
        case(&mut owner);
        assert!(!owner.try_passivate(), "case {index}");
    }
}

#[test]
fn a_room_stays_active_until_the_archive_has_its_image() {
    let mut owner = Owner::new();
    owner.archive();
    owner.sweep();
    owner.advance_passivations();
    assert!(!owner.is_passive());
    owner.archive();
    owner.advance_passivations();
    assert!(owner.is_passive());
}

#[test]
fn a_write_after_the_image_restarts_the_passivation() {
    let mut owner = Owner::new();
    owner.archive();
    owner.sweep();
    owner.send(message("ann", "1"));
    owner.archive();
    owner.advance_passivations();
    assert!(!owner.is_passive());

    owner.passivate();
    owner.activate();
    assert_eq!(owner.texts(), ["1 \"text\""]);
}

#[test]
fn an_overtaken_load_is_discarded() {
    let cases: [fn(&mut Owner); 4] = [
        Owner::activate,
        |owner| owner.open(false),
        |owner| _ = owner.add_sender_tombstone("bob"),
        |owner| {
            owner.activate();
            owner.update_members(&[], &["bob"]);
            owner.passivate();
        },
    ];
    for (index, overtake) in cases.into_iter().enumerate() {
        let mut owner = Owner::new();
        owner.passivate();
        let load = owner.load();
        overtake(&mut owner);
        assert_eq!(owner.finish_load(load), Err(Outcome::Busy), "case {index}");
    }
}

#[test]
fn erasing_other_users_does_not_starve_a_load() {
    let mut owner = Owner::new();
    owner.send(message("eve", "1"));
    owner.send(message("ann", "2"));
    owner.passivate();
    let load = owner.load();
    owner.add_sender_tombstone("eve");
    owner.finish_load(load).unwrap();
    assert_eq!(owner.texts(), ["2 \"text\""]);
}

#[test]
fn an_erased_user_leaves_no_membership_message_or_reaction() {
    let mut owner = Owner::new();
    owner.update_members(&["cy"], &[]);
    owner.send(message("ann", "1"));
    owner.send(message("bob", "2"));
    owner.send(change("bob", React, "1", "\"+1\""));
    owner.passivate();
    let version = owner.add_sender_tombstone("bob");
    owner.database.erased_users.push((user("bob"), version));

    owner.activate();
    assert_eq!(owner.texts(), ["1 \"text\""]);
    let last = owner.replica().streams().last_message(&room(), Offset::MAX);
    assert!(last.unwrap().reactions().is_empty());
    assert_eq!([owner.unread("bob"), owner.unread("cy")], [None, Some(1)]);

    // The erasure does not cover a later membership.
    owner.update_members(&["bob"], &[]);
    owner.passivate();
    owner.activate();
    assert_eq!(owner.unread("bob"), Some(0));
}

#[test]
fn an_activation_tells_readers_about_erased_reactions() {
    let mut owner = Owner::new();
    owner.update_members(&["cy", "dan"], &[]);
    owner.send(message("ann", "1"));
    let reactions = ["bob", "cy", "dan"].map(|user| change(user, React, "1", "\"+1\""));
    let [.., last] = reactions.map(|reaction| owner.send(reaction));
    owner.passivate();
    owner.add_sender_tombstone("bob");
    owner.add_sender_tombstone("dan");
    owner.activate();

    let entry = owner.replica().streams().last_message(&room(), Offset::MAX);
    let steps = entry.unwrap().reaction_steps().iter();
    let removals = steps.map(|step| (step.change.from(), step.change.change().unwrap().count));
    assert_eq!(removals.collect::<Vec<_>>(), [("bob", 2), ("dan", 1)]);
    let (recovered, changes) = owner.resume(last);
    assert_eq!((recovered, changes.len()), (true, 1));
}

#[test]
fn a_retry_is_recognized_after_an_activation() {
    let mut owner = Owner::new();
    let position = owner.send(message("ann", "1"));
    owner.passivate();
    owner.write(|tx| tx.append(&Operation::ExpireIds(tx.committed())));
    owner.activate();
    let retry = owner.try_send(&room(), message("ann", "1"));
    assert_eq!(retry, (position.offset, Outcome::Repeated));
}
