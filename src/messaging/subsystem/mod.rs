//! What the subjects have in common. A *subject* is one part of the router's work with its own state: `sending`,
//! `delivery`, `presence`, `conversations` and
//! `feed`. No subject knows the router or another subject.
//!
//! All of them are driven in the same way:
//!
//! | word | meaning |
//! | --- | --- |
//! | `Context` | the time, the cluster and the settings during one call |
//! | `Effect`, `next_effect` | what the subject wants from another subject or node. The router takes all effects after each call |
//! | `PeerRequest` | the effect that asks a node, which may be this one. So "local" is no special case |
//! | `Awaited`, `resume` | a subject puts an `Awaited` into its request, and gets it back with the [`Response`] |
//! | `C` | stands for someone who waits for the subject's answer. The subject only keeps it, and returns it in an effect |
//! | `tick` | repeats what has failed, and ends what is late |
//!
//! The sessions of clients are shared with their connections, so a subject reaches them through [`SessionHandle`].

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
pub use self::subscriptions::WATCHED_MEMBERS_MAX;
pub use self::subscriptions::{MemberStatus, SubscriptionCount, Subscriptions};
use ringpost_base::config::Config;
use ringpost_base::error::Outcome;
use ringpost_base::id::{NodeId, StreamKey};
use ringpost_base::metrics::counters::Counters;
use ringpost_base::metrics::timings::Timings;
use ringpost_base::util::span;
use ringpost_base::util::trace::TraceContext;
use ringpost_cluster::ring::view::{Member, MemberState};
use ringpost_protocol::link::{Answer, Request};

use crate::auth::access::Access;
use crate::limits::overload::MessageBacklog;

/// What a subject may know during one call. It can change nothing here but the metrics.
pub struct Context<'a> {
    /// The time, the members, the ring and the partition map. `Context` dereferences to this.
    pub cluster: ringpost_replication::Context<'a>,
    pub links: &'a dyn Links,
    pub settings: &'a Config,
    /// The operator's rules. They may change during the call, so each use loads them anew.
    pub access: &'a ArcSwap<Access>,
    pub counters: &'a Counters,
    pub timings: &'a Timings,
    /// Returns whether a backend's call that this node has read at some time may have waited while the node stood still.
    pub is_stale: &'a dyn Fn(Duration) -> bool,
    /// Returns the backlog of the stored messages that are in flight to an owner.
    pub backlog_of: &'a dyn Fn(&NodeId) -> Arc<MessageBacklog>,
}

impl<'a> Deref for Context<'a> {
    type Target = ringpost_replication::Context<'a>;

    fn deref(&self) -> &Self::Target {
        &self.cluster
    }
}

impl<'a> Context<'a> {
    /// Returns the id of this node.
    pub fn me(&self) -> &'a NodeId {
        &self.cluster.view.me
    }

    /// Returns the owner of a stream, which may be this node.
    pub fn owner_of(&self, key: &StreamKey) -> &'a NodeId {
        let owner = self.cluster.owner_elsewhere(self.partition(key));
        owner.map_or(self.me(), |owner| &owner.id)
    }

    /// Returns the other members that are not down.
    pub fn peers(&self) -> impl Iterator<Item = &'a Member> + use<'a> {
        let me = self.me();
        let members = self.cluster.view.members.iter();
        members.filter(move |member| member.id != *me && member.state != MemberState::Down)
    }

    /// Returns another member, unless it is down.
    pub fn peer(&self, node: &NodeId) -> Option<&'a Member> {
        let member = self.cluster.view.member(node);
        member.filter(|member| member.id != *self.me() && member.state != MemberState::Down)
    }

    /// Returns true for this node, and for members that are not down.
    pub fn is_live(&self, node: &NodeId) -> bool {
        node == self.me() || self.peer(node).is_some()
    }

    /// Returns the deadline of a request that begins now.
    pub fn deadline(&self) -> Duration {
        self.now + self.settings.limits.request_timeout
    }

    /// Logs a traced message where it is stored or delivered.
    pub fn log_trace(&self, to: &StreamKey, trace: &TraceContext, id: &str) {
        // A backend may trace all its messages, which must not cost a span each.
        if tracing::enabled!(tracing::Level::DEBUG) {
            let _span = span::partition(self.me(), self.partition(to).0).entered();
            tracing::debug!(id, traceparent = %trace, "traced message");
        }
    }
}

