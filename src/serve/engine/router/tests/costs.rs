//! Guards the number of packets, operations and frames per message, which determine its CPU time.

use std::sync::Arc;
use std::time::Duration;

use ringpost_chat::features::members::UpdateMembers;
use ringpost_chat::{Grant, Position, Version};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::Call;
use ringpost_messaging::conversations::requests::mark_read;
use ringpost_protocol::client::{Qos, Recipient};
use serde_json::Value;

use super::counting::message;
use super::slow_readers::read;
use super::two_nodes::Pair;
use super::{local_user, standalone_node};
use crate::router::continuation::Continuation;
use crate::router::testing::{bootstrap, session};
use crate::router::{Batches, Router, Session};

const SECOND: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(10);

/// A conversation on the first node, whose members are connected to the second.
struct Chat {
    pair: Pair,
    room: RoomName,
    members: Vec<Arc<Session>>,
}

impl Chat {
    fn of(members: usize) -> Self {
        let mut pair = Pair::with(1 << 20, |config| config.limits.peer_window = 1000);
        pair.latency = 0;
        pair.run(3 * SECOND);
        pair.run_until_settled();
        let room = RoomName::new(pair.users[0].as_str()).unwrap();
        let users = (0..).map(|n| UserId::new(&format!("m{n}")).unwrap());
        let users = users.filter(|user| pair.nodes[1].topology().is_mine(user.as_str()));
        let users: Vec<_> = users.take(members).collect();
        let mut chat = Self {
            pair,
            room,
            members: Vec::new(),
        };
        chat.update_members(users.clone(), Vec::new());
        let open = |user| session(&chat.pair.nodes[1], user);
        chat.members = users.iter().map(open).collect();
        chat.pair.run(3 * SECOND);
        chat.frames();
        chat
    }

    fn update_members(&mut self, add: Vec<UserId>, remove: Vec<UserId>) {
        let call = Call::new(UpdateMembers {
            room: self.room.clone(),
            add,
            grant: Grant::default(),
            remove,
            above: Version::default(),
        });
        self.pair.nodes[0].with_room(&self.room, |shard, ctx| {
            shard.execute_command(ctx, call, u64::MAX, Continuation::DISCARD);
        });
        self.pair.run(SECOND);
    }

    fn node(&self) -> &Router {
        &self.pair.nodes[1]
    }

    fn end(&self) -> Position {
        let key = StreamKey::Room(self.room.clone());
        let owner = &self.pair.nodes[0];
        let end = owner.read_served(&key, |served, _| served.position(served.committed));
        end.unwrap()
    }

    /// Sends a member's message, and returns its position.
    fn send(&mut self, member: usize, id: &str) -> Position {
        let send = message(id, Recipient::from(&self.room), Qos::AtLeastOnce);
        self.node().send(&self.members[member], &send);
        self.pair.run(5 * STEP);
        self.end()
    }

    fn mark_read(&self, member: usize, position: Position) {
        let workflow = mark_read(
            &self.members[member],
            "r",
            self.room.clone(),
            Some(position),
        );
        self.node().run_workflow(workflow, None);
    }

    /// Takes each member's frames.
    fn frames(&self) -> Vec<Vec<Value>> {
        self.members.iter().map(|session| read(session)).collect()
    }
}

fn of_type<'a>(frames: &'a [Value], kind: &'a str) -> impl Iterator<Item = &'a Value> {
    frames.iter().filter(move |frame| frame["type"] == kind)
}

#[test]
fn the_reads_of_a_message_take_two_operations_and_two_frames_per_member() {
    let mut chat = Chat::of(20);
    let position = chat.send(0, "m");
    for member in 1..20 {
        chat.mark_read(member, position);
        chat.pair.run(STEP);
    }
    chat.pair.run(10 * STEP);
    assert_eq!(chat.end().offset, position.offset + 2);
    for frames in chat.frames() {
        let entries = |frame: &Value| frame["reads"].as_array().unwrap().len();
        let reads: Vec<_> = of_type(&frames, "read").map(entries).collect();
        assert_eq!(reads, [1, 18]);
        let statuses: Vec<_> = of_type(&frames, "receipt")
            .map(|it| &it["status"])
            .collect();
        assert_eq!(statuses, ["accepted"]);
    }
}

#[test]
fn replies_to_deliveries_share_packets_with_receipts() {
    let mut chat = Chat::of(2);
    let before = chat.pair.packets;
    for id in 0..20 {
        let position = chat.send(0, &id.to_string());
        chat.mark_read(1, position);
        chat.pair.run(30 * STEP);
    }
    // A message or read is forwarded, replicated, acknowledged and delivered, and gets a receipt.
    // The two deliveries then need one more packet for both replies.
    let packets = chat.pair.packets - before;
    assert!((200..230).contains(&packets), "{packets}");
    assert_eq!(of_type(&chat.frames()[0], "read").count(), 20);
}

#[test]
fn a_members_message_or_removal_does_not_overtake_their_read() {
    let mut chat = Chat::of(4);
    let position = chat.send(0, "m");
    for member in 1..3 {
        chat.mark_read(member, position);
    }
    chat.send(2, "reply");
    chat.mark_read(3, position);
    chat.pair.run(STEP);
    chat.update_members(Vec::new(), vec![chat.members[3].user().clone()]);
    let frames = chat.frames();
    let kinds: Vec<_> = frames[1].iter().map(|frame| &frame["type"]).collect();
    let kinds: Vec<_> = kinds.into_iter().filter(|it| *it != "receipt").collect();
    assert_eq!(
        kinds,
        ["message", "read", "read", "message", "read", "member"]
    );
}

#[test]
fn a_burst_of_broadcasts_takes_one_write_per_session() {
    let (router, clock) = standalone_node(1 << 20);
    bootstrap(&router);
    super::run_for(&router, &clock, SECOND);
    let sender = session(&router, &local_user(&router));
    let receiver = session(&router, &UserId::new("receiver").unwrap());
    read(&receiver);
    let mut batches = Batches::default();
    for _ in 0..8 {
        let send = message("", Recipient::Everyone, Qos::AtMostOnce);
        router.enqueue(&sender, &send, &mut batches);
        // The sender's task may yield here, and the receiver's would then write.
        assert!(read(&receiver).is_empty());
    }
    router.flush(&sender, &mut batches);
    assert_eq!(read(&receiver).len(), 8);
}
