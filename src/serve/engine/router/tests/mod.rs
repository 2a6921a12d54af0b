//! Socket-free router tests, and the fixtures they share.

mod batches;
mod calls;
mod cleanup;
mod commands;
mod costs;
mod counting;
mod cpu;
mod fan_out;
mod followers;
mod idle;
mod lost_nodes;
mod members;
mod moves;
mod new_owner;
mod parking;
mod pause;
mod recovery;
mod removal;
mod rooms;
mod slow_readers;
mod stale_map;
mod stale_owner;
mod two_nodes;
mod waiting;

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use ringpost_common::error::Outcome;
use ringpost_common::id::UserId;
use ringpost_messaging::subsystem::testing::view_of;
use ringpost_protocol::client::json;
use ringpost_protocol::link::{PeerId, ReplyBody, Request};
use tokio::sync::oneshot;

use super::testing::*;
use super::{Router, Session};

/// Advances the clock in steps, ticking after each one.
fn run_for(router: &Router, clock: &ManualClock, by: Duration) {
    let steps = by.as_millis().div_ceil(250).max(1);
    for _ in 0..steps {
        clock.advance(by / u32::try_from(steps).unwrap());
        // A single tick only handles some of the partitions.
        (0..5).for_each(|_| router.tick());
        commit_proposals(&[router]);
    }
}

/// Returns a user that this node owns.
fn local_user(router: &Router) -> UserId {
    let users = (0..100).map(|n| UserId::new(&format!("u{n}")).unwrap());
    let mut mine = users.filter(|user| router.topology().is_mine(user.as_str()));
    mine.next().unwrap()
}

/// Takes the next batch from a session's outbox, encoded as JSON.
fn take_output(session: &Session) -> String {
    let taken = session
        .outbox()
        .poll_take(&Context::from_waker(Waker::noop()));
    let Poll::Ready(taken) = taken else {
        return String::new();
    };
    let texts = taken
        .into_outgoing()
        .map(|outgoing| String::from_utf8_lossy(&json::encode(&outgoing)).into_owned());
    texts.collect()
}

/// Sends a request as `peer`, and returns the immediate response, if any.
fn request_from(router: &Router, peer: &str, request: Request) -> Option<(Outcome, ReplyBody)> {
    let node = NodeId::new(peer).unwrap();
    let replies = Arc::default();
    let generation = Generation(1);
    router.peer_requests(&PeerId { node, generation }, [(1, request)], &replies);
    replies
        .take()
        .pop()
        .map(|reply| (reply.outcome, reply.body))
}

/// Starts a request from a node to itself.
fn request_self(router: &Router, request: Request) -> oneshot::Receiver<(Outcome, ReplyBody)> {
    router.request_and_wait(router.me(), request, router.deadline())
}
