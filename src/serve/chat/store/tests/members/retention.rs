//! How long conversations, their history and their tombstones last.

use super::*;
use crate::features::member_check::{self, MemberCheck};
use crate::features::members::meets_condition;
use crate::features::room_data::ReadRoomData;
use crate::{Consumer, FeedFilter, Viewer};

/// Long enough for a tombstone to outlive the deduplication window, in seconds.
const WINDOW: usize = 60;

impl Node {
    /// Returns a node whose `--max-absence` is ten times [`WINDOW`].
    fn with_long_absence() -> Self {
        let mut node = Self::new();
        node.world.config.absence_ms = 600_000;
        node.world.config.conversations.age_max_ms = Millis::from(u32::MAX);
        node
    }

    fn with_archive() -> Self {
        let mut node = Self::with_long_absence();
        node.world.config.feed.filter = FeedFilter::new(&[], true);
        node.world.config.feed.bytes_max = 1 << 18;
        node.store.sync_all(&node.world.context());
        node
    }

    /// Acknowledges the room's events on the archive's behalf.
    fn archive(&mut self) {
        let lane = self.replica().feed().lane(Consumer::Archive, &stream());
        let offsets = lane.unwrap().keys().copied().collect();
        let sequence = self.replica().sync_state().sequence;
        self.store.write_to(&self.world.context(), &stream(), |tx| {
            archive_sync::acknowledge(tx, &stream(), offsets, sequence);
        });
    }

    /// Adds and removes members, and updates their indexes.
    fn change(&mut self, add: &[&str], remove: &[&str]) {
        self.update(add, remove).unwrap();
        self.index();
    }

    fn index(&mut self) {
        for change in self.pending() {
            self.write_index(change);
        }
        self.settle();
    }

    fn is_conversation(&self) -> bool {
        self.replica().rows().is_conversation(&stream())
    }

    fn stored(&self) -> usize {
        self.replica().streams().messages(&stream()).count()
    }

    fn tombstones(&self) -> usize {
        let mut counts = StreamCounts::default();
        self.store.count(&mut counts);
        counts.tombstones
    }

    /// Returns whether a member's page of up to `count` messages is truncated.
    fn is_truncated(&self, name: &str, count: usize) -> bool {
        let room = self.conversation();
        let viewer = Viewer {
            visible_from: room.member(&user(name)).unwrap().visible_from(),
            user: None,
        };
        let page = history::latest(room.view, &stream(), None, count, usize::MAX, viewer);
        page.unwrap().is_truncated
    }

    fn back_up(&mut self) -> Vec<SavedStream> {
        let cursor = Cursor {
            backup: 1,
            content: crate::Content::Memory,
            partition: self.partition(),
            place: Bookmark::Start,
        };
        let part = self.store.save(&self.world.context(), &cursor);
        part.unwrap().streams
    }

    fn restore(&mut self, streams: Vec<SavedStream>) {
        let partition = self.partition();
        self.store
            .restore(&self.world.context(), partition, streams);
    }
}

#[test]
fn a_conversation_without_members_keeps_its_history() {
    let mut node = Node::with_long_absence();
    node.change(&["ann"], &[]);
    node.send(&stream(), "bob", 3);
    node.wait(1000);
    node.change(&[], &["ann"]);
    node.wait(500);
    assert_eq!((node.stored(), node.tombstones()), (3, 0));
    let read = ReadRoomData { room: room() };
    assert!(node.store.ask(&node.world.context(), read).is_ok());

    node.wait(2000);
    assert_eq!((node.is_conversation(), node.stored()), (true, 3));
}

