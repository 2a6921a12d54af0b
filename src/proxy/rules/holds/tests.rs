//! The rules one at a time. The simulation covers their interplay.

use crate::rules::mode::AppState::{self, Down, Passing};

use super::Kind::{Exchange, Stream};
use super::Outcome::{Rejected, Served, Unseen};
use super::*;
use crate::rules::fixture::{changed, healthy, id, view};

const DELAY: Duration = Duration::from_secs(3);

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn seen_by(number: usize, view: &View) -> Arc<View> {
    let members = view.members.clone();
    Arc::new(View::new(id(number), view.seed, view.partitions, members))
}

/// Returns n1, n2, … with this view, once all have answered each other.
fn cluster(view: &View, rebalance: Option<u64>) -> Vec<Holds> {
    let timing = Timing {
        handoff_delay: DELAY,
        rebalance: rebalance.map(at),
        awaits_exit: true,
    };
    let numbers = 1..=view.members.len();
    let start = |number| Holds::new(seen_by(number, view), timing, 7);
    let mut nodes: Vec<_> = numbers.map(start).collect();
    settle(&mut nodes, at(0));
    nodes
}

/// Delivers questions until none is due, and returns how many there were.
fn settle(nodes: &mut [Holds], now: Duration) -> usize {
    let mut count = 0;
    loop {
        let before = count;
        for from in 0..nodes.len() {
            for ask in nodes[from].take_asks(now) {
                let to = nodes.iter_mut().find(|it| it.view.me == ask.to.node);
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

fn change(nodes: &mut [Holds], now: Duration, view: &View) {
    for (number, node) in (1..).zip(nodes.iter_mut()) {
        node.set_view(now, seen_by(number, view));
    }
    settle(nodes, now);
}

/// Returns keys that this node owns when all of `count` apps are healthy.
fn keys_of(number: usize, count: usize) -> impl Iterator<Item = Key> {
    let view = healthy(count);
    let keys = (1..).map(|it: u64| Key(it.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    keys.filter(move |key| is_owner(&view, view.partitions.at(key.0), &id(number)))
}

/// Returns two nodes and a key of n2, with a request in progress at n1 since before second 0.
fn stray(rebalance: Option<u64>) -> (Vec<Holds>, Key) {
    let key = keys_of(2, 2).next().unwrap();
    let mut nodes = cluster(&view(&[Passing, Down]), rebalance);
    nodes[0].accept(at(0), key, None, Stream).unwrap();
    change(&mut nodes, at(0), &healthy(2));
    (nodes, key)
}

fn use_once(node: &mut Holds, now: Duration, key: Key) {
    node.accept(now, key, None, Stream).unwrap();
    node.finish(now, key, Stream, Served);
}

#[test]
fn the_owner_takes_a_released_key_only_after_the_delay_and_an_answer() {
    let (mut nodes, key) = stray(None);
    let elsewhere = |number| Err(Refusal::Elsewhere(id(number)));
    assert_eq!(nodes[1].accept(at(1), key, None, Stream), elsewhere(1));
    nodes[0].release_all();
    assert_eq!(nodes[0].take_released(), [key]);
    let releasing = |seconds| Err(Refusal::Releasing(at(seconds)));
    assert_eq!(nodes[0].accept(at(20), key, None, Stream), releasing(3));
    nodes[0].finish(at(20), key, Stream, Served);
    assert_eq!(nodes[0].accept(at(22), key, None, Stream), releasing(1));
    for (second, expected) in [(22, elsewhere(1)), (23, Ok(()))] {
        let doubted = nodes[1].accept(at(second), key, Some(&id(1)), Stream);
        assert_eq!(doubted, Err(unanswered(&id(1))));
        settle(&mut nodes, at(second));
        assert_eq!(nodes[1].accept(at(second), key, None, Stream), expected);
    }
    assert_eq!(nodes[0].accept(at(23), key, None, Stream), elsewhere(2));
}

#[test]
fn keys_move_throughout_the_second_half_of_the_rebalance_period() {
    let mut nodes = cluster(&view(&[Passing, Down]), Some(120));
    for key in keys_of(2, 2).take(100).chain(keys_of(1, 2).take(100)) {
        nodes[0].accept(at(0), key, None, Stream).unwrap();
    }
    // A change that is undone within a minute starts the period anew.
    change(&mut nodes, at(0), &healthy(2));
    nodes[0].tick(at(59));
    change(&mut nodes, at(59), &view(&[Passing, Down]));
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
    assert!(matches!(refusal, Err(Refusal::Full(_))));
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
fn an_answer_from_before_a_change_does_not_count_even_if_the_membership_recurs() {
    let key = keys_of(2, 2).next().unwrap();
    let apps: [&[AppState]; 2] = [&[Passing, Down], &[Passing, Passing]];
    let [without, with] = apps.map(view);
    let mut nodes = cluster(&without, None);
    nodes[0].set_view(at(1), seen_by(1, &with));
    nodes[1].set_view(at(1), seen_by(2, &with));
    let ask = nodes[1].take_asks(at(1)).remove(0);
    let delayed = nodes[0].answer(at(1), &ask.question);
    change(&mut nodes, at(2), &without);
    nodes[0].accept(at(2), key, None, Stream).unwrap();
    nodes[1].set_view(at(3), seen_by(2, &with));
    nodes[1].take_asks(at(3));
    nodes[1].on_answer(at(3), &ask, delayed);
    assert_eq!(
        nodes[1].accept(at(99), key, None, Stream),
        Err(unanswered(&id(1)))
    );
}

#[test]
fn an_owner_that_never_noticed_its_outage_keeps_its_keys_and_learns_of_new_ones() {
    let [shared, new] = [0, 1].map(|index| keys_of(2, 2).nth(index).unwrap());
    let mut nodes = cluster(&healthy(2), None);
    nodes[1].accept(at(0), shared, None, Stream).unwrap();
    let paused = changed(&healthy(2), 1, |member| member.state = MemberState::Down);
    nodes[0].set_view(at(1), seen_by(1, &paused));
    for key in [shared, new] {
        nodes[0].accept(at(1), key, None, Stream).unwrap();
    }
    change(&mut nodes, at(2), &healthy(2));
    assert_eq!(nodes[0].take_released(), [shared]);
    assert_eq!(nodes[1].take_released(), []);
    let refusal = nodes[1].accept(at(2), new, None, Stream);
    assert_eq!(refusal, Err(Refusal::Elsewhere(id(1))));
}

#[test]
fn a_release_that_is_long_over_does_not_count_against_a_new_hold() {
    let (mut nodes, key) = stray(None);
    nodes[0].release_all();
    nodes[0].finish(at(59), key, Stream, Served);
    assert_eq!(nodes[0].take_released(), [key]);
    // The owner hears of the release, and is then paused while n1 takes the key again.
    settle(&mut nodes, at(60));
    let paused = changed(&healthy(2), 1, |member| member.state = MemberState::Down);
    nodes[0].set_view(at(70), seen_by(1, &paused));
    nodes[0].accept(at(70), key, None, Stream).unwrap();
    change(&mut nodes, at(80), &healthy(2));
    assert_eq!(nodes[0].take_released(), []);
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

#[test]
fn a_node_that_stays_unreachable_releases_its_void_holds() {
    let (mut nodes, key) = stray(None);
    let unreached = changed(&healthy(2), 0, |member| member.standing.is_reached = false);
    change(&mut nodes, at(1), &unreached);
    change(&mut nodes, at(2), &healthy(2));
    change(&mut nodes, at(10), &unreached);
    nodes[0].tick(at(14));
    assert_eq!(nodes[0].take_released(), []);
    nodes[0].tick(at(15));
    assert_eq!(nodes[0].take_released(), [key]);
}
