//! Removes stored messages from the streams that this node owns, and keeps the marks that remove all messages of a sender.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ringpost_base::config::millis;
use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_chat::{Key, PartitionLog, SearchStep, SentMark, SentMarks, Version};
use ringpost_cluster::ring::PartitionId;
use ringpost_messaging::subsystem::{Caller, Context, Response};
use ringpost_protocol::link::{Answer, Remove, Request};
use ringpost_replication::{MarkScope, PartitionSet};

use super::continuation::Continuation;
use super::observer::Observer;
use super::peer_link::PeerLink;
use super::replies::ReplyTo;
use super::shard::REPLICA_TIMEOUT;
use super::shards::Shards;
use super::topology::Topology;
use crate::runtime::clock::NodeClock;

/// Maximum time of one search for the messages of one sender. Sessions on the same thread wait for so long.
const SEARCH_TIME: Duration = Duration::from_millis(1);
/// Maximum number of marks in one request to another node. They take up to 150 KB.
const MARKS_MAX: usize = 512;

/// The removals of a node.
#[derive(Debug)]
pub(crate) struct Removals {
    pub(super) clock: NodeClock,
    observer: Arc<Observer>,
    /// The node's index of the marks about senders.
    pub sent: SentMarks,
}

/// The part of a removal that concerns one stream.
#[derive(Debug)]
pub(super) struct StreamRemoval<'a> {
    pub stream: &'a StreamKey,
    key: Key,
    scope: MarkScope,
    not_after_ms: u64,
    whole: &'a RemovalPart,
}

impl StreamRemoval<'_> {
    /// Sets the mark, unless the wall clock says that it is too late.
    pub fn apply(self, ctx: &Context<'_>, streams: &mut PartitionSet<Continuation>) -> Outcome {
        // The version of the mark would come from this same reading of the clock.
        if ctx.unix_ms() > self.not_after_ms {
            ctx.counters.removals_late.inc();
            return Outcome::Busy;
        }
        let waiter = |messages, version| {
            let part = self.whole.another(messages, version);
            ReplyTo::Caller(Caller::new(|committed: Response| {
                part.settle(committed.outcome);
            }))
            .into()
        };
        let removed = streams.remove(ctx, self.stream, self.key, self.scope, waiter);
        removed.err().unwrap_or(Outcome::Done)
    }
}

impl Removals {
    pub(super) fn new(clock: NodeClock, observer: Arc<Observer>) -> Self {
        let sent = SentMarks::default();
        Self {
            clock,
            observer,
            sent,
        }
    }

