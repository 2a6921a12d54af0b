//! The limits of a session. Requests over the message rate are refused. The other limits refuse nothing, but pause
//! reading: while the session has caused too much [`work`], while too many of its requests have no answer, and while its client
//! does not read.

use std::time::Duration;

use tokio::time::Instant;

use super::context::SessionContext;
use super::state::ClientSession;
use crate::error::{CloseCode, ErrorCode, Refusal};
use crate::limits::work::{self, Work};
use crate::protocol::{Event, InvalidRequest, Request};
use crate::router::Session;
use crate::subject::SessionHandle as _;

/// While more than this many bytes of replies and stored messages wait to be written to a client, nothing is read from it.
pub(crate) const BACKPRESSURE_BYTES: usize = 64 * 1024;
/// A session with this many bytes of sends without a receipt, or 16 requests for pages without an answer, is not read. An
/// estimate: more than a client needs for full throughput.
const PENDING_BYTES_MAX: usize = 1024 * 1024;
/// A session is closed after this many malformed messages in a row.
const MALFORMED_MAX: u8 = 10;
/// A session with this many failed appends and opening sends that it has not repeated is closed at its next one. The node
/// remembers them so that texts have no holes, each in up to 200 bytes. It is twice the default of `--max-pending-sends`.
const FAILED_PARTS_MAX: u32 = 2048;

/// Charges a new session to its user. Returns how long the session must wait for its `welcome`, if the user has caused too
/// much work. Otherwise a user could escape the limit by connecting again, which replays the inbox and allows another
/// request.
pub(crate) fn welcome_delay(context: &SessionContext, session: &Session) -> Option<Duration> {
    let router = &context.router;
    let pause = session.charge(work::SESSION);
    if pause < work::PAUSE_MIN {
        return None;
    }
    router.counters().reads_put_off.add();
    let token_left = (session.expires_at()).map(|at| at.saturating_sub(router.unix_ms()));
    Some(pause.min(token_left.map_or(pause, Duration::from_millis)))
}

