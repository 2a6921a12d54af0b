//! The stored messages of this node's senders, from the `send` until they have an outcome: their order and their retries.

mod gaps;
mod source;

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use self::gaps::{Gaps, Predecessors, is_part};
pub use self::source::{SenderHandle, Source};
use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_base::util::map::Map;
use ringpost_base::util::trace::TraceContext;
use ringpost_chat::{Message, Position, SendCondition};
use ringpost_protocol::link::{Answer, Append};

/// Minimum wait before a send queue sends again. It waits for a quarter of the time since its first refusal.
const RETRY_MIN: Duration = Duration::from_millis(50);
/// Maximum wait before a send queue sends again. A new view ends the wait.
const RETRY_MAX: Duration = Duration::from_millis(500);
/// No message joins an attempt with so many bytes.
const ATTEMPT_BYTES: usize = 16 * 1024;

/// The messages of this node's senders to some recipients, until they have an outcome. `S` is the handle of a sender.
///
/// A send queue has the messages from one [`Source`] to one recipient, in order. Messages that wait are sent together. They
/// name the message before them if that has no outcome either. The owner accepts them only after it and in their order,
/// so a new owner keeps the order, too.
///
/// After a refusal that is not final, the send queue waits and then sends its first message again, with the same id, as
/// another *attempt*. The others follow in order once the first one has an outcome. So an owner that is busy for some
/// seconds gets one message at a time from each send queue. Repeats are safe, because the owner recognises the id.
///
/// A part of a text waits for the outcomes of all messages before it, unless it travels with them. To name the last of them would
/// not be enough: that may be a repeat, which the owner has although it has refused the one before. An append names the failed
/// parts of its text instead; see [`Gaps`].
#[derive(Debug)]
pub(crate) struct SendQueues<S> {
    by_key: Map<(StreamKey, Source), SendQueue<S>>,
    /// Number of send queues so far.
    begun: u64,
    /// Send queues that may have a message to send.
    ready: VecDeque<(StreamKey, Source)>,
    gaps: Gaps<S>,
}

#[derive(Debug)]
struct SendQueue<S> {
    /// Messages, in the order of their numbers and deadlines.
    items: VecDeque<Item<S>>,
    /// Number of the next message. No other send queue ever uses the same numbers.
    next: u64,
    attempt: u32,
    /// Number of the last message that was sent in this attempt.
    sent: u64,
    /// Time of the next attempt, if the send queue waits for it.
    retry_at: Option<Duration>,
    /// Time of the first refusal since the last success or new view.
    rejected_since: Option<Duration>,
}

/// A message without a final outcome.
#[derive(Debug)]
pub struct Item<S> {
    pub sender: S,
    pub message: Message,
    pub deadline: Duration,
    condition: SendCondition,
    trace: Option<Box<TraceContext>>,
    number: u64,
    in_flight: u32,
    /// True if an attempt has ended without an answer. An owner may then have appended the message.
    maybe: bool,
}

/// Identifies an attempt to send some messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    pub send_queue: (StreamKey, Source),
    /// Numbers of the messages. Their ids are not enough, because the same id may come again.
    numbers: Range<u64>,
    attempt: u32,
    /// Set if the first message is an append behind a gap: its outcome if the owner lacks a part of that.
    rejection: Option<Outcome>,
}

impl Ticket {
    /// Returns the position that the answer to this attempt gives one of its messages.
    pub fn position_of<S>(&self, item: &Item<S>, answer: &Answer) -> Option<Position> {
        let Answer::Appended { positions, .. } = answer else {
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
            begun: 0,
            ready: VecDeque::new(),
            gaps: Gaps::default(),
        }
    }
}

impl<S: SenderHandle> SendQueues<S> {
    /// Queues messages. [`Self::next_attempt`] returns them when they are due. `trace` is that of the first one.
    pub fn push(
        &mut self,
        key: (StreamKey, Source),
        messages: impl IntoIterator<Item = (S, Message)>,
        condition: SendCondition,
        mut trace: Option<Box<TraceContext>>,
        deadline: Duration,
    ) {
        let send_queue = self.by_key.entry(key.clone()).or_insert_with(|| {
            self.begun += 1;
            SendQueue {
                items: VecDeque::new(),
                // Above 0, because `sent` is 0 until a message is sent.
                next: self.begun << 32 | 1,
                attempt: 0,
                sent: 0,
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
                number: send_queue.next,
                in_flight: 0,
                maybe: false,
            });
            send_queue.next += 1;
        }
        self.ready.push_back(key);
    }

