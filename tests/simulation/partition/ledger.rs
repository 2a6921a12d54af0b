//! The reference model of one partition: the operations that its owners have committed, and the
//! resulting data. Replicas and responses are checked against it.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use ringpost::id::{StreamKey, UserId};
use ringpost_chat::{
    Entry, EpochId, History, Key, MessageKey, Offset, Operation, PartitionLog, Position, Process,
    Value, Versioned,
};
use ringpost_cluster::map::Stamp;

pub const STREAMS: usize = 2;

/// Returns the key of one of the partition's inboxes.
pub fn stream(number: usize) -> StreamKey {
    StreamKey::Inbox(UserId::new(["s0", "s1"][number]).expect("a valid name"))
}

fn number_of(stream: &StreamKey) -> usize {
    usize::from(stream.as_str() == "s1")
}

/// Returns the key of the *register*, a single value in stream 0 that backends set and remove.
pub fn register() -> Key {
    Key::Named("register".into())
}

/// Returns a message's numeric ID.
pub fn id_of(entry: &Entry) -> u64 {
    entry.message.id().parse().expect("a number")
}

/// The effect of an operation on the modeled data.
#[derive(Debug)]
pub enum Effect {
    Message {
        stream: usize,
        id: u64,
        key: MessageKey,
    },
    Drop {
        stream: usize,
        through: Offset,
    },
    Set(Value),
    Nothing,
}

impl Effect {
    pub fn of(operation: &Operation) -> Self {
        match operation {
            Operation::Append {
                stream,
                key,
                message,
                ..
            } => Self::Message {
                stream: number_of(stream),
                id: message.id().parse().expect("a number"),
                key: *key,
            },
            Operation::Drop { stream, through } => Self::Drop {
                stream: number_of(stream),
                through: *through,
            },
            _ => Self::Nothing,
        }
    }
}

/// Message IDs by stream and offset.
type Messages = [BTreeMap<Offset, u64>; STREAMS];

/// The contents of a partition.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Data {
    pub messages: Messages,
    register: Option<Value>,
}

impl Data {
    pub fn of(replica: &PartitionLog) -> Self {
        let mut data = Self::default();
        for (key, stream) in replica.streams() {
            let entries = stream.after(0).map(|entry| (entry.offset, id_of(entry)));
            data.messages[number_of(key)].extend(entries);
        }
        let value = replica.keyed(&stream(0), &register());
        let value = value.map(|Versioned { value, .. }| value.clone());
        data.register = value.filter(|value| !value.is_tombstone());
        data
    }
}

#[derive(Default)]
pub struct Ledger {
    /// The history up to the last committed operation.
    pub history: History,
    /// The latest epoch in which an owner opened the partition.
    pub epoch: EpochId,
    pub data: Data,
    /// Every committed message, including those that have since been dropped.
    pub log: Messages,
    /// The deduplication keys of the messages in `log`.
    pub keys: HashSet<MessageKey>,
    /// Number of losses so far.
    pub era: u32,
    /// The stamp of the map that declared the latest loss.
    pub loss_stamp: Stamp,
    /// Whether no owner has opened since the latest loss, so the surviving data is still unknown.
    pub is_recovering: bool,
    /// Every operation that any owner has appended, with the era in which it was appended.
    appended: BTreeMap<Position, (u32, Effect)>,
    /// For each owner and offset, the processes that reported the operation as flushed to disk.
    pub flushed: BTreeMap<(Process, Offset), BTreeSet<Process>>,
}

impl Ledger {
    /// Records the operation that an owner is about to append to its replica.
    pub fn record_append(&mut self, replica: &PartitionLog, effect: Effect) {
        let position = replica.history().position(replica.end() + 1);
        let earlier = self.appended.insert(position, (self.era, effect));
        assert!(earlier.is_none(), "two operations at {position:?}");
    }

    /// Records a loss declared by the map with this stamp.
    pub fn record_loss(&mut self, loss_stamp: Stamp) {
        (self.era, self.loss_stamp, self.is_recovering) = (self.era + 1, loss_stamp, true);
    }

    /// Checks and records an owner's progress when it opens the partition or commits more
    /// operations. `map` is the stamp of the owner's map.
    pub fn commit(&mut self, map: Stamp, replica: &PartitionLog, committed: Offset) {
        let history = replica.history().through(committed);
        if map < self.loss_stamp {
            // An acknowledgment sent before the loss may arrive late and commit an old operation,
            // but nothing appended after the loss may commit on this owner.
            let last = history.operation(committed).map(|at| self.appended[&at].0);
            return assert!(
                last < Some(self.era),
                "a stale owner committed after a loss: {history:?}"
            );
        }
        let epoch = history.position(0).epoch;
        if std::mem::take(&mut self.is_recovering) {
            let keys = replica.first_ids(usize::MAX, |_| true).into_iter();
            self.keys = keys.map(|(key, _)| key).collect();
            (self.data, self.history, self.epoch) = (Data::of(replica), history, epoch);
            return self.log.clone_from(&self.data.messages);
        }
        self.epoch = self.epoch.max(epoch);
        let end = self.history.end();
        assert!(
            history.common(&self.history) == end.min(committed),
            "conflicting commits: {history:?} is committed after {:?}",
            self.history
        );
        for offset in end + 1..=committed {
            self.apply(history.operation(offset).expect("the epoch is recent"));
        }
        if committed > end || (committed == end && epoch == self.epoch) {
            self.history = history;
        }
    }

    fn apply(&mut self, at: Position) {
        match &self.appended[&at].1 {
            Effect::Message { stream, id, key } => {
                assert!(self.keys.insert(*key), "message {id} is stored twice");
                self.data.messages[*stream].insert(at.offset, *id);
                self.log[*stream].insert(at.offset, *id);
            }
            Effect::Drop { stream, through } => {
                self.data.messages[*stream].retain(|offset, _| offset > through);
            }
            Effect::Set(value) => {
                self.data.register = (!value.is_tombstone()).then(|| value.clone());
            }
            Effect::Nothing => {}
        }
    }
}
