//! Requests that wait for the archive to make their room active.

use std::sync::Arc;

use ringpost_chat::features::archive_sync::{self, Fence};
use ringpost_chat::{FeedFilter, Message, Resume, SendCondition, Sequence};
use ringpost_common::config::Config;
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_messaging::subsystem::testing::partition_config;
use ringpost_protocol::link::{Append, Registration, ReplyBody, Request};
use tokio::sync::{mpsc, oneshot};

use super::request_self;
use crate::router::testing::{ManualClock, bootstrap, view};
use crate::router::{ArchivePort, ArchiveRequest, Router, RouterConfig};

type Reply = oneshot::Receiver<(Outcome, ReplyBody)>;

/// A node that is alone, and whose partitions have not been synced. The test plays its archive.
struct Node {
    port: ArchivePort,
    requests: mpsc::Receiver<ArchiveRequest>,
}

impl Node {
    fn new() -> Self {
        let view = view(&["n1"]);
        let mut config = RouterConfig::new(&Config::new(view.me.clone()), Arc::default());
        config.streams = partition_config();
        config.streams.feed.filter = FeedFilter::new(&[], true);
        config.streams.feed.bytes_max = 1 << 20;
        let router = Router::new(view, config, 1, Arc::new(ManualClock::new()));
        let (router, requests) = router.with_archive();
        bootstrap(&router);
        Self {
            port: ArchivePort(Arc::new(router)),
            requests,
        }
    }

    fn send(&self, room: &RoomName, id: usize) -> Reply {
        let from = UserId::new("ann").unwrap();
        let append = Append {
            to: StreamKey::Room(room.clone()),
            messages: vec![Message::new(&from, &id.to_string(), "1", 0, false)],
            previous: None,
            failed: Vec::new(),
            condition: SendCondition::Always,
            trace: None,
        };
        request_self(&self.port.0, Request::Append(append))
    }

    /// Syncs a room's partition with an empty database, and ends the room's activation.
    fn activate(&self, room: &RoomName) {
        let fence = Fence {
            sequence: Sequence {
                generation: 1,
                writes: 0,
            },
            ..Fence::default()
        };
        let partition = self.port.0.topology().view.partition(room.as_str());
        let ticket = self.port.read(partition, archive_sync::begin).unwrap();
        self.port
            .write(partition, |tx| archive_sync::finish(tx, ticket, &fence));
        self.port.end_activation(room, Ok(()));
    }
}

fn room(name: &str) -> RoomName {
    RoomName::new(name).unwrap()
}

fn outcome(reply: &mut Reply) -> Option<Outcome> {
    reply.try_recv().ok().map(|(outcome, _)| outcome)
}

#[test]
fn requests_share_one_activation_and_then_proceed_in_order() {
    let mut node = Node::new();
    let lobby = room("lobby");
    let mut replies = [1, 2].map(|id| node.send(&lobby, id));
    assert_eq!(replies.each_mut().map(outcome), [None; 2]);
    let request = node.requests.try_recv();
    assert!(matches!(request, Ok(ArchiveRequest::Activate { room, .. }) if room == lobby));
    assert!(node.requests.try_recv().is_err());

    node.activate(&lobby);
    assert_eq!(replies.each_mut().map(outcome), [Some(Outcome::Done); 2]);
    let partition = node.port.0.topology().view.partition(lobby.as_str());
    let stream = StreamKey::Room(lobby);
    let ids = node.port.read(partition, |view| {
        let entries = view.replica.streams().messages(&stream);
        Some(entries.map(|entry| entry.message.id()).collect::<String>())
    });
    assert_eq!(ids.as_deref(), Some("12"));
}

#[test]
fn a_room_holds_a_bounded_number_of_requests_and_fails_them_with_its_activation() {
    let node = Node::new();
    let lobby = room("lobby");
    let mut held: Vec<_> = (0..256).map(|id| node.send(&lobby, id)).collect();
    assert_eq!(outcome(&mut node.send(&lobby, 256)), Some(Outcome::Busy));
    assert_eq!(outcome(&mut node.send(&room("other"), 0)), None);

    node.port.end_activation(&lobby, Err(Outcome::Unreachable));
    let mut outcomes = held.iter_mut().map(outcome);
    assert!(outcomes.all(|outcome| outcome == Some(Outcome::Unreachable)));
    assert_eq!(outcome(&mut node.send(&lobby, 0)), None);
}

#[test]
fn a_reader_that_leaves_while_it_waits_is_not_registered_afterward() {
    let node = Node::new();
    let router = &node.port.0;
    let key = StreamKey::Room(room("lobby"));
    let session = SessionId(1);
    let registration = Registration {
        key: key.clone(),
        session,
        nonce: 1,
        since_ms: 0,
        resume: Some(Resume::Now),
        new: true,
        is_admitted: false,
        leaving_ms: 0,
    };
    let mut reply = request_self(router, Request::Register(registration));
    request_self(router, Request::Unregister(key, session));
    node.activate(&room("lobby"));
    assert_eq!(outcome(&mut reply), Some(Outcome::Busy));
}
