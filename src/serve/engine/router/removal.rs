//! Removes stored messages from the streams that this node owns.
//!
//! This module also maintains the node's index of *sender tombstones*, each of which removes all
//! messages from one sender.
//!
//! A removal writes a tombstone (a *mark* in the code) to each affected stream. There are two kinds
//! of request:
//!
//! - `Remove::Tombstone` writes one tombstone to one stream.
//! - `Remove::Search` scans the partitions that may have a sender's messages, and writes a
//!   tombstone to each stream that does. It stops after about a millisecond, and the reply tells
//!   the caller where to continue.
//!
//! Each tombstone commits separately, so a removal is tracked as a set of *parts*: one for the
//! request itself and one per stream. *Settling* a part records its outcome. The parts share a
//! `RemovalState`, which sends the reply when the last of them is dropped.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ringpost_base::config::millis;
use ringpost_chat::features::erasure;
use ringpost_chat::features::erasure::TombstoneScope;
use ringpost_chat::{
    Key, Mode, SearchStep, SenderTombstone, SenderTombstones, Store, Transaction, Version,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_messaging::subsystem::{Caller, Context, Response};
use ringpost_protocol::link::{Remove, RemoveMessages, Removed, Request};

use super::continuation::Continuation;
use super::observer::Observer;
use super::peer_link::PeerLink;
use super::replies::ReplyTo;
use super::shard::REPLICA_TIMEOUT;
use super::shards::Shards;
use super::topology::Topology;
use crate::clock::NodeClock;

/// Time limit for one step of the search for a sender's messages. Sessions on the same thread are
/// blocked for this long.
const SEARCH_TIME: Duration = Duration::from_millis(1);
/// Maximum number of tombstones per request to a peer, which comes to at most 150 KB.
const TOMBSTONES_MAX: usize = 512;

/// Executes message removals on this node.
#[derive(Debug)]
pub struct Removals {
    pub(super) clock: NodeClock,
    observer: Arc<Observer>,
    /// The node's index of sender tombstones.
    pub sent: SenderTombstones,
}

/// The part of a removal that applies to one stream.
#[derive(Debug)]
pub(super) struct StreamRemoval<'a> {
    pub stream: &'a StreamKey,
    key: Key,
    scope: TombstoneScope,
    not_after_ms: u64,
    root: &'a RemovalPart,
}

impl StreamRemoval<'_> {
    /// Writes the tombstone, unless the request's wall-clock deadline has passed.
    pub fn apply(self, ctx: &Context<'_>, streams: &mut Store<Continuation>) -> Outcome {
        // The tombstone's version is derived from this same clock reading.
        if ctx.unix_ms() > self.not_after_ms {
            ctx.counters.removals_late.inc();
            return Outcome::Busy;
        }
        let remove = |tx: &mut Transaction<'_>| {
            erasure::remove_messages(tx, self.stream, self.key, self.scope)
        };
        let mut outcome = Outcome::Done;
        let waiter = |result| match result {
            Ok((messages, version)) => {
                let part = self.root.another(messages, version);
                ReplyTo::Caller(Caller::new(|committed: Response| {
                    part.settle(committed.outcome);
                }))
                .into()
            }
            Err(failure) => {
                outcome = failure;
                Continuation::DISCARD
            }
        };
        streams.transact(ctx, ctx.partition(self.stream), Mode::Write, remove, waiter);
        outcome
    }
}

impl Removals {
    pub(super) fn new(clock: NodeClock, observer: Arc<Observer>) -> Self {
        let sent = SenderTombstones::default();
        Self {
            clock,
            observer,
            sent,
        }
    }

