//! Adapts an application's handler to the [`Hooks`] interface that sessions call.

use std::sync::Arc;

use ringpost_common::error::Rejection;
use ringpost_common::id::RoomName;
use ringpost_protocol::client::SendRequest;

use super::session::Session;
use super::traits::Handler;
use super::verdict::{Body, Incoming, SessionError, Verdict};
use crate::session::{Decision, Hooks};

/// Binds `handler` to `session`, and returns the hooks for that session to call.
pub fn bind(handler: Arc<dyn Handler>, session: Session) -> Arc<dyn Hooks> {
    Arc::new(BoundHandler { handler, session })
}

/// A handler paired with the session that is passed to each of its methods.
struct BoundHandler {
    handler: Arc<dyn Handler>,
    session: Session,
}

#[async_trait::async_trait]
impl Hooks for BoundHandler {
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
        // There is no error if the application closed the session itself, whatever code it used.
        if let Some(error) = SessionError::from_close_code(code)
            && !self.session.was_closed_by_application()
        {
            self.handler.on_error(&self.session, error).await;
        }
    }

    async fn on_close(&self) {
        self.handler.on_close(&self.session).await;
    }
}
