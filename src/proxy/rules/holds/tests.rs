//! The rules one at a time. The simulation covers their interplay.

use super::Kind::{Exchange, Stream};
use super::Outcome::{Rejected, Served, Unseen};
use super::*;
use crate::rules::fixture::{healthy, process, profile, view, view_of};
use crate::rules::member::AppState::{self, Down, Passing, Starting};

const DELAY: Duration = Duration::from_secs(3);

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns n1, n2, … with these apps, once all have answered each other.
fn cluster(apps: &[AppState], rebalance: Option<u64>) -> Vec<Holds> {
    let timing = Timing {
        handoff_delay: DELAY,
        rebalance: rebalance.map(at),
        awaits_exit: true,
        has_handoff_path: false,
    };
    let start = |number| {
        Holds::new(
            Arc::new(view_of(number, vec![profile(number, Starting)])),
            timing,
            7,
        )
    };
    let mut nodes: Vec<_> = (1..=apps.len()).map(start).collect();
    change(&mut nodes, at(0), apps);
    nodes
}

/// Delivers questions until none is due, and returns how many there were.
fn settle(nodes: &mut [Holds], now: Duration) -> usize {
    let mut count = 0;
    loop {
        let before = count;
        for from in 0..nodes.len() {
            for ask in nodes[from].take_asks(now) {
                let to = nodes.iter_mut().find(|it| it.view.me.process == ask.to);
                let answer = to.and_then(|to| to.answer(now, &ask.question));
                nodes[from].on_answer(now, &ask, answer);
                count += 1;
            }
        }
        if count == before {
            return count;
        }
    }
}

fn change(nodes: &mut [Holds], now: Duration, apps: &[AppState]) {
    for (number, node) in (1..).zip(nodes.iter_mut()) {
        node.set_view(now, Arc::new(view(number, apps)));
    }
    settle(nodes, now);
}

