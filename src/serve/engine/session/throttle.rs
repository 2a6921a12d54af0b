//! Per-session limits.
//!
//! Requests that exceed the message rate are rejected. The other limits only pause reading: while
//! the user is over the [CPU budget](ringpost_messaging::limits::user_work), while too many
//! requests are pending, and while the client is not reading its replies.
//!
//! Each request costs CPU time, which we charge to the user. A user who has spent more than the
//! budget allows is in *debt*, measured as the time until the budget recovers. Independently of
//! that, a session's task yields to other tasks after each *turn* of about 200 microseconds.

use std::time::Duration;

use ringpost_base::limits::rate::PAUSE_MAX;
use ringpost_common::error::{CloseCode, ErrorCode, Rejection};
use ringpost_messaging::limits::user_work::PAUSE_MIN;
use ringpost_messaging::limits::work;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::{Event, InvalidRequest, Request, SendKind};
use tokio::time::Instant;

use super::catch_up::room_to_catch_up;
use super::context::SessionContext;
use super::state::ClientSession;
use crate::router::Session;

/// Reading from a client pauses while its outbox holds more than this many bytes of replies and
/// stored messages.
pub const BACKPRESSURE_BYTES: usize = 64 * 1024;
/// Reading pauses once a session has this many bytes of sends awaiting receipts, or the equivalent
/// of 16 page requests. This is estimated to be more than a client needs for full throughput.
const PENDING_BYTES_MAX: usize = 1024 * 1024;
/// How long a session's task may run before it yields to other tasks.
const TURN: Duration = Duration::from_micros(200);
/// Number of consecutive malformed messages after which a session is closed.
const MALFORMED_MAX: u8 = 10;
/// A session with this many failed appends and opening sends that it has not retried is closed on
/// its next one. The node tracks them, at up to 200 bytes each, to prevent gaps in open messages.
/// This is twice the default `--max-pending-sends`.
const FAILED_PARTS_MAX: u32 = 2048;

/// Charges a new session to its user, and returns how long to delay its `welcome` if the user is
/// over budget.
///
/// Without the delay, a user could evade the limit by reconnecting, which replays the inbox and
/// allows another request.
pub fn welcome_delay(context: &SessionContext, session: &Session) -> Option<Duration> {
    let router = &context.router;
    let pause = session.charge(work::SESSION_US);
    if pause < PAUSE_MIN {
        return None;
    }
    router.counters().reads_paused.inc();
    let token_left = session
        .expires_at()
        .map(|at| at.saturating_sub(router.unix_ms()));
    Some(pause.min(token_left.map_or(pause, Duration::from_millis)))
}

