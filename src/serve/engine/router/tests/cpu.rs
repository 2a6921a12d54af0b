//! The CPU time that a request consumes on any node is charged to the requesting user.

use std::sync::Arc;
use std::time::Duration;

use ringpost_chat::Position;
use ringpost_chat::features::members::MembersQuery;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_messaging::conversations::workflow::Workflow;
use ringpost_messaging::conversations::{calls, requests};
use ringpost_messaging::presence::Query;
use ringpost_messaging::subsystem::{Caller, SessionHandle as _};
use ringpost_protocol::client::conversation::{MemberOptions, MemberUpdate, RoomSelection};
use ringpost_protocol::client::{Page, Qos, Recipient};

use super::counting::message;
use super::slow_readers::read;
use super::two_nodes::Pair;
use crate::router::testing::{CPU_PER_READING, session};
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

/// Runs a member's command for a room that node `owner` owns, from a session on the first node.
/// Asserts that the command succeeds with a frame of type `reply`, and that only its user is charged
/// for the owner's work.
fn assert_command_is_charged(
    owner: usize,
    reply: &str,
    request: impl Fn(&Arc<Session>, RoomName, Position) -> Workflow,
) {
    let mut pair = Pair::new(1 << 20);
    pair.latency = 1;
    pair.run_until_settled();
    let node = Arc::clone(&pair.nodes[0]);
    let mut rooms = (0..100).map(|number| RoomName::new(&format!("r{number}")).unwrap());
    let is_owned = |room: &RoomName| pair.nodes[owner].topology().is_mine(room.as_str());
    let room = rooms.find(is_owned).unwrap();
    let key = StreamKey::Room(room.clone());
    let [user, bystander] = [0, 1].map(|index| session(&node, &pair.users[index]));
    let members = vec![user.user().clone(), bystander.user().clone()];
    let update = MemberUpdate::new(members, Vec::new(), MemberOptions::default()).unwrap();
    let done = Caller::new(|count| assert_eq!(count, Ok(2)));
    node.run_workflow(calls::update_members(room.clone(), update, done), None);
    pair.run(Duration::from_secs(2));
    // Give the members something to read, so that `read` has to write.
    let to = Recipient::Stream(key.clone());
    node.send(&pair.sender, &message("m", to, Qos::AtLeastOnce));
    pair.run(Duration::from_secs(2));
    let end = pair.nodes[owner].read_served(&key, |served, _| served.position(served.committed));
    read(&user);
    assert!(user.charge(0).is_zero());

    // Only the owner's measurements report any time. A local command starts during the call.
    let slow = Duration::from_secs(1);
    if owner == 0 {
        CPU_PER_READING.set(slow);
    } else {
        pair.cpu_of_second = slow;
    }
    node.run_workflow(request(&user, room, end.unwrap()), Some(user.cpu()));
    CPU_PER_READING.take();
    pair.run(Duration::from_millis(500));
    let frames = read(&user);
    let response = frames.iter().find(|frame| frame["id"] == "c").unwrap();
    assert_eq!(response["type"], reply, "{response}");
    assert!(response["error"].is_null(), "{response}");
    assert!(!user.charge(0).is_zero(), "owner {owner}");
    assert!(bystander.charge(0).is_zero(), "owner {owner}");
}

#[test]
fn a_write_command_is_charged_locally_and_on_a_peer() {
    for owner in [0, 1] {
        assert_command_is_charged(owner, "receipt", |user, room, end| {
            requests::mark_read(user, "c", room, Some(end))
        });
    }
}

#[test]
fn a_query_command_is_charged_locally_and_on_a_peer() {
    for owner in [0, 1] {
        assert_command_is_charged(owner, "members", |user, room, _| {
            requests::members(user, "c", room, MembersQuery::default())
        });
    }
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
        let call = requests::rooms(
            user,
            "q",
            RoomSelection::Named(vec![room]),
            false,
            usize::MAX,
            node.room_orders(),
        );
        node.run_workflow(call, Some(user.cpu()));
    });
}

#[test]
fn a_presence_query_is_charged() {
    assert_is_charged(|node, user, room| {
        node.query_presence(Query::users(user, "p", room, None), Some(user.cpu()));
    });
}
