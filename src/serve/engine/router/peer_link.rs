//! The link to one peer: its request queue and connection status.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll};
use std::time::Instant;

use futures_util::task::AtomicWaker;
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::view::Member;
use ringpost_common::metrics::counters::Counters;
use ringpost_messaging::auth::login::TicketKey;
use ringpost_messaging::limits::overload::MessageBacklog;
use ringpost_protocol::link::{Link, PeerId, Request};
use tokio_util::sync::CancellationToken;

use super::continuation::Continuation;
use super::opaque::Opaque;
use super::replies::unless_empty;

/// The link to one peer. It is replaced when the peer restarts.
#[derive(Debug)]
pub struct PeerLink {
    pub member: PeerId,
    /// The peer's listen address, as `host:port`.
    pub address: Arc<str>,
    link: Opaque<Mutex<Link<Continuation>>>,
    /// Stored messages in flight from local senders to the peer's partitions.
    pub(super) backlog: Arc<MessageBacklog>,
    counters: Arc<Counters>,
    /// Wakes the task that sends the requests.
    sender: AtomicWaker,
    /// Whether the last connection failed.
    broken: AtomicBool,
    /// Whether the last connection was relayed through a third node.
    relayed: AtomicBool,
    /// Canceled when the peer is no longer a member.
    pub gone: CancellationToken,
    /// The key for issuing tickets to the peer, once the peer has sent it.
    pub ticket_key: OnceLock<TicketKey>,
    /// The key for verifying the peer's session names, once the peer has sent it.
    pub session_key: OnceLock<[u8; 32]>,
}

impl PeerLink {
    /// Creates a link to `member`, initially disconnected.
    pub(super) fn new(member: &Member, link: Link<Continuation>, counters: Arc<Counters>) -> Self {
        Self {
            member: member.into(),
            address: Arc::clone(&member.peer),
            link: Opaque::new(Mutex::new(link)),
            backlog: Arc::default(),
            counters,
            sender: AtomicWaker::new(),
            broken: AtomicBool::new(false),
            relayed: AtomicBool::new(false),
            gone: CancellationToken::new(),
            ticket_key: OnceLock::new(),
            session_key: OnceLock::new(),
        }
    }

    /// Returns the peer's ID.
    pub fn node(&self) -> &NodeId {
        &self.member.node
    }

    /// Returns whether the link is currently connected.
    pub fn is_connected(&self) -> bool {
        self.lock().is_connected()
    }

    /// Returns whether the link is connected without a relay.
    pub fn is_direct(&self) -> bool {
        self.is_connected() && !self.relayed.load(Ordering::Relaxed)
    }

    /// Returns whether the link is connected through a third node.
    pub fn is_relayed(&self) -> bool {
        self.is_connected() && self.relayed.load(Ordering::Relaxed)
    }

    /// Records whether the new connection is relayed. Returns the previous value.
    pub fn set_relayed(&self, is_relayed: bool) -> bool {
        self.relayed.swap(is_relayed, Ordering::Relaxed)
    }

    /// Returns whether clients may be redirected to the peer. This is assumed until a connection
    /// fails.
    pub fn is_reachable(&self) -> bool {
        !self.broken.load(Ordering::Relaxed)
    }

    /// Records whether the last connection attempt succeeded and the connection is still up.
    pub fn set_reachable(&self, reachable: bool) {
        self.broken.store(!reachable, Ordering::Relaxed);
    }

    /// Returns the number of queued requests and the number awaiting a reply.
    pub fn depth(&self) -> (usize, usize) {
        let link = self.lock();
        (link.waiting(), link.in_flight)
    }

    /// Returns whether this link leads to `member`'s current process and address.
    pub(super) fn is_for(&self, member: &Member) -> bool {
        self.member == PeerId::from(member) && self.address == member.peer
    }

    /// Locks the queue. This is allowed while holding a shard lock, but never the other way around.
    pub(super) fn lock(&self) -> MutexGuard<'_, Link<Continuation>> {
        locked(&self.link)
    }

    /// Calls `f` with the queue locked. Updates the metric if the flow control window fills up, and
    /// wakes the sender task if it reopens.
    pub(super) fn with_window<R>(&self, f: impl FnOnce(&mut Link<Continuation>) -> R) -> R {
        let mut link = self.lock();
        let was_blocked = link.waits_for_window();
        let result = f(&mut link);
        match (was_blocked, link.waits_for_window()) {
            (false, true) => self.counters.peer_window_full.inc(),
            (true, false) => self.sender.wake(),
            _ => {}
        }
        result
    }

    /// Queues a request, even while disconnected. If the queue is full, counts the failure and
    /// hands the continuation back.
    pub(super) fn push(
        &self,
        request: Request,
        then: Option<Continuation>,
        deadline: Instant,
    ) -> Result<(), Option<Continuation>> {
        let pushed = self.defer(request, then, deadline);
        self.sender.wake();
        pushed
    }

    /// Like [`Self::push`], but the request waits for the next one, or for [`Self::flush`].
    pub(super) fn defer(
        &self,
        request: Request,
        then: Option<Continuation>,
        deadline: Instant,
    ) -> Result<(), Option<Continuation>> {
        let forwarded = request.forwarded();
        let is_delivery = matches!(request, Request::Deliver(_));
        let pushed = self.with_window(|link| link.push(request, then, deadline));
        match &pushed {
            Ok(()) => {
                if let Some((messages, body_bytes)) = forwarded {
                    self.counters.record_forwarded(messages, body_bytes);
                } else if is_delivery {
                    self.counters.deliveries.inc();
                }
            }
            // A closed link rejects requests without being full.
            Err(_) if self.gone.is_cancelled() => {}
            Err(_) => self.counters.peer_queue_full.inc(),
        }
        pushed
    }

    /// Has the deferred requests sent.
    pub(super) fn flush(&self) {
        if self.lock().waiting() > 0 {
            self.sender.wake();
        }
    }

    /// Takes the requests that are ready to send.
    pub fn take_batch(&self, requests_max: usize, bytes_max: usize) -> Vec<(u64, Request)> {
        self.with_window(|link| link.take_batch(requests_max, bytes_max))
    }

    /// Like [`Self::take_batch`], but registers the caller to be woken if none are ready.
    pub fn poll_batch(
        &self,
        cx: &Context<'_>,
        requests_max: usize,
        bytes_max: usize,
    ) -> Poll<Vec<(u64, Request)>> {
        self.sender.register(cx.waker());
        unless_empty(self.take_batch(requests_max, bytes_max))
    }
}
