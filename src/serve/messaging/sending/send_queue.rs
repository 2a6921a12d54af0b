//! Ordering and retries for stored messages, from the moment they are sent until they have a final
//! outcome.
//!
//! There is one queue per recipient and *source* (a session, or backends). In the normal case:
//!
//! 1. `push` assigns each message a sequence number and adds it to its queue.
//! 2. `next_attempt` returns a batch of unsent messages, called an *attempt*. They stay queued, and
//!    several attempts can be in flight at once.
//! 3. `handle_response` *settles* each message whose outcome is final: it removes the message and
//!    reports the outcome. After a retryable rejection, the queue backs off instead.
//! 4. `tick` ends the backoff so that the queue is resent, and fails messages that are past their
//!    deadline.
//!
//! See `SendQueues` for the ordering rules.

mod gaps;
mod source;

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::ops::Range;
use std::time::Duration;

use self::gaps::{Gaps, Predecessors, is_part};
pub use self::source::{SenderHandle, Source};
use ringpost_base::util::map::Map;
use ringpost_chat::{Message, Position, SendCondition};
use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_common::util::trace::TraceContext;
use ringpost_protocol::link::{Append, ReplyBody};

/// Minimum retry delay. The actual delay is a quarter of the time since the queue's first
/// rejection.
const RETRY_MIN: Duration = Duration::from_millis(50);
/// Maximum retry delay. A change in the cluster view triggers a retry immediately.
const RETRY_MAX: Duration = Duration::from_millis(500);
/// No more messages are added to an attempt once it reaches this size, in bytes.
const ATTEMPT_BYTES: usize = 16 * 1024;

/// A set of send queues, one per [`Source`] and recipient. `S` is the sender handle.
///
/// # Ordering
///
/// Queued messages are sent to the owner in batches called *attempts*. If the message before a
/// batch has no outcome yet, the batch references it, and the owner accepts the batch only after
/// that message. This preserves the order even across a change of owner.
///
/// # Retries
///
/// After a retryable rejection, the queue backs off and then resends only its first message, with
/// the same ID. The rest follow in order once that message has an outcome, so a busy owner receives
/// one message at a time from each queue. Retries are safe because the owner deduplicates by ID.
///
/// # Open messages
///
/// A *part* of an open message (its opening send or an append) waits until all earlier messages
/// have an outcome, unless it is in the same attempt as them. Referencing the previous message
/// would not be enough: that message could be a duplicate that the owner already has, even though
/// the owner rejected the one before it. An append instead lists the parts that failed before it.
/// See [`Gaps`].
///
/// # Runs
///
/// A *run* is a sequence of messages of which none may overtake an earlier one that the sender
/// could retry. Its messages wait as parts do, so only one attempt is in flight, and the owner
/// accepts nothing in it after such a rejection. The rest of the run then fails too.
#[derive(Debug)]
pub(crate) struct SendQueues<S> {
    by_key: Map<(StreamKey, Source), SendQueue<S>>,
    /// Number of send queues created so far. Forms the upper 32 bits of each sequence number.
    queues_created: u64,
    /// Queues that may have a message ready to send.
    ready: VecDeque<(StreamKey, Source)>,
    gaps: Gaps<S>,
}

#[derive(Debug)]
struct SendQueue<S> {
    /// Pending messages, ordered by sequence number and therefore by deadline.
    items: VecDeque<Item<S>>,
    /// The next sequence number to assign. Sequence numbers are unique across all queues.
    next_number: u64,
    /// Incremented on every retry, to recognize responses to earlier attempts.
    attempt: u32,
    /// Sequence number of the last message sent since the most recent retry.
    last_sent: u64,
    /// When to retry, if the queue is backing off.
    retry_at: Option<Duration>,
    /// Time of the first rejection since the last success or view change.
    rejected_since: Option<Duration>,
}

/// A queued message that has no final outcome yet.
#[derive(Debug)]
pub struct Item<S> {
    pub sender: S,
    pub message: Message,
    pub deadline: Duration,
    condition: SendCondition,
    trace: Option<Box<TraceContext>>,
    number: u64,
    /// Number of attempts containing this message that are awaiting a response.
    in_flight: u32,
    /// Whether an attempt ended without a response, in which case an owner may have stored the
    /// message.
    may_be_stored: bool,
    /// If the message is in a run, the sequence number of the run's last message.
    run_end: Option<NonZeroU64>,
}

impl<S> Item<S> {
    /// Returns whether the message waits for the outcomes of all earlier attempts.
    fn is_strict(&self) -> bool {
        self.run_end.is_some() || is_part(&self.message)
    }