impl ClientSession<'_> {
    /// Returns whether reading is paused by the CPU budget or by too many pending requests.
    ///
    /// The first kind of pause ends at [`Self::deadline`]. The second ends with a reply, which
    /// wakes the task through the outbox.
    pub fn is_paused(&mut self) -> bool {
        let has_too_many_pending = self.has_too_many_pending();
        if has_too_many_pending && !self.usage.has_too_many_pending {
            self.router().counters().sends_paused.inc();
        }
        self.usage.has_too_many_pending = has_too_many_pending;
        self.usage.paused_until.take_if(|at| Instant::now() >= *at);
        has_too_many_pending || self.usage.paused_until.is_some()
    }

    /// Returns whether the next request must wait for the CPU budget, for pending replies, or for
    /// the client to read. This is checked before every request, because a single read can contain
    /// a thousand page requests.
    pub fn must_wait(&self) -> bool {
        self.usage.paused_until.is_some()
            || self.has_too_many_pending()
            || self.session.outbox().bytes() > BACKPRESSURE_BYTES
    }

    /// Returns whether the session has reached its limit of pending sends and page requests.
    fn has_too_many_pending(&self) -> bool {
        let (pending, bytes) = self.session.pending();
        pending >= self.context.config.limits.pending_sends_max || bytes >= PENDING_BYTES_MAX
    }

    /// Charges a socket read, including frame decoding, to the user and to the current turn.
    pub fn charge_read(&mut self, cpu_time: Duration) {
        self.session.cpu().add(cpu_time);
        self.usage.turn_used += cpu_time;
    }

    /// Yields to other tasks if this session has used up its turn, then checks the budget.
    pub async fn yield_if_due(&mut self) {
        if self.is_turn_over() {
            self.yield_turn().await;
            self.pause_if_over_budget();
        }
    }

    /// Returns whether the session has used up its turn. This measures elapsed time rather than CPU
    /// time, because that is what other tasks wait for.
    pub(super) fn is_turn_over(&mut self) -> bool {
        let now = self.context.started.elapsed();
        let usage = &mut self.usage;
        usage.turn_used += now.saturating_sub(usage.turn_resumed_at);
        usage.turn_resumed_at = now;
        usage.turn_used >= TURN
    }

    /// Yields and starts a new turn. Tokio runs all ready tasks and polls all sockets before it
    /// resumes this task.
    pub(super) async fn yield_turn(&mut self) {
        tokio::task::yield_now().await;
        self.usage.turn_used = Duration::ZERO;
        self.usage.turn_resumed_at = self.context.started.elapsed();
    }

    /// Charges the accumulated work to the user. Returns the user's debt.
    pub(super) fn charge_user(&mut self) -> Duration {
        let estimate_us = std::mem::take(&mut self.usage.uncharged_us);
        self.session.charge(estimate_us)
    }

    /// Pauses reading while the user is in debt. A session that has waited for [`PAUSE_MAX`] gets
    /// a turn regardless, so that its pings, token renewals and Close frame are read.
    pub(super) fn pause_if_over_budget(&mut self) {
        let debt = self.charge_user();
        if self.usage.paused_until.is_some() {
            return;
        }
        // `turn_due_at` carries over from one pause to the next, so consecutive pauses add up to at
        // most `PAUSE_MAX`. Once it has passed, we leave it cleared and let this turn run.
        let due = self.usage.turn_due_at.take();
        if debt < PAUSE_MIN {
            return;
        }
        let router = self.router();
        let now = Instant::now();
        let due = due.unwrap_or(now + PAUSE_MAX);
        if now < due {
            let budget = self.session.budget();
            let wait = budget.queue_for_turn(debt, router.since_start());
            router.counters().reads_paused.inc();
            self.usage.paused_until = Some(due.min(now + wait));
            self.usage.turn_due_at = Some(due);
        }
    }

    pub(super) fn add_estimate(&mut self, estimate_us: u32) {
        self.usage.uncharged_us = self.usage.uncharged_us.saturating_add(estimate_us);
    }

    /// Counts a request against the limits. Returns `false`, after replying to the client, if it is
    /// rejected.
    pub(super) fn admit(&mut self, request: &Request<'_>) -> bool {
        self.usage.malformed = 0;
        // The node has to remember every failed part of an open message, so we disconnect a client
        // that piles them up. See `FAILED_PARTS_MAX`.
        if matches!(request, Request::Send(send) if send.meta.kind.is_streaming())
            && self.session.failed_parts() >= FAILED_PARTS_MAX
        {
            self.close_over_rate();
            return false;
        }
        // Apply the session's own rate limit first, then the node's load shedder.
        if !request.is_rate_exempt() && !self.is_catching_up(request) {
            self.add_estimate(work::message_cost(request.body().map_or(0, str::len)));
            if !self.take_from_rate() {
                match request {
                    Request::Send(send) => self.session.fail_send(send, over_rate()),
                    _ => self.reject(request.id(), over_rate()),
                }
                return false;
            }
        }
        if matches!(request, Request::Send(send) if self.shed(send)) {
            return false;
        }
        if self.context.config.archive.enabled && may_look_up(request) {
            self.add_estimate(work::LOOKUP_US);
        }
        true
    }

    /// Returns whether a member asks for what it has missed in a room. After a reconnect, that takes
    /// a request for each room, so only the CPU budget paces them.
    pub(super) fn is_catching_up(&self, request: &Request<'_>) -> bool {
        room_to_catch_up(request)
            .is_some_and(|room| self.session.member_status(room).grant().is_some())
    }

    /// Counts an invalid request and replies with an error.
    pub(super) fn reject_invalid(&mut self, invalid: InvalidRequest) {
        let rejection = if self.take_from_rate() {
            invalid.rejection
        } else {
            over_rate()
        };
        if rejection.code == ErrorCode::TooLarge {
            self.router().counters().requests_too_large.inc();
        }
        self.reject(invalid.id.as_deref(), rejection);
        self.usage.malformed = if invalid.is_malformed {
            self.usage.malformed + 1
        } else {
            0
        };
        if self.usage.malformed >= MALFORMED_MAX {
            self.flush();
            let reason = "ten invalid messages in a row";
            self.session
                .outbox()
                .finish(CloseCode::NotTheProtocol, reason);
        }
    }

    /// Counts a message against the rate limit, and returns `false` if it exceeds it. A client that
    /// keeps sending at more than twice its rate is disconnected once it is two bursts over.
    fn take_from_rate(&mut self) -> bool {
        let context = self.context;
        let usage = &mut self.usage;
        if context.message_rate.take(&mut usage.messages, usage.now) {
            usage.rejected = usage.rejected.saturating_sub(1);
            return true;
        }
        context.router.counters().rate_limited.inc();
        usage.rejected = usage.rejected.saturating_add(1);
        if usage.rejected >= context.config.limits.message_burst.saturating_mul(2) {
            self.close_over_rate();
        }
        false
    }

    fn close_over_rate(&mut self) {
        self.flush();
        let reason = "the client keeps sending too many messages";
        if self.session.outbox().finish(CloseCode::RateLimited, reason) {
            self.router().counters().sessions_over_rate.inc();
        }
    }

    fn reject(&self, id: Option<&str>, rejection: Rejection) {
        match id {
            Some(id) => self.session.fail(id, rejection),
            None => _ = self.session.push(Event::Error(rejection)),
        }
    }
}

/// Returns whether a request's target may need to be looked up in the archive. Only the owner knows
/// for sure.
fn may_look_up(request: &Request<'_>) -> bool {
    let Request::Send(send) = request else {
        return false;
    };
    matches!(
        send.meta.kind,
        SendKind::Edit { .. } | SendKind::Delete { .. } | SendKind::React { .. }
    )
}

fn over_rate() -> Rejection {
    Rejection::new(
        ErrorCode::RateLimited,
        "too many messages: try again in a second",
    )
}