    /// Executes a removal request, unless the wall clock is past `not_after_ms`. `apply` must
    /// [apply](StreamRemoval::apply) each part within its stream's shard.
    pub(super) fn remove(
        &self,
        shards: &Shards,
        topology: &Topology,
        RemoveMessages {
            remove,
            not_after_ms,
        }: RemoveMessages,
        reply_to: ReplyTo,
        apply: impl Fn(StreamRemoval<'_>) -> Outcome,
    ) {
        let root = RemovalPart::first(reply_to);
        let remove_from = |stream: &StreamKey, key, scope| {
            let root = &root;
            apply(StreamRemoval {
                stream,
                key,
                scope,
                not_after_ms,
                root,
            })
        };
        let outcome = match remove {
            Remove::Tombstone {
                stream,
                key,
                above,
                id,
            } => remove_from(&stream, key, TombstoneScope::Committed { above, id }),
            Remove::Search {
                mark,
                from,
                spares_newer,
            } => {
                let (outcome, next) =
                    self.search(shards, topology, &mark, spares_newer, from, remove_from);
                root.state.next.store(next.unwrap_or(0), Ordering::Relaxed);
                outcome
            }
        };
        root.settle(outcome);
    }

    /// Removes a sender's messages from a range of partitions, starting at index `from`. A search
    /// can span millions of streams, so this runs for a limited time and returns the index at which
    /// to continue.
    fn search(
        &self,
        shards: &Shards,
        topology: &Topology,
        mark: &SenderTombstone,
        spares_newer: bool,
        from: u32,
        remove_from: impl Fn(&StreamKey, Key, TombstoneScope) -> Outcome,
    ) -> (Outcome, Option<u32>) {
        // From now on, any partition that this node starts serving drops these messages
        // automatically.
        let now = millis(self.clock.since_start());
        self.sent.add(now, mark);
        if from == 0 {
            self.observer.forget(&StreamKey::from(&mark.sender));
        }
        // With `spares_newer`, messages sent after the tombstone survive, so a retry is harmless.
        let (scope, newest) = if spares_newer {
            (TombstoneScope::UpTo(mark.version), mark.version)
        } else {
            (TombstoneScope::ALL, Version(u64::MAX))
        };
        // Lists the streams in a partition that contain messages to remove. The set is sorted, so
        // that simulations with the same seed are deterministic.
        let streams_in = |partition: PartitionId| -> BTreeSet<StreamKey> {
            let shard = shards.lock_partition(partition);
            let sent = shard
                .streams
                .partitions()
                .of(partition)
                .replica()
                .filter(|replica| replica.may_have_sent(&mark.sender))
                .into_iter()
                .flat_map(|replica| replica.sent());
            let from_sender = sent
                .filter(|(_, from, version)| *from == mark.sender.as_str() && *version <= newest);
            from_sender.map(|(stream, ..)| stream.clone()).collect()
        };
        let until = self.clock.now() + SEARCH_TIME;
        let partitions = topology.view.partitions;
        let mut outcome = Outcome::Done;
        let mut next = None;
        // `following` is the index of the next partition, where we continue if time runs out.
        for (following, partition) in (1u32..).zip(partitions.all()).skip(from as usize) {
            for stream in streams_in(partition) {
                match remove_from(&stream, Key::MessagesFrom(mark.sender.clone()), scope) {
                    // The other owners receive the request too.
                    Outcome::Done | Outcome::NotOwner => {}
                    failure => outcome = failure,
                }
            }
            if self.clock.now() >= until && following < u32::from(partitions.count()) {
                next = Some(following);
                break;
            }
        }
        // The node leading the search only contacts the members it sees. A node that it considers
        // dead may still own partitions, and would keep serving the messages.
        if next.is_none() && !topology.sees_all_owners() {
            outcome = Outcome::Busy;
        }
        let has_failed = outcome != Outcome::Done;
        self.sent.record_search_step(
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

    /// Returns the tombstones in this node's index.
    pub fn tombstones(&self) -> Vec<SenderTombstone> {
        self.sent.all(millis(self.clock.since_start()))
    }

    /// Sends tombstones to a peer.
    ///
    /// On a new connection, they must precede the replication messages: an owner starts serving
    /// once all members have responded, and must know their tombstones by then.
    pub(super) fn send_tombstones(&self, link: &PeerLink, tombstones: &[SenderTombstone]) {
        for chunk in tombstones.chunks(TOMBSTONES_MAX) {
            // This only fails if the member is gone.
            let _ = link.push(
                Request::SenderTombstones(chunk.to_vec()),
                None,
                self.clock.now() + REPLICA_TIMEOUT,
            );
        }
    }

    /// Merges tombstones from a peer. Returns those that the shards must apply.
    pub(super) fn merge_tombstones(
        &self,
        mut tombstones: Vec<SenderTombstone>,
    ) -> Vec<SenderTombstone> {
        let now = millis(self.clock.since_start());
        tombstones.retain(|mark| self.sent.add(now, mark) || self.sent.is_searching(&mark.sender));
        tombstones
    }

    /// Expires old tombstones, and broadcasts those that came from partitions or from abandoned
    /// searches. Returns those, which the shards must apply.
    pub(super) fn tick(&self, shards: &Shards, topology: &Topology) -> Vec<SenderTombstone> {
        let now = millis(self.clock.since_start());
        self.sent.expire(now);
        let mut new = self.sent.take_abandoned(now);
        for mut shard in shards.each() {
            new.append(&mut shard.without_waking().new_sender_tombstones);
        }
        for link in topology.links() {
            self.send_tombstones(link, &new);
        }
        new
    }
}

/// A removal in progress on this node. The reply is sent once every part has been settled or
/// dropped.
#[derive(Debug)]
struct RemovalState {
    /// Number of messages removed, including removals that too few nodes have confirmed.
    removed: AtomicU64,
    /// The highest tombstone version.
    version: AtomicU64,
    /// Number of parts that have not been settled.
    unsettled: AtomicU64,
    /// Outcome of the first part that failed.
    failure: OnceLock<Outcome>,
    /// Index of the partition at which the search continues, or 0 if it is done.
    next: AtomicU32,
    reply_to: Option<ReplyTo>,
}

impl Drop for RemovalState {
    fn drop(&mut self) {
        let outcome = match *self.unsettled.get_mut() {
            0 => self.failure.take().unwrap_or(Outcome::Done),
            _ => Outcome::Unknown,
        };
        let removed = Removed {
            outcome,
            messages: *self.removed.get_mut(),
            next: *self.next.get_mut(),
            version: Version(*self.version.get_mut()),
        };
        if let Some(reply_to) = self.reply_to.take() {
            reply_to.respond(Response::of::<RemoveMessages>(Ok(removed)));
        }
    }
}

/// One part of a removal: either the search for streams, or the removal from one stream, which
/// waits until enough disks have it. Dropping a part without settling it fails the removal.
#[derive(Debug)]
pub struct RemovalPart {
    state: Arc<RemovalState>,
}

impl RemovalPart {
    /// Starts a removal. `reply_to` receives the outcome after the last part completes.
    pub fn first(reply_to: ReplyTo) -> Self {
        let state = RemovalState {
            removed: AtomicU64::new(0),
            version: AtomicU64::new(0),
            unsettled: AtomicU64::new(1),
            failure: OnceLock::new(),
            next: AtomicU32::new(0),
            reply_to: Some(reply_to),
        };
        let state = Arc::new(state);
        Self { state }
    }

    /// Adds a part that removes `messages` messages with a tombstone at `version`.
    pub fn another(&self, messages: u64, version: Version) -> Self {
        let state = Arc::clone(&self.state);
        state.unsettled.fetch_add(1, Ordering::Relaxed);
        state.removed.fetch_add(messages, Ordering::Relaxed);
        state.version.fetch_max(version.0, Ordering::Relaxed);
        Self { state }
    }

    /// Completes this part.
    pub fn settle(self, outcome: Outcome) {
        if outcome != Outcome::Done {
            let _ = self.state.failure.set(outcome);
        }
        self.state.unsettled.fetch_sub(1, Ordering::Relaxed);
    }
}
