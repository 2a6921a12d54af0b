//! The reference model of a partition's chat state.

use std::collections::{BTreeMap, HashSet};

use ringpost::id::{StreamKey, UserId};
use ringpost_chat::{
    Entry, Key, Message, MessageKey, Operation, Replica, State, TableKey, Value, Versioned,
};
use ringpost_partition_simulation::{self as simulation, Model, STREAMS};
use ringpost_replication::Offset;

/// Returns the key of one of the partition's inboxes.
pub fn stream(number: usize) -> StreamKey {
    StreamKey::Inbox(UserId::new(["s0", "s1"][number]).expect("a valid name"))
}

fn number_of(stream: &StreamKey) -> usize {
    usize::from(stream.as_str() == "s1")
}

/// Returns the key of the *register*, a single value in stream 0 that backends set and remove.
pub fn register() -> Key {
    Key::Table(TableKey::new("register", ""))
}

/// Returns a value for the register.
pub fn value_of(number: u64) -> Value {
    Value::Encoded(number.to_be_bytes()[..].into())
}

pub fn message(id: u64) -> Message {
    let sender = UserId::new("sender").expect("a valid name");
    Message::new(&sender, &id.to_string(), "1", 0, false)
}

/// Returns a message's deduplication key.
pub fn key_of(sent: simulation::Message) -> MessageKey {
    message(sent.id).key(&stream(sent.stream))
}

/// Returns a message's numeric ID.
pub fn id_of(entry: &Entry) -> u64 {
    entry.message.id().parse().expect("a number")
}

/// Message IDs by stream and offset.
type Messages = [BTreeMap<Offset, u64>; STREAMS];

/// The contents of a partition.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Data {
    messages: Messages,
    register: Option<Value>,
}

impl Data {
    fn of(replica: &Replica) -> Self {
        let mut data = Self::default();
        for (key, stream) in replica.streams().iter() {
            let entries = stream.after(0).map(|entry| (entry.offset, id_of(entry)));
            data.messages[number_of(key)].extend(entries);
        }
        let value = replica.rows().get(&stream(0), &register());
        let value = value.map(|Versioned { value, .. }| value.clone());
        data.register = value.filter(|value| !value.is_tombstone());
        data
    }
}

#[derive(Default)]
pub struct Reference {
    data: Data,
    /// Every committed message, including those that have since been dropped.
    pub log: Messages,
    /// The deduplication keys of the messages in `log`.
    keys: HashSet<MessageKey>,
}

impl Model<State> for Reference {
    type Data = Data;

    fn of(replica: &Replica) -> Self {
        let data = Data::of(replica);
        let keys = replica.ids().first(usize::MAX, |_| true).into_iter();
        Self {
            log: data.messages.clone(),
            keys: keys.map(|(key, _)| key).collect(),
            data,
        }
    }

    fn apply(&mut self, offset: Offset, operation: &Operation) {
        match operation {
            Operation::Append {
                stream,
                key,
                message,
                ..
            } => {
                let id = message.id().parse().expect("a number");
                assert!(self.keys.insert(*key), "message {id} is stored twice");
                self.data.messages[number_of(stream)].insert(offset, id);
                self.log[number_of(stream)].insert(offset, id);
            }
            Operation::Drop { stream, through }
            | Operation::Put {
                stream,
                key: Key::Messages,
                through,
                ..
            } => {
                self.data.messages[number_of(stream)].retain(|offset, _| offset > through);
            }
            Operation::Put { key, state, .. } if *key == register() => {
                self.data.register = (!state.value.is_tombstone()).then(|| state.value.clone());
            }
            _ => {}
        }
    }

    fn data(&self) -> &Data {
        &self.data
    }

    fn has_accepted(&self, message: simulation::Message) -> bool {
        self.keys.contains(&key_of(message))
    }

    fn message_ids(&self, stream: usize) -> Vec<u64> {
        self.data.messages[stream].values().copied().collect()
    }
}
