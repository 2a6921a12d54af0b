//! An index for finding a stream's messages by sender and ID, or by version, without scanning them.
//!
//! A stream builds its [`MessageLookup`] on the first search, so followers pay nothing for it.

use std::hash::BuildHasher as _;
use std::sync::LazyLock;

use foldhash::quality::RandomState;

use super::history::Offset;
use super::message::Message;
use super::version::Version;

/// Number of hashes that are compared together, by a few vector instructions.
const BLOCK: usize = 256;

fn hash(from: &str, id: &str) -> u16 {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::default);
    let [low, high, ..] = KEY.hash_one((from, id)).to_le_bytes();
    u16::from_le_bytes([low, high])
}

/// An index of one stream's messages. It can be computed from them, so it is neither sent to other
/// nodes nor written to disk.
#[derive(Debug, Clone, Default)]
pub(super) struct MessageLookup {
    /// A hash of the sender and the ID of each message, in their order. Those of 10,000 messages
    /// take 20 KB, and are compared in about a microsecond. A hash table would take ten times the
    /// memory.
    names: Vec<u16>,
    /// The offsets of the messages whose version is lower than that of the message before them.
    /// Only a restore causes that.
    descents: Vec<Offset>,
    /// The version of the message that was added last.
    last: Version,
}

impl MessageLookup {
    /// Adds the next message.
    pub fn push(&mut self, offset: Offset, message: &Message, version: Version) {
        self.names.push(hash(message.from(), message.id()));
        if version < std::mem::replace(&mut self.last, version) {
            self.descents.push(offset);
        }
    }

    /// Removes those of the first messages for which `is_removed` is true. No message has an offset
    /// before `first`.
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

    /// Returns the indexes of the messages that may have this sender and ID, the last one first.
    /// Hashes collide, so the caller has to compare the names.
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

    /// Returns the offsets before which a run of rising versions ends, the last run included.
    pub fn run_ends(&self) -> impl Iterator<Item = Offset> {
        self.descents.iter().copied().chain([Offset::MAX])
    }
}
