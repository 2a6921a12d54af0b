//! Submits a user's messages, edits and reactions to the moderation callback before they are sent,
//! if a rule specifies `check = "backend"`.
//!
//! A client is not read during the callback, which keeps its messages in order.

use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_messaging::auth::access::{Callback, ModerationResponse, Subject};
use ringpost_protocol::client::{SendKind, SendRequest};

use super::context::Backend;
use crate::router::Router;

/// Builds the moderation callback, if the request sends content to a moderated recipient.
pub fn callback(
    router: &Router,
    subject: &Subject<'_>,
    send: &SendRequest<'_>,
) -> Option<Callback> {
    let has_text = !matches!(
        send.meta.kind,
        SendKind::Delete { .. } | SendKind::Cancel { .. } | SendKind::React { is_on: false, .. }
    );
    let access = router.config.access.load();
    let is_moderated = has_text && access.rules.is_moderated(subject, &send.to, send.qos);
    is_moderated.then(|| Callback::check(subject, send))
}

/// Makes the callback and applies any replacement body.
pub async fn run(
    router: &Router,
    backend: Option<&dyn Backend>,
    send: &mut SendRequest<'_>,
    question: &Callback,
) -> Result<(), Rejection> {
    let counters = router.counters();
    if send.meta.kind.is_streaming() {
        // Open messages cannot be moderated: the backend would only see fragments, and a sender can
        // split any word into harmless pieces.
        counters.not_allowed.inc();
        let message = "moderated messages cannot be streamed: send the whole text";
        return Err(Rejection::new(ErrorCode::NotAllowed, message));
    }
    let backend = backend.ok_or_else(|| question.unanswered())?;
    match backend.check(question).await? {
        ModerationResponse::Allow => Ok(()),
        ModerationResponse::Replace(body)
            if body.len() > router.config.node.limits.message_bytes_max =>
        {
            counters.requests_too_large.inc();
            let message = "the backend's replacement message is too large";
            Err(Rejection::new(ErrorCode::TooLarge, message))
        }
        ModerationResponse::Replace(body) => {
            counters.moderation_replaced.inc();
            send.body = body.into();
            // A reaction can only be replaced by another valid reaction name.
            send.prepare().map_err(|_| question.rejected())
        }
        ModerationResponse::Reject { reason } => {
            counters.moderation_rejected.inc();
            let rejection = reason.map(|reason| Rejection::new(ErrorCode::NotAllowed, reason));
            Err(rejection.unwrap_or_else(|| question.rejected()))
        }
    }
}
