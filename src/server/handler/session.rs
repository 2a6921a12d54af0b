//! Sessions, for handlers.

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use hyper::http::Extensions;
use ringpost_base::error::{CloseCode, ErrorCode};
use ringpost_base::id::{RoomName, SessionId, UserId};
use ringpost_base::util::lock::locked_ignoring_poison;

use super::handle::Handle;
use super::handle::new_id;
use super::verdict::Body;
pub use ringpost_messaging::auth::login::Claims;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::{Close, Outgoing, RawMessage as Message};

use crate::router;

/// A client's connection, the common part of [`Session`] and [`RawSession`]. Clones share the
/// connection. A program may keep one after the connection has ended; it then does nothing.
#[derive(Clone)]
pub struct Connection(Arc<Shared>);

struct Shared {
    session: Arc<router::Session>,
    handle: Handle,
    remote: SocketAddr,
    /// The program's values. Needs no memory while it is empty.
    values: Mutex<Extensions>,
    /// True if the program has closed the connection.
    closed: AtomicBool,
}

impl Connection {
    pub(crate) fn new(session: Arc<router::Session>, handle: Handle, remote: SocketAddr) -> Self {
        Self(Arc::new(Shared {
            session,
            handle,
            remote,
            values: Mutex::default(),
            closed: AtomicBool::new(false),
        }))
    }

    /// The session's id, unique on its node.
    pub fn id(&self) -> SessionId {
        self.0.session.id()
    }

    /// The session's user.
    pub fn user(&self) -> &UserId {
        self.0.session.user()
    }

    /// The client's address, or the address of a proxy that is not in `--trusted-proxies` or does not name its clients.
    /// The port is 0 if the proxy does not name it.
    pub fn remote_addr(&self) -> SocketAddr {
        self.0.remote
    }

    /// The claims of the user's token; `None` if the node takes no tokens. Every call parses them again.
    pub fn claims(&self) -> Option<Arc<Claims>> {
        self.0
            .session
            .claims()
            .map(|claims| Arc::new(claims.to_map()))
    }

    /// The node's handle, for sending to others.
    pub fn handle(&self) -> &Handle {
        &self.0.handle
    }

    /// Returns true if the connection is neither closed nor closing.
    pub fn is_open(&self) -> bool {
        !self.0.session.outbox().is_closing()
    }

    /// Stores a value with the session, one per type, and returns the previous one. The
    /// values are dropped with the last clone of the connection.
    pub fn insert<T: Any + Send + Sync>(&self, value: T) -> Option<Arc<T>> {
        locked_ignoring_poison(&self.0.values).insert(Arc::new(value))
    }

    /// Returns the value of this type.
    pub fn get<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        locked_ignoring_poison(&self.0.values).get().cloned()
    }

    /// Closes the connection after its queued messages. Returns false if it was already closing. The reason is cut to
    /// the size that a Close frame allows. Clients reconnect unless the code is 4500 or higher, so
    /// use [`CloseCode::Disconnected`] to send one away.
    pub fn close(&self, code: CloseCode, reason: &str) -> bool {
        self.close_as(code.number(), reason)
    }

    /// Closes the connection with a code of the program's own, from 4000 to 4999; other codes do nothing. Clients
    /// reconnect after codes up to 4499 only. See [`Self::close`].
    pub fn close_with(&self, code: u16, reason: &str) -> bool {
        (4000..=4999).contains(&code) && self.close_as(code, reason)
    }

    fn close_as(&self, code: u16, reason: &str) -> bool {
        let first = self.0.session.outbox().close(Close::new(code, reason));
        self.0.closed.fetch_or(first, Ordering::Relaxed);
        first
    }

    pub(crate) fn was_closed_by_program(&self) -> bool {
        self.0.closed.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("user", self.user())
            .field("id", &self.id())
            .field("remote", &self.0.remote)
            .finish_non_exhaustive()
    }
}

/// A session that speaks Ringpost's protocol. All methods of [`Connection`] are available.
#[derive(Debug, Clone)]
pub struct Session(pub(crate) Connection);

impl Session {
    /// Queues a message for this session only: a `message` of the stream `inbox` that is not stored (qos 0). The sender
    /// need not be a user who ever connects. [`Handle::send`] reaches all sessions of the user.
    ///
    /// Returns false if the session is closing, or if the message is dropped because the client reads too slowly.
    pub fn send(&self, from: &UserId, body: impl Into<Body>) -> bool {
        let (router, body) = (&self.handle().router, body.into());
        router.say(&self.0.0.session, from, &new_id(), body.as_str())
    }

    /// Adds the session to a room, as if its client had asked, but without a receipt. Returns when the session is in
    /// the room, and gets its messages from then on.
    ///
    /// # Errors
    /// [`ErrorCode::NotAllowed`]: the session is in the maximum number of rooms. [`ErrorCode::Unreachable`]: the room's
    /// owner did not answer in time. [`ErrorCode::Unknown`]: the session has ended, or its client is joining the room.
    pub async fn join(&self, room: &RoomName) -> Result<(), ErrorCode> {
        if !self.is_open() {
            return Err(ErrorCode::Unknown);
        }
        let handle = self.handle();
        let joined = handle
            .permissions
            .join_for_handler(&self.0.0.session, room)?;
        let joined = async { joined.await.unwrap_or(Err(ErrorCode::Unknown)) };
        handle.unless_stopped(joined, ErrorCode::Unknown).await
    }

    /// Removes the session from a room, without a receipt. Returns true if it was in the room.
    pub fn leave(&self, room: &RoomName) -> bool {
        let (handle, session) = (self.handle(), &self.0.0.session);
        let was_there = handle.router.leave(session, room);
        handle.permissions.after_leaving(session, room);
        was_there
    }
}

impl Deref for Session {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.0
    }
}

/// A session of a [`RawHandler`](super::RawHandler). All methods of [`Connection`] are available.
#[derive(Debug, Clone)]
pub struct RawSession(pub(crate) Connection);

impl RawSession {
    /// Queues a message for the client. Returns false if the session is closing, for
    /// example because the client does not read (4413).
    pub fn send(&self, message: &Message) -> bool {
        self.0.0.session.push(Outgoing::Raw(message.clone()))
    }
}

impl Deref for RawSession {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.0
    }
}
