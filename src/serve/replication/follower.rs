//! The owner's record of one follower: its replication progress and whether it is still responding.

use ringpost_map::Incarnation;
use ringpost_map::epoch::{Offset, Process};

use crate::message::{Attempt, ReplicaMessage};
use crate::retained::RetainedOperation;
use crate::state_machine::{Millis, Operation as _, StateMachine};
use crate::step::{Members, Output, Step};

/// How long a response may be outstanding before the follower is replaced.
const RESPONSE_TIMEOUT_MS: Millis = 1500;
/// Maximum number of operations in one `Append`.
const APPEND_OPERATIONS_MAX: usize = 64;
/// An operation of at least this size starts a new `Append`.
const OWN_APPEND_BYTES: usize = 4096;

/// A follower's state since the owner's last `Follow`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// It has not responded yet.
    Pending,
    /// It rejected a request, or messages were lost. It receives nothing until the next `Follow`.
    NeedsFollow,
    /// Its replica cannot continue the owner's history, but is still required. It must be removed
    /// from the entry before it can be reset (rule 6).
    Incompatible,
    /// It has applied the operations through `offset`, and has all of those from `tail` onward.
    /// `tail` is 0 if the replica is complete.
    Acked { offset: Offset, tail: Offset },
}

/// A node that the owner replicates to.
#[derive(Debug)]
pub(super) struct Follower<S: StateMachine> {
    pub(super) incarnation: Incarnation,
    pub(super) process: Process,
    pub(super) attempt: Attempt,
    pub(super) progress: Progress,
    pub(super) follow_sent_ms: Millis,
    /// The last time that the follower responded or had no response outstanding.
    pub(super) last_response_ms: Millis,
    /// The confirmation round when `Follow` was sent. Acknowledging the `Follow` proves that the
    /// follower still accepts this owner, so it also confirms that round.
    pub(super) round_at_follow: u64,
    /// The last round that the follower has confirmed.
    pub(super) confirmed: u64,
    /// The last commit offset sent to the follower.
    pub(super) sent_committed: Offset,
    /// [`Output::Unresponsive`] has been emitted since the follower's last acknowledgment.
    pub(super) is_reported: bool,
    /// The backfill in progress.
    pub(super) transfer: Option<Box<S::Snapshot>>,
}

impl<S: StateMachine> Follower<S> {
    /// Creates a follower that has not been sent a `Follow` yet.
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

    /// Returns the last offset that the follower has acknowledged under the current attempt.
    pub(super) fn acked(&self) -> Option<Offset> {
        match self.progress {
            Progress::Acked { offset, .. } => Some(offset),
            _ => None,
        }
    }

    /// Returns the offset from which the follower has every operation, or 0 if it is complete.
    pub(super) fn tail(&self) -> Option<Offset> {
        match self.progress {
            Progress::Acked { tail, .. } => Some(tail),
            _ => None,
        }
    }

    /// Returns whether the follower has the operation at `offset`, or will receive it before any
    /// later message.
    pub(super) fn covers(&self, offset: Offset) -> bool {
        self.tail().is_some_and(|tail| offset >= tail)
    }

    /// Returns whether the follower is sent operations and `Confirm` requests.
    pub(super) fn is_replicating(&self) -> bool {
        matches!(self.progress, Progress::Pending | Progress::Acked { .. })
    }

    /// Restarts the timeout if the follower has acknowledged `end` and confirmed `round`.
    /// Otherwise, an idle follower would time out as soon as the next operation is sent.
    pub(super) fn reset_timeout_if_idle(&mut self, now: Millis, end: Offset, round: u64) {
        if self.acked() == Some(end) && self.confirmed == round {
            self.last_response_ms = now;
        }
    }

    /// Returns whether the follower should be replaced. Call [`Self::reset_timeout_if_idle`] first.
    pub(super) fn is_failing(&self, members: &Members<'_>) -> bool {
        self.progress == Progress::Incompatible
            || members.is_unresponsive(self.process, self.last_response_ms, RESPONSE_TIMEOUT_MS)
    }

    /// Sends an operation. If this step's last message to the follower is an `Append` with spare
    /// capacity, the operation is batched into it.
    pub(super) fn send<T>(
        &mut self,
        step: &mut Step<'_, S, T>,
        retained: &RetainedOperation<S::Operation>,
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
