//! A node's index of *sender tombstones*, each of which removes everything that one user has sent.
//!
//! Such a removal affects every partition, but a tombstone in each would take too many entries.
//! Instead, it is stored once, as [`Key::Sent`] in the user's inbox, and each node keeps an
//! in-memory index of these tombstones. A node populates the index from removal requests, from its
//! disk, from each partition that it starts serving, and from every peer on each new connection. It
//! keeps a tombstone for at least `--max-absence`, after which no replica with the messages can
//! return.
//!
//! An owner looks for covered messages whenever its index grows and whenever it opens a partition,
//! and removes them with an ordinary tombstone in their stream. New messages are assigned a version
//! above all indexed tombstones.
//!
//! *Invariant:* every tombstone in the index has either been applied to all partitions that the
//! node serves, or its search is still open. The node that drives a search can fail or lose contact
//! after any step, so this node finishes a search itself if it makes no progress for 6 s.

use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use ringpost_base::util::lock::locked;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_common::rpc::safe_integer;
use ringpost_replication::Millis;
use serde::{Deserialize, Serialize};

use crate::model::limits::shrink;
use crate::model::{Key, Message, Version};
use crate::state::Replica;

/// Interval between scans for expired tombstones.
const EXPIRE_MS: Millis = 5000;
/// A search is considered abandoned after this long without a step. It exceeds the 5 s that a
/// step's response may wait for the disks.
const ABANDONED_MS: Millis = 6000;

/// Removes a sender's messages from all streams, up to a version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderTombstone {
    pub sender: UserId,
    pub version: Version,
    /// How much longer nodes must keep the tombstone.
    #[serde(deserialize_with = "safe_integer")]
    pub remaining_ms: Millis,
}

#[derive(Debug, Clone, Copy)]
struct IndexedTombstone {
    version: Version,
    until_ms: Millis,
}

/// One step in the search of a node's partitions for a sender's messages.
#[derive(Debug, Clone, Copy)]
pub struct SearchStep {
    /// Index of the first partition that was searched.
    pub from: u32,
    /// Index of the partition at which the search continues, or `None` after the last one.
    pub next: Option<u32>,
    /// Some of the messages that the step found could not be removed.
    pub has_failed: bool,
}

/// A search that has not completed successfully yet.
#[derive(Debug)]
struct OpenSearch {
    tombstone: SenderTombstone,
    /// The partitions before this index are done.
    reached: u32,
    stepped_ms: Millis,
}

/// A node's index of [`SenderTombstone`]s. It is bounded because each tombstone is also a row that
/// counts toward some node's memory budget.
#[derive(Debug, Default)]
pub struct SenderTombstones {
    by_sender: Mutex<HashMap<UserId, IndexedTombstone>>,
    /// Keyed by sender. A search stays for at most [`ABANDONED_MS`] after its last step.
    searches: Mutex<BTreeMap<UserId, OpenSearch>>,
    /// The highest version of any tombstone so far.
    newest: AtomicU64,
    /// The number of tombstones added so far.
    added: AtomicU64,
    /// The time of the next scan by [`Self::expire`].
    expires_ms: AtomicU64,
}

impl SenderTombstones {
    /// Adds a tombstone. Returns `false` if the index already has it or a newer one.
    pub fn add(&self, now: Millis, tombstone: &SenderTombstone) -> bool {
        let mut all = locked(&self.by_sender);
        let is_new = all
            .get(&tombstone.sender)
            .is_none_or(|known| known.version < tombstone.version);
        if is_new {
            let version = tombstone.version;
            let until_ms = now + tombstone.remaining_ms;
            all.insert(
                tombstone.sender.clone(),
                IndexedTombstone { version, until_ms },
            );
            self.newest.fetch_max(version.0, Ordering::Relaxed);
            self.added.fetch_add(1, Ordering::Relaxed);
        }
        is_new
    }

    /// Records a step of the search for the messages that a tombstone covers.
    pub fn record_search_step(&self, now: Millis, tombstone: &SenderTombstone, step: SearchStep) {
        let mut searches = locked(&self.searches);
        let search = searches.entry(tombstone.sender.clone());
        let search = search.or_insert_with(|| OpenSearch {
            tombstone: tombstone.clone(),
            reached: 0,
            stepped_ms: now,
        });
        if search.tombstone.version < tombstone.version {
            (search.tombstone, search.reached) = (tombstone.clone(), 0);
        }
        search.stepped_ms = now;
        // A step counts as progress only if it succeeded, skipped no partition, and was for the
        // newest tombstone.
        if step.has_failed
            || step.from > search.reached
            || tombstone.version < search.tombstone.version
        {
            return;
        }
        match step.next {
            Some(next) => search.reached = search.reached.max(next),
            None => _ = searches.remove(&tombstone.sender),
        }
    }

