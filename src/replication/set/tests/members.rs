//! Single-node tests for memberships, unread counts and room indexes.

use ringpost_base::id::RoomName;
use ringpost_chat::{
    Account, Eviction, Evictor, IndexChange, Mentions, Meta, SavedStream, Shortage, Summary, Value,
    Versioned,
};

use super::*;
use crate::member_log::MemberLog;
use crate::{Conversation, MemberChangeKind, MemberUpdate, ReadError};

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn room() -> RoomName {
    RoomName::new("r").unwrap()
}

fn stream() -> StreamKey {
    StreamKey::Room(room())
}

struct Node {
    world: World,
    set: PartitionSet<()>,
    sent: usize,
}

impl Node {
    fn new() -> Self {
        let mut world = World::new(&["n1"]);
        world.config.conversations.age_max_ms = 100_000;
        world.config.conversations.read_max = 10;
        world.config.absence_ms = 50_000;
        let mut set = world.partitions();
        set.tick(&world.context());
        Self {
            world,
            set,
            sent: 0,
        }
    }

    fn partition(&self) -> PartitionId {
        self.world.context().partition(&stream())
    }

    fn replica(&self) -> &PartitionLog {
        self.set.of(self.partition()).replica().unwrap()
    }

    fn update(&mut self, add: &[&str], remove: &[&str]) -> Result<(), Outcome> {
        let update = MemberUpdate {
            add: add.iter().copied().map(user).collect(),
            remove: remove.iter().copied().map(user).collect(),
            ..MemberUpdate::default()
        };
        self.set
            .change_members(&self.world.context(), &room(), &update, |_| ())
    }

    /// Sends and delivers messages. Returns their positions.
    fn send(&mut self, to: &StreamKey, from: &str, count: usize) -> Vec<Position> {
        let ctx = self.world.context();
        let send = |_| {
            self.sent += 1;
            let message = Message::new(&user(from), &self.sent.to_string(), "1", 0, false);
            self.set
                .append(&ctx, to, vec![message], None, SendCondition::Always, ());
            let replica = self.set.of(ctx.partition(to)).replica().unwrap();
            let position = replica.history().position(replica.end());
            self.set.delivered(&ctx, to, position.offset);
            position
        };
        (0..count).map(send).collect()
    }

    fn read(&mut self, name: &str, at: Position) -> Result<(), ReadError> {
        self.set
            .mark_read(&self.world.context(), &room(), &user(name), at, |_| ())
    }

    fn summary(&self, name: &str) -> Option<Summary> {
        let conversation = self.set.conversation(&self.world.context(), &room());
        conversation.unwrap().summary(&user(name))
    }

    fn unread(&self, name: &str) -> u64 {
        self.summary(name).unwrap().unread
    }

    fn pending(&self) -> Vec<IndexChange> {
        self.set.pending_changes().collect()
    }

    fn settle(&mut self) {
        let pending = self.pending();
        self.set.clear_pending(&self.world.context(), &pending);
    }

    fn wait(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.world.now += Duration::from_secs(1);
            self.set.tick(&self.world.context());
        }
    }
}

#[test]
fn unread_includes_dropped_messages_and_reads_only_move_forward() {
    let mut node = Node::new();
    node.send(&stream(), "carl", 3);
    node.update(&["ann", "bob"], &[]).unwrap();
    assert_eq!(node.unread("ann"), 0);
    let positions = node.send(&stream(), "bob", 50);
    assert_eq!(node.replica().messages(&stream()).count(), 10);
    assert_eq!([node.unread("ann"), node.unread("bob")], [50, 0]);
    for (read, unread) in [(19, 30), (5, 30), (44, 5)] {
        node.read("ann", positions[read]).unwrap();
        assert_eq!(node.unread("ann"), unread);
    }
    node.update(&["ann"], &[]).unwrap();
    assert_eq!(node.summary("ann").unwrap().read, positions[44]);
    assert_eq!(node.read("carl", positions[0]), Err(ReadError::NotMember));
    let offset = positions[49].offset + 1000;
    let ahead = Position {
        offset,
        ..positions[49]
    };
    assert_eq!(node.read("ann", ahead), Err(ReadError::UnknownPosition));
}

