//! Tests for the test kit's delivery ledger: a checker is only useful if it can fail.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ringpost_testkit::ledger::{
    IN_FLIGHT, Ledger, Message, OVERDUE, ROOM_SIZE, Scope, Sink, Stream,
};
use ringpost_testkit::violations::{
    ARCHIVE, DUPLICATED, GAP, LOST, NO_RECEIPT, REJECTED, REORDERED, RESURRECTED, UNEXPECTED,
    WEBHOOK,
};

const SENDER: usize = 7;
const READER: usize = 1;
const INBOX: Stream = Stream::Inbox(READER);
const SECOND: Duration = Duration::from_secs(1);

fn accepted(ledger: &mut Ledger, to: Stream, now: Instant) -> Message {
    let message = ledger.send(SENDER, to, now);
    ledger.accept(message.number, now);
    message
}

/// Ends the run and returns the kinds of violations found.
fn verdict(mut ledger: Ledger) -> Vec<&'static str> {
    ledger.close_all();
    ledger.findings.violations.0.into_keys().collect()
}

/// Accepts three messages, delivers them in the given order, and returns the verdict.
fn verdict_after(mut ledger: Ledger, deliveries: &[usize]) -> Vec<&'static str> {
    let now = Instant::now();
    let messages = [(); 3].map(|()| accepted(&mut ledger, INBOX, now));
    for &index in deliveries {
        ledger.deliver(messages[index], READER, now, now);
    }
    verdict(ledger)
}

#[test]
fn detects_loss_duplication_and_reordering() {
    assert_eq!(verdict_after(Ledger::exactly_once(), &[0, 1, 2]), [""; 0]);
    assert_eq!(verdict_after(Ledger::exactly_once(), &[0, 2]), [LOST]);
    assert_eq!(
        verdict_after(Ledger::exactly_once(), &[0, 1, 1, 2]),
        [DUPLICATED]
    );
    assert_eq!(
        verdict_after(Ledger::exactly_once(), &[0, 2, 1]),
        [REORDERED]
    );
}

#[test]
fn the_default_ledger_allows_redelivery_but_not_loss() {
    assert_eq!(verdict_after(Ledger::default(), &[0, 1, 0, 1, 2]), [""; 0]);
    assert_eq!(verdict_after(Ledger::default(), &[0, 0, 2]), [LOST]);
}

#[test]
fn a_fault_does_not_excuse_an_overdue_message() {
    let mut ledger = Ledger::default();
    let now = Instant::now();
    ledger.begin_fault();
    let delivered = accepted(&mut ledger, INBOX, now);
    ledger.deliver(delivered, READER, now, now);
    assert!(ledger.is_balanced());
    accepted(&mut ledger, INBOX, now);
    ledger.close_overdue(now + SECOND);
    assert!(!ledger.is_balanced());
    ledger.close_overdue(now + 2 * OVERDUE);
    assert_eq!(ledger.findings.violations.count(LOST), 1);
    assert_eq!(ledger.entries().count(), 0);
}

#[test]
fn detects_a_missing_receipt() {
    let mut ledger = Ledger::default();
    ledger.send(SENDER, INBOX, Instant::now());
    assert!(!ledger.is_balanced());
    assert_eq!(verdict(ledger), [NO_RECEIPT]);
}

#[test]
fn a_failed_message_may_arrive_only_if_its_outcome_was_unknown() {
    for (is_definite, expected) in [(false, &[][..]), (true, &[UNEXPECTED])] {
        let mut ledger = Ledger::exactly_once();
        let now = Instant::now();
        ledger.begin_fault();
        let message = ledger.send(SENDER, INBOX, now);
        ledger.deliver(message, READER, now, now);
        ledger.fail(message.number, "failed", is_definite, now);
        assert_eq!(verdict(ledger), expected);
    }
}

#[test]
fn detects_misdelivery_and_gaps() {
    let mut ledger = Ledger::exactly_once();
    let now = Instant::now();
    let message = accepted(&mut ledger, INBOX, now);
    ledger.deliver(message, READER, now, now);
    let to = Stream::Inbox(READER + 1);
    ledger.deliver(Message { to, ..message }, READER + 1, now, now);
    ledger.announce_gap(READER, now);
    assert_eq!(verdict(ledger), [UNEXPECTED, GAP]);
}

