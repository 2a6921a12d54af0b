//! Tests for the unread counts of messages that have left memory.

use super::*;
use crate::ChangeKind::Finish;
use crate::features::read_positions::{self, MarkRead};
use crate::features::{purged, retention};
use crate::{Key, ReadMark};

impl Owner {
    /// Sends messages from ann, and returns their positions.
    fn send_many(&mut self, ids: std::ops::Range<u64>) -> Vec<Position> {
        ids.map(|id| self.send(message("ann", &id.to_string())))
            .collect()
    }

    fn mark_read(&mut self, position: Position) {
        let read = MarkRead {
            room: name(),
            user: user("bob"),
            position: Some(position),
        };
        self.call(read).unwrap();
    }

    /// Leaves bob with a message of which he has read the beginning, and two that he has read.
    fn read_a_beginning(&mut self) {
        self.send(open_message("open"));
        let read = self.send_many(1000..1002)[1];
        self.mark_read(read);
        self.send(change("ann", Finish, "open", "\"b\""));
        assert_eq!(self.unread("bob"), Some(1));
    }

    fn uncount_purged(&mut self, remaining: Vec<u64>) {
        let suspects = self.write(|tx| purged::begin(tx, &room()));
        let suspects = suspects.unwrap().unwrap();
        assert!(self.write(|tx| purged::finish(tx, &room(), &suspects, remaining)));
    }
}

/// Returns a room in which only the archive has the first 344 of 600 messages.
fn long_room() -> (Owner, Vec<Position>) {
    let mut owner = Owner::new();
    let mut positions = Vec::new();
    for first in [0, 300] {
        positions.extend(owner.send_many(first..first + 300));
        owner.archive();
    }
    owner.passivate();
    owner.activate();
    (owner, positions)
}

#[test]
fn only_purged_messages_are_uncounted() {
    let (mut owner, _) = long_room();
    // The archive has not looked between its two lowest numbers.
    owner.uncount_purged([11].into_iter().chain(100..=600).collect());
    assert_eq!(owner.unread("bob"), Some(590));
    owner.uncount_purged([11].into_iter().chain(11..=40).chain(51..=600).collect());
    assert_eq!(owner.unread("bob"), Some(580));
    owner.uncount_purged(Vec::new());
    assert_eq!(owner.unread("bob"), Some(256));
}

#[test]
fn a_dropped_message_that_awaits_the_archive_is_not_purged() {
    let mut owner = Owner::new();
    let through = owner.send_many(0..3)[1].offset;
    let stream = room();
    owner.write(|tx| tx.append(&Operation::Drop { stream, through }));
    assert!(
        owner
            .write(|tx| purged::begin(tx, &room()))
            .unwrap()
            .is_none()
    );
    owner.archive();
    assert!(
        owner
            .write(|tx| purged::begin(tx, &room()))
            .unwrap()
            .is_some()
    );
}

#[test]
fn the_archive_age_expires_even_the_last_message_of_an_active_room() {
    let mut owner = Owner::new();
    owner.world.config.archive_age_ms = Some(5000);
    let expire_after = |owner: &mut Owner, seconds| {
        owner.world.now += Duration::from_secs(seconds);
        owner.write(|tx| retention::Retention::default().run(tx, false));
        (owner.unread("bob"), owner.texts().len())
    };
    owner.send_many(0..2);
    assert_eq!(expire_after(&mut owner, 3), (Some(2), 2));
    owner.send_many(2..3);
    assert_eq!(expire_after(&mut owner, 3), (Some(1), 1));
    assert_eq!(expire_after(&mut owner, 3), (Some(0), 0));
}

#[test]
fn the_archive_corrects_a_read_position_that_was_rounded_down() {
    let (mut owner, positions) = long_room();
    owner.mark_read(positions[99]);
    assert!(owner.unread("bob") > Some(500));
    let read = ReadMark {
        room: room(),
        user: user("bob"),
        through: positions[99].offset,
    };
    owner.write(|tx| tx.append_all(read_positions::count_operation(tx.replica(), &read, 101)));
    assert_eq!(owner.unread("bob"), Some(500));
}

#[test]
fn an_unread_ending_stays_unread_after_its_message_is_dropped() {
    let mut owner = Owner::new();
    owner.read_a_beginning();
    let last = owner.send_many(0..300)[299];
    owner.passivate();
    owner.activate();
    assert_eq!(owner.unread("bob"), Some(301));
    owner.mark_read(last);
    assert_eq!(owner.unread("bob"), Some(0));
}

#[test]
fn an_unread_ending_is_replayed_without_a_checkpoint() {
    let mut owner = Owner::new();
    owner.read_a_beginning();
    // A change to a membership is archived at once, along with its read position.
    owner.update_members(&["bob"], &[]);
    owner.archive();
    owner.fall_back_to(Replica::new(&owner.world.budget));
    owner.sync();
    owner.activate();
    assert_eq!(owner.unread("bob"), Some(1));
}

#[test]
fn activation_reports_the_tombstone_of_an_erased_member() {
    let mut owner = Owner::new();
    owner.passivate();
    let erased = owner.replica().clock().next();
    owner.database.erased_users.push((user("bob"), erased));
    owner.activate();
    owner.archive();
    let rows = owner.database.load().rows;
    let bob = rows.iter().find(|row| row.key == Key::Member(user("bob")));
    assert!(bob.unwrap().state.value.is_tombstone());
}