#[test]
fn an_update_beyond_the_limit_changes_nothing() {
    let mut node = Node::new();
    node.world.config.room_members_max = 2;
    node.update(&["ann"], &[]).unwrap();
    let end = node.replica().end();
    assert_eq!(node.update(&["bob", "carl"], &[]), Err(Outcome::TooMany));
    assert_eq!(node.replica().end(), end);
    node.update(&["bob", "carl"], &["ann"]).unwrap();
}

#[test]
fn index_repair_visits_only_partitions_with_pending_changes() {
    let mut node = Node::new();
    assert!(node.set.repairing.is_empty());
    node.update(&["ann"], &[]).unwrap();
    assert_eq!(node.set.repairing, [node.partition()].into());
    node.settle();
    assert!(node.set.repairing.is_empty());
}

#[test]
fn a_change_is_pending_until_the_index_has_its_version() {
    let mut node = Node::new();
    node.update(&["ann"], &[]).unwrap();
    let addition = node.pending();
    node.update(&[], &["ann"]).unwrap();
    let removal = node.pending();
    let ctx = node.world.context();
    let ann = user("ann");
    node.set.clear_pending(&ctx, &addition);
    assert_eq!(node.pending(), removal);
    let partition = ctx.view.partition("ann");
    for (changes, rooms) in [(&addition, 1), (&removal, 0), (&addition, 0)] {
        node.set
            .write_index(&ctx, partition, changes, || ())
            .unwrap();
        let index = node.set.user_index(&ctx, &ann).unwrap();
        assert_eq!((index.count(), index.rooms().count()), (rooms, rooms));
    }
    node.settle();
    assert_eq!(node.pending(), []);
}

#[test]
fn last_message_and_members_survive_expiry_but_not_erasure() {
    let mut node = Node::new();
    node.update(&["ann", "bob"], &[]).unwrap();
    node.settle();
    let positions = node.send(&stream(), "carl", 3);
    node.wait(90);
    assert_eq!(node.replica().messages(&stream()).count(), 3);
    node.wait(200);
    assert_eq!(node.replica().messages(&stream()).count(), 1);
    let summary = node.summary("ann").unwrap();
    assert_eq!((summary.unread, summary.last.unwrap().0), (3, positions[2]));
    let counts = |messages, members| assert_eq!((messages, members), (1, 2));
    node.set
        .erase_room(&node.world.context(), &room(), None, counts)
        .unwrap();
    // Without the tombstone, the members would be back.
    node.wait(200);
    assert_eq!((node.summary("ann"), node.pending().len()), (None, 2));
    node.settle();
    node.wait(300);
    assert!(node.replica().is_empty());
    assert_eq!(node.world.budget.usage().total(), 0);
}

#[test]
fn member_changes_are_readable_until_they_expire() {
    let mut node = Node::new();
    node.update(&["ann", "bob"], &[]).unwrap();
    node.settle();
    let position = node.send(&stream(), "bob", 1)[0];
    node.read("ann", position).unwrap();
    node.update(&["bob"], &["ann"]).unwrap();
    let changes = |node: &Node| {
        let conversation = node.set.conversation(&node.world.context(), &room());
        let changes = conversation.unwrap().changes(0, Offset::MAX)?;
        Some(
            changes
                .iter()
                .map(|change| change.kind.clone())
                .collect::<Vec<_>>(),
        )
    };
    assert!(matches!(
        changes(&node).unwrap()[..],
        [
            MemberChangeKind::Added(_),
            MemberChangeKind::Added(_),
            MemberChangeKind::Read(_),
            MemberChangeKind::Removed(_)
        ]
    ));
    node.wait(5);
    assert_eq!(changes(&node), None);
}