    /// Returns the outcome to report when giving up on the message. Any but `Unknown` promises that
    /// it was not stored.
    fn failure(&self, reason: Outcome) -> Outcome {
        if self.may_be_stored || self.in_flight > 0 {
            Outcome::Unknown
        } else if reason == Outcome::Unknown {
            Outcome::Unreachable
        } else {
            reason
        }
    }
}

/// Identifies an attempt, so that its response can be matched to the queued messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptId {
    pub send_queue: (StreamKey, Source),
    /// Sequence numbers of the messages. Message IDs would be ambiguous, because a sender can queue
    /// the same ID twice.
    numbers: Range<u64>,
    attempt: u32,
    /// Set if the first message is an append that follows a gap. This is the outcome to report if
    /// the owner is missing any of the gap's parts.
    rejection: Option<Outcome>,
}

impl AttemptId {
    /// Returns the stream position that the owner's response assigns to `item`.
    pub fn position_of<S>(&self, item: &Item<S>, body: &ReplyBody) -> Option<Position> {
        let ReplyBody::Appended { positions, .. } = body else {
            return None;
        };
        let index = usize::try_from(item.number.checked_sub(self.numbers.start)?).ok()?;
        positions.get(index).copied()
    }
}

impl<S> Default for SendQueues<S> {
    fn default() -> Self {
        Self {
            by_key: Map::default(),
            queues_created: 0,
            ready: VecDeque::new(),
            gaps: Gaps::default(),
        }
    }
}

impl<S: SenderHandle> SendQueues<S> {
    /// Queues messages, which [`Self::next_attempt`] returns when they are ready to send. `trace`
    /// applies to the first message.
    pub fn push(
        &mut self,
        key: (StreamKey, Source),
        messages: impl IntoIterator<Item = (S, Message)>,
        condition: SendCondition,
        mut trace: Option<Box<TraceContext>>,
        deadline: Duration,
    ) {
        let send_queue = self.by_key.entry(key.clone()).or_insert_with(|| {
            self.queues_created += 1;
            SendQueue {
                items: VecDeque::new(),
                // Start above 0, which `last_sent` uses to mean that nothing has been sent.
                next_number: self.queues_created << 32 | 1,
                attempt: 0,
                last_sent: 0,
                retry_at: None,
                rejected_since: None,
            }
        });
        for (sender, message) in messages {
            send_queue.items.push_back(Item {
                sender,
                message,
                condition,
                trace: trace.take(),
                deadline,
                number: send_queue.next_number,
                in_flight: 0,
                may_be_stored: false,
                run_end: None,
            });
            send_queue.next_number += 1;
        }
        self.ready.push_back(key);
    }

    /// Makes a run of the last `count` messages of a queue, which must have just been pushed.
    pub fn join_run(&mut self, key: &(StreamKey, Source), count: usize) {
        if let Some(send_queue) = self.by_key.get_mut(key) {
            for item in send_queue.items.iter_mut().rev().take(count) {
                item.run_end = NonZeroU64::new(send_queue.next_number - 1);
            }
        }
    }

    /// Records that this node rejected a message without queuing it. `session` is `None` for a
    /// backend.
    pub fn record_rejection(
        &mut self,
        now: Duration,
        key: &(StreamKey, Source),
        session: Option<&S>,
        message: &Message,
        outcome: Outcome,
    ) {
        // The message still takes a sequence number, which places its failure in send order.
        let number = if let Some(send_queue) = self.by_key.get_mut(key) {
            send_queue.next_number += 1;
            send_queue.next_number - 1
        } else {
            self.queues_created += 1;
            self.queues_created << 32
        };
        self.gaps
            .settle(now, key, session, number, message, outcome);
    }

    /// Returns the next batch to send, and the ID to pass to [`Self::handle_response`].
    pub fn next_attempt(&mut self) -> Option<(Append, AttemptId)> {
        while let Some(key) = self.ready.pop_front() {
            let Some(send_queue) = self.by_key.get_mut(&key) else {
                continue;
            };
            let Some(index) = send_queue.next_to_send() else {
                continue;
            };
            // Find what the owner must already have: any failed parts of the same open message, and
            // the message queued before this one.
            let gap_before =
                |item: &Item<S>| self.gaps.predecessors(&key, item.number, &item.message);
            let gap = gap_before(&send_queue.items[index]);
            let previous = index
                .checked_sub(1)
                .map(|index| send_queue.items[index].message.key(&key.0));
            let first = &send_queue.items[index];
            let trace = first.trace.clone();
            let condition = first.condition;
            // Fill the attempt. It always takes the first message, and then as many consecutive
            // ones as may travel with it.
            let mut messages = Vec::new();
            let mut bytes = 0;
            for item in send_queue.items.range_mut(index..) {
                // A traced message normally starts a new attempt. Parts are exempt, because they
                // would then have to wait for all earlier messages.
                let needs_new_attempt = send_queue.rejected_since.is_some()
                    || (item.trace.is_some() && !is_part(&item.message))
                    || item.condition != condition;
                let fits = !needs_new_attempt
                    && bytes < ATTEMPT_BYTES
                    && item.number == send_queue.last_sent + 1;
                let must_wait = || item.is_strict() && (index > 0 || gap_before(item).is_some());
                if !messages.is_empty() && (!fits || must_wait()) {
                    break;
                }
                item.in_flight += 1;
                send_queue.last_sent = item.number;
                bytes += size_of::<Message>() + item.message.size();
                messages.push(item.message.clone());
            }
            if send_queue.next_to_send().is_some() {
                self.ready.push_front(key.clone());
            }
            let attempt_id = AttemptId {
                numbers: send_queue.last_sent + 1 - messages.len() as u64..send_queue.last_sent + 1,
                attempt: send_queue.attempt,
                rejection: gap.map(Predecessors::rejection),
                send_queue: key,
            };
            let append = Append {
                to: attempt_id.send_queue.0.clone(),
                messages,
                previous,
                failed: gap.map_or_default(Predecessors::keys),
                condition,
                trace,
            };
            return Some((append, attempt_id));
        }
        None
    }