#[test]
fn a_conversation_can_be_evicted_only_while_its_partition_is_archived() {
    let mut node = Node::with_long_absence();
    node.change(&["ann"], &[]);
    node.send(&stream(), "bob", 3);
    let evict = |node: &mut Node| {
        node.evict(&Eviction {
            partition: node.partition(),
            through: node.replica().history().position(node.replica().end()),
            user: None,
            for_conversations: true,
        });
        node.stored()
    };
    let (bob, _) = Message::new(&user("bob"), "1", "1", 0, false).charge();
    let history = |node: &Node| {
        let budget = &node.world.budget;
        [budget.usage(), budget.usage_of(bob)].map(|usage| usage.history > 0)
    };
    assert_eq!((history(&node), evict(&mut node)), ([false; 2], 3));

    node.store.sync_all(&node.world.context());
    assert_eq!(history(&node), [true; 2]);
    node.store
        .write_to(&node.world.context(), &stream(), archive_sync::displace);
    assert_eq!((history(&node), evict(&mut node)), ([false; 2], 3));

    node.store.sync_all(&node.world.context());
    assert_eq!(evict(&mut node), 1);
    let budget = Arc::clone(&node.world.budget);
    drop(node);
    assert_eq!(budget.usage().total() + budget.usage_of(bob).total(), 0);
}

#[test]
fn limits_wait_until_a_new_archive_has_the_conversation() {
    let mut node = Node::with_long_absence();
    node.world.config.conversations.read_max = 100;
    node.change(&["ann"], &[]);
    node.send(&stream(), "bob", 30);
    node.world.config.feed.filter = FeedFilter::new(&[], true);
    node.world.config.conversations.read_max = 10;
    node.world.config.conversations.age_max_ms = 1000;
    node.store.take_over(&node.world.context(), &stream());
    node.wait(WINDOW);
    assert_eq!(node.stored(), 30);
}

#[test]
fn an_erased_room_leaves_memory_after_the_dedupe_window() {
    let mut node = Node::with_long_absence();
    node.change(&["ann", "bob"], &[]);
    node.send(&stream(), "bob", 3);
    node.erase();
    assert!(!node.is_conversation());
    node.index();
    node.wait(35);
    assert_eq!(node.tombstones(), 7);
    node.wait(WINDOW);
    assert_eq!(node.tombstones(), 0);
    assert!(node.replica().rows().is_empty());
    assert!(node.replica().horizon() > 0);
}

#[test]
fn user_wide_tombstones_outlive_the_dedupe_window() {
    let mut node = Node::with_long_absence();
    let inbox = StreamKey::from(&user("ann"));
    for key in [Key::Sent, Key::Messages] {
        node.store.remove(&node.world.context(), &inbox, key);
    }
    let erase = erasure::EraseUser {
        user: user("ann"),
        id: None,
    };
    node.store.call(&node.world.context(), erase).unwrap();
    node.wait(3 * WINDOW);
    assert_eq!(node.tombstones(), 3);
}

#[test]
fn tombstones_stay_until_no_node_has_been_absent_for_a_whole_window() {
    let mut node = Node::with_long_absence();
    node.change(&["ann"], &[]);
    node.change(&[], &["ann"]);
    node.wait(30);
    node.world.placement.absent = 1;
    node.wait(3 * WINDOW);
    node.world.placement.absent = 0;
    node.wait(35);
    assert_eq!(node.tombstones(), 2);
    node.wait(WINDOW);
    assert_eq!(node.tombstones(), 0);
}

#[test]
fn a_tombstone_stays_until_the_archive_has_its_removal() {
    let mut node = Node::with_archive();
    node.change(&["ann"], &[]);
    node.send(&stream(), "bob", 1);
    node.archive();
    node.store.write_to(&node.world.context(), &stream(), |tx| {
        erasure::remove_messages(tx, &stream(), Key::Messages, TombstoneScope::ALL).unwrap();
    });
    node.wait(3 * WINDOW);
    assert_eq!(node.tombstones(), 1);
    node.archive();
    node.wait(5);
    assert_eq!(node.tombstones(), 0);
}