#[test]
fn eviction_takes_conversation_history_last_and_keeps_the_last_message() {
    let mut node = Node::new();
    node.update(&["ann"], &[]).unwrap();
    node.send(&stream(), "bob", 3);
    node.wait(1);
    let other = StreamKey::Room(RoomName::new("plain").unwrap());
    node.send(&other, "bob", 3);
    let survey_for = |node: &Node, bytes| {
        let shortage = Shortage {
            account: Account::Node,
            bytes,
            limit: 0,
        };
        let mut evictor = Evictor::default();
        let mut survey = evictor.begin(0, &[shortage]).remove(0);
        node.set
            .replicas()
            .for_each(|(id, replica)| survey.read(id, replica));
        let plan = evictor.finish(0, survey);
        (plan.through.len(), plan.conversations.len())
    };
    assert_eq!(
        [500, 5000].map(|bytes| survey_for(&node, bytes)),
        [(1, 0), (1, 1)]
    );
    for (for_conversations, left) in [(false, 3), (true, 1)] {
        let eviction = Eviction {
            partition: node.partition(),
            through: node.replica().history().position(node.replica().end()),
            user: None,
            for_conversations,
        };
        node.set.evict(&node.world.context(), &eviction, |_| true);
        assert_eq!(node.replica().messages(&stream()).count(), left);
    }
    assert_eq!(node.unread("ann"), 3);
}

#[test]
fn restore_recovers_counts_and_old_messages_and_marks_members_pending() {
    let mut old = Node::new();
    old.update(&["ann", "bob", "carl"], &[]).unwrap();
    old.settle();
    let positions = old.send(&stream(), "bob", 30);
    old.read("ann", positions[24]).unwrap();
    // That is beyond the age of other rooms.
    old.wait(30);
    let partition = old.partition();
    let place = Bookmark::Start;
    let cursor = Cursor {
        backup: 1,
        partition,
        place,
    };
    let part = old.set.save(&old.world.context(), &cursor).unwrap();
    let mut new = Node::new();
    new.wait(30);
    for saved in part.streams.iter().chain(&part.streams) {
        new.set
            .restore(&new.world.context(), partition, vec![saved.clone()], |_| ());
        new.wait(2);
    }
    assert_eq!(
        ["ann", "bob", "carl"].map(|name| new.unread(name)),
        [5, 0, 30]
    );
    let offsets: Vec<Offset> = new
        .replica()
        .messages(&stream())
        .map(|entry| entry.offset)
        .collect();
    assert_eq!((offsets.len(), new.pending().len()), (10, 3));
    assert_eq!(new.summary("ann").unwrap().read.offset, offsets[4]);
}

#[test]
fn a_membership_and_its_index_entry_take_at_most_250_bytes() {
    let mut node = Node::new();
    let names: Vec<String> = (0..100).map(|number| format!("user-{number}")).collect();
    let ctx = node.world.context();
    for room in (0..10).map(|number| RoomName::new(&format!("room-{number}")).unwrap()) {
        let update = MemberUpdate {
            add: names.iter().map(|name| user(name)).collect(),
            ..MemberUpdate::default()
        };
        node.set
            .change_members(&ctx, &room, &update, |_| ())
            .unwrap();
    }
    for change in node.pending() {
        let partition = ctx.view.partition(change.user.as_str());
        node.set
            .write_index(&ctx, partition, &[change], || ())
            .unwrap();
    }
    node.settle();
    let each = node.world.budget.usage().pinned / 1000;
    assert!(
        (2 * size_of::<(Key, Version, Value, Offset)>() * 11 / 10..=250).contains(&each),
        "{each}"
    );
}

#[test]
fn a_room_is_restored_as_a_conversation_only_if_members_remain() {
    for (removed, left) in [(&["ann"][..], 3), (&["ann", "bob"], 0)] {
        let mut old = Node::new();
        old.update(&["ann", "bob"], &[]).unwrap();
        old.send(&stream(), "carl", 3);
        old.update(&[], removed).unwrap();
        let cursor = Cursor {
            backup: 1,
            partition: old.partition(),
            place: Bookmark::Start,
        };
        let part = old.set.save(&old.world.context(), &cursor).unwrap();
        let mut new = Node::new();
        // That is beyond the age of other rooms.
        new.wait(30);
        for saved in part.streams {
            new.set
                .restore(&new.world.context(), cursor.partition, vec![saved], |_| ());
            new.wait(3);
        }
        assert_eq!(new.replica().messages(&stream()).count(), left);
        assert_eq!(new.replica().is_conversation(&stream()), left > 0);
    }
}

