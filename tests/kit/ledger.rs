//! The delivery ledger: an outside record of what was sent, accepted, delivered and erased.
//!
//! A workload reports each event to the [`Ledger`], which collects [`Violations`] of Ringpost's
//! delivery guarantees. The ledger performs no I/O and reads no clock. Its tests are in
//! `tests/serve/serve_nodes/kit.rs`.
//!
//! Every ledger checks that:
//!
//! - each send gets a receipt, and no request fails outside a declared fault;
//! - each accepted message reaches all of its readers, unless it was erased, or evicted with an
//!   announced gap;
//! - an erased message is neither delivered nor stored afterwards.
//!
//! [`Ledger::exactly_once`] and [`Ledger::with_feed`] add further checks.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Display;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::violations::{self, Violations};

/// Age at which an undelivered message counts as lost. No fault or client absence lasts this long.
pub const OVERDUE: Duration = Duration::from_secs(600);
/// How long after its erasure a message may still drain from queues and socket buffers.
pub const IN_FLIGHT: Duration = Duration::from_secs(5);
/// Number of readers in each room.
pub const ROOM_SIZE: usize = 3;

/// A user, identified by index.
pub type User = usize;

/// An inbox or a room. Room `r` is read by users `3r`, `3r + 1` and `3r + 2`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stream {
    Inbox(User),
    Room(usize),
}

impl Stream {
    /// Returns the room that `user` reads.
    pub fn room_of(user: User) -> Self {
        Self::Room(user / ROOM_SIZE)
    }

    fn readers(self) -> Range<User> {
        match self {
            Self::Inbox(user) => user..user + 1,
            Self::Room(room) => room * ROOM_SIZE..(room + 1) * ROOM_SIZE,
        }
    }
}

/// The set of messages that an erasure applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    AllIn(Stream),
    SentBy(User),
}

/// The identity of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message {
    /// Sequence number across all senders, assigned by [`Ledger::send`].
    pub number: usize,
    pub from: User,
    pub to: Stream,
}

impl Message {
    fn scopes(&self) -> [Scope; 2] {
        [Scope::AllIn(self.to), Scope::SentBy(self.from)]
    }
}

/// What the sender of a message was told.
#[derive(Debug, Clone)]
pub enum Outcome {
    Pending,
    Accepted {
        at: Instant,
    },
    Failed {
        at: Instant,
        reason: String,
        /// False if the message may have been stored despite the error.
        is_definite: bool,
    },
}

/// A consumer of the event feed.
#[derive(Debug, Clone, Copy)]
pub enum Sink {
    Webhook,
    Archive,
}

/// The state of one message.
#[derive(Debug)]
pub struct Entry {
    pub message: Message,
    pub sent_at: Instant,
    pub outcome: Outcome,
    /// Bit `i` is set once the stream's `i`-th reader has received the message.
    received: u8,
    /// An erasure covering the message ran while the ledger was tracking it.
    may_be_erased: bool,
    awaits_webhook: bool,
    awaits_archive: bool,
}

impl Entry {
    fn is_pending(&self) -> bool {
        matches!(self.outcome, Outcome::Pending)
    }

    fn is_accepted(&self) -> bool {
        matches!(self.outcome, Outcome::Accepted { .. })
    }

    fn missing_readers(&self) -> impl Iterator<Item = User> {
        let readers = self.message.to.readers().enumerate();
        readers.filter_map(|(bit, user)| (self.received & (1 << bit) == 0).then_some(user))
    }

    fn is_delivered(&self) -> bool {
        self.missing_readers().next().is_none()
    }

    /// An erasure may delete the archive row before the test sees it. The webhook event is still
    /// owed in that case, though without a body.
    fn lacks_row(&self) -> bool {
        self.awaits_archive && !self.may_be_erased
    }
}

/// An erasure that the cluster has confirmed.
#[derive(Debug, Clone, Copy)]
struct Erasure {
    /// Accepted messages with a lower number were confirmed before the request, so they must go.
    below: usize,
    confirmed_at: Instant,
}

#[derive(Debug, Clone, Copy, Default)]
enum LatestFault {
    #[default]
    None,
    Active,
    Ended(Instant),
}

/// The totals and violations of a run so far.
#[derive(Debug, Clone, Default)]
pub struct Findings {
    pub sent: usize,
    pub accepted: usize,
    /// Includes redeliveries.
    pub deliveries: usize,
    pub erasures: usize,
    /// Messages erased before all of their readers had received them.
    pub erased_unread: usize,
    /// Room messages evicted while a reader was away, who was then notified of the gap.
    pub evicted: usize,
    pub rejected_in_faults: usize,
    /// Stream histories that the workload has searched for erased messages.
    pub audits: usize,
    /// Distinct messages seen at the webhook.
    pub at_webhook: usize,
    /// Distinct messages seen in the archive.
    pub archived: usize,
    pub violations: Violations,
}

