//! The state and lifecycle of a client session.
//!
//! # Terms
//!
//! - *Turn:* the time for which a session's task runs before it yields to other tasks.
//! - *Debt:* how far a user has exceeded their CPU budget, measured as the time until the budget
//!   recovers. A user in debt is throttled: the node pauses reading from their sessions.
//! - *Slot:* a permit to have a login, list or page request in progress. See [`Slot`].
//! - *Basis:* how a session came to hold a subscription, for example by requesting it or through a
//!   token claim. It determines which access rules apply. See [`Basis`].
//! - *Lease:* a session's authorization for one subscription, including its basis and expiry. It is
//!   unrelated to the node's lease in the cluster. See [`Lease`].

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ringpost_base::config::millis;
use ringpost_base::id::Quoted;
use ringpost_base::limits::rate::Bucket;
use ringpost_chat::Position;
use ringpost_common::error::CloseCode;
use ringpost_common::id::RoomName;
use ringpost_common::util::span;
use ringpost_messaging::auth::access::{Basis, Lease};
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::{Event, Join, JoinRoom, Page, RequestId};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::Span;

use super::context::SessionContext;
use super::hooks::Hooks;
use super::membership::ActivatedRooms;
use super::permissions::TOKEN_CHECK_MAX;
use crate::router::{Batches, Router, Session, Slot};

/// A `join` that has not been authorized yet.
#[derive(Debug, Clone)]
pub(super) struct PendingJoin {
    pub join: Join<'static>,
    /// The authorization from a token that grants the rooms, if any. It applies unless the backend
    /// provides its own, and the handler is skipped.
    pub granted: Option<Lease>,
}

impl PendingJoin {
    /// Copies a `join` out of the read buffer.
    pub fn new(join: Join<'_>, granted: Option<Lease>) -> Self {
        let id = join.id.into_owned().into();
        let join = Join { id, ..join };
        Self { join, granted }
    }

    /// Returns the basis for authorizing the subscription to `room`.
    pub fn basis_of(&self, room: &JoinRoom) -> Basis {
        if room.is_conversation {
            Basis::Conversation
        } else {
            self.basis()
        }
    }

    /// Returns the basis for authorizing subscriptions to rooms other than conversations.
    pub fn basis(&self) -> Basis {
        self.granted.map_or(Basis::Request, |lease| lease.basis)
    }
}

/// The history requests that a session holds, oldest first.
#[derive(Debug, Default)]
pub(super) struct Held {
    pub requests: VecDeque<(String, RoomName, Page)>,
    /// Whether their rooms have been activated. No request is added after that.
    pub is_released: bool,
}

/// The part of a session that is private to its task. Dropping it closes the session in the router.
///
/// For each read, the task calls [`Self::begin_read`], then [`Self::handle`] for each request, then
/// [`Self::finish_joins`], [`Self::release_held`] and [`Self::end_read`].
pub struct ClientSession<'a> {
    pub(super) context: &'a SessionContext,
    /// The part that is shared with the router and other tasks.
    pub(super) session: &'a Arc<Session>,
    /// `None` if there is no handler, or until the session is open.
    pub(super) hooks: Option<Arc<dyn Hooks>>,
    /// Messages that have been read but not sent yet.
    pub(super) batches: Batches,
    /// Joins that are buffered so that their callbacks can run in parallel.
    pub(super) joins: Vec<PendingJoin>,
    /// Catch-up requests that wait for their rooms' activation, or for their turn after it.
    pub(super) held: Option<Box<Held>>,
    /// The latest acknowledgement in this read. Acks are cumulative, so only the last one is
    /// forwarded.
    pub(super) ack: Option<Position>,
    /// When to next check whether the client needs a token expiry warning, if ever.
    pub(super) warn_at: Option<Instant>,
    /// The permit held while a login, list or page request is in progress.
    pub(super) slot: Option<Slot>,
    /// The permits for calls to the backend. `None` until the first call, to save memory.
    pub(super) calls: Option<Arc<Semaphore>>,
    pub(super) usage: Usage,
}

/// The first stored message that was shed and has not been retried yet.
#[derive(Debug)]
pub(super) struct ExpectedRetry {
    pub id: RequestId,
    /// The end of the retry window, or `None` once it has passed. Messages sent before then are
    /// rejected no matter how late they are read.
    pub until: Option<Instant>,
    /// Number of messages rejected after the window ended.
    pub rejected_late: u32,
}

/// A session's usage of its limits.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// The current time on the rate limiters' clock. Updated once per read rather than per message.
    pub now: Duration,
    /// The value of `now` when the client received its `welcome`.
    pub opened_at: Option<Duration>,
    /// When the current turn started or last resumed, on the same clock.
    pub turn_resumed_at: Duration,
    /// Time consumed by earlier reads in the current turn.
    pub turn_used: Duration,
    /// Estimated work that has not been charged to the user yet.
    pub uncharged_us: u32,
    /// The message rate limiter's state.
    pub messages: Bucket,
    /// Rate-limited messages minus accepted ones, saturating at zero.
    pub rejected: u32,
    /// Number of consecutive malformed messages.
    pub malformed: u8,
    /// Whether reading is paused because too many sends or page requests are pending.
    pub has_too_many_pending: bool,
    /// Reading is paused until this time, because the user is over the CPU budget or the node is
    /// overloaded.
    pub paused_until: Option<Instant>,
    /// A user who exceeds their CPU budget is throttled. This is the latest time at which the
    /// session may run again.
    pub turn_due_at: Option<Instant>,
    /// Until this time, rejections that need confirmation from a room's owner are reported as
    /// retryable instead.
    pub skip_owner_checks_until: Duration,
    /// Boxed to keep idle sessions small.
    pub activated: Option<Box<ActivatedRooms>>,
    /// Whether a message in this read was shed.
    pub has_shed: bool,
    /// Boxed to keep idle sessions small.
    pub expected_retry: Option<Box<ExpectedRetry>>,
}

