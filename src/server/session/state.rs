//! The state of a client's session, from its start to its end.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ringpost_base::config::millis;
use ringpost_base::error::CloseCode;
use ringpost_base::id::Quoted;
use ringpost_base::util::span;
use ringpost_chat::Position;
use ringpost_messaging::auth::access::{Basis, Lease};
use ringpost_messaging::limits::rate::Bucket;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::{Event, Join, JoinRoom, RequestId};
use tokio::time::Instant;
use tracing::Span;

use super::context::SessionContext;
use super::hooks::Hooks;
use super::permissions::TOKEN_CHECK_MAX;
use crate::router::{Batches, Router, Session, Slot};

/// A `join` that is not authorized yet.
#[derive(Debug, Clone)]
pub(super) struct PendingJoin {
    pub join: Join<'static>,
    /// Set if a token names the rooms. They get this lease, unless the backend gives one, and the handler is not asked.
    pub granted: Option<Lease>,
}

impl PendingJoin {
    /// Takes a `join` out of the buffer that it was read from.
    pub fn new(join: Join<'_>, granted: Option<Lease>) -> Self {
        let id = join.id.into_owned().into();
        let join = Join { id, ..join };
        Self { join, granted }
    }

    /// Returns the basis on which the session asks for one of the rooms.
    pub fn basis_of(&self, room: &JoinRoom) -> Basis {
        if room.is_conversation {
            Basis::Conversation
        } else {
            self.basis()
        }
    }

    /// Returns the basis on which the session asks for the rooms, other than conversations.
    pub fn basis(&self) -> Basis {
        self.granted.map_or(Basis::Request, |lease| lease.basis)
    }
}

/// The part of a session that only its own task uses. Dropping it closes the session at the router.
///
/// The task calls [`Self::begin_read`], then [`Self::handle`] for each request that it has read, then [`Self::finish_joins`]
/// and [`Self::end_read`].
pub(crate) struct ClientSession<'a> {
    pub(super) context: &'a SessionContext,
    /// The part that the router and other tasks share.
    pub(super) session: &'a Arc<Session>,
    /// `None` without a handler, and before the session is open.
    pub(super) hooks: Option<Arc<dyn Hooks>>,
    /// Messages that were read and are not sent yet.
    pub(super) batches: Batches,
    /// Joins that were read and wait for more, so that the backend is asked about their rooms at the same time.
    pub(super) joins: Vec<PendingJoin>,
    /// The latest acknowledgement of this read. Acks are cumulative, so only the last one is passed on.
    pub(super) ack: Option<Position>,
    /// When to see whether the client needs a warning about its token; `None` if it does not.
    pub(super) warn_at: Option<Instant>,
    /// Held while the login, or lists and pages, are under way.
    pub(super) slot: Option<Slot>,
    pub(super) usage: Usage,
}

/// The first stored message of a session that was refused because of overload, and has not come again.
#[derive(Debug)]
pub(super) struct AwaitedRepeat {
    pub id: RequestId,
    /// The end of the wait; `None` once it has passed. What the client has sent until then is still refused, however late it is read.
    pub until: Option<Instant>,
    /// Number of messages that were refused after the end of the wait.
    pub rejected_late: u32,
}

/// What a session has used of its limits.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// The present time on the clock of the rates. It is updated once for each read, not for each message.
    pub now: Duration,
    /// The value of `now` when the client got its `welcome`.
    pub opened_at: Option<Duration>,
    /// When the current turn began, or resumed with another read, on the same clock.
    pub turn_resumed_at: Duration,
    /// The time that earlier reads of the current turn took.
    pub turn_used: Duration,
    /// Estimated work that is not charged to the user yet, in microseconds.
    pub uncharged_us: u32,
    /// How much of the message rate is used.
    pub messages: Bucket,
    /// Messages over the rate minus accepted ones, at least 0.
    pub rejected: u32,
    /// Malformed messages in a row.
    pub malformed: u8,
    /// Reading is paused, because too many sends or requests for pages have no answer yet.
    pub has_too_many_unanswered: bool,
    /// Nothing is read before this time, because the user is over the CPU budget or the node is overloaded.
    pub paused_until: Option<Instant>,
    /// While the session waits for its user's debt: when it gets a turn at the latest.
    pub turn_due_at: Option<Instant>,
    /// Until this time, rejections that a room's owner would have to confirm are retryable.
    pub skips_owners_until: Duration,
    /// A message of this read was refused because of overload.
    pub has_shed: bool,
    /// Boxed, because an idle session must stay small.
    pub awaited_repeat: Option<Box<AwaitedRepeat>>,
}

