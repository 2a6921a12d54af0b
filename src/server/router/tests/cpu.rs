//! The CPU time that a request consumes on another node is charged to the requesting user.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::{RoomName, StreamKey};
use ringpost_messaging::conversations::requests;
use ringpost_messaging::presence::Query;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::conversation::RoomSelection;
use ringpost_protocol::client::{Page, Qos, Recipient};

use super::counting::message;
use super::session;
use super::slow_readers::read;
use super::two_nodes::Pair;
use crate::router::{Router, Session};

/// Makes a request for a room on the second node, where any work exceeds a user's burst allowance.
/// Asserts that only the requesting user ends up in debt.
fn assert_is_charged(request: impl Fn(&Router, &Arc<Session>, RoomName)) {
    let mut pair = Pair::new(1 << 20);
    pair.latency = 1;
    pair.run_until_settled();
    let node = Arc::clone(&pair.nodes[0]);
    let mut rooms = (0..100).map(|number| RoomName::new(&format!("r{number}")).unwrap());
    let room = rooms.find(|room| !node.topology().is_mine(room.as_str()));
    let [user, bystander] = [0, 1].map(|index| session(&node, &pair.users[index]));
    pair.run(Duration::from_secs(2));
    // Discard the welcome.
    read(&user);

    pair.cpu_of_second = Duration::from_secs(1);
    request(&node, &user, room.unwrap());
    // `charge(0)` returns the current debt. Nothing is charged until the reply arrives.
    assert!(user.charge(0).is_zero());
    pair.run(Duration::from_millis(500));
    assert_eq!(read(&user).len(), 1);
    assert!(!user.charge(0).is_zero());
    assert!(bystander.charge(0).is_zero());
}

#[test]
fn a_stored_message_is_charged() {
    assert_is_charged(|node, user, room| {
        let to = Recipient::Stream(StreamKey::Room(room));
        node.send(user, &message("m", to, Qos::AtLeastOnce));
    });
}

#[test]
fn a_page_of_history_is_charged() {
    assert_is_charged(|node, user, room| {
        node.history(user, "h", Some(room), Page::default(), None);
    });
}

#[test]
fn a_room_list_is_charged() {
    assert_is_charged(|node, user, room| {
        let call = requests::rooms(user, "q", RoomSelection::Named(vec![room]));
        node.call_conversations(call, Some(user.cpu()));
    });
}

#[test]
fn a_presence_query_is_charged() {
    assert_is_charged(|node, user, room| {
        node.query_presence(Query::users(user, "p", room, None), Some(user.cpu()));
    });
}
