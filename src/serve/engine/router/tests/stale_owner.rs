//! Responses and deliveries that are not backed by a recent commit. An owner only sends them after
//! its replica confirms that it is still the owner.

use std::sync::Arc;
use std::time::Duration;

use ringpost_chat::features::members::MembersQuery;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_map::fixture;
use ringpost_messaging::conversations::{calls, lists};
use ringpost_messaging::subsystem::Caller;
use ringpost_protocol::client::conversation::RoomsQuery;
use ringpost_protocol::client::{Page, Qos, Recipient, SendKind};
use tokio::sync::oneshot;

use super::counting::message;
use super::slow_readers::read;
use super::two_nodes::Pair;
use super::{map_of, publish, view_of};
use crate::router::Session;
use crate::router::testing::session;

const SECOND: Duration = Duration::from_secs(1);

/// The requests that [`Requests::new`] makes.
const ALL: [&str; 4] = ["page", "not_found", "members", "rooms"];

/// Requests to the first node for streams that it believes it owns.
struct Requests {
    session: Arc<Session>,
    lists: [(&'static str, oneshot::Receiver<bool>); 2],
}

impl Requests {
    fn new(pair: &Pair, session: Arc<Session>) -> Self {
        let node = &pair.nodes[0];
        let user = session.user();
        let room = RoomName::new(user.as_str()).unwrap();
        node.history(&session, "h", None, Page::default(), None);
        let to = Recipient::Stream(StreamKey::Room(room.clone()));
        let mut edit = message("e", to, Qos::AtLeastOnce);
        edit.meta.kind = SendKind::Edit { target: "m".into() };
        node.send(&session, &edit);
        let (done, members) = oneshot::channel();
        let after = None;
        let limit = 10;
        let caller = Caller::new(move |page| _ = done.send(Result::is_ok(&page)));
        node.run_workflow(
            calls::list_members(room, MembersQuery { after, limit }, None, caller),
            None,
        );
        let (done, rooms) = oneshot::channel();
        let caller = Caller::new(move |page| _ = done.send(Result::is_ok(&page)));
        node.run_workflow(
            lists::list_rooms(
                user.clone(),
                RoomsQuery::default().into(),
                None,
                node.room_orders(),
                caller,
            ),
            None,
        );
        let lists = [("members", members), ("rooms", rooms)];
        Self { session, lists }
    }

    /// Returns the requests that have received a final response since the last call.
    fn completed(&mut self) -> Vec<&'static str> {
        let frames = read(&self.session);
        let mut completed = Vec::new();
        let has_page = frames.iter().any(|frame| frame["type"] == "history");
        let is_rejected = frames
            .iter()
            .any(|frame| frame["error"]["code"] == "not_found");
        completed.extend(has_page.then_some("page"));
        completed.extend(is_rejected.then_some("not_found"));
        for (name, list) in &mut self.lists {
            completed.extend((list.try_recv() == Ok(true)).then_some(*name));
        }
        completed
    }
}

/// Returns two fully replicated nodes, and a session on the first one for a user that it owns.
fn settled() -> (Pair, Arc<Session>) {
    let mut pair = Pair::new(1 << 20);
    pair.run_until_settled();
    let session = session(&pair.nodes[0], &pair.users[0]);
    pair.run(SECOND);
    (pair, session)
}

/// Silences the network, and lets the second node take over without the first one knowing.
fn depose_first(pair: &mut Pair) {
    (pair.is_silent, pair.is_first_stale) = (true, true);
    let mut map = map_of(&pair.nodes[1]);
    fixture::elect(&mut map, &view_of("n2", &["n2"])).unwrap();
    publish(map, &[&pair.nodes[1]]);
    pair.run(3 * SECOND);
}

/// Sends a stored message from the first node to a user that it owns.
fn send_to(pair: &Pair, user: &UserId) {
    let to = Recipient::Stream(StreamKey::from(user));
    pair.nodes[0].send(&pair.sender, &message("m", to, Qos::AtLeastOnce));
}

/// Returns two idle nodes, and an offline user on the first one who has an unread message.
fn with_unread_message() -> (Pair, UserId) {
    let (mut pair, _) = settled();
    let user = pair.users[1].clone();
    send_to(&pair, &user);
    pair.run(2 * SECOND);
    assert_eq!(pair.nodes[0].counters().accepted.get(), 1);
    (pair, user)
}

/// Returns how many messages a session has received since the last call.
fn received(session: &Session) -> usize {
    let frames = read(session).into_iter();
    frames.filter(|frame| frame["type"] == "message").count()
}

#[test]
fn reads_and_final_rejections_wait_for_replica_confirmation() {
    let (mut pair, session) = settled();
    let mut requests = Requests::new(&pair, session);
    // A round trip takes 300 ms.
    pair.run(SECOND / 4);
    assert_eq!(requests.completed(), [""; 0]);
    pair.run(SECOND / 4);
    assert_eq!(requests.completed(), ALL);
}

#[test]
fn stale_owner_serves_no_reads_or_final_rejections() {
    let (mut pair, session) = settled();
    depose_first(&mut pair);
    // The second node continues alone, and stores a message that the first will not find.
    let second = Arc::clone(&pair.nodes[1]);
    let room = RoomName::new(session.user().as_str()).unwrap();
    let sender = super::session(&second, &pair.users[1]);
    second.send(
        &sender,
        &message("m", Recipient::from(&room), Qos::AtLeastOnce),
    );
    assert_eq!(second.counters().accepted.get(), 1);

    pair.is_silent = false;
    assert!(pair.nodes[0].topology().is_mine(room.as_str()));
    let mut requests = Requests::new(&pair, session);
    pair.run(10 * SECOND);
    assert_eq!(requests.completed(), [""; 0]);
}

#[test]
fn unread_messages_wait_for_replica_confirmation() {
    let (mut pair, user) = with_unread_message();
    let session = session(&pair.nodes[0], &user);
    pair.run(SECOND / 4);
    assert_eq!(received(&session), 0);
    pair.run(SECOND / 4);
    assert_eq!(received(&session), 1);
}

#[test]
fn stale_owner_delivers_no_unread_messages() {
    let (mut pair, user) = with_unread_message();
    depose_first(&mut pair);
    pair.is_silent = false;
    let session = session(&pair.nodes[0], &user);
    pair.run(10 * SECOND);
    assert_eq!(received(&session), 0);
}

#[test]
fn new_message_waits_for_confirmation_only_after_a_slow_commit() {
    // With a round trip of 1.2 s, even the explicit confirmation is no longer recent on arrival.
    for (latency, delay_ms) in [(15, 300), (60, 2400)] {
        let (mut pair, session) = settled();
        pair.run(SECOND);
        pair.latency = latency;
        send_to(&pair, session.user());
        pair.run(Duration::from_millis(delay_ms - 100));
        assert_eq!(received(&session), 0, "before {delay_ms} ms");
        pair.run(SECOND / 5);
        assert_eq!(received(&session), 1, "after {delay_ms} ms");
    }
}

#[test]
fn new_message_waits_for_confirmation_during_a_handoff() {
    let (mut pair, session) = settled();
    // The first node proposes the handoff, but never learns the result.
    pair.is_first_stale = true;
    for node in &pair.nodes {
        let view = Arc::clone(&node.topology().view);
        let mut members = view.members.clone();
        members[0].draining = true;
        node.apply_view(Arc::new(view.with_members(members)));
    }
    pair.run(2 * SECOND);
    send_to(&pair, session.user());
    let is_accepted = (0..400).any(|_| {
        pair.run(SECOND / 100);
        pair.nodes[0].counters().accepted.get() == 1
    });
    assert!(is_accepted, "writes resume if the handoff takes too long");
    assert_eq!(received(&session), 0);
    pair.run(SECOND / 2);
    assert_eq!(received(&session), 1);
}
