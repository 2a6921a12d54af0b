//! Types and conventions shared by all subsystems.
//!
//! A *subsystem* handles one part of the router's work and owns the state for it. There are five:
//! `sending`, `delivery`, `presence`, `conversations` and `feed`. None of them depends on the
//! router or on another subsystem, and the router drives them all in the same way:
//!
//! - Each call receives a [`Context`] with the current time, cluster state and configuration.
//! - A subsystem requests outside work by queuing an `Effect`. After every call, the router drains
//!   the queue with `next_effect`.
//! - [`PeerRequest`] is the effect that sends a request to a node. The target may be the local
//!   node, so local requests need no separate code path.
//! - A request can carry a continuation value. The router passes it to the subsystem's `resume`
//!   method together with the [`Response`].
//! - The type parameter `C` is an opaque handle to a caller that is waiting for a result. The
//!   subsystem stores it, and returns it in an effect when the result is ready.
//! - `tick` retries failed work and expires overdue work.
//!
//! Client sessions are shared with their connection tasks, so subsystems access them through the
//! [`SessionHandle`] trait.

mod gather;
mod session;
mod subscriptions;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use std::collections::VecDeque;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;

pub(crate) use self::gather::{GatherId, Gathers};
pub(crate) use self::session::OpenRequest;
pub use self::session::{ProtocolNeeds, Queued, Recovery, SessionHandle};
pub use self::subscriptions::{
    MemberStatus, SubscriptionCount, Subscriptions, WATCHED_MEMBERS_MAX,
};
use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::{Member, MemberState};
use ringpost_common::config::Config;
use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_common::metrics::timings::Timings;
use ringpost_common::rpc::Rpc;
use ringpost_common::util::span;
use ringpost_common::util::trace::TraceContext;
use ringpost_protocol::link::{ReplyBody, Request};

use crate::auth::access::Access;
use crate::limits::overload::MessageBacklog;

/// A subsystem's view of the node for the duration of one call. Only the metrics are mutable.
pub struct Context<'a> {
    /// The current time, cluster membership, ring and partition map. `Context` dereferences to this
    /// field.
    pub chat: ringpost_chat::Context<'a>,
    pub links: &'a dyn Links,
    pub settings: &'a Config,
    /// The access rules. They can be reloaded during a call, so load them for each use.
    pub access: &'a ArcSwap<Access>,
    pub timings: &'a Timings,
    /// Given the time at which a backend request was read, returns whether the request may have
    /// been delayed by a process pause.
    pub is_stale: &'a dyn Fn(Duration) -> bool,
    /// Returns the backlog of stored messages in flight to the given owner.
    pub backlog_of: &'a dyn Fn(&NodeId) -> Arc<MessageBacklog>,
}

impl<'a> Deref for Context<'a> {
    type Target = ringpost_chat::Context<'a>;

    fn deref(&self) -> &Self::Target {
        &self.chat
    }
}

impl<'a> Context<'a> {
    /// Returns the local node's ID.
    pub fn me(&self) -> &'a NodeId {
        &self.chat.view.me
    }

    /// Returns a stream's owner, which may be the local node.
    pub fn owner_of(&self, key: &StreamKey) -> &'a NodeId {
        let owner = self.chat.remote_owner(self.partition(key));
        owner.map_or(self.me(), |owner| &owner.id)
    }

    /// Returns all other cluster members that are not down.
    pub fn peers(&self) -> impl Iterator<Item = &'a Member> + use<'a> {
        let me = self.me();
        self.chat
            .view
            .members
            .iter()
            .filter(move |member| member.id != *me && member.state != MemberState::Down)
    }

    /// Looks up a peer. Returns `None` if `node` is the local node, unknown or down.
    pub fn peer(&self, node: &NodeId) -> Option<&'a Member> {
        let member = self.chat.view.member(node);
        member.filter(|member| member.id != *self.me() && member.state != MemberState::Down)
    }

    /// Returns `true` if `node` is the local node or a member that is not down.
    pub fn is_live(&self, node: &NodeId) -> bool {
        node == self.me() || self.peer(node).is_some()
    }

    /// Returns the deadline for a request that starts now.
    pub fn deadline(&self) -> Duration {
        self.now + self.settings.limits.request_timeout
    }

    /// Logs that a traced message was stored or delivered on this node.
    pub fn log_trace(&self, to: &StreamKey, trace: &TraceContext, id: &str) {
        // A backend may trace every message, so avoid creating a span unless it will be logged.
        if tracing::enabled!(tracing::Level::DEBUG) {
            let _span = span::partition(self.me(), self.partition(to).0).entered();
            tracing::debug!(id, traceparent = %trace, "traced message");
        }
    }
}

/// Reports the state of the links to other nodes. Both methods return `true` for the local node.
pub trait Links {
    /// Returns whether `node` is currently connected.
    fn is_connected(&self, node: &NodeId) -> bool;

    /// Returns whether `node` is connected and its link's queue is at most half full.
    fn has_capacity(&self, node: &NodeId) -> bool;
}

