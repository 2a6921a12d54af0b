//! Adapts an application's handler to the [`Hooks`] interface that sessions call.

use std::sync::Arc;

use ringpost_base::error::Rejection;
use ringpost_base::id::RoomName;
use ringpost_protocol::client::{RawMessage, SendRequest};

use super::session::{Connection, RawSession, Session};
use super::traits::{Handler, RawHandler};
use super::verdict::{Body, Incoming, SessionError, Verdict};
use crate::session::{Decision, Hooks};

/// The handler that the application started the node with.
#[doc(hidden)]
pub enum NodeHandler {
    /// Intercepts requests in Ringpost's client protocol.
    Standard(Arc<dyn Handler>),
    /// Implements a custom protocol on raw WebSocket messages.
    Raw(Arc<dyn RawHandler>),
}

impl NodeHandler {
    /// Binds the handler to `connection`, and returns the hooks for that session to call.
    pub fn bind(&self, connection: Connection) -> Arc<dyn Hooks> {
        match self {
            Self::Standard(handler) => Arc::new(BoundHandler {
                handler: Arc::clone(handler),
                session: Session(connection),
            }),
            Self::Raw(handler) => Arc::new(BoundHandler {
                handler: Arc::clone(handler),
                session: RawSession(connection),
            }),
        }
    }
}

/// A handler paired with the session that is passed to each of its methods.
struct BoundHandler<H: ?Sized, S> {
    handler: Arc<H>,
    session: S,
}

#[async_trait::async_trait]
impl Hooks for BoundHandler<dyn Handler, Session> {
    async fn on_open(&self) {
        self.handler.on_open(&self.session).await;
    }

    async fn on_send(&self, send: &SendRequest<'_>) -> Decision {
        match self
            .handler
            .on_message(&self.session, Incoming::from_request(send))
            .await
        {
            Verdict::Pass => Decision::Pass,
            Verdict::Rewrite { to, body } => Decision::Rewrite {
                to,
                body: body.into_text(),
            },
            Verdict::Reject(rejection) => Decision::Reject(rejection),
            Verdict::Handled => Decision::Taken,
        }
    }

    async fn on_join(&self, room: &RoomName) -> Result<(), Rejection> {
        self.handler.on_join(&self.session, room).await
    }

    async fn on_call(&self, method: &str, argument: &str) -> Option<Result<Box<str>, Rejection>> {
        let argument = Body::from_validated(argument);
        let result = self.handler.on_call(&self.session, method, &argument);
        Some(result.await?.map(Body::into_text))
    }

    async fn on_close_code(&self, code: u16) {
        if let Some(error) = session_error(&self.session, code) {
            self.handler.on_error(&self.session, error).await;
        }
    }

    async fn on_close(&self) {
        self.handler.on_close(&self.session).await;
    }
}

#[async_trait::async_trait]
impl Hooks for BoundHandler<dyn RawHandler, RawSession> {
    async fn on_open(&self) {
        self.handler.on_open(&self.session).await;
    }

    async fn on_raw(&self, message: RawMessage) {
        self.handler.on_message(&self.session, message).await;
    }

    async fn on_close_code(&self, code: u16) {
        if let Some(error) = session_error(&self.session, code) {
            self.handler.on_error(&self.session, error).await;
        }
    }

    async fn on_close(&self) {
        self.handler.on_close(&self.session).await;
    }
}

/// Maps a close code to the error to report. There is no error if the application closed the
/// connection itself, whatever code it used.
fn session_error(connection: &Connection, code: u16) -> Option<SessionError> {
    SessionError::from_close_code(code).filter(|_| !connection.was_closed_by_application())
}
