//! Binds a program's handler to a session.

use std::sync::Arc;

use ringpost_base::error::Rejection;
use ringpost_base::id::RoomName;
use ringpost_protocol::client::{RawMessage, SendRequest};

use super::session::{Connection, RawSession, Session};
use super::traits::{Handler, RawHandler};
use super::verdict::{Body, Incoming, SessionError, Verdict};
use crate::session::{Decision, Hooks};

/// The handler of a node.
pub(crate) enum Program {
    /// Judges the requests of clients.
    Requests(Arc<dyn Handler>),
    /// Handles all messages itself.
    Frames(Arc<dyn RawHandler>),
}

impl Program {
    /// Returns the hooks by which the session of `connection` calls the handler.
    pub(crate) fn bind(&self, connection: Connection) -> Arc<dyn Hooks> {
        match self {
            Self::Requests(handler) => Arc::new(BoundHandler {
                handler: Arc::clone(handler),
                session: Session(connection),
            }),
            Self::Frames(handler) => Arc::new(BoundHandler {
                handler: Arc::clone(handler),
                session: RawSession(connection),
            }),
        }
    }
}

/// A handler with the session that its calls are about.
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
            .on_message(&self.session, Incoming::of(send))
            .await
        {
            Verdict::Pass => Decision::Pass,
            Verdict::Rewrite { to, body } => Decision::Rewrite {
                to,
                body: body.into_text(),
            },
            Verdict::Reject(rejection) => Decision::Reject(rejection),
            Verdict::Taken => Decision::Taken,
        }
    }

    async fn on_join(&self, room: &RoomName) -> Result<(), Rejection> {
        self.handler.on_join(&self.session, room).await
    }

    async fn on_call(&self, method: &str, argument: &str) -> Option<Result<Box<str>, Rejection>> {
        let argument = Body::checked(argument);
        let result = self.handler.on_call(&self.session, method, &argument);
        Some(result.await?.map(Body::into_text))
    }

    async fn on_close_code(&self, code: u16) {
        if let Some(error) = error_of(&self.session, code) {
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
        if let Some(error) = error_of(&self.session, code) {
            self.handler.on_error(&self.session, error).await;
        }
    }

    async fn on_close(&self) {
        self.handler.on_close(&self.session).await;
    }
}

/// Returns the error that a close code stands for. A code that the program itself has chosen is not an error.
fn error_of(connection: &Connection, code: u16) -> Option<SessionError> {
    SessionError::of(code).filter(|_| !connection.was_closed_by_program())
}