/// An effect that sends a request to a node, which may be the local node.
///
/// If the node is disconnected or its link's queue is full, nothing is sent and the request fails
/// with [`Outcome::Busy`].
#[derive(Debug)]
pub struct PeerRequest<T> {
    pub to: NodeId,
    pub request: Request,
    /// The continuation, which is passed back exactly once with the response. `None` if no response
    /// is needed.
    pub then: Option<T>,
    pub deadline: Duration,
    /// See [`Self::even_if_disconnected`].
    pub waits_for_connection: bool,
    /// Whether the request can wait for the next one to the same node, or else the next tick.
    pub may_defer: bool,
}

impl<T> PeerRequest<T> {
    /// Creates a request that times out after `--request-timeout`.
    pub fn new(ctx: &Context<'_>, to: &NodeId, request: Request, then: Option<T>) -> Self {
        Self {
            to: to.clone(),
            request,
            then,
            deadline: ctx.deadline(),
            waits_for_connection: false,
            may_defer: false,
        }
    }

    /// Overrides the deadline.
    #[must_use]
    pub fn until(self, deadline: Duration) -> Self {
        Self { deadline, ..self }
    }

    /// Queues the request until the node connects, instead of failing it. Use this for requests
    /// that are never retried. If the request cannot be queued, it fails with
    /// [`Outcome::Unreachable`].
    #[must_use]
    pub fn even_if_disconnected(self) -> Self {
        Self {
            waits_for_connection: true,
            ..self
        }
    }

    /// Maps the continuation to another type.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> PeerRequest<U> {
        PeerRequest {
            to: self.to,
            request: self.request,
            then: self.then.map(convert),
            deadline: self.deadline,
            waits_for_connection: self.waits_for_connection,
            may_defer: self.may_defer,
        }
    }
}

/// The result of a peer request or stream operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// Whether the operation succeeded, or why it failed.
    pub outcome: Outcome,
    /// The response payload. Most failures have [`ReplyBody::None`].
    pub body: ReplyBody,
}

impl Response {
    /// Creates a successful response with the given payload.
    pub fn done(body: ReplyBody) -> Self {
        let outcome = Outcome::Done;
        Self { outcome, body }
    }

    /// Creates the response to a call to `R`.
    pub fn of<R: Rpc>(result: Result<R::Reply, Outcome>) -> Self {
        result.map(ReplyBody::of::<R>).into()
    }

    /// Returns the reply to a call to `R`.
    ///
    /// # Errors
    /// Returns the outcome of a failed call, or [`Outcome::Unknown`] if the reply is invalid.
    pub fn reply<R: Rpc>(&self) -> Result<R::Reply, Outcome> {
        self.clone().into_reply::<R>()
    }

    /// Like [`Self::reply`], but does not clone a reply from the local node.
    ///
    /// # Errors
    /// See [`Self::reply`].
    pub fn into_reply<R: Rpc>(self) -> Result<R::Reply, Outcome> {
        match self.outcome {
            Outcome::Done => self.body.decode::<R>().ok_or(Outcome::Unknown),
            failure => Err(failure),
        }
    }
}

impl From<Outcome> for Response {
    fn from(outcome: Outcome) -> Self {
        let body = ReplyBody::None;
        Self { outcome, body }
    }
}

impl From<Result<ReplyBody, Outcome>> for Response {
    fn from(result: Result<ReplyBody, Outcome>) -> Self {
        result.map_or_else(Self::from, Self::done)
    }
}

/// A completion handler for a task or client request that is waiting outside the router.
///
/// The handler may run while any router lock is held, so it must not block or call into the router.
pub struct Caller<T>(Box<dyn FnOnce(T) + Send + Sync>);

impl<T> Caller<T> {
    /// Creates a caller that passes its result to `on_result`.
    pub fn new(on_result: impl FnOnce(T) + Send + Sync + 'static) -> Self {
        Self(Box::new(on_result))
    }

    /// Delivers the result.
    pub fn respond(self, result: T) {
        self.0(result);
    }
}

impl<T> fmt::Debug for Caller<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Caller")
    }
}

/// A FIFO queue of effects.
///
/// The queue needs no explicit bound: the router drains it after every call, so it never holds more
/// than one call's effects.
#[derive(Debug)]
pub struct Effects<E>(VecDeque<E>);

impl<E> Default for Effects<E> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<E> Effects<E> {
    /// Maximum capacity that an empty queue retains. After a failover, a single call can grow each
    /// of many queues to thousands of entries.
    const KEPT_MAX: usize = 32;

    pub fn push(&mut self, effect: E) {
        self.0.push_back(effect);
    }

    pub fn extend(&mut self, effects: impl IntoIterator<Item = E>) {
        self.0.extend(effects);
    }

    pub fn pop(&mut self) -> Option<E> {
        if self.0.is_empty() && self.0.capacity() > Self::KEPT_MAX {
            self.0 = VecDeque::new();
        }
        self.0.pop_front()
    }
}
