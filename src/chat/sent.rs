//! The marks that remove everything a user has sent, as one node knows them.
//!
//! Such a removal concerns all partitions, but a mark in each of them would cost thousands of
//! entries. So it is stored once, as [`Key::Sent`] in the user's inbox, and each node keeps an
//! index of all these marks in memory. Nodes pass their indexes to each other when they meet. An
//! owner that finds a message which the index covers removes it by an ordinary mark in the
//! message's stream.
//!
//! *Invariant:* each mark in the index has been applied to all partitions that the node serves, or
//! its search is still open. The node that leads a search may fail or lose contact after any step.
//! So this node finishes an abandoned search by itself.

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

/// Interval at which the index is searched for old marks.
const EXPIRE_MS: Millis = 5000;
/// Time without a step after which a search counts as abandoned. The answer to a step may wait 5 s
/// for disks.
const ABANDONED_MS: Millis = 6000;

/// Removes the messages of a sender in all streams, up to a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SentMark {
    pub sender: UserId,
    pub version: Version,
    /// Time for which nodes still have to remember the mark.
    pub left_ms: Millis,
}

#[derive(Debug, Clone, Copy)]
struct IndexedMark {
    version: Version,
    until_ms: Millis,
}

/// One step of a search for a sender's messages in the partitions of a node.
#[derive(Debug, Clone, Copy)]
pub struct SearchStep {
    /// Index of the first partition that was searched.
    pub from: u32,
    /// Index of the partition at which the search has to go on, or `None` after the last one.
    pub next: Option<u32>,
    /// True if some of the messages that the step found could not be removed.
    pub has_failed: bool,
}

/// A search that has not reached its end without a failure.
#[derive(Debug)]
struct OpenSearch {
    mark: SentMark,
    /// The partitions before this index are done.
    reached: u32,
    stepped_ms: Millis,
}

/// A node's index of [`SentMark`]s. Its size is bounded, because each of them is also a keyed entry
/// that counts in the budget of some node.
#[derive(Debug, Default)]
pub struct SentMarks {
    by_sender: Mutex<HashMap<UserId, IndexedMark>>,
    /// The open searches, by sender. Each stays for at most [`ABANDONED_MS`] after its last step.
    searches: Mutex<BTreeMap<UserId, OpenSearch>>,
    /// The highest version of all marks so far.
    newest: AtomicU64,
    /// Time before which [`Self::expire`] does not look at the marks again.
    expires_ms: AtomicU64,
}

impl SentMarks {
    /// Adds a mark. Returns false if the index has it already, or a later one.
    pub fn add(&self, now: Millis, mark: &SentMark) -> bool {
        let mut all = locked(&self.by_sender);
        let is_new = all
            .get(&mark.sender)
            .is_none_or(|known| known.version < mark.version);
        if is_new {
            let (version, until_ms) = (mark.version, now + mark.left_ms);
            all.insert(mark.sender.clone(), IndexedMark { version, until_ms });
            self.newest.fetch_max(version.0, Ordering::Relaxed);
        }
        is_new
    }

    /// Records a step of the search for the messages that a mark covers.
    pub fn note_search(&self, now: Millis, mark: &SentMark, step: SearchStep) {
        let mut searches = locked(&self.searches);
        let search = searches.entry(mark.sender.clone());
        let search = search.or_insert_with(|| OpenSearch {
            mark: mark.clone(),
            reached: 0,
            stepped_ms: now,
        });
        if search.mark.version < mark.version {
            (search.mark, search.reached) = (mark.clone(), 0);
        }
        search.stepped_ms = now;
        // A step makes progress only if it succeeded, left no partition out, and was for the newest
        // mark.
        if step.has_failed || step.from > search.reached || mark.version < search.mark.version {
            return;
        }
        match step.next {
            Some(next) => search.reached = search.reached.max(next),
            None => _ = searches.remove(&mark.sender),
        }
    }

    /// Ends the searches that nobody continues. Returns their marks, which the caller has to apply
    /// to all partitions.
    pub fn take_abandoned(&self, now: Millis) -> Vec<SentMark> {
        let mut abandoned = Vec::new();
        locked(&self.searches).retain(|_, search| {
            let goes_on = now < search.stepped_ms + ABANDONED_MS;
            abandoned.extend((!goes_on).then(|| search.mark.clone()));
            goes_on
        });
        abandoned
    }

