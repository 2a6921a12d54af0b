//! Submits a client's messages, edits and reactions to the moderation callback before they are
//! sent, if a rule specifies `check = "backend"`.
//!
//! The client is not read during the callback, which keeps its messages in order.

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_messaging::auth::access::{Callback, ModerationResponse, Subject};
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::{SendKind, SendRequest};

use super::state::ClientSession;

impl ClientSession<'_> {
    /// Builds the moderation callback, if the request sends content to a moderated recipient.
    pub(super) fn moderation_callback(&self, send: &SendRequest<'_>) -> Option<Callback> {
        let has_text = !matches!(
            send.meta.kind,
            SendKind::Delete { .. }
                | SendKind::Cancel { .. }
                | SendKind::React { is_on: false, .. }
        );
        let access = self.router().config.access.load();
        if !has_text || !access.rules.has_checks() {
            return None;
        }
        let claims = self.session.claims();
        let subject = Subject::new(self.session.user(), claims.as_deref());
        access
            .rules
            .is_moderated(&subject, &send.to, send.qos)
            .then(|| Callback::check(&subject, send))
    }

    /// Makes the callback and applies any replacement body. Returns `None` if the session is
    /// revoked in the meantime.
    pub(super) async fn moderate(
        &mut self,
        send: &mut SendRequest<'_>,
        question: &Callback,
    ) -> Option<Result<(), Rejection>> {
        let counters = self.router().counters();
        if send.meta.kind.is_streaming() {
            // Open messages cannot be moderated: the backend would only see fragments, and a sender
            // can split any word into harmless pieces.
            counters.not_allowed.inc();
            let message = "moderated messages cannot be streamed: send the whole text";
            return Some(Err(Rejection::new(ErrorCode::NotAllowed, message)));
        }
        let Some(backend) = &self.context.backend else {
            return Some(Err(question.unanswered()));
        };
        let answer = self.wait_unless_revoked(backend.check(question)).await?;
        Some(answer.and_then(|answer| match answer {
            ModerationResponse::Allow => Ok(()),
            ModerationResponse::Replace(body) if self.is_too_large(&body) => {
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
                counters.moderation_refused.inc();
                let rejection = reason.map(|reason| Rejection::new(ErrorCode::NotAllowed, reason));
                Err(rejection.unwrap_or_else(|| question.rejected()))
            }
        }))
    }
}
