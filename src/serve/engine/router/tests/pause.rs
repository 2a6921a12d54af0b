//! How a node handles backend requests after a process pause.

use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::FutureExt as _;
use ringpost_common::error::ErrorCode;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_messaging::conversations::calls;
use ringpost_messaging::subsystem::Caller;
use ringpost_protocol::api::user::Removal;
use ringpost_protocol::client::{Qos, Receipt, Recipient, SendMeta, SendRequest};
use tokio::sync::oneshot;

use super::standalone_node;
use super::two_nodes::Pair;
use crate::router::pause::BEAT;
use crate::router::testing::ManualClock;
use crate::router::{DELAY_MAX, Router};
use crate::service::BackendService;

const SECOND: Duration = Duration::from_secs(1);

/// Advances the clock without running the node.
fn stall(clock: &ManualClock, time: Duration) {
    clock.advance(time);
}

/// Advances the clock by `time`, with a pause detector beat at every `BEAT` interval.
fn beat_for(router: &Router, clock: &ManualClock, time: Duration) {
    for _ in 0..time.as_millis() / BEAT.as_millis() {
        stall(clock, BEAT);
        router.pause_detector.beat();
    }
}

/// Runs both nodes, with beats on the first.
fn run(pair: &mut Pair, time: Duration) {
    for _ in 0..time.as_millis() / BEAT.as_millis() {
        pair.nodes[0].pause_detector.beat();
        pair.run(BEAT);
    }
}

/// Starts a standalone node whose pause detector has recorded its first beat.
fn start_node() -> (Arc<Router>, Arc<ManualClock>) {
    let (router, clock) = standalone_node(1 << 20);
    router.cluster.bootstrap();
    router.pause_detector.beat();
    (Arc::new(router), clock)
}

#[test]
fn requests_are_stale_until_the_backlog_of_a_pause_is_read() {
    let (router, clock) = start_node();
    let before = router.since_start();
    stall(&clock, DELAY_MAX);
    assert!(
        router.pause_detector.has_just_resumed(),
        "before the overdue beat"
    );
    // Half a second after the pause, the node may still be reading requests that queued up during
    // it.
    beat_for(&router, &clock, SECOND / 2);
    let in_backlog = router.since_start();
    assert!(router.pause_detector.has_just_resumed());
    beat_for(&router, &clock, SECOND);
    assert!(!router.pause_detector.has_just_resumed());
    assert!(router.pause_detector.is_stale(before) && router.pause_detector.is_stale(in_backlog));
    assert_eq!(router.counters().process_pauses.get(), 1);
}

#[test]
fn beats_are_fast_only_in_the_backlog_of_a_pause() {
    let (router, clock) = start_node();
    assert!(router.pause_detector.beat() > BEAT);
    stall(&clock, DELAY_MAX);
    assert_eq!(router.pause_detector.beat(), BEAT);
    beat_for(&router, &clock, SECOND);
    assert!(router.pause_detector.beat() > BEAT);
}

#[test]
fn late_beats_are_not_a_pause() {
    let (router, clock) = start_node();
    let before = router.since_start();
    for _ in 0..10 {
        // Each delay is just below the threshold, and the delays do not add up.
        stall(&clock, DELAY_MAX * 9 / 10);
        assert!(!router.pause_detector.is_stale(before));
        router.pause_detector.beat();
    }
}

#[test]
fn detects_a_pause_from_the_wall_clock_alone() {
    let (router, clock) = start_node();
    clock.advance_wall_clock(60_000);
    assert!(router.pause_detector.has_just_resumed());
}

#[test]
fn pause_aborts_a_pending_request() {
    let (router, clock) = start_node();
    let service = BackendService::new(Arc::clone(&router));
    let (reply_sender, reply_receiver) = oneshot::channel::<()>();
    let steps = async { reply_receiver.await.map(|()| "the next step") };
    let mut call = pin!(service.unless_stale(router.since_start(), steps));
    assert!(call.as_mut().now_or_never().is_none());
    stall(&clock, DELAY_MAX);
    beat_for(&router, &clock, 5 * SECOND);
    // The reply arrives after the pause, so the request fails instead of continuing.
    reply_sender.send(()).unwrap();
    let outcome = call.now_or_never().unwrap();
    assert_eq!(outcome.unwrap_err().code, ErrorCode::Unknown);
    assert_eq!(router.counters().api_stale_calls.get(), 1);
}

/// Returns two serving nodes and a room that the second one owns.
fn pair_with_room() -> (Pair, RoomName) {
    let mut pair = Pair::new(1 << 20);
    pair.latency = 2;
    run(&mut pair, 3 * SECOND);
    let mut rooms = (0..).map(|number| RoomName::new(&format!("r{number}")).unwrap());
    let room = rooms.find(|room| pair.nodes[1].topology().is_mine(room.as_str()));
    (pair, room.unwrap())
}

#[test]
fn erasure_requested_before_a_pause_is_not_sent_after_it() {
    for (pause, is_erased) in [(Duration::ZERO, true), (DELAY_MAX, false)] {
        let (mut pair, room) = pair_with_room();
        let (done, result) = mpsc::channel();
        let caller = Caller::new(move |erased: Result<_, _>| done.send(erased.is_ok()).unwrap());
        pair.nodes[0].run_workflow(calls::erase_room(room, None, caller), None);
        stall(&pair.clock, pause);
        run(&mut pair, 3 * SECOND);
        assert_eq!(result.try_recv(), Ok(is_erased));
    }
}

#[test]
fn pause_drops_pending_messages_from_backends_but_not_from_the_application() {
    // Nodes that have not met yet accept nothing, so the messages stay in their send queue.
    let mut pair = Pair::new(1 << 20);
    pair.nodes[0].pause_detector.beat();
    let service = BackendService::new(Arc::clone(&pair.nodes[0]));
    let from = UserId::new("shop").unwrap();
    let to = pair.users[0].clone();
    let message = |id: &'static str| SendRequest {
        id: id.into(),
        to: Recipient::Stream(StreamKey::Inbox(to.clone())),
        body: "1".into(),
        qos: Qos::AtLeastOnce,
        notify: false,
        echo: true,
        meta: SendMeta::default(),
    };
    let mut backend_receipt = service.send(&from, &message("1"), None);
    let mut application_receipt = service.send_for_application(&from, &message("2"));
    assert!(
        backend_receipt.try_recv().is_err(),
        "the message is still pending"
    );
    stall(&pair.clock, DELAY_MAX);
    run(&mut pair, 5 * SECOND);
    let rejected = backend_receipt.try_recv().unwrap().receipt;
    assert_eq!(rejected, ErrorCode::Unreachable.into());
    let accepted = application_receipt.try_recv().unwrap().receipt;
    assert!(matches!(accepted, Receipt::Accepted { .. }), "{accepted:?}");
}

#[tokio::test]
async fn paused_owner_skips_a_removal_delayed_on_its_link() {
    let (mut pair, room) = pair_with_room();
    let service = BackendService::new(Arc::clone(&pair.nodes[0]));
    let removal = Removal::AllIn(StreamKey::Room(room));
    let mut call = pin!(service.remove(&removal, None));
    // The first poll queries the owner's clock, and the second sends the removal.
    assert!(call.as_mut().now_or_never().is_none());
    run(&mut pair, SECOND / 2);
    assert!(call.as_mut().now_or_never().is_none());
    pair.clock.advance_wall_clock(2001);
    run(&mut pair, SECOND / 2);
    assert_eq!(pair.nodes[1].counters().removals_late.get(), 1);
    assert!(call.now_or_never().is_none(), "the removal is not done");
}
