//! Tests for a partition and a database that disagree.

use super::*;
use crate::ChangeKind::{Append, Delete, Finish, React};

#[test]
fn only_inboxes_store_messages_before_the_first_sync() {
    let mut owner = Owner::without_archive();
    owner.set_archive(true);
    let inbox = StreamKey::Inbox(user("bob"));
    let outcomes = [inbox, room()].map(|to| owner.try_send(&to, message("ann", "1")).1);
    assert_eq!(outcomes, [Outcome::Done, Outcome::Busy]);
}

#[test]
fn enabling_the_archive_reports_what_happened_without_it() {
    let mut owner = Owner::without_archive();
    owner.update_members(&["ann", "bob", "cy"], &[]);
    owner.send(message("ann", "1"));
    owner.set_archive(true);
    assert_eq!(owner.sync(), []);
    owner.archive();

    owner.set_archive(false);
    owner.send(change("ann", Delete, "1", "null"));
    owner.send(message("ann", "2"));
    owner.update_members(&[], &["cy"]);
    owner.set_archive(true);
    assert_eq!(owner.sync(), []);

    owner.passivate();
    owner.activate();
    assert_eq!(owner.texts(), ["1 null", "2 \"text\""]);
    assert_eq!([owner.unread("bob"), owner.unread("cy")], [Some(1), None]);
}

#[test]
fn an_interrupted_sync_unloads_nothing() {
    let mut owner = Owner::without_archive();
    owner.update_members(&["ann"], &[]);
    owner.set_archive(true);
    let ticket = archive_sync::begin(owner.view()).unwrap();
    let fence = owner.database.fence();
    owner.open(false);
    owner.write(|tx| archive_sync::finish(tx, ticket, &fence));
    assert_eq!(owner.residency(), Residency::Unsynced);

    assert_eq!(owner.sync(), []);
    assert_eq!(owner.residency(), Residency::Active);
}

#[test]
fn a_loss_is_repaired_from_the_archive() {
    let mut owner = Owner::new();
    owner.update_members(&["cy"], &[]);
    let first = owner.send(message("ann", "1"));
    let survivor = duplicate(owner.replica());
    owner.send(change("ann", Delete, "1", "null"));
    let lost = owner.send(message("ann", "2"));
    owner.update_members(&[], &["cy"]);
    owner.archive();

    owner.fall_back_to(survivor);
    assert_eq!(owner.residency(), Residency::Unsynced);
    assert_eq!(owner.sync(), [name()]);
    assert_eq!(owner.begin_load(), Load::Wait, "the room has events");
    owner.activate();

    assert_eq!(owner.texts(), ["1 null", "2 \"text\""]);
    assert_eq!([owner.unread("bob"), owner.unread("cy")], [Some(1), None]);
    assert!(!owner.resume(first).0);
    let retry = owner.try_send(&room(), message("ann", "2"));
    assert_eq!(retry, (lost.offset, Outcome::Repeated));
    assert!(owner.send(message("ann", "3")).offset > lost.offset);
}

#[test]
fn unread_counts_are_replayed_without_a_checkpoint() {
    let mut owner = Owner::new();
    owner.update_members(&["cy"], &[]);
    for id in 0..400 {
        let from = ["ann", "bob"][usize::from(id == 10 || id >= 390)];
        owner.send(message(from, &id.to_string()));
    }
    owner.archive();
    let counts = |owner: &Owner| ["ann", "bob", "cy"].map(|user| owner.unread(user));
    let before = counts(&owner);

    owner.fall_back_to(Replica::new(&owner.world.budget));
    owner.sync();
    owner.activate();
    assert_eq!(counts(&owner), before);
    assert_eq!(before, [Some(11), Some(389), Some(400)]);
}

#[test]
fn a_loss_does_not_truncate_a_message_that_the_archive_has_in_full() {
    let mut owner = Owner::new();
    owner.send(open_message("1"));
    let survivor = duplicate(owner.replica());
    owner.send(change("ann", Finish, "1", "\"b\""));
    owner.archive();

    owner.fall_back_to(survivor);
    for _ in 0..2 {
        owner.compact();
        owner.world.now += Duration::from_secs(3600);
    }
    owner.sync();
    owner.activate();
    assert_eq!(owner.texts(), ["1 \"ab\""]);
}

