//! Shows a client's messages, edits and reactions to the backend before they are sent, where a rule has `check = "backend"`.
//!
//! Nothing is read from the client meanwhile, so its messages keep their order.

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_messaging::auth::access::{CheckAnswer, Question, Subject};
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::{SendKind, SendRequest};

use super::state::ClientSession;

impl ClientSession<'_> {
    /// Returns the question for the backend, if the request brings text to a moderated recipient.
    pub(super) fn moderation_question(&self, send: &SendRequest<'_>) -> Option<Question> {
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
            .then(|| Question::check(&subject, send))
    }

    /// Asks the backend, and gives the message the body that the backend wants. Returns `None` if the session loses its
    /// rights meanwhile.
    pub(super) async fn moderate(
        &mut self,
        send: &mut SendRequest<'_>,
        question: &Question,
    ) -> Option<Result<(), Rejection>> {
        let counters = self.router().counters();
        if send.meta.kind.is_part_of_text() {
            // The backend would see only pieces, and a sender can cut any word into harmless ones.
            counters.not_allowed.inc();
            let message =
                "the backend checks these messages, so they cannot grow: send the whole text";
            return Some(Err(Rejection::new(ErrorCode::NotAllowed, message)));
        }
        let Some(backend) = &self.context.backend else {
            return Some(Err(question.unanswered()));
        };
        let answer = self.wait_unless_revoked(backend.check(question)).await?;
        Some(answer.and_then(|answer| match answer {
            CheckAnswer::Allow => Ok(()),
            CheckAnswer::Replace(body) if self.is_too_large(&body) => {
                counters.requests_too_large.inc();
                let message = "the backend has made the message too large";
                Err(Rejection::new(ErrorCode::TooLarge, message))
            }
            CheckAnswer::Replace(body) => {
                counters.moderation_replaced.inc();
                send.body = body.into();
                // A reaction can only be replaced by the name of another.
                send.prepare().map_err(|_| question.rejected())
            }
            CheckAnswer::Reject { reason } => {
                counters.moderation_refused.inc();
                let rejection = reason.map(|reason| Rejection::new(ErrorCode::NotAllowed, reason));
                Err(rejection.unwrap_or_else(|| question.rejected()))
            }
        }))
    }
}