/// The state of the links to other nodes. For this node itself both answers are true.
pub trait Links {
    /// Returns whether a connection to the node exists now.
    fn is_connected(&self, node: &NodeId) -> bool;

    /// Returns whether there is a connection, and its queue is at most half full.
    fn has_room(&self, node: &NodeId) -> bool;
}

/// A request for a node, which may be this one.
///
/// If there is no connection to the node, or its queue is full, nothing is sent and the outcome is [`Outcome::Busy`].
#[derive(Debug)]
pub struct PeerRequest<T> {
    pub to: NodeId,
    pub request: Request,
    /// Comes back exactly once, with the response. `None` if the request needs no reply.
    pub then: Option<T>,
    pub deadline: Duration,
    /// See [`Self::even_if_disconnected`].
    pub waits_for_connection: bool,
}

impl<T> PeerRequest<T> {
    /// Creates a request that may take `--request-timeout`.
    pub fn new(ctx: &Context<'_>, to: &NodeId, request: Request, then: Option<T>) -> Self {
        Self {
            to: to.clone(),
            request,
            then,
            deadline: ctx.deadline(),
            waits_for_connection: false,
        }
    }

    /// Replaces the deadline.
    pub fn until(self, deadline: Duration) -> Self {
        Self { deadline, ..self }
    }

    /// Lets the request wait for a connection, because nobody would repeat it. If it cannot even wait, the outcome is
    /// [`Outcome::Unreachable`].
    pub fn even_if_disconnected(self) -> Self {
        Self {
            waits_for_connection: true,
            ..self
        }
    }

    /// Converts what comes back with the response.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> PeerRequest<U> {
        PeerRequest {
            to: self.to,
            request: self.request,
            then: self.then.map(convert),
            deadline: self.deadline,
            waits_for_connection: self.waits_for_connection,
        }
    }
}

/// How a request or an operation of a stream has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// Whether it was carried out, or why not.
    pub outcome: Outcome,
    /// [`Answer::None`] after most failures.
    pub answer: Answer,
}

impl Response {
    /// Returns a success with this answer.
    pub fn done(answer: Answer) -> Self {
        let outcome = Outcome::Done;
        Self { outcome, answer }
    }
}

impl From<Outcome> for Response {
    fn from(outcome: Outcome) -> Self {
        let answer = Answer::None;
        Self { outcome, answer }
    }
}

impl From<Result<Answer, Outcome>> for Response {
    fn from(result: Result<Answer, Outcome>) -> Self {
        result.map_or_else(Self::from, Self::done)
    }
}

/// Someone outside the router who waits for a result: a task, or the request of a client.
///
/// The function may run under any lock of the router. So it must neither block nor call the router.
pub struct Caller<T>(Box<dyn FnOnce(T) + Send + Sync>);

impl<T> Caller<T> {
    /// Wraps the function that takes the result.
    pub fn new(take: impl FnOnce(T) + Send + Sync + 'static) -> Self {
        Self(Box::new(take))
    }

    /// Gives the caller its result.
    pub fn answer(self, result: T) {
        self.0(result);
    }
}

impl<T> fmt::Debug for Caller<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Caller")
    }
}

/// Work that the router takes right after the call that has made it, the oldest first. So one call bounds its length.
#[derive(Debug)]
pub struct Effects<E>(VecDeque<E>);

impl<E> Default for Effects<E> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<E> Effects<E> {
    /// An empty queue keeps so many places. After a failover one call may need thousands, in each of many queues.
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