    /// Notes that this node has refused a message instead of queueing it. `session` is `None` for a backend.
    pub fn rejected(
        &mut self,
        now: Duration,
        key: &(StreamKey, Source),
        session: Option<&S>,
        message: &Message,
        outcome: Outcome,
    ) {
        let number = if let Some(send_queue) = self.by_key.get_mut(key) {
            send_queue.next += 1;
            send_queue.next - 1
        } else {
            self.begun += 1;
            self.begun << 32
        };
        self.gaps
            .settle(now, (key, session), (number, message), outcome);
    }

    /// Returns the next messages to send, with the ticket for [`Self::outcome`].
    pub fn next_attempt(&mut self) -> Option<(Append, Ticket)> {
        while let Some(key) = self.ready.pop_front() {
            let Some(send_queue) = self.by_key.get_mut(&key) else {
                continue;
            };
            let Some(index) = send_queue.next() else {
                continue;
            };
            let gap_before =
                |item: &Item<S>| self.gaps.predecessors(&key, item.number, &item.message);
            let gap = gap_before(&send_queue.items[index]);
            let previous = index
                .checked_sub(1)
                .map(|index| &send_queue.items[index].message);
            let previous = previous.map(|message| message.key(&key.0));
            let first = &send_queue.items[index];
            let (trace, condition) = (first.trace.clone(), first.condition);
            let (mut messages, mut bytes) = (Vec::new(), 0);
            for item in send_queue.items.range_mut(index..) {
                // A part that begins an attempt waits for all before it, which a trace is not worth.
                let begins_anew = send_queue.rejected_since.is_some()
                    || (item.trace.is_some() && !is_part(&item.message))
                    || item.condition != condition;
                let fits =
                    !begins_anew && bytes < ATTEMPT_BYTES && item.number == send_queue.sent + 1;
                let waits = || is_part(&item.message) && (index > 0 || gap_before(item).is_some());
                if !messages.is_empty() && (!fits || waits()) {
                    break;
                }
                item.in_flight += 1;
                send_queue.sent = item.number;
                bytes += size_of::<Message>() + item.message.size();
                messages.push(item.message.clone());
            }
            if send_queue.next().is_some() {
                self.ready.push_front(key.clone());
            }
            let ticket = Ticket {
                numbers: send_queue.sent + 1 - messages.len() as u64..send_queue.sent + 1,
                attempt: send_queue.attempt,
                rejection: gap.map(Predecessors::rejection),
                send_queue: key,
            };
            let append = Append {
                to: ticket.send_queue.0.clone(),
                messages,
                previous,
                failed: gap.map(Predecessors::keys).unwrap_or_default(),
                condition,
                trace,
            };
            return Some((append, ticket));
        }
        None
    }

    /// Handles the outcome of an attempt: one for each message in `answer`, or else `all` for all of them. Calls
    /// `settle` for each message whose outcome is final.
    pub fn outcome(
        &mut self,
        now: Duration,
        ticket: &Ticket,
        (all, answer): (Outcome, &Answer),
        mut settle: impl FnMut(Item<S>, Outcome),
    ) {
        let Some((place, _, send_queue)) = self.by_key.get_full_mut(&ticket.send_queue) else {
            return;
        };
        let is_current = ticket.attempt == send_queue.attempt;
        for (position, number) in ticket.numbers.clone().enumerate() {
            let outcome = match answer {
                Answer::Appended { outcomes, .. } => outcomes.get(position).copied(),
                _ => Some(all),
            };
            let outcome = outcome.unwrap_or(Outcome::Unknown);
            let Ok(index) = send_queue
                .items
                .binary_search_by_key(&number, |item| item.number)
            else {
                continue;
            };
            let item = &mut send_queue.items[index];
            item.in_flight = item.in_flight.saturating_sub(1);
            item.maybe |= outcome == Outcome::Unknown;
            let rejection = ticket
                .rejection
                .filter(|_| position == 0 && outcome == Outcome::OutOfOrder);
            let is_lasting = rejection.is_some() || outcome.is_lasting_rejection();
            let is_final = match outcome {
                Outcome::Done | Outcome::Repeated => true,
                // A refusal is final only if no owner can have the message from another attempt.
                Outcome::InboxFull
                | Outcome::OverInboxShare
                | Outcome::NodeFull
                | Outcome::OverNodeShare
                | Outcome::RateLimited
                | Outcome::Unreachable => is_current && !item.maybe && item.in_flight == 0,
                _ => is_lasting && is_current && item.in_flight == 0,
            };
            // An owner that is cut off may have accepted the message. But waiting for it would hold up the whole queue.
            let is_unsure = item.maybe && is_lasting;
            if is_final {
                send_queue.rejected_since = None;
                if let Some(item) = send_queue.items.remove(index) {
                    let outcome = rejection.unwrap_or(outcome);
                    let from = (&ticket.send_queue, Some(&item.sender));
                    self.gaps
                        .settle(now, from, (number, &item.message), outcome);
                    settle(item, if is_unsure { Outcome::Unknown } else { outcome });
                }
            } else if is_current
                && outcome == Outcome::OutOfOrder
                && (index == 0 || send_queue.sent < number)
            {
                // The message before this one has its outcome now, so this one is sent again at once.
                send_queue.sent = send_queue.sent.min(number - 1);
            } else if is_current {
                let since = *send_queue.rejected_since.get_or_insert(now);
                let pause = (now.saturating_sub(since) / 4).clamp(RETRY_MIN, RETRY_MAX);
                send_queue.retry_at.get_or_insert(now + pause);
            }
        }
        if send_queue.items.is_empty() {
            self.by_key.swap_remove_index(place);
        } else if send_queue.next().is_some() {
            self.ready.push_back(ticket.send_queue.clone());
        }
    }