    /// Applies the response to an attempt, and calls `settle` for each message whose outcome is now
    /// final. Uses the per-message outcomes in `body` if it has any, and `overall` otherwise.
    pub fn handle_response(
        &mut self,
        now: Duration,
        attempt_id: &AttemptId,
        overall: Outcome,
        body: &ReplyBody,
        mut settle: impl FnMut(Item<S>, Outcome),
    ) {
        let Some((queue_index, _, send_queue)) = self.by_key.get_full_mut(&attempt_id.send_queue)
        else {
            return;
        };
        // If the queue has retried since this attempt, a success still counts but a rejection does
        // not.
        let is_current = attempt_id.attempt == send_queue.attempt;
        let mut failed_runs = Vec::new();
        for (position, number) in attempt_id.numbers.clone().enumerate() {
            let outcome = match body {
                ReplyBody::Appended { outcomes, .. } => outcomes.get(position).copied(),
                _ => Some(overall),
            };
            let outcome = outcome.unwrap_or(Outcome::Unknown);
            // Skip a message that has already been settled or has expired.
            let Ok(index) = send_queue
                .items
                .binary_search_by_key(&number, |item| item.number)
            else {
                continue;
            };
            let item = &mut send_queue.items[index];
            item.in_flight = item.in_flight.saturating_sub(1);
            item.may_be_stored |= outcome == Outcome::Unknown;
            // If an append that follows a gap is out of order, the owner lacks one of the failed
            // parts. Retrying cannot help, so the append fails for the same reason as the first of
            // those parts.
            let rejection = attempt_id
                .rejection
                .filter(|_| position == 0 && outcome == Outcome::OutOfOrder);
            let is_permanent = rejection.is_some() || outcome.is_permanent_rejection();
            let is_final = match outcome {
                Outcome::Done | Outcome::Repeated => true,
                // These rejections are final only if no other attempt can have stored the message.
                Outcome::InboxFull
                | Outcome::OverInboxQuota
                | Outcome::NodeFull
                | Outcome::OverNodeQuota
                | Outcome::RateLimited
                | Outcome::Unreachable => is_current && !item.may_be_stored && item.in_flight == 0,
                _ => is_permanent && is_current && item.in_flight == 0,
            };
            // An earlier attempt had no response, so that owner may have stored the message despite
            // this rejection. Waiting to find out would block the whole queue, so we report
            // `Unknown`.
            let is_ambiguous = item.may_be_stored && is_permanent;
            if is_final {
                send_queue.rejected_since = None;
                if let Some(item) = send_queue.items.remove(index) {
                    let outcome = rejection.unwrap_or(outcome);
                    let key = &attempt_id.send_queue;
                    self.gaps
                        .settle(now, key, Some(&item.sender), number, &item.message, outcome);
                    let outcome = if is_ambiguous {
                        Outcome::Unknown
                    } else {
                        outcome
                    };
                    if let Some(end) = item.run_end
                        && !matches!(outcome, Outcome::Done | Outcome::Repeated)
                        && !outcome.is_permanent_rejection()
                    {
                        failed_runs.push((number, end.get(), outcome));
                    }
                    settle(item, outcome);
                }
            } else if is_current
                && outcome == Outcome::OutOfOrder
                && (index == 0 || send_queue.last_sent < number)
            {
                // The preceding message now has an outcome, so resend this one immediately.
                send_queue.last_sent = send_queue.last_sent.min(number - 1);
            } else if is_current {
                // Back off. The longer the rejections have lasted, the longer we wait.
                let since = *send_queue.rejected_since.get_or_insert(now);
                let backoff = (now.saturating_sub(since) / 4).clamp(RETRY_MIN, RETRY_MAX);
                send_queue.retry_at.get_or_insert(now + backoff);
            }
        }
        for (failed, end, reason) in failed_runs {
            let items = &mut send_queue.items;
            let index_after = |number| items.partition_point(|item| item.number <= number);
            let rest = index_after(failed)..index_after(end);
            for item in items.drain(rest) {
                let (key, outcome) = (&attempt_id.send_queue, item.failure(reason));
                let sender = Some(&item.sender);
                self.gaps
                    .settle(now, key, sender, item.number, &item.message, outcome);
                settle(item, outcome);
            }
        }
        if send_queue.items.is_empty() {
            self.by_key.swap_remove_index(queue_index);
        } else if send_queue.next_to_send().is_some() {
            self.ready.push_back(attempt_id.send_queue.clone());
        }
    }

