//! Selects history to evict when a node runs low on memory or a user nears their quota.
//!
//! The oldest history is evicted first, across all streams and partitions, except that
//! conversations come after everything else, and only if an archive has them. A node also holds
//! replicas of partitions that it does not own and cannot modify, so eviction takes two steps:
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

use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::{Millis, Offset, Position};
use serde::{Deserialize, Serialize};

use crate::features::retention;
use crate::model::budget::WORTHWHILE;
use crate::model::limits::{ENTRY_BYTES, LOW_WATERMARK_BYTES, STREAM_BYTES};
use crate::model::{Account, Entry, Operation, Shortage, Stream};
use crate::state::Replica;
use crate::transaction::Transaction;

/// Time after which surveys disregard selected history that is still present, and select newer
/// history as well. This happens if its owner is unreachable, or if it is in a room and has not
/// been delivered yet.
const OVERDUE_MS: Millis = 1000;
/// Delay after a survey that found too little history to be [`WORTHWHILE`]. It bounds the work that
/// a full account can cause.
const PAUSE_MS: Millis = 1000;

/// Asks the owner of a partition to remove history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Eviction {
    pub partition: PartitionId,
    /// The last message to remove. Earlier messages stay if they are pinned.
    pub through: Position,
    /// Restricts the eviction to messages that count toward this user's quota.
    pub user: Option<UserId>,
    /// Whether to evict from the partition's conversations rather than from its other streams.
    pub for_conversations: bool,
}

impl Eviction {
    /// Evicts the selected history. `is_deserted` returns whether a room has no subscribers on any
    /// node. All of such a room's committed messages count as delivered, because a new owner has
    /// seen no deliveries and there will be none.
    pub fn apply(&self, tx: &mut Transaction<'_>, is_deserted: impl Fn(&StreamKey) -> bool) {
        let committed = tx.committed();
        let operations = self.operations(tx.replica(), |key, stream| {
            let end = if key.is_room() && is_deserted(key) {
                committed
            } else {
                stream.read
            };
            end.min(retention::droppable(tx.replica(), key, committed))
        });
        for operation in &operations {
            if let Operation::Evict { offsets, .. } = operation {
                tx.ctx.counters.history_evicted.inc_by(offsets.len() as u64);
            }
        }
        tx.append_all(operations);
    }

    /// Returns the operations that carry out the request. `history_end` returns the offset through
    /// which a stream's messages may be evicted.
    pub fn operations(
        &self,
        replica: &Replica,
        history_end: impl Fn(&StreamKey, &Stream) -> Offset,
    ) -> Vec<Operation> {
        if !replica.history().contains(self.through) {
            // The requester's history differs from ours, so its offsets are meaningless here.
            return Vec::new();
        }
        let matches_user = |entry: &&Entry| {
            let user = self.user.as_ref();
            let message = &entry.message;
            user.is_none_or(|user| !message.is_from_backend() && message.from() == user.as_str())
        };
        let operation = |(key, stream): (&StreamKey, &Stream)| {
            let first = stream.targets_after(0).next()?;
            let is_old = first.offset <= self.through.offset;
            let is_selected = is_old && stream.is_conversation() == self.for_conversations;
            let end = is_selected.then(|| history_end(key, stream))?;
            // A loaded message is history once its changes are compacted, and thus committed.
            let is_history = |entry: &&Entry| {
                if entry.is_loaded() {
                    !entry.can_compact(Offset::MAX)
                } else {
                    // The requester may believe in an archive that this replica does not have.
                    entry.offset <= end.min(stream.history_end(key))
                }
            };
            let old = stream
                .targets_after(0)
                .take_while(|entry| entry.offset <= self.through.offset)
                .filter(is_history);
            let offsets: Vec<Offset> = old.filter(matches_user).map(|entry| entry.offset).collect();
            let stream = key.clone();
            (!offsets.is_empty()).then_some(Operation::Evict { stream, offsets })
        };
        let mut operations: Vec<Operation> =
            replica.streams().iter().filter_map(operation).collect();
        // Hash map order would make simulations nondeterministic.
        operations.sort_unstable_by(|one, next| one.stream().cmp(&next.stream()));
        operations
    }
}

/// The eviction order, lowest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_conversation: bool,
    at_ms: Millis,
}

