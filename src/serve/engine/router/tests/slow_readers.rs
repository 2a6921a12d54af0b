//! Traffic to a slow client is dropped or held back, and the session stays open.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ringpost_chat::Resume;
use ringpost_common::id::{RoomName, UserId};
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::Reply;
use ringpost_protocol::client::json;
use ringpost_protocol::client::{Join, JoinRoom, Page, Qos, Recipient, SendMeta, SendRequest};
use ringpost_protocol::websocket::frame;
use serde_json::Value;

use super::{run_for, standalone_node};
use crate::router::testing::{ManualClock, bootstrap, session};
use crate::router::{Router, Session};

/// The outbox limit. It equals about 13 message bodies.
const OUTBOX_BYTES: usize = 128 * 1024;
/// The size of each test message's body, excluding its quotes.
const BODY_BYTES: usize = 10_000;

/// A standalone node with two sessions.
struct Node {
    router: Router,
    clock: Arc<ManualClock>,
    sender: Arc<Session>,
    /// A session that has joined the lobby.
    reader: Arc<Session>,
}

fn lobby() -> RoomName {
    RoomName::new("lobby").unwrap()
}

/// Drains a session's outbox.
pub(super) fn read(session: &Session) -> Vec<Value> {
    let mut replies = Vec::new();
    while let Poll::Ready(taken) = session
        .outbox()
        .poll_take(&Context::from_waker(Waker::noop()))
    {
        session.outbox().written(taken.bytes);
        for frames in taken
            .into_outgoing()
            .map(|outgoing| json::encode(&outgoing))
        {
            let texts = frame::split(&frames).map(|bytes| frame::parts(bytes).1);
            replies.extend(texts.map(|text| {
                serde_json::from_slice::<Value>(text)
                    .unwrap_or_else(|_| panic!("invalid JSON: {}", text.escape_ascii()))
            }));
        }
    }
    replies
}

impl Node {
    /// Starts the node and both sessions, with empty outboxes.
    fn new() -> Self {
        let (mut router, clock) = standalone_node(1 << 20);
        router.config.node.limits.outbound_bytes_max = OUTBOX_BYTES;
        bootstrap(&router);
        run_for(&router, &clock, Duration::from_millis(250));
        let [sender, reader] =
            ["sender", "reader"].map(|name| session(&router, &UserId::new(name).unwrap()));
        let node = Self {
            router,
            clock,
            sender,
            reader,
        };
        node.join_lobby(&node.reader, None);
        // Discard the welcome frames and the join reply.
        read(&node.sender);
        read(&node.reader);
        node
    }

    /// Joins `session` to the lobby, resuming from `since` if it is set.
    fn join_lobby(&self, session: &Arc<Session>, since: Option<Resume>) {
        self.join_all(session, &[lobby()], since);
    }

    /// Joins `session` to `rooms` in one request with the ID `j`.
    fn join_all(&self, session: &Arc<Session>, rooms: &[RoomName], since: Option<Resume>) {
        let join = Join {
            id: "j".into(),
            rooms: rooms
                .iter()
                .map(|room| JoinRoom::new(room.clone(), since))
                .collect(),
            single: rooms.len() == 1,
            expires_at: None,
            token_data: None,
        };
        let mut joining = self.router.begin_join(session, join, false).unwrap();
        while self.router.join_next(&mut joining) {}
    }

    /// Sends large messages with IDs counting up from 0. Returns their receipts.
    fn send_large_messages(&self, count: usize, to: &Recipient, qos: Qos) -> Vec<Value> {
        let body = format!("\"{}\"", "x".repeat(BODY_BYTES));
        for id in 0..count {
            let send = SendRequest {
                id: id.to_string().into(),
                to: to.clone(),
                body: body.as_str().into(),
                qos,
                notify: false,
                echo: true,
                meta: SendMeta::default(),
            };
            self.router.send(&self.sender, &send);
            while self.router.fan_out_next() {}
        }
        read(&self.sender)
    }

