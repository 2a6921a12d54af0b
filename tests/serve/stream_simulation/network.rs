//! Simulated RPC streams between nodes, which replace the server's `peer` module. A stream carries
//! requests in one direction and replies in the other, both in order.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rand::RngExt as _;
use ringpost::error::Outcome;
use ringpost_engine::router::{PeerLink, ReplyQueue, Router};
use ringpost_protocol::link::{PeerId, Reply, ReplyBody, Request};
use ringpost_protocol::wire::{Replies, Requests, Wire as _};

use super::gossip::node_id;
use super::node::ticket_key;
use super::scenario::{MS, SECOND};
use super::world::{Event, Pid, World};

/// Batch limits, matching those in `peer::links`.
const BATCH_ITEMS: usize = 256;
const BATCH_BYTES: usize = 256 * 1024;
/// How long a caller waits for the first reply on a new stream.
const CONNECT_TIMEOUT: u64 = 2 * SECOND;
const BACKOFF_MIN: u64 = 20 * MS;
const BACKOFF_MAX: u64 = SECOND;

/// An RPC stream from a calling node to a serving node.
pub struct Stream {
    pub from: Pid,
    pub to: Pid,
    pub link: Arc<PeerLink>,
    caller: PeerId,
    /// Whether the caller has received the first reply.
    open: bool,
    /// Whether the stream has stopped delivering data.
    pub dead: bool,
    requests: Pipe,
    replies: Pipe,
    server: Option<Server>,
    /// The message IDs in each append that is awaiting a reply, by request sequence number.
    appends: BTreeMap<u64, Vec<String>>,
}

/// One direction of a stream.
#[derive(Default)]
struct Pipe {
    batches: VecDeque<Vec<u8>>,
    last: u64,
}

/// A machine's inbound queue, in which batches from all streams compete for its bandwidth.
#[derive(Debug, Default)]
pub struct Ingress {
    /// When the queue will be empty.
    free_at: u64,
    /// Total size of all batches so far.
    pub bytes: u64,
    /// The longest time that any batch has spent queued behind others.
    pub longest_wait: u64,
}

impl Ingress {
    /// Queues a batch and returns when its last byte will be through. `bandwidth` is in bytes per
    /// second.
    fn enqueue(&mut self, now: u64, bytes: usize, bandwidth: u64) -> u64 {
        let start = self.free_at.max(now);
        self.longest_wait = self.longest_wait.max(start - now);
        self.bytes += bytes as u64;
        self.free_at = start + bytes as u64 * SECOND / bandwidth;
        self.free_at
    }
}

/// The serving node's end of a stream.
struct Server {
    number: u64,
    replies: Arc<ReplyQueue>,
}

impl World {
    fn latency(&mut self, from: usize, to: usize) -> u64 {
        let slow = self.slow.iter().find(|(route, _)| *route == (from, to));
        let slow = slow.map_or(0, |(_, latency)| *latency);
        let usual = self.rng.random_range(50..2 * MS);
        let hiccup = self.rng.random_bool(0.01);
        let hiccup = if hiccup {
            self.rng.random_range(0..80 * MS)
        } else {
            0
        };
        usual + slow + hiccup
    }

    /// Returns how long a batch sent now will take to arrive.
    fn arrival(&mut self, stream: usize, is_reply: bool, bytes: usize) -> u64 {
        let (from, to) = self.route(stream, is_reply);
        let latency = self.latency(from, to);
        let bandwidth = self.bandwidth();
        let at = self.ingress_queues[to].enqueue(self.now, bytes, bandwidth) + latency;
        let stream = &mut self.streams[stream];
        let pipe = if is_reply {
            &mut stream.replies
        } else {
            &mut stream.requests
        };
        pipe.last = pipe.last.max(at);
        pipe.last - self.now
    }

    fn route(&self, stream: usize, is_reply: bool) -> (usize, usize) {
        let stream = &self.streams[stream];
        let from = stream.from.machine;
        let to = stream.to.machine;
        if is_reply { (to, from) } else { (from, to) }
    }

    /// Opens a stream for a link.
    pub fn dial(&mut self, pid: Pid, link: &Arc<PeerLink>) {
        let Some(process) = self.process_mut(pid) else {
            return;
        };
        let caller = PeerId {
            node: node_id(pid.machine),
            generation: process.router.generation(),
        };
        let Some(dialer) = process.dialer(link).filter(|c| c.stream.is_none()) else {
            return;
        };
        let machine = dialer.machine;
        let Some(to) = self.machines[machine].process.as_ref().map(|p| p.pid) else {
            link.set_reachable(false);
            return self.dial_again(pid, link);
        };
        let stream = self.streams.len();
        self.streams.push(Stream {
            from: pid,
            to,
            link: Arc::clone(link),
            caller,
            open: false,
            dead: false,
            requests: Pipe::default(),
            replies: Pipe::default(),
            server: None,
            appends: BTreeMap::new(),
        });
        if let Some(dialer) = self.process_mut(pid).and_then(|p| p.dialer(link)) {
            dialer.stream = Some(stream);
        }
        self.push_requests(stream, Vec::new());
        self.after(CONNECT_TIMEOUT, Event::ConnectTimeout(stream));
    }

