//! The outgoing side of a link to a peer: queues requests and matches replies to them.
//!
//! This module also defines the requests and replies. Those on the hot path are variants of
//! [`Request`], which [`crate::wire`] converts to protobuf. The others are typed RPCs (see
//! [`ringpost_common::rpc`]), which [`catalog`] lists.
//!
//! A link never retries. Each subsystem retries its own requests, and [`missed`] buffers session
//! commands for peers that are down.
//!
//! # Flow control
//!
//! A link has two queues. Client messages wait while the window of in-flight messages is full. All
//! other requests (replication, deliveries, registrations) take priority and do not count toward
//! the window, because nodes need them in order to reply to each other's messages. Otherwise, two
//! nodes with full windows would deadlock, each waiting for the other to replicate.
//!
//! # Delivery
//!
//! Requests stay queued while the connection is down. Each request is sent at most once, as `qos` 0
//! requires. If the connection breaks after a request was sent, its outcome is
//! [`Outcome::Unknown`]. The caller may reroute requests that were never sent.
//!
//! Every context accepted by [`Link::push`] is returned exactly once, by [`Link::reply`],
//! [`Link::expire`], [`Link::connected`], [`Link::disconnected`] or [`Link::take_unsent`].

mod backup;
pub mod catalog;
mod cluster;
pub mod commands;
mod listeners;
mod messages;
pub mod missed;
mod presence;
mod sessions;
mod storage;

use std::collections::VecDeque;
use std::time::Instant;

pub use self::backup::{Encoded, SAVED_STREAMS_MAX, SaveStreams};
pub use self::cluster::{GetOwners, GiveUpRooms, LostRooms, ReadClock, Routing, UnderReplicated};
pub use self::listeners::{Announcement, MemberDelta};
pub use self::messages::{
    Append, ClientReport, Contents, DEFERRAL_MAX, DELAY_MAX, Delivery, Envelope, HOPS_MAX,
    MemberReport, PresenceState, Registration, Reply, ReplyBody, ReportScope, Request, Traced,
};
pub use self::presence::{CheckOnline, ListAnnouncedUsers, ListClients, ListUsers, Online, Watch};
pub use self::sessions::{RelayCommand, ReplaceSession};
pub use self::storage::{
    Compact, Compaction, Evict, MemoryPressure, Reindex, Remove, RemoveMessages, Removed, TrimFeed,
};
pub use ringpost_cluster::ring::view::PeerId;
use ringpost_common::error::Outcome;

#[derive(Debug)]
struct Waiting<T> {
    request: Request,
    context: Option<T>,
    deadline: Instant,
    bytes: usize,
}

#[derive(Debug)]
struct Queue<T> {
    waiting: VecDeque<Waiting<T>>,
    bytes: usize,
}

impl<T> Queue<T> {
    fn pop(&mut self) -> Option<Waiting<T>> {
        let next = self.waiting.pop_front()?;
        self.bytes -= next.bytes;
        Some(next)
    }

    fn remove(&mut self, is_removed: impl Fn(&Waiting<T>) -> bool) -> Vec<T> {
        let mut removed = Vec::new();
        self.waiting.retain_mut(|waiting| {
            if !is_removed(waiting) {
                return true;
            }
            self.bytes -= waiting.bytes;
            removed.extend(waiting.context.take());
            false
        });
        removed
    }
}

#[derive(Debug)]
struct Sent<T> {
    context: T,
    deadline: Instant,
    is_message: bool,
}

/// The requests for one peer. `T` is the context that the caller needs to handle a reply.
#[derive(Debug)]
pub struct Link<T> {
    window: usize,
    /// Maximum total size of the requests in each queue.
    queue_bytes_max: usize,
    connected: bool,
    messages: Queue<T>,
    others: Queue<T>,
    /// `sent[i]` is request number `first_seq + i`, or `None` once it has completed.
    sent: VecDeque<Option<Sent<T>>>,
    first_seq: u64,
    /// The number of messages that have been sent and are awaiting a reply.
    pub in_flight: usize,
    /// Set once the peer is no longer a member. The link then rejects all requests.
    retired: bool,
}