    /// Alternates between reading and advancing the clock until nothing more arrives.
    fn catch_up(&self) -> Vec<Value> {
        let mut all = read(&self.reader);
        loop {
            run_for(&self.router, &self.clock, Duration::from_millis(100));
            let more = read(&self.reader);
            if more.is_empty() {
                return all;
            }
            all.extend(more);
        }
    }
}

#[test]
fn transient_messages_are_dropped_and_counted_and_leave_space_for_stored_ones() {
    let inbox = Recipient::from(&UserId::new("reader").unwrap());
    for to in [
        inbox.clone(),
        Recipient::from(&lobby()),
        Recipient::Everyone,
    ] {
        let node = Node::new();
        // A broadcast would also be dropped for the sender.
        if to == Recipient::Everyone {
            node.router.close(&node.sender);
        }
        // 50 messages are about four times the outbox limit, so some must be dropped.
        node.send_large_messages(50, &to, Qos::AtMostOnce);
        assert!(!node.reader.outbox().is_closing(), "{to:?}");
        // A stored message still fits. It arrives last, and is recognizable by its offset.
        node.send_large_messages(1, &inbox, Qos::AtLeastOnce);
        let mut received = read(&node.reader);
        assert!(received.pop().unwrap()["offset"].is_u64(), "{to:?}");
        let dropped = node.router.counters().slow_reader_messages_dropped.get();
        assert!(dropped > 0);
        // Every transient message was either delivered or counted as dropped.
        assert_eq!(received.len() as u64 + dropped, 50, "{to:?}");
    }
}

#[test]
fn only_delivered_transient_messages_count_as_sent() {
    let node = Node::new();
    let receipts = node.send_large_messages(50, &node.reader.user().into(), Qos::AtMostOnce);
    // The first receipts belong to the delivered messages, and the rest to the dropped ones.
    let (sent, failed) = receipts.split_at(read(&node.reader).len());
    assert!(sent.iter().all(|frame| frame["status"] == "sent"));
    assert!(
        !failed.is_empty()
            && failed
                .iter()
                .all(|frame| frame["error"]["code"] == "unreachable")
    );
}

