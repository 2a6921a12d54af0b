//! [`Senders`], through which the removal of a user's messages skips most partitions.

use std::hash::{BuildHasher as _, RandomState};

use hashbrown::HashTable;

use crate::model::{FeedEvent, Message, Reactions};

/// The number of names that a rebuild leaves space for, at least.
const SPARE_MIN: usize = 64;
/// A rebuild also leaves space for one name per this many that it has read, which amortizes it.
const READ_PER_SPARE: usize = 16;

/// A superset of the users who have [sent](super::State::sent) something in a partition. It takes a
/// 4-byte hash for each.
///
/// Dropping a message does not update it. Instead, it is rebuilt whenever it has about doubled.
#[derive(Debug)]
pub(super) struct Senders {
    hashes: HashTable<u32>,
    hasher: RandomState,
    len_max: usize,
}

/// Spreads a hash over the high bits, which the table also uses.
fn spread(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

impl Senders {
    pub fn new<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let mut senders = Self {
            hashes: HashTable::new(),
            hasher: RandomState::new(),
            len_max: 0,
        };
        let mut read = 0;
        for name in names {
            senders.insert(name);
            read += 1;
        }
        senders.len_max = 2 * senders.hashes.len() + read / READ_PER_SPARE + SPARE_MIN;
        senders
    }

    #[expect(
        clippy::cast_possible_truncation,
        reason = "a collision costs only a scan"
    )]
    fn hash(&self, name: &str) -> u32 {
        self.hasher.hash_one(name) as u32
    }

    pub fn insert(&mut self, name: &str) {
        let hash = self.hash(name);
        let entry = self
            .hashes
            .entry(spread(hash), |it| *it == hash, |it| spread(*it));
        entry.or_insert(hash);
    }

    pub fn add(&mut self, message: &Message, reactions: &Reactions) {
        self.insert(message.from());
        for reaction in reactions.iter() {
            self.insert(reaction.user.as_str());
        }
    }

    pub fn add_event(&mut self, event: &FeedEvent) {
        if let Some(record) = event.record() {
            self.add(&record.message, &record.reactions);
        }
    }

    pub fn may_contain(&self, name: &str) -> bool {
        let hash = self.hash(name);
        self.hashes.find(spread(hash), |it| *it == hash).is_some()
    }

    pub fn needs_rebuild(&self) -> bool {
        self.hashes.len() > self.len_max
    }
}
