//! Merges copies that have diverged, for example on the two sides of a network split.
//!
//! A merge changes nothing itself. It yields operations, which the owner applies and replicates like any others.

use std::collections::{HashMap, HashSet};

use indexmap::IndexMap;

use super::history::{Branch, Offset, Position, covers};
use super::log::{Accepted, PartitionLog};
use super::message::{MessageKey, StreamHash, stream_hash};
use super::operation::Operation;
use super::stream::Entry;
use crate::id::StreamKey;

impl PartitionLog {
    /// Returns the last offset up to which this copy has nothing new for a copy with the branches `known`, its main one
    /// first. Returns `None` if this copy has nothing new at all.
    pub(crate) fn new_after(&self, known: &[Branch]) -> Option<Offset> {
        let main = known.first()?;
        let mut branches = self.known();
        let has_news = main.has_gap() || branches.any(|branch| !branch.is_covered_by(known));
        has_news.then(|| main.history.common(self.history()).min(main.whole))
    }

    /// Returns the operations that add the messages which `others` have and this copy lacks, in their old order.
    pub(crate) fn missing_messages(&self, others: &[Self]) -> Vec<Operation> {
        let known: Vec<Branch> = self.known().cloned().collect();
        let is_known = |at: &Position| covers(&known, at.epoch, at.offset, at.offset);
        let mut found: Vec<(Position, &StreamKey, &Entry)> = Vec::new();
        for other in others {
            let Some(common) = other.new_after(&known) else {
                continue;
            };
            let changed = other.streams().filter(|(_, stream)| stream.last > common);
            for (key, entry) in changed.flat_map(|(key, s)| s.after(0).map(move |e| (key, e))) {
                let at = other.history().operation(entry.offset);
                found.extend(at.map(|at| (at, key, entry)));
            }
        }
        found.sort_by_key(|(at, ..)| *at);
        // Several copies may have the same message.
        let mut messages: IndexMap<MessageKey, (&StreamKey, &Entry, Vec<Position>)> =
            IndexMap::new();
        for (at, stream, entry) in found {
            let message = messages.entry(entry.message.key(stream));
            let (.., earlier) = message.or_insert_with(|| (stream, entry, Vec::new()));
            earlier.push(at);
            earlier.extend(entry.earlier());
        }
        let mut operations = Vec::new();
        let mut here: HashMap<&StreamKey, HashMap<MessageKey, Offset>> = HashMap::new();
        for (key, (stream, entry, earlier)) in messages {
            if earlier.iter().all(is_known) {
                continue;
            }
            let here = here.entry(stream).or_insert_with(|| {
                let entries = self.stream(stream).into_iter().flat_map(|s| s.after(0));
                entries.map(|e| (e.message.key(stream), e.offset)).collect()
            });
            let stream = stream.clone();
            if let Some(offset) = here.get(&key).copied() {
                // Both sides of a split accepted this message, and readers of either side may have seen it.
                operations.push(Operation::Earlier {
                    stream,
                    offset,
                    earlier,
                });
            } else if !earlier.iter().any(is_known) && !self.ids.contains_key(&key) {
                operations.push(Operation::Append {
                    stream,
                    key,
                    message: entry.message.clone(),
                    earlier,
                });
            }
        }
        operations
    }

    /// Returns the operations that complete the merge of `other`, after its messages: read positions, floors, ids and
    /// branches. `known` are the branches that this copy had before the merge.
    pub(crate) fn missing_meta(&self, known: &[Branch], other: &Self) -> Vec<Operation> {
        let Some(common) = other.new_after(known) else {
            return Vec::new();
        };
        let (mut operations, mut missing) = (Vec::new(), Vec::new());
        for (key, stream) in other.streams().filter(|(_, stream)| stream.last > common) {
            if stream.floor > common {
                missing.push(stream_hash(key));
            }
            // Only inboxes have acknowledgements. One that is new may be for an old message.
            let Some(here) = self.stream(key).filter(|_| !key.is_room()) else {
                continue;
            };
            let is_read = |entry: &&Entry| {
                let own = self.history().operation(entry.offset);
                let mut places = own.iter().chain(entry.earlier());
                let read_there =
                    |at: &Position| at.offset <= stream.read && other.history().has(*at);
                entry.offset <= here.read || places.any(read_there)
            };
            let read = here.entries.iter().take_while(is_read).last();
            let read = read.map(|entry| entry.offset);
            if let Some(through) = read.filter(|read| *read > here.read) {
                let stream = key.clone();
                operations.push(Operation::Read { stream, through });
            }
        }
        let floors = other.floors.iter().filter(|(_, floor)| **floor > common);
        missing.extend(floors.map(|(hash, _)| *hash));
        // Below a common floor, any other stream may have dropped messages.
        if other.horizon > common {
            let there = other.streams().map(|(key, _)| stream_hash(key));
            let there: HashSet<StreamHash> = there.chain(other.floors.keys().copied()).collect();
            let here = self.streams().map(|(key, _)| stream_hash(key));
            let here = here.chain(self.floors.keys().copied());
            missing.extend(here.filter(|hash| !there.contains(hash)));
            let next = self.end() + operations.len() as Offset + 1;
            operations.push(Operation::ForgetFloors(next));
        }
        let is_new = |(key, accepted): &(&MessageKey, &Accepted)| {
            accepted.at > common && !self.ids.contains_key(*key)
        };
        let ids = other.ids.iter().filter(is_new).map(|(key, _)| *key);
        let mut ids: Vec<MessageKey> = ids.collect();
        ids.sort_unstable();
        let branches = other.known().filter(|branch| !branch.is_covered_by(known));
        operations.push(Operation::Merged {
            branches: branches.cloned().collect(),
            missing,
            ids,
        });
        operations
    }
}