#[test]
fn lagging_listener_catches_up_from_history() {
    let node = Node::new();
    node.send_large_messages(60, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    // About 600 KB were sent, but live delivery stopped before all of it was queued.
    assert!(node.reader.outbox().bytes() < 2 * OUTBOX_BYTES);
    assert_eq!(node.router.counters().slow_reader_catch_ups.get(), 1);
    // Once the client reads again, it receives all 60 messages in order.
    let ids: Vec<_> = node
        .catch_up()
        .iter()
        .map(|frame| frame["id"].clone())
        .collect();
    assert_eq!(ids, (0..60).map(|id| id.to_string()).collect::<Vec<_>>());
    assert!(!node.router.stats().room_reports()[&lobby()].is_unsettled);
}

#[test]
fn listener_behind_the_history_sees_a_gap_and_stays_joined() {
    let node = Node::new();
    // Send more than the room's history retains, so that the reader cannot catch up fully.
    node.send_large_messages(200, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    let received = node.catch_up();
    // The gap is reported once, and delivery continues through the last message.
    let gaps = received
        .iter()
        .filter(|frame| frame["code"] == "unknown" && frame["room"] == "lobby");
    assert_eq!(gaps.count(), 1);
    assert_eq!(received.last().unwrap()["id"], "199");
}

#[test]
fn only_events_displace_events_and_the_client_is_notified() {
    let node = Node::new();
    node.send_large_messages(50, &Recipient::from(&lobby()), Qos::AtMostOnce);
    // The outbox is now full of transient messages. A long user ID makes each event large.
    let visitor = session(&node.router, &UserId::new(&"v".repeat(250)).unwrap());
    for _ in 0..300 {
        node.join_lobby(&visitor, None);
        node.router.leave(&visitor, &lobby());
    }
    let received = read(&node.reader);
    let events = received
        .iter()
        .filter(|frame| frame["room"] == "lobby")
        .count() as u64;
    let dropped = node.router.counters().slow_reader_events_dropped.get();
    assert!(events > 100 && dropped > 100);
    // 300 joins and 300 leaves were each either delivered or counted as dropped.
    assert_eq!(events + dropped, 600);
    assert_eq!(
        received
            .iter()
            .filter(|frame| frame["code"] == "unknown")
            .count(),
        1
    );
}

#[test]
fn stalled_client_is_closed_only_after_frames_were_dropped() {
    let node = Node::new();
    let is_closed_after = |count| {
        node.send_large_messages(count, &Recipient::from(&lobby()), Qos::AtMostOnce);
        node.reader.outbox().close_if_overrun();
        node.reader.outbox().close_code() == Some(4413)
    };
    // Five messages fit in the outbox. Another 50 overflow it.
    assert!(!is_closed_after(5));
    assert!(is_closed_after(50));
}

#[test]
fn pages_that_arrive_together_are_all_queued() {
    let node = Node::new();
    node.send_large_messages(10, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    for _ in 0..16 {
        node.router
            .history(&node.sender, "h", Some(lobby()), Page::default(), None);
    }
    node.sender.send_reply(Reply::Left { id: "l".into() });
    // All 16 history pages arrive, plus the final reply.
    assert_eq!(read(&node.sender).len(), 17);
}

#[test]
fn user_over_budget_catches_up_later() {
    let node = Node::new();
    node.send_large_messages(3, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    read(&node.reader);
    // Exhaust the user's budget, then request a replay. It is deferred until the budget recovers.
    node.reader.charge(u32::MAX);
    node.join_lobby(&node.reader, Some(Resume::Unknown));
    assert!(node.catch_up().is_empty());
    run_for(&node.router, &node.clock, Duration::from_secs(6));
    assert_eq!(node.catch_up().len(), 4);
}

#[test]
fn the_measured_time_of_a_page_is_charged_to_the_user_across_reconnects() {
    let node = Node::new();
    let user = UserId::new("busy").unwrap();
    // Fetches 300 pages, each from a new session of the same user, and returns the final debt.
    let debt_after_pages = |cpu_time| {
        super::CPU_PER_READING.set(cpu_time);
        let mut debt = Duration::ZERO;
        for _ in 0..300 {
            let busy = session(&node.router, &user);
            node.router
                .history(&busy, "h", Some(lobby()), Page::default(), None);
            debt = busy.charge(0);
            node.router.close(&busy);
        }
        debt
    };
    assert!(debt_after_pages(Duration::from_micros(1)).is_zero());
    assert!(!debt_after_pages(Duration::from_millis(1)).is_zero());
}

/// Counts the frames of type `message`.
fn count_messages(replies: &[Value]) -> usize {
    replies
        .iter()
        .filter(|frame| frame["type"] == "message")
        .count()
}

/// Reads like a connection does, resuming delivery whenever the outbox drains. The clock does not
/// advance.
fn drain(node: &Node) -> Vec<Value> {
    let mut all = read(&node.reader);
    while node.reader.take_delivery_paused() {
        node.router.resume_delivery(&node.reader);
        all.extend(read(&node.reader));
    }
    all
}

#[test]
fn lagging_listener_catches_up_regardless_of_its_budget() {
    let node = Node::new();
    node.send_large_messages(60, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    node.reader.charge(u32::MAX);
    assert_eq!(count_messages(&node.catch_up()), 60);
}

#[test]
fn replay_progresses_while_the_user_stays_in_debt() {
    let node = Node::new();
    node.send_large_messages(20, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    node.catch_up();
    node.join_lobby(&node.reader, Some(Resume::Unknown));
    // Exhaust the budget before each step, for 20 s. The replay must still deliver everything.
    let mut received = 0;
    for _ in 0..80 {
        node.reader.charge(u32::MAX);
        run_for(&node.router, &node.clock, Duration::from_millis(250));
        received += count_messages(&read(&node.reader));
    }
    assert_eq!(received, 20);
}

#[test]
fn refetched_first_pages_do_not_block_a_large_join() {
    let node = Node::new();
    let rooms: Vec<_> = (0..100)
        .map(|n| RoomName::new(&format!("r{n}")).unwrap())
        .collect();
    for room in &rooms {
        node.send_large_messages(7, &Recipient::from(room), Qos::AtLeastOnce);
    }
    let user = UserId::new("tabs").unwrap();
    for _ in 0..5 {
        let tab = session(&node.router, &user);
        read(&tab);
        node.join_all(&tab, &rooms, Some(Resume::Unknown));
        assert!(read(&tab).iter().any(|frame| frame["id"] == "j"));
        node.router.close(&tab);
    }
}

#[test]
fn rooms_and_inbox_take_turns_when_the_outbox_drains() {
    let node = Node::new();
    let quiet = RoomName::new("quiet").unwrap();
    node.join_all(&node.reader, std::slice::from_ref(&quiet), None);
    node.send_large_messages(90, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    node.send_large_messages(1, &Recipient::from(&quiet), Qos::AtLeastOnce);
    node.sender.release_id("0");
    node.send_large_messages(1, &node.reader.user().into(), Qos::AtLeastOnce);
    run_for(&node.router, &node.clock, Duration::from_millis(50));
    let received = drain(&node);
    // 90 messages in the lobby, one in the quiet room, and one in the inbox.
    assert_eq!(count_messages(&received), 92);
    // Each of the three streams starts with ID 0. All three must arrive early, instead of waiting
    // behind the lobby's backlog.
    assert_eq!(
        received[..45]
            .iter()
            .filter(|frame| frame["id"] == "0")
            .count(),
        3
    );
    assert!(!node.router.stats().room_reports()[&lobby()].is_unsettled);
}

#[test]
fn lagging_listeners_share_a_page_budget_per_tick() {
    let node = Node::new();
    let listener = |n| session(&node.router, &UserId::new(&format!("m{n}")).unwrap());
    let listeners: Vec<_> = (0..150).map(listener).collect();
    for listener in &listeners {
        node.join_lobby(listener, None);
    }
    node.send_large_messages(60, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    // Empties a listener's outbox, and returns whether it contained anything.
    let discard_output = |listener: &Arc<Session>| {
        let bytes = listener.outbox().bytes();
        let cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(taken) = listener.outbox().poll_take(&cx) {
            listener.outbox().written(taken.bytes);
        }
        bytes > 0
    };
    assert!(listeners.iter().all(discard_output));
    let mut pages = vec![0; listeners.len()];
    for _ in 0..4 {
        node.router.tick();
        let before: usize = pages.iter().sum();
        for (listener, pages) in listeners.iter().zip(&mut pages) {
            *pages += usize::from(discard_output(listener));
        }
        // The first tick also has the previous tick's unused budget.
        assert!(pages.iter().sum::<usize>() - before <= if before == 0 { 128 } else { 64 });
    }
    // After four ticks, each of the 150 listeners has received at least one page.
    assert!(pages.iter().all(|pages| *pages > 0), "{pages:?}");
}

#[test]
fn handler_messages_are_dropped_for_a_slow_reader() {
    let node = Node::new();
    let body = format!("\"{}\"", "x".repeat(BODY_BYTES));
    let send_to_session = |_: &usize| {
        node.router
            .send_to_session(&node.reader, node.sender.user(), "m", &body)
    };
    // `send_to_session` returns whether it queued the message. Exactly those messages arrive.
    let taken = (0..50).filter(send_to_session).count();
    assert!(taken < 50 && !node.reader.outbox().is_closing());
    assert_eq!(read(&node.reader).len(), taken);
}
