//! Makes a client leave this node when there is no particular node to send it to.

use std::sync::Arc;
use std::time::Duration;

use ringpost_common::error::CloseCode;
use ringpost_engine::router::{Router, Session};

/// How long a client has to follow the redirect, which is enough for most to reconnect.
const FOLLOW_TIME: Duration = Duration::from_secs(2);

/// Redirects a client to its configured URL. Not every client follows redirects, so its session is
/// then closed with `reason`, once its calls have their replies.
pub(super) fn send_away(router: &Router, session: &Arc<Session>, reason: &'static str) {
    if !router.redirect_anywhere(session) {
        return session.finish_after_calls(CloseCode::Restart, reason);
    }
    let session = Arc::downgrade(session);
    tokio::spawn(async move {
        tokio::time::sleep(FOLLOW_TIME).await;
        if let Some(session) = session.upgrade() {
            session.finish_after_calls(CloseCode::Restart, reason);
        }
    });
}