    fn dial_again(&mut self, pid: Pid, link: &Arc<PeerLink>) {
        let Some(dialer) = self.process_mut(pid).and_then(|p| p.dialer(link)) else {
            return;
        };
        dialer.stream = None;
        let longest = (BACKOFF_MIN << dialer.failures.min(10)).min(BACKOFF_MAX);
        dialer.failures += 1;
        let after = self.rng.random_range(MS..=longest);
        self.after(after, Event::Dial(pid, Arc::clone(link)));
    }

    fn push_requests(&mut self, stream: usize, batch: Vec<u8>) {
        let after = self.arrival(stream, false, batch.len());
        self.streams[stream].requests.batches.push_back(batch);
        self.after(after, Event::Requests(stream));
    }

    /// Sends batches of replies in a single write, so that they arrive together.
    fn push_replies(&mut self, stream: usize, batches: Vec<Vec<u8>>) {
        let after = self.arrival(stream, true, batches.iter().map(Vec::len).sum());
        for batch in batches {
            self.streams[stream].replies.batches.push_back(batch);
            self.after(after, Event::Replies(stream));
        }
    }

    /// Returns whether the next batch can be delivered now. If the route is blocked, schedules
    /// another attempt.
    fn can_deliver(&mut self, stream: usize, is_reply: bool) -> bool {
        if self.streams[stream].dead {
            return false;
        }
        let route = self.route(stream, is_reply);
        if self.blocked.contains(&route) {
            let event = if is_reply {
                Event::Replies(stream)
            } else {
                Event::Requests(stream)
            };
            self.after(50 * MS, event);
            return false;
        }
        true
    }

    /// Delivers the next batch of requests on a stream.
    pub fn requests(&mut self, id: usize) {
        if !self.can_deliver(id, false) {
            return;
        }
        let Some(bytes) = self.streams[id].requests.batches.pop_front() else {
            return;
        };
        let from = self.streams[id].from;
        let to = self.streams[id].to;
        let server = self.streams[id].server.as_ref();
        let server = server.map(|server| (server.number, Arc::clone(&server.replies)));
        let Some(process) = self.process_mut(to) else {
            return;
        };
        let newest = process.newest.entry(from.machine).or_default();
        let Some((number, replies)) = server else {
            *newest += 1;
            let number = *newest;
            process.incoming.push(id);
            process.router.peer_opened(&node_id(from.machine));
            self.streams[id].server = Some(Server {
                number,
                replies: Arc::default(),
            });
            self.push_replies(id, vec![Vec::new()]);
            return;
        };
        if *newest == number {
            let router = Arc::clone(&process.router);
            self.handle_requests(id, &router, &bytes, &replies);
            self.touch(to);
        } else {
            self.end_stream(id);
        }
    }

    fn handle_requests(
        &mut self,
        id: usize,
        router: &Router,
        bytes: &[u8],
        replies: &Arc<ReplyQueue>,
    ) {
        let stream = &self.streams[id];
        let from = stream.from;
        let to = stream.to;
        let caller = stream.caller.clone();
        self.trace.bytes(bytes);
        let batch = match Requests::decode(bytes) {
            Ok(batch) => batch,
            Err(error) => {
                return self.ledger.fail(format!("an invalid batch: {error}"));
            }
        };
        for (_, error) in batch.rejected {
            self.ledger.fail(format!("an invalid request: {error}"));
        }
        for (seq, request) in &batch.items {
            self.trace.log(format_args!(
                "{to:?} receives request {seq} from {from:?}: {request:?}"
            ));
            if let Request::Append(append) = request {
                let ids = append
                    .messages
                    .iter()
                    .map(|message| message.id().to_owned());
                self.streams[id].appends.insert(*seq, ids.collect());
            }
        }
        router.peer_requests(&caller, batch.items, replies);
    }

