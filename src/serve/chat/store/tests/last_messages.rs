//! Tests how the pinned last message of each archived conversation counts toward the memory budget.

use super::*;
use crate::ChangeKind::{Append, Cancel, Delete, Edit};
use crate::{ChangeKind, Eviction, Evictor, MessageChange, MessageState, Meta, Usage};

const BUDGET: usize = 400_000;

fn room(number: usize) -> RoomName {
    RoomName::new(&format!("r{number}")).unwrap()
}

/// Returns the memory in a user's share that cannot be evicted.
fn pinned(budget: &Budget, user: &str) -> usize {
    let (author, _) = Message::new(&UserId::new(user).unwrap(), "1", "1", 0, false).charge();
    budget.usage_of(author).pinned
}

/// Returns an open message with the id `m` that a backend sends in the name of `ann`.
fn backend_message_as_ann() -> Message {
    let meta = Meta {
        state: Some(MessageState::Open),
        ..Meta::default()
    };
    let mut message = Message::joined("ann", "m", meta, r#""""#, 0, false);
    message.set_from_backend();
    message
}

struct Node {
    world: World,
    store: TestStore,
    evictor: Evictor,
    sent: usize,
}

impl Node {
    /// Returns a node with 60 conversations, on which a user's share is a tenth.
    fn new() -> Self {
        Self::with(BUDGET, 60)
    }

    fn with(bytes_max: usize, conversations: usize) -> Self {
        let mut world = World::new(&["n1"]);
        world.budget = Arc::new(Budget::new(bytes_max, 10));
        let mut node = Self {
            store: world.store(),
            world,
            evictor: Evictor::default(),
            sent: 0,
        };
        node.store.tick(&node.world.context());
        node.store.sync_all(&node.world.context());
        (0..conversations).for_each(|number| node.add_member(number));
        node
    }

    fn add_member(&mut self, number: usize) {
        let update = UpdateMembers {
            add: vec![UserId::new("member").unwrap()],
            ..empty_update(room(number))
        };
        let ctx = self.world.context();
        self.store.call(&ctx, update).unwrap();
    }

    /// Sends and delivers a message. The sender `shop` is a backend.
    fn send(&mut self, from: &str, number: usize, bytes: usize) -> Outcome {
        self.sent += 1;
        let id = self.sent.to_string();
        let body = "1".repeat(bytes);
        let mut message = Message::new(&UserId::new(from).unwrap(), &id, &body, 0, false);
        if from == "shop" {
            message.set_from_backend();
        }
        self.deliver(number, message)
    }

    /// Returns a change of a message of `ann`, with a text of so many bytes.
    fn change(&mut self, kind: ChangeKind, target: &str, bytes: usize) -> Message {
        self.sent += 1;
        let meta = Meta {
            change: Some(MessageChange::new(kind, target)),
            ..Meta::default()
        };
        let id = self.sent.to_string();
        let body = format!("{:?}", "a".repeat(bytes));
        Message::joined("ann", &id, meta, &body, 0, false)
    }

    /// Lets the time pass in which changes are compacted.
    fn compact(&mut self) {
        for _ in 0..3 {
            self.world.now += Duration::from_secs(1);
            self.store.tick(&self.world.context());
        }
    }

    fn deliver(&mut self, number: usize, message: Message) -> Outcome {
        let ctx = self.world.context();
        let to = StreamKey::Room(room(number));
        let outcomes = self.store.append(&ctx, &to, vec![message]);
        let (_, committed) = self
            .store
            .partitions()
            .of(ctx.partition(&to))
            .served()
            .unwrap();
        self.store.mark_delivered(&ctx, &to, committed);
        outcomes[0]
    }

    /// Sends a first message to each conversation from `first` on. Returns the one that refuses it,
    /// and the reason.
    fn fill(&mut self, from: &str, first: usize) -> (usize, Outcome) {
        let mut outcomes = (first..60).map(|number| (number, self.send(from, number, 8000)));
        outcomes
            .find(|(_, outcome)| *outcome != Outcome::Done)
            .unwrap()
    }

    /// Evicts as a tick does.
    fn evict(&mut self) {
        let ctx = self.world.context();
        let now = millis(ctx.now);
        for mut survey in self.evictor.begin(now, &self.world.budget.shortages()) {
            self.store
                .partitions()
                .replicas()
                .for_each(|(id, replica)| survey.read(id, replica));
            let plan = self.evictor.finish(now, survey);
            for (partition, offset) in plan.conversations {
                let history = self
                    .store
                    .partitions()
                    .of(partition)
                    .replica()
                    .unwrap()
                    .history();
                let eviction = Eviction {
                    partition,
                    through: history.position(offset),
                    user: plan.user.clone(),
                    for_conversations: true,
                };
                let evict = |tx: &mut Transaction<'_>| eviction.apply(tx, |_| true);
                self.store.write(&ctx, partition, evict).unwrap();
            }
        }
    }
}

#[test]
fn conversations_continue_on_a_node_filled_by_a_backend() {
    let mut node = Node::new();
    let (count, outcome) = node.fill("shop", 0);
    assert_eq!(outcome, Outcome::NodeFull);
    assert_eq!(node.world.budget.shortages(), []);
    for number in 0..count {
        assert_eq!(node.send("shop", number, 8000), Outcome::Done);
        node.evict();
        // The rest of the node is the backends', so a user has to free what it takes.
        assert_eq!(node.send("ann", number, 8000), Outcome::NodeFull);
        assert!(node.world.budget.usage().total() <= BUDGET + BUDGET / 16);
    }
    assert_eq!(node.send("ann", 0, 7000), Outcome::Done);
}

#[test]
fn conversations_continue_on_a_node_filled_by_users() {
    let mut node = Node::new();
    let mut count = 0;
    let mut outcome = Outcome::OverNodeQuota;
    while outcome == Outcome::OverNodeQuota {
        (count, outcome) = node.fill(&format!("filler{count}"), count);
    }
    assert_eq!(outcome, Outcome::NodeFull);
    for round in 0..90 {
        let user = format!("user{round}");
        let from = if round % 3 == 0 { "shop" } else { &user };
        assert_eq!(node.send(from, round % count, 8000), Outcome::Done);
        node.evict();
        assert!(node.world.budget.usage().total() <= BUDGET + BUDGET / 16);
    }
    assert_eq!(node.send("carl", 0, 20_000), Outcome::NodeFull);
    assert_eq!(node.send("shop", count, 20_000), Outcome::Done);
}

#[test]
fn last_messages_are_limited_by_quota_and_do_not_evict_other_users() {
    let mut node = Node::new();
    for number in (50..60).flat_map(|number| [number; 2]) {
        assert_eq!(node.send("shop", number, 8000), Outcome::Done);
    }
    let before = node.world.budget.usage();
    let (count, outcome) = node.fill("ann", 0);
    node.evict();
    let after = node.world.budget.usage();
    assert!(after.history >= before.history, "{before:?} {after:?}");
    assert!(after.pinned - before.pinned <= BUDGET / 10);
    assert_eq!(outcome, Outcome::OverNodeQuota);
    // Otherwise two users could fill a node, if one takes over the last words of the other.
    assert_eq!(node.send("ann", 50, 8000), Outcome::OverNodeQuota);
    assert_eq!(node.send("bob", count, 8000), Outcome::Done);
}

#[test]
fn changes_to_last_messages_respect_the_quota_regardless_of_origin() {
    for (kind, is_from_backend) in [(Edit, false), (Append, false), (Edit, true), (Append, true)] {
        let mut node = Node::new();
        for number in 0..20 {
            let mut message = backend_message_as_ann();
            if !is_from_backend {
                message = Message::joined("ann", "m", message.meta_and_body().0, "\"\"", 0, false);
            }
            assert_eq!(node.deliver(number, message), Outcome::Done);
        }
        let before = node.world.budget.usage().pinned;
        let rejection = (0..20).find_map(|number| {
            let change = node.change(kind, "m", 8000);
            let outcome = node.deliver(number, change);
            node.compact();
            Some(outcome).filter(|outcome| *outcome != Outcome::Done)
        });
        let case = (kind, is_from_backend);
        let budget = &node.world.budget;
        assert_eq!(rejection, Some(Outcome::OverNodeQuota), "{case:?}");
        assert!(budget.usage().pinned - before <= BUDGET / 10, "{case:?}");
        drop(node.store);
        assert_eq!(pinned(budget, "ann"), 0, "{case:?}");
    }
}

#[test]
fn backend_messages_are_exempt_from_the_quota_until_the_user_edits_them() {
    let mut node = Node::new();
    node.deliver(0, backend_message_as_ann());
    let mut append = node.change(Append, "m", 50_000);
    append.set_from_backend();
    for change in [append, node.change(Cancel, "m", 0)] {
        assert_eq!(node.deliver(0, change), Outcome::Done);
        node.compact();
    }
    assert!(pinned(&node.world.budget, "ann") < 100);
}

#[test]
fn appending_to_a_backend_message_charges_its_full_size_to_the_user() {
    let mut node = Node::new();
    node.deliver(0, backend_message_as_ann());
    let mut append = node.change(Append, "m", 50_000);
    append.set_from_backend();
    assert_eq!(node.deliver(0, append), Outcome::Done);
    node.fill("ann", 1);
    assert_eq!(node.send("bob", 1, 10), Outcome::Done);
    let append = node.change(Append, "m", 1);
    assert_eq!(node.deliver(0, append), Outcome::OverNodeQuota);
}

#[test]
fn replies_shorter_messages_and_deletes_free_up_quota() {
    let mut node = Node::new();
    let (count, _) = node.fill("ann", 0);
    assert_eq!(node.send("ann", 0, 8000), Outcome::Done);
    assert_eq!(node.send("bob", 0, 10), Outcome::Done);
    assert_eq!(node.fill("ann", count), (count + 1, Outcome::OverNodeQuota));
    assert_eq!(node.send("ann", 1, 10), Outcome::Done);
    assert_eq!(node.fill("ann", 20), (21, Outcome::OverNodeQuota));
    let delete = node.change(Delete, "3", 0);
    assert_eq!(node.deliver(2, delete), Outcome::Done);
    assert_eq!(node.fill("ann", 30), (31, Outcome::OverNodeQuota));
}

#[test]
fn a_user_far_over_quota_can_still_free_memory() {
    let mut node = Node::new();
    (0..4).for_each(|number| assert_eq!(node.send("ann", number, 8000), Outcome::Done));
    let replicas = || {
        node.store
            .partitions()
            .replicas()
            .map(|(_, replica)| duplicate(replica))
    };
    let _others: Vec<_> = replicas().chain(replicas()).chain(replicas()).collect();
    assert!(pinned(&node.world.budget, "ann") > 3 * BUDGET / 10);
    assert_eq!(node.send("ann", 4, 10), Outcome::OverNodeQuota);
    assert_eq!(node.send("ann", 0, 8000), Outcome::OverNodeQuota);
    assert_eq!(node.send("ann", 0, 10), Outcome::Done);
    node.evict();
    assert_eq!(node.send("ann", 1, 10), Outcome::Done);
    let delete = node.change(Delete, "3", 0);
    assert_eq!(node.deliver(2, delete), Outcome::Done);
}

#[test]
fn last_messages_in_2000_conversations_use_little_of_the_default_quota() {
    let bytes_max = 1 << 30;
    let mut node = Node::with(bytes_max, 2000);
    for number in 0..2000 {
        assert_eq!(node.send("agent", number, 500), Outcome::Done);
    }
    assert!(pinned(&node.world.budget, "agent") < bytes_max / 10 / 40);
}

#[test]
fn the_last_message_is_pinned_while_its_room_is_a_conversation() {
    let mut node = Node::new();
    let history = |node: &Node| node.world.budget.usage().history / 8000;
    node.send("ann", 99, 8000);
    node.send("ann", 99, 8000);
    assert_eq!(history(&node), 2);
    node.add_member(99);
    assert_eq!(history(&node), 1);
    let ctx = node.world.context();
    let update = UpdateMembers {
        remove: vec![UserId::new("member").unwrap()],
        ..empty_update(room(99))
    };
    node.store.call(&ctx, update).unwrap();
    assert_eq!(history(&node), 1);
    node.add_member(99);
    let budget = &node.world.budget;
    let (author, _) = Message::new(&UserId::new("ann").unwrap(), "1", "1", 0, false).charge();
    let partition = node.world.context().partition(&StreamKey::Room(room(99)));
    let once = budget.usage_of(author);
    let replica = node.store.partitions().of(partition).replica();
    let double = duplicate(replica.unwrap());
    assert_eq!(budget.usage_of(author), once + once);
    drop((double, node.store));
    assert_eq!(
        [budget.usage(), budget.usage_of(author)],
        [Usage::default(); 2]
    );
}