impl<'a> ClientSession<'a> {
    /// Begins to serve a session that the router has opened, in the slot of its login.
    pub fn new(context: &'a SessionContext, session: &'a Arc<Session>, slot: Option<Slot>) -> Self {
        Self {
            context,
            session,
            hooks: None,
            batches: Batches::default(),
            joins: Vec::new(),
            ack: None,
            warn_at: None,
            slot,
            usage: Usage::default(),
        }
    }

    pub(super) fn router(&self) -> &'a Router {
        &self.context.router
    }

    /// Begins to watch the token, after the node has accepted or refused the session.
    pub fn open(&mut self) {
        self.read_clock();
        self.usage.opened_at = Some(self.usage.now);
        self.warn_at = Some(Instant::now());
    }

    /// Tells the program's handler of the session, and lets it take part from now on.
    pub async fn attach(&mut self, hooks: Arc<dyn Hooks>) {
        self.hooks = Some(Arc::clone(&hooks));
        self.call_handler(hooks.on_open()).await;
    }

    /// Closes the session for all others, and then tells the handler, which may take long.
    pub async fn close(&mut self) {
        let (router, outbox) = (self.router(), self.session.outbox());
        self.slot = None;
        let code = outbox.close_code();
        if code == Some(CloseCode::TooSlow.number()) {
            router.counters().slow_readers.inc();
        }
        outbox.answer_close(None);
        // All sessions of a user may end at once, each with thousands of rooms, so each yields to other tasks between rooms.
        for room in self.session.all_rooms() {
            router.vacate(self.session, &room);
            if self.ends_turn() {
                self.yield_turn().await;
            }
        }
        // The budget is dropped with the user's last session, unless it shows a debt by then.
        self.charge_user();
        self.context.permissions.close_session(self.session);
        if let Some(hooks) = self.hooks.take() {
            if let Some(code) = code {
                self.call_handler(hooks.on_close_code(code)).await;
            }
            self.call_handler(hooks.on_close()).await;
        }
    }

    /// Sends the messages that wait in batches. Needed before anything that must not overtake them.
    pub fn flush(&mut self) {
        self.router().flush(self.session, &mut self.batches);
    }

    /// Returns when the session wants [`Self::on_deadline`] to be called, or may be read again.
    pub fn deadline(&self) -> Option<Instant> {
        let repeat_by = self
            .usage
            .awaited_repeat
            .as_deref()
            .and_then(|awaited| awaited.until);
        let times = [self.warn_at, self.usage.paused_until, repeat_by];
        times.into_iter().flatten().min()
    }

    /// Stops waiting for the repeat of a refused message, and warns the client once before its token expires.
    pub fn on_deadline(&mut self, now: Instant) {
        if let Some(awaited) = &mut self.usage.awaited_repeat {
            awaited.until.take_if(|until| now >= *until);
        }
        let is_due = self.warn_at.take_if(|at| now >= *at).is_some();
        let Some(expires_at) = is_due.then(|| self.session.renews_at()).flatten() else {
            return;
        };
        let left = expires_at.saturating_sub(self.router().unix_ms());
        let warning = millis(self.context.config.users.expiry_warning);
        if left > warning {
            self.warn_at = Some(now + Duration::from_millis(left - warning).min(TOKEN_CHECK_MAX));
        } else if left > 0 {
            self.session.push(Event::TokenExpiring { in_ms: left });
        }
    }

    /// Returns whether a body that a handler or the backend has made is larger than a message may be.
    pub(super) fn is_too_large(&self, body: &str) -> bool {
        body.len() > self.context.config.limits.message_bytes_max
    }

    pub(super) fn read_clock(&mut self) {
        self.usage.now = self.context.started.elapsed();
    }

    /// Updates the clock after a wait for a handler or the backend, and does what has become due meanwhile.
    pub(super) fn after_wait(&mut self) {
        self.read_clock();
        self.on_deadline(Instant::now());
    }

    /// Returns a new span for a log line about this session. It is not stored, because an idle session must stay small.
    pub fn span(&self) -> Span {
        let user = Quoted::new(self.session.user().as_str());
        span::session(self.router().me(), user, self.session.id())
    }

    /// Waits for a call of the handler. Returns `None` if the call has panicked, which closes the session.
    pub(super) async fn call_handler<T>(&mut self, call: BoxFuture<'_, T>) -> Option<T> {
        self.slot = None;
        let answer = AssertUnwindSafe(call).catch_unwind().await;
        self.after_wait();
        if answer.is_err() {
            self.span()
                .in_scope(|| tracing::error!("a handler panicked; its session is closed"));
            self.router().counters().handler_panics.inc();
            let reason = "the program that serves this session failed";
            self.session.outbox().finish(CloseCode::Internal, reason);
        }
        answer.ok()
    }
}

impl Drop for ClientSession<'_> {
    fn drop(&mut self) {
        self.context.permissions.close_session(self.session);
    }
}
