//! Selects history to evict when a node runs low on memory or a user nears their quota.
//!
//! The oldest history is evicted first, across all streams and partitions, except that
//! conversations come after everything else. A node also holds replicas of partitions that it does
//! not own and cannot modify, so eviction takes two steps:
//!
//! 1. The node that is low on memory scans all its replicas in a [`Survey`], which yields an offset
//!    for each partition.
//! 2. Each partition's owner receives an [`Eviction`] request and appends operations that remove
//!    the history up to that offset.
//!
//! A request specifies an offset rather than an amount, so duplicates and concurrent requests from
//! several nodes are harmless. If a request is lost, the next survey issues it again. Selected
//! history that is still present after one second is disregarded, and newer history is evicted in
//! its place.

use std::collections::{BTreeMap, BinaryHeap};

use ringpost_base::id::{StreamKey, UserId};
use ringpost_cluster::ring::PartitionId;

use super::budget::{Account, Shortage, WORTHWHILE};
use super::history::{Offset, Position};
use super::limits::{ENTRY_BYTES, LOW_WATERMARK_BYTES, Millis, STREAM_BYTES};
use super::log::PartitionLog;
use super::operation::Operation;
use super::stream::{Entry, Stream};

/// If history was chosen for eviction and is still stored after this time, surveys stop relying on
/// it and choose younger history in addition. That happens if its owner cannot be reached, or if it
/// is in a room and not delivered yet.
const OVERDUE_MS: Millis = 1000;
/// Pause after a survey that found too little history to be [`WORTHWHILE`]. It bounds the work that
/// a full account can cause.
const PAUSE_MS: Millis = 1000;

/// Asks the owner of a partition to remove history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Eviction {
    pub partition: PartitionId,
    /// Last message to remove. Pinned messages before it stay.
    pub through: Position,
    /// Limits the removal to the messages in this user's quota.
    pub user: Option<UserId>,
    /// The request is about the conversations of the partition, and not about its other streams.
    pub for_conversations: bool,
}

impl Eviction {
    /// Returns the operations that execute the request on the owner's replica. `history_end` gives
    /// the offset up to which the readers of a stream have its messages.
    pub fn operations(
        &self,
        replica: &PartitionLog,
        history_end: impl Fn(&StreamKey, &Stream) -> Offset,
    ) -> Vec<Operation> {
        if !replica.history().contains(self.through) {
            // The sender's replica has another history, in which offsets mean something else.
            return Vec::new();
        }
        let matches_user = |entry: &&Entry| {
            let user = self.user.as_ref();
            let message = &entry.message;
            user.is_none_or(|user| !message.is_from_backend() && message.from() == user.as_str())
        };
        let operation = |(key, stream): (&StreamKey, &Stream)| {
            let first = stream.entries.front()?;
            let is_old = first.offset <= self.through.offset;
            let is_selected = is_old && stream.pins_last == self.for_conversations;
            let end = is_selected.then(|| history_end(key, stream))?;
            let end = end.min(self.through.offset);
            let old = stream
                .entries
                .iter()
                .take_while(|entry| entry.offset <= end);
            let offsets: Vec<Offset> = old.filter(matches_user).map(|entry| entry.offset).collect();
            let stream = key.clone();
            (!offsets.is_empty()).then_some(Operation::Evict { stream, offsets })
        };
        let mut operations: Vec<Operation> = replica.streams().filter_map(operation).collect();
        // The order must not depend on the hash map: simulations with the same seed have to run
        // alike.
        operations.sort_unstable_by(|one, next| one.stream().cmp(&next.stream()));
        operations
    }
}

/// The order in which history goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_conversation: bool,
    at_ms: Millis,
}

/// An optional time for each class of history: index 1 is for conversations, and index 0 for all
/// other streams.
#[derive(Debug, Clone, Copy, Default)]
struct ClassTimes([Option<Millis>; 2]);

impl ClassTimes {
    /// Raises the time of a rank's class to that of the rank.
    fn include(&mut self, rank: Rank) {
        let time = &mut self.0[usize::from(rank.is_conversation)];
        *time = (*time).max(Some(rank.at_ms));
    }

    /// Raises both times to those of `other`.
    fn include_all(&mut self, other: Self) {
        self.0 = [0, 1].map(|class| self.0[class].max(other.0[class]));
    }

    fn covers(self, rank: Rank) -> bool {
        Some(rank.at_ms) <= self.0[usize::from(rank.is_conversation)]
    }
}

/// A message that may be evicted. The smallest victim is evicted first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Victim {
    rank: Rank,
    partition: PartitionId,
    offset: Offset,
    /// Memory that the account gets back.
    bytes: usize,
}

/// The search for the oldest history of one account. It can read the replicas in any order, and one
/// at a time.
#[derive(Debug)]
pub struct Survey {
    shortage: Shortage,
    /// Messages up to these times were chosen before, and have not gone; see [`OVERDUE_MS`].
    overdue: ClassTimes,
    /// The oldest messages found so far, but only as many as are needed to end the shortage. The
    /// youngest of them is on top.
    oldest: BinaryHeap<Victim>,
    /// Sum of the bytes in `oldest`.
    bytes: usize,
    /// Last chosen message of each partition.
    through: BTreeMap<PartitionId, Offset>,
    /// The same for conversations.
    conversations: BTreeMap<PartitionId, Offset>,
    /// Name of the user whose account is short. The account has only a hash of the name, which
    /// means nothing to other nodes, so the survey takes the name from a message.
    user: Option<UserId>,
}

