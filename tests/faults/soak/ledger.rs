//! Records what is sent, accepted, delivered and removed, and finds what breaks a promise. It has no socket and no clock.
//!
//! A message is known by its number. The ledger has an entry for it only until its readers, the webhook and the
//! archive have it, or for [`OVERDUE`]; after that it keeps one bit.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::NODES;
use crate::room::Checks;

/// A message that has not arrived after this time is lost. No fault and no absence of a user lasts so long.
pub const OVERDUE: Duration = Duration::from_secs(600);
/// Time in which an event of the feed must have its effect. It covers a fault, and catching up afterwards.
pub const FEED_TIME: Duration = Duration::from_secs(180);
/// Time for which a message may be in queues and sockets on its way to a connected reader, while it is removed.
const IN_FLIGHT: Duration = Duration::from_secs(5);
/// Number of cases that are described for each broken promise.
const EXAMPLES_MAX: usize = 10;

/// The index of a user.
pub type User = usize;

/// An inbox, or a room. The room `r` has the members `3r`, `3r + 1` and `3r + 2`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stream {
    Inbox(User),
    Room(usize),
}

impl Stream {
    /// Returns the room of a user.
    pub fn room_of(user: User) -> Self {
        Self::Room(user / NODES)
    }

    fn readers(self) -> Range<User> {
        match self {
            Self::Inbox(user) => user..user + 1,
            Self::Room(room) => room * NODES..(room + 1) * NODES,
        }
    }
}

/// The messages that a removal is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    AllIn(Stream),
    SentBy(User),
}

/// A message, as its sender and its readers see it.
#[derive(Debug, Clone, Copy)]
pub struct Message {
    /// Counts all messages in the order in which they were sent.
    pub number: usize,
    pub from: User,
    pub to: Stream,
}

impl Message {
    fn scopes(&self) -> [Scope; 2] {
        [Scope::AllIn(self.to), Scope::SentBy(self.from)]
    }
}

/// The connection on which a message arrives.
#[derive(Debug, Clone, Copy)]
pub struct Connection {
    /// A time before the connection was made.
    pub not_before: Instant,
}

impl Connection {
    /// Returns true if what was removed at this time may have been on its way, and arrive now.
    pub fn may_still_bring(self, removed: Instant, now: Instant) -> bool {
        self.not_before < removed && now < removed + IN_FLIGHT
    }
}

/// A consumer of the feed.
#[derive(Debug, Clone, Copy)]
pub enum Sink {
    Webhook,
    Archive,
}

/// A message that lacks its receipt, a delivery, its event or its row.
#[derive(Debug)]
struct Open {
    message: Message,
    sent: Instant,
    /// A bit for each reader that lacks it.
    missing: u8,
    /// A removal ran while the message was open.
    may_be_removed: bool,
    is_at_webhook: bool,
    is_archived: bool,
}

impl Open {
    /// A removal may delete the row before anybody sees it. The event still comes, without the body.
    fn lacks_row(&self) -> bool {
        !self.is_archived && !self.may_be_removed
    }
}

/// A removal that was answered with 200.
#[derive(Debug, Clone, Copy)]
struct Mark {
    /// All accepted messages of the scope with a lower number had their receipts before the call.
    below: usize,
    answered: Instant,
}

/// The latest fault.
#[derive(Debug, Clone, Copy)]
struct Window {
    ended: Option<Instant>,
}

/// The cases in which one promise was broken.
#[derive(Debug, Clone, Default)]
pub struct Violations {
    pub count: usize,
    pub examples: Vec<String>,
}

impl Violations {
    /// Records one case.
    pub fn add(&mut self, example: String) {
        self.count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(example);
        }
    }
}

/// What has happened so far.
#[derive(Debug, Clone, Default)]
pub struct Findings {
    pub sent: usize,
    pub accepted: usize,
    pub deliveries: usize,
    pub removals: usize,
    /// Messages that were removed before all their readers had them.
    pub removed_unread: usize,
    /// Messages of rooms that were evicted before a member came back, who was told so.
    pub evicted: usize,
    pub rejected_in_faults: usize,
    /// Streams that were searched for removed messages.
    pub audits: usize,
    /// Events and rows of the load, without repeats.
    pub at_webhook: usize,
    pub archived: usize,
    pub lost: Violations,
    pub not_at_webhook: Violations,
    pub not_archived: Violations,
    pub returned: Violations,
    pub rejected: Violations,
    pub conversations: Checks,
}

