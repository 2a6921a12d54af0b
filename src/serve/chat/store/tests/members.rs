//! Single-node tests for memberships, unread counts and room indexes.

mod retention;

use ringpost_replication::Log;

use super::*;
use crate::features::edits;
use crate::features::erasure::EraseRoom;
use crate::features::room_index::{self, UserIndex, WriteIndex};
use crate::{
    Account, Conversation, Eviction, Evictor, IndexChange, MemberChangeKind, Mentions, Meta,
    Permissions, Shortage, Value,
};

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
    store: TestStore,
    sent: usize,
}

impl Node {
    fn new() -> Self {
        let mut world = World::new(&["n1"]);
        world.config.conversations.age_max_ms = 100_000;
        world.config.conversations.read_max = 10;
        world.config.absence_ms = 50_000;
        let mut store = world.store();
        store.tick(&world.context());
        Self {
            world,
            store,
            sent: 0,
        }
    }

    fn partition(&self) -> PartitionId {
        self.world.context().partition(&stream())
    }

    fn replica(&self) -> &Replica {
        self.store
            .partitions()
            .of(self.partition())
            .replica()
            .unwrap()
    }

    fn update(&mut self, add: &[&str], remove: &[&str]) -> Result<(), Outcome> {
        let update = UpdateMembers {
            add: add.iter().copied().map(user).collect(),
            remove: remove.iter().copied().map(user).collect(),
            ..empty_update(room())
        };
        self.store.call(&self.world.context(), update).map(drop)
    }

    /// Sends and delivers messages. Returns their positions.
    fn send(&mut self, to: &StreamKey, from: &str, count: usize) -> Vec<Position> {
        let ctx = self.world.context();
        let send = |_| {
            self.sent += 1;
            let message = Message::new(&user(from), &self.sent.to_string(), "1", 0, false);
            self.store.append(&ctx, to, vec![message]);
            let replica = self
                .store
                .partitions()
                .of(ctx.partition(to))
                .replica()
                .unwrap();
            let position = replica.history().position(replica.end());
            self.store.mark_delivered(&ctx, to, position.offset);
            position
        };
        (0..count).map(send).collect()
    }

    fn read(&mut self, name: &str, at: Position) -> Result<(), Outcome> {
        self.store
            .mark_read(&self.world.context(), &room(), &user(name), at)
    }

    fn summary(&self, name: &str) -> Option<Summary> {
        self.store.summary(&self.world.context(), &room(), name)
    }

    fn unread(&self, name: &str) -> u64 {
        self.summary(name).unwrap().unread
    }

    fn conversation(&self) -> Conversation<'_> {
        let view = self.store.view(&self.world.context(), self.partition());
        Conversation::new(view.unwrap(), &room())
    }

    fn pending(&self) -> Vec<IndexChange> {
        let replicas = self.store.needing_repair();
        replicas
            .flat_map(|(replica, committed)| room_index::pending(replica, committed))
            .collect()
    }

    fn clear_pending(&mut self, changes: &[IndexChange]) {
        let ctx = self.world.context();
        for changes in changes.chunk_by(|one, next| one.room == next.room) {
            let room = StreamKey::Room(changes[0].room.clone());
            self.store
                .write_to(&ctx, &room, |tx| room_index::clear_pending(tx, changes));
        }
    }

    fn settle(&mut self) {
        self.clear_pending(&self.pending());
    }

    fn write_index(&mut self, change: IndexChange) {
        let command = WriteIndex {
            user: change.user,
            room: change.room,
            permissions: change.is_member.then(Permissions::default),
            version: change.version,
            active_at: 0,
            activated: None,
        };
        self.store.call(&self.world.context(), command).unwrap();
    }

    /// Erases the room, and returns the number of messages that it had.
    fn erase(&mut self) -> u64 {
        let command = EraseRoom {
            room: room(),
            id: None,
        };
        self.store.call(&self.world.context(), command).unwrap()
    }

    fn evict(&mut self, eviction: &Eviction) {
        let ctx = self.world.context();
        self.store
            .write(&ctx, eviction.partition, |tx| eviction.apply(tx, |_| true))
            .unwrap();
    }

    fn wait(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.world.now += Duration::from_secs(1);
            self.store.tick(&self.world.context());
        }
    }
}

/// A log that commits nothing.
struct StalledLog {
    replica: Replica,
    committed: Offset,
}

impl Log<State> for StalledLog {
    fn replica(&self) -> &Replica {
        &self.replica
    }