/// Returns keys that this node owns when all of `count` apps are healthy.
fn keys_of(number: usize, count: usize) -> impl Iterator<Item = Key> {
    let view = view(number, &healthy(count));
    let keys = (1..).map(|it: u64| Key(it.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    keys.filter(move |key| view.owns(view.partitions.at(key.0)))
}

/// Returns two nodes and a key of n2, with a request in progress at n1 since before second 0.
fn stray(rebalance: Option<u64>) -> (Vec<Holds>, Key) {
    let key = keys_of(2, 2).next().unwrap();
    let mut nodes = cluster(&[Passing, Down], rebalance);
    nodes[0].accept(at(0), key, None, Stream).unwrap();
    change(&mut nodes, at(0), &healthy(2));
    (nodes, key)
}

fn use_once(node: &mut Holds, now: Duration, key: Key) {
    node.accept(now, key, None, Stream).unwrap();
    node.finish(now, key, Stream, Served);
}

fn waits_for_n1() -> Result<(), Refusal> {
    let reason = "it is waiting for n1 to say which keys it holds";
    Err(Refusal::NotNow(reason.to_owned()))
}

#[test]
fn the_owner_takes_a_released_key_only_after_the_delay_and_an_answer() {
    let (mut nodes, key) = stray(None);
    let elsewhere = |number| Err(Refusal::Elsewhere(process(number)));
    assert_eq!(nodes[1].accept(at(1), key, None, Stream), elsewhere(1));
    nodes[0].release_all();
    assert_eq!(nodes[0].take_released(), [key]);
    let releasing = |seconds| Err(Refusal::Releasing(at(seconds)));
    assert_eq!(nodes[0].accept(at(20), key, None, Stream), releasing(3));
    nodes[0].finish(at(20), key, Stream, Served);
    assert_eq!(nodes[0].accept(at(22), key, None, Stream), releasing(1));
    for (second, expected) in [(22, elsewhere(1)), (23, Ok(()))] {
        let doubted = nodes[1].accept(at(second), key, Some(process(1)), Stream);
        assert_eq!(doubted, waits_for_n1());
        settle(&mut nodes, at(second));
        assert_eq!(nodes[1].accept(at(second), key, None, Stream), expected);
    }
    assert_eq!(nodes[0].accept(at(23), key, None, Stream), elsewhere(2));
}

#[test]
fn keys_move_throughout_the_second_half_of_the_rebalance_period() {
    let mut nodes = cluster(&[Passing, Down], Some(120));
    for key in keys_of(2, 2).take(100).chain(keys_of(1, 2).take(100)) {
        nodes[0].accept(at(0), key, None, Stream).unwrap();
    }
    // A change that is undone within a minute starts the period anew.
    change(&mut nodes, at(0), &healthy(2));
    nodes[0].tick(at(59));
    change(&mut nodes, at(59), &[Passing, Down]);
    change(&mut nodes, at(100), &healthy(2));
    let released = [159, 190, 220, 1000].map(|second| {
        nodes[0].tick(at(second));
        nodes[0].take_released().len()
    });
    assert!(matches!(released, [0, 30..70, 30..70, 0]), "{released:?}");
    assert_eq!(released.iter().sum::<usize>(), 100);
}

#[test]
fn an_idle_hold_lasts_a_minute_or_without_rebalancing_forever() {
    for (rebalance, expected) in [(Some(120), [1, 0]), (None, [1, 1])] {
        let node = &mut cluster(&healthy(1), rebalance)[0];
        use_once(node, at(0), Key(1));
        // Requests that never reach the app neither create a hold nor renew one.
        for key in [Key(1), Key(2)] {
            node.accept(at(30), key, None, Stream).unwrap();
            node.finish(at(30), key, Stream, Unseen);
        }
        let counts = [59, 60].map(|second| {
            node.tick(at(second));
            node.count()
        });
        assert_eq!(counts, expected);
    }
}

#[test]
fn a_hold_whose_requests_were_all_rejected_expires_even_without_rebalancing() {
    let node = &mut cluster(&healthy(1), None)[0];
    use_once(node, at(0), Key(1));
    for key in [Key(1), Key(2)] {
        node.accept(at(0), key, None, Exchange).unwrap();
        node.finish(at(0), key, Exchange, Rejected);
    }
    node.tick(at(59));
    assert_eq!(node.count(), 2);
    node.tick(at(60));
    assert_eq!(Vec::from_iter(node.table.keys()), [Key(1)]);
}

#[test]
fn a_full_table_drops_its_oldest_idle_hold_but_not_within_the_delay() {
    let node = &mut cluster(&healthy(1), None)[0];
    for key in 1..=HOLDS_MAX as u64 {
        use_once(node, Duration::from_micros(key), Key(key));
    }
    let refusal = node.accept(at(2), Key(0), None, Stream);
    assert!(matches!(refusal, Err(Refusal::Final(_))));
    use_once(node, at(2), Key(1));
    use_once(node, at(10), Key(0));
    assert_eq!((node.count(), node.dropped()), (HOLDS_MAX, 1));
    let is_held = |key| node.table.state(at(10), Key(key)).is_some();
    assert_eq!([0, 1, 2, 3].map(is_held), [true, true, false, true]);
}

#[test]
fn a_stopping_node_keeps_its_keys_until_its_app_has_exited() {
    let (mut nodes, key) = stray(None);
    let node = &mut nodes[0];
    node.close();
    assert!(node.has_busy_keys() && !node.is_settled(at(9)));
    node.finish(at(10), key, Stream, Served);
    assert_eq!([12, 13].map(|it| node.is_settled(at(it))), [false, true]);
    let refusal = node.accept(at(9999), key, None, Stream);
    assert!(matches!(refusal, Err(Refusal::Releasing(_))));
    let own = keys_of(1, 2).next().unwrap();
    assert!(node.accept(at(9999), own, None, Stream).is_err());
}

#[test]
fn rebalancing_waits_a_minute_for_a_moment_without_exchanges() {
    for (ends_at, released_at) in [(30, 30), (99, 60)] {
        let (mut nodes, key) = stray(Some(0));
        let node = &mut nodes[0];
        node.accept(at(0), key, None, Exchange).unwrap();
        let is_released = |second: &u64| {
            node.tick(at(*second));
            if *second == ends_at {
                node.finish(at(ends_at), key, Exchange, Served);
            }
            !node.take_released().is_empty()
        };
        assert_eq!((0..99).find(is_released), Some(released_at));
    }
}

#[test]
fn an_answer_does_not_count_for_a_partition_that_was_lost_and_regained_meanwhile() {
    let key = keys_of(2, 2).next().unwrap();
    let mut nodes = cluster(&[Passing, Down], None);
    for (number, node) in (1..).zip(&mut nodes) {
        node.set_view(at(1), Arc::new(view(number, &healthy(2))));
    }
    let ask = nodes[1].take_asks(at(1)).remove(0);
    let delayed = nodes[0].answer(at(1), &ask.question);
    change(&mut nodes, at(2), &[Passing, Down]);
    nodes[0].accept(at(2), key, None, Stream).unwrap();
    nodes[1].set_view(at(3), Arc::new(view(2, &healthy(2))));
    nodes[1].on_answer(at(3), &ask, delayed);
    assert_eq!(nodes[1].accept(at(99), key, None, Stream), waits_for_n1());
}

#[test]
fn a_member_answers_neither_for_its_own_partitions_nor_a_stranger() {
    let key = keys_of(2, 2).next().unwrap();
    let alone = view(1, &healthy(1));
    for n1_sees in [view(1, &[Passing, Down]), alone] {
        let mut nodes = cluster(&[Passing, Down], None);
        nodes[0].set_view(at(1), Arc::new(n1_sees));
        nodes[1].set_view(at(1), Arc::new(view(2, &healthy(2))));
        settle(&mut nodes, at(1));
        assert_eq!(nodes[1].locate(at(1), key, None), waits_for_n1());
    }
}

#[test]
fn the_keys_of_a_removed_sidecar_wait_while_it_lingers() {
    let (mut nodes, held) = stray(None);
    let owned = keys_of(1, 2).next().unwrap();
    for lingers in [true, false] {
        let mut view = view_of(2, vec![profile(2, Passing)]);
        view.lingering.extend(lingers.then(|| process(1)));
        nodes[1].set_view(at(1), Arc::new(view));
        for key in [held, owned] {
            assert_eq!(nodes[1].locate(at(1), key, None).is_err(), lingers);
        }
    }
}

#[test]
fn an_owner_that_never_noticed_its_outage_keeps_its_keys_and_learns_of_new_ones() {
    let [shared, new] = [0, 1].map(|index| keys_of(2, 2).nth(index).unwrap());
    let mut nodes = cluster(&healthy(2), None);
    nodes[1].accept(at(0), shared, None, Stream).unwrap();
    nodes[0].set_view(at(1), Arc::new(view(1, &healthy(1))));
    for key in [shared, new] {
        nodes[0].accept(at(1), key, None, Stream).unwrap();
    }
    change(&mut nodes, at(2), &healthy(2));
    assert_eq!(nodes[0].take_released(), [shared]);
    assert_eq!(nodes[1].take_released(), []);
    let refusal = nodes[1].accept(at(2), new, None, Stream);
    assert_eq!(refusal, Err(Refusal::Elsewhere(process(1))));
}

#[test]
fn only_holders_are_asked_again_and_only_once_a_minute() {
    let (mut nodes, key) = stray(None);
    assert_eq!(settle(&mut nodes, at(59)), 0);
    assert_eq!(settle(&mut nodes, at(60)), 1);
    nodes[0].finish(at(60), key, Stream, Unseen);
    assert_eq!(settle(&mut nodes, at(120)), 1);
    assert_eq!(settle(&mut nodes, at(1000)), 0);
}
