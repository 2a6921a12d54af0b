//! Interfaces through which the router calls into higher layers. Simulations leave them unset.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use ringpost_common::config::WebhookEvent;
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, UserId};
use ringpost_messaging::feed::Payload;
use ringpost_protocol::api::sessions::SessionCommand;

use super::replies::ReplyTo;
use super::session::Session;

/// The router's callbacks. They may run under a shard lock, so they must not block or call back
/// into the router.
#[derive(Debug, Default)]
pub struct Hooks {
    /// `None` without `--webhook-url`.
    pub events: Option<Arc<dyn EventSink>>,
    /// `None` in a simulation.
    pub commands: Option<Arc<dyn CommandSink>>,
}

impl Hooks {
    /// Emits a webhook event that bypasses the event feed, if the backend subscribes to its kind.
    pub(super) fn emit(&self, user: &UserId, payload: Payload) {
        if let Some(sink) = &self.events
            && sink.wants(payload.kind())
        {
            sink.emit(user, payload);
        }
    }
}

/// Receives events about users.
pub trait EventSink: Debug + Send + Sync {
    /// Returns whether events of this kind should be emitted.
    fn wants(&self, kind: WebhookEvent) -> bool;

    /// Receives an event. Events for the same user arrive in order.
    fn emit(&self, user: &UserId, payload: Payload);
}

/// Receives client commands that other nodes relay for sessions without a WebSocket.
pub trait CommandSink: Debug + Send + Sync {
    /// Delivers a command to the session with this secret ID. Returns `Offline` if there is no such
    /// session, or `Busy` if its queue is full.
    fn deliver(&self, key: &[u8; 16], command: Bytes) -> Outcome;
}

/// Grants and revokes the permissions of this node's sessions.
///
/// Unlike [`Hooks`], these methods are called with no lock held, and may call back into the router.
pub(crate) trait SessionControl: Debug + Send + Sync {
    /// Executes a backend's session command, and replies once it has taken effect.
    fn execute_command(&self, order: SessionCommand, reply_to: ReplyTo);

    /// Revokes the permissions that a session derived from its user's membership in `room`.
    fn membership_ended(&self, session: &Arc<Session>, room: &RoomName);
}