    /// Removes the abandoned searches and returns their tombstones, which the caller must apply to
    /// all partitions.
    pub fn take_abandoned(&self, now: Millis) -> Vec<SenderTombstone> {
        let mut abandoned = Vec::new();
        locked(&self.searches).retain(|_, search| {
            let is_active = now < search.stepped_ms + ABANDONED_MS;
            if !is_active {
                abandoned.push(search.tombstone.clone());
            }
            is_active
        });
        abandoned
    }

    /// Returns whether a search for this sender's messages is in progress.
    pub fn is_searching(&self, sender: &UserId) -> bool {
        locked(&self.searches).contains_key(sender)
    }

    /// Indexes the sender tombstones in a replica's `streams` for `remaining_ms`, and returns the
    /// new ones.
    pub fn add_from<'a>(
        &self,
        now: Millis,
        replica: &Replica,
        streams: impl IntoIterator<Item = &'a StreamKey>,
        remaining_ms: Millis,
    ) -> Vec<SenderTombstone> {
        let tombstone = |stream: &StreamKey| match stream {
            StreamKey::Inbox(sender) => Some(SenderTombstone {
                version: replica.rows().get(stream, &Key::Sent)?.version,
                sender: sender.clone(),
                remaining_ms,
            }),
            StreamKey::Room(_) => None,
        };
        let tombstones = streams.into_iter().filter_map(tombstone);
        tombstones
            .filter(|tombstone| self.add(now, tombstone))
            .collect()
    }

    /// Returns the highest version of any tombstone. New messages must exceed it, even if this
    /// node's clock is behind.
    pub fn newest(&self) -> Version {
        Version(self.newest.load(Ordering::Relaxed))
    }

    /// Returns a counter that changes whenever a tombstone is added.
    pub fn added(&self) -> u64 {
        self.added.load(Ordering::Relaxed)
    }

    /// Returns whether a tombstone covers a message with this version.
    pub fn covers(&self, message: &Message, version: Version) -> bool {
        self.covers_from(message.from(), version)
    }

    /// Like [`Self::covers`], for anything that this user has sent.
    pub(crate) fn covers_from(&self, sender: &str, version: Version) -> bool {
        let covers = |known: &IndexedTombstone| version <= known.version;
        version <= self.newest() && locked(&self.by_sender).get(sender).is_some_and(covers)
    }

    /// Returns all tombstones, sorted by sender.
    pub fn all(&self, now: Millis) -> Vec<SenderTombstone> {
        let tombstone = |(sender, known): (&UserId, &IndexedTombstone)| SenderTombstone {
            sender: sender.clone(),
            version: known.version,
            remaining_ms: known.until_ms.saturating_sub(now),
        };
        let mut all: Vec<SenderTombstone> = locked(&self.by_sender).iter().map(tombstone).collect();
        all.sort_unstable_by(|one, next| one.sender.cmp(&next.sender));
        all
    }

    /// Removes expired tombstones. Most calls return immediately.
    pub fn expire(&self, now: Millis) {
        if now < self.expires_ms.load(Ordering::Relaxed) {
            return;
        }
        self.expires_ms.store(now + EXPIRE_MS, Ordering::Relaxed);
        let mut all = locked(&self.by_sender);
        all.retain(|_, known| now < known.until_ms);
        shrink(&mut all);
    }

    /// Returns the per-stream tombstones that a replica needs in order to remove the messages that
    /// this index covers.
    pub fn needed_by(&self, replica: &Replica) -> BTreeMap<(StreamKey, Key), Version> {
        let all = locked(&self.by_sender);
        let newest = self.newest();
        let mut needed = BTreeMap::new();
        if all.is_empty() {
            return needed;
        }
        for (key, from, version) in replica.sent().filter(|(.., version)| *version <= newest) {
            if let Some((sender, known)) = all.get_key_value(from)
                && version <= known.version
            {
                let tombstone = Key::MessagesFrom(sender.clone());
                needed.insert((key.clone(), tombstone), known.version);
            }
        }
        needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `(version, from, next, has_failed)`.
    type Step = (u64, u32, Option<u32>, bool);

    fn is_left_open_by(steps: &[Step]) -> bool {
        let tombstones = SenderTombstones::default();
        for &(version, from, next, has_failed) in steps {
            let tombstone = SenderTombstone {
                sender: UserId::new("ann").unwrap(),
                version: Version(version),
                remaining_ms: 1,
            };
            let step = SearchStep {
                from,
                next,
                has_failed,
            };
            tombstones.record_search_step(0, &tombstone, step);
        }
        assert_eq!(tombstones.take_abandoned(ABANDONED_MS - 1), []);
        !tombstones.take_abandoned(ABANDONED_MS).is_empty()
    }

    #[test]
    fn search_ends_only_after_every_step_succeeds() {
        let first = (1, 0, Some(5), false);
        let last = (1, 5, None, false);
        let failed = (1, 0, Some(5), true);
        assert!(!is_left_open_by(&[first, last]));
        assert!(is_left_open_by(&[first]));
        assert!(is_left_open_by(&[failed, last]));
        assert!(!is_left_open_by(&[failed, last, first, last]));
        assert!(is_left_open_by(&[first, (2, 0, Some(5), false), last]));
    }
}