    /// Carries out a request, unless the wall clock is past `not_after_ms`. `apply` has to [apply](StreamRemoval::apply) each part
    /// in the shard of its stream.
    pub(super) fn remove(
        &self,
        (shards, topology): (&Shards, &Topology),
        (remove, not_after_ms): (Remove, u64),
        reply_to: ReplyTo,
        apply: impl Fn(StreamRemoval<'_>) -> Outcome,
    ) {
        let whole = RemovalPart::first(reply_to);
        let remove_from = |stream: &StreamKey, key, scope| {
            let whole = &whole;
            apply(StreamRemoval {
                stream,
                key,
                scope,
                not_after_ms,
                whole,
            })
        };
        let outcome = match remove {
            Remove::Mark {
                stream,
                key,
                above,
                id,
            } => remove_from(&stream, key, MarkScope::Committed { above, id }),
            Remove::Search {
                mark,
                from,
                spares_newer,
            } => {
                let (outcome, next) =
                    self.search((shards, topology), (&mark, spares_newer), from, remove_from);
                whole
                    .removing
                    .next
                    .store(next.unwrap_or(0), Ordering::Relaxed);
                outcome
            }
        };
        whole.settle(outcome);
    }

    /// Removes a sender's messages from some partitions, beginning with the one at the index `from`. A search may cover millions
    /// of streams, so this also returns where to go on.
    fn search(
        &self,
        (shards, topology): (&Shards, &Topology),
        (mark, spares_newer): (&SentMark, bool),
        from: u32,
        remove_from: impl Fn(&StreamKey, Key, MarkScope) -> Outcome,
    ) -> (Outcome, Option<u32>) {
        // From now on, a partition that this node begins to serve loses these messages by itself.
        let now = millis(self.clock.since_start());
        self.sent.add(now, mark);
        if from == 0 {
            self.observer.forget(&StreamKey::from(&mark.sender));
        }
        let (scope, newest) = if spares_newer {
            (MarkScope::UpTo(mark.version), mark.version)
        } else {
            (MarkScope::ALL, Version(u64::MAX))
        };
        // The order must not depend on a hash map: simulations with the same seed have to run alike.
        let streams_in = |partition: PartitionId| -> BTreeSet<StreamKey> {
            let shard = shards.lock_partition(partition);
            let sent = shard
                .streams
                .of(partition)
                .copy()
                .into_iter()
                .flat_map(PartitionLog::sent);
            let theirs = sent
                .filter(|(_, from, version)| *from == mark.sender.as_str() && *version <= newest);
            theirs.map(|(stream, ..)| stream.clone()).collect()
        };
        let (until, partitions) = (self.clock.now() + SEARCH_TIME, topology.view.partitions);
        let (mut outcome, mut next) = (Outcome::Done, None);
        for (following, partition) in (1u32..).zip(partitions.all()).skip(from as usize) {
            for stream in streams_in(partition) {
                match remove_from(&stream, Key::MessagesFrom(mark.sender.clone()), scope) {
                    // The other owners are asked as well.
                    Outcome::Done | Outcome::NotOwner => {}
                    failure => outcome = failure,
                }
            }
            if self.clock.now() >= until && following < u32::from(partitions.count()) {
                next = Some(following);
                break;
            }
        }
        // The leader of the search asks only the members that it sees. One that it takes for dead may still own partitions, and
        // would go on serving the messages.
        if next.is_none() && !topology.sees_all_owners() {
            outcome = Outcome::Busy;
        }
        let has_failed = outcome != Outcome::Done;
        self.sent.note_search(
            now,
            mark,
            SearchStep {
                from,
                next,
                has_failed,
            },
        );
        (outcome, next)
    }

    /// Returns the marks in this node's index.
    pub fn marks(&self) -> Vec<SentMark> {
        self.sent.all(millis(self.clock.since_start()))
    }

    /// Sends marks to another node. On a new connection they have to precede the replication messages: an owner serves when it
    /// has heard from all members, and must know their marks by then.
    pub(super) fn send_marks(&self, link: &PeerLink, marks: &[SentMark]) {
        for some in marks.chunks(MARKS_MAX) {
            // It fails only for a member that is gone.
            let _ = link.push(
                Request::SentMarks(some.to_vec()),
                None,
                self.clock.now() + REPLICA_TIMEOUT,
            );
        }
    }

    /// Takes marks from another node. Returns whether the shards have to apply the index anew.
    pub(super) fn take_marks(&self, marks: &[SentMark]) -> bool {
        let now = millis(self.clock.since_start());
        let is_due =
            |mark: &&SentMark| self.sent.add(now, mark) || self.sent.is_searching(&mark.sender);
        marks.iter().filter(is_due).count() > 0
    }

    /// Passes on the marks that partitions have brought into the index, and those of abandoned searches. Forgets old marks.
    /// Returns whether the shards have to apply the index anew.
    pub(super) fn tick(&self, shards: &Shards, topology: &Topology) -> bool {
        let now = millis(self.clock.since_start());
        self.sent.expire(now);
        let mut new = self.sent.take_abandoned(now);
        for mut shard in shards.each() {
            new.append(&mut shard.without_waking().new_sent_marks);
        }
        for link in topology.links() {
            self.send_marks(link, &new);
        }
        !new.is_empty()
    }
}

/// A removal in progress on this node. The caller gets the answer when all parts are settled or dropped.
#[derive(Debug)]
struct Removing {
    /// Number of messages that were removed, also if too few nodes have confirmed that.
    removed: AtomicU64,
    /// Highest version of the marks.
    version: AtomicU64,
    /// Number of parts that are not settled.
    unsettled: AtomicU64,
    /// Outcome of the first part that has failed.
    failure: OnceLock<Outcome>,
    /// The partition where the search has to go on, or 0.
    next: AtomicU32,
    reply_to: Option<ReplyTo>,
}

impl Drop for Removing {
    fn drop(&mut self) {
        // Report the number after a failure too, because the next try does not find these messages again.
        let answer = Answer::Removed {
            messages: *self.removed.get_mut(),
            next: *self.next.get_mut(),
            version: Version(*self.version.get_mut()),
        };
        let outcome = match *self.unsettled.get_mut() {
            0 => self.failure.take().unwrap_or(Outcome::Done),
            _ => Outcome::Unknown,
        };
        if let Some(reply_to) = self.reply_to.take() {
            reply_to.answer(Response { outcome, answer });
        }
    }
}

/// A part of a removal: either the search for streams, or the removal from one stream, which waits for enough disks.
/// If a part is dropped before it is settled, the removal has failed.
#[derive(Debug)]
pub struct RemovalPart {
    removing: Arc<Removing>,
}

impl RemovalPart {
    /// Begins a removal. `reply_to` gets its outcome after the last part.
    pub fn first(reply_to: ReplyTo) -> Self {
        let removing = Removing {
            removed: AtomicU64::new(0),
            version: AtomicU64::new(0),
            unsettled: AtomicU64::new(1),
            failure: OnceLock::new(),
            next: AtomicU32::new(0),
            reply_to: Some(reply_to),
        };
        let removing = Arc::new(removing);
        Self { removing }
    }

    /// Adds a part that removes this number of messages, by a mark with this version.
    pub fn another(&self, messages: u64, version: Version) -> Self {
        let removing = Arc::clone(&self.removing);
        removing.unsettled.fetch_add(1, Ordering::Relaxed);
        removing.removed.fetch_add(messages, Ordering::Relaxed);
        removing.version.fetch_max(version.0, Ordering::Relaxed);
        Self { removing }
    }

    /// Ends this part.
    pub fn settle(self, outcome: Outcome) {
        if outcome != Outcome::Done {
            let _ = self.removing.failure.set(outcome);
        }
        self.removing.unsettled.fetch_sub(1, Ordering::Relaxed);
    }
}