    /// Returns whether the sender of a message in this attempt `is_stale`, so that the attempt must not be sent. The stale messages
    /// at the start of the send queue expire with the next tick; any others when they have got there.
    pub fn expire_stale(
        &mut self,
        now: Duration,
        ticket: &Ticket,
        is_stale: impl Fn(&S) -> bool,
    ) -> bool {
        let Some(SendQueue { items, .. }) = self.by_key.get_mut(&ticket.send_queue) else {
            return false;
        };
        let place = |number| items.partition_point(|item| item.number < number);
        let mut attempt = items.range(place(ticket.numbers.start)..place(ticket.numbers.end));
        if !attempt.any(|item| is_stale(&item.sender)) {
            return false;
        }
        for item in items.iter_mut().take_while(|item| is_stale(&item.sender)) {
            item.deadline = item.deadline.min(now);
        }
        true
    }

    /// Begins the next attempt of each send queue that has waited long enough, or of all waiting send queues if there is `news`.
    /// Drops send queues whose sender `is_gone`, because the client sends the messages again. Returns expired messages.
    pub fn tick(
        &mut self,
        now: Duration,
        news: bool,
        is_gone: impl Fn(&S) -> bool,
    ) -> Vec<(StreamKey, Item<S>, Outcome)> {
        self.gaps.expire(now, &is_gone);
        let (mut expired, ready) = (Vec::new(), &mut self.ready);
        self.by_key.retain(|key, send_queue| {
            // All messages of a send queue are of the same session, or of backends, which are never gone.
            if send_queue
                .items
                .front()
                .is_some_and(|item| is_gone(&item.sender))
            {
                return false;
            }
            while send_queue
                .items
                .front()
                .is_some_and(|item| item.deadline <= now)
                && let Some(item) = send_queue.items.pop_front()
            {
                let outcome = if item.maybe || item.in_flight > 0 {
                    Outcome::Unknown
                } else {
                    Outcome::Unreachable
                };
                let from = (key, Some(&item.sender));
                self.gaps
                    .settle(now, from, (item.number, &item.message), outcome);
                expired.push((key.0.clone(), item, outcome));
            }
            if send_queue.retry_at.is_some_and(|at| at <= now || news) {
                send_queue.retry_at = None;
                send_queue.attempt += 1;
                send_queue.sent = 0;
                if news {
                    send_queue.rejected_since = Some(now);
                }
            }
            if send_queue.next().is_some() {
                ready.push_back(key.clone());
            }
            !send_queue.items.is_empty()
        });
        expired
    }

    /// Returns the sender of the messages in an attempt.
    pub fn sender_of(&self, ticket: &Ticket) -> Option<&S> {
        let send_queue = self.by_key.get(&ticket.send_queue)?;
        send_queue.items.front().map(|item| &item.sender)
    }

    /// Returns true if no message waits.
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// Returns the number of messages in all queues.
    pub fn len(&self) -> usize {
        self.by_key
            .values()
            .map(|send_queue| send_queue.items.len())
            .sum()
    }
}

impl<S> SendQueue<S> {
    /// Returns the place of the next message to send. After a refusal, only the first message is sent. A part of a text begins an
    /// attempt only as the first.
    fn next(&self) -> Option<usize> {
        let index = self.items.partition_point(|item| item.number <= self.sent);
        let message = &self.items.get(index)?.message;
        let may_follow = || self.rejected_since.is_none() && !is_part(message);
        (self.retry_at.is_none() && (index == 0 || may_follow())).then_some(index)
    }
}

#[cfg(test)]
mod tests;
