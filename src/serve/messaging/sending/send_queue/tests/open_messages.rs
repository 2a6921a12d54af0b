//! Runs send queues against a model of the owner to check that streamed text never has holes.
//!
//! An open message is sent in *parts*: the opening send, the appends and the finish. A part's ID is
//! usually one character and doubles as its content, so the stored text shows which parts were
//! accepted and in what order. The model, `Owner`, records the accepted parts. Like the real owner,
//! it detects duplicates, missing targets and parts whose predecessors are missing.
//!
//! Most tests script one failure. The last one takes random actions: it sends, retries and rejects
//! parts, advances the clock, and delays or reorders attempts and responses, losing some responses.
//! After every step, the stored text must be a prefix of the intended text. At the end, retrying
//! all parts in order must complete the text and leave no failed parts.

use std::cell::Cell;
use std::rc::Rc;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use ringpost_chat::{ChangeKind, MessageChange, MessageKey, MessageState, Meta};
use ringpost_common::error::Outcome::{Done, NotFound, RateLimited, Repeated, TooLarge};

use super::super::gaps::{BACKEND_GAPS_MAX, GAP_PARTS_MAX};
use super::*;

/// A session's count of failed parts, or `None` for a backend.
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

/// Builds a part of the open message `text`. If `id` equals `text`, the part opens the message. The
/// ID `.` finishes it without adding content.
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

/// A model owner that checks for duplicates, missing targets and ordering like the real one.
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

    /// Handles an attempt. `rejection` can reject any message that would otherwise be accepted.
    fn respond(
        &mut self,
        append: &Append,
        mut rejection: impl FnMut(&str) -> Option<Outcome>,
    ) -> ReplyBody {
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
        ReplyBody::Appended {
            outcomes: outcomes.collect(),
            replicas: 1,
            positions: Vec::new(),
        }
    }
}

/// A sender streaming the message `m`, together with its node and the owner. In the methods that
/// take `ids`, each character is the ID of one part.
struct Harness {
    send_queues: SendQueues<Handle>,
    queue: (StreamKey, Source),
    sender: Handle,
    owner: Owner,
    now: Duration,
}

impl Harness {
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
        let mut harness = Self::new();
        assert_eq!(harness.send("m"), [Done]);
        harness
    }

    fn push_part(&mut self, part: Message) {
        let queue = self.queue.clone();
        let parts = [(self.sender.clone(), part)];
        let deadline = self.now + at(1000);
        self.send_queues
            .push(queue, parts, SendCondition::Always, None, deadline);
    }

    fn reject_part(&mut self, part: &Message) {
        self.send_queues.record_rejection(
            self.now,
            &self.queue,
            Some(&self.sender),
            part,
            RateLimited,
        );
    }

    fn push(&mut self, ids: &str) {
        ids.chars()
            .for_each(|id| self.push_part(part("m", &id.to_string())));
    }

    fn reject(&mut self, ids: &str) {
        ids.chars()
            .for_each(|id| self.reject_part(&part("m", &id.to_string())));
    }

    /// Pipelines the given parts and returns their outcomes. The owner rejects uppercase IDs as too
    /// large.
    fn send(&mut self, ids: &str) -> Vec<Outcome> {
        self.push(ids);
        let mut all = Vec::new();
        while let Some((append, attempt_id)) = self.send_queues.next_attempt() {
            let rejection = |id: &str| id.starts_with(char::is_uppercase).then_some(TooLarge);
            let body = self.owner.respond(&append, rejection);
            let settle = |_, outcome| all.push(outcome);
            self.send_queues
                .handle_response(self.now, &attempt_id, Done, &body, settle);
        }
        all
    }

    /// Advances the clock and returns the number of messages that expired.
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
    let mut harness = Harness::opened();
    for id in ["a", "b", "c"] {
        let trace = TraceContext::parse("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
        let queue = harness.queue.clone();
        let parts = [(harness.sender.clone(), part("m", id))];
        let trace = Some(Box::new(trace.unwrap()));
        harness
            .send_queues
            .push(queue, parts, SendCondition::Always, trace, at(1000));
    }
    let (append, _) = harness.send_queues.next_attempt().unwrap();
    assert_eq!(append.messages.len(), 3);
}

