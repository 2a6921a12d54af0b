//! The session type that is passed to handlers.

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use hyper::http::Extensions;
use ringpost_base::util::lock::locked_ignoring_poison;
use ringpost_common::error::{CloseCode, ErrorCode};
use ringpost_common::id::{RoomName, SessionId, UserId};

use super::handle::{Handle, new_message_id};
use super::verdict::Body;
pub use ringpost_messaging::auth::login::Claims;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::Close;

use crate::router;

/// A client session, as passed to a [`Handler`](super::Handler).
///
/// Clones refer to the same session. It is safe to keep one after the session has ended, at which
/// point operations on it have no effect.
#[derive(Clone)]
pub struct Session(Arc<Shared>);

struct Shared {
    session: Arc<router::Session>,
    handle: Handle,
    remote: SocketAddr,
    /// Application state, keyed by type. Does not allocate while empty.
    values: Mutex<Extensions>,
    /// Whether the application initiated the close.
    closed_by_application: AtomicBool,
}

impl Session {
    #[doc(hidden)]
    pub fn new(session: Arc<router::Session>, handle: Handle, remote: SocketAddr) -> Self {
        Self(Arc::new(Shared {
            session,
            handle,
            remote,
            values: Mutex::default(),
            closed_by_application: AtomicBool::new(false),
        }))
    }

    /// Returns the session ID, which is unique within this node.
    pub fn id(&self) -> SessionId {
        self.0.session.id()
    }

    /// Returns the user that the session belongs to.
    pub fn user(&self) -> &UserId {
        self.0.session.user()
    }

    /// Returns the client's address.
    ///
    /// Behind a proxy, this is the proxy's address unless the proxy is listed in
    /// `--trusted-proxies` and forwards the client's address. The port is 0 if the proxy forwards
    /// only the IP address.
    pub fn remote_addr(&self) -> SocketAddr {
        self.0.remote
    }

    /// Returns the claims of the user's token, or `None` if tokens are not enabled.
    ///
    /// The claims are parsed again on every call.
    pub fn claims(&self) -> Option<Arc<Claims>> {
        self.0
            .session
            .claims()
            .map(|claims| Arc::new(claims.to_map()))
    }

    /// Returns the node's [`Handle`], which can send to other users and rooms.
    pub fn handle(&self) -> &Handle {
        &self.0.handle
    }

    /// Returns `true` if the connection is neither closed nor closing.
    pub fn is_open(&self) -> bool {
        !self.0.session.outbox().is_closing()
    }

    /// Attaches a value to the session, and returns the previous value of the same type, if any.
    ///
    /// Attached values are dropped along with the last clone of the session.
    pub fn insert<T: Any + Send + Sync>(&self, value: T) -> Option<Arc<T>> {
        locked_ignoring_poison(&self.0.values).insert(Arc::new(value))
    }

    /// Returns the value of type `T` that was attached with [`Self::insert`], if any.
    pub fn get<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        locked_ignoring_poison(&self.0.values).get().cloned()
    }

    /// Queues a message for this session only. To reach all of the user's sessions, use
    /// [`Handle::send`].
    ///
    /// The client receives a transient (QoS 0) `message` on its `inbox` stream. `from` can be any
    /// user ID, even one that never connects.
    ///
    /// Returns `false` if the session is closing, or if the message was dropped because the client
    /// is reading too slowly.
    pub fn send(&self, from: &UserId, body: impl Into<Body>) -> bool {
        let router = &self.handle().router;
        let body = body.into();
        router.send_to_session(&self.0.session, from, &new_message_id(), body.as_str())
    }

    /// Joins a room on the client's behalf, without sending the client a receipt.
    ///
    /// Once this method returns, the session is in the room and receives its messages.
    ///
    /// # Errors
    /// - [`ErrorCode::NotAllowed`] if the session is already in the maximum number of rooms.
    /// - [`ErrorCode::Unreachable`] if the room's owner does not respond in time.
    /// - [`ErrorCode::Unknown`] if the session has ended, or the client's own request to join the
    ///   room is in progress.
    pub async fn join(&self, room: &RoomName) -> Result<(), ErrorCode> {
        if !self.is_open() {
            return Err(ErrorCode::Unknown);
        }
        let handle = self.handle();
        let joined = handle.permissions.join_for_handler(&self.0.session, room)?;
        let joined = async { joined.await.unwrap_or(Err(ErrorCode::Unknown)) };
        handle.unless_stopped(joined, ErrorCode::Unknown).await
    }

    /// Leaves a room on the client's behalf, without sending the client a receipt. Returns `true`
    /// if the session was in the room.
    pub fn leave(&self, room: &RoomName) -> bool {
        let handle = self.handle();
        let session = &self.0.session;
        let was_in_room = handle.router.leave(session, room);
        handle.permissions.after_leaving(session, room);
        was_in_room
    }

    /// Closes the connection once its queued messages have been written. Returns `false` if it was
    /// already closing.
    ///
    /// `reason` is truncated to fit in a Close frame. Clients reconnect after any code below 4500,
    /// so use [`CloseCode::Disconnected`] if the client should stay disconnected.
    pub fn close(&self, code: CloseCode, reason: &str) -> bool {
        self.close_as(code.number(), reason)
    }

    /// Like [`Self::close`], but with an application-defined code in the range 4000-4999.
    ///
    /// Clients reconnect only after codes up to 4499. If `code` is out of range, this method does
    /// nothing and returns `false`.
    pub fn close_with(&self, code: u16, reason: &str) -> bool {
        (4000..=4999).contains(&code) && self.close_as(code, reason)
    }

    fn close_as(&self, code: u16, reason: &str) -> bool {
        let initiated = self.0.session.outbox().close(Close::new(code, reason));
        self.0
            .closed_by_application
            .fetch_or(initiated, Ordering::Relaxed);
        initiated
    }

    pub(crate) fn was_closed_by_application(&self) -> bool {
        self.0.closed_by_application.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("user", self.user())
            .field("id", &self.id())
            .field("remote", &self.0.remote)
            .finish_non_exhaustive()
    }
}
