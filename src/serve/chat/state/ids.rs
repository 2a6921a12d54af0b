//! The IDs of recently accepted requests, which an owner uses to detect duplicates.

use std::collections::HashMap;
use std::sync::Arc;

use ringpost_replication::Offset;

use crate::model::limits::{Author, ID_BYTES, shrink};
use crate::model::{Budget, MessageKey, Usage};

/// The memory charged for each ID.
const ID: Usage = Usage::pinned(ID_BYTES);

/// The offset and author of an accepted request. Packing shrinks a map entry from 32 bytes to 28.
#[repr(C, packed(4))]
#[derive(Debug, Clone, Copy)]
struct Accepted {
    at: Offset,
    author: Author,
}

/// A replica's deduplication table. IDs expire after `--dedupe-window`, and count toward their
/// author's memory quota until then.
#[derive(Debug)]
pub struct Ids {
    /// The keys are digests and the hasher is randomly seeded, so nobody can force collisions.
    accepted: HashMap<MessageKey, Accepted, foldhash::fast::RandomState>,
    budget: Arc<Budget>,
}

impl Ids {
    pub(super) fn new(budget: &Arc<Budget>) -> Self {
        Self {
            accepted: HashMap::default(),
            budget: Arc::clone(budget),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.accepted.is_empty()
    }

    /// Returns the offset at which an ID was accepted.
    pub fn get(&self, key: &MessageKey) -> Option<Offset> {
        self.accepted.get(key).map(|accepted| accepted.at)
    }

    /// Returns all IDs with their offsets, in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (MessageKey, Offset)> {
        self.accepted
            .iter()
            .map(|(key, accepted)| (*key, accepted.at))
    }

    /// Returns the first `count` IDs that match `filter`, sorted by offset and key.
    pub fn first(
        &self,
        count: usize,
        filter: impl FnMut(&(Offset, MessageKey)) -> bool,
    ) -> Vec<(MessageKey, Offset)> {
        let all = self
            .accepted
            .iter()
            .map(|(key, accepted)| (accepted.at, *key));
        let mut ids: Vec<_> = all.filter(filter).collect();
        if count < ids.len() {
            ids.select_nth_unstable(count);
            ids.truncate(count);
        }
        ids.sort_unstable();
        ids.into_iter().map(|(offset, key)| (key, offset)).collect()
    }

    /// Records an ID, and charges its memory to the node and to `author`.
    pub(super) fn insert(&mut self, key: MessageKey, at: Offset, author: Author) {
        self.budget.charge(author, Usage::NONE, ID);
        match self.accepted.insert(key, Accepted { at, author }) {
            Some(before) => self.budget.charge(before.author, ID, Usage::NONE),
            None => self.budget.replace(Usage::NONE, ID),
        }
    }

    /// Removes the IDs that were accepted at or before `through`.
    pub(super) fn expire(&mut self, through: Offset) {
        for (_, expired) in self
            .accepted
            .extract_if(|_, accepted| accepted.at <= through)
        {
            self.budget.replace(ID, Usage::NONE);
            self.budget.charge(expired.author, ID, Usage::NONE);
        }
        shrink(&mut self.accepted);
    }
}

impl Drop for Ids {
    fn drop(&mut self) {
        self.expire(Offset::MAX);
    }
}

#[cfg(test)]
impl Ids {
    /// Adds all IDs of another table, and charges them to the same authors.
    pub(super) fn copy_from(&mut self, other: &Self) {
        for (key, accepted) in &other.accepted {
            self.insert(*key, accepted.at, accepted.author);
        }
    }
}
