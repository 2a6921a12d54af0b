//! The handler trait that applications implement.

use ringpost_common::id::RoomName;

use super::session::Session;
use super::verdict::{Body, Incoming, Rejection, SessionError, Verdict};

/// Callbacks that run at each stage of a client session.
///
/// Every method has a default implementation that leaves the node's behavior unchanged. See the
/// [module documentation](super) for an example and the execution model.
#[allow(unused_variables, reason = "default methods")]
#[async_trait::async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Called when a session starts. Messages sent to the session from this method arrive after its
    /// `welcome`.
    async fn on_open(&self, session: &Session) {}

    /// Called when a client sends a message or changes an existing one.
    ///
    /// Changes go through this method so that an edit cannot bypass your checks. Use
    /// [`Incoming::kind`] to tell the two apart. Invalid requests are rejected before they reach
    /// the handler.
    async fn on_message(&self, session: &Session, message: Incoming) -> Verdict {
        Verdict::Pass
    }

    /// Called when a client asks to join a room.
    ///
    /// If a request lists several rooms, this method is called once per room, and the receipt
    /// reports an error for each rejected room. It is not called for [`Session::join`].
    ///
    /// # Errors
    /// Return a [`Rejection`] to deny the request. It is sent to the client.
    async fn on_join(&self, session: &Session, room: &RoomName) -> Result<(), Rejection> {
        Ok(())
    }

    /// Called when a client invokes `method` with a JSON argument. Clients do not retry calls.
    ///
    /// Return `None` to forward the call to the backend at `--access-url`. If no backend is
    /// configured, the call then fails with `unsupported`.
    ///
    /// # Errors
    /// Return a [`Rejection`] to fail the call. It is sent to the client.
    async fn on_call(
        &self,
        session: &Session,
        method: &str,
        argument: &Body,
    ) -> Option<Result<Body, Rejection>> {
        None
    }

    /// Called when a session ends with an error, just before [`Self::on_close`].
    async fn on_error(&self, session: &Session, error: SessionError) {}

    /// Called when a session has ended for any reason. The session can no longer receive messages.
    ///
    /// A stopping node keeps shutting down during this call, so its [writes](super::Handle) may
    /// fail.
    async fn on_close(&self, session: &Session) {}
}
