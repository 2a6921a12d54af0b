//! Texts have no holes: send queues with a model of the owner.

use std::cell::Cell;
use std::rc::Rc;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use ringpost_base::error::Outcome::{Done, NotFound, RateLimited, Repeated, TooLarge};
use ringpost_chat::{ChangeKind, MessageChange, MessageKey, MessageState, Meta};

use super::super::gaps::{BACKEND_GAPS_MAX, GAP_PARTS_MAX};
use super::*;

/// A session with its count of failed parts, or a backend.
#[derive(Debug, Clone)]
struct Handle(Option<Rc<Cell<usize>>>);

impl SenderHandle for Handle {
    fn session(&self) -> Option<Self> {
        self.0.is_some().then(|| self.clone())
    }

    fn count_failed_parts(&self, before: usize, after: usize) {
        let count = self.0.as_ref().unwrap();
        count.set(count.get() + after - before);
    }
}

/// Returns a part of a text. The id of the text opens it, and the id `.` finishes it without more text.
fn part(text: &str, id: &str) -> Message {
    let mut meta = Meta::default();
    let mut body = format!(r#""{id}""#);
    if id == text {
        meta.state = Some(MessageState::Open);
    } else if id == "." {
        meta.change = Some(MessageChange::new(ChangeKind::Finish, text));
        body = r#""""#.to_owned();
    } else {
        meta.change = Some(MessageChange::new(ChangeKind::Append, text));
    }
    Message::joined("a", id, meta, &body, 0, false)
}

fn key(id: &str) -> MessageKey {
    MessageKey::new(&inbox("b"), "a", id)
}

/// An owner that checks repeats, targets and the order as the real one does.
#[derive(Default)]
struct Owner {
    accepted: Vec<MessageKey>,
    ids: Vec<String>,
}

impl Owner {
    fn has(&self, id: &str) -> bool {
        self.accepted.contains(&key(id))
    }

    fn accept(&mut self, id: &str) {
        self.accepted.push(key(id));
        self.ids.push(id.to_owned());
    }

    /// Handles an attempt. `refusal` is asked about each message that is next.
    fn answer(
        &mut self,
        append: &Append,
        mut rejection: impl FnMut(&str) -> Option<Outcome>,
    ) -> Answer {
        let mut before = append.failed.iter().chain(&append.previous);
        let mut is_next = before.all(|id| self.accepted.contains(id));
        let outcomes = append.messages.iter().map(|message| {
            if self.has(message.id()) {
                Repeated
            } else if !is_next {
                Outcome::OutOfOrder
            } else if message
                .change()
                .is_some_and(|change| !self.has(change.target))
            {
                NotFound
            } else if let Some(rejection) = rejection(message.id()) {
                is_next = false;
                rejection
            } else {
                self.accept(message.id());
                Done
            }
        });
        Answer::Appended {
            outcomes: outcomes.collect(),
            copies: 1,
            positions: Vec::new(),
        }
    }
}

/// A sender that writes the text `m`, with its node and the owner. Each character of `ids` is the id of a part.
struct Writing {
    send_queues: SendQueues<Handle>,
    queue: (StreamKey, Source),
    sender: Handle,
    owner: Owner,
    now: Duration,
}

impl Writing {
    fn new() -> Self {
        Self {
            send_queues: SendQueues::default(),
            queue: (inbox("b"), Source::Session(SessionId(1))),
            sender: Handle(Some(Rc::default())),
            owner: Owner::default(),
            now: at(0),
        }
    }

    fn opened() -> Self {
        let mut writing = Self::new();
        assert_eq!(writing.send("m"), [Done]);
        writing
    }

    fn push_part(&mut self, part: Message) {
        let (queue, parts) = (self.queue.clone(), [(self.sender.clone(), part)]);
        let deadline = self.now + at(1000);
        self.send_queues
            .push(queue, parts, SendCondition::Always, None, deadline);
    }

    fn reject_part(&mut self, part: &Message) {
        self.send_queues
            .rejected(self.now, &self.queue, Some(&self.sender), part, RateLimited);
    }

    fn push(&mut self, ids: &str) {
        ids.chars()
            .for_each(|id| self.push_part(part("m", &id.to_string())));
    }

    fn reject(&mut self, ids: &str) {
        ids.chars()
            .for_each(|id| self.reject_part(&part("m", &id.to_string())));
    }

    /// Sends parts without waiting for outcomes, and returns these. The owner refuses an id in capitals as too large.
    fn send(&mut self, ids: &str) -> Vec<Outcome> {
        self.push(ids);
        let mut all = Vec::new();
        while let Some((append, ticket)) = self.send_queues.next_attempt() {
            let rejection = |id: &str| id.starts_with(char::is_uppercase).then_some(TooLarge);
            let answer = self.owner.answer(&append, rejection);
            let settle = |_, outcome| all.push(outcome);
            self.send_queues
                .outcome(self.now, &ticket, (Done, &answer), settle);
        }
        all
    }

    /// Lets time pass, and returns the number of messages that have expired.
    fn wait(&mut self, ms: u64) -> usize {
        self.now += at(ms);
        self.send_queues.tick(self.now, false, |_| false).len()
    }

    fn text(&self) -> String {
        self.owner.ids.concat()
    }

    fn failed_parts(&self) -> usize {
        self.sender.0.as_ref().unwrap().get()
    }
}

#[test]
fn traced_appends_do_not_wait_for_each_other() {
    let mut writing = Writing::opened();
    for id in ["a", "b", "c"] {
        let trace = TraceContext::parse("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
        let (queue, parts) = (
            writing.queue.clone(),
            [(writing.sender.clone(), part("m", id))],
        );
        let trace = Some(Box::new(trace.unwrap()));
        writing
            .send_queues
            .push(queue, parts, SendCondition::Always, trace, at(1000));
    }
    let (append, _) = writing.send_queues.next_attempt().unwrap();
    assert_eq!(append.messages.len(), 3);
}

#[test]
fn after_an_append_that_is_too_large_its_sender_can_only_finish_the_message() {
    let mut writing = Writing::opened();
    assert_eq!(writing.send("aBc"), [Done, TooLarge, TooLarge]);
    assert_eq!(writing.send("ad."), [Repeated, TooLarge, Done]);
    assert_eq!(writing.text(), "ma.");
}

#[test]
fn appends_behind_one_over_the_rate_fail_until_they_are_repeated_in_their_order() {
    let mut writing = Writing::opened();
    writing.push("a");
    writing.reject("b");
    assert_eq!(writing.send("c."), [Done, RateLimited, RateLimited]);
    assert_eq!(writing.send("cb"), [RateLimited, Done]);
    assert_eq!(writing.send("c."), [Done, Done]);
    assert_eq!(writing.text(), "mabc.");
}

#[test]
fn an_append_follows_those_that_have_expired_only_if_the_owner_has_them() {
    let mut writing = Writing::opened();
    writing.push("ab");
    assert!(writing.send_queues.next_attempt().is_some());
    assert_eq!(writing.wait(1000), 2);
    assert_eq!(writing.send("c"), [Outcome::Unreachable]);
    // The sender has repeated them at another node.
    for id in ["a", "b", "c"] {
        writing.owner.accept(id);
    }
    assert_eq!(writing.send("de"), [Done; 2]);
}

#[test]
fn a_failed_append_is_forgotten_when_its_message_must_be_closed() {
    let mut writing = Writing::opened();
    writing.send("A");
    writing.wait(3_600_000);
    assert_eq!(writing.failed_parts(), 1);
    writing.wait(125_000);
    assert_eq!(writing.failed_parts(), 0);
    assert_eq!(writing.send("b"), [Done]);
}

#[test]
fn a_rejected_repeat_of_a_stored_append_hides_no_failed_one() {
    let mut writing = Writing::opened();
    assert_eq!(writing.send("a"), [Done]);
    writing.reject("bab");
    assert_eq!(writing.send("c"), [RateLimited]);
    assert_eq!(writing.send("bc"), [Done; 2]);
}

#[test]
fn appends_behind_a_failed_opening_send_get_its_error_and_have_to_be_repeated() {
    let mut writing = Writing::new();
    writing.reject("m");
    assert_eq!(writing.send("a"), [RateLimited]);
    assert_eq!(writing.send("mb"), [Done, RateLimited]);
    assert_eq!(writing.send("ab"), [Done; 2]);
}

#[test]
fn an_append_that_finds_no_target_holds_back_others_unless_its_sender_opens_a_new_text() {
    let mut writing = Writing::new();
    assert_eq!(writing.send("a"), [NotFound]);
    // A restore has brought the message.
    writing.owner.accept("m");
    assert_eq!(writing.send("b"), [NotFound]);
    assert_eq!(writing.send("ab"), [Done; 2]);

    let mut writing = Writing::new();
    assert_eq!(writing.send("x"), [NotFound]);
    assert_eq!(writing.send("ma"), [Done; 2]);
}

#[test]
fn a_text_ends_before_the_failed_appends_for_which_its_gap_has_no_space() {
    let mut writing = Writing::opened();
    let parts = (0..GAP_PARTS_MAX + 9).map(|id| part("m", &id.to_string()));
    parts.clone().for_each(|part| writing.reject_part(&part));
    assert_eq!(writing.failed_parts(), GAP_PARTS_MAX + 1);
    parts
        .take(GAP_PARTS_MAX)
        .for_each(|part| writing.push_part(part));
    assert_eq!(writing.send(""), [Done; GAP_PARTS_MAX]);
    assert_eq!(writing.send("z"), [RateLimited]);
}

#[test]
fn the_gaps_of_a_session_count_only_in_its_own_limit_and_end_with_it() {
    let mut writing = Writing::opened();
    for text in 0..=BACKEND_GAPS_MAX {
        writing.reject_part(&part(&text.to_string(), "a"));
    }
    assert_eq!(writing.failed_parts(), BACKEND_GAPS_MAX + 1);
    let first = writing.sender.clone();
    for (source, count) in [
        (Source::Session(SessionId(2)), Some(Rc::default())),
        (Source::Backends(user("a")), None),
    ] {
        (writing.queue.1, writing.sender) = (source, Handle(count));
        writing.reject("a");
        assert_eq!(writing.send("b"), [RateLimited]);
    }
    writing.send_queues.tick(at(0), false, |_| true);
    assert_eq!(first.0.unwrap().get(), 0);
    assert_eq!(writing.send("c"), [RateLimited]);
}

/// The sender writes two texts and repeats any part at any time, also at another node. Its node and the owner refuse at
/// random, and attempts and answers are late, out of order or lost.
#[test]
fn no_rejections_repeats_and_losses_leave_a_hole() {
    const TEXTS: [&str; 2] = ["mabcdefghijk", "0123456789"];
    for seed in 0..400 {
        let (mut random, mut writing) = (StdRng::seed_from_u64(seed), Writing::new());
        let (mut begun, mut attempts, mut answers) = ([0; 2], Vec::new(), Vec::new());
        let stored = |owner: &Owner, text: &str| -> String {
            let ids = owner.ids.iter().map(String::as_str);
            ids.filter(|id| text.contains(id)).collect()
        };
        for _ in 0..200 {
            let which = random.random_range(0..2);
            let (text, next) = (TEXTS[which], stored(&writing.owner, TEXTS[which]).len());
            match random.random_range(0..20) {
                step @ 0..8 => {
                    let place = [begun[which], next, random.random_range(0..=begun[which])];
                    let place = place[random.random_range(0..3)].min(text.len() - 1);
                    begun[which] = begun[which].max(place + 1);
                    let part = part(&text[..1], &text[place..=place]);
                    if step < 2 {
                        writing.reject_part(&part);
                    } else {
                        writing.push_part(part);
                    }
                }
                8..13 if !attempts.is_empty() => {
                    let (append, ticket) = attempts.remove(random.random_range(0..attempts.len()));
                    let rejections = [RateLimited, Outcome::Busy, Outcome::NodeFull];
                    let rejection = |_: &str| rejections.get(random.random_range(0..10)).copied();
                    answers.push((ticket, writing.owner.answer(&append, rejection)));
                }
                13..18 if !answers.is_empty() => {
                    let (ticket, answer) = answers.remove(random.random_range(0..answers.len()));
                    let lost = (Outcome::Unknown, &Answer::None);
                    let answer = if random.random_bool(0.1) {
                        lost
                    } else {
                        (Done, &answer)
                    };
                    writing
                        .send_queues
                        .outcome(writing.now, &ticket, answer, |_, _| ());
                }
                18 if next < begun[which] && random.random_bool(0.2) => {
                    writing.owner.accept(&text[next..=next]);
                }
                _ => _ = writing.wait(random.random_range(0..200)),
            }
            if random.random_bool(0.7) {
                attempts.extend(std::iter::from_fn(|| writing.send_queues.next_attempt()));
            }
            for text in TEXTS {
                let stored = stored(&writing.owner, text);
                assert!(text.starts_with(&stored), "seed {seed}: {stored}");
            }
        }
        // One repeat of everything in its order completes the texts, and leaves nothing behind.
        writing.wait(1000);
        for text in TEXTS {
            (0..text.len())
                .for_each(|index| writing.push_part(part(&text[..1], &text[index..=index])));
            writing.send("");
            assert_eq!(stored(&writing.owner, text), text, "seed {seed}");
        }
        assert_eq!(writing.failed_parts(), 0, "seed {seed}");
    }
}
