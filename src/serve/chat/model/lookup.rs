//! An index for finding a stream's messages by sender and ID, or by version, without scanning them.
//!
//! A stream builds its [`MessageLookup`] on the first search, so followers pay nothing for it.

use std::hash::BuildHasher as _;
use std::sync::LazyLock;

use foldhash::quality::RandomState;

use super::message::Message;
use super::version::Version;
use ringpost_replication::Offset;

/// Number of hashes to compare at once using SIMD instructions.
const BLOCK: usize = 256;

fn hash(from: &str, id: &str) -> u16 {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::default);
    let [low, high, ..] = KEY.hash_one((from, id)).to_le_bytes();
    u16::from_le_bytes([low, high])
}

/// An index derived from one stream's messages. It is neither replicated nor persisted.
#[derive(Debug, Clone, Default)]
pub(crate) struct MessageLookup {
    /// A hash of each message's sender and ID, in stream order. For 10,000 messages, this takes 20
    /// KB and about a microsecond to scan. A hash table would need ten times the memory.
    names: Vec<u16>,
    /// Offsets of the messages that have a lower version than their predecessor, which happens only
    /// after a restore.
    descents: Vec<Offset>,
    /// Version of the most recently added message.
    last: Version,
}

impl MessageLookup {
    pub fn push(&mut self, offset: Offset, message: &Message, version: Version) {
        self.names.push(hash(message.from(), message.id()));
        if version < std::mem::replace(&mut self.last, version) {
            self.descents.push(offset);
        }
    }

    /// Removes messages from a prefix of the stream, given one flag per message. `first` is a lower
    /// bound on all message offsets.
    pub fn remove(&mut self, is_removed: impl IntoIterator<Item = bool>, first: Offset) {
        let mut end = 0;
        let mut remaining = Vec::new();
        for (index, is_removed) in is_removed.into_iter().enumerate() {
            end = index + 1;
            if !is_removed {
                remaining.push(self.names[index]);
            }
        }
        self.names.splice(..end, remaining);
        if self.names.len() < self.names.capacity() / 4 {
            self.names.shrink_to_fit();
        }
        self.descents.retain(|offset| *offset > first);
    }

    /// Returns the indexes of the messages that may have this sender and ID, newest first. Hashes
    /// can collide, so the caller must compare the actual values.
    pub fn indexes(&self, from: &str, id: &str) -> impl Iterator<Item = usize> + use<'_> {
        let needle = hash(from, id);
        let blocks = self.names.chunks(BLOCK).enumerate().rev();
        let blocks = blocks.filter(move |(_, block)| block.contains(&needle));
        blocks.flat_map(move |(number, block)| {
            let indexes = (0..block.len())
                .rev()
                .filter(move |index| block[*index] == needle);
            indexes.map(move |index| number * BLOCK + index)
        })
    }

    /// Returns the exclusive end offset of each run of increasing versions, including the last.
    pub fn run_ends(&self) -> impl Iterator<Item = Offset> {
        self.descents.iter().copied().chain([Offset::MAX])
    }
}
