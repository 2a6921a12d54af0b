//! Executes a client's calls.
//!
//! The embedding application's handler runs in order with the session's other requests. A call to
//! the backend runs in a task of its own instead, so it delays nothing, and its reply can overtake
//! those of earlier calls.

use std::sync::Arc;

use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_messaging::auth::access::{Callback, Subject};
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::{Call, CallError, Reply, RequestId};
use tokio::sync::Semaphore;

use super::state::ClientSession;
use crate::router::{PendingCall, Session};

/// Maximum number of a session's calls that await the backend. Further calls are rejected.
const CALLS_MAX: usize = 16;

impl ClientSession<'_> {
    /// Passes a call to the handler, falling back to the backend.
    pub(super) async fn call(&mut self, call: Call<'_>) {
        let id = RequestId::from(&*call.id);
        let _pending = PendingCall::begin(self.session);
        let result = match (self.check_caller(), self.hooks.clone()) {
            (Err(rejection), _) => Some(Err(rejection)),
            (Ok(()), None) => None,
            (Ok(()), Some(hooks)) => {
                let handled = self.call_handler(hooks.on_call(&call.method, &call.body));
                let Some(result) = handled.await else { return };
                result
            }
        };
        if let Some(result) = result.or_else(|| self.forward(&call).err().map(Err)) {
            let bytes_max = self.context.config.limits.message_bytes_max;
            reply(self.session, id, result.map_err(Into::into), bytes_max);
        }
    }

    /// Rejects a client that is anonymous, or whose session is about to be closed.
    fn check_caller(&self) -> Result<(), Rejection> {
        // Otherwise, overlapping calls would keep the session open forever.
        if self.session.is_finishing() {
            let message = "the session is closing, so this call was not executed";
            return Err(Rejection::new(ErrorCode::Unreachable, message));
        }
        // No rule can open a method to `public`, and methods expect an authenticated user.
        let has_methods = self.hooks.is_some() || self.context.backend.is_some();
        if has_methods && self.session.user().is_anonymous() {
            self.router().counters().not_allowed.inc();
            let message = "an anonymous client may not call methods";
            return Err(Rejection::new(ErrorCode::NotAllowed, message));
        }
        Ok(())
    }

    /// Starts a task that sends a call to the backend and replies to the client.
    fn forward(&mut self, call: &Call<'_>) -> Result<(), Rejection> {
        let Some(backend) = self.context.backend.clone() else {
            let message = "this server has no such method";
            return Err(Rejection::new(ErrorCode::Unsupported, message));
        };
        let permits = self
            .calls
            .get_or_insert_with(|| Arc::new(Semaphore::new(CALLS_MAX)));
        let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
            self.router().counters().rate_limited.inc();
            let message = format!("at most {CALLS_MAX} calls at a time; this one was not sent");
            return Err(Rejection::new(ErrorCode::RateLimited, message));
        };
        let claims = self.session.claims();
        let subject = Subject::new(self.session.user(), claims.as_deref());
        let callback = Callback::call(&subject, self.session.id(), &call.method, &call.body);
        let id = RequestId::from(&*call.id);
        let bytes_max = self.context.config.limits.message_bytes_max;
        let pending = PendingCall::begin(self.session);
        tokio::spawn(async move {
            let result = backend.call(&callback).await;
            // The client may make its next call as soon as it has this reply.
            drop(permit);
            if let Some(session) = pending.session() {
                reply(&session, id, result, bytes_max);
            }
        });
        Ok(())
    }
}

fn reply(session: &Session, id: RequestId, result: Result<Box<str>, CallError>, bytes_max: usize) {
    session.send_reply(match result {
        Ok(body) if body.len() > bytes_max => {
            let message = "the result is larger than a message may be";
            let error = Rejection::new(ErrorCode::TooLarge, message).into();
            Reply::CallFailed { id, error }
        }
        Ok(body) => Reply::Result { id, body },
        Err(error) => Reply::CallFailed { id, error },
    });
}