#[test]
fn a_restored_room_is_not_a_conversation_if_its_members_were_removed() {
    let save = |node: &mut Node| {
        let cursor = Cursor {
            backup: 1,
            partition: node.partition(),
            place: Bookmark::Start,
        };
        let part = node.set.save(&node.world.context(), &cursor);
        part.unwrap().streams
    };
    let is_conversation_after = |streams: Vec<SavedStream>| {
        let mut new = Node::new();
        let partition = new.partition();
        new.set
            .restore(&new.world.context(), partition, streams, |_| ());
        new.replica().is_conversation(&stream())
    };
    let mut old = Node::new();
    old.update(&["ann"], &[]).unwrap();
    old.send(&stream(), "bob", 3);
    let before = save(&mut old);
    assert!(is_conversation_after(before.clone()));
    old.update(&[], &["ann"]).unwrap();
    let after = save(&mut old);

    // The member is removed between the part with the tally and the next one.
    let member = 2;
    assert_eq!(after[member].keyed[0].key, Key::Member(user("ann")));
    assert!(!is_conversation_after(
        [&before[..member], &after[member..]].concat()
    ));

    // The room is erased before the restore is repeated.
    let tombstone = Versioned {
        version: after[member].keyed[0].state.version,
        value: Value::Removed,
    };
    let erased = vec![SavedStream::from_entry(stream(), Key::Members, tombstone)];
    assert!(!is_conversation_after(
        [before.clone(), erased, before].concat()
    ));
}

#[test]
fn plain_history_is_still_evicted_first_after_a_conversation_eviction() {
    let mut node = Node::new();
    node.update(&["ann"], &[]).unwrap();
    for _ in 0..9 {
        node.send(&stream(), "bob", 1);
        node.wait(1);
    }
    let mut evictor = Evictor::default();
    let mut plan_for = |node: &Node| {
        let shortage = Shortage {
            account: Account::Node,
            bytes: 300,
            limit: 0,
        };
        let now = millis(node.world.now);
        let mut survey = evictor.begin(now, &[shortage]).remove(0);
        node.set
            .replicas()
            .for_each(|(id, replica)| survey.read(id, replica));
        evictor.finish(now, survey)
    };
    let through = plan_for(&node).conversations[&node.partition()];
    let eviction = Eviction {
        partition: node.partition(),
        through: node.replica().history().position(through),
        user: None,
        for_conversations: true,
    };
    node.set.evict(&node.world.context(), &eviction, |_| true);
    node.send(&StreamKey::Room(RoomName::new("plain").unwrap()), "bob", 3);
    node.wait(2);
    let plan = plan_for(&node);
    assert_eq!((plan.through.len(), plan.conversations.len()), (1, 0));
}

#[test]
fn a_message_counts_until_its_delete_is_committed() {
    let mut node = Node::new();
    node.update(&["ann"], &[]).unwrap();
    node.send(&stream(), "bob", 3);
    let mut replica = node.replica().duplicate();
    drop(node);
    let mut log = MemberLog::new(replica.end());
    let before = replica.end();
    let tally: *const _ = replica.tally(&stream()).unwrap();
    for index in 0..2 {
        let entry = replica.messages(&stream()).nth(index).unwrap();
        let delete = entry.delete_operation(&stream(), entry.version);
        let recount = replica.recount_operation(&delete).unwrap();
        for operation in [delete, recount] {
            log.note(0, &replica, &operation);
            replica.apply(0, &operation);
        }
        assert!(
            std::ptr::eq(tally, replica.tally(&stream()).unwrap()),
            "the tally must not be cloned"
        );
    }
    for (committed, unread) in [(before, 3), (before + 2, 2), (replica.end(), 1)] {
        log.commit(committed);
        let conversation = Conversation {
            room: stream(),
            replica: &replica,
            log: &log,
            committed,
        };
        assert_eq!(conversation.summary(&user("ann")).unwrap().unread, unread);
    }
}