impl ClientSession<'_> {
    /// Returns the session's account of work, so that the connection can add its own.
    pub fn work(&mut self) -> &mut Work {
        &mut self.usage.work
    }

    /// Returns whether reading is paused, for too much work or too many unanswered requests. [`Self::deadline`] has the end of
    /// the first pause. The second ends with an answer, which wakes the task through the outbox.
    pub fn is_paused(&mut self) -> bool {
        let has_too_many_unanswered = self.has_too_many_unanswered();
        if has_too_many_unanswered && !self.usage.has_too_many_unanswered {
            self.router().counters().sends_paused.add();
        }
        self.usage.has_too_many_unanswered = has_too_many_unanswered;
        self.usage.paused_until.take_if(|at| Instant::now() >= *at);
        has_too_many_unanswered || self.usage.paused_until.is_some()
    }

    /// Returns whether the next request has to wait: for the limit of work, for answers, or until the client has read. This
    /// is checked before each request, because one read may bring a thousand requests for pages.
    pub fn has_to_wait(&self) -> bool {
        self.usage.paused_until.is_some()
            || self.has_too_many_unanswered()
            || self.session.outbox().bytes() > BACKPRESSURE_BYTES
    }

    /// Returns whether the session has as many sends and requests for pages without an answer as it may have.
    fn has_too_many_unanswered(&self) -> bool {
        let (pending, bytes) = self.session.pending();
        pending >= self.context.config.limits.pending_sends_max || bytes >= PENDING_BYTES_MAX
    }

    /// Yields to other tasks if this session has used up its turn. Tokio runs all ready tasks and polls all sockets
    /// before it returns to a task that yields.
    pub async fn yield_if_due(&mut self) {
        if self.usage.work.ends_turn() {
            self.flush();
            tokio::task::yield_now().await;
        }
    }

    /// Charges the work so far to the user, without a pause.
    pub fn charge_user(&mut self) {
        let cost = self.usage.work.take_owed_by_user();
        self.session.charge(cost);
    }

    /// Charges the work so far, and pauses reading if the session or its user has caused more than it may.
    pub fn charge_work_and_pause(&mut self) {
        let (router, usage) = (self.router(), &mut self.usage);
        let of_user = self.session.charge(usage.work.take_owed_by_user());
        let of_user = Some(of_user).filter(|pause| *pause >= work::PAUSE_MIN);
        let of_session = usage.work.pause(&self.context.work_rate, usage.now);
        if let Some(pause) = of_session.max(of_user) {
            (router.counters().reads_put_off).add_many(u64::from(usage.paused_until.is_none()));
            usage.paused_until = Some(Instant::now() + pause);
        }
    }

    /// Counts a request that took `bytes` bytes. Returns false if it exceeds the rate; then the client has its answer.
    pub(super) fn admit(&mut self, request: &Request<'_>, bytes: usize) -> bool {
        let body_bytes = request.body().map_or(0, str::len);
        self.usage.malformed = 0;
        self.usage.work.step(work::of_message(bytes));
        (self.usage.work).add(work::of_fields(bytes.saturating_sub(body_bytes)));
        if matches!(request, Request::Send(send) if send.meta.kind.is_part_of_text()) {
            let failed = self.session.failed_parts();
            if failed >= FAILED_PARTS_MAX {
                self.close_over_rate();
                return false;
            }
            self.usage.work.owe_as_user(work::of_failed_parts(failed));
        }
        if !request.is_free() {
            self.usage.work.owe_as_user(work::of_message(body_bytes));
            if !self.take_from_rate() {
                match request {
                    Request::Send(send) => self.session.fail_send(send, over_rate()),
                    _ => self.refuse(request.id(), over_rate()),
                }
                return false;
            }
        }
        if matches!(request, Request::Send(send) if self.shed(send)) {
            return false;
        }
        self.usage.work.owe(work::of_request(request));
        self.usage.work.step(work::of_signature(request));
        if self.context.config.postgres.archive {
            self.usage.work.owe_as_user(work::of_lookup(request));
        }
        true
    }

    /// Counts an invalid request that took `bytes` bytes, and answers it.
    pub(super) fn reject(&mut self, invalid: InvalidRequest, bytes: usize) {
        self.usage.work.step(work::of_message(bytes));
        self.usage.work.add(work::of_fields(bytes));
        self.usage.work.owe_as_user(work::MESSAGE);
        let refusal = if self.take_from_rate() {
            invalid.refusal
        } else {
            over_rate()
        };
        if refusal.code == ErrorCode::TooLarge {
            self.router().counters().requests_too_large.add();
        }
        self.refuse(invalid.id.as_deref(), refusal);
        self.usage.malformed = if invalid.is_malformed {
            self.usage.malformed + 1
        } else {
            0
        };
        if self.usage.malformed >= MALFORMED_MAX {
            self.flush();
            let reason = "ten invalid messages in a row";
            (self.session.outbox()).finish(CloseCode::NotTheProtocol, reason);
        }
    }

    /// Counts a message of `bytes` bytes in the program's own protocol. That protocol has no answer for a refused message,
    /// so a client over the rate is closed at once. Returns false then.
    pub(super) fn admit_raw(&mut self, bytes: usize) -> bool {
        self.usage.work.step(work::of_message(bytes));
        self.usage.work.owe_as_user(work::of_message(bytes));
        let passes = self.take_from_rate();
        if !passes {
            self.close_over_rate();
        }
        passes
    }

    /// Counts a message. Returns false if it exceeds the rate. A client that keeps sending more than twice its rate is
    /// closed, once it is two bursts over.
    fn take_from_rate(&mut self) -> bool {
        let (context, usage) = (self.context, &mut self.usage);
        if context.message_rate.take(&mut usage.messages, usage.now) {
            usage.refused = usage.refused.saturating_sub(1);
            return true;
        }
        context.router.counters().rate_limited.add();
        usage.refused = usage.refused.saturating_add(1);
        if usage.refused >= context.config.limits.message_burst.saturating_mul(2) {
            self.close_over_rate();
        }
        false
    }

    fn close_over_rate(&mut self) {
        self.flush();
        let reason = "the client keeps sending too many messages";
        if self.session.outbox().finish(CloseCode::RateLimited, reason) {
            self.router().counters().sessions_over_rate.add();
        }
    }

    fn refuse(&self, id: Option<&str>, refusal: Refusal) {
        match id {
            Some(id) => self.session.fail(id, refusal),
            None => _ = self.session.push(Event::Error(refusal)),
        }
    }
}

fn over_rate() -> Refusal {
    Refusal::new(
        ErrorCode::RateLimited,
        "too many messages: try again in a second",
    )
}
