//! What the router reports to the parts of a node above it. A simulation has none of them.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use ringpost_base::config::WebhookEvent;
use ringpost_base::error::Outcome;
use ringpost_base::id::{RoomName, UserId};
use ringpost_messaging::feed::Payload;
use ringpost_protocol::api::sessions::SessionOrder;

use super::replies::ReplyTo;
use super::session::Session;

/// The listeners of a router. Their methods must neither block nor call the router, which may hold a shard's lock.
#[derive(Debug, Default)]
pub(crate) struct Hooks {
    /// `None` without `--webhook-url`.
    pub events: Option<Arc<dyn EventSink>>,
    /// `None` in a simulation.
    pub commands: Option<Arc<dyn CommandSink>>,
}

impl Hooks {
    /// Emits an event that is not in the feed, if the backend wants it.
    pub(super) fn emit(&self, user: &UserId, payload: Payload) {
        if let Some(sink) = &self.events
            && sink.wants(payload.kind())
        {
            sink.emit(user, payload);
        }
    }
}

/// Takes events about users.
pub(crate) trait EventSink: Debug + Send + Sync {
    /// Returns whether events of this kind are of any use. Only those are emitted.
    fn wants(&self, kind: WebhookEvent) -> bool;

    /// Takes an event. The events of one user arrive in their order.
    fn emit(&self, user: &UserId, payload: Payload);
}

/// Takes the commands that other nodes pass on for clients without a WebSocket.
pub(crate) trait CommandSink: Debug + Send + Sync {
    /// Gives a command to the session with this secret id. Returns `Offline` without one, and `Busy` if too many commands
    /// wait.
    fn deliver(&self, key: &[u8; 16], command: Bytes) -> Outcome;
}

/// Gives and takes the rights of this node's sessions. It is none of the [`Hooks`]: the router holds no lock when it calls these
/// methods, and they may call the router.
pub(crate) trait SessionControl: Debug + Send + Sync {
    /// Carries out a backend's order, and answers when it has taken effect.
    fn take_order(&self, order: SessionOrder, reply_to: ReplyTo);

    /// Ends the rights that a session had because its user was a member of a room.
    fn membership_ended(&self, session: &Arc<Session>, room: &RoomName);
}

/// What operators may ask of the program that runs a node. It has read the settings, and it owns the log.
pub trait ProgramControls: Debug + Send + Sync {
    /// Returns the running settings without secrets, by their keys in a file, and the present `log_filter`.
    fn settings(&self) -> serde_json::Map<String, serde_json::Value>;

    /// Returns whether [`Self::set_log_filter`] would take this text.
    fn is_log_filter(&self, filter: &str) -> bool;

    /// Replaces the filter of the log; an empty one brings back the first. Returns the new filter, or `None` if the text is
    /// none. Then nothing has changed.
    fn set_log_filter(&self, filter: &str) -> Option<String>;
}