#[test]
fn unloading_keeps_the_appends_and_reactions_that_have_no_events() {
    let mut owner = Owner::new();
    owner.send(message("ann", "1"));
    owner.send(change("bob", React, "1", "\"+1\""));
    owner.send(open_message("2"));
    owner.send(change("ann", Append, "2", "\"b\""));

    owner.open(true);
    owner.sync();
    owner.activate();
    assert_eq!(owner.texts(), ["1 \"text\"", "2 \"ab\""]);
    let entries: Vec<_> = owner.replica().streams().messages(&room()).collect();
    assert!(!entries[0].reactions().is_empty());
    assert!(!entries[1].is_open());
}

#[test]
fn a_partition_that_another_owner_has_written_to_is_reloaded() {
    let mut owner = Owner::new();
    owner.archive();
    let expected = owner.database.sequence;
    owner.database.fence();
    let found = owner.database.write(&[]);
    owner.write(|tx| archive_sync::compare(tx, expected, found));
    assert_eq!(owner.sync(), [name()]);
}

#[test]
fn a_replaced_owner_does_not_fence_its_successor() {
    let mut owner = Owner::new();
    let expected = owner.database.sequence;
    let found = owner.database.fence().sequence;
    owner.log.is_stalled = true;
    owner.write(|tx| archive_sync::compare(tx, expected, found));
    assert_eq!(archive_sync::begin(owner.view()), None);
}

#[test]
fn an_accepted_rollback_is_refilled_from_memory() {
    for has_ring_lost_data in [false, true] {
        let mut owner = Owner::new();
        owner.archive();
        let standby = owner.database.clone();
        owner.send(message("ann", "1"));
        owner.archive();
        owner.send(message("ann", "2"));
        let expected = owner.database.sequence;
        owner.database = standby;
        if has_ring_lost_data {
            owner.open(true);
        }
        let compare = |owner: &mut Owner| {
            let found = owner.database.sequence;
            owner.write(|tx| archive_sync::compare(tx, expected, found));
        };
        compare(&mut owner);
        owner.archive();
        assert!(owner.database.sequence < expected, "nothing is written");

        owner.database.accept_loss(expected);
        compare(&mut owner);
        assert_eq!(owner.sync().len(), usize::from(has_ring_lost_data));
        owner.archive();
        assert_eq!(owner.database.load().messages.len(), 2);
    }
}

#[test]
fn an_old_loss_does_not_cause_another_sync_when_its_epoch_expires() {
    let mut owner = Owner::new();
    owner.open(true);
    owner.sync();
    owner.activate();
    owner.archive();
    owner.open(false);
    for _ in 0..20 {
        owner.world.now += Duration::from_secs(3600);
        owner.run(|tx, schedule, _| schedule.retention.run(tx, true));
    }
    assert!(!owner.replica().history().has_past());
    assert_eq!(owner.residency(), Residency::Active);
}

#[test]
fn read_positions_reach_the_archive_within_a_minute_even_after_a_failover() {
    let sweep_after = |owner: &mut Owner, seconds| {
        owner.world.now += Duration::from_secs(seconds);
        let idle_ms = u64::MAX;
        owner.run(|tx, schedule, _| {
            schedule
                .passivation
                .sweep(tx, idle_ms, &|_, _| true, &mut 0);
        });
        owner.archive();
    };
    let archived = |owner: &Owner| {
        let mut rows = owner.database.load().rows.into_iter();
        let bob = rows.find(|row| row.key == Key::Member(user("bob")));
        match bob.unwrap().state.value {
            crate::Value::Member(record) => record.read,
            other => panic!("{other:?}"),
        }
    };
    let mut owner = Owner::new();
    sweep_after(&mut owner, 0);
    for (id, has_failed_over) in [("1", false), ("2", true)] {
        let position = owner.send(message("ann", id));
        let read = MarkRead {
            room: name(),
            user: user("bob"),
            position: Some(position),
        };
        owner.call(read).unwrap();
        sweep_after(&mut owner, 10);
        assert!(archived(&owner) < position.offset);
        if has_failed_over {
            owner.open(false);
        }
        sweep_after(&mut owner, 40);
        assert_eq!(archived(&owner), position.offset);
    }
}
