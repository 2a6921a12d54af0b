use std::sync::Arc;

use proptest::prelude::*;
use ringpost_common::error::Outcome;
use ringpost_common::id::RoomName;

use super::*;
use crate::model::limits::{Author, ID_BYTES};
use crate::{Budget, Count, EpochId, Message, Usage, Version};

const BUDGET: usize = 160_000;

/// A node that owns some partitions.
struct Node {
    now: Millis,
    budget: Arc<Budget>,
    replicas: Vec<Replica>,
    evictor: Evictor,
    /// A partition whose owner gets no requests.
    unreachable: Option<PartitionId>,
}

impl Node {
    fn new(user_percent: u8) -> Self {
        let budget = Arc::new(Budget::new(BUDGET, user_percent));
        let open = |_| {
            let mut replica = Replica::new(&budget);
            replica.open(EpochId::numbered(1), false);
            replica
        };
        Self {
            now: 0,
            replicas: (0..3).map(open).collect(),
            budget,
            evictor: Evictor::default(),
            unreachable: None,
        }
    }

    fn apply(&mut self, partition: usize, operation: &Operation) -> Offset {
        self.now += 1;
        self.replicas[partition].apply(self.now, operation)
    }

    fn append(&mut self, partition: usize, stream: &StreamKey, message: Message) -> Offset {
        let append = Operation::Append {
            reactions: crate::Reactions::default(),
            stream: stream.clone(),
            key: message.key(stream),
            message,
            version: Version(1),
            age_ms: 0,
            count: Count::default(),
            is_restored: false,
        };
        self.apply(partition, &append)
    }

    /// Stores a message that its reader acknowledges at once.
    fn deliver(&mut self, partition: usize, stream: &StreamKey, message: Message) {
        let through = self.append(partition, stream, message);
        let stream = stream.clone();
        self.apply(partition, &Operation::Read { stream, through });
    }

    /// Evicts as a tick does. Returns the number of surveys.
    fn tick(&mut self) -> usize {
        let surveys = self.evictor.begin(self.now, &self.budget.shortages());
        let count = surveys.len();
        for mut survey in surveys {
            for (id, replica) in (0..).zip(&self.replicas) {
                survey.read(PartitionId(id), replica);
            }
            let EvictionPlan {
                mut through, user, ..
            } = self.evictor.finish(self.now, survey);
            through.retain(|partition, _| Some(*partition) != self.unreachable);
            for (partition, offset) in through {
                let replica = &self.replicas[partition.get()];
                let eviction = Eviction {
                    for_conversations: false,
                    partition,
                    through: replica.history().position(offset),
                    user: user.clone(),
                };
                for operation in eviction.operations(replica, |_, stream| stream.read) {
                    self.apply(partition.get(), &operation);
                }
            }
        }
        count
    }

    /// Returns the numbers of the stored messages, in order.
    fn stored(&self) -> Vec<usize> {
        let streams = self
            .replicas
            .iter()
            .flat_map(|replica| replica.streams().iter());
        let entries = streams.flat_map(|(_, stream)| stream.after(0));
        let messages = entries.map(|entry| &entry.message);
        let mut numbers: Vec<usize> = messages
            .map(|message| message.id().parse().unwrap())
            .collect();
        numbers.sort_unstable();
        numbers
    }
}

fn inbox(number: usize) -> StreamKey {
    StreamKey::Inbox(UserId::new(&format!("u{number}")).unwrap())
}

/// Returns a message of about 1 KB, whose ID is `number`.
fn message(from: &str, number: usize) -> Message {
    let from = UserId::new(from).unwrap();
    let body = "1".repeat(800);
    Message::new(&from, &number.to_string(), &body, 0, false)
}

fn from_backend(from: &str, number: usize) -> Message {
    let mut message = message(from, number);
    message.set_from_backend();
    message
}

#[test]
fn evicts_the_oldest_history_first_and_keeps_unread_messages() {
    let mut node = Node::new(100);
    node.append(0, &inbox(99), from_backend("shop", 0));
    for number in 1..=400 {
        let next = from_backend("shop", number);
        assert_eq!(node.budget.check_fits(next.charge()), Ok(()), "{number}");
        node.deliver(number % 3, &inbox(number % 6), next);
        node.tick();
    }
    let stored = node.stored();
    assert_eq!(stored[0], 0, "the unread message");
    assert_eq!(stored[1..], (stored[1]..=400).collect::<Vec<_>>());
    let used = node.budget.usage().total();
    assert!((BUDGET * 5 / 6..BUDGET).contains(&used), "{used}");
}

#[test]
fn full_quota_evicts_only_that_users_history() {
    let mut node = Node::new(25);
    node.deliver(0, &inbox(0), message("alice", 0));
    node.deliver(0, &inbox(0), from_backend("eve", 1));
    node.append(0, &inbox(1), message("eve", 2));
    for number in 3..200 {
        let next = message("eve", number);
        assert_eq!(node.budget.check_fits(next.charge()), Ok(()), "{number}");
        node.deliver(0, &inbox(0), next);
        node.tick();
    }
    let stored = node.stored();
    assert_eq!(stored[..3], [0, 1, 2]);
    assert_eq!(stored[3..], (stored[3]..200).collect::<Vec<_>>());
    assert!(node.budget.usage_of(Author::user("eve")).total() <= BUDGET / 4);
    let low_watermark = node.replicas[0].streams().low_watermark(&inbox(0));
    assert!(
        low_watermark > 100,
        "readers must see the gap: {low_watermark}"
    );
}