    fn committed(&self) -> Offset {
        self.committed
    }

    fn append(&mut self, operation: &Operation) -> Offset {
        self.replica.apply(0, operation)
    }

    fn commit(&mut self) {}
}

/// An owner whose operations the test commits one by one.
struct ManualOwner {
    log: StalledLog,
    state: OwnerState,
}

impl ManualOwner {
    const STATUS: Status = Status {
        accepting: Ok(1),
        is_fresh: true,
        may_advance_horizon: true,
    };

    fn new(replica: &Replica) -> Self {
        Self {
            log: StalledLog {
                replica: duplicate(replica),
                committed: replica.end(),
            },
            state: OwnerState::new(replica.end()),
        }
    }

    /// Appends an operation along with those that it triggers, and returns the last offset.
    fn append(&mut self, ctx: &Context<'_>, operation: &Operation) -> Offset {
        let mut events = VecDeque::new();
        Transaction::new(
            ctx,
            &mut self.log,
            &mut self.state,
            Self::STATUS,
            TRIGGERS,
            &mut events,
        )
        .append(operation)
    }

    fn commit(&mut self, through: Offset) {
        self.log.committed = through;
        self.state.undo.commit(through);
    }

    fn summary(&self, name: &str) -> Summary {
        let view = crate::View {
            replica: &self.log.replica,
            committed: self.log.committed,
            owner: &self.state,
            status: Self::STATUS,
        };
        summarize(&room(), name).summary(view).unwrap()
    }
}

#[test]
fn unread_includes_dropped_messages_and_reads_only_move_forward() {
    let mut node = Node::new();
    node.send(&stream(), "carl", 3);
    node.update(&["ann", "bob"], &[]).unwrap();
    assert_eq!(node.unread("ann"), 0);
    let positions = node.send(&stream(), "bob", 50);
    assert_eq!(node.replica().streams().messages(&stream()).count(), 10);
    assert_eq!([node.unread("ann"), node.unread("bob")], [50, 0]);
    for (read, unread) in [(19, 30), (5, 30), (44, 5)] {
        node.read("ann", positions[read]).unwrap();
        assert_eq!(node.unread("ann"), unread);
    }
    node.update(&["ann"], &[]).unwrap();
    assert_eq!(node.summary("ann").unwrap().read, positions[44]);
    assert_eq!(node.read("carl", positions[0]), Err(Outcome::NoMember));
    let offset = positions[49].offset + 1000;
    let ahead = Position {
        offset,
        ..positions[49]
    };
    assert_eq!(node.read("ann", ahead), Err(Outcome::NotFound));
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
    assert!(node.store.repairing.is_empty());
    node.update(&["ann"], &[]).unwrap();
    assert_eq!(node.store.repairing, [node.partition()].into());
    node.settle();
    assert!(node.store.repairing.is_empty());
}

#[test]
fn a_change_is_pending_until_the_index_has_its_version() {
    let mut node = Node::new();
    node.update(&["ann"], &[]).unwrap();
    let addition = node.pending();
    node.update(&[], &["ann"]).unwrap();
    let removal = node.pending();
    let ann = user("ann");
    node.clear_pending(&addition);
    assert_eq!(node.pending(), removal);

    for (changes, rooms) in [(&addition, 1), (&removal, 0), (&addition, 0)] {
        node.write_index(changes[0].clone());
        let view = node
            .store
            .view_of(&node.world.context(), &(&ann).into())
            .unwrap();
        let index = UserIndex::new(view.replica, &ann);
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
    assert_eq!(node.replica().streams().messages(&stream()).count(), 3);
    node.wait(200);
    assert_eq!(node.replica().streams().messages(&stream()).count(), 1);
    let summary = node.summary("ann").unwrap();
    assert_eq!((summary.unread, summary.last.unwrap().0), (3, positions[2]));
    assert_eq!(node.conversation().count(), 2);
    assert_eq!(node.erase(), 1);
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
        let changes = node.conversation().changes(0, Offset::MAX)?;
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
            MemberChangeKind::Added,
            MemberChangeKind::Added,
            MemberChangeKind::Read(_),
            MemberChangeKind::Removed
        ]
    ));
    node.wait(5);
    assert_eq!(changes(&node), None);
}

