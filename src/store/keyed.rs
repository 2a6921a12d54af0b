//! Keyed entries: what a stream stores beside its messages, such as the marks that removals leave.
//!
//! An entry has a [`Version`], so two copies of it can be merged without knowing their histories. Removing an entry or
//! messages leaves a *mark* (a tombstone), which is an entry like any other. Marks are forgotten after `--max-absence`.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::history::Offset;
use super::limits::KEYED_BYTES;
use super::message::Message;
use super::version::Version;
use crate::id::{StreamKey, UserId};

/// Names an entry within its stream.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// As a mark, it removes the messages of the stream up to its version.
    Messages,
    /// As a mark, it removes the messages of one sender in the stream up to its version.
    MessagesFrom(UserId),
    /// In a user's inbox. As a mark, it removes what that user has sent to any stream; see [`super::SentMarks`].
    Sent,
    /// An entry that means nothing to the store.
    Named(Arc<str>),
}

impl Key {
    /// Returns true if a mark with this key is about a message of its own stream.
    pub(crate) fn is_about(&self, message: &Message) -> bool {
        match self {
            Self::Messages => true,
            Self::MessagesFrom(sender) => message.from() == sender.as_str(),
            Self::Sent | Self::Named(_) => false,
        }
    }

    fn name(&self) -> &str {
        match self {
            Self::Messages | Self::Sent => "",
            Self::MessagesFrom(sender) => sender.as_str(),
            Self::Named(name) => name,
        }
    }
}

/// The content of an entry. Its kind says how it is merged. Of two values with the same version the greater one wins, so
/// the order of the kinds matters: a mark wins a tie.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// The value with the higher version wins.
    Data(Arc<[u8]>),
    /// The greater of two numbers wins, whatever their versions are.
    Maximum(u64),
    /// A mark. A value with a higher version replaces it.
    Removed,
    /// A mark that no value replaces while it is kept.
    Deleted,
}

impl Value {
    /// Returns true for a mark of removal.
    pub fn is_mark(&self) -> bool {
        matches!(self, Self::Removed | Self::Deleted)
    }
}

/// A value with the version of its last change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Versioned {
    pub version: Version,
    pub value: Value,
}

impl Versioned {
    /// Returns the mark of a removal.
    pub fn removed(version: Version) -> Self {
        let value = Value::Removed;
        Self { version, value }
    }

    /// Merges two states of an entry. The order of the two does not matter, and a repeat changes nothing.
    ///
    /// Among three states the order matters in one case: a maximum from before a removal survives it if it first meets a
    /// maximum from after it. Copies agree all the same, because only the owner merges.
    #[must_use]
    pub fn merge(&self, other: &Self) -> Self {
        let value = match (&self.value, &other.value) {
            (Value::Deleted, _) | (_, Value::Deleted) => Value::Deleted,
            (Value::Maximum(one), Value::Maximum(other)) => Value::Maximum(*one.max(other)),
            _ => self.max(other).value.clone(),
        };
        let version = self.version.max(other.version);
        Self { version, value }
    }
}

/// An entry with its place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyedEntry {
    pub stream: StreamKey,
    pub key: Key,
    pub state: Versioned,
    /// The operation that changed it last.
    pub offset: Offset,
}

impl KeyedEntry {
    /// Returns the memory that the entry takes, in bytes, as the budget counts it.
    pub fn size(&self) -> usize {
        size_of_entry(&self.stream, &self.key, &self.state.value)
    }
}

/// See [`KeyedEntry::size`].
pub(crate) fn size_of_entry(stream: &StreamKey, key: &Key, value: &Value) -> usize {
    let data = match value {
        Value::Data(data) => data.len(),
        _ => 0,
    };
    KEYED_BYTES + stream.as_str().len() + key.name().len() + data
}

/// The last marks that a copy has forgotten. It cannot tell any more whether older data of another copy was removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Forgotten {
    /// The copy has no mark that was set up to this offset.
    pub through: Offset,
    /// A copy that has the operations up to here has received all forgotten marks, or what they did. It is after `through`
    /// if a merged copy had forgotten them. 0 if none was forgotten.
    pub offset: Offset,
    /// The highest of their versions.
    pub version: Version,
}

/// The keyed entries of one copy, sorted by stream and key. They outlive the messages of their streams.
#[derive(Debug, Default)]
pub(super) struct KeyedEntries {
    all: BTreeMap<(StreamKey, Key), (Versioned, Offset)>,
    /// Sum of the entries' sizes.
    bytes: usize,
    /// Number of entries that are marks.
    marks: usize,
}