impl<T> Link<T> {
    /// Creates a disconnected link. At most `window` messages are in flight at a time, and each
    /// queue holds up to `queue_bytes_max` bytes.
    pub fn new(window: usize, queue_bytes_max: usize) -> Self {
        let queue = || Queue {
            waiting: VecDeque::new(),
            bytes: 0,
        };
        Self {
            window,
            queue_bytes_max,
            connected: false,
            messages: queue(),
            others: queue(),
            sent: VecDeque::new(),
            first_seq: 1,
            in_flight: 0,
            retired: false,
        }
    }

    /// Returns true between [`Self::connected`] and [`Self::disconnected`].
    pub fn is_connected(&self) -> bool {
        self.connected
    }

    /// Returns whether the link is connected and has room for background requests.
    pub fn has_capacity(&self) -> bool {
        self.connected && self.others.bytes < self.queue_bytes_max / 2
    }

    /// Returns the number of requests that have not been sent yet.
    pub fn waiting(&self) -> usize {
        self.messages.waiting.len() + self.others.waiting.len()
    }

    /// Returns whether a message is blocked only because the window is full.
    pub fn waits_for_window(&self) -> bool {
        let is_full = self.connected && self.in_flight >= self.window;
        is_full && !self.messages.waiting.is_empty()
    }

    /// Queues a request. A request without a context gets no reply. Returns the context as an error
    /// if the queue is full, or after [`Self::take_unsent`]. An empty queue accepts any size.
    ///
    /// Replication messages are exempt from the size limit, because they must have no gaps within a
    /// connection. They are bounded because an owner stops sending to a replica that does not
    /// acknowledge.
    pub fn push(
        &mut self,
        mut request: Request,
        context: Option<T>,
        deadline: Instant,
    ) -> Result<(), Option<T>> {
        // Encode a call now, so that measuring and sending it share one encoding.
        if let Request::Call(call) = &mut request {
            call.request.encode();
        }
        let bytes = request.size();
        let queue = if request.is_message() {
            &mut self.messages
        } else {
            &mut self.others
        };
        let is_bounded = !matches!(request, Request::Replica(..) | Request::SenderTombstones(_));
        let full = is_bounded && queue.bytes > 0 && queue.bytes + bytes > self.queue_bytes_max;
        if full || self.retired {
            return Err(context);
        }
        queue.bytes += bytes;
        queue.waiting.push_back(Waiting {
            request,
            context,
            deadline,
            bytes,
        });
        Ok(())
    }

    /// Starts using a new connection, whose sequence numbers start at 1. Drops the queued requests
    /// that are regenerated for each connection, and returns their contexts: routing reports,
    /// reader registrations, room presence reports, replication messages and sender tombstones.
    pub fn connected(&mut self) -> Vec<T> {
        assert!(self.sent.is_empty(), "a link has one connection at a time");
        self.connected = true;
        self.first_seq = 1;
        self.others.remove(|waiting| {
            waiting.request.is::<Routing>()
                || matches!(
                    waiting.request,
                    Request::Register(_)
                        | Request::Unregister(..)
                        | Request::Replica(..)
                        | Request::SenderTombstones(_)
                        | Request::Members { .. }
                )
        })
    }