#[test]
fn eviction_takes_conversation_history_last_and_keeps_the_last_message() {
    let mut node = Node::new();
    node.store.sync_all(&node.world.context());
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
        node.store
            .partitions()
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
        node.evict(&eviction);
        assert_eq!(node.replica().streams().messages(&stream()).count(), left);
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
        content: crate::Content::Memory,
        partition,
        place,
    };
    let part = old.store.save(&old.world.context(), &cursor).unwrap();
    let mut new = Node::new();
    new.wait(30);
    for saved in part.streams.iter().chain(&part.streams) {
        new.store
            .restore(&new.world.context(), partition, vec![saved.clone()]);
        new.wait(2);
    }
    assert_eq!(
        ["ann", "bob", "carl"].map(|name| new.unread(name)),
        [5, 0, 30]
    );
    let offsets: Vec<Offset> = new
        .replica()
        .streams()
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
        let update = UpdateMembers {
            add: names.iter().map(|name| user(name)).collect(),
            ..empty_update(room)
        };
        node.store.call(&ctx, update).unwrap();
    }
    for change in node.pending() {
        node.write_index(change);
    }
    node.settle();
    let each = node.world.budget.usage().pinned / 1000;
    assert!(
        (2 * size_of::<(Key, Version, Value, Offset)>() * 11 / 10..=250).contains(&each),
        "{each}"
    );
}

#[test]
fn plain_history_is_still_evicted_first_after_a_conversation_eviction() {
    let mut node = Node::new();
    node.store.sync_all(&node.world.context());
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
        node.store
            .partitions()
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
    node.evict(&eviction);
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
    let ctx = node.world.context();
    let mut owner = ManualOwner::new(node.replica());
    // The two replicas share their tally until one of them is gone.
    drop(node.store);
    let before = owner.log.committed;
    let tally: *const _ = owner.log.replica.rows().tally(&stream()).unwrap();
    for index in 0..2 {
        let entry = owner
            .log
            .replica
            .streams()
            .messages(&stream())
            .nth(index)
            .unwrap();
        let delete = edits::delete_operation(entry, &stream(), entry.version);
        // Each delete triggers a recount.
        assert_eq!(
            owner.append(&ctx, &delete),
            before + 2 * (index as Offset + 1)
        );
        assert!(
            std::ptr::eq(tally, owner.log.replica.rows().tally(&stream()).unwrap()),
            "the tally must not be cloned"
        );
    }
    for (committed, unread) in [(before, 3), (before + 2, 2), (before + 4, 1)] {
        owner.commit(committed);
        assert_eq!(owner.summary("ann").unread, unread);
    }
}

#[test]
fn new_messages_count_as_unread_after_the_tally_is_lost() {
    let mut node = Node::new();
    node.update(&["ann"], &[]).unwrap();
    let sent = node.send(&stream(), "bob", 3);
    node.read("ann", sent[2]).unwrap();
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
    node.store
        .write_to(&ctx, &stream(), |tx| tx.append_all(loss));
    node.store.take_over(&ctx, &stream());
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
    node.store.append(&ctx, &stream(), messages);
    let through = node.replica().end();
    node.send(&stream(), "bob", 1);
    let ctx = node.world.context();
    let mut owner = ManualOwner::new(node.replica());
    let before = owner.log.committed;
    let drop = Operation::Drop {
        stream: stream(),
        through,
    };
    let dropped = owner.append(&ctx, &drop);
    // This read is never committed, so no list may show it.
    let read = read_positions::advanced(&owner.log.replica, &stream(), &user("ann"), Offset::MAX);
    let read = read.map(|state| Operation::MarkRead {
        stream: stream(),
        members: vec![(user("ann"), state)],
    });
    for committed in before..=dropped {
        owner.commit(committed);
        if let Some(read) = read.as_ref().filter(|_| committed == dropped) {
            owner.append(&ctx, read);
        }
        let summary = owner.summary("ann");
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
    node.erase();
    assert!(node.world.budget.usage().pinned < before + 1000);
    let conversation = node.conversation();
    assert_eq!(
        (conversation.count(), conversation.changes(end, Offset::MAX)),
        (0, None)
    );
    let mut removed = Vec::new();
    // The first ones fail, and are left for the end.
    for skipped in [3, 3, 3, 0, 0] {
        let some: Vec<_> = node
            .pending()
            .into_iter()
            .skip(skipped)
            .take(1000)
            .collect();
        node.clear_pending(&some);
        removed.extend(
            some.into_iter()
                .filter(|change| !change.is_member)
                .map(|change| change.user),
        );
    }
    assert_eq!(node.pending(), []);
    assert_eq!(removed.into_iter().collect::<BTreeSet<_>>().len(), MEMBERS);
}
