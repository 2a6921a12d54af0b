//! Exemptions: the documented situations in which a check accepts behavior that it would otherwise
//! report as a violation.
//!
//! Pauses, network partitions and failovers never exempt anything about stored data. Nor do
//! passivation and the database's failures. Only a loss does, whether the map declares it or an
//! operator accepts it, and only for that partition and for requests that started before the loss.
//! Every use is counted and printed, so it is noticeable when an exemption becomes common.
//!
//! A node is *cut off* while it cannot communicate with at least one other running node.

use std::collections::BTreeMap;

use ringpost::id::StreamKey;
use ringpost_chat::{Offset, Position};

use super::ledger::Target;
use super::scenario::SECOND;
use super::world::{Pid, World};

/// How long nodes need after reconnecting to learn about the sessions and members relevant to them.
pub const CATCH_UP: u64 = 8 * SECOND;

/// A reason to accept behavior that would otherwise fail a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exemption {
    /// A client receives `recovered:false` because its position predates a loss.
    GapAfterLoss,
    /// A client is missing a message or change from before a loss, and has since been notified of a
    /// gap.
    MissedLost,
    /// A message from before a loss is stored again, possibly out of order, because the partition
    /// lost its deduplication ID.
    StoredAgainAfterLoss,
    /// A text, count, list or removal does not reflect something that happened before a loss.
    StateLost,
    /// A feed consumer is missing an event from before a loss, or has one that no replica still
    /// holds.
    EventLost,

    /// A client receives `recovered:false` because the stream dropped messages after its position,
    /// due to limits, memory pressure or a removal.
    GapAfterDrop,
    /// A client is notified of a gap because it joined an unavailable room without a position, and
    /// starts wherever the room resumes.
    JoinedWhileUnavailable,
    /// A client receives a duplicate after it was sent `recovered:false` or reconnected without a
    /// position.
    DuplicateAfterGap,
    /// A message arrives out of order because it was retried after a failure, whether or not the
    /// sender saw that failure.
    OrderAfterFailure,
    /// A client misses a message that another device acked, after it was sent `recovered:false` or
    /// connected without a position.
    MissedAcked,
    /// A client misses a message that a backend asked to remove after it was first sent.
    MissedRemoved,
    /// A member misses a message that the room dropped, and was notified of the gap.
    MissedDropped,
    /// A patch overwrites a later patch from the same client. The user may not have been a member
    /// at the first attempt, and the connection closed before the rejection arrived. The retry then
    /// follows the later patch, as `docs/reference/client-protocol.md` describes.
    RejectionNotReceived,
    /// A client still counts an erased user's reaction, because the message exists only in the
    /// archive and readers are not notified of erasures there.
    ErasedInArchive,
    /// A reaction count includes users that the client has not seen, because it was behind and the
    /// text has since changed. The earlier reactions arrive with that change, so the next update to
    /// the text must be the full message.
    ReactionsFollow,
    /// A message has only one replica under `--min-replicas auto`, because the map had fewer than
    /// three members while the message was in flight.
    SingleReplicaInSmallCluster,
    /// A message has no outcome yet, because an owner may have stored it and retries have since
    /// found the stream full. It waits until its deadline.
    PendingWhileFull,
    /// A feed consumer is missing an event because of memory pressure, and received a gap event
    /// that covers that stream and time.
    EventInGap,
    /// A user who is present is reported as having left, because the user's or the listener's node
    /// was cut off. Presence is not stored, and follows gossip.
    LeftWhileCutOff,
    /// A transient message to a connected user fails with `offline`, because that user's node was
    /// cut off.
    OfflineWhileCutOff,
    /// A session receives a message after its token expired, because its node has since been paused
    /// or otherwise cut off.
    ExpiredWhileCutOff,
}

/// How often each exemption was used.
pub type ExemptionCounts = BTreeMap<Exemption, u64>;

