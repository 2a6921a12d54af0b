//! The chat workload: conversations whose members are all online, and read every message.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::backend::add_members;
use crate::{Client, Cluster, Node, TIMEOUT, scaled};

/// Conversations of equal size. Every user is in one of them.
pub struct Readers {
    rooms: Vec<Vec<Member>>,
    sent: usize,
}

struct Member {
    client: Client,
    /// The number of requests that have no receipt yet.
    pending: usize,
    /// The number of frames received, other than receipts.
    frames: usize,
}

impl Readers {
    /// Creates the conversations, and connects their members. `url` returns a user's URL on a node.
    pub fn connect(
        cluster: &Cluster,
        rooms: usize,
        members: usize,
        url: impl Fn(&Node, &str) -> String,
    ) -> Self {
        let node = &cluster.nodes[0];
        let open = |room| {
            let users: Vec<_> = (0..members).map(|n| format!("user{room}-{n}")).collect();
            add_members(node, &format!("room{room}"), &users);
            let connect = |user: &String| Member {
                client: Client::welcomed(&url(node, user)).0,
                pending: 0,
                frames: 0,
            };
            users.iter().map(connect).collect()
        };
        let rooms = (0..rooms).map(open).collect();
        Self { rooms, sent: 0 }
    }

    /// Sends `count` messages to the rooms in turn, one per `interval`, and waits for all receipts.
    /// Returns the number of frames that the members have received, other than receipts.
    pub fn chat(&mut self, count: usize, interval: Duration) -> usize {
        let mut due = Instant::now();
        for _ in 0..count {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            due += interval;
            self.send_and_read();
        }
        let finish = |member: &mut Member| {
            while member.pending > 0 {
                member.receive();
            }
            std::mem::take(&mut member.frames)
        };
        self.rooms.iter_mut().flatten().map(finish).sum()
    }

    fn send_and_read(&mut self) {
        let (round, index) = (self.sent / self.rooms.len(), self.sent % self.rooms.len());
        let (id, room) = (self.sent.to_string(), format!("room{index}"));
        self.sent += 1;
        let members = &mut self.rooms[index];
        let sender = round % members.len();
        let body = json!({"text": "x".repeat(128)});
        members[sender]
            .request(&json!({"type": "send", "id": id, "to": {"room": room}, "body": body}));
        for (index, member) in members.iter_mut().enumerate() {
            let mut frames = std::iter::repeat_with(|| member.receive());
            let message = frames.find(|frame| frame["type"] == "message" && frame["id"] == id);
            let message = message.expect("the frames never end");
            if index != sender {
                member.request(&json!({"type": "read", "id": id, "room": room,
                    "epoch": message["epoch"], "offset": message["offset"]}));
            }
        }
    }
}

impl Member {
    fn request(&mut self, request: &serde_json::Value) {
        self.client.send_json(request);
        self.pending += 1;
    }

    fn receive(&mut self) -> serde_json::Value {
        let frame = self.client.recv_json(scaled(TIMEOUT));
        if frame["type"] == "receipt" {
            assert_eq!(frame["status"], "accepted", "{frame}");
            self.pending -= 1;
        } else {
            self.frames += 1;
        }
        frame
    }
}