#[test]
fn only_finishing_is_allowed_after_an_oversized_append() {
    let mut harness = Harness::opened();
    assert_eq!(harness.send("aBc"), [Done, TooLarge, TooLarge]);
    assert_eq!(harness.send("ad."), [Repeated, TooLarge, Done]);
    assert_eq!(harness.text(), "ma.");
}

#[test]
fn appends_fail_until_rate_limited_parts_are_retried_in_order() {
    let mut harness = Harness::opened();
    harness.push("a");
    harness.reject("b");
    assert_eq!(harness.send("c."), [Done, RateLimited, RateLimited]);
    assert_eq!(harness.send("cb"), [RateLimited, Done]);
    assert_eq!(harness.send("c."), [Done, Done]);
    assert_eq!(harness.text(), "mabc.");
}

#[test]
fn expired_appends_block_later_ones_until_the_owner_has_them() {
    let mut harness = Harness::opened();
    harness.push("ab");
    assert!(harness.send_queues.next_attempt().is_some());
    assert_eq!(harness.wait(1000), 2);
    assert_eq!(harness.send("c"), [Outcome::Unreachable]);
    // The sender retried these parts through another node.
    for id in ["a", "b", "c"] {
        harness.owner.accept(id);
    }
    assert_eq!(harness.send("de"), [Done; 2]);
}

#[test]
fn a_gap_expires_after_the_longest_open_timeout() {
    let mut harness = Harness::opened();
    harness.send("A");
    harness.wait(3_600_000);
    assert_eq!(harness.failed_parts(), 1);
    harness.wait(125_000);
    assert_eq!(harness.failed_parts(), 0);
    assert_eq!(harness.send("b"), [Done]);
}

#[test]
fn a_rejected_duplicate_does_not_hide_a_failed_append() {
    let mut harness = Harness::opened();
    assert_eq!(harness.send("a"), [Done]);
    harness.reject("bab");
    assert_eq!(harness.send("c"), [RateLimited]);
    assert_eq!(harness.send("bc"), [Done; 2]);
}

#[test]
fn appends_inherit_the_error_of_a_failed_opening_send() {
    let mut harness = Harness::new();
    harness.reject("m");
    assert_eq!(harness.send("a"), [RateLimited]);
    assert_eq!(harness.send("mb"), [Done, RateLimited]);
    assert_eq!(harness.send("ab"), [Done; 2]);
}

#[test]
fn an_append_without_a_target_blocks_others_until_a_new_message_is_opened() {
    let mut harness = Harness::new();
    assert_eq!(harness.send("a"), [NotFound]);
    // The target message is restored from a backup.
    harness.owner.accept("m");
    assert_eq!(harness.send("b"), [NotFound]);
    assert_eq!(harness.send("ab"), [Done; 2]);

    let mut harness = Harness::new();
    assert_eq!(harness.send("x"), [NotFound]);
    assert_eq!(harness.send("ma"), [Done; 2]);
}

#[test]
fn a_message_cannot_continue_past_untracked_failures() {
    let mut harness = Harness::opened();
    let parts = (0..GAP_PARTS_MAX + 9).map(|id| part("m", &id.to_string()));
    parts.clone().for_each(|part| harness.reject_part(&part));
    assert_eq!(harness.failed_parts(), GAP_PARTS_MAX + 1);
    parts
        .take(GAP_PARTS_MAX)
        .for_each(|part| harness.push_part(part));
    assert_eq!(harness.send(""), [Done; GAP_PARTS_MAX]);
    assert_eq!(harness.send("z"), [RateLimited]);
}

