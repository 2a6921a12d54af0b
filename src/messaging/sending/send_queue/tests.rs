//! Send queues, and the outcomes of their messages.

mod texts;

use std::time::Instant;

use ringpost_base::id::{SessionId, UserId};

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

type Attempt = (Append, Ticket);

fn push(send_queues: &mut SendQueues<char>, id: &str) -> Option<Attempt> {
    push_until(send_queues, id, at(1000))
}

/// Queues a message, and returns it if it is sent at once.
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

/// Returns everything that is sent now.
fn sent(send_queues: &mut SendQueues<char>) -> Vec<Attempt> {
    std::iter::from_fn(|| send_queues.next_attempt()).collect()
}

/// Returns everything that is sent after a tick.
fn retried(send_queues: &mut SendQueues<char>, now: Duration, news: bool) -> Vec<Attempt> {
    assert!(expired(send_queues, now, news).is_empty());
    sent(send_queues)
}

/// Returns the expired messages with their outcomes.
fn expired(
    send_queues: &mut SendQueues<char>,
    now: Duration,
    news: bool,
) -> Vec<(String, Outcome)> {
    let expired = send_queues.tick(now, news, |_| false).into_iter();
    let expired = expired.map(|(_, item, outcome)| (item.message.id().to_owned(), outcome));
    expired.collect()
}

/// Handles an outcome for all messages of an attempt. Returns the id of the last one for which it is final.
fn ends(
    send_queues: &mut SendQueues<char>,
    now: Duration,
    attempt: &Attempt,
    outcome: Outcome,
) -> Option<String> {
    let settled = settled(send_queues, now, &attempt.1, (outcome, &Answer::None));
    settled.into_iter().last().map(|(id, _)| id)
}

/// Handles an answer. Returns the ids of messages whose outcomes are final, with the outcomes.
fn settled(
    send_queues: &mut SendQueues<char>,
    now: Duration,
    ticket: &Ticket,
    answer: (Outcome, &Answer),
) -> Vec<(String, Outcome)> {
    let mut settled = Vec::new();
    send_queues.outcome(now, ticket, answer, |item, outcome| {
        settled.push((item.message.id().to_owned(), outcome));
    });
    settled
}

fn ids(attempts: &[Attempt]) -> Vec<&str> {
    let messages = attempts.iter().flat_map(|(append, _)| &append.messages);
    messages.map(Message::id).collect()
}

#[test]
fn messages_that_are_queued_together_travel_together() {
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
    // Each message has an outcome of its own.
    let outcomes = vec![
        Outcome::Done,
        Outcome::InboxFull,
        Outcome::Busy,
        Outcome::Repeated,
    ];
    let answer = Answer::Appended {
        copies: 2,
        positions: Vec::new(),
        outcomes: outcomes.clone(),
    };
    let told = settled(&mut send_queues, at(1), &all[0].1, (Outcome::Done, &answer));
    let expected = [("1", outcomes[0]), ("2", outcomes[1]), ("4", outcomes[3])];
    assert_eq!(told, expected.map(|(id, outcome)| (id.to_owned(), outcome)));
    // Another attempt has only consecutive messages, because their numbers identify them.
    ends(&mut send_queues, at(1), &next[0], Outcome::OutOfOrder);
    let again = retried(&mut send_queues, at(60), false);
    assert_eq!(ids(&again), ["3"]);
    ends(&mut send_queues, at(60), &again[0], Outcome::Done);
    let rest = sent(&mut send_queues);
    assert_eq!((rest.len(), ids(&rest)), (1, vec!["5", "6", "7", "8"]));
}

#[test]
fn a_message_that_was_accepted_late_leaves_a_gap_between_two_attempts() {
    let mut send_queues = SendQueues::default();
    let attempts = ["1", "2", "3", "4"].map(|id| push(&mut send_queues, id).unwrap());
    ends(&mut send_queues, at(1), &attempts[0], Outcome::Busy);
    let again = retried(&mut send_queues, at(60), false);
    ends(&mut send_queues, at(61), &attempts[2], Outcome::Done);
    ends(&mut send_queues, at(62), &again[0], Outcome::Done);
    let rest = sent(&mut send_queues);
    assert_eq!((rest.len(), ids(&rest)), (2, vec!["2", "4"]));
    let last = ends(&mut send_queues, at(63), &rest[1], Outcome::Done);
    assert_eq!(last.as_deref(), Some("4"));
}

#[test]
fn a_message_behind_a_rejected_one_is_sent_again_at_once() {
    let mut send_queues = SendQueues::default();
    let send_queue = (inbox("b"), Source::Session(SessionId(1)));
    let messages = ["1", "2", "3", "4"].map(|id| ('s', message(id)));
    send_queues.push(send_queue, messages, SendCondition::Always, None, at(1000));
    let all = sent(&mut send_queues);
    let answer = Answer::Appended {
        copies: 2,
        positions: Vec::new(),
        outcomes: vec![
            Outcome::InboxFull,
            Outcome::OutOfOrder,
            Outcome::Repeated,
            Outcome::OutOfOrder,
        ],
    };
    let told = settled(&mut send_queues, at(1), &all[0].1, (Outcome::Done, &answer));
    assert_eq!(told.len(), 2);
    let again = sent(&mut send_queues);
    assert_eq!(ids(&again), ["2", "4"]);
    assert_eq!(again[0].0.previous, None);
    assert_eq!(again[1].0.previous, Some(message("2").key(&inbox("b"))));
}