/// Tracks messages from send to delivery. See the [module docs](self).
///
/// To keep memory bounded during long runs, the entry of a fully delivered message is replaced by
/// a single bit, except in an [exactly-once](Self::exactly_once) ledger.
#[derive(Debug, Default)]
pub struct Ledger {
    pub findings: Findings,
    /// Set this once any node has evicted room history. Until then, a gap excuses no loss.
    pub has_evicted: bool,
    is_exactly_once: bool,
    has_feed: bool,
    entries: BTreeMap<usize, Entry>,
    /// Bit set of accepted messages, indexed by number.
    accepted: Vec<u64>,
    /// The highest number delivered so far, by reader, sender and stream.
    newest: HashMap<(User, User, Stream), usize>,
    /// The latest confirmed erasure of each scope.
    erasures: HashMap<Scope, Erasure>,
    /// The erasure that has been requested but not yet confirmed.
    erasing: Option<Scope>,
    /// When each user was last notified of a gap.
    gaps: HashMap<User, Instant>,
    fault: LatestFault,
}

impl Ledger {
    /// Creates a ledger for clients that always resume from their last position. It also reports
    /// duplicates, reordering, gaps, and deliveries of messages that were rejected or never sent.
    pub fn exactly_once() -> Self {
        Self {
            is_exactly_once: true,
            ..Self::default()
        }
    }

    /// Creates a ledger that also expects every accepted message at both [sinks](Sink).
    pub fn with_feed() -> Self {
        Self {
            has_feed: true,
            ..Self::default()
        }
    }

    /// Returns the messages that are still tracked, in send order.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    /// Returns the accepted messages that have not reached all of their readers yet.
    pub fn undelivered(&self) -> impl Iterator<Item = Message> {
        self.entries()
            .filter(|entry| entry.is_accepted() && !entry.is_delivered())
            .map(|entry| entry.message)
    }

    /// Declares a fault, during which requests may fail. Faults never excuse a lost message.
    pub fn begin_fault(&mut self) {
        self.fault = LatestFault::Active;
    }

    /// Records that the cluster has settled after the fault.
    pub fn end_fault(&mut self, now: Instant) {
        self.fault = LatestFault::Ended(now);
    }

    /// Returns whether a fault was active at any point since `time`.
    pub fn had_fault_since(&self, time: Instant) -> bool {
        match self.fault {
            LatestFault::None => false,
            LatestFault::Active => true,
            LatestFault::Ended(ended_at) => time <= ended_at,
        }
    }

    /// Registers a message that is about to be sent.
    pub fn send(&mut self, from: User, to: Stream, now: Instant) -> Message {
        let number = self.findings.sent;
        let message = Message { number, from, to };
        self.findings.sent += 1;
        self.accepted.resize(number / 64 + 1, 0);
        let entry = Entry {
            message,
            sent_at: now,
            outcome: Outcome::Pending,
            received: 0,
            may_be_erased: self
                .erasing
                .is_some_and(|scope| message.scopes().contains(&scope)),
            awaits_webhook: self.has_feed,
            awaits_archive: self.has_feed,
        };
        self.entries.insert(number, entry);
        message
    }

    /// Records an `accepted` receipt.
    pub fn accept(&mut self, number: usize, now: Instant) {
        self.findings.accepted += 1;
        self.accepted[number / 64] |= 1 << (number % 64);
        if let Some(entry) = self.entries.get_mut(&number) {
            entry.outcome = Outcome::Accepted { at: now };
        }
        self.release_if_complete(number);
    }

    /// Records a failed send. Unless the failure `is_definite`, the message may still arrive.
    pub fn fail(&mut self, number: usize, reason: &str, is_definite: bool, now: Instant) {
        let Some(entry) = self.entries.get_mut(&number) else {
            return;
        };
        entry.outcome = Outcome::Failed {
            at: now,
            reason: reason.to_owned(),
            is_definite,
        };
        let message = entry.message;
        let sent_at = entry.sent_at;
        self.reject(sent_at, format_args!("{message:?}: {reason}"));
    }

    /// Records the failure of any request, which is a violation unless it overlapped a fault.
    pub fn reject(&mut self, requested_at: Instant, description: impl Display) {
        if self.had_fault_since(requested_at) {
            self.findings.rejected_in_faults += 1;
        } else {
            self.report(violations::REJECTED, description);
        }
    }

    /// Records a violation, including those that the workload detects itself.
    pub fn report(&mut self, kind: &'static str, example: impl Display) {
        self.findings.violations.add(kind, example);
    }