impl<'a> ClientSession<'a> {
    /// Starts serving a session that the router has opened. `slot` is the permit acquired for its
    /// login.
    pub fn new(context: &'a SessionContext, session: &'a Arc<Session>, slot: Option<Slot>) -> Self {
        Self {
            context,
            session,
            hooks: None,
            batches: Batches::default(),
            joins: Vec::new(),
            held: None,
            ack: None,
            warn_at: None,
            slot,
            calls: None,
            usage: Usage::default(),
        }
    }

    pub(super) fn router(&self) -> &'a Router {
        &self.context.router
    }

    /// Starts tracking the token's expiry. Call this once the node has accepted or rejected the
    /// session.
    pub fn open(&mut self) {
        self.read_clock();
        self.usage.opened_at = Some(self.usage.now);
        self.warn_at = Some(Instant::now());
    }

    /// Attaches the application's handler and calls its `on_open` hook.
    pub async fn attach(&mut self, hooks: Arc<dyn Hooks>) {
        self.hooks = Some(Arc::clone(&hooks));
        self.call_handler(hooks.on_open()).await;
    }

    /// Closes the session, and only then notifies the handler, which may be slow.
    pub async fn close(&mut self) {
        let router = self.router();
        let outbox = self.session.outbox();
        self.slot = None;
        let code = outbox.close_code();
        if code == Some(CloseCode::TooSlow.number()) {
            router.counters().slow_readers.inc();
        }
        outbox.echo_close(None);
        // All of a user's sessions may close at the same time, each with thousands of rooms, so
        // yield between rooms.
        for room in self.session.all_rooms() {
            router.remove_from_room(self.session, &room);
            if self.is_turn_over() {
                self.yield_turn().await;
            }
        }
        // Charge now, because closing a user's last session drops their CPU budget unless they have
        // exceeded it.
        self.charge_user();
        self.context.permissions.close_session(self.session);
        if let Some(hooks) = self.hooks.take() {
            if let Some(code) = code {
                self.call_handler(hooks.on_close_code(code)).await;
            }
            self.call_handler(hooks.on_close()).await;
        }
    }

    /// Returns the number of messages that are waiting for [`Self::flush`].
    pub fn batched(&self) -> usize {
        self.batches.messages()
    }

    /// Sends the batched messages. Call this before anything that must not overtake them.
    pub fn flush(&mut self) {
        self.router().flush(self.session, &mut self.batches);
    }

    /// Returns the next time at which [`Self::on_deadline`] must be called or reading may resume.
    pub fn deadline(&self) -> Option<Instant> {
        let retry_deadline = self
            .usage
            .expected_retry
            .as_deref()
            .and_then(|retry| retry.until);
        let times = [self.warn_at, self.usage.paused_until, retry_deadline];
        times.into_iter().flatten().min()
    }

    /// Ends an expired retry window, and warns the client once before its token expires.
    pub fn on_deadline(&mut self, now: Instant) {
        if let Some(retry) = &mut self.usage.expected_retry {
            retry.until.take_if(|until| now >= *until);
        }
        if self.warn_at.take_if(|at| now >= *at).is_none() {
            return;
        }
        let Some(expires_at) = self.session.renews_at() else {
            return;
        };
        let remaining_ms = expires_at.saturating_sub(self.router().unix_ms());
        let warning_ms = millis(self.context.config.users.expiry_warning);
        if remaining_ms > warning_ms {
            self.warn_at =
                Some(now + Duration::from_millis(remaining_ms - warning_ms).min(TOKEN_CHECK_MAX));
        } else if remaining_ms > 0 {
            self.session.push(Event::TokenExpiring {
                in_ms: remaining_ms,
            });
        }
    }

    /// Returns whether a body produced by the handler or the backend exceeds the message size
    /// limit.
    pub(super) fn is_too_large(&self, body: &str) -> bool {
        body.len() > self.context.config.limits.message_bytes_max
    }

    pub(super) fn read_clock(&mut self) {
        self.usage.now = self.context.started.elapsed();
    }

    /// Updates the clock after waiting for the handler or the backend, and handles any deadline
    /// that passed.
    pub(super) fn after_wait(&mut self) {
        self.read_clock();
        self.on_deadline(Instant::now());
    }

    /// Creates a tracing span for a log line about this session. Unlike links, sessions are too
    /// numerous to keep a span for their whole lifetime.
    pub fn span(&self) -> Span {
        let user = Quoted::new(self.session.user().as_str());
        span::session(self.router().me(), user, self.session.id())
    }

    /// Awaits a call to the handler. If it panics, closes the session and returns `None`.
    pub(super) async fn call_handler<T>(&mut self, call: BoxFuture<'_, T>) -> Option<T> {
        self.slot = None;
        let answer = AssertUnwindSafe(call).catch_unwind().await;
        self.after_wait();
        if answer.is_err() {
            self.span()
                .in_scope(|| tracing::error!("a handler panicked; its session is closed"));
            self.router().counters().handler_panics.inc();
            let reason = "the application serving this session failed";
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