    /// Takes the requests that can be sent now, each with its sequence number, or with 0 if it
    /// expects no reply.
    pub fn take_batch(&mut self, requests_max: usize, bytes_max: usize) -> Vec<(u64, Request)> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while self.connected && batch.len() < requests_max && bytes < bytes_max {
            let next = match self.others.pop() {
                None if self.in_flight < self.window => self.messages.pop(),
                next => next,
            };
            let Some(next) = next else { break };
            bytes += next.bytes;
            let is_message = next.request.is_message();
            let seq = match next.context {
                None => 0,
                Some(context) => {
                    self.sent.push_back(Some(Sent {
                        context,
                        deadline: next.deadline,
                        is_message,
                    }));
                    self.in_flight += usize::from(is_message);
                    self.first_seq + self.sent.len() as u64 - 1
                }
            };
            batch.push((seq, next.request));
        }
        batch
    }

    /// Completes the request with this sequence number and returns its context. Returns `None` if
    /// the request is unknown or has already completed.
    pub fn reply(&mut self, seq: u64) -> Option<T> {
        let index = usize::try_from(seq.checked_sub(self.first_seq)?).ok()?;
        let sent = self.sent.get_mut(index)?.take()?;
        self.in_flight -= usize::from(sent.is_message);
        self.pop_completed();
        Some(sent.context)
    }

    fn pop_completed(&mut self) {
        while let Some(None) = self.sent.front() {
            self.sent.pop_front();
            self.first_seq += 1;
        }
    }

    /// Removes requests that have passed their deadline. The outcome of those that were sent is
    /// unknown.
    pub fn expire(&mut self, now: Instant) -> Vec<(T, Outcome)> {
        let mut expired = Vec::new();
        // Deadlines depend on the kind of request, so a later request may expire first.
        for slot in &mut self.sent {
            if let Some(sent) = slot.take_if(|sent| sent.deadline <= now) {
                self.in_flight -= usize::from(sent.is_message);
                expired.push((sent.context, Outcome::Unknown));
            }
        }
        self.pop_completed();
        for queue in [&mut self.others, &mut self.messages] {
            let late = queue.remove(|waiting| waiting.deadline <= now);
            expired.extend(
                late.into_iter()
                    .map(|context| (context, Outcome::Unreachable)),
            );
        }
        expired
    }

    /// Handles a broken connection. Returns the contexts of the requests that were awaiting a
    /// reply, whose outcome is unknown.
    pub fn disconnected(&mut self) -> Vec<T> {
        self.connected = false;
        self.in_flight = 0;
        self.sent.drain(..).flatten().map(|s| s.context).collect()
    }

    /// Returns all unsent requests, in order, once the peer is no longer a member. The link then
    /// rejects new requests, because a caller with a stale view would otherwise wait forever.
    pub fn take_unsent(&mut self) -> Vec<(Request, Option<T>)> {
        self.retired = true;
        let unsent = std::iter::from_fn(|| self.others.pop().or_else(|| self.messages.pop()));
        unsent
            .map(|queued| (queued.request, queued.context))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringpost_common::id::{StreamKey, UserId};

    use super::*;

    fn query(name: &str) -> Request {
        Request::call(CheckOnline(vec![UserId::new(name).unwrap()]))
    }

    fn message() -> Request {
        let user = UserId::new("u").unwrap();
        // The smallest possible envelope. It counts toward the window like any other.
        let payload = Contents::Delivered {
            id: "m".into(),
            user: user.clone(),
        };
        Request::Envelope(Envelope::new(StreamKey::from(&user), payload))
    }

    fn link_with(count: usize, now: Instant) -> Link<usize> {
        let mut link = Link::new(4, 1000);
        for n in 0..count {
            link.push(message(), Some(n), now + Duration::from_secs(n as u64 + 1))
                .unwrap();
        }
        link
    }

    #[test]
    fn a_new_connection_drops_routing_reports_but_keeps_other_calls() {
        let routing = Routing {
            owners: ringpost_map::Stamp::default(),
            ring: ringpost_cluster::ring::Digest(7),
        };
        let mut link = Link::new(4, 1000);
        link.push(Request::call(routing), Some(1), Instant::now())
            .unwrap();
        link.push(query("u"), Some(2), Instant::now()).unwrap();
        assert_eq!(link.connected(), [1]);
        assert_eq!(link.take_batch(10, 1000), [(1, query("u"))]);
    }

    #[test]
    fn requests_wait_for_a_connection() {
        let mut link = link_with(2, Instant::now());
        assert!(link.take_batch(10, 1000).is_empty());
        link.connected();
        let seqs: Vec<u64> = link.take_batch(10, 1000).iter().map(|b| b.0).collect();
        assert_eq!(seqs, [1, 2]);
    }

    #[test]
    fn the_window_limits_in_flight_messages() {
        let mut link = link_with(6, Instant::now());
        link.connected();
        assert_eq!(link.take_batch(10, 1000).len(), 4);
        assert!(link.take_batch(10, 1000).is_empty());
        assert_eq!(link.reply(3), Some(2));
        assert_eq!(link.take_batch(10, 1000)[0].0, 5);
    }

    #[test]
    fn only_messages_wait_for_the_window() {
        let now = Instant::now();
        let mut link = link_with(6, now);
        link.connected();
        assert_eq!(link.take_batch(10, 10_000).len(), 4);
        for n in 10..12 {
            link.push(query("u"), Some(n), now).unwrap();
        }
        let batch = link.take_batch(10, 10_000);
        assert_eq!(batch, [(5, query("u")), (6, query("u"))]);
        assert_eq!(link.in_flight, 4);
        assert_eq!(link.reply(6), Some(11));
        assert!(link.take_batch(10, 10_000).is_empty());
    }

    #[test]
    fn waits_for_window_only_when_a_message_is_blocked_by_it() {
        let mut link = Link::new(4, 1000);
        link.connected();
        let late = Instant::now() + Duration::from_secs(9);
        for n in 0..4 {
            link.push(message(), Some(n), late).unwrap();
        }
        assert!(!link.waits_for_window(), "no message was sent");
        assert_eq!(link.take_batch(10, 10_000).len(), 4);
        link.push(query("u"), Some(4), late).unwrap();
        assert!(!link.waits_for_window());
        link.push(message(), Some(5), late).unwrap();
        assert!(link.waits_for_window());
        assert_eq!(link.reply(1), Some(0));
        assert!(!link.waits_for_window());
    }

    #[test]
    fn requests_expire_by_deadline_not_by_queue_order() {
        let now = Instant::now();
        let soon = now + Duration::from_secs(1);
        let late = now + Duration::from_secs(9);
        let mut link: Link<u8> = Link::new(4, 1000);
        link.connected();
        link.push(message(), Some(1), late).unwrap();
        link.push(query("u"), Some(2), late).unwrap();
        link.push(query("u"), Some(3), soon).unwrap();
        assert_eq!(link.take_batch(2, 10_000).len(), 2);
        link.push(query("u"), Some(4), soon).unwrap();
        assert_eq!(link.expire(now), []);
        let expired = [(3, Outcome::Unknown), (4, Outcome::Unreachable)];
        assert_eq!(link.expire(soon), expired);
        assert_eq!((link.in_flight, link.waiting()), (0, 1));
    }

    #[test]
    fn accepts_out_of_order_replies_and_ignores_duplicates() {
        let mut link = link_with(3, Instant::now());
        link.connected();
        link.take_batch(10, 1000);
        assert_eq!(link.reply(2), Some(1));
        assert_eq!(link.reply(2), None);
        assert_eq!(link.reply(1), Some(0));
        assert_eq!(link.reply(99), None);
        assert_eq!(link.reply(0), None);
        assert_eq!(link.reply(3), Some(2));
        assert_eq!(link.in_flight, 0);
    }

    #[test]
    fn a_full_queue_rejects_a_request() {
        let mut link: Link<u8> = Link::new(1, 10);
        // An empty queue accepts a request of any size. Otherwise a large one could never be sent.
        link.push(query("user"), Some(6), Instant::now()).unwrap();
        let rejected = link.push(query("u"), Some(7), Instant::now());
        assert_eq!(rejected, Err(Some(7)));
    }

    #[test]
    fn disconnect_returns_sent_requests_and_keeps_unsent_ones() {
        let mut link = link_with(6, Instant::now());
        link.connected();
        link.take_batch(2, 1000);
        assert_eq!(link.disconnected(), [0, 1]);
        link.connected();
        assert_eq!(link.take_batch(1, 1000)[0].0, 1);
        assert_eq!(link.reply(1), Some(2));
        let unsent: Vec<_> = link.take_unsent().into_iter().map(|u| u.1).collect();
        assert_eq!(unsent, [Some(3), Some(4), Some(5)]);
        let late = link.push(message(), Some(6), Instant::now());
        assert_eq!(late, Err(Some(6)), "the link is closed");
    }

    #[test]
    fn expired_requests_have_an_unknown_outcome_only_if_sent() {
        let now = Instant::now();
        let mut link = link_with(6, now);
        link.connected();
        link.take_batch(2, 1000);
        let late = link.expire(now + Duration::from_secs(3));
        assert_eq!(
            late,
            [
                (0, Outcome::Unknown),
                (1, Outcome::Unknown),
                (2, Outcome::Unreachable)
            ]
        );
        assert_eq!((link.in_flight, link.waiting()), (0, 3));
    }

    #[test]
    fn one_way_requests_do_not_count_toward_the_window() {
        let mut link: Link<u8> = Link::new(4, 1000);
        link.push(query("u"), None, Instant::now()).unwrap();
        link.connected();
        assert_eq!(link.take_batch(10, 1000)[0].0, 0);
        assert_eq!(link.in_flight, 0);
    }
}
