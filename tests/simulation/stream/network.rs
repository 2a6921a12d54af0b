//! Streams between nodes, like those in `peer`. A stream carries requests in one direction and their replies back, both
//! in order.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rand::RngExt as _;
use ringpost::error::Outcome;
use ringpost_protocol::link::{Answer, PeerId, Reply, Request};
use ringpost_protocol::wire::{Replies, Requests, Wire as _};
use ringpost_server::router::{PeerLink, ReplyQueue, Router};

use super::gossip::node_id;
use super::node::ticket_key;
use super::scenario::{MS, SECOND};
use super::world::{Event, Pid, World};

/// Maximum number of requests and bytes in a batch, as in `peer::links`.
const BATCH_REQUESTS: usize = 256;
const BATCH_BYTES: usize = 256 * 1024;
/// Time limit for the first reply on a stream.
const CONNECT_TIMEOUT: u64 = 2 * SECOND;
const BACKOFF_MIN: u64 = 20 * MS;
const BACKOFF_MAX: u64 = SECOND;

/// A stream from the node that sends requests to the node that answers them.
pub struct Stream {
    pub from: Pid,
    pub to: Pid,
    pub link: Arc<PeerLink>,
    caller: PeerId,
    /// The caller has got the first reply.
    open: bool,
    /// The stream carries nothing more.
    pub dead: bool,
    requests: Pipe,
    replies: Pipe,
    server: Option<Server>,
    /// The ids of the messages in each append that has no reply yet, by the number of the request.
    appends: BTreeMap<u64, Vec<String>>,
}

/// One direction of a stream.
#[derive(Default)]
struct Pipe {
    batches: VecDeque<Vec<u8>>,
    last: u64,
}

/// The queue in which the batches of all streams wait for the bandwidth of the machine that gets them.
#[derive(Debug, Default)]
pub struct Intake {
    /// Time at which the queue is empty.
    free_at: u64,
    /// Size of all batches so far.
    pub bytes: u64,
    /// The longest time for which a batch has waited behind others.
    pub longest_wait: u64,
}

impl Intake {
    /// Queues a batch, and returns the time at which its last byte has passed. `bandwidth` is in bytes per second.
    fn pass(&mut self, now: u64, bytes: usize, bandwidth: u64) -> u64 {
        let start = self.free_at.max(now);
        self.longest_wait = self.longest_wait.max(start - now);
        self.bytes += bytes as u64;
        self.free_at = start + bytes as u64 * SECOND / bandwidth;
        self.free_at
    }
}

/// The answering node's end of a stream.
struct Server {
    number: u64,
    replies: Arc<ReplyQueue>,
}

impl World {
    fn latency(&mut self, from: usize, to: usize) -> u64 {
        let slow = self.slow.iter().find(|(way, _)| *way == (from, to));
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

    /// Returns the time until a batch that is sent now arrives.
    fn arrival(&mut self, stream: usize, back: bool, bytes: usize) -> u64 {
        let (from, to) = self.way(stream, back);
        let latency = self.latency(from, to);
        let bandwidth = self.bandwidth();
        let at = self.intakes[to].pass(self.now, bytes, bandwidth) + latency;
        let stream = &mut self.streams[stream];
        let pipe = if back {
            &mut stream.replies
        } else {
            &mut stream.requests
        };
        pipe.last = pipe.last.max(at);
        pipe.last - self.now
    }

    fn way(&self, stream: usize, back: bool) -> (usize, usize) {
        let stream = &self.streams[stream];
        let (from, to) = (stream.from.machine, stream.to.machine);
        if back { (to, from) } else { (from, to) }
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
        let Some(carrier) = process.carrier(link).filter(|c| c.stream.is_none()) else {
            return;
        };
        let machine = carrier.machine;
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
        if let Some(carrier) = self.process_mut(pid).and_then(|p| p.carrier(link)) {
            carrier.stream = Some(stream);
        }
        self.push_requests(stream, Vec::new());
        self.after(CONNECT_TIMEOUT, Event::GiveUp(stream));
    }

    fn dial_again(&mut self, pid: Pid, link: &Arc<PeerLink>) {
        let Some(carrier) = self.process_mut(pid).and_then(|p| p.carrier(link)) else {
            return;
        };
        carrier.stream = None;
        let longest = (BACKOFF_MIN << carrier.failures.min(10)).min(BACKOFF_MAX);
        carrier.failures += 1;
        let after = self.rng.random_range(MS..=longest);
        self.after(after, Event::Dial(pid, Arc::clone(link)));
    }

    fn push_requests(&mut self, stream: usize, batch: Vec<u8>) {
        let after = self.arrival(stream, false, batch.len());
        self.streams[stream].requests.batches.push_back(batch);
        self.after(after, Event::Requests(stream));
    }

    fn push_replies(&mut self, stream: usize, batch: Vec<u8>) {
        let after = self.arrival(stream, true, batch.len());
        self.streams[stream].replies.batches.push_back(batch);
        self.after(after, Event::Replies(stream));
    }

    /// Returns whether the next batch may arrive now. If the way is blocked, tries again later.
    fn passes(&mut self, stream: usize, back: bool) -> bool {
        if self.streams[stream].dead {
            return false;
        }
        let way = self.way(stream, back);
        if self.blocked.contains(&way) {
            let event = if back {
                Event::Replies(stream)
            } else {
                Event::Requests(stream)
            };
            self.after(50 * MS, event);
            return false;
        }
        true
    }

    /// Handles a batch of requests.
    pub fn requests(&mut self, id: usize) {
        if !self.passes(id, false) {
            return;
        }
        let Some(bytes) = self.streams[id].requests.batches.pop_front() else {
            return;
        };
        let (from, to) = (self.streams[id].from, self.streams[id].to);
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
            self.push_replies(id, Vec::new());
            return;
        };
        if *newest == number {
            let router = Arc::clone(&process.router);
            self.take_requests(id, &router, &bytes, &replies);
            self.touch(to);
        } else {
            self.end_stream(id);
        }
    }