    /// Records that `reader` received a message on a connection opened no earlier than
    /// `connected_at`.
    pub fn deliver(&mut self, message: Message, reader: User, connected_at: Instant, now: Instant) {
        self.findings.deliveries += 1;
        let bit = message.to.readers().position(|user| user == reader);
        let entry = self.entries.get_mut(&message.number);
        let is_duplicate = match (entry, bit) {
            (Some(entry), Some(bit)) if entry.message == message => {
                let was_received = entry.received & (1 << bit) != 0;
                entry.received |= 1 << bit;
                Some(was_received)
            }
            _ => None,
        };
        if self.is_exactly_once {
            let example = format!("user {reader} received {message:?}");
            match is_duplicate {
                None => self.report(violations::UNEXPECTED, example),
                Some(true) => self.report(violations::DUPLICATED, example),
                Some(false) => self.check_order(message, reader),
            }
        }
        self.release_if_complete(message.number);
        if let Some(erased_at) = self.erased_at(message)
            && !may_be_in_flight(connected_at, erased_at, now)
        {
            let delay = now - erased_at;
            let example = format!("user {reader} received {message:?} {delay:?} after its erasure");
            self.report(violations::RESURRECTED, example);
        }
    }

    fn check_order(&mut self, message: Message, reader: User) {
        let newest = self
            .newest
            .entry((reader, message.from, message.to))
            .or_default();
        if *newest > message.number {
            let example = format!("user {reader} received {message:?} after number {newest}");
            self.report(violations::REORDERED, example);
        } else {
            *newest = message.number;
        }
    }

    /// Records that `reader` was notified that it may have missed messages.
    pub fn announce_gap(&mut self, reader: User, now: Instant) {
        self.gaps.insert(reader, now);
        if self.is_exactly_once {
            self.report(violations::GAP, format_args!("user {reader}"));
        }
    }

    /// Records that a message has arrived at a sink. Only an erasure excuses a missing body.
    pub fn deliver_to_sink(&mut self, number: usize, sink: Sink, has_body: bool) {
        let entry = self.entries.get_mut(&number);
        let Some(entry) = entry.filter(|entry| has_body || entry.may_be_erased) else {
            return;
        };
        let (is_awaited, count) = match sink {
            Sink::Webhook => (&mut entry.awaits_webhook, &mut self.findings.at_webhook),
            Sink::Archive => (&mut entry.awaits_archive, &mut self.findings.archived),
        };
        if std::mem::take(is_awaited) {
            *count += 1;
        }
        self.release_if_complete(number);
    }

    fn release_if_complete(&mut self, number: usize) {
        let is_complete = self.entries.get(&number).is_some_and(|entry| {
            entry.is_accepted()
                && entry.is_delivered()
                && !entry.awaits_webhook
                && !entry.awaits_archive
        });
        if is_complete && !self.is_exactly_once {
            self.entries.remove(&number);
        }
    }

    /// Records an attempt to erase `scope`. Returns the bound to pass to [`Self::end_erasure`]: all
    /// accepted messages with a lower number must be erased.
    pub fn begin_erasure(&mut self, scope: Scope) -> usize {
        self.erasing = Some(scope);
        let mut below = self.findings.sent;
        for entry in self.entries.values_mut() {
            if entry.message.scopes().contains(&scope) {
                entry.may_be_erased = true;
                // A send without a receipt races with the erasure, and may be ordered after it.
                if entry.is_pending() {
                    below = below.min(entry.message.number);
                }
            }
        }
        below
    }

    /// Records that the cluster has confirmed the erasure in progress.
    pub fn end_erasure(&mut self, below: usize, confirmed_at: Instant) {
        let scope = self.erasing.take().expect("an erasure is in progress");
        self.findings.erasures += 1;
        self.erasures.insert(
            scope,
            Erasure {
                below,
                confirmed_at,
            },
        );
    }

    /// Returns when the cluster confirmed an erasure that covers `message`.
    pub fn erased_at(&self, message: Message) -> Option<Instant> {
        let number = message.number;
        let is_accepted = self.accepted.get(number / 64)? & (1 << (number % 64)) != 0;
        message
            .scopes()
            .into_iter()
            .filter_map(|scope| self.erasures.get(&scope))
            .filter(|erasure| is_accepted && number < erasure.below)
            .map(|erasure| erasure.confirmed_at)
            .min()
    }

    /// Returns the scopes of all erasures confirmed after `time`, or ever if it is `None`.
    pub fn erasures_since(&self, time: Option<Instant>) -> Vec<Scope> {
        self.erasures
            .iter()
            .filter(|(_, erasure)| Some(erasure.confirmed_at) > time)
            .map(|(scope, _)| *scope)
            .collect()
    }

