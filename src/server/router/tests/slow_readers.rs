//! Traffic to a slow client is dropped or held back, and the session stays open.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ringpost_base::id::{RoomName, UserId};
use ringpost_chat::Resume;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::Reply;
use ringpost_protocol::client::json;
use ringpost_protocol::client::{Join, JoinRoom, Page, Qos, Recipient, SendMeta, SendRequest};
use ringpost_protocol::websocket::frame;
use serde_json::Value;

use super::{ManualClock, bootstrap, run_for, session, standalone_node};
use crate::router::{Router, Session};

const OUTBOX_BYTES: usize = 128 * 1024;
const BODY_BYTES: usize = 10_000;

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
        node.join(&node.reader, None);
        read(&node.sender);
        read(&node.reader);
        node
    }

    fn join(&self, session: &Arc<Session>, since: Option<Resume>) {
        self.join_all(session, &[lobby()], since);
    }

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
    fn send(&self, count: usize, to: &Recipient, qos: Qos) -> Vec<Value> {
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
        node.send(50, &to, Qos::AtMostOnce);
        assert!(!node.reader.outbox().is_closing(), "{to:?}");
        node.send(1, &inbox, Qos::AtLeastOnce);
        let mut got = read(&node.reader);
        assert!(got.pop().unwrap()["offset"].is_u64(), "{to:?}");
        let dropped = node.router.counters().slow_reader_messages_dropped.get();
        assert!(dropped > 0);
        assert_eq!(got.len() as u64 + dropped, 50, "{to:?}");
    }
}

#[test]
fn only_delivered_transient_messages_count_as_sent() {
    let node = Node::new();
    let receipts = node.send(50, &node.reader.user().into(), Qos::AtMostOnce);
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
    node.send(60, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    assert!(node.reader.outbox().bytes() < 2 * OUTBOX_BYTES);
    assert_eq!(node.router.counters().slow_reader_catch_ups.get(), 1);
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
    node.send(200, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    let got = node.catch_up();
    let gaps = got
        .iter()
        .filter(|frame| frame["code"] == "unknown" && frame["room"] == "lobby");
    assert_eq!(gaps.count(), 1);
    assert_eq!(got.last().unwrap()["id"], "199");
}

#[test]
fn only_events_displace_events_and_the_client_is_notified() {
    let node = Node::new();
    node.send(50, &Recipient::from(&lobby()), Qos::AtMostOnce);
    let visitor = session(&node.router, &UserId::new(&"v".repeat(250)).unwrap());
    for _ in 0..300 {
        node.join(&visitor, None);
        node.router.leave(&visitor, &lobby());
    }
    let got = read(&node.reader);
    let events = got.iter().filter(|frame| frame["room"] == "lobby").count() as u64;
    let dropped = node.router.counters().slow_reader_events_dropped.get();
    assert!(events > 100 && dropped > 100);
    assert_eq!(events + dropped, 600);
    assert_eq!(
        got.iter()
            .filter(|frame| frame["code"] == "unknown")
            .count(),
        1
    );
}

#[test]
fn stalled_client_is_closed_only_after_frames_were_dropped() {
    let node = Node::new();
    let is_closed_after = |count| {
        node.send(count, &Recipient::from(&lobby()), Qos::AtMostOnce);
        node.reader.outbox().close_if_overrun();
        node.reader.outbox().close_code() == Some(4413)
    };
    assert!(!is_closed_after(5));
    assert!(is_closed_after(50));
}

#[test]
fn pages_that_arrive_together_are_all_queued() {
    let node = Node::new();
    node.send(10, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    for _ in 0..16 {
        node.router
            .history(&node.sender, "h", Some(lobby()), Page::default(), None);
    }
    node.sender.send_reply(Reply::Left { id: "l".into() });
    assert_eq!(read(&node.sender).len(), 17);
}

#[test]
fn user_over_budget_catches_up_later() {
    let node = Node::new();
    node.send(3, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    read(&node.reader);
    node.reader.charge(u32::MAX);
    node.join(&node.reader, Some(Resume::Unknown));
    assert!(node.catch_up().is_empty());
    run_for(&node.router, &node.clock, Duration::from_secs(6));
    assert_eq!(node.catch_up().len(), 4);
}

#[test]
fn the_measured_time_of_a_page_is_charged_to_the_user_across_reconnects() {
    let node = Node::new();
    let user = UserId::new("busy").unwrap();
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

fn messages(replies: &[Value]) -> usize {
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
    node.send(60, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    node.reader.charge(u32::MAX);
    assert_eq!(messages(&node.catch_up()), 60);
}

#[test]
fn replay_progresses_while_the_user_stays_in_debt() {
    let node = Node::new();
    node.send(20, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    node.catch_up();
    node.join(&node.reader, Some(Resume::Unknown));
    let mut got = 0;
    for _ in 0..80 {
        node.reader.charge(u32::MAX);
        run_for(&node.router, &node.clock, Duration::from_millis(250));
        got += messages(&read(&node.reader));
    }
    assert_eq!(got, 20);
}

#[test]
fn refetched_first_pages_do_not_block_a_large_join() {
    let node = Node::new();
    let rooms: Vec<_> = (0..100)
        .map(|n| RoomName::new(&format!("r{n}")).unwrap())
        .collect();
    for room in &rooms {
        node.send(7, &Recipient::from(room), Qos::AtLeastOnce);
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
    node.send(90, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    node.send(1, &Recipient::from(&quiet), Qos::AtLeastOnce);
    node.sender.release_id("0");
    node.send(1, &node.reader.user().into(), Qos::AtLeastOnce);
    run_for(&node.router, &node.clock, Duration::from_millis(50));
    let got = drain(&node);
    assert_eq!(messages(&got), 92);
    assert_eq!(
        got[..45].iter().filter(|frame| frame["id"] == "0").count(),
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
        node.join(listener, None);
    }
    node.send(60, &Recipient::from(&lobby()), Qos::AtLeastOnce);
    let take = |listener: &Arc<Session>| {
        let bytes = listener.outbox().bytes();
        let cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(taken) = listener.outbox().poll_take(&cx) {
            listener.outbox().written(taken.bytes);
        }
        bytes > 0
    };
    assert!(listeners.iter().all(take));
    let mut pages = vec![0; listeners.len()];
    for _ in 0..4 {
        node.router.tick();
        let before: usize = pages.iter().sum();
        for (listener, pages) in listeners.iter().zip(&mut pages) {
            *pages += usize::from(take(listener));
        }
        // The first tick also has the previous tick's unused budget.
        assert!(pages.iter().sum::<usize>() - before <= if before == 0 { 128 } else { 64 });
    }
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
    let taken = (0..50).filter(send_to_session).count();
    assert!(taken < 50 && !node.reader.outbox().is_closing());
    assert_eq!(read(&node.reader).len(), taken);
}
