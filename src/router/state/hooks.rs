//! What the router reports to the parts of a node above it. A simulation has none of them.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;

use super::replies::ReplyTo;
use crate::config::WebhookEvent;
use crate::error::Outcome;
use crate::events::Payload;
use crate::id::{RoomName, UserId};
use crate::partition::Lookup;
use crate::router::session::Session;
use crate::store::{ArchivePage, Coverage};

/// The listeners of a router. Their methods must neither block nor call the router, which may hold a shard's lock.
#[derive(Debug, Default)]
pub(crate) struct Hooks {
    /// `None` without `--webhook-url`.
    pub events: Option<Arc<dyn EventSink>>,
    /// `None` without `--access-url`.
    pub access_cache: Option<Arc<dyn AccessCache>>,
    /// `None` in a simulation.
    pub commands: Option<Arc<dyn CommandSink>>,
}

/// Work of an owner that needs the archive.
#[derive(Debug)]
pub enum ArchiveRequest {
    /// Completes a page, which has the messages of its stream.
    Page {
        page: Box<ArchivePage>,
        coverage: Coverage,
        /// The user whose turn it takes. `None` for a backend.
        user: Option<UserId>,
        reply_to: ReplyTo,
    },
    /// Finds the target of a change.
    Lookup(Box<Lookup>),
}

/// Takes events about users.
pub(crate) trait EventSink: Debug + Send + Sync {
    /// Returns whether events of this kind are of any use. Only those are emitted.
    fn wants(&self, kind: WebhookEvent) -> bool;

    /// Takes an event. The events of one user arrive in their order.
    fn emit(&self, user: &UserId, payload: Payload);
}

/// Remembers what users may do.
pub(crate) trait AccessCache: Debug + Send + Sync {
    /// Forgets the rights of a user whom a backend disconnects or unsubscribes. Called before the user's sessions are changed.
    fn forget(&self, user: &UserId);
}

/// Takes the commands that other nodes pass on for clients without a WebSocket.
pub(crate) trait CommandSink: Debug + Send + Sync {
    /// Gives a command to the session with this secret id. Returns `Offline` without one, and `Busy` if too many commands
    /// wait.
    fn deliver(&self, key: &[u8; 16], command: Bytes) -> Outcome;
}

/// Keeps the rights of sessions in step with a backend's orders. It is none of the [`Hooks`]: the router holds no lock when
/// it calls these methods, and they may call the router.
pub(crate) trait SessionRights: Debug + Send + Sync {
    /// A backend has added a session to a room, for good or until a time in milliseconds since the Unix epoch.
    fn subscribed(&self, session: &Arc<Session>, room: &RoomName, expires_at: Option<u64>);

    /// A backend has removed a session from a room, or its user from the members.
    fn unsubscribed(&self, session: &Arc<Session>, room: &RoomName);

    /// A backend has replaced the expiry of a session's token.
    fn expiry_changed(&self, session: &Arc<Session>);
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