#[test]
fn pinned_data_rejects_messages_but_history_only_delays_them() {
    let mut node = Node::new(100);
    let mut fill = |is_read: bool, first: usize| {
        for number in first.. {
            let next = from_backend("shop", number);
            if let Err(outcome) = node.budget.check_fits(next.charge()) {
                node.tick();
                let again = node.budget.check_fits(next.charge());
                if is_read || outcome != Outcome::Busy {
                    return (outcome, again, node.budget.usage().history);
                }
            } else if is_read {
                node.deliver(0, &inbox(0), next);
            } else {
                node.append(1, &inbox(1), next);
            }
            node.now += PAUSE_MS;
        }
        unreachable!("the budget is finite")
    };
    assert!(matches!(fill(true, 0), (Outcome::Busy, Ok(()), 1..)));
    let rejection = Outcome::NodeFull;
    assert_eq!(fill(false, 1000), (rejection, Err(rejection), 0));
}

#[test]
fn evicts_newer_history_if_the_oldest_is_stuck() {
    let mut node = Node::new(100);
    node.unreachable = Some(PartitionId(0));
    for number in 0..145 {
        let partition = usize::from(number >= 50);
        node.deliver(partition, &inbox(partition), from_backend("shop", number));
    }
    assert_eq!(node.tick(), 1);
    assert_eq!(node.tick(), 1);
    assert_eq!(node.stored().len(), 145, "the owner may be slow");
    for _ in 0..5 {
        node.now += OVERDUE_MS;
        node.tick();
    }
    assert_eq!(node.budget.shortages(), []);
    assert!(node.stored().len() > 120);
}

#[test]
fn rarely_surveys_an_account_with_little_history() {
    let mut node = Node::new(100);
    for number in 0..147 {
        node.append(0, &inbox(0), from_backend("shop", number));
    }
    let mut surveys = 0;
    for number in 1000..1020 {
        let shop = UserId::new("shop").unwrap();
        let mut small = Message::new(&shop, &number.to_string(), "1", 0, false);
        small.set_from_backend();
        node.deliver(1, &inbox(1), small);
        node.now += PAUSE_MS / 10;
        surveys += node.tick() + node.tick();
    }
    assert_eq!(surveys, 2);
}

#[test]
fn user_at_quota_cannot_trigger_a_survey_per_message() {
    let mut node = Node::new(50);
    for number in 0..56 {
        node.append(0, &inbox(0), message("eve", number));
    }
    let eve = UserId::new("eve").unwrap();
    node.deliver(1, &inbox(1), Message::new(&eve, "100", "1", 0, false));
    assert_eq!(node.tick(), 0);
    node.deliver(1, &inbox(1), message("eve", 101));
    assert_eq!(node.tick(), 1);
}

#[test]
fn ignores_requests_from_another_history() {
    let mut node = Node::new(100);
    node.deliver(0, &inbox(0), message("alice", 0));
    let replica = &node.replicas[0];
    let mut eviction = Eviction {
        for_conversations: false,
        partition: PartitionId(0),
        through: replica.history().position(replica.end()),
        user: None,
    };
    assert_eq!(
        eviction.operations(replica, |_, stream| stream.read).len(),
        1
    );
    eviction.through.epoch.number += 1;
    assert_eq!(eviction.operations(replica, |_, stream| stream.read), []);
}

proptest! {
    /// An error in these sums would stay for the life of the process, and reject messages in the
    /// end.
    #[test]
    fn accounts_match_stored_messages_after_any_operations(
        steps in prop::collection::vec((0..6_u8, 0..3_usize, 0..60_u64), 1..60),
    ) {
        let mut node = Node::new(100);
        let room = StreamKey::Room(RoomName::new("lobby").unwrap());
        let mut ids = 0;
        for (number, (kind, stream, through)) in steps.into_iter().enumerate() {
            let stream = if stream == 2 { room.clone() } else { inbox(stream) };
            let operation = match kind {
                0..3 => {
                    ids += ID_BYTES;
                    node.append(0, &stream, message("eve", number));
                    continue;
                }
                3 => Operation::Read { stream, through },
                4 => Operation::Evict { stream, offsets: vec![through / 2, through + 1] },
                _ => Operation::Drop { stream, through: through / 4 },
            };
            node.apply(0, &operation);
        }
        let mut expected = Usage::pinned(ids);
        for (key, stream) in node.replicas[0].streams().iter() {
            for entry in stream.after(0) {
                let is_history = key.is_room() || entry.offset <= stream.read;
                let part = if is_history { &mut expected.history } else { &mut expected.pinned };
                *part += entry.message.charge().1;
            }
        }
        prop_assert_eq!(node.budget.usage_of(Author::user("eve")), expected);
        node.replicas.clear();
        prop_assert_eq!(node.budget.usage(), Usage::NONE);
        prop_assert_eq!(node.budget.usage_of(Author::user("eve")), Usage::NONE);
    }
}