    /// Returns `true` if the attempt must not be sent because it contains a message from a stale
    /// sender.
    ///
    /// Stale messages at the front of the queue expire on the next tick. Any others expire once
    /// they reach the front.
    pub fn expire_stale(
        &mut self,
        now: Duration,
        attempt_id: &AttemptId,
        is_stale: impl Fn(&S) -> bool,
    ) -> bool {
        let Some(SendQueue { items, .. }) = self.by_key.get_mut(&attempt_id.send_queue) else {
            return false;
        };
        let index_of = |number| items.partition_point(|item| item.number < number);
        let mut attempt =
            items.range(index_of(attempt_id.numbers.start)..index_of(attempt_id.numbers.end));
        if !attempt.any(|item| is_stale(&item.sender)) {
            return false;
        }
        for item in items.iter_mut().take_while(|item| is_stale(&item.sender)) {
            item.deadline = item.deadline.min(now);
        }
        true
    }

    /// Schedules a retry for each queue whose backoff has elapsed, or for every queue that is
    /// backing off if `owners_changed` is set. Returns the messages that have expired.
    ///
    /// Queues whose sender `is_gone` are dropped, because the client resends their messages.
    pub fn tick(
        &mut self,
        now: Duration,
        owners_changed: bool,
        is_gone: impl Fn(&S) -> bool,
    ) -> Vec<(StreamKey, Item<S>, Outcome)> {
        self.gaps.expire(now, &is_gone);
        let mut expired = Vec::new();
        let ready = &mut self.ready;
        self.by_key.retain(|key, send_queue| {
            // Checking the first message is enough: a queue belongs either to a single session or
            // to backends, which are never gone.
            if send_queue
                .items
                .front()
                .is_some_and(|item| is_gone(&item.sender))
            {
                return false;
            }
            // Fail expired messages. Those of a run share a deadline.
            while send_queue
                .items
                .front()
                .is_some_and(|item| item.deadline <= now)
                && let Some(item) = send_queue.items.pop_front()
            {
                let outcome = item.failure(Outcome::Unreachable);
                self.gaps.settle(
                    now,
                    key,
                    Some(&item.sender),
                    item.number,
                    &item.message,
                    outcome,
                );
                expired.push((key.0.clone(), item, outcome));
            }
            // End the backoff, and rewind so that the queue is resent from its first message.
            if send_queue
                .retry_at
                .is_some_and(|at| at <= now || owners_changed)
            {
                send_queue.retry_at = None;
                send_queue.attempt += 1;
                send_queue.last_sent = 0;
                if owners_changed {
                    send_queue.rejected_since = Some(now);
                }
            }
            if send_queue.next_to_send().is_some() {
                ready.push_back(key.clone());
            }
            !send_queue.items.is_empty()
        });
        expired
    }

    /// Returns the sender of an attempt's messages.
    pub fn sender_of(&self, attempt_id: &AttemptId) -> Option<&S> {
        let send_queue = self.by_key.get(&attempt_id.send_queue)?;
        send_queue.items.front().map(|item| &item.sender)
    }

    /// Returns `true` if no messages are queued.
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// Returns the total number of queued messages.
    pub fn len(&self) -> usize {
        self.by_key
            .values()
            .map(|send_queue| send_queue.items.len())
            .sum()
    }
}

impl<S> SendQueue<S> {
    /// Returns the index of the next message to send, if any. After a rejection, only the first
    /// message may be sent. A part of an open message or of a run can start an attempt only from
    /// the front of the queue.
    fn next_to_send(&self) -> Option<usize> {
        let index = self
            .items
            .partition_point(|item| item.number <= self.last_sent);
        let item = self.items.get(index)?;
        let may_follow = || self.rejected_since.is_none() && !item.is_strict();
        (self.retry_at.is_none() && (index == 0 || may_follow())).then_some(index)
    }
}

#[cfg(test)]
mod tests;