impl World {
    /// Counts a use of `exemption` if it `applies`, and returns `applies`.
    pub fn exempt(&mut self, exemption: Exemption, applies: bool) -> bool {
        if applies {
            *self.exemptions.entry(exemption).or_default() += 1;
        }
        applies
    }

    /// Like [`Self::exempt`], for an exemption that applies if a loss of the stream's partition was
    /// declared at or after `since`.
    pub fn exempt_if_lost(&mut self, exemption: Exemption, stream: Target, since: u64) -> bool {
        self.exempt(exemption, self.is_lost_since(stream, since))
    }

    /// Records which nodes are currently cut off.
    pub fn record_cut_off_nodes(&mut self) {
        let pids = self.pids();
        for &one in &pids {
            if pids
                .iter()
                .any(|&other| one != other && !self.can_talk(one, other))
            {
                self.cut_off_at.insert(one, self.now);
            }
        }
    }

    /// Returns whether a node was cut off at any time since `since`.
    pub fn was_cut_off(&self, pid: Pid, since: u64) -> bool {
        self.cut_off_at.get(&pid) >= Some(&since)
    }

    /// Returns whether a node is allowed to report a gap in a stream after the given position.
    pub fn may_have_gap(&mut self, stream: Target, after: Position) -> bool {
        // A loss of archived data does not start an epoch.
        let is_lost = self.losses_until(stream, after.epoch) < self.losses(stream).len()
            || self.conversation_loss(stream).is_some();
        // The sync that follows a loss reloads the room, in the epoch that the loss has started.
        let is_reloaded = self.scenario.has_feed
            && !self.losses(stream).is_empty()
            && self.low_watermark(stream) > after.offset;
        let may_drop = self.may_drop_history(stream)
            || self.has_removal(stream)
            || self.chat.has_erasure(stream);
        let has_dropped = may_drop && self.low_watermark(stream) > after.offset;
        self.exempt(Exemption::GapAfterDrop, has_dropped)
            || self.exempt(Exemption::GapAfterLoss, is_lost || is_reloaded)
    }

    /// Returns whether a stream may drop history because of its limits or memory pressure.
    pub fn may_drop_history(&self, stream: Target) -> bool {
        match stream {
            Target::User(_) => self.scenario.may_fill(),
            Target::Room(_) => self.scenario.rooms_may_drop(),
        }
    }

    /// Returns the highest offset up to which any replica has dropped a stream's messages, or 0.
    pub fn low_watermark(&self, stream: Target) -> Offset {
        let key = stream.key();
        let id = self.rings.partition(&key);
        let low_watermarks = self.processes().filter_map(|process| {
            process.router.inspect_partition(id, |partition| {
                Some(partition.replica()?.streams().low_watermark(&key))
            })
        });
        low_watermarks
            .chain(self.low_watermarks.get(&stream).copied())
            .max()
            .unwrap_or(0)
    }

    /// Saves every stream's low watermark before a node stops, because a gap that the node reported
    /// may still be in flight to a client.
    pub fn save_low_watermarks(&mut self) {
        for stream in self.scenario.streams() {
            self.low_watermarks
                .insert(stream, self.low_watermark(stream));
        }
    }

    /// Returns whether a stream's owner has no capacity for another message, either in the stream
    /// or in memory.
    pub fn is_full(&self, stream: Target) -> bool {
        let key = stream.key();
        let waiting = self.served(&key, |owner, replica, _| {
            let stream = replica.stream(&key);
            let waiting = stream.map_or(0, |stream| stream.unread().messages);
            (waiting, owner.pid)
        });
        waiting.is_some_and(|(waiting, owner)| {
            let pinned = self
                .process(owner)
                .map_or(0, |owner| owner.router.stats().memory().pinned);
            matches!(key, StreamKey::Inbox(_)) && waiting >= self.scenario.inbox_max
                || pinned > self.scenario.memory / 4 * 3
        })
    }
}