    fn take_requests(
        &mut self,
        id: usize,
        router: &Router,
        bytes: &[u8],
        replies: &Arc<ReplyQueue>,
    ) {
        let stream = &self.streams[id];
        let (from, to, caller) = (stream.from, stream.to, stream.caller.clone());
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
            self.trace.say(format_args!(
                "{to:?} gets request {seq} from {from:?}: {request:?}"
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

    /// Handles a batch of replies.
    pub fn replies(&mut self, id: usize) {
        if !self.passes(id, true) {
            return;
        }
        let stream = &mut self.streams[id];
        let Some(bytes) = stream.replies.batches.pop_front() else {
            return;
        };
        let (from, to, link) = (stream.from, stream.to, Arc::clone(&stream.link));
        let opens = !std::mem::replace(&mut stream.open, true);
        let Some(process) = self.process_mut(from) else {
            return;
        };
        let router = Arc::clone(&process.router);
        let Some(carrier) = process.carrier(&link).filter(|c| c.stream == Some(id)) else {
            return;
        };
        carrier.failures = 0;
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
                    self.trace
                        .say(format_args!("{from:?} gets a reply from {to:?}: {reply:?}"));
                    self.note_full(id, &reply);
                    router.link_reply(&link, reply);
                }
            }
        }
        self.touch(from);
    }

    /// Notes the messages that an owner refuses for lack of space. Their node gives them up, and if their session has
    /// ended, no receipt shows that.
    fn note_full(&mut self, id: usize, reply: &Reply) {
        let ids = self.streams[id].appends.remove(&reply.seq);
        let (Some(ids), Answer::Appended { outcomes, .. }) = (ids, &reply.answer) else {
            return;
        };
        for (id, outcome) in ids.iter().zip(outcomes) {
            if let Outcome::InboxFull
            | Outcome::OverInboxShare
            | Outcome::NodeFull
            | Outcome::OverNodeShare = outcome
                && let Some(number) = self.ledger.find(id)
            {
                self.ledger.messages[number].has_failed = true;
            }
        }
    }

    /// Gives up a stream that was not answered in time.
    pub fn give_up(&mut self, id: usize) {
        if !self.streams[id].open {
            // Requests on the stream may still arrive.
            self.streams[id].dead |= self.rng.random_bool(0.5);
            self.stream_lost(id);
        }
    }

    /// Handles the end of a stream at the caller.
    pub fn stream_lost(&mut self, id: usize) {
        let (from, link) = (self.streams[id].from, Arc::clone(&self.streams[id].link));
        let Some(process) = self.process_mut(from) else {
            return;
        };
        let router = Arc::clone(&process.router);
        let Some(carrier) = process.carrier(&link).filter(|c| c.stream == Some(id)) else {
            return;
        };
        carrier.stream = None;
        link.set_reachable(false);
        if self.streams[id].open {
            router.link_disconnected(&link);
        }
        self.dial_again(from, &link);
        self.touch(from);
    }

    /// Ends a stream. The caller notices that soon.
    pub fn end_stream(&mut self, id: usize) {
        if !self.streams[id].dead {
            self.streams[id].dead = true;
            let after = self.rng.random_range(0..5 * MS);
            self.after(after, Event::Lost(id));
        }
    }

    /// Ends a stream if pings on it would have had no answer for too long.
    pub fn is_it_silent(&mut self, id: usize) {
        let stream = &self.streams[id];
        let (from, to) = (stream.from.machine, stream.to.machine);
        let cut = self.blocked.contains(&(from, to)) || self.blocked.contains(&(to, from));
        if cut || self.is_paused(stream.to) || self.is_paused(stream.from) {
            self.end_stream(id);
        }
    }

    pub fn send_requests(&mut self, pid: Pid) {
        let Some(process) = self.process(pid) else {
            return;
        };
        let carried = process.carriers.iter();
        let open: Vec<(usize, Arc<PeerLink>)> = carried
            .filter_map(|carrier| Some((carrier.stream?, Arc::clone(&carrier.link))))
            .filter(|(stream, _)| self.streams[*stream].open)
            .collect();
        for (stream, link) in open {
            loop {
                let batch = link.take_batch(BATCH_REQUESTS, BATCH_BYTES);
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
            let replies = server.replies.take();
            if !replies.is_empty() {
                self.push_replies(id, Replies::new(replies).encode_to_vec());
            }
        }
    }
}
