//! The reasons for which a check accepts something that it otherwise rejects.
//!
//! No pause, split or failover excuses anything about stored data. Only a loss that the map has decided does, for that partition
//! and for what began before the decision. Each use is counted, so an excuse that grows is seen.

use std::collections::BTreeMap;

use ringpost::id::StreamKey;
use ringpost_chat::{Offset, Position};

use super::ledger::Target;
use super::scenario::SECOND;
use super::world::{Pid, World};

/// After nodes have found each other again, they know the sessions and members that concern them within this time.
pub const CATCH_UP: u64 = 8 * SECOND;

/// A reason to accept what a check would reject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    /// `recovered:false`: the position is from before a loss.
    GapAfterLoss,
    /// A client lacks a message or a change from before a loss, and was told of a gap since.
    MissedLost,
    /// A message from before a loss is stored again, perhaps behind later ones: the partition has lost its id.
    StoredAgainAfterLoss,
    /// A text, a count, a list or a removal lacks something from before a loss.
    StateLost,
    /// A consumer lacks an event from before a loss, or has one that no copy has any more.
    EventLost,

    /// `recovered:false`: the stream has dropped messages behind the position: for its limits, for lack of memory, or by a removal.
    GapAfterDrop,
    /// News of a gap: the client has joined a room without a position while that waited, and begins where it is served again.
    JoinedWhileWaiting,
    /// A repeat: the client was told `recovered:false`, or came without a position, since it got the message.
    RepeatAfterGap,
    /// Another order: the sender has repeated a message that had failed, whether it has heard of the failure or not.
    OrderAfterFailure,
    /// A message is missed: another device had acked it, and the client was told `recovered:false` or had no position.
    MissedAcked,
    /// A message is missed: a backend has asked for its removal since it was first sent.
    MissedRemoved,
    /// A member has missed a message: the room has dropped it, and the client was told of the gap.
    MissedDropped,
    /// A patch has won over a later one of its client: its user may have been no member at first, and its connection ended before
    /// the refusal came. The repeat then follows the later patch, as docs/reference/client-protocol.md says.
    RejectionUnheard,
    /// A client counts a reaction of an erased user: its message is only in the archive, and readers get no event for those.
    ErasedInArchive,
    /// The count of a reaction includes users of whom a client has not heard: it was behind, and the text has changed since. The
    /// earlier reactions then come with that change, so the whole message must be the next thing that it gets of the text.
    ReactionsFollow,
    /// One copy with `--min-copies auto`: the map had fewer than three members while the message was on its way.
    AloneInSmallCluster,
    /// A message has no outcome yet: an owner may have stored it, and it has found its stream full since. So it waits for its
    /// deadline.
    WaitsWhileFull,
    /// A consumer of the feed lacks an event: memory was short, and it has got a gap for that stream and time.
    EventInGap,
    /// A present user is reported as gone: the node of that user or of the listener had lost touch with another one. Presence
    /// is not stored, and follows gossip.
    GoneWhileApart,
    /// A transient message to a present user fails with `offline`: the node of that user had lost touch with another one.
    OfflineWhileApart,
    /// A session gets a message after the end of its token: its node has stood still since.
    ExpiredWhileApart,
}

/// How often each excuse was used.
pub type Excuses = BTreeMap<Excuse, u64>;

impl World {
    /// Counts an excuse if it `holds`, and returns whether it does.
    pub fn excuse(&mut self, excuse: Excuse, holds: bool) -> bool {
        if holds {
            *self.excuses.entry(excuse).or_default() += 1;
        }
        holds
    }

    /// Like [`Self::excuse`], for one that holds if a loss of the stream's partition was decided from `since` on.
    pub fn excuse_loss(&mut self, excuse: Excuse, stream: Target, since: u64) -> bool {
        self.excuse(excuse, self.is_lost_since(stream, since))
    }

    /// Notes the nodes that cannot talk to some other running one.
    pub fn note_who_is_apart(&mut self) {
        let pids = self.pids();
        for &one in &pids {
            if pids
                .iter()
                .any(|&other| one != other && !self.can_talk(one, other))
            {
                self.apart_at.insert(one, self.now);
            }
        }
    }

    /// Returns whether a node could not talk to another running one at some time from `since` on.
    pub fn was_apart(&self, pid: Pid, since: u64) -> bool {
        self.apart_at.get(&pid) >= Some(&since)
    }

    /// Returns whether a client may be told that it has missed messages of a stream after a position.
    pub fn may_have_gap(&mut self, stream: Target, after: Position) -> bool {
        let is_lost = self.losses_until(stream, after.epoch) < self.losses(stream).len();
        let may_drop =
            self.may_forget(stream) || self.has_removal(stream) || self.chat.has_erasure(stream);
        let has_dropped = may_drop && self.low_watermark(stream) > after.offset;
        self.excuse(Excuse::GapAfterDrop, has_dropped) || self.excuse(Excuse::GapAfterLoss, is_lost)
    }

    /// Returns whether a stream may drop history, for its limits or for lack of memory.
    pub fn may_forget(&self, stream: Target) -> bool {
        match stream {
            Target::User(_) => self.scenario.may_fill(),
            Target::Room(_) => self.scenario.rooms_forget(),
        }
    }

    /// Returns the offset up to which some copy of a stream has dropped messages, or 0.
    pub fn low_watermark(&self, stream: Target) -> Offset {
        let key = stream.key();
        let id = self.rings.partition(&key);
        let floors = self.processes().filter_map(|process| {
            process
                .router
                .look_at(id, |partition| Some(partition.copy()?.low_watermark(&key)))
        });
        floors
            .chain(self.floors.get(&stream).copied())
            .max()
            .unwrap_or(0)
    }

    /// Remembers the floors of all streams before a node ends. What it has told its clients may still be on its way.
    pub fn note_floors(&mut self) {
        for stream in self.scenario.streams() {
            self.floors.insert(stream, self.low_watermark(stream));
        }
    }

    /// Returns whether the owner of a stream has no space for a message, in the stream or in its memory.
    pub fn is_full(&self, stream: Target) -> bool {
        let key = stream.key();
        let waiting = self.served(&key, |owner, copy, _| {
            let stream = copy.stream(&key);
            let waiting = stream.map_or(0, |stream| stream.waiting().messages);
            (waiting, owner.pid)
        });
        waiting.is_some_and(|(waiting, owner)| {
            let promised = self
                .process(owner)
                .map_or(0, |owner| owner.router.stats().memory().promised);
            matches!(key, StreamKey::Inbox(_)) && waiting >= self.scenario.inbox_max
                || promised > self.scenario.memory / 4 * 3
        })
    }
}
