//! A node's index of *sender tombstones*, each of which removes everything that one user has sent.
//!
//! Such a removal affects every partition, but a tombstone in each would take 4,096 entries.
//! Instead, it is stored once, as [`Key::Sent`] in the user's inbox, and each node keeps an
//! in-memory index of these tombstones. A node populates the index from removal requests, from its
//! disk, from each partition that it starts serving, and from every peer on each new connection. It
//! keeps a tombstone for `--max-absence`, or until all messages from that time have expired if that
//! is later.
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

use ringpost_base::id::{StreamKey, UserId};
use ringpost_base::util::lock::locked;

use super::keyed::Key;
use super::limits::{Millis, shrink};
use super::log::PartitionLog;
use super::message::Message;
use super::version::Version;

/// Interval at which the index is searched for old tombstones.
const EXPIRE_MS: Millis = 5000;
/// Time without a step after which a search counts as abandoned. The response to a step may wait 5
/// s for disks.
const ABANDONED_MS: Millis = 6000;

/// Removes the messages of a sender in all streams, up to a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SenderTombstone {
    pub sender: UserId,
    pub version: Version,
    /// Time for which nodes still have to remember the tombstone.
    pub remaining_ms: Millis,
}

#[derive(Debug, Clone, Copy)]
struct IndexedTombstone {
    version: Version,
    until_ms: Millis,
}

/// One step of a search for a sender's messages in the partitions of a node.
#[derive(Debug, Clone, Copy)]
pub struct SearchStep {
    /// Index of the first partition that was searched.
    pub from: u32,
    /// Index of the partition at which the search has to continue, or `None` after the last one.
    pub next: Option<u32>,
    /// True if some of the messages that the step found could not be removed.
    pub has_failed: bool,
}

/// A search that has not reached its end without a failure.
#[derive(Debug)]
struct OpenSearch {
    tombstone: SenderTombstone,
    /// The partitions before this index are done.
    reached: u32,
    stepped_ms: Millis,
}

/// A node's index of [`SenderTombstone`]s. Its size is bounded, because each of them is also a
/// keyed entry that counts in the budget of some node.
#[derive(Debug, Default)]
pub struct SenderTombstones {
    by_sender: Mutex<HashMap<UserId, IndexedTombstone>>,
    /// The open searches, by sender. Each stays for at most [`ABANDONED_MS`] after its last step.
    searches: Mutex<BTreeMap<UserId, OpenSearch>>,
    /// The highest version of all tombstones so far.
    newest: AtomicU64,
    /// Time before which [`Self::expire`] does not look at the tombstones again.
    expires_ms: AtomicU64,
}

impl SenderTombstones {
    /// Adds a tombstone. Returns false if the index has it already, or a later one.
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
        // A step makes progress only if it succeeded, left no partition out, and was for the newest
        // tombstone.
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

    /// Ends the searches that nobody continues. Returns their tombstones, which the caller has to
    /// apply to all partitions.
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

    /// Returns true if the search for this sender's messages is open.
    pub fn is_searching(&self, sender: &UserId) -> bool {
        locked(&self.searches).contains_key(sender)
    }

    /// Adds the tombstones in the inboxes of a replica, each for `remaining_ms`. Returns those that
    /// are new.
    pub fn add_from(
        &self,
        now: Millis,
        replica: &PartitionLog,
        remaining_ms: Millis,
    ) -> Vec<SenderTombstone> {
        let tombstone = |stream: &StreamKey| match stream {
            StreamKey::Inbox(sender) => Some(SenderTombstone {
                version: replica.keyed(stream, &Key::Sent)?.version,
                sender: sender.clone(),
                remaining_ms,
            }),
            StreamKey::Room(_) => None,
        };
        let tombstones = replica.keyed.streams().filter_map(tombstone);
        tombstones
            .filter(|tombstone| self.add(now, tombstone))
            .collect()
    }

    /// Returns the highest version of all tombstones. New messages need a higher one, also at a
    /// node whose clock is behind.
    pub fn newest(&self) -> Version {
        Version(self.newest.load(Ordering::Relaxed))
    }

    /// Returns true if a tombstone removes a message with this version.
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

    /// Expires the tombstones whose time is over. Most calls cost nothing.
    pub fn expire(&self, now: Millis) {
        if now < self.expires_ms.load(Ordering::Relaxed) {
            return;
        }
        self.expires_ms.store(now + EXPIRE_MS, Ordering::Relaxed);
        let mut all = locked(&self.by_sender);
        all.retain(|_, known| now < known.until_ms);
        shrink(&mut all);
    }

    /// Returns the tombstones that the streams of a replica need, because they have messages which
    /// the index covers.
    pub fn needed_by(&self, replica: &PartitionLog) -> BTreeMap<(StreamKey, Key), Version> {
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

    /// A step as (version, from, next, has failed).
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