#[test]
fn a_removed_member_stays_removed_after_the_tombstone_has_expired() {
    let mut node = Node::with_long_absence();
    node.change(&["ann", "bob"], &[]);
    let before = node.replica().end();
    node.change(&[], &["ann"]);
    node.wait(WINDOW);
    assert_eq!(node.tombstones(), 0);

    let check = member_check::check(&node.conversation(), &user("ann"), Version::default());
    assert_eq!(check, MemberCheck::Removed);
    // A restarted or rebuilt replica derives everything from the remaining rows.
    let mut replica = Replica::new(&node.world.budget);
    replica.open(crate::EpochId::numbered(1), false);
    for part in (**node.replica()).checkpoint(0, node.replica().end(), 1 << 20) {
        replica.local_state_mut().load(0, part);
    }
    assert!(replica.rows().members_changed(&stream()) > before);
    let may_send = |replica: &Replica| {
        meets_condition(replica, &stream(), || user("ann"), SendCondition::Writer)
    };
    assert!(!may_send(&replica));

    // Only after a loss may the missing row be a lost membership.
    let mut replica = duplicate(node.replica());
    replica.open(crate::EpochId::numbered(9), true);
    assert!(may_send(&replica));
}

#[test]
fn only_the_oldest_page_is_truncated_and_only_by_dropped_messages() {
    let mut node = Node::with_long_absence();
    node.change(&["ann"], &[]);
    node.send(&stream(), "spammer", 2);
    let key = Key::MessagesFrom(user("spammer"));
    node.store.remove(&node.world.context(), &stream(), key);
    node.send(&stream(), "bob", 10);
    assert!(!node.is_truncated("ann", 50));

    node.send(&stream(), "bob", 5);
    assert!(node.is_truncated("ann", 10) && !node.is_truncated("ann", 9));
    assert_eq!(node.world.counters.conversation_messages_dropped.get(), 5);

    let late = UpdateMembers {
        add: vec![user("carl")],
        grant: Grant {
            hides_history: Some(true),
            ..Grant::default()
        },
        ..empty_update(room())
    };
    node.store.call(&node.world.context(), late).unwrap();
    assert!(!node.is_truncated("carl", 50));

    let mut restored = Node::with_long_absence();
    restored.restore(node.back_up());
    assert!(restored.is_truncated("ann", 50));

    node.store
        .remove(&node.world.context(), &stream(), Key::Messages);
    assert!(!node.is_truncated("ann", 50));
}

#[test]
fn messages_that_are_too_old_to_restore_truncate_the_history() {
    let mut old = Node::with_long_absence();
    old.change(&["ann"], &[]);
    old.send(&stream(), "bob", 3);
    let mut new = Node::new();
    new.wait(200);
    new.restore(old.back_up());
    assert!(new.stored() == 1 && new.is_truncated("ann", 50));
}

#[test]
fn a_conversation_without_members_is_restored_as_a_conversation() {
    let mut old = Node::with_long_absence();
    old.change(&["ann"], &[]);
    old.send(&stream(), "bob", 3);
    old.change(&[], &["ann"]);
    let mut new = Node::with_long_absence();
    for saved in old.back_up() {
        new.restore(vec![saved]);
        // That is beyond the age of plain rooms.
        new.wait(30);
    }
    assert_eq!((new.is_conversation(), new.stored()), (true, 3));
}

#[test]
fn a_restore_ends_a_conversation_only_if_its_erasure_is_the_newest_change() {
    let mut old = Node::with_long_absence();
    old.change(&["ann"], &[]);
    old.send(&stream(), "bob", 3);
    let before = old.back_up();
    old.erase();
    old.index();
    let erased = old.back_up();
    old.change(&["carl"], &[]);
    old.send(&stream(), "bob", 2);
    let reused = old.back_up();

    for (backups, expected) in [
        (vec![&before, &erased], (false, 0)),
        (vec![&erased, &before], (false, 0)),
        (vec![&reused], (true, 2)),
        (vec![&reused, &erased, &before], (true, 2)),
        (vec![&before, &reused], (true, 2)),
    ] {
        let mut new = Node::with_long_absence();
        for backup in backups {
            new.restore(backup.clone());
        }
        assert_eq!((new.is_conversation(), new.stored()), expected);
    }
}