impl Survey {
    /// Looks at the history in a replica.
    pub fn read(&mut self, partition: PartitionId, replica: &PartitionLog) {
        for (key, stream) in replica.streams() {
            let last = stream.entries.back().map(|entry| entry.offset);
            let is_conversation = stream.pins_last;
            for entry in stream.history(key) {
                let rank = Rank {
                    is_conversation,
                    at_ms: entry.at_ms,
                };
                let youngest = self.oldest.peek().map(|victim| victim.rank);
                // The survey has enough older victims, and the rest of this stream is younger
                // still.
                if self.bytes >= self.shortage.bytes && Some(rank) > youngest {
                    break;
                }
                if let Some(bytes) = self.freed_bytes(entry, Some(entry.offset) == last) {
                    self.add(Victim {
                        rank,
                        partition,
                        offset: entry.offset,
                        bytes,
                    });
                }
            }
        }
    }

    /// Returns the bytes that the account gets back without this message, or `None` if the message
    /// is not in the account.
    fn freed_bytes(&mut self, entry: &Entry, is_last: bool) -> Option<usize> {
        let Account::User(user) = self.shortage.account else {
            // When a stream loses its last message, only its low watermark stays in memory.
            let stream = if is_last {
                STREAM_BYTES - LOW_WATERMARK_BYTES
            } else {
                0
            };
            return Some(stream + ENTRY_BYTES + entry.size());
        };
        let (author, bytes) = entry.message.charge();
        if author != user {
            return None;
        }
        self.user.get_or_insert_with(|| entry.message.sender());
        Some(bytes + entry.revision_bytes())
    }

    fn add(&mut self, victim: Victim) {
        // An overdue message is requested again, but its bytes do not count: they may never be
        // freed.
        if self.overdue.covers(victim.rank) {
            return self.choose(&victim);
        }
        self.bytes += victim.bytes;
        self.oldest.push(victim);
        while let Some(youngest) = self.oldest.peek()
            && self.bytes - youngest.bytes >= self.shortage.bytes
        {
            self.bytes -= youngest.bytes;
            self.oldest.pop();
        }
    }

    /// Extends the range that will be evicted in the victim's partition up to the victim.
    fn choose(&mut self, victim: &Victim) {
        let all = if victim.rank.is_conversation {
            &mut self.conversations
        } else {
            &mut self.through
        };
        let through = all.entry(victim.partition).or_default();
        *through = victim.offset.max(*through);
    }
}

/// The result of a survey.
#[derive(Debug, PartialEq, Eq)]
pub struct EvictionPlan {
    /// Offset up to which the history of each partition has to go, except in conversations.
    pub through: BTreeMap<PartitionId, Offset>,
    /// The same for conversations. It is empty while other history is enough.
    pub conversations: BTreeMap<PartitionId, Offset>,
    /// The user whose history has to go, if it is not that of all.
    pub user: Option<UserId>,
}

/// What is known about a shortage from earlier surveys.
#[derive(Debug, Default)]
struct ShortageState {
    /// No survey begins before this time.
    next_ms: Millis,
    /// See [`Survey::overdue`].
    overdue: ClassTimes,
    /// The victims of an earlier survey, which become overdue next.
    pending: Option<PendingVictims>,
}

#[derive(Debug, Clone, Copy)]
struct PendingVictims {
    /// Times of the last chosen messages.
    youngest: ClassTimes,
    /// Time by which the chosen messages should be gone.
    due_ms: Millis,
}

/// Decides when the accounts of a node are surveyed. It has an entry for each account that is short
/// of memory. That bounds its size: a user's account is short only if it nearly fills its quota,
/// and only so many quotas fit into a node.
#[derive(Debug, Default)]
pub struct Evictor(BTreeMap<Account, ShortageState>);

impl Evictor {
    /// Returns the surveys that are due for the present shortages. The caller lets each survey read
    /// all replicas, and then passes it to [`Self::finish`].
    pub fn begin(&mut self, now: Millis, shortages: &[Shortage]) -> Vec<Survey> {
        // Keep the pause of an account even if its shortage has ended, because the next message may
        // bring the shortage back.
        self.0.retain(|account, state| {
            now < state.next_ms
                || shortages
                    .iter()
                    .any(|shortage| shortage.account == *account)
        });
        let survey = |shortage: &Shortage| {
            let state = self.0.entry(shortage.account).or_default();
            if let Some(late) = state.pending.take_if(|pending| pending.due_ms <= now) {
                state.overdue.include_all(late.youngest);
            }
            (now >= state.next_ms).then(|| Survey {
                shortage: *shortage,
                overdue: state.overdue,
                oldest: BinaryHeap::new(),
                bytes: 0,
                through: BTreeMap::new(),
                conversations: BTreeMap::new(),
                user: None,
            })
        };
        shortages.iter().filter_map(survey).collect()
    }

    /// Returns the history that has to go.
    pub fn finish(&mut self, now: Millis, mut survey: Survey) -> EvictionPlan {
        let state = self.0.entry(survey.shortage.account).or_default();
        if survey.bytes < survey.shortage.limit / WORTHWHILE {
            state.next_ms = now + PAUSE_MS;
        }
        if !survey.oldest.is_empty() {
            let mut youngest = ClassTimes::default();
            survey
                .oldest
                .iter()
                .for_each(|victim| youngest.include(victim.rank));
            state.pending.get_or_insert(PendingVictims {
                youngest,
                due_ms: now + OVERDUE_MS,
            });
        }
        for victim in std::mem::take(&mut survey.oldest) {
            survey.choose(&victim);
        }
        EvictionPlan {
            through: survey.through,
            conversations: survey.conversations,
            user: survey.user,
        }
    }
}

#[cfg(test)]
mod tests;