    /// Checks that a message found in `source` was not erased before `read_at`.
    pub fn check_erased(&mut self, message: Message, read_at: Instant, source: &str) {
        if self
            .erased_at(message)
            .is_some_and(|erased_at| erased_at < read_at)
        {
            let example = format!("{message:?} is in {source} after its erasure");
            self.report(violations::RESURRECTED, example);
        }
    }

    /// Checks that `stored`, the message numbers that `source` serves for a stream, includes every
    /// tracked message that was accepted by `read_at`.
    pub fn check_stored(
        &mut self,
        stream: Stream,
        stored: &BTreeSet<usize>,
        read_at: Instant,
        source: &str,
    ) {
        for Entry {
            message, outcome, ..
        } in self.entries.values()
        {
            let is_owed = matches!(outcome, Outcome::Accepted { at } if *at <= read_at);
            if is_owed && message.to == stream && !stored.contains(&message.number) {
                let example = format!("{source} serves the stream without {message:?}");
                self.findings.violations.add(violations::LOST, example);
            }
        }
    }

    /// Stops expecting the messages that a stream has accepted so far, because an operator has
    /// consented to losing them.
    pub fn accept_loss(&mut self, stream: Stream) {
        self.entries
            .retain(|_, entry| !(entry.is_accepted() && entry.message.to == stream));
    }

    /// Returns whether a node may have evicted the message. That requires at least one reader to
    /// have received it, and all others to have been notified of a gap.
    fn may_be_evicted(&self, entry: &Entry) -> bool {
        let was_notified = |user| self.gaps.get(&user).is_some_and(|at| *at > entry.sent_at);
        self.has_evicted && entry.received != 0 && entry.missing_readers().all(was_notified)
    }

    /// Returns whether no receipt, delivery, webhook event or archive row is outstanding.
    pub fn is_balanced(&self) -> bool {
        self.entries().all(|entry| match entry.outcome {
            Outcome::Pending => false,
            Outcome::Failed { .. } => true,
            Outcome::Accepted { .. } => {
                (entry.is_delivered() || entry.may_be_erased || self.may_be_evicted(entry))
                    && !entry.awaits_webhook
                    && !entry.lacks_row()
            }
        })
    }

    /// Stops tracking [`OVERDUE`] messages, and reports whatever is still outstanding for them.
    pub fn close_overdue(&mut self, now: Instant) {
        while let Some(oldest) = self.entries.first_entry()
            && oldest.get().sent_at + OVERDUE < now
        {
            let entry = oldest.remove();
            self.close(&entry);
        }
    }

    /// Ends the run, and reports whatever is still outstanding.
    pub fn close_all(&mut self) {
        while let Some((_, entry)) = self.entries.pop_first() {
            self.close(&entry);
        }
    }

    fn close(&mut self, entry: &Entry) {
        let message = entry.message;
        match entry.outcome {
            Outcome::Pending => self.report(violations::NO_RECEIPT, format_args!("{message:?}")),
            Outcome::Failed { is_definite, .. } => {
                if self.is_exactly_once && is_definite && entry.received != 0 {
                    let example = format!("{message:?} was rejected, but delivered");
                    self.report(violations::UNEXPECTED, example);
                }
            }
            Outcome::Accepted { .. } => self.close_accepted(entry),
        }
    }

    fn close_accepted(&mut self, entry: &Entry) {
        let message = entry.message;
        if entry.awaits_webhook {
            self.report(
                violations::WEBHOOK,
                format_args!("{message:?} has no event"),
            );
        }
        if entry.lacks_row() {
            self.report(violations::ARCHIVE, format_args!("{message:?} has no row"));
        }
        if entry.is_delivered() {
            return;
        }
        if entry.may_be_erased {
            self.findings.erased_unread += 1;
        } else if self.may_be_evicted(entry) {
            self.findings.evicted += 1;
        } else {
            let users: Vec<_> = entry.missing_readers().collect();
            self.report(
                violations::LOST,
                format_args!("{message:?} never reached {users:?}"),
            );
        }
    }
}

/// Returns whether data erased at `erased_at` may legitimately arrive `now`, because it was already
/// in transit on a connection opened no earlier than `connected_at`.
pub fn may_be_in_flight(connected_at: Instant, erased_at: Instant, now: Instant) -> bool {
    connected_at < erased_at && now < erased_at + IN_FLIGHT
}

/// A [`Ledger`] shared between threads.
#[derive(Debug, Clone, Default)]
pub struct SharedLedger(Arc<Mutex<Ledger>>);

impl SharedLedger {
    pub fn new(ledger: Ledger) -> Self {
        Self(Arc::new(Mutex::new(ledger)))
    }

    /// Locks the ledger. Ignores poisoning, so that a failed run can still print its findings.
    pub fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