    /// Returns true if the search for this sender's messages is open.
    pub fn is_searching(&self, sender: &UserId) -> bool {
        locked(&self.searches).contains_key(sender)
    }

    /// Adds the marks in the inboxes of a copy, each for `left_ms`. Returns those that are new.
    pub fn add_from(&self, now: Millis, copy: &PartitionLog, left_ms: Millis) -> Vec<SentMark> {
        let mark = |stream: &StreamKey| match stream {
            StreamKey::Inbox(sender) => Some(SentMark {
                version: copy.keyed(stream, &Key::Sent)?.version,
                sender: sender.clone(),
                left_ms,
            }),
            StreamKey::Room(_) => None,
        };
        let marks = copy.keyed.streams().filter_map(mark);
        marks.filter(|mark| self.add(now, mark)).collect()
    }

    /// Returns the highest version of all marks. New messages need a higher one, also at a node
    /// whose clock is behind.
    pub fn newest(&self) -> Version {
        Version(self.newest.load(Ordering::Relaxed))
    }

    /// Returns true if a mark removes a message with this version.
    pub fn covers(&self, message: &Message, version: Version) -> bool {
        self.covers_from(message.from(), version)
    }

    /// Like [`Self::covers`], for anything that this user has sent.
    pub(crate) fn covers_from(&self, sender: &str, version: Version) -> bool {
        let covers = |known: &IndexedMark| version <= known.version;
        version <= self.newest() && locked(&self.by_sender).get(sender).is_some_and(covers)
    }

    /// Returns all marks, sorted by sender.
    pub fn all(&self, now: Millis) -> Vec<SentMark> {
        let mark = |(sender, known): (&UserId, &IndexedMark)| SentMark {
            sender: sender.clone(),
            version: known.version,
            left_ms: known.until_ms.saturating_sub(now),
        };
        let mut all: Vec<SentMark> = locked(&self.by_sender).iter().map(mark).collect();
        all.sort_unstable_by(|one, next| one.sender.cmp(&next.sender));
        all
    }

    /// Forgets the marks whose time is over. Most calls cost nothing.
    pub fn expire(&self, now: Millis) {
        if now < self.expires_ms.load(Ordering::Relaxed) {
            return;
        }
        self.expires_ms.store(now + EXPIRE_MS, Ordering::Relaxed);
        let mut all = locked(&self.by_sender);
        all.retain(|_, known| now < known.until_ms);
        shrink(&mut all);
    }

    /// Returns the marks that the streams of a copy need, because they have messages which the
    /// index covers.
    pub fn needed_by(&self, copy: &PartitionLog) -> BTreeMap<(StreamKey, Key), Version> {
        let (all, newest) = (locked(&self.by_sender), self.newest());
        let mut needed = BTreeMap::new();
        if all.is_empty() {
            return needed;
        }
        for (key, from, version) in copy.sent().filter(|(.., version)| *version <= newest) {
            if let Some((sender, known)) = all.get_key_value(from)
                && version <= known.version
            {
                let mark = Key::MessagesFrom(sender.clone());
                needed.insert((key.clone(), mark), known.version);
            }
        }
        needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A step as (version, from, next, has failed).
    type ChangeStep = (u64, u32, Option<u32>, bool);

    fn is_left_open_by(steps: &[ChangeStep]) -> bool {
        let marks = SentMarks::default();
        for &(version, from, next, has_failed) in steps {
            let mark = SentMark {
                sender: UserId::new("ann").unwrap(),
                version: Version(version),
                left_ms: 1,
            };
            let step = SearchStep {
                from,
                next,
                has_failed,
            };
            marks.note_search(0, &mark, step);
        }
        assert_eq!(marks.take_abandoned(ABANDONED_MS - 1), []);
        !marks.take_abandoned(ABANDONED_MS).is_empty()
    }

    #[test]
    fn a_search_ends_only_when_all_its_steps_have_succeeded() {
        let (first, last) = ((1, 0, Some(5), false), (1, 5, None, false));
        let failed = (1, 0, Some(5), true);
        assert!(!is_left_open_by(&[first, last]));
        assert!(is_left_open_by(&[first]));
        assert!(is_left_open_by(&[failed, last]));
        assert!(!is_left_open_by(&[failed, last, first, last]));
        assert!(is_left_open_by(&[first, (2, 0, Some(5), false), last]));
    }
}
