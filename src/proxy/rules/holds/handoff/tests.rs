//! The rules about time and order. The simulation covers the transfer's safety.

use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::rules::fixture::{healthy, profile, view, view_of};
use crate::rules::holds::{Kind, Outcome, Timing};
use crate::rules::member::AppState::{Down, Passing, Starting};
use crate::rules::target::Refusal;

/// Two nodes, and what their apps do and have seen.
struct Pair {
    nodes: [Holds; 2],
    now: Duration,
    delete: AppReply,
    puts: [AppReply; 2],
    /// The calls to the apps, such as "DELETE 0" for the first node's.
    calls: Vec<String>,
    spilled: usize,
}

fn state(bytes: usize) -> AppReply {
    let body = Bytes::from(vec![0; bytes]);
    AppReply::State(KeyState {
        content_type: None,
        body,
    })
}

fn refusal() -> AppReply {
    AppReply::Refused("500".into())
}

/// Returns keys that the first or second node owns when both apps are healthy.
fn keys_of(index: usize) -> impl Iterator<Item = Key> {
    let view = view(index + 1, &healthy(2));
    let keys = (1..).map(|it: u64| Key(it.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    keys.filter(move |key| view.owns(view.partitions.at(key.0)))
}

impl Pair {
    /// Only the first node is in the ring at first.
    fn new() -> Self {
        let timing = Timing {
            handoff_delay: Duration::from_secs(3),
            rebalance: None,
            awaits_exit: true,
            has_handoff_path: true,
        };
        let start = |n| Holds::new(Arc::new(view_of(n, vec![profile(n, Starting)])), timing, 7);
        let mut pair = Self {
            nodes: [start(1), start(2)],
            now: Duration::ZERO,
            delete: state(10),
            puts: [AppReply::Done, AppReply::Done],
            calls: Vec::new(),
            spilled: 0,
        };
        pair.change([Passing, Down]);
        pair
    }

    fn change(&mut self, apps: [AppState; 2]) {
        for (number, node) in (1..).zip(&mut self.nodes) {
            node.set_view(self.now, Arc::new(view(number, &apps)));
        }
        self.answer_questions();
    }

    fn answer_questions(&mut self) {
        for from in [0, 1, 0, 1] {
            for ask in self.nodes[from].take_asks(self.now) {
                let answer = self.nodes[1 - from].answer(self.now, &ask.question);
                self.nodes[from].on_answer(self.now, &ask, answer);
            }
        }
    }

    fn open(&mut self, key: Key) {
        self.nodes[0]
            .accept(self.now, key, None, Kind::Stream)
            .unwrap();
        assert!(self.nodes[0].set_name(key, key.0.to_string().as_bytes()));
    }

    fn close(&mut self, key: Key) {
        self.nodes[0].finish(self.now, key, Kind::Stream, Outcome::Served);
    }

    fn visit(&mut self, key: Key) {
        self.open(key);
        self.close(key);
    }

    fn perform(&mut self, index: usize, step: Step) {
        let now = self.now;
        match step {
            Step::Call { message, state, .. } => {
                self.nodes[1 - index].on_message(now, &message, state.clone().unwrap_or_default());
                self.drain(1 - index);
                let repeat =
                    self.nodes[1 - index].on_message(now, &message, state.unwrap_or_default());
                self.nodes[index].on_verdict(now, &message, repeat);
            }
            Step::Delete(ticket, _) => {
                self.calls.push(format!("DELETE {index}"));
                self.nodes[index].on_app_reply(now, ticket, self.delete.clone());
            }
            Step::Put(ticket, ..) => {
                self.calls.push(format!("PUT {index}"));
                self.nodes[index].on_app_reply(now, ticket, self.puts[index].clone());
            }
            Step::Spill(..) => self.spilled += 1,
            Step::Report(_) => {}
        }
    }

    fn drain(&mut self, index: usize) {
        while let steps = self.nodes[index].take_steps(self.now)
            && !steps.is_empty()
        {
            for step in steps {
                self.perform(index, step);
            }
        }
    }

    /// Lets time pass, and returns the calls that the apps have got.
    fn run(&mut self, seconds: u64) -> Vec<String> {
        for _ in 0..seconds * 4 {
            self.now += Duration::from_millis(250);
            self.drain(0);
            self.drain(1);
            self.answer_questions();
        }
        std::mem::take(&mut self.calls)
    }

    fn stop(&mut self) {
        self.change([Down, Passing]);
        self.nodes[0].hand_off_all();
    }
}

#[test]
fn an_idle_key_is_asked_about_once_and_then_follows_the_ring() {
    let (mut pair, key) = (Pair::new(), keys_of(1).next().unwrap());
    pair.visit(key);
    assert!(pair.run(59).is_empty());
    assert_eq!(pair.run(300), ["DELETE 0", "PUT 0"]);
    pair.change([Passing, Passing]);
    assert_eq!(pair.run(300), ["DELETE 0", "PUT 1"]);
    assert_eq!(pair.nodes.each_ref().map(Holds::count), [0, 1]);
    assert_eq!(pair.nodes[1].locate(pair.now, key, None), Ok(()));
}

#[test]
fn an_idle_key_that_is_used_during_its_proposal_stays_open() {
    let (mut pair, key) = (Pair::new(), keys_of(1).next().unwrap());
    pair.visit(key);
    pair.change([Passing, Passing]);
    pair.now += Duration::from_secs(60);
    let proposal = pair.nodes[0].take_steps(pair.now).remove(0);
    pair.open(key);
    pair.perform(0, proposal);
    assert!(pair.run(300).is_empty());
    assert!(pair.nodes[0].take_released().is_empty());
}

#[test]
fn a_refused_key_reopens_and_is_asked_about_again_after_ten_seconds() {
    let (mut pair, key) = (Pair::new(), keys_of(0).next().unwrap());
    pair.visit(key);
    pair.delete = refusal();
    assert_eq!(pair.run(69), ["DELETE 0"]);
    assert_eq!(pair.nodes[0].locate(pair.now, key, None), Ok(()));
    pair.delete = AppReply::Done;
    assert_eq!(pair.run(1), ["DELETE 0"]);
    assert_eq!(pair.nodes[0].count(), 0);
}

#[test]
fn a_stop_closes_thirty_two_keys_at_a_time_and_busy_ones_first() {
    let mut pair = Pair::new();
    let keys: Vec<_> = keys_of(0).take(100).collect();
    keys[..60].iter().for_each(|key| pair.visit(*key));
    keys[60..].iter().for_each(|key| pair.open(*key));
    pair.stop();
    assert!(pair.run(1).is_empty());
    let closed = pair.nodes[0].take_released();
    assert_eq!(closed.len(), MOVES_MAX);
    for key in closed {
        pair.close(key);
    }
    pair.run(1);
    for key in pair.nodes[0].take_released() {
        pair.close(key);
    }
    pair.run(1);
    assert!(!pair.nodes[0].is_handing_off());
    assert_eq!(pair.nodes.each_ref().map(Holds::count), [0, 100]);
}

#[test]
fn a_state_that_is_too_large_or_declined_goes_back() {
    for (bytes, calls) in [
        (STATE_BYTES_MAX + 1, &["DELETE 0", "PUT 0"][..]),
        (STATE_BYTES_MAX, &["DELETE 0", "PUT 1", "PUT 0"]),
    ] {
        let (mut pair, key) = (Pair::new(), keys_of(0).next().unwrap());
        pair.visit(key);
        (pair.delete, pair.puts[1]) = (state(bytes), refusal());
        pair.stop();
        assert_eq!(pair.run(30), calls);
        assert_eq!(pair.spilled, 1);
        assert!(!pair.nodes[0].is_handing_off());
        assert_eq!(pair.nodes[0].locate(pair.now, key, None), Ok(()));
    }
}

#[test]
fn a_stranded_state_holds_up_other_keys_and_ends_in_a_file() {
    let (mut pair, mut keys) = (Pair::new(), keys_of(0));
    let (first, second) = (keys.next().unwrap(), keys.next().unwrap());
    pair.puts = [refusal(), refusal()];
    pair.visit(first);
    pair.run(30);
    pair.visit(second);
    let deletes = pair.run(120).into_iter().filter(|it| it == "DELETE 0");
    assert_eq!((deletes.count(), pair.nodes[0].stranded()), (1, 1));
    let refusal = pair.nodes[0].locate(pair.now, first, None);
    assert!(matches!(refusal, Err(Refusal::Releasing(_))));
    pair.stop();
    assert!(pair.run(5).contains(&"PUT 1".to_owned()));
    assert_eq!(pair.spilled, 0);
    // The first is given up for the second, which then gets the rest of the time.
    assert!(pair.run(14).contains(&"DELETE 0".to_owned()));
    assert_eq!((pair.spilled, pair.nodes[0].is_handing_off()), (1, true));
    pair.run(3);
    assert_eq!((pair.spilled, pair.nodes[0].is_handing_off()), (2, false));
}

#[test]
fn the_last_node_asks_about_nothing() {
    let (mut pair, key) = (Pair::new(), keys_of(0).next().unwrap());
    pair.open(key);
    let mut me = profile(1, Passing);
    me.status = Status::Draining;
    pair.nodes[0].set_view(pair.now, Arc::new(view_of(1, vec![me])));
    pair.nodes[0].hand_off_all();
    assert!(pair.nodes[0].take_steps(pair.now).is_empty());
    assert!(!pair.nodes[0].is_handing_off());
}

#[test]
fn two_keys_with_one_hash_do_not_share_a_hold() {
    let (mut pair, key) = (Pair::new(), keys_of(0).next().unwrap());
    pair.open(key);
    assert!(!pair.nodes[0].set_name(key, b"another"));
}

#[test]
fn a_stopping_node_takes_no_new_key_although_its_view_still_has_it_in_the_ring() {
    let (mut pair, key) = (Pair::new(), keys_of(0).next().unwrap());
    pair.nodes[0].hand_off_all();
    assert!(pair.nodes[0].locate(pair.now, key, None).is_err());
}

#[test]
fn a_stop_repeats_the_calls_that_no_app_has_seen() {
    let (mut pair, key) = (Pair::new(), keys_of(0).next().unwrap());
    let unsent = AppReply::Unsent("the backlog is full".into());
    pair.visit(key);
    (pair.delete, pair.puts[1]) = (unsent.clone(), unsent);
    pair.stop();
    pair.run(2);
    pair.delete = state(10);
    assert!(pair.run(2).contains(&"PUT 0".to_owned()));
    pair.puts[1] = AppReply::Done;
    pair.run(1);
    assert_eq!(pair.nodes.each_ref().map(Holds::count), [0, 1]);
}

#[test]
fn a_key_that_was_slow_to_close_has_as_long_to_reach_its_app() {
    let (mut pair, key) = (Pair::new(), keys_of(0).next().unwrap());
    pair.open(key);
    pair.delete = AppReply::Unsent("the backlog is full".into());
    pair.stop();
    assert!(pair.run(6).is_empty());
    pair.close(key);
    assert!(pair.run(4).len() > 1);
    pair.delete = state(10);
    assert_eq!(pair.run(1), ["DELETE 0", "PUT 1"]);
}

#[test]
fn a_handoff_gives_an_abandoned_request_time_to_finish() {
    // The client leaves before the stop, during it, or when the node cuts its request.
    for (before, during, wait) in [(9, 0, 0), (3, 0, 2), (0, 2, 2), (0, 5, 0)] {
        let (mut pair, key) = (Pair::new(), keys_of(0).next().unwrap());
        pair.delete = state(10);
        pair.open(key);
        if during > 0 {
            pair.stop();
            assert!(pair.run(during).is_empty());
        }
        pair.nodes[0].finish(pair.now, key, Kind::Stream, Outcome::Abandoned);
        if before > 0 {
            assert!(pair.run(before).is_empty());
            pair.stop();
        }
        assert!(pair.run(wait).is_empty(), "{before} {during}");
        let allowance = if wait > 0 { 2 } else { 1 };
        assert_eq!(
            pair.run(allowance),
            ["DELETE 0", "PUT 1"],
            "{before} {during}"
        );
    }
}