impl KeyedEntries {
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the number of entries that are marks.
    pub fn marks(&self) -> usize {
        self.marks
    }

    /// Returns the memory that the entries take, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn get(&self, stream: &StreamKey, key: &Key) -> Option<&Versioned> {
        let found = self.all.get(&(stream.clone(), key.clone()));
        found.map(|(state, _)| state)
    }

    /// Returns the entries in their order, from the first one or from the one that follows `after`.
    pub fn after(
        &self,
        after: Option<&(StreamKey, Key)>,
    ) -> impl Iterator<Item = KeyedEntry> + use<'_> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let range = self.all.range((start, Bound::Unbounded));
        range.map(|((stream, key), (state, offset))| KeyedEntry {
            stream: stream.clone(),
            key: key.clone(),
            state: state.clone(),
            offset: *offset,
        })
    }

    /// Adds an entry, or replaces the one with its key.
    pub fn set(&mut self, entry: KeyedEntry) {
        let place = (entry.stream.clone(), entry.key.clone());
        self.bytes += entry.size();
        self.marks += usize::from(entry.state.value.is_mark());
        if let Some((old, _)) = self.all.insert(place, (entry.state, entry.offset)) {
            self.bytes -= size_of_entry(&entry.stream, &entry.key, &old.value);
            self.marks -= usize::from(old.value.is_mark());
        }
    }

    /// Returns what is forgotten with the marks that were set up to an offset, or `None` if there are none.
    pub fn marks_through(&self, through: Offset) -> Option<Forgotten> {
        let marks = self.all.values();
        let marks = marks.filter(|(state, offset)| state.value.is_mark() && *offset <= through);
        let each = marks.map(|(state, offset)| Forgotten {
            through,
            offset: *offset,
            version: state.version,
        });
        each.reduce(|one, next| Forgotten {
            through,
            offset: one.offset.max(next.offset),
            version: one.version.max(next.version),
        })
    }

    /// Removes the marks that were set up to an offset.
    pub fn forget_marks(&mut self, through: Offset) {
        self.all.retain(|(stream, key), (state, offset)| {
            let goes = state.value.is_mark() && *offset <= through;
            if goes {
                self.bytes -= size_of_entry(stream, key, &state.value);
                self.marks -= 1;
            }
            !goes
        });
    }

    /// Returns true if a mark of its stream removes a message with this version.
    pub fn removes(&self, stream: &StreamKey, message: &Message, version: Version) -> bool {
        let covers = |key: &Key| {
            let state = self.get(stream, key);
            state.is_some_and(|state| state.value.is_mark() && version <= state.version)
        };
        self.marks > 0 && (covers(&Key::Messages) || covers(&Key::MessagesFrom(message.sender())))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn state(version: u64, value: Value) -> Versioned {
        let version = Version(version);
        Versioned { version, value }
    }

    fn data(byte: u8) -> Value {
        Value::Data([byte].into())
    }

    #[test]
    fn each_kind_of_value_is_merged_by_its_rule() {
        use Value::{Deleted, Maximum, Removed};
        for (one, other, merged) in [
            (state(1, data(9)), state(2, data(1)), state(2, data(1))),
            (state(1, Removed), state(2, data(1)), state(2, data(1))),
            (state(2, Removed), state(2, data(1)), state(2, Removed)),
            (state(1, Deleted), state(2, data(1)), state(2, Deleted)),
            (
                state(1, Maximum(9)),
                state(2, Maximum(3)),
                state(2, Maximum(9)),
            ),
            (state(1, Maximum(9)), state(2, Removed), state(2, Removed)),
        ] {
            assert_eq!(one.merge(&other), merged);
            assert_eq!(other.merge(&one), merged);
        }
    }

    fn any_state() -> impl Strategy<Value = Versioned> {
        let marks = prop_oneof![Just(Value::Removed), Just(Value::Deleted)];
        let value = prop_oneof![(0..3u8).prop_map(data), marks];
        (0..4u64, value).prop_map(|(version, value)| state(version, value))
    }

    proptest! {
        #[test]
        fn the_order_of_merges_does_not_matter(a in any_state(), b in any_state(), c in any_state()) {
            prop_assert_eq!(a.merge(&b).merge(&c), c.merge(&b).merge(&a));
            prop_assert_eq!(a.merge(&b).merge(&b), a.merge(&b));
        }
    }
}
