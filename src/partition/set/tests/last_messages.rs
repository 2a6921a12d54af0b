//! The last messages of conversations in the budget of a node that is alone.

use super::*;
use crate::id::RoomName;
use crate::partition::MemberUpdate;
use crate::store::{Eviction, Evictor, Usage};

const BUDGET: usize = 400_000;

fn room(number: usize) -> RoomName {
    RoomName::new(&format!("r{number}")).unwrap()
}

struct Node {
    world: World,
    set: PartitionSet<()>,
    evictor: Evictor,
    sent: usize,
}

impl Node {
    /// Returns a node with 60 conversations, on which a user's share is a tenth.
    fn new() -> Self {
        let mut world = World::new(&["n1"]);
        world.budget = Arc::new(Budget::new(BUDGET, 10));
        let mut node = Self {
            set: world.partitions(),
            world,
            evictor: Evictor::default(),
            sent: 0,
        };
        (0..60).for_each(|number| node.add_member(number));
        node
    }

    fn add_member(&mut self, number: usize) {
        let update = MemberUpdate {
            add: vec![UserId::new("member").unwrap()],
            ..MemberUpdate::default()
        };
        let ctx = self.world.context();
        (self
            .set
            .change_members(&ctx, &room(number), &update, |_| ()))
        .unwrap();
        effects(&mut self.set);
    }

    /// Sends and delivers a message. The sender `shop` is a backend.
    fn send(&mut self, from: &str, number: usize, bytes: usize) -> Outcome {
        self.sent += 1;
        let (id, body) = (self.sent.to_string(), "1".repeat(bytes));
        let mut message = Message::new(&UserId::new(from).unwrap(), &id, &body, 0, false);
        if from == "shop" {
            message.mark_of_backend();
        }
        let (ctx, to) = (self.world.context(), StreamKey::Room(room(number)));
        self.set
            .append(&ctx, &to, vec![message], None, SendCondition::Always, ());
        let (_, committed) = self.set.of(ctx.partition(&to)).served().unwrap();
        self.set.delivered(&ctx, &to, committed);
        let outcome = effects(&mut self.set).into_iter().find_map(|it| match it {
            Effect::Settled { outcomes, .. } => Some(outcomes[0]),
            _ => None,
        });
        outcome.unwrap()
    }

    /// Sends a first message to each conversation from `first` on. Returns the one that refuses it, and the reason.
    fn fill(&mut self, from: &str, first: usize) -> (usize, Outcome) {
        let mut outcomes = (first..60).map(|number| (number, self.send(from, number, 8000)));
        outcomes.find(|(_, it)| *it != Outcome::Done).unwrap()
    }

    /// Evicts as a tick does.
    fn evict(&mut self) {
        let ctx = self.world.context();
        let now = millis(ctx.now);
        for mut survey in self.evictor.begin(now, &self.world.budget.shortages()) {
            (self.set.copies()).for_each(|(id, copy)| survey.read(id, copy));
            let plan = self.evictor.finish(now, survey);
            for (partition, offset) in plan.conversations {
                let history = self.set.of(partition).copy().unwrap().history();
                let eviction = Eviction {
                    partition,
                    through: history.position(offset),
                    user: plan.user.clone(),
                    of_conversations: true,
                };
                self.set.evict(&ctx, &eviction, |_| true);
            }
        }
    }
}

#[test]
fn a_node_that_last_messages_have_filled_says_so_and_its_conversations_go_on() {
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
fn conversations_go_on_in_a_node_that_users_have_filled() {
    let mut node = Node::new();
    let (mut count, mut outcome) = node.fill("assistant", 0);
    for user in ["cy", "di"] {
        (count, outcome) = node.fill(user, count);
    }
    assert_eq!(outcome, Outcome::NodeFull);
    for (round, from) in ["shop", "ann", "bob"]
        .into_iter()
        .cycle()
        .take(90)
        .enumerate()
    {
        assert_eq!(node.send(from, round % count, 8000), Outcome::Done);
        node.evict();
        assert!(node.world.budget.usage().total() <= BUDGET + BUDGET / 16);
    }
    assert_eq!(node.send("ann", 0, 20_000), Outcome::OverNodeShare);
    assert_eq!(node.send("carl", 0, 20_000), Outcome::NodeFull);
    assert_eq!(node.send("shop", count, 20_000), Outcome::Done);
}

#[test]
fn the_last_word_counts_in_a_share_only_when_the_node_is_nearly_full() {
    let mut node = Node::new();
    let (count, outcome) = node.fill("assistant", 0);
    assert_eq!(outcome, Outcome::OverNodeShare);
    assert!(node.world.budget.usage().promised > BUDGET / 10 * 8);
    assert_eq!(node.send("assistant", 0, 8000), Outcome::Done);
    assert_eq!(node.send("ann", count, 8000), Outcome::Done);
}

#[test]
fn a_last_message_is_promised_as_long_as_its_room_has_members() {
    let mut node = Node::new();
    let history = |node: &Node| node.world.budget.usage().history / 8000;
    node.send("ann", 99, 8000);
    node.send("ann", 99, 8000);
    assert_eq!(history(&node), 2);
    node.add_member(99);
    assert_eq!(history(&node), 1);
    let (ctx, update) = (
        node.world.context(),
        MemberUpdate {
            remove: vec![UserId::new("member").unwrap()],
            ..MemberUpdate::default()
        },
    );
    (node.set.change_members(&ctx, &room(99), &update, |_| ())).unwrap();
    assert_eq!(history(&node), 2);
    node.add_member(99);
    let budget = &node.world.budget;
    let (author, _) = Message::new(&UserId::new("ann").unwrap(), "1", "1", 0, false).charge();
    let partition = node.world.context().partition(&StreamKey::Room(room(99)));
    let (once, copy) = (budget.usage_of(author), node.set.of(partition).copy());
    let double = copy.unwrap().before_gap();
    assert_eq!(budget.usage_of(author), once + once);
    drop((double, node.set));
    assert_eq!(
        [budget.usage(), budget.usage_of(author)],
        [Usage::default(); 2]
    );
}
