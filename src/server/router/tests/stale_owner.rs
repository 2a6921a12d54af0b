//! Answers that no commit stands behind. An owner gives them only once its replica has confirmed that it still is the owner.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::{RoomName, StreamKey};
use ringpost_cluster::map::fixture;
use ringpost_messaging::conversations::Call;
use ringpost_messaging::subsystem::Caller;
use ringpost_protocol::client::conversation::{MembersQuery, RoomsQuery};
use ringpost_protocol::client::{Page, Qos, Recipient, SendKind};
use tokio::sync::oneshot;

use super::counting::message;
use super::slow_readers::read;
use super::two_nodes::Pair;
use super::{map_of, publish, session, view_of};
use crate::router::Session;

const SECOND: Duration = Duration::from_secs(1);

/// The requests of [`Asked::new`].
const ALL: [&str; 4] = ["page", "not_found", "members", "rooms"];

/// Requests to the first node, about streams that it takes for its own.
struct Asked {
    session: Arc<Session>,
    lists: [(&'static str, oneshot::Receiver<bool>); 2],
}

impl Asked {
    fn new(pair: &Pair, session: Arc<Session>) -> Self {
        let (node, user) = (&pair.nodes[0], session.user());
        let room = RoomName::new(user.as_str()).unwrap();
        node.history(&session, "h", None, Page::default(), None);
        let to = Recipient::Stream(StreamKey::Room(room.clone()));
        let mut edit = message("e", to, Qos::AtLeastOnce);
        edit.meta.kind = SendKind::Edit { target: "m".into() };
        node.send(&session, &edit);
        let (done, members) = oneshot::channel();
        let (after, limit) = (None, 10);
        let caller = Caller::new(move |page| _ = done.send(Result::is_ok(&page)));
        node.call_conversations(
            Call::ListMembers(room, MembersQuery { after, limit }, None, caller),
            None,
        );
        let (done, rooms) = oneshot::channel();
        let caller = Caller::new(move |page| _ = done.send(Result::is_ok(&page)));
        node.call_conversations(
            Call::ListRooms(user.clone(), RoomsQuery::default().into(), None, caller),
            None,
        );
        let lists = [("members", members), ("rooms", rooms)];
        Self { session, lists }
    }

    /// Returns the requests that have got a final answer since the last call.
    fn answered(&mut self) -> Vec<&'static str> {
        let frames = read(&self.session);
        let mut answered = Vec::new();
        let has_page = frames.iter().any(|frame| frame["type"] == "history");
        let is_rejected = frames
            .iter()
            .any(|frame| frame["error"]["code"] == "not_found");
        answered.extend(has_page.then_some("page"));
        answered.extend(is_rejected.then_some("not_found"));
        for (name, list) in &mut self.lists {
            answered.extend((list.try_recv() == Ok(true)).then_some(*name));
        }
        answered
    }
}

/// Returns two nodes with all their copies, and a session of the first one at home.
fn settled() -> (Pair, Arc<Session>) {
    let mut pair = Pair::new(1 << 20);
    pair.run_until_settled();
    let session = session(&pair.nodes[0], &pair.users[0]);
    pair.run(SECOND);
    (pair, session)
}

#[test]
fn an_owner_gives_no_page_list_or_final_rejection_before_its_replica_has_confirmed_it() {
    let (mut pair, session) = settled();
    let mut asked = Asked::new(&pair, session);
    // A round trip takes 300 ms.
    pair.run(SECOND / 4);
    assert_eq!(asked.answered(), [""; 0]);
    pair.run(SECOND / 4);
    assert_eq!(asked.answered(), ALL);
}

#[test]
fn an_owner_that_was_replaced_unnoticed_gives_no_page_list_or_final_rejection() {
    let (mut pair, session) = settled();
    (pair.is_silent, pair.is_first_stale) = (true, true);
    let second = Arc::clone(&pair.nodes[1]);
    let mut map = map_of(&second);
    fixture::elect(&mut map, &view_of("n2", &["n2"])).unwrap();
    publish(map, &[&second]);
    // The second node goes on alone, and stores the message that the first one will not find.
    pair.run(3 * SECOND);
    let room = RoomName::new(session.user().as_str()).unwrap();
    let sender = super::session(&second, &pair.users[1]);
    second.send(
        &sender,
        &message("m", Recipient::from(&room), Qos::AtLeastOnce),
    );
    assert_eq!(second.counters().accepted.get(), 1);

    pair.is_silent = false;
    assert!(pair.nodes[0].topology().is_mine(room.as_str()));
    let mut asked = Asked::new(&pair, session);
    pair.run(10 * SECOND);
    assert_eq!(asked.answered(), [""; 0]);
}
