//! The owner's record of one follower: its replication progress and whether it is still responding.

use ringpost_chat::{Millis, Offset, Process, RetainedOperation};
use ringpost_cluster::map::Incarnation;

use super::message::{Attempt, ReplicaMessage};
use super::snapshot::OutgoingSnapshot;
use super::step::{Members, Output, Step};

/// A follower is replaced if it owes an answer for longer than this.
const RESPONSE_TIMEOUT_MS: Millis = 1500;
/// Maximum number of operations in one message to a follower.
const APPEND_OPERATIONS_MAX: usize = 64;
/// An operation of this size, in bytes, begins a new message.
const OWN_APPEND_BYTES: usize = 4096;

/// How a follower has responded to its owner's last `Follow`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// It has not answered yet.
    Pending,
    /// It has refused for now, or messages were lost. It gets nothing before the next `Follow`.
    NeedsFollow,
    /// Its replica cannot continue the owner's history, but it is still required. It has to be
    /// taken out of the entry before it may be reset (rule 6).
    Incompatible,
    /// It has applied the operations up to `offset`. `tail` is 0 if its replica is complete.
    /// Otherwise the replica has all operations only from `tail` on.
    Acked { offset: Offset, tail: Offset },
}

/// A node that the owner has told to follow.
#[derive(Debug)]
pub(super) struct Follower {
    pub(super) incarnation: Incarnation,
    pub(super) process: Process,
    pub(super) attempt: Attempt,
    pub(super) progress: Progress,
    /// Time of the last `Follow`.
    pub(super) follow_sent_ms: Millis,
    /// Last time when the follower answered or owed no answer.
    pub(super) last_response_ms: Millis,
    /// The number of the owner's last `Confirm` when it sent `Follow`. An acknowledgment of that
    /// `Follow` proves that the follower still accepts this owner, and so counts as the answer.
    pub(super) round_at_follow: u64,
    /// The number of the last `Confirm` that the follower has answered.
    pub(super) confirmed: u64,
    /// The last commit of which the follower was told.
    pub(super) sent_committed: Offset,
    /// The owner has reported that the follower is unresponsive.
    pub(super) is_reported: bool,
    /// The transfer of old data to it.
    pub(super) transfer: Option<Box<OutgoingSnapshot>>,
}

impl Follower {
    /// Returns a follower that still has to get its `Follow`.
    pub(super) fn new(now: Millis, incarnation: Incarnation, process: Process) -> Self {
        Self {
            incarnation,
            process,
            attempt: 0,
            progress: Progress::NeedsFollow,
            follow_sent_ms: 0,
            last_response_ms: now,
            round_at_follow: 0,
            confirmed: 0,
            sent_committed: 0,
            is_reported: false,
            transfer: None,
        }
    }

    /// Returns the last operation that the follower has acknowledged under the present attempt.
    pub(super) fn acked(&self) -> Option<Offset> {
        match self.progress {
            Progress::Acked { offset, .. } => Some(offset),
            _ => None,
        }
    }

    /// Returns the offset from which the follower has all operations: 0 if its replica is complete.
    pub(super) fn tail(&self) -> Option<Offset> {
        match self.progress {
            Progress::Acked { tail, .. } => Some(tail),
            _ => None,
        }
    }

    /// Returns true if the follower has the operation at this offset, or gets it before any later
    /// message.
    pub(super) fn covers(&self, offset: Offset) -> bool {
        self.tail().is_some_and(|tail| offset >= tail)
    }

    /// Returns true if the follower takes operations and `Confirm` requests.
    pub(super) fn is_replicating(&self) -> bool {
        matches!(self.progress, Progress::Pending | Progress::Acked { .. })
    }

    /// Restarts the follower's timeout if it owes no answer: it has all operations up to `end`, and
    /// has confirmed `round`. Otherwise an idle follower would count as silent as soon as the next
    /// operation is sent.
    pub(super) fn reset_timeout_if_idle(&mut self, now: Millis, end: Offset, round: u64) {
        if self.acked() == Some(end) && self.confirmed == round {
            self.last_response_ms = now;
        }
    }

    /// Returns true if another node should take the place of this one. Call
    /// [`Self::reset_timeout_if_idle`] first.
    pub(super) fn is_failing(&self, members: &Members<'_>) -> bool {
        self.progress == Progress::Incompatible
            || members.is_unresponsive(self.process, self.last_response_ms, RESPONSE_TIMEOUT_MS)
    }

    /// Sends an operation. It is added to the last `Append` that this step has for the follower, if
    /// there is space, so that a batch of operations travels in one message.
    pub(super) fn send<T>(
        &mut self,
        step: &mut Step<'_, T>,
        retained: &RetainedOperation,
        committed: Offset,
    ) {
        let RetainedOperation { before, operation } = retained;
        self.sent_committed = committed;
        if let Some(Output::Send { message, .. }) = step
            .out
            .iter_mut()
            .rfind(|output| matches!(output, Output::Send { to, .. } if *to == self.process))
            && let ReplicaMessage::Append {
                operations,
                committed: sent,
                ..
            } = message
            && operations.len() < APPEND_OPERATIONS_MAX
            && operation.size() < OWN_APPEND_BYTES
        {
            *sent = committed;
            return operations.push(operation.clone());
        }
        let message = ReplicaMessage::Append {
            attempt: self.attempt,
            before: *before,
            committed,
            operations: vec![operation.clone()],
        };
        step.send(self.process, message);
    }
}
