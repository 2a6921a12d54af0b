//! Removes stored messages from the streams that this node owns, and spreads the marks about senders.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;

use super::state::Router;
use super::state::origin::Waiter;
use super::state::peer_link::PeerLink;
use super::state::removal::RemovalPart;
use super::state::replies::ReplyTo;
use crate::config::millis;
use crate::error::Outcome;
use crate::id::{StreamKey, UserId};
use crate::link::{Answer, Remove, Request};
use crate::partition::{MarkScope, Partition};
use crate::store::{Key, Millis, PartitionLog, SearchStep, SentMark, Version};
use crate::util::lock::locked;

/// Maximum time of one search for the messages of one sender. Sessions on the same thread wait for so long.
const SEARCH_TIME: Duration = Duration::from_millis(1);
/// Maximum number of marks in one request to another node. They take up to 150 KB.
const MARKS_MAX: usize = 512;

impl Router {
    /// Like [`Self::remove_here`], for a task of this node, which awaits the outcome and the answer.
    pub fn remove_and_wait(
        &self,
        remove: Remove,
        not_after_ms: u64,
    ) -> oneshot::Receiver<(Outcome, Answer)> {
        let (reply_to, answer) = oneshot::channel();
        self.remove_here(remove, not_after_ms, ReplyTo::Task(reply_to));
        answer
    }

    /// Removes messages from the streams that this node owns, unless its wall clock is past `not_after_ms`.
    pub(super) fn remove_here(&self, remove: Remove, not_after_ms: u64, reply_to: ReplyTo) {
        let part = RemovalPart::first(reply_to);
        let outcome = match remove {
            Remove::Mark {
                stream,
                key,
                above,
                id,
            } => {
                let scope = MarkScope::Committed { above, id };
                self.remove_from(&stream, key, scope, not_after_ms, &part)
            }
            Remove::Search {
                mark,
                from,
                spares_newer,
            } => self.search(&mark, from, spares_newer, not_after_ms, &part),
        };
        part.settle(outcome);
    }

    /// Removes a sender's messages from some partitions, beginning at the place `from`. A search may cover millions of
    /// streams, so the answer says where to go on.
    fn search(
        &self,
        mark: &SentMark,
        from: u32,
        spares_newer: bool,
        not_after_ms: u64,
        part: &RemovalPart,
    ) -> Outcome {
        // From now on, a partition that this node begins to serve loses these messages by itself.
        let now = millis(self.clock.since_start());
        self.sent.add(now, mark);
        if from == 0 {
            self.observer.forget(&StreamKey::from(&mark.sender));
        }
        let key = Key::MessagesFrom(mark.sender.clone());
        let (scope, newest) = if spares_newer {
            (MarkScope::UpTo(mark.version), mark.version)
        } else {
            (MarkScope::ALL, Version(u64::MAX))
        };
        // The order must not depend on a hash map: simulations with the same seed have to run alike.
        let streams = |partition: &Partition<Waiter>| -> BTreeSet<StreamKey> {
            let sent = partition.copy().into_iter().flat_map(PartitionLog::sent);
            let theirs = sent
                .filter(|(_, from, version)| *from == mark.sender.as_str() && *version <= newest);
            theirs.map(|(stream, ..)| stream.clone()).collect()
        };
        let (until, mut outcome) = (self.clock.now() + SEARCH_TIME, Outcome::Done);
        let mut next = None;
        for (following, partition) in (1u32..).zip(self.partitions()).skip(from as usize) {
            for stream in self.look_at(partition, streams) {
                match self.remove_from(&stream, key.clone(), scope, not_after_ms, part) {
                    // The other owners are asked as well.
                    Outcome::Done | Outcome::NotOwner => {}
                    failure => outcome = failure,
                }
            }
            if self.clock.now() >= until && following < u32::from(self.owners.partitions.count()) {
                next = Some(following);
                break;
            }
        }
        // The leader of the search asks only the members that it sees. One that it takes for dead may still own partitions, and
        // would go on serving the messages.
        if next.is_none() && !self.topology.load().sees_all_owners() {
            outcome = Outcome::Busy;
        }
        (part.removing.next).store(next.unwrap_or(0), Ordering::Relaxed);
        let step = SearchStep {
            from,
            next,
            has_failed: outcome != Outcome::Done,
        };
        self.sent.note_search(now, mark, step);
        outcome
    }

    fn remove_from(
        &self,
        stream: &StreamKey,
        key: Key,
        scope: MarkScope,
        not_after_ms: u64,
        part: &RemovalPart,
    ) -> Outcome {
        let waiter = |messages, version| Waiter::Removal(part.another(messages, version));
        let removed = self.with_shard(stream, |shard, ctx, _| {
            // The version of the mark would come from this same reading of the clock.
            if ctx.unix_ms() > not_after_ms {
                self.counters.removals_late.add();
                return Err(Outcome::Busy);
            }
            shard.streams.remove(ctx, stream, key, scope, waiter)
        });
        removed.err().unwrap_or(Outcome::Done)
    }

    /// Returns the mark for all nodes about a sender whose inbox has just stored it under this version.
    pub fn sent_mark(&self, sender: UserId, version: Version) -> SentMark {
        let left_ms = self.sent_marks_ms();
        SentMark {
            sender,
            version,
            left_ms,
        }
    }

    /// Returns the marks in this node's index.
    #[cfg(feature = "postgres")]
    pub(crate) fn sent_marks(&self) -> Vec<SentMark> {
        self.sent.all(millis(self.clock.since_start()))
    }

    /// Returns the time for which this node's index keeps a new mark.
    pub(crate) fn sent_marks_ms(&self) -> Millis {
        (self.config.streams).sent_marks_ms(&self.config.access.load().rules)
    }

    /// Sends this node's index of marks to a node that may have missed some. It has to precede the replication messages
    /// of a new connection: an owner serves when it has heard from all members, and must know their marks by then.
    pub(super) fn send_sent_marks(&self, link: &PeerLink) {
        let all = self.sent.all(millis(self.clock.since_start()));
        self.push_sent_marks(link, &all);
    }

    fn push_sent_marks(&self, link: &PeerLink, marks: &[SentMark]) {
        for some in marks.chunks(MARKS_MAX) {
            // It fails only for a member that is gone.
            let _ = link.push(
                Request::SentMarks(some.to_vec()),
                None,
                self.replica_deadline(),
            );
        }
    }

    /// Handles marks from another node.
    pub(super) fn take_sent_marks(&self, marks: &[SentMark]) {
        let now = millis(self.clock.since_start());
        let is_due =
            |mark: &&SentMark| self.sent.add(now, mark) || self.sent.is_searching(&mark.sender);
        if marks.iter().filter(is_due).count() > 0 {
            self.with_each_shard(|shard, ctx, _| shard.streams.remove_sent(ctx));
        }
    }

    /// Passes on and applies the marks that partitions have brought into the index, and those of abandoned searches.
    /// Forgets old marks.
    pub(super) fn tick_sent_marks(&self) {
        let now = millis(self.clock.since_start());
        let mut new = self.sent.take_abandoned(now);
        for mut shard in self.shards.iter().map(locked) {
            new.append(&mut shard.without_waking().new_sent_marks);
        }
        if !new.is_empty() {
            for link in self.topology.load().links() {
                self.push_sent_marks(link, &new);
            }
            self.with_each_shard(|shard, ctx, _| shard.streams.remove_sent(ctx));
        }
        self.sent.expire(now);
    }
}