#[test]
fn a_rejection_is_excused_only_if_the_request_overlapped_a_fault() {
    let mut ledger = Ledger::default();
    let now = Instant::now();
    let before = ledger.send(SENDER, INBOX, now);
    ledger.begin_fault();
    ledger.end_fault(now + SECOND);
    let after = ledger.send(SENDER, INBOX, now + 2 * SECOND);
    for message in [before, after] {
        ledger.fail(message.number, "unreachable", true, now + 3 * SECOND);
    }
    assert_eq!(ledger.findings.rejected_in_faults, 1);
    assert_eq!(ledger.findings.violations.count(REJECTED), 1);
}

#[test]
fn stored_history_must_include_earlier_messages_unless_their_loss_was_accepted() {
    let mut ledger = Ledger::default();
    let now = Instant::now();
    let earlier = accepted(&mut ledger, INBOX, now);
    accepted(&mut ledger, INBOX, now + SECOND);
    ledger.check_stored(INBOX, &BTreeSet::from([earlier.number]), now, "n1");
    assert!(ledger.findings.violations.is_empty());
    ledger.check_stored(INBOX, &BTreeSet::new(), now, "n1");
    assert_eq!(ledger.findings.violations.count(LOST), 1);
    ledger.accept_loss(INBOX);
    ledger.check_stored(INBOX, &BTreeSet::new(), now, "n1");
    assert_eq!(ledger.findings.violations.count(LOST), 1);
}

#[test]
fn a_gap_excuses_only_evicted_room_history() {
    for (has_evicted, has_arrived, is_announced, expected) in [
        (true, true, true, &[][..]),
        (false, true, true, &[LOST]),
        (true, false, true, &[LOST]),
        (true, true, false, &[LOST]),
    ] {
        let mut ledger = Ledger::default();
        let now = Instant::now();
        ledger.has_evicted = has_evicted;
        let message = accepted(&mut ledger, Stream::Room(0), now);
        if has_arrived {
            ledger.deliver(message, 0, now, now);
        }
        if is_announced {
            (0..ROOM_SIZE).for_each(|user| ledger.announce_gap(user, now + SECOND));
        }
        assert_eq!(verdict(ledger), expected);
    }
}

#[test]
fn an_erasure_excuses_the_row_and_the_event_body_but_not_the_event() {
    for (is_erased, has_event, expected) in [
        (false, true, &[WEBHOOK, ARCHIVE][..]),
        (true, true, &[]),
        (true, false, &[WEBHOOK]),
    ] {
        let mut ledger = Ledger::with_feed();
        let now = Instant::now();
        let message = accepted(&mut ledger, INBOX, now);
        ledger.deliver(message, READER, now, now);
        if is_erased {
            ledger.begin_erasure(Scope::SentBy(SENDER));
        }
        if has_event {
            ledger.deliver_to_sink(message.number, Sink::Webhook, false);
        }
        assert_eq!(ledger.is_balanced(), expected.is_empty());
        assert_eq!(verdict(ledger), expected);
    }
}

#[test]
fn an_erased_message_must_not_reappear_and_a_later_one_must_arrive() {
    for scope in [Scope::AllIn(INBOX), Scope::SentBy(SENDER)] {
        let mut ledger = Ledger::default();
        let now = Instant::now();
        let erased = accepted(&mut ledger, INBOX, now);
        accepted(&mut ledger, INBOX, now);
        let concurrent = ledger.send(SENDER, INBOX, now);
        let below = ledger.begin_erasure(scope);
        ledger.accept(concurrent.number, now);
        ledger.end_erasure(below, now + SECOND);

        let later = now + 2 * SECOND;
        ledger.deliver(erased, READER, now, later);
        ledger.check_erased(concurrent, later, "the history");
        assert!(ledger.findings.violations.is_empty());

        ledger.deliver(erased, READER, later, later);
        ledger.deliver(erased, READER, now, later + IN_FLIGHT);
        ledger.check_erased(erased, later, "the history");
        assert_eq!(ledger.findings.violations.count(RESURRECTED), 3);

        accepted(&mut ledger, INBOX, later);
        ledger.close_all();
        assert_eq!(ledger.findings.erased_unread, 2);
        assert_eq!(ledger.findings.violations.count(LOST), 1);
    }
}
