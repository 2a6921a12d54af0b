//! The link to one other node: the queue of requests, and the task that sends them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll};
use std::time::Instant;

use futures_util::task::AtomicWaker;
use ringpost_base::id::NodeId;
use ringpost_base::metrics::counters::Counters;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::view::Member;
use ringpost_messaging::auth::login::TicketKey;
use ringpost_messaging::limits::overload::MessageBacklog;
use ringpost_protocol::link::{Link, PeerId, Request};
use tokio_util::sync::CancellationToken;

use super::continuation::Continuation;
use super::replies::unless_empty;

/// The link to one peer. A peer that restarts gets a new link.
#[derive(Debug)]
pub struct PeerLink {
    pub member: PeerId,
    /// Address at which the peer accepts links, as `host:port`.
    pub address: Arc<str>,
    link: Mutex<Link<Continuation>>,
    /// The stored messages of this node's senders for the partitions of the peer.
    pub(super) backlog: Arc<MessageBacklog>,
    counters: Arc<Counters>,
    /// The task that sends the requests.
    sender: AtomicWaker,
    /// The last connection has failed.
    broken: AtomicBool,
    /// The last connection has led through a third node.
    relayed: AtomicBool,
    /// Cancelled when the peer is no longer a member.
    pub gone: CancellationToken,
    /// Key of tickets for the peer, once the peer has sent it.
    pub ticket_key: OnceLock<TicketKey>,
    /// Verifies the names of the peer's sessions, once the peer has sent it.
    pub(crate) session_key: OnceLock<[u8; 32]>,
}

impl PeerLink {
    /// Creates the link to a member, without a connection.
    pub(super) fn new(member: &Member, link: Link<Continuation>, counters: Arc<Counters>) -> Self {
        Self {
            member: member.into(),
            address: Arc::clone(&member.peer),
            link: Mutex::new(link),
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

    /// Returns the id of the peer.
    pub fn node(&self) -> &NodeId {
        &self.member.node
    }

    /// Returns whether a connection carries the requests now.
    pub fn is_connected(&self) -> bool {
        self.lock().is_connected()
    }

    /// Returns whether there is a connection, and it leads through no third node.
    pub fn is_direct(&self) -> bool {
        self.is_connected() && !self.relayed.load(Ordering::Relaxed)
    }

    /// Returns whether there is a connection, and it leads through a third node.
    pub fn is_relayed(&self) -> bool {
        self.is_connected() && self.relayed.load(Ordering::Relaxed)
    }

    /// Records whether the new connection leads through a third node. Returns whether the one before it did.
    pub fn set_relayed(&self, is_relayed: bool) -> bool {
        self.relayed.swap(is_relayed, Ordering::Relaxed)
    }

    /// Returns whether clients may be redirected to the peer. They may until a connection to the peer fails.
    pub fn is_reachable(&self) -> bool {
        !self.broken.load(Ordering::Relaxed)
    }

    /// Records whether the last attempt to connect has succeeded and the connection still exists.
    pub fn set_reachable(&self, reachable: bool) {
        self.broken.store(!reachable, Ordering::Relaxed);
    }

    /// Returns the number of queued requests and of unanswered ones.
    pub fn depth(&self) -> (usize, usize) {
        let link = self.lock();
        (link.waiting(), link.unanswered)
    }

    /// Returns whether this link leads to the same process at the same address.
    pub(super) fn is_for(&self, member: &Member) -> bool {
        self.member == PeerId::from(member) && self.address == member.peer
    }

    /// Locks the queue. It may be locked under a shard's lock, never the other way round.
    pub(super) fn lock(&self) -> MutexGuard<'_, Link<Continuation>> {
        locked(&self.link)
    }

    /// Calls `act`. Counts if messages begin to wait for the window, and wakes the sender if they may go on.
    pub(super) fn with_window<R>(&self, act: impl FnOnce(&mut Link<Continuation>) -> R) -> R {
        let mut link = self.lock();
        let waited = link.waits_for_window();
        let result = act(&mut link);
        match (waited, link.waits_for_window()) {
            (false, true) => self.counters.peer_window_full.inc(),
            (true, false) => self.sender.wake(),
            _ => {}
        }
        result
    }

    /// Queues a request, also while there is no connection. If the queue is full, counts that and returns the continuation as an error.
    pub(super) fn push(
        &self,
        request: Request,
        then: Option<Continuation>,
        deadline: Instant,
    ) -> Result<(), Option<Continuation>> {
        let (forwarded, is_delivery) =
            (request.forwarded(), matches!(request, Request::Deliver(_)));
        let pushed = self.with_window(|link| link.push(request, then, deadline));
        match &pushed {
            Ok(()) => {
                self.sender.wake();
                if let Some((messages, body_bytes)) = forwarded {
                    self.counters.sent_on(messages, body_bytes);
                } else if is_delivery {
                    self.counters.deliveries.inc();
                }
            }
            // A closed link refuses requests, but is not full.
            Err(_) if self.gone.is_cancelled() => {}
            Err(_) => self.counters.peer_queue_full.inc(),
        }
        pushed
    }

    /// Takes the requests that may be sent now.
    pub fn take_batch(&self, requests_max: usize, bytes_max: usize) -> Vec<(u64, Request)> {
        self.with_window(|link| link.take_batch(requests_max, bytes_max))
    }

    /// Like [`Self::take_batch`]. If there are none, wakes the caller when there are some.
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