#[test]
fn session_gaps_have_their_own_limit_and_end_with_the_session() {
    let mut harness = Harness::opened();
    for text in 0..=BACKEND_GAPS_MAX {
        harness.reject_part(&part(&text.to_string(), "a"));
    }
    assert_eq!(harness.failed_parts(), BACKEND_GAPS_MAX + 1);
    let first = harness.sender.clone();
    for (source, count) in [
        (Source::Session(SessionId(2)), Some(Rc::default())),
        (Source::Backends(user("a")), None),
    ] {
        (harness.queue.1, harness.sender) = (source, Handle(count));
        harness.reject("a");
        assert_eq!(harness.send("b"), [RateLimited]);
    }
    harness.send_queues.tick(at(0), false, |_| true);
    assert_eq!(first.0.unwrap().get(), 0);
    assert_eq!(harness.send("c"), [RateLimited]);
}

/// The sender streams two messages and retries arbitrary parts at arbitrary times, sometimes
/// through another node. Its node and the owner reject parts at random, and attempts and responses
/// are delayed, reordered or lost.
#[test]
fn rejections_retries_and_losses_never_leave_a_hole() {
    const TEXTS: [&str; 2] = ["mabcdefghijk", "0123456789"];
    for seed in 0..400 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut harness = Harness::new();
        let mut started = [0; 2];
        let mut attempts = Vec::new();
        let mut responses = Vec::new();
        let stored = |owner: &Owner, text: &str| -> String {
            let ids = owner.ids.iter().map(String::as_str);
            ids.filter(|id| text.contains(id)).collect()
        };
        for _ in 0..200 {
            let which = rng.random_range(0..2);
            let text = TEXTS[which];
            let next = stored(&harness.owner, TEXTS[which]).len();
            match rng.random_range(0..20) {
                step @ 0..8 => {
                    let part_index = [started[which], next, rng.random_range(0..=started[which])];
                    let part_index = part_index[rng.random_range(0..3)].min(text.len() - 1);
                    started[which] = started[which].max(part_index + 1);
                    let part = part(&text[..1], &text[part_index..=part_index]);
                    if step < 2 {
                        harness.reject_part(&part);
                    } else {
                        harness.push_part(part);
                    }
                }
                8..13 if !attempts.is_empty() => {
                    let (append, attempt_id) = attempts.remove(rng.random_range(0..attempts.len()));
                    let rejections = [RateLimited, Outcome::Busy, Outcome::NodeFull];
                    let rejection = |_: &str| rejections.get(rng.random_range(0..10)).copied();
                    responses.push((attempt_id, harness.owner.respond(&append, rejection)));
                }
                13..18 if !responses.is_empty() => {
                    let (attempt_id, body) = responses.remove(rng.random_range(0..responses.len()));
                    let is_lost = rng.random_bool(0.1);
                    let (overall, body) = if is_lost {
                        (Outcome::Unknown, &ReplyBody::None)
                    } else {
                        (Done, &body)
                    };
                    harness.send_queues.handle_response(
                        harness.now,
                        &attempt_id,
                        overall,
                        body,
                        |_, _| (),
                    );
                }
                18 if next < started[which] && rng.random_bool(0.2) => {
                    harness.owner.accept(&text[next..=next]);
                }
                _ => _ = harness.wait(rng.random_range(0..200)),
            }
            if rng.random_bool(0.7) {
                attempts.extend(std::iter::from_fn(|| harness.send_queues.next_attempt()));
            }
            for text in TEXTS {
                let stored = stored(&harness.owner, text);
                assert!(text.starts_with(&stored), "seed {seed}: {stored}");
            }
        }
        // Retrying every part in order completes both messages and clears all gaps.
        harness.wait(1000);
        for text in TEXTS {
            (0..text.len())
                .for_each(|index| harness.push_part(part(&text[..1], &text[index..=index])));
            harness.send("");
            assert_eq!(stored(&harness.owner, text), text, "seed {seed}");
        }
        assert_eq!(harness.failed_parts(), 0, "seed {seed}");
    }
}