#[test]
fn new_messages_count_as_unread_after_the_tally_is_lost() {
    let mut node = Node::new();
    node.update(&["ann"], &[]).unwrap();
    let sent = node.send(&stream(), "bob", 3);
    node.read("ann", sent[2]).unwrap();
    let partition = node.partition();
    let ctx = node.world.context();
    let loss = vec![
        Operation::Put {
            stream: stream(),
            key: Key::Tally,
            state: Versioned::removed(node.replica().next_version(ctx.clock())),
            through: 0,
        },
        Operation::Drop {
            stream: stream(),
            through: sent[2].offset,
        },
    ];
    node.set.apply(&ctx, partition, loss);
    node.set.restart_tallies(&ctx, partition);
    node.send(&stream(), "bob", 2);
    assert_eq!(node.unread("ann"), 2);
}

#[test]
fn a_mention_counts_exactly_once_while_its_message_is_being_dropped() {
    let mut node = Node::new();
    node.update(&["ann"], &[]).unwrap();
    let meta = Meta {
        mentions: Some(Mentions("ann")),
        ..Meta::default()
    };
    let messages = vec![Message::joined("bob", "m", meta, "1", 0, false)];
    let ctx = node.world.context();
    node.set
        .append(&ctx, &stream(), messages, None, SendCondition::Always, ());
    let through = node.replica().end();
    node.send(&stream(), "bob", 1);
    let mut replica = node.replica().duplicate();
    let mut log = MemberLog::new(replica.end());
    let before = replica.end();
    let drop = Operation::Drop {
        stream: stream(),
        through,
    };
    for operation in replica
        .preserve_mentions_operations(&drop)
        .iter()
        .chain([&drop])
    {
        log.note(0, &replica, operation);
        replica.apply(0, operation);
    }
    // This read is never committed, so no list may show it.
    let read = replica.read_operation(&stream(), &user("ann"), Offset::MAX);
    let dropped = replica.end();
    for committed in before..=dropped {
        log.commit(committed);
        if let Some(read) = read.as_ref().filter(|_| committed == dropped) {
            log.note(0, &replica, read);
            replica.apply(0, read);
        }
        let conversation = Conversation {
            room: stream(),
            replica: &replica,
            log: &log,
            committed,
        };
        let summary = conversation.summary(&user("ann")).unwrap();
        assert_eq!((summary.unread, summary.mentions), (2, 1), "{committed}");
    }
}

#[test]
fn erasing_a_large_room_uses_constant_memory_and_removes_members_in_batches() {
    const MEMBERS: usize = 5000;
    let mut node = Node::new();
    node.world.config.room_members_max = MEMBERS;
    let names: Vec<String> = (0..MEMBERS)
        .map(|number| format!("user-{number}"))
        .collect();
    for some in names.chunks(1000) {
        let some: Vec<&str> = some.iter().map(String::as_str).collect();
        node.update(&some, &[]).unwrap();
        node.settle();
    }
    // One member is pending already.
    node.update(&["user-7"], &[]).unwrap();
    let before = node.world.budget.usage().pinned;
    let end = node.replica().end();
    let ctx = node.world.context();
    node.set.erase_room(&ctx, &room(), None, |_, _| ()).unwrap();
    assert!(node.world.budget.usage().pinned < before + 1000);
    let conversation = node.set.conversation(&ctx, &room()).unwrap();
    assert_eq!(
        (conversation.count(), conversation.changes(end, Offset::MAX)),
        (0, None)
    );
    let mut removed = Vec::new();
    // The first ones fail, and are left for the end.
    for skipped in [3, 3, 3, 0, 0] {
        let some: Vec<_> = node
            .set
            .pending_changes()
            .skip(skipped)
            .take(1000)
            .collect();
        node.set.clear_pending(&ctx, &some);
        removed.extend(
            some.into_iter()
                .filter(|change| !change.is_member)
                .map(|change| change.user),
        );
    }
    assert_eq!(node.pending(), []);
    assert_eq!(removed.into_iter().collect::<BTreeSet<_>>().len(), MEMBERS);
}