impl Findings {
    /// Returns all promises that the ledgers check, each with the cases in which it was broken.
    pub fn violations(&self) -> [(&'static str, &Violations); 10] {
        let checks = &self.conversations;
        [
            ("accepted and lost", &self.lost),
            ("wrong or missing at the webhook", &self.not_at_webhook),
            ("wrong or missing in the archive", &self.not_archived),
            ("removed and returned", &self.returned),
            ("refused outside a fault", &self.rejected),
            ("wrong members or lists", &checks.wrong_members),
            ("wrong unread counts", &checks.wrong_unread),
            ("wrong or missing texts", &checks.wrong_text),
            (
                "wrong or missing at a member's client",
                &checks.wrong_screen,
            ),
            ("delivered to a user that is no member", &checks.leaked),
        ]
    }
}

/// The state of all messages and removals.
#[derive(Debug, Default)]
pub struct Ledger {
    pub findings: Findings,
    /// True once a node has evicted history.
    pub is_full: bool,
    open: BTreeMap<usize, Open>,
    /// Open messages without a receipt.
    unanswered: BTreeSet<usize>,
    /// A bit for each message.
    accepted: Vec<u64>,
    /// The latest removal of each scope.
    marks: HashMap<Scope, Mark>,
    /// The removal that has no 200 yet.
    removing: Option<Scope>,
    /// The last time at which each user was told that its room may have a gap.
    gaps: HashMap<User, Instant>,
    fault: Option<Window>,
}

/// The ledger of all threads.
#[derive(Debug, Clone, Default)]
pub struct SharedLedger(Arc<Mutex<Ledger>>);

impl SharedLedger {
    /// Locks the ledger. A run that has failed still writes its report.
    pub fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Ledger {
    /// Records the start of a fault.
    pub fn begin_fault(&mut self) {
        self.fault = Some(Window { ended: None });
    }

    /// Records that the cluster has settled after the fault.
    pub fn end_fault(&mut self, now: Instant) {
        self.fault.as_mut().expect("a fault has begun").ended = Some(now);
    }

    /// Returns true if the cluster had a fault at some moment since this time.
    pub fn had_fault_since(&self, time: Instant) -> bool {
        self.fault
            .is_some_and(|fault| fault.ended.is_none_or(|ended| time <= ended))
    }

    /// Records a new message, and returns it.
    pub fn send(&mut self, from: User, to: Stream, now: Instant) -> Message {
        let number = self.findings.sent;
        let message = Message { number, from, to };
        self.findings.sent += 1;
        self.accepted.resize(number / 64 + 1, 0);
        self.unanswered.insert(number);
        let open = Open {
            message,
            sent: now,
            missing: (1 << to.readers().len()) - 1,
            may_be_removed: self
                .removing
                .is_some_and(|scope| message.scopes().contains(&scope)),
            is_at_webhook: false,
            is_archived: false,
        };
        self.open.insert(number, open);
        message
    }

    /// Records the receipt `accepted`.
    pub fn accept(&mut self, number: usize) {
        self.findings.accepted += 1;
        self.accepted[number / 64] |= 1 << (number % 64);
        self.unanswered.remove(&number);
        self.close_if_done(number);
    }

    /// Records any other receipt. Nothing is promised about this message.
    pub fn fail(&mut self, number: usize, why: &str) {
        self.unanswered.remove(&number);
        if let Some(open) = self.open.remove(&number) {
            self.reject(open.sent, &format!("{:?}: {why}", open.message));
        }
    }

    /// Records that a request from this time has failed.
    pub fn reject(&mut self, asked: Instant, what: &str) {
        if self.had_fault_since(asked) {
            self.findings.rejected_in_faults += 1;
        } else {
            self.findings
                .rejected
                .add(format!("refused outside a fault: {what}"));
        }
    }

    fn close_if_done(&mut self, number: usize) {
        let is_done = |open: &Open| open.missing == 0 && open.is_at_webhook && open.is_archived;
        if self.open.get(&number).is_some_and(is_done) && !self.unanswered.contains(&number) {
            self.open.remove(&number);
        }
    }

    /// Records that a reader has got a message, perhaps not for the first time.
    pub fn deliver(&mut self, message: Message, reader: User, on: Connection, now: Instant) {
        self.findings.deliveries += 1;
        if let Some(open) = self.open.get_mut(&message.number) {
            let place = open.message.to.readers().position(|user| user == reader);
            open.missing &= !place.map_or(0, |place| 1 << place);
            self.close_if_done(message.number);
        }
        let Some(removed) = self.removed_at(message) else {
            return;
        };
        if !on.may_still_bring(removed, now) {
            let ago = now - removed;
            let example = format!("{message:?} reaches user {reader} {ago:?} after its removal");
            self.findings.returned.add(example);
        }
    }

    /// Records that the webhook or the archive has a message. Only a removal may have taken its body.
    pub fn reach(&mut self, number: usize, sink: Sink, has_body: bool) {
        let open = self.open.get_mut(&number);
        let Some(open) = open.filter(|open| has_body || open.may_be_removed) else {
            return;
        };
        let (is_there, count) = match sink {
            Sink::Webhook => (&mut open.is_at_webhook, &mut self.findings.at_webhook),
            Sink::Archive => (&mut open.is_archived, &mut self.findings.archived),
        };
        *count += usize::from(!std::mem::replace(is_there, true));
        self.close_if_done(number);
    }

    /// Records that a message is in a place which must know of all removals before the time `asked`.
    pub fn find_stored(&mut self, message: Message, asked: Instant, place: &str) {
        if self
            .removed_at(message)
            .is_some_and(|removed| removed < asked)
        {
            let example = format!("{message:?} is in {place} after its removal");
            self.findings.returned.add(example);
        }
    }

    /// Returns the time of a 200 that covers this message.
    pub fn removed_at(&self, message: Message) -> Option<Instant> {
        let number = message.number;
        let is_accepted = self.accepted[number / 64] & (1 << (number % 64)) != 0;
        let marks = message
            .scopes()
            .into_iter()
            .filter_map(|scope| self.marks.get(&scope));
        let marks = marks.filter(|mark| is_accepted && number < mark.below);
        marks.map(|mark| mark.answered).min()
    }

    /// Records that a user was told that messages of its room may be missing.
    pub fn tell_gap(&mut self, user: User, now: Instant) {
        self.gaps.insert(user, now);
    }

    /// Records the start of a removal. Returns the number below which it must remove all accepted messages.
    pub fn begin_removal(&mut self, scope: Scope) -> usize {
        self.removing = Some(scope);
        let mut below = self.findings.sent;
        for open in self.open.values_mut() {
            if open.message.scopes().contains(&scope) {
                open.may_be_removed = true;
                if self.unanswered.contains(&open.message.number) {
                    below = below.min(open.message.number);
                }
            }
        }
        below
    }

    /// Records the 200 of the removal that has begun.
    pub fn end_removal(&mut self, below: usize, answered: Instant) {
        let scope = self.removing.take().expect("a removal has begun");
        self.findings.removals += 1;
        self.marks.insert(scope, Mark { below, answered });
    }

    /// Returns the scopes of all removals that were answered after this time, or ever.
    pub fn removals_since(&self, time: Option<Instant>) -> Vec<Scope> {
        let marks = self
            .marks
            .iter()
            .filter(|(_, mark)| Some(mark.answered) > time);
        marks.map(|(scope, _)| *scope).collect()
    }

    /// Returns true if a message is history that a full node may have evicted: a member of its room has it, and all others
    /// were told of a gap.
    fn may_be_evicted(&self, open: &Open) -> bool {
        let readers = open.message.to.readers();
        let lacking = readers.clone().enumerate();
        let mut lacking = lacking.filter(|(place, _)| open.missing & (1 << place) != 0);
        self.is_full
            && (open.missing.count_ones() as usize) < readers.len()
            && lacking.all(|(_, user)| self.gaps.get(&user).is_some_and(|told| *told > open.sent))
    }

    /// Returns true if all messages have their receipts, and have arrived or need not.
    pub fn is_balanced(&self) -> bool {
        let is_settled = |open: &Open| {
            let is_read = open.missing == 0 || open.may_be_removed || self.may_be_evicted(open);
            is_read && open.is_at_webhook && !open.lacks_row()
        };
        self.unanswered.is_empty() && self.open.values().all(is_settled)
    }

    /// Judges the messages that are [`OVERDUE`].
    pub fn close_overdue(&mut self, now: Instant) {
        while let Some(first) = self.open.first_entry()
            && first.get().sent + OVERDUE < now
        {
            let open = first.remove();
            self.close(&open);
        }
    }

    /// Judges all messages that are still open.
    pub fn close_all(&mut self) {
        while let Some((_, open)) = self.open.pop_first() {
            self.close(&open);
        }
    }

    fn close(&mut self, open: &Open) {
        let Open {
            message, missing, ..
        } = open;
        if self.unanswered.remove(&message.number) {
            return self
                .findings
                .rejected
                .add(format!("{message:?} has got no receipt"));
        }
        if !open.is_at_webhook {
            self.findings
                .not_at_webhook
                .add(format!("{message:?} has no event"));
        }
        if open.lacks_row() {
            self.findings
                .not_archived
                .add(format!("{message:?} has no row"));
        }
        if *missing == 0 {
            return;
        }
        if open.may_be_removed {
            self.findings.removed_unread += 1;
        } else if self.may_be_evicted(open) {
            self.findings.evicted += 1;
        } else {
            let example =
                format!("{message:?} was accepted, and the readers {missing:03b} lack it");
            self.findings.lost.add(example);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INBOX: Stream = Stream::Inbox(1);
    const SECOND: Duration = Duration::from_secs(1);

    fn accepted(ledger: &mut Ledger, to: Stream, now: Instant) -> Message {
        let message = ledger.send(7, to, now);
        ledger.accept(message.number);
        ledger.reach(message.number, Sink::Webhook, true);
        ledger.reach(message.number, Sink::Archive, true);
        message
    }

    fn since(not_before: Instant) -> Connection {
        Connection { not_before }
    }

    #[test]
    fn an_accepted_message_that_never_arrives_is_lost_also_in_a_fault() {
        let (mut ledger, now) = (Ledger::default(), Instant::now());
        ledger.begin_fault();
        let arrives = accepted(&mut ledger, INBOX, now);
        ledger.deliver(arrives, 1, since(now), now);
        assert!(ledger.is_balanced());
        accepted(&mut ledger, INBOX, now);
        ledger.close_overdue(now + SECOND);
        assert!(!ledger.is_balanced());
        ledger.close_overdue(now + 2 * OVERDUE);
        assert_eq!((ledger.findings.lost.count, ledger.open.len()), (1, 0));
    }

    #[test]
    fn a_removal_excuses_the_row_and_the_body_of_the_event_but_not_the_event() {
        for (is_removed, has_event, wrong) in [
            (false, true, [1, 1]),
            (true, true, [0, 0]),
            (true, false, [1, 0]),
        ] {
            let (mut ledger, now) = (Ledger::default(), Instant::now());
            let message = ledger.send(7, INBOX, now);
            ledger.accept(message.number);
            ledger.deliver(message, 1, since(now), now);
            if is_removed {
                ledger.begin_removal(Scope::SentBy(7));
            }
            if has_event {
                ledger.reach(message.number, Sink::Webhook, false);
            }
            assert_eq!(ledger.is_balanced(), wrong == [0, 0]);
            ledger.close_all();
            let findings = &ledger.findings;
            assert_eq!(
                [findings.not_at_webhook.count, findings.not_archived.count],
                wrong
            );
            assert_eq!((findings.lost.count, findings.removed_unread), (0, 0));
        }
    }

    #[test]
    fn a_gap_excuses_only_history_of_a_full_node() {
        for (is_full, has_arrived, is_told, lost) in [
            (true, true, true, 0),
            (false, true, true, 1),
            (true, false, true, 1),
            (true, true, false, 1),
        ] {
            let (mut ledger, now) = (Ledger::default(), Instant::now());
            ledger.is_full = is_full;
            let message = accepted(&mut ledger, Stream::Room(0), now);
            if has_arrived {
                ledger.deliver(message, 0, since(now), now);
            }
            for user in (0..NODES).filter(|_| is_told) {
                ledger.tell_gap(user, now + SECOND);
            }
            ledger.close_all();
            assert_eq!(ledger.findings.lost.count, lost);
        }
    }

    #[test]
    fn a_removed_message_must_not_arrive_or_be_stored_and_a_later_one_must_arrive() {
        for scope in [Scope::AllIn(INBOX), Scope::SentBy(7)] {
            let (mut ledger, now) = (Ledger::default(), Instant::now());
            let removed = accepted(&mut ledger, INBOX, now);
            accepted(&mut ledger, INBOX, now);
            let undecided = ledger.send(7, INBOX, now);
            let below = ledger.begin_removal(scope);
            ledger.accept(undecided.number);
            ledger.end_removal(below, now + SECOND);
            let later = now + 2 * SECOND;
            ledger.deliver(removed, 1, since(now), later);
            ledger.find_stored(undecided, later, "the history");
            assert_eq!(ledger.findings.returned.count, 0);
            ledger.deliver(removed, 1, since(later), later);
            ledger.deliver(removed, 1, since(now), later + IN_FLIGHT);
            ledger.find_stored(removed, later, "the history");
            assert_eq!(ledger.findings.returned.count, 3);
            accepted(&mut ledger, INBOX, later);
            ledger.close_all();
            assert_eq!(
                (ledger.findings.removed_unread, ledger.findings.lost.count),
                (2, 1)
            );
        }
    }

    #[test]
    fn a_rejection_is_excused_only_if_the_request_met_a_fault() {
        let (mut ledger, now) = (Ledger::default(), Instant::now());
        let before = ledger.send(0, INBOX, now);
        ledger.begin_fault();
        ledger.end_fault(now + 2 * SECOND);
        let after = ledger.send(0, INBOX, now + 3 * SECOND);
        ledger.fail(before.number, "unreachable");
        ledger.fail(after.number, "unreachable");
        let findings = &ledger.findings;
        assert_eq!(
            (findings.rejected_in_faults, findings.rejected.count),
            (1, 1)
        );
    }
}