/// An optional time for each class of history, indexed by [`Rank::is_conversation`].
#[derive(Debug, Clone, Copy, Default)]
struct ClassTimes([Option<Millis>; 2]);

impl ClassTimes {
    /// Raises the time for `rank`'s class to at least that of `rank`.
    fn include(&mut self, rank: Rank) {
        let time = &mut self.0[usize::from(rank.is_conversation)];
        *time = (*time).max(Some(rank.at_ms));
    }

    /// Takes the maximum for each class.
    fn include_all(&mut self, other: Self) {
        self.0 = [0, 1].map(|class| self.0[class].max(other.0[class]));
    }

    fn covers(self, rank: Rank) -> bool {
        Some(rank.at_ms) <= self.0[usize::from(rank.is_conversation)]
    }
}

/// A candidate for eviction. The smallest is evicted first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Victim {
    rank: Rank,
    partition: PartitionId,
    offset: Offset,
    /// The memory that evicting it frees in the account.
    bytes: usize,
}

/// A search for an account's oldest history. It reads replicas one at a time, in any order.
#[derive(Debug)]
pub struct Survey {
    shortage: Shortage,
    /// Messages up to these times were selected earlier but not evicted. See [`OVERDUE_MS`].
    overdue: ClassTimes,
    /// The oldest messages found so far, limited to as many as will end the shortage. The newest is
    /// on top.
    oldest: BinaryHeap<Victim>,
    /// The total size of `oldest`.
    bytes: usize,
    /// The last selected message in each partition, excluding conversations.
    through: BTreeMap<PartitionId, Offset>,
    /// The same for conversations.
    conversations: BTreeMap<PartitionId, Offset>,
    /// The user who is low on memory. An account has only a hash of the user ID, which is
    /// meaningless to other nodes, so the survey takes the ID from a message.
    user: Option<UserId>,
}

impl Survey {
    /// Scans a replica's history.
    pub fn read(&mut self, partition: PartitionId, replica: &Replica) {
        for (key, stream) in replica.streams().iter() {
            let last = stream.entries.back().map(|entry| entry.offset);
            let is_conversation = stream.is_conversation();
            for entry in stream.history(key) {
                let rank = Rank {
                    is_conversation,
                    at_ms: entry.at_ms,
                };
                let youngest = self.oldest.peek().map(|victim| victim.rank);
                // We have enough older victims, and the rest of this stream is even newer.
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

    /// Returns the bytes that evicting a message would free, or `None` if it is not charged to the
    /// account.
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
        // Request an overdue message again, but do not count its bytes, which may never be freed.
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

    /// Extends the range to evict in the victim's partition to include the victim.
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
    /// The offset through which to evict each partition's history, excluding conversations.
    pub through: BTreeMap<PartitionId, Offset>,
    /// The same for conversations. Empty as long as other history suffices.
    pub conversations: BTreeMap<PartitionId, Offset>,
    /// The user whose history to evict, or `None` for everyone's.
    pub user: Option<UserId>,
}

/// What earlier surveys have learned about a shortage.
#[derive(Debug, Default)]
struct ShortageState {
    /// The earliest time for the next survey.
    next_ms: Millis,
    /// See [`Survey::overdue`].
    overdue: ClassTimes,
    /// The victims of an earlier survey that are next to become overdue.
    pending: Option<PendingVictims>,
}

#[derive(Debug, Clone, Copy)]
struct PendingVictims {
    /// The times of the newest selected messages.
    youngest: ClassTimes,
    /// The time by which they should have been evicted.
    due_ms: Millis,
}

/// Schedules a node's surveys. It has one entry per account that is low on memory. That bounds its
/// size, because such an account has nearly filled its quota, and a node can hold only a limited
/// number of full quotas.
#[derive(Debug, Default)]
pub struct Evictor(BTreeMap<Account, ShortageState>);

impl Evictor {
    /// Returns the surveys that are due for the current shortages. The caller must run each over
    /// all replicas, and then pass it to [`Self::finish`].
    pub fn begin(&mut self, now: Millis, shortages: &[Shortage]) -> Vec<Survey> {
        // Keep an account's delay even if its shortage has ended, because the next message may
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

    /// Returns the history to evict.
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
