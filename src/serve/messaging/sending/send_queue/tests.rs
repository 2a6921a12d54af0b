//! Tests for send queue ordering, retries and outcomes.

mod open_messages;

use std::time::Instant;

use ringpost_common::id::{SessionId, UserId};

use super::*;

impl SenderHandle for char {
    fn session(&self) -> Option<Self> {
        Some(*self)
    }

    fn count_failed_parts(&self, _: usize, _: usize) {}
}

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn inbox(name: &str) -> StreamKey {
    StreamKey::Inbox(user(name))
}

fn message(id: &str) -> Message {
    Message::new(&user("a"), id, "1", 0, false)
}

fn at(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

type Attempt = (Append, AttemptId);

fn push(send_queues: &mut SendQueues<char>, id: &str) -> Option<Attempt> {
    push_until(send_queues, id, at(1000))
}

/// Queues a message. Returns its attempt if it is sent immediately.
fn push_until(send_queues: &mut SendQueues<char>, id: &str, deadline: Duration) -> Option<Attempt> {
    push_from(send_queues, id, 's', deadline)
}

fn push_from(
    send_queues: &mut SendQueues<char>,
    id: &str,
    sender: char,
    deadline: Duration,
) -> Option<Attempt> {
    let send_queue = (inbox("b"), Source::Session(SessionId(1)));
    send_queues.push(
        send_queue,
        [(sender, message(id))],
        SendCondition::Always,
        None,
        deadline,
    );
    send_queues.next_attempt()
}

/// Returns all attempts that are ready to send.
fn sent(send_queues: &mut SendQueues<char>) -> Vec<Attempt> {
    std::iter::from_fn(|| send_queues.next_attempt()).collect()
}

/// Runs a tick and returns the resulting attempts.
fn retried(
    send_queues: &mut SendQueues<char>,
    now: Duration,
    owners_changed: bool,
) -> Vec<Attempt> {
    assert!(expired(send_queues, now, owners_changed).is_empty());
    sent(send_queues)
}

/// Runs a tick and returns the IDs and outcomes of the expired messages.
fn expired(
    send_queues: &mut SendQueues<char>,
    now: Duration,
    owners_changed: bool,
) -> Vec<(String, Outcome)> {
    let expired = send_queues.tick(now, owners_changed, |_| false).into_iter();
    let expired = expired.map(|(_, item, outcome)| (item.message.id().to_owned(), outcome));
    expired.collect()
}

/// Completes an attempt with the same outcome for every message. Returns the ID of the last message
/// that was settled.
fn complete(
    send_queues: &mut SendQueues<char>,
    now: Duration,
    attempt: &Attempt,
    outcome: Outcome,
) -> Option<String> {
    let settled = settled(send_queues, now, &attempt.1, outcome, &ReplyBody::None);
    settled.into_iter().last().map(|(id, _)| id)
}

/// Applies a response, and returns the IDs and outcomes of the messages that were settled.
fn settled(
    send_queues: &mut SendQueues<char>,
    now: Duration,
    attempt_id: &AttemptId,
    overall: Outcome,
    body: &ReplyBody,
) -> Vec<(String, Outcome)> {
    let mut settled = Vec::new();
    send_queues.handle_response(now, attempt_id, overall, body, |item, outcome| {
        settled.push((item.message.id().to_owned(), outcome));
    });
    settled
}

fn ids(attempts: &[Attempt]) -> Vec<&str> {
    let messages = attempts.iter().flat_map(|(append, _)| &append.messages);
    messages.map(Message::id).collect()
}

#[test]
fn batches_messages_that_are_queued_together() {
    let mut send_queues = SendQueues::default();
    let send_queue = || (inbox("b"), Source::Session(SessionId(1)));
    let mut push = |ids: [&str; 4]| {
        let messages = ids.map(|id| ('s', message(id)));
        send_queues.push(
            send_queue(),
            messages,
            SendCondition::Always,
            None,
            at(1000),
        );
        sent(&mut send_queues)
    };
    let all = push(["1", "2", "3", "4"]);
    assert_eq!((all.len(), ids(&all)), (1, vec!["1", "2", "3", "4"]));
    let next = push(["5", "6", "7", "8"]);
    assert_eq!(next[0].0.previous, Some(message("4").key(&inbox("b"))));
    // Each message gets its own outcome.
    let outcomes = vec![
        Outcome::Done,
        Outcome::InboxFull,
        Outcome::Busy,
        Outcome::Repeated,
    ];
    let body = ReplyBody::Appended {
        replicas: 2,
        positions: Vec::new(),
        outcomes: outcomes.clone(),
    };
    let outcomes_by_id = settled(&mut send_queues, at(1), &all[0].1, Outcome::Done, &body);
    let expected = [("1", outcomes[0]), ("2", outcomes[1]), ("4", outcomes[3])];
    assert_eq!(
        outcomes_by_id,
        expected.map(|(id, outcome)| (id.to_owned(), outcome))
    );
    // A retry contains only consecutive messages, because it is identified by a range of sequence
    // numbers.
    complete(&mut send_queues, at(1), &next[0], Outcome::OutOfOrder);
    let retry = retried(&mut send_queues, at(60), false);
    assert_eq!(ids(&retry), ["3"]);
    complete(&mut send_queues, at(60), &retry[0], Outcome::Done);
    let rest = sent(&mut send_queues);
    assert_eq!((rest.len(), ids(&rest)), (1, vec!["5", "6", "7", "8"]));
}

#[test]
fn late_acceptance_splits_the_retry_into_two_attempts() {
    let mut send_queues = SendQueues::default();
    let attempts = ["1", "2", "3", "4"].map(|id| push(&mut send_queues, id).unwrap());
    complete(&mut send_queues, at(1), &attempts[0], Outcome::Busy);
    let retry = retried(&mut send_queues, at(60), false);
    complete(&mut send_queues, at(61), &attempts[2], Outcome::Done);
    complete(&mut send_queues, at(62), &retry[0], Outcome::Done);
    let rest = sent(&mut send_queues);
    assert_eq!((rest.len(), ids(&rest)), (2, vec!["2", "4"]));
    let last = complete(&mut send_queues, at(63), &rest[1], Outcome::Done);
    assert_eq!(last.as_deref(), Some("4"));
}

#[test]
fn immediately_resends_messages_behind_a_rejected_one() {
    let mut send_queues = SendQueues::default();
    let send_queue = (inbox("b"), Source::Session(SessionId(1)));
    let messages = ["1", "2", "3", "4"].map(|id| ('s', message(id)));
    send_queues.push(send_queue, messages, SendCondition::Always, None, at(1000));
    let all = sent(&mut send_queues);
    let body = ReplyBody::Appended {
        replicas: 2,
        positions: Vec::new(),
        outcomes: vec![
            Outcome::InboxFull,
            Outcome::OutOfOrder,
            Outcome::Repeated,
            Outcome::OutOfOrder,
        ],
    };
    let outcomes_by_id = settled(&mut send_queues, at(1), &all[0].1, Outcome::Done, &body);
    assert_eq!(outcomes_by_id.len(), 2);
    let retry = sent(&mut send_queues);
    assert_eq!(ids(&retry), ["2", "4"]);
    assert_eq!(retry[0].0.previous, None);
    assert_eq!(retry[1].0.previous, Some(message("2").key(&inbox("b"))));
}

#[test]
fn sends_large_messages_separately() {
    let mut send_queues = SendQueues::default();
    let large = |id| {
        let body = "1".repeat(ATTEMPT_BYTES);
        ('s', Message::new(&user("a"), id, &body, 0, false))
    };
    let send_queue = (inbox("b"), Source::Session(SessionId(1)));
    send_queues.push(
        send_queue,
        ["1", "2"].map(large),
        SendCondition::Always,
        None,
        at(1000),
    );
    let sent = sent(&mut send_queues);
    assert_eq!((sent.len(), ids(&sent)), (2, vec!["1", "2"]));
}

#[test]
fn references_the_previous_message_while_it_is_pending() {
    let mut send_queues = SendQueues::default();
    let first = push(&mut send_queues, "1").unwrap();
    assert_eq!(first.0.previous, None);
    let second = push(&mut send_queues, "2").unwrap();
    assert_eq!(second.0.previous, Some(message("1").key(&inbox("b"))));
    for (attempt, id) in [(first, "1"), (second, "2")] {
        let settled = complete(&mut send_queues, at(1), &attempt, Outcome::Done);
        assert_eq!(settled.as_deref(), Some(id));
    }
    assert_eq!(send_queues.len(), 0);
    assert_eq!(push(&mut send_queues, "3").unwrap().0.previous, None);
}

#[test]
fn tracks_the_sender_of_each_message() {
    let mut send_queues = SendQueues::default();
    let mut push = |id, sender| push_from(&mut send_queues, id, sender, at(1000)).unwrap().1;
    // The second message is a duplicate of the first.
    let attempt_ids = [push("1", 's'), push("1", 't'), push("2", 'u')];
    let senders = attempt_ids.map(|attempt_id| {
        let mut sender = None;
        send_queues.handle_response(
            at(1),
            &attempt_id,
            Outcome::Done,
            &ReplyBody::None,
            |item, _| {
                sender = Some(item.sender);
            },
        );
        sender.unwrap()
    });
    assert_eq!(senders, ['s', 't', 'u']);
    assert_eq!(send_queues.len(), 0);
}

#[test]
fn retries_the_first_message_before_the_rest() {
    let mut send_queues = SendQueues::default();
    let first = push(&mut send_queues, "1").unwrap();
    let second = push(&mut send_queues, "2").unwrap();
    assert_eq!(
        complete(&mut send_queues, at(1), &first, Outcome::NotOwner),
        None
    );
    assert_eq!(
        push(&mut send_queues, "3"),
        None,
        "the message waits behind the others"
    );
    assert_eq!(retried(&mut send_queues, at(2), false), []);
    let retry = retried(&mut send_queues, at(60), false);
    assert_eq!(ids(&retry), ["1"]);
    assert_eq!(
        push(&mut send_queues, "4"),
        None,
        "the first message has no outcome"
    );
    // The outcome of an earlier attempt is ignored unless the message was accepted.
    assert_eq!(
        complete(&mut send_queues, at(1), &second, Outcome::InboxFull),
        None
    );
    assert_eq!(retried(&mut send_queues, at(999), false), []);
    // No earlier attempt is still in flight, so the rejection is final.
    let full = complete(&mut send_queues, at(61), &retry[0], Outcome::InboxFull);
    assert_eq!(full.as_deref(), Some("1"));
    let others = sent(&mut send_queues);
    assert_eq!(ids(&others), ["2", "3", "4"]);
    assert_eq!((others.len(), &others[0].0.previous), (1, &None));
    assert_eq!(sent(&mut send_queues), []);
    let next = push(&mut send_queues, "5").unwrap();
    assert_eq!(next.0.previous, Some(message("4").key(&inbox("b"))));
}

#[test]
fn settles_a_message_accepted_in_an_earlier_attempt() {
    let mut send_queues = SendQueues::default();
    let first = push(&mut send_queues, "1").unwrap();
    let second = push(&mut send_queues, "2").unwrap();
    assert_eq!(
        complete(&mut send_queues, at(1), &first, Outcome::Busy),
        None
    );
    let retry = retried(&mut send_queues, at(60), false);
    let late = complete(&mut send_queues, at(61), &second, Outcome::Done);
    assert_eq!(late.as_deref(), Some("2"));
    assert_eq!(sent(&mut send_queues), []);
    let done = complete(&mut send_queues, at(62), &retry[0], Outcome::Done);
    assert_eq!((done.as_deref(), send_queues.len()), (Some("1"), 0));
}

#[test]
fn sends_one_message_at_a_time_to_a_busy_owner() {
    let mut send_queues = SendQueues::default();
    let mut in_flight: Vec<Attempt> = (0..100)
        .map(|n| push_until(&mut send_queues, &n.to_string(), at(15_000)).unwrap())
        .collect();
    let mut count = in_flight.len();
    for ms in (0..5000).step_by(50) {
        for attempt in std::mem::take(&mut in_flight) {
            complete(&mut send_queues, at(ms), &attempt, Outcome::Busy);
        }
        in_flight = retried(&mut send_queues, at(ms + 50), false);
        count += in_flight.len();
    }
    assert!(
        (110..130).contains(&count),
        "100 messages were sent {count} times"
    );
    // A view change triggers a retry and resets the backoff.
    in_flight.extend(retried(&mut send_queues, at(5001), true));
    assert_eq!(ids(&in_flight), ["0"]);
    complete(&mut send_queues, at(5002), &in_flight[0], Outcome::Busy);
    let retry = retried(&mut send_queues, at(5052), false);
    assert_eq!(ids(&retry), ["0"]);
    complete(&mut send_queues, at(5060), &retry[0], Outcome::Done);
    assert_eq!(ids(&sent(&mut send_queues)).len(), 99);
}

#[test]
fn an_expired_message_does_not_block_the_next_one() {
    let mut send_queues = SendQueues::default();
    let first = push_until(&mut send_queues, "1", at(1000)).unwrap();
    complete(&mut send_queues, at(900), &first, Outcome::Busy);
    assert_eq!(push_until(&mut send_queues, "2", at(1900)), None);
    assert_eq!(ids(&retried(&mut send_queues, at(950), false)), ["1"]);
    assert_eq!(expired(&mut send_queues, at(1000), false).len(), 1);
    assert_eq!(ids(&sent(&mut send_queues)), ["2"]);
}

#[test]
fn a_rejection_is_not_final_while_another_attempt_is_in_flight() {
    let mut send_queues = SendQueues::default();
    push(&mut send_queues, "1").unwrap();
    let second = push(&mut send_queues, "2").unwrap();
    complete(&mut send_queues, at(1), &second, Outcome::Busy);
    let retry = retried(&mut send_queues, at(1), true);
    let full = complete(&mut send_queues, at(1), &retry[0], Outcome::InboxFull);
    assert_eq!(full, None, "the first attempt may still be accepted");
}

#[test]
fn a_rejection_is_not_final_if_the_message_may_be_stored() {
    let mut send_queues = SendQueues::default();
    let first = push(&mut send_queues, "1").unwrap();
    assert!(complete(&mut send_queues, at(1), &first, Outcome::InboxFull).is_some());
    let second = push(&mut send_queues, "2").unwrap();
    assert_eq!(
        complete(&mut send_queues, at(1), &second, Outcome::Unknown),
        None
    );
    let retry = retried(&mut send_queues, at(1), true);
    assert_eq!(
        complete(&mut send_queues, at(1), &retry[0], Outcome::InboxFull),
        None
    );
    let expected = [("2".to_owned(), Outcome::Unknown)];
    assert_eq!(expired(&mut send_queues, at(1000), false), expected);
    assert_eq!(send_queues.len(), 0);
}

#[test]
fn an_unstored_message_expires_as_unreachable() {
    let mut send_queues = SendQueues::default();
    let first = push(&mut send_queues, "1").unwrap();
    complete(&mut send_queues, at(1), &first, Outcome::Busy);
    push(&mut send_queues, "2");
    let expected = ["1", "2"].map(|id| (id.to_owned(), Outcome::Unreachable));
    assert_eq!(expired(&mut send_queues, at(1000), false), expected);
}

#[test]
fn drops_the_queue_when_its_session_ends() {
    let mut send_queues = SendQueues::default();
    push(&mut send_queues, "1");
    assert!(send_queues.tick(at(1), true, |_| true).is_empty());
    assert_eq!((send_queues.len(), sent(&mut send_queues).len()), (0, 0));
}

#[test]
fn holds_new_messages_during_backoff() {
    let mut send_queues = SendQueues::default();
    let attempts = ["1", "2", "3"].map(|id| push(&mut send_queues, id).unwrap());
    for attempt in &attempts {
        complete(&mut send_queues, at(1), attempt, Outcome::Busy);
    }
    let first = retried(&mut send_queues, at(60), false).remove(0);
    complete(&mut send_queues, at(61), &first, Outcome::Done);
    let second = send_queues.next_attempt().unwrap();
    assert_eq!(ids(std::slice::from_ref(&second)), ["2", "3"]);
    complete(&mut send_queues, at(61), &second, Outcome::Busy);
    assert_eq!(sent(&mut send_queues), []);
    assert_eq!(
        push(&mut send_queues, "4"),
        None,
        "the queue is backing off"
    );
    assert_eq!(retried(&mut send_queues, at(62), false), []);
    assert_eq!(ids(&retried(&mut send_queues, at(120), false)), ["2"]);
}

#[test]
fn a_response_to_an_expired_message_does_not_settle_its_retry() {
    let mut send_queues = SendQueues::default();
    let first = push(&mut send_queues, "1").unwrap();
    assert_eq!(expired(&mut send_queues, at(1000), false).len(), 1);
    let second = push(&mut send_queues, "1").unwrap();
    assert_eq!(
        complete(&mut send_queues, at(1), &first, Outcome::InboxFull),
        None
    );
    assert!(complete(&mut send_queues, at(1), &second, Outcome::InboxFull).is_some());
}

#[test]
fn response_handling_scales_linearly_with_queue_length() {
    let busy = |count: u32| {
        let mut send_queues = SendQueues::default();
        let attempts: Vec<_> = (0..count)
            .map(|n| push(&mut send_queues, &n.to_string()).unwrap())
            .collect();
        let started_at = Instant::now();
        for (_, attempt_id) in &attempts {
            send_queues.handle_response(
                at(1),
                attempt_id,
                Outcome::Busy,
                &ReplyBody::None,
                |_, _| (),
            );
        }
        started_at.elapsed()
    };
    // Both cases process the same number of messages, so they are equally exposed to preemption.
    // Use the best of several runs.
    let best = |queues: u32| {
        let all = || (0..queues).map(|_| busy(40_000 / queues)).sum::<Duration>();
        (0..5).map(|_| all()).min().unwrap()
    };
    let short = best(20);
    let long = best(1);
    // With a linear search per message, the long queue would take 20 times as long as the short
    // ones.
    assert!(long < 10 * short, "{long:?} after {short:?}");
}

/// Queues a run whose messages fill more than one attempt, followed by an unrelated message.
fn long_run() -> (SendQueues<char>, Attempt) {
    let mut send_queues = SendQueues::default();
    let queue = (inbox("b"), Source::Session(SessionId(1)));
    let run = (0..1000).map(|number| ('s', message(&number.to_string())));
    send_queues.push(queue.clone(), run, SendCondition::Always, None, at(1000));
    send_queues.join_run(&queue, 1000);
    let first = push(&mut send_queues, "other").unwrap();
    assert!(sent(&mut send_queues).is_empty(), "one attempt at a time");
    (send_queues, first)
}

/// Rejects the second message of an attempt, and gives each later one the outcome `later`.
fn reject_second(
    send_queues: &mut SendQueues<char>,
    attempt: &Attempt,
    rejection: Outcome,
    later: Outcome,
) -> Vec<Outcome> {
    let mut outcomes = vec![Outcome::Done, rejection];
    outcomes.resize(attempt.0.messages.len(), later);
    let body = ReplyBody::Appended {
        replicas: 2,
        outcomes,
        positions: Vec::new(),
    };
    let settled = settled(send_queues, at(0), &attempt.1, Outcome::Done, &body);
    settled.into_iter().map(|(_, outcome)| outcome).collect()
}

#[test]
fn a_retryable_failure_fails_the_rest_of_its_run_and_nothing_else() {
    for rejection in [Outcome::InboxFull, Outcome::RateLimited] {
        let (mut send_queues, first) = long_run();
        let outcomes = reject_second(&mut send_queues, &first, rejection, Outcome::OutOfOrder);
        assert_eq!(outcomes[0], Outcome::Done);
        assert_eq!(outcomes[1..], [rejection; 999]);
        assert_eq!(ids(&sent(&mut send_queues)), ["other"]);
    }
}

#[test]
fn a_run_continues_after_a_permanent_rejection_in_a_few_attempts() {
    let (mut send_queues, first) = long_run();
    let outcomes = reject_second(&mut send_queues, &first, Outcome::NotFound, Outcome::Done);
    assert_eq!(outcomes.len(), first.0.messages.len());
    let mut attempts = 1;
    while let Some(attempt) = send_queues.next_attempt() {
        complete(&mut send_queues, at(0), &attempt, Outcome::Done);
        attempts += 1;
    }
    assert!(send_queues.is_empty() && attempts <= 10, "{attempts}");
}

#[test]
fn the_rest_of_a_run_is_unknown_only_if_it_may_have_been_stored() {
    let (mut send_queues, first) = long_run();
    complete(&mut send_queues, at(0), &first, Outcome::Unknown);
    let [retry] = &retried(&mut send_queues, at(100), false)[..] else {
        panic!("expected one attempt");
    };
    let none = &ReplyBody::None;
    let settled = settled(&mut send_queues, at(100), &retry.1, Outcome::NotFound, none);
    let outcomes: Vec<_> = settled.into_iter().map(|(_, outcome)| outcome).collect();
    let mut expected = vec![Outcome::Unknown; first.0.messages.len()];
    expected.resize(1000, Outcome::Unreachable);
    assert_eq!(outcomes, expected);
}
