//! The truth about one partition: what its owners have committed, and the data to which that leads.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use ringpost::id::{StreamKey, UserId};
use ringpost_chat::{
    Entry, EpochId, History, Key, MessageKey, Offset, Operation, PartitionLog, Position, Process,
    Value, Versioned,
};
use ringpost_cluster::map::Stamp;

pub const STREAMS: usize = 2;

/// Returns one of the inboxes of a partition.
pub fn stream(number: usize) -> StreamKey {
    StreamKey::Inbox(UserId::new(["s0", "s1"][number]).expect("a valid name"))
}

fn number_of(stream: &StreamKey) -> usize {
    usize::from(stream.as_str() == "s1")
}

/// Returns the key of the one entry, in stream 0, that backends set and remove.
pub fn register() -> Key {
    Key::Named("register".into())
}

/// Returns the number that is the id of a message.
pub fn id_of(entry: &Entry) -> u64 {
    entry.message.id().parse().expect("a number")
}

/// What an operation does to the data.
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

/// The ids of messages, by stream and offset.
type Messages = [BTreeMap<Offset, u64>; STREAMS];

/// The content of a partition.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Data {
    pub messages: Messages,
    register: Option<Value>,
}

impl Data {
    pub fn of(copy: &PartitionLog) -> Self {
        let mut data = Self::default();
        for (key, stream) in copy.streams() {
            let entries = stream.after(0).map(|entry| (entry.offset, id_of(entry)));
            data.messages[number_of(key)].extend(entries);
        }
        let value = copy.keyed(&stream(0), &register());
        let value = value.map(|Versioned { value, .. }| value.clone());
        data.register = value.filter(|value| !value.is_mark());
        data
    }
}

#[derive(Default)]
pub struct Ledger {
    /// The history up to the last committed operation.
    pub history: History,
    /// The latest epoch whose owner has opened.
    pub epoch: EpochId,
    pub data: Data,
    /// All messages that were committed, also those that were dropped since.
    pub log: Messages,
    /// The keys of these messages.
    pub keys: HashSet<MessageKey>,
    /// The number of losses so far.
    pub era: u32,
    /// The map that has decided on the last loss.
    pub decided: Stamp,
    /// No owner has opened since that decision, so nobody knows yet what is left.
    pub is_unknown: bool,
    /// All operations that any owner has appended, each with the era in which it did.
    appended: BTreeMap<Position, (u32, Effect)>,
    /// The processes that have told an owner that its operation is on their disks.
    pub flushed: BTreeMap<(Process, Offset), BTreeSet<Process>>,
}

impl Ledger {
    /// Notes the operation that an owner is about to append to its copy.
    pub fn note(&mut self, copy: &PartitionLog, effect: Effect) {
        let position = copy.history().position(copy.end() + 1);
        let earlier = self.appended.insert(position, (self.era, effect));
        assert!(earlier.is_none(), "two operations at {position:?}");
    }

    /// Notes that this map has decided on a loss.
    pub fn lose(&mut self, decided: Stamp) {
        (self.era, self.decided, self.is_unknown) = (self.era + 1, decided, true);
    }

    /// Checks and records that an owner with this map has opened, or has committed more.
    pub fn commit(&mut self, map: Stamp, copy: &PartitionLog, committed: Offset) {
        let history = copy.history().through(committed);
        if map < self.decided {
            // An acknowledgement from before the loss may arrive late. Nothing that was appended after it gets one.
            let last = history.operation(committed).map(|at| self.appended[&at].0);
            return assert!(last < Some(self.era), "a commit behind a loss: {history:?}");
        }
        let epoch = history.position(0).epoch;
        if std::mem::take(&mut self.is_unknown) {
            let keys = copy.first_ids(usize::MAX, |_| true).into_iter();
            self.keys = keys.map(|(key, _)| key).collect();
            (self.data, self.history, self.epoch) = (Data::of(copy), history, epoch);
            return self.log.clone_from(&self.data.messages);
        }
        self.epoch = self.epoch.max(epoch);
        let end = self.history.end();
        assert!(
            history.common(&self.history) == end.min(committed),
            "two orders: {history:?} is committed after {:?}",
            self.history
        );
        for offset in end + 1..=committed {
            self.apply(history.operation(offset).expect("its epoch is recent"));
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
            Effect::Set(value) => self.data.register = (!value.is_mark()).then(|| value.clone()),
            Effect::Nothing => {}
        }
    }
}