    /// Delivers the next batch of replies on a stream.
    pub fn replies(&mut self, id: usize) {
        if !self.can_deliver(id, true) {
            return;
        }
        let stream = &mut self.streams[id];
        let Some(bytes) = stream.replies.batches.pop_front() else {
            return;
        };
        let from = stream.from;
        let to = stream.to;
        let link = Arc::clone(&stream.link);
        let opens = !std::mem::replace(&mut stream.open, true);
        let Some(process) = self.process_mut(from) else {
            return;
        };
        let router = Arc::clone(&process.router);
        let Some(dialer) = process.dialer(&link).filter(|c| c.stream == Some(id)) else {
            return;
        };
        dialer.failures = 0;
        if opens {
            link.ticket_key.get_or_init(|| ticket_key(to));
            link.set_reachable(true);
            router.link_connected(&link);
            self.touch(from);
            return;
        }
        self.trace.bytes(&bytes);
        match Replies::decode(&bytes) {
            Err(error) => self.ledger.fail(format!("an invalid batch: {error}")),
            Ok(batch) => {
                for (_, error) in batch.rejected {
                    self.ledger.fail(format!("an invalid reply: {error}"));
                }
                for reply in batch.items {
                    self.trace.log(format_args!(
                        "{from:?} receives a reply from {to:?}: {reply:?}"
                    ));
                    self.record_full_rejections(id, &reply);
                    router.link_reply(&link, reply);
                }
            }
        }
        self.touch(from);
    }

    /// Marks messages as failed when their owner rejects them for lack of space. If the sending
    /// session has already closed, no receipt will reveal the failure.
    fn record_full_rejections(&mut self, id: usize, reply: &Reply) {
        let ids = self.streams[id].appends.remove(&reply.seq);
        let (Some(ids), ReplyBody::Appended { outcomes, .. }) = (ids, &reply.body) else {
            return;
        };
        for (id, outcome) in ids.iter().zip(outcomes) {
            if let Outcome::InboxFull
            | Outcome::OverInboxQuota
            | Outcome::NodeFull
            | Outcome::OverNodeQuota = outcome
                && let Some(number) = self.ledger.find(id)
            {
                self.ledger.messages[number].has_failed = true;
            }
        }
    }

    /// Abandons a stream if it has not opened in time.
    pub fn handle_connect_timeout(&mut self, id: usize) {
        if !self.streams[id].open {
            // Requests already on the stream may still arrive.
            self.streams[id].dead |= self.rng.random_bool(0.5);
            self.stream_lost(id);
        }
    }

    /// Handles the caller noticing that a stream has ended.
    pub fn stream_lost(&mut self, id: usize) {
        let from = self.streams[id].from;
        let link = Arc::clone(&self.streams[id].link);
        let Some(process) = self.process_mut(from) else {
            return;
        };
        let router = Arc::clone(&process.router);
        let Some(dialer) = process.dialer(&link).filter(|c| c.stream == Some(id)) else {
            return;
        };
        dialer.stream = None;
        link.set_reachable(false);
        if self.streams[id].open {
            router.link_disconnected(&link);
        }
        self.dial_again(from, &link);
        self.touch(from);
    }

    /// Ends a stream. The caller notices shortly afterwards.
    pub fn end_stream(&mut self, id: usize) {
        if !self.streams[id].dead {
            self.streams[id].dead = true;
            let after = self.rng.random_range(0..5 * MS);
            self.after(after, Event::Lost(id));
        }
    }

    /// Ends a stream if its keepalive pings would have timed out.
    pub fn end_if_silent(&mut self, id: usize) {
        let stream = &self.streams[id];
        let from = stream.from.machine;
        let to = stream.to.machine;
        let cut = self.blocked.contains(&(from, to)) || self.blocked.contains(&(to, from));
        if cut || self.is_paused(stream.to) || self.is_paused(stream.from) {
            self.end_stream(id);
        }
    }

    pub fn send_requests(&mut self, pid: Pid) {
        let Some(process) = self.process(pid) else {
            return;
        };
        let open: Vec<(usize, Arc<PeerLink>)> = process
            .dialers
            .iter()
            .filter_map(|dialer| Some((dialer.stream?, Arc::clone(&dialer.link))))
            .filter(|(stream, _)| self.streams[*stream].open)
            .collect();
        for (stream, link) in open {
            loop {
                let batch = link.take_batch(BATCH_ITEMS, BATCH_BYTES);
                if batch.is_empty() {
                    break;
                }
                let batch = Requests::new(batch).encode_to_vec();
                self.push_requests(stream, batch);
            }
        }
    }

    pub fn send_replies(&mut self, pid: Pid) {
        let streams = &self.streams;
        let process = self.machines[pid.machine].process.as_mut();
        let Some(process) = process.filter(|process| process.pid == pid) else {
            return;
        };
        process.incoming.retain(|id| !streams[*id].dead);
        for id in process.incoming.clone() {
            let Some(server) = &self.streams[id].server else {
                continue;
            };
            let mut replies = server.replies.take().into_iter();
            let mut batches = Vec::new();
            while !replies.as_slice().is_empty() {
                let batch = replies.by_ref().take(BATCH_ITEMS).collect();
                batches.push(Replies::new(batch).encode_to_vec());
            }
            if !batches.is_empty() {
                self.push_replies(id, batches);
            }
        }
    }
}