#[test]
fn a_large_message_travels_alone() {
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
fn a_message_names_the_previous_one_while_that_has_no_outcome() {
    let mut send_queues = SendQueues::default();
    let first = push(&mut send_queues, "1").unwrap();
    assert_eq!(first.0.previous, None);
    let second = push(&mut send_queues, "2").unwrap();
    assert_eq!(second.0.previous, Some(message("1").key(&inbox("b"))));
    for (attempt, id) in [(first, "1"), (second, "2")] {
        let settled = ends(&mut send_queues, at(1), &attempt, Outcome::Done);
        assert_eq!(settled.as_deref(), Some(id));
    }
    assert_eq!(send_queues.len(), 0);
    assert_eq!(push(&mut send_queues, "3").unwrap().0.previous, None);
}

#[test]
fn every_message_of_a_send_queue_has_its_own_sender() {
    let mut send_queues = SendQueues::default();
    let mut push = |id, sender| push_from(&mut send_queues, id, sender, at(1000)).unwrap().1;
    // The second message repeats the first.
    let tickets = [push("1", 's'), push("1", 't'), push("2", 'u')];
    let senders = tickets.map(|ticket| {
        let (mut sender, done) = (None, (Outcome::Done, &Answer::None));
        send_queues.outcome(at(1), &ticket, done, |item, _| sender = Some(item.sender));
        sender.unwrap()
    });
    assert_eq!(senders, ['s', 't', 'u']);
    assert_eq!(send_queues.len(), 0);
}

#[test]
fn after_a_rejection_the_first_message_is_retried_before_the_others() {
    let mut send_queues = SendQueues::default();
    let first = push(&mut send_queues, "1").unwrap();
    let second = push(&mut send_queues, "2").unwrap();
    assert_eq!(
        ends(&mut send_queues, at(1), &first, Outcome::NotOwner),
        None
    );
    assert_eq!(
        push(&mut send_queues, "3"),
        None,
        "the message waits behind the others"
    );
    assert_eq!(retried(&mut send_queues, at(2), false), []);
    let again = retried(&mut send_queues, at(60), false);
    assert_eq!(ids(&again), ["1"]);
    assert_eq!(
        push(&mut send_queues, "4"),
        None,
        "the first message has no outcome"
    );
    // The outcome of an older attempt counts only if the message was accepted.
    assert_eq!(
        ends(&mut send_queues, at(1), &second, Outcome::InboxFull),
        None
    );
    assert_eq!(retried(&mut send_queues, at(999), false), []);
    // All older attempts have their answers.
    let full = ends(&mut send_queues, at(61), &again[0], Outcome::InboxFull);
    assert_eq!(full.as_deref(), Some("1"));
    let others = sent(&mut send_queues);
    assert_eq!(ids(&others), ["2", "3", "4"]);
    assert_eq!((others.len(), &others[0].0.previous), (1, &None));
    assert_eq!(sent(&mut send_queues), []);
    let next = push(&mut send_queues, "5").unwrap();
    assert_eq!(next.0.previous, Some(message("4").key(&inbox("b"))));
}

#[test]
fn a_message_accepted_in_an_older_attempt_is_settled() {
    let mut send_queues = SendQueues::default();
    let first = push(&mut send_queues, "1").unwrap();
    let second = push(&mut send_queues, "2").unwrap();
    assert_eq!(ends(&mut send_queues, at(1), &first, Outcome::Busy), None);
    let again = retried(&mut send_queues, at(60), false);
    let late = ends(&mut send_queues, at(61), &second, Outcome::Done);
    assert_eq!(late.as_deref(), Some("2"));
    assert_eq!(sent(&mut send_queues), []);
    let done = ends(&mut send_queues, at(62), &again[0], Outcome::Done);
    assert_eq!((done.as_deref(), send_queues.len()), (Some("1"), 0));
}

#[test]
fn a_busy_owner_gets_one_message_of_a_send_queue_at_a_time() {
    let mut send_queues = SendQueues::default();
    let mut under_way: Vec<Attempt> = (0..100)
        .map(|n| push_until(&mut send_queues, &n.to_string(), at(15_000)).unwrap())
        .collect();
    let mut count = under_way.len();
    for ms in (0..5000).step_by(50) {
        for attempt in std::mem::take(&mut under_way) {
            ends(&mut send_queues, at(ms), &attempt, Outcome::Busy);
        }
        under_way = retried(&mut send_queues, at(ms + 50), false);
        count += under_way.len();
    }
    assert!(
        (110..130).contains(&count),
        "100 messages were sent {count} times"
    );
    // A new view ends the wait. The next wait is short again.
    under_way.extend(retried(&mut send_queues, at(5001), true));
    assert_eq!(ids(&under_way), ["0"]);
    ends(&mut send_queues, at(5002), &under_way[0], Outcome::Busy);
    let again = retried(&mut send_queues, at(5052), false);
    assert_eq!(ids(&again), ["0"]);
    ends(&mut send_queues, at(5060), &again[0], Outcome::Done);
    assert_eq!(ids(&sent(&mut send_queues)).len(), 99);
}

#[test]
fn an_expired_message_does_not_block_the_next_one() {
    let mut send_queues = SendQueues::default();
    let first = push_until(&mut send_queues, "1", at(1000)).unwrap();
    ends(&mut send_queues, at(900), &first, Outcome::Busy);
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
    ends(&mut send_queues, at(1), &second, Outcome::Busy);
    let again = retried(&mut send_queues, at(1), true);
    let full = ends(&mut send_queues, at(1), &again[0], Outcome::InboxFull);
    assert_eq!(full, None, "the first attempt may still be accepted");
}

#[test]
fn a_rejection_is_final_only_if_no_owner_can_have_the_message() {
    let mut send_queues = SendQueues::default();
    let first = push(&mut send_queues, "1").unwrap();
    assert!(ends(&mut send_queues, at(1), &first, Outcome::InboxFull).is_some());
    let second = push(&mut send_queues, "2").unwrap();
    assert_eq!(
        ends(&mut send_queues, at(1), &second, Outcome::Unknown),
        None
    );
    let again = retried(&mut send_queues, at(1), true);
    assert_eq!(
        ends(&mut send_queues, at(1), &again[0], Outcome::InboxFull),
        None
    );
    let given_up = [("2".to_owned(), Outcome::Unknown)];
    assert_eq!(expired(&mut send_queues, at(1000), false), given_up);
    assert_eq!(send_queues.len(), 0);
}

#[test]
fn a_message_that_no_owner_can_have_is_unreachable_at_its_deadline() {
    let mut send_queues = SendQueues::default();
    let first = push(&mut send_queues, "1").unwrap();
    ends(&mut send_queues, at(1), &first, Outcome::Busy);
    push(&mut send_queues, "2");
    let given_up = ["1", "2"].map(|id| (id.to_owned(), Outcome::Unreachable));
    assert_eq!(expired(&mut send_queues, at(1000), false), given_up);
}

#[test]
fn a_send_queue_ends_with_its_session() {
    let mut send_queues = SendQueues::default();
    push(&mut send_queues, "1");
    assert!(send_queues.tick(at(1), true, |_| true).is_empty());
    assert_eq!((send_queues.len(), sent(&mut send_queues).len()), (0, 0));
}

#[test]
fn a_message_waits_while_an_earlier_one_of_its_send_queue_is_rejected() {
    let mut send_queues = SendQueues::default();
    let attempts = ["1", "2", "3"].map(|id| push(&mut send_queues, id).unwrap());
    for attempt in &attempts {
        ends(&mut send_queues, at(1), attempt, Outcome::Busy);
    }
    let first = retried(&mut send_queues, at(60), false).remove(0);
    ends(&mut send_queues, at(61), &first, Outcome::Done);
    let second = send_queues.next_attempt().unwrap();
    assert_eq!(ids(std::slice::from_ref(&second)), ["2", "3"]);
    ends(&mut send_queues, at(61), &second, Outcome::Busy);
    assert_eq!(sent(&mut send_queues), []);
    assert_eq!(push(&mut send_queues, "4"), None, "the send_queue waits");
    assert_eq!(retried(&mut send_queues, at(62), false), []);
    assert_eq!(ids(&retried(&mut send_queues, at(120), false)), ["2"]);
}

#[test]
fn an_answer_to_an_expired_message_does_not_settle_its_repeat() {
    let mut send_queues = SendQueues::default();
    let first = push(&mut send_queues, "1").unwrap();
    assert_eq!(expired(&mut send_queues, at(1000), false).len(), 1);
    let second = push(&mut send_queues, "1").unwrap();
    assert_eq!(
        ends(&mut send_queues, at(1), &first, Outcome::InboxFull),
        None
    );
    assert!(ends(&mut send_queues, at(1), &second, Outcome::InboxFull).is_some());
}

#[test]
fn the_time_for_answers_grows_linearly_with_the_send_queue() {
    let busy = |count: u32| {
        let mut send_queues = SendQueues::default();
        let attempts: Vec<_> = (0..count)
            .map(|n| push(&mut send_queues, &n.to_string()).unwrap())
            .collect();
        let began = Instant::now();
        for (_, ticket) in &attempts {
            send_queues.outcome(at(1), ticket, (Outcome::Busy, &Answer::None), |_, _| ());
        }
        began.elapsed()
    };
    // Both have the same number of messages, so other processes interrupt them equally often. The best of several runs counts.
    let best = |queues: u32| {
        let all = || (0..queues).map(|_| busy(40_000 / queues)).sum::<Duration>();
        (0..5).map(|_| all()).min().unwrap()
    };
    let (short, long) = (best(20), best(1));
    // With a linear search for each message, the long queue would take 20 times as long as the short ones.
    assert!(long < 10 * short, "{long:?} after {short:?}");
}
