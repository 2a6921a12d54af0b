//! Ticks on an idle node.

use std::time::Duration;

use futures_util::FutureExt as _;
use ringpost_common::id::StreamKey;
use ringpost_protocol::client::{Qos, Recipient};

use super::counting::message;
use super::two_nodes::Pair;
use crate::router::pace::IDLE_TICK_MS;
use crate::router::{Router, TICK};

const SECOND: Duration = Duration::from_secs(1);
const TICKS_PER_SECOND: u128 = SECOND.as_millis() / TICK.as_millis();
const IDLE_TICKS_PER_SECOND: u128 = 1000 / IDLE_TICK_MS as u128;

fn shard_ticks(router: &Router) -> Vec<u128> {
    router.shards.each().map(|shard| shard.ticks).collect()
}

/// Runs for one second, and returns how many ticks each of the first node's shards ran, in
/// ascending order.
fn ticks_in_a_second(pair: &mut Pair) -> Vec<u128> {
    let before = shard_ticks(&pair.nodes[0]);
    pair.run(SECOND);
    let all = shard_ticks(&pair.nodes[0]).into_iter().zip(before);
    let mut counts: Vec<_> = all.map(|(after, before)| after - before).collect();
    counts.sort_unstable();
    counts
}

fn all_idle(pair: &mut Pair) -> bool {
    let counts = ticks_in_a_second(pair);
    counts.iter().all(|count| *count == IDLE_TICKS_PER_SECOND)
}

fn idle_pair() -> Pair {
    let mut pair = Pair::new(1 << 20);
    pair.run_until_settled();
    pair.run(5 * SECOND);
    assert!(all_idle(&mut pair));
    pair
}

fn send(pair: &mut Pair) {
    let to = Recipient::Stream(StreamKey::Inbox(pair.users.pop_front().unwrap()));
    pair.nodes[0].send(&pair.sender, &message("m1", to, Qos::AtLeastOnce));
}

#[test]
fn neither_metrics_nor_the_disk_wake_the_shards() {
    let mut pair = idle_pair();
    let node = &pair.nodes[0];
    assert_eq!(
        (
            node.stats().stream_counts().held,
            node.stats().session_count()
        ),
        (0, 1)
    );
    node.changes_written();
    assert!(all_idle(&mut pair));
}

#[test]
fn a_message_wakes_its_shard_for_a_while() {
    let mut pair = idle_pair();
    send(&mut pair);
    let counts = ticks_in_a_second(&mut pair);
    assert_eq!(counts.last(), Some(&TICKS_PER_SECOND));
    assert_eq!(counts[counts.len() / 2], IDLE_TICKS_PER_SECOND);
    assert_eq!(pair.nodes[0].counters().accepted.get(), 1);
    pair.run(3 * SECOND);
    assert!(all_idle(&mut pair));
}

#[test]
fn shard_waiting_for_a_replica_runs_every_tick() {
    let mut pair = idle_pair();
    pair.is_silent = true;
    send(&mut pair);
    pair.run(2 * SECOND);
    assert_eq!(ticks_in_a_second(&mut pair).last(), Some(&TICKS_PER_SECOND));
}

#[test]
fn an_idle_node_skips_ticks_until_a_message_wakes_it() {
    let mut pair = idle_pair();
    let is_woken = |pair: &Pair| pair.nodes[0].shards.woken().now_or_never().is_some();
    // Discard the notification from startup.
    is_woken(&pair);
    pair.run(SECOND);
    assert!(pair.nodes[0].is_idle() && !is_woken(&pair));
    send(&mut pair);
    assert!(!pair.nodes[0].is_idle() && is_woken(&pair));
    pair.run(4 * SECOND);
    assert!(pair.nodes[0].is_idle());
}
