//! The requests between nodes, the queue of requests to one node, and the send queues of messages that wait for an outcome.
//!
//! A link has two lines. Messages of clients wait while the window is full. All other requests (replication,
//! deliveries, registrations) go first and do not count in the window, because nodes need them to answer each other's
//! messages. Otherwise two nodes with full windows would wait for each other's copies forever.
//!
//! A request waits while the connection is down, and a message also while the window is full. Each request is sent at
//! most once (qos 0 is at most once). If the connection breaks afterwards, the outcome is [`Outcome::Unknown`]. The
//! caller may route unsent requests anew.
//!
//! *Invariant:* every context that enters through [`Link::push`] comes out exactly once, through [`Link::reply`],
//! [`Link::expire`], [`Link::connected`], [`Link::disconnected`] or [`Link::take_unsent`].

pub(crate) mod missed;
pub mod wire;

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::id::{Generation, NodeId, RoomName, SessionId, StreamKey, UserId};
use crate::partition::ReplicaMessage;
use crate::protocol::Page;
use crate::ring::view::Member;
use crate::ring::{Digest, PartitionId};
use crate::store::{Eviction, Message, MessageKey, Offset, Position, Resume, StreamHistory};
use crate::subscriptions::roster::{RosterPage, Standing};
use crate::util::map::Map;
use crate::util::trace::TraceContext;
use crate::websocket::frame;

/// Maximum number of steps between nodes for one envelope. Two are enough while all views agree.
pub const HOPS_MAX: u8 = 4;

/// A node in one generation, from a start to its end. State from earlier generations is gone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerId {
    pub node: NodeId,
    pub generation: Generation,
}

impl From<&Member> for PeerId {
    fn from(member: &Member) -> Self {
        Self {
            node: member.id.clone(),
            generation: member.generation,
        }
    }
}

/// Messages that are not kept, or a notice, on their way to a stream's sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    pub to: StreamKey,
    /// The WebSocket frames for the sessions, one behind the other. The sender's node makes them; others pass them on.
    pub frames: Bytes,
    /// Size of the messages' bodies. A notice has 0.
    pub body_bytes: usize,
    /// The sender's session, if it does not want its own message.
    pub except: Option<SessionId>,
    /// Number of steps between nodes so far, at most [`HOPS_MAX`].
    pub hops: u8,
    /// True if the owner has sent this to a node where the user is a guest, which does not forward it.
    pub to_guests: bool,
    pub trace: Option<Box<Traced>>,
}

impl Envelope {
    /// Returns the number of messages. A notice has 0.
    pub fn messages(&self) -> u64 {
        let frames = Some(&self.frames).filter(|_| self.body_bytes > 0);
        frames.map_or(0, |frames| frame::each(frames).count() as u64)
    }
}

/// A message that belongs to a trace, for the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Traced {
    pub context: TraceContext,
    /// The sender's id for the message, 1 to 64 bytes.
    pub id: Box<str>,
}

/// Messages of one sender for a stream, on their way to the owner. The owner accepts them only in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    pub to: StreamKey,
    /// At least one message.
    pub messages: Vec<Message>,
    /// The sender's message before these, if it had no outcome yet.
    pub previous: Option<MessageKey>,
    /// Trace of the first message.
    pub trace: Option<Box<TraceContext>>,
}

/// Kept messages that a backend asks to remove.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Removal {
    AllIn(StreamKey),
    SentBy(UserId),
}

/// A reader that registers at the owner of its stream: a session for an inbox, or a node for its members of a room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    pub key: StreamKey,
    pub session: SessionId,
    /// Grows with each registration of the reader. Deliveries name it.
    pub nonce: u64,
    /// Start of the session in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Place after which the reader continues. `None` if it only wants messages that are not kept.
    pub resume: Option<Resume>,
    /// True if no owner has admitted the session yet. The limit of sessions applies to it.
    pub new: bool,
    /// Time in milliseconds for which that limit ignores the session, because it was told to move. 0 if it counts.
    pub leaving_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    pub key: StreamKey,
    pub session: SessionId,
    pub nonce: u64,
    /// Position of the reader before these messages, as the owner knows it.
    pub after: Position,
    /// The position after the last message.
    pub position: Position,
    /// The messages, in order, with their offsets. None if the reader has missed the last ones.
    pub messages: Vec<(Offset, Message)>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserSession {
    pub node: NodeId,
    pub session: SessionId,
    /// Start of the session in milliseconds since the Unix epoch, or 0 if it is unknown.
    pub since_ms: u64,
}

/// State of a user, as the owner knows it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UserReport {
    /// All sessions, in the order of their nodes.
    pub sessions: Vec<UserSession>,
    /// State of the inbox. `None` if it never had a message.
    pub inbox: Option<InboxReport>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InboxReport {
    /// Position up to which everything is committed.
    pub position: Position,
    /// Offset up to which everything is acked.
    pub acked: u64,
    /// Number of kept messages that are not acked.
    pub waiting: u64,
}

/// A question about users or a room, for their owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Question {
    /// Asks which of these users are online. The receiver owns all of them.
    Online(Vec<UserId>),
    Sessions(UserId),
    /// Asks for the messages after a position, in a stream that the receiver owns.
    History {
        key: StreamKey,
        /// The position. `None` if the client gave one that no node gave out.
        at: Option<Position>,
        /// If not 0, asks for this number of messages before the position instead, or for the last ones of all.
        latest: u32,
    },
    Roster {
        room: RoomName,
        /// Last user of the previous page, if there was one.
        after: Option<UserId>,
        max: u32,
    },
}

impl Question {
    pub fn page(key: StreamKey, page: Page) -> Self {
        let latest = if page.is_latest { page.limit.max(1) } else { 0 };
        let at = page.at;
        Self::History { key, at, latest }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    Envelope(Envelope),
    Append(Append),
    /// Carries a message about a partition. Gets no reply.
    Replica(PartitionId, Box<ReplicaMessage>),
    Register(Registration),
    /// Removes a reader that has ended. Gets no reply.
    Unregister(StreamKey, SessionId),
    Deliver(Delivery),
    /// Marks the inbox of a user whom the receiver owns as read up to a position. Gets no reply.
    Ack(UserId, Position),
    /// Asks the owner of a partition to remove history, because the sender is short of memory. Gets no reply.
    Evict(Eviction),
    /// Reports how many streams of the sender wait for a copy on this ring. Gets no reply.
    UnderReplicated(u64, Digest),
    Ask(Question),
    /// Reports users of the sender in a room whose members the receiver keeps.
    Members {
        room: RoomName,
        /// True if this report replaces all earlier ones of the sender about the room.
        whole: bool,
        /// The users. If `whole` is set, only those who are in the room.
        users: Vec<(UserId, Standing)>,
    },
    /// Asks for the presence of a user or room that the receiver owns, now and whenever it changes.
    Watch {
        key: StreamKey,
        /// Ends the subscription instead. Then it gets no reply.
        ends: bool,
    },
    /// Reports a changed presence to a node that watches it or has members of the room. Gets no reply.
    Presence {
        key: StreamKey,
        /// Number of users in the room. For a user 1 if online, else 0.
        count: u64,
        /// The user who has joined the room (`true`) or left it, if known. The receiver also tells its members.
        who: Option<(UserId, bool)>,
    },
    /// Delivers a message to all sessions of the receiver. Gets no reply.
    Broadcast {
        frame: Bytes,
        body_bytes: usize,
    },
    /// Closes a session of the receiver, because a newer one of the user replaces it. Gets no reply.
    Replace(UserId, SessionId),
    Remove {
        removal: Removal,
        /// Place of the partition where the search for the messages of one sender starts.
        from: u32,
    },
    /// Closes the receiver's sessions of a user, whichever node owns the user.
    Disconnect {
        user: UserId,
        /// Latest start of the sessions to close, in Unix milliseconds. Set when the request is repeated for a lost
        /// member. `None` closes all sessions.
        begun_by_ms: Option<u64>,
    },
    /// Gives a command to the receiver's session with this secret name, whose client has no WebSocket.
    Command([u8; 16], Box<[u8]>),
}

impl Request {
    /// Returns true for a client's message on its way to the owner. Only these requests count in the window.
    pub fn is_message(&self) -> bool {
        match self {
            Self::Envelope(envelope) => !envelope.to_guests,
            Self::Append(_) => true,
            _ => false,
        }
    }

    pub fn size(&self) -> usize {
        const FIXED: usize = 64;
        const NAME: usize = 32;
        let size = |message: &Message| FIXED + message.size();
        let content = match self {
            Self::Envelope(envelope) => envelope.frames.len(),
            Self::Broadcast { frame, .. } => frame.len(),
            Self::Append(append) => append.messages.iter().map(size).sum(),
            Self::Command(_, command) => command.len(),
            Self::Replica(_, message) => message.size(),
            Self::Deliver(it) => it.messages.iter().map(|(_, it)| size(it)).sum(),
            Self::Members { users, .. } => NAME * users.len(),
            Self::Ask(Question::Online(users)) => NAME * users.len(),
            _ => 0,
        };
        FIXED + content
    }
}

/// The outcome of a request. All but `Done` and `Unknown` mean that nothing was done; a removal may be done in part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The request was carried out. An envelope has reached at least one session.
    Done,
    Offline,
    /// The node that could do it cannot be reached.
    Unreachable,
    /// The request may or may not have been carried out.
    Unknown,
    /// Another node owns the user, as far as the receiver knows.
    NotOwner,
    /// The receiver cannot do it yet. A retry after a short time makes sense.
    Busy,
    /// The previous message has not arrived.
    OutOfOrder,
    InboxFull,
    /// The sender has filled its share of the user's inbox.
    OverInboxShare,
    /// The owner's node has no memory left for kept messages.
    NodeFull,
    /// The sender has filled its share of that memory.
    OverNodeShare,
    /// The room got too many messages within the time in which repeats are recognised.
    RateLimited,
    /// The user has the maximum number of sessions.
    TooMany,
    /// The message was accepted before.
    Repeated,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Answer {
    #[default]
    None,
    /// Answers [`Question::Online`], in the order of its users.
    Online(Vec<bool>),
    /// Answers [`Request::Append`], with the number of copies of the accepted messages and the outcome of each message.
    Appended {
        copies: u8,
        outcomes: Vec<Outcome>,
    },
    Registered {
        position: Position,
        /// See [`crate::store::Resumed::recovered`].
        recovered: Option<bool>,
    },
    Sessions(UserReport),
    Closed(u64),
    /// Answers [`Request::Watch`] with a number of users.
    Count(u64),
    Removed {
        messages: u64,
        /// Place of the partition where the search has to go on, or 0 after the last one.
        next: u32,
    },
    History(Box<StreamHistory>),
    Roster(RosterPage),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The request's number within its stream.
    pub seq: u64,
    pub outcome: Outcome,
    pub answer: Answer,
}

#[derive(Debug)]
struct Waiting<T> {
    request: Request,
    context: Option<T>,
    deadline: Instant,
    bytes: usize,
}

#[derive(Debug)]
struct Line<T> {
    waiting: VecDeque<Waiting<T>>,
    bytes: usize,
}

impl<T> Line<T> {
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

/// Requests for one peer. `T` is the context that the caller needs to handle an answer.
#[derive(Debug)]
pub struct Link<T> {
    window: usize,
    /// Maximum size of the requests that wait in each line, in bytes.
    queue_bytes_max: usize,
    connected: bool,
    messages: Line<T>,
    others: Line<T>,
    /// `sent[i]` is the request number `first_seq + i`, or `None` once it is answered.
    sent: VecDeque<Option<Sent<T>>>,
    first_seq: u64,
    /// Number of messages that are sent and not answered.
    pub unanswered: usize,
    /// True if the peer is no longer a member. The link then refuses all requests.
    retired: bool,
}

impl<T> Link<T> {
    pub fn new(window: usize, queue_bytes_max: usize) -> Self {
        let line = || Line {
            waiting: VecDeque::new(),
            bytes: 0,
        };
        Self {
            window,
            queue_bytes_max,
            connected: false,
            messages: line(),
            others: line(),
            sent: VecDeque::new(),
            first_seq: 1,
            unanswered: 0,
            retired: false,
        }
    }

    pub fn is_connected(&self) -> bool {
        self.connected
    }

    /// Returns whether there is a connection, and space for requests that no client waits for.
    pub fn has_room(&self) -> bool {
        self.connected && self.others.bytes < self.queue_bytes_max / 2
    }

    pub fn waiting(&self) -> usize {
        self.messages.waiting.len() + self.others.waiting.len()
    }

    pub fn waits_for_window(&self) -> bool {
        let is_full = self.connected && self.unanswered >= self.window;
        is_full && !self.messages.waiting.is_empty()
    }

    /// Queues a request. Without a context it gets no reply. An empty line takes a request of any size. Returns the
    /// context as an error if the line is full, or after [`Self::take_unsent`].
    ///
    /// Replication is never refused for its size, because it must not have gaps while a connection lasts. It is bounded
    /// because an owner sends nothing to a replica that does not acknowledge.
    pub fn push(
        &mut self,
        request: Request,
        context: Option<T>,
        deadline: Instant,
    ) -> Result<(), Option<T>> {
        let bytes = request.size();
        let line = if request.is_message() {
            &mut self.messages
        } else {
            &mut self.others
        };
        let is_bounded = !matches!(request, Request::Replica(..));
        let full = is_bounded && line.bytes > 0 && line.bytes + bytes > self.queue_bytes_max;
        if full || self.retired {
            return Err(context);
        }
        line.bytes += bytes;
        line.waiting.push_back(Waiting {
            request,
            context,
            deadline,
            bytes,
        });
        Ok(())
    }

    /// Starts to use a new connection, with request numbers from 1. Drops waiting requests that are made anew on each
    /// connection: registrations of readers, members of rooms, and replication. Returns their contexts.
    pub fn connected(&mut self) -> Vec<T> {
        assert!(self.sent.is_empty(), "a link has one connection at a time");
        self.connected = true;
        self.first_seq = 1;
        self.others.remove(|waiting| {
            matches!(
                waiting.request,
                Request::Register(_)
                    | Request::Unregister(..)
                    | Request::Replica(..)
                    | Request::Members { .. }
            )
        })
    }

    /// Takes the requests that may be sent now. Each comes with its number, or with 0 if it wants no reply.
    pub fn take_batch(&mut self, requests_max: usize, bytes_max: usize) -> Vec<(u64, Request)> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while self.connected && batch.len() < requests_max && bytes < bytes_max {
            let next = match self.others.pop() {
                None if self.unanswered < self.window => self.messages.pop(),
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
                    self.unanswered += usize::from(is_message);
                    self.first_seq + self.sent.len() as u64 - 1
                }
            };
            batch.push((seq, next.request));
        }
        batch
    }

    /// Returns the context of the request with this number, or `None` if it is unknown or already answered.
    pub fn reply(&mut self, seq: u64) -> Option<T> {
        let index = usize::try_from(seq.checked_sub(self.first_seq)?).ok()?;
        let sent = self.sent.get_mut(index)?.take()?;
        self.unanswered -= usize::from(sent.is_message);
        self.forget_answered();
        Some(sent.context)
    }

    fn forget_answered(&mut self) {
        while let Some(None) = self.sent.front() {
            self.sent.pop_front();
            self.first_seq += 1;
        }
    }

    /// Removes requests that have passed their deadline. The outcome of those that were sent is unknown.
    pub fn expire(&mut self, now: Instant) -> Vec<(T, Outcome)> {
        let mut expired = Vec::new();
        // Deadlines depend on the kind of request, so a later request may expire first.
        for slot in &mut self.sent {
            if let Some(sent) = slot.take_if(|sent| sent.deadline <= now) {
                self.unanswered -= usize::from(sent.is_message);
                expired.push((sent.context, Outcome::Unknown));
            }
        }
        self.forget_answered();
        for line in [&mut self.others, &mut self.messages] {
            let late = line.remove(|waiting| waiting.deadline <= now);
            expired.extend(late.into_iter().map(|it| (it, Outcome::Unreachable)));
        }
        expired
    }

    /// Handles a broken connection. Returns the contexts of unanswered requests, whose outcome is unknown.
    pub fn disconnected(&mut self) -> Vec<T> {
        self.connected = false;
        self.unanswered = 0;
        self.sent.drain(..).flatten().map(|s| s.context).collect()
    }

    /// Returns all requests that were never sent, in order, because the peer is no longer a member. From now on the
    /// link refuses requests: a caller with an old view would wait forever.
    pub fn take_unsent(&mut self) -> Vec<(Request, Option<T>)> {
        self.retired = true;
        let unsent = std::iter::from_fn(|| self.others.pop().or_else(|| self.messages.pop()));
        unsent.map(|it| (it.request, it.context)).collect()
    }
}

// ---- messages without an outcome ----------------------------------------------------------------

/// Minimum wait before a send queue sends again. SendQueues wait for a quarter of the time since their first refusal.
const RETRY_MIN: Duration = Duration::from_millis(50);
/// Maximum wait before a send queue sends again. A new view ends the wait.
const RETRY_MAX: Duration = Duration::from_millis(500);
/// No message joins an attempt with so many bytes.
const ATTEMPT_BYTES: usize = 16 * 1024;

/// A sender whose messages to one recipient keep their order.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Source {
    Session(SessionId),
    /// All backends at this node that send in the name of this user.
    Backends(UserId),
}

/// The messages of this node's senders to some recipients, until they have an outcome. `S` is the handle of a sender.
///
/// A send queue has the messages from one [`Source`] to one recipient, in order. Messages that wait are sent together. They
/// name the message before them if that has no outcome either. The owner accepts them only after it and in their order,
/// so a new owner keeps the order, too.
///
/// After a refusal that is not final, the send queue waits and then sends its first message again, with the same id, as
/// another *attempt*. The others follow in order once the first one has an outcome. So an owner that is busy for some
/// seconds gets one message at a time from each send queue. Repeats are safe, because the owner recognises the id.
#[derive(Debug)]
pub(crate) struct SendQueues<S> {
    by_key: Map<(StreamKey, Source), SendQueue<S>>,
    /// Number of send queues so far.
    begun: u64,
    /// SendQueues that may have a message to send.
    ready: VecDeque<(StreamKey, Source)>,
}

#[derive(Debug)]
struct SendQueue<S> {
    /// Messages, in the order of their numbers and deadlines.
    items: VecDeque<Item<S>>,
    /// Number of the next message. No other send queue ever uses the same numbers.
    next: u64,
    attempt: u32,
    /// Number of the last message that was sent in this attempt.
    sent: u64,
    /// Time of the next attempt, if the send queue waits for it.
    retry_at: Option<Duration>,
    /// Time of the first refusal since the last success or new view.
    refused_since: Option<Duration>,
}

#[derive(Debug)]
pub struct Item<S> {
    pub sender: S,
    pub message: Message,
    pub deadline: Duration,
    trace: Option<Box<TraceContext>>,
    number: u64,
    in_flight: u32,
    /// True if an attempt has ended without an answer. An owner may then have appended the message.
    maybe: bool,
}

/// Identifies an attempt to send some messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    pub send_queue: (StreamKey, Source),
    /// Numbers of the messages. Their ids are not enough, because the same id may come again.
    numbers: Range<u64>,
    attempt: u32,
}

impl<S> Default for SendQueues<S> {
    fn default() -> Self {
        Self {
            by_key: Map::default(),
            begun: 0,
            ready: VecDeque::new(),
        }
    }
}

impl<S> SendQueues<S> {
    /// Queues messages. [`Self::next_attempt`] returns them when they are due. `trace` is that of the first one.
    pub fn push(
        &mut self,
        key: (StreamKey, Source),
        messages: impl IntoIterator<Item = (S, Message)>,
        mut trace: Option<Box<TraceContext>>,
        deadline: Duration,
    ) {
        let send_queue = self.by_key.entry(key.clone()).or_insert_with(|| {
            self.begun += 1;
            SendQueue {
                items: VecDeque::new(),
                // Above 0, because `sent` is 0 until a message is sent.
                next: self.begun << 32 | 1,
                attempt: 0,
                sent: 0,
                retry_at: None,
                refused_since: None,
            }
        });
        for (sender, message) in messages {
            send_queue.items.push_back(Item {
                sender,
                message,
                trace: trace.take(),
                deadline,
                number: send_queue.next,
                in_flight: 0,
                maybe: false,
            });
            send_queue.next += 1;
        }
        self.ready.push_back(key);
    }

    /// Returns the next messages to send, with the ticket for [`Self::outcome`].
    pub fn next_attempt(&mut self) -> Option<(Append, Ticket)> {
        while let Some(key) = self.ready.pop_front() {
            let Some(send_queue) = self.by_key.get_mut(&key) else {
                continue;
            };
            let Some(index) = send_queue.next() else {
                continue;
            };
            let previous = index
                .checked_sub(1)
                .map(|index| &send_queue.items[index].message);
            let previous = previous.map(|message| message.key(&key.0));
            let trace = send_queue.items[index].trace.clone();
            let (mut messages, mut bytes) = (Vec::new(), 0);
            for item in send_queue.items.range_mut(index..) {
                let begins_anew = send_queue.refused_since.is_some() || item.trace.is_some();
                let fits =
                    !begins_anew && bytes < ATTEMPT_BYTES && item.number == send_queue.sent + 1;
                if !messages.is_empty() && !fits {
                    break;
                }
                item.in_flight += 1;
                send_queue.sent = item.number;
                bytes += size_of::<Message>() + item.message.size();
                messages.push(item.message.clone());
            }
            if send_queue.next().is_some() {
                self.ready.push_front(key.clone());
            }
            let ticket = Ticket {
                numbers: send_queue.sent + 1 - messages.len() as u64..send_queue.sent + 1,
                attempt: send_queue.attempt,
                send_queue: key,
            };
            let append = Append {
                to: ticket.send_queue.0.clone(),
                messages,
                previous,
                trace,
            };
            return Some((append, ticket));
        }
        None
    }

    /// Handles the outcome of an attempt: one for each message in `answer`, or else `all` for all of them. Calls
    /// `settle` for each message whose outcome is final.
    pub fn outcome(
        &mut self,
        now: Duration,
        ticket: &Ticket,
        (all, answer): (Outcome, &Answer),
        mut settle: impl FnMut(Item<S>, Outcome),
    ) {
        let Some((place, _, send_queue)) = self.by_key.get_full_mut(&ticket.send_queue) else {
            return;
        };
        let is_current = ticket.attempt == send_queue.attempt;
        for (position, number) in ticket.numbers.clone().enumerate() {
            let outcome = match answer {
                Answer::Appended { outcomes, .. } => outcomes.get(position).copied(),
                _ => Some(all),
            };
            let outcome = outcome.unwrap_or(Outcome::Unknown);
            let Ok(index) = (send_queue.items).binary_search_by_key(&number, |item| item.number)
            else {
                continue;
            };
            let item = &mut send_queue.items[index];
            item.in_flight = item.in_flight.saturating_sub(1);
            item.maybe |= outcome == Outcome::Unknown;
            let is_final = match outcome {
                Outcome::Done | Outcome::Repeated => true,
                // A refusal is final only if no owner can have the message from another attempt.
                Outcome::InboxFull
                | Outcome::OverInboxShare
                | Outcome::NodeFull
                | Outcome::OverNodeShare
                | Outcome::RateLimited
                | Outcome::Unreachable => is_current && !item.maybe && item.in_flight == 0,
                _ => false,
            };
            if is_final {
                send_queue.refused_since = None;
                if let Some(item) = send_queue.items.remove(index) {
                    settle(item, outcome);
                }
            } else if is_current
                && outcome == Outcome::OutOfOrder
                && (index == 0 || send_queue.sent < number)
            {
                // The message before this one has its outcome now, so this one is sent again at once.
                send_queue.sent = send_queue.sent.min(number - 1);
            } else if is_current {
                let since = *send_queue.refused_since.get_or_insert(now);
                let pause = (now.saturating_sub(since) / 4).clamp(RETRY_MIN, RETRY_MAX);
                send_queue.retry_at.get_or_insert(now + pause);
            }
        }
        if send_queue.items.is_empty() {
            self.by_key.swap_remove_index(place);
        } else if send_queue.next().is_some() {
            self.ready.push_back(ticket.send_queue.clone());
        }
    }

    /// Begins the next attempt of each send queue that has waited long enough, or of all waiting send queues if there is `news`.
    /// Drops send queues whose sender `is_gone`, because the client sends the messages again. Returns expired messages.
    pub fn tick(
        &mut self,
        now: Duration,
        news: bool,
        is_gone: impl Fn(&S) -> bool,
    ) -> Vec<(Item<S>, Outcome)> {
        let (mut expired, ready) = (Vec::new(), &mut self.ready);
        self.by_key.retain(|key, send_queue| {
            // All messages of a send queue are of the same session, or of backends, which are never gone.
            if send_queue
                .items
                .front()
                .is_some_and(|item| is_gone(&item.sender))
            {
                return false;
            }
            while send_queue
                .items
                .front()
                .is_some_and(|item| item.deadline <= now)
                && let Some(item) = send_queue.items.pop_front()
            {
                let outcome = if item.maybe || item.in_flight > 0 {
                    Outcome::Unknown
                } else {
                    Outcome::Unreachable
                };
                expired.push((item, outcome));
            }
            if send_queue.retry_at.is_some_and(|at| at <= now || news) {
                send_queue.retry_at = None;
                send_queue.attempt += 1;
                send_queue.sent = 0;
                if news {
                    send_queue.refused_since = Some(now);
                }
            }
            if send_queue.next().is_some() {
                ready.push_back(key.clone());
            }
            !send_queue.items.is_empty()
        });
        expired
    }

    pub fn len(&self) -> usize {
        self.by_key
            .values()
            .map(|send_queue| send_queue.items.len())
            .sum()
    }
}

impl<S> SendQueue<S> {
    /// Returns the place of the next message to send. After a refusal, only the first message is sent.
    fn next(&self) -> Option<usize> {
        let index = self.items.partition_point(|item| item.number <= self.sent);
        let may_send = self.retry_at.is_none() && (index == 0 || self.refused_since.is_none());
        (may_send && index < self.items.len()).then_some(index)
    }
}

#[cfg(test)]
mod send_queue_tests;
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn ask(name: &str) -> Request {
        Request::Ask(Question::Online(vec![UserId::new(name).unwrap()]))
    }

    fn message() -> Request {
        let user = UserId::new("u").unwrap();
        Request::Envelope(Envelope {
            to: StreamKey::from(&user),
            frames: Bytes::from_static(b"1"),
            body_bytes: 1,
            except: None,
            hops: 0,
            to_guests: false,
            trace: None,
        })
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
    fn requests_wait_for_a_connection() {
        let mut link = link_with(2, Instant::now());
        assert!(link.take_batch(10, 1000).is_empty());
        link.connected();
        let seqs: Vec<u64> = link.take_batch(10, 1000).iter().map(|b| b.0).collect();
        assert_eq!(seqs, [1, 2]);
    }

    #[test]
    fn the_window_bounds_the_number_of_unanswered_messages() {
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
            link.push(ask("u"), Some(n), now).unwrap();
        }
        let batch = link.take_batch(10, 10_000);
        assert_eq!(batch, [(5, ask("u")), (6, ask("u"))]);
        assert_eq!(link.unanswered, 4);
        assert_eq!(link.reply(6), Some(11));
        assert!(link.take_batch(10, 10_000).is_empty());
    }

    #[test]
    fn waits_for_window_is_true_only_if_a_message_waits_for_a_full_window() {
        let mut link = Link::new(4, 1000);
        link.connected();
        let late = Instant::now() + Duration::from_secs(9);
        for n in 0..4 {
            link.push(message(), Some(n), late).unwrap();
        }
        assert!(!link.waits_for_window(), "no message was sent");
        assert_eq!(link.take_batch(10, 10_000).len(), 4);
        link.push(ask("u"), Some(4), late).unwrap();
        assert!(!link.waits_for_window());
        link.push(message(), Some(5), late).unwrap();
        assert!(link.waits_for_window());
        assert_eq!(link.reply(1), Some(0));
        assert!(!link.waits_for_window());
    }

    #[test]
    fn a_request_expires_before_an_earlier_one_with_a_later_deadline() {
        let now = Instant::now();
        let (soon, late) = (now + Duration::from_secs(1), now + Duration::from_secs(9));
        let mut link: Link<u8> = Link::new(4, 1000);
        link.connected();
        link.push(message(), Some(1), late).unwrap();
        link.push(ask("u"), Some(2), late).unwrap();
        link.push(ask("u"), Some(3), soon).unwrap();
        assert_eq!(link.take_batch(2, 10_000).len(), 2);
        link.push(ask("u"), Some(4), soon).unwrap();
        assert_eq!(link.expire(now), []);
        let expired = [(3, Outcome::Unknown), (4, Outcome::Unreachable)];
        assert_eq!(link.expire(soon), expired);
        assert_eq!((link.unanswered, link.waiting()), (0, 1));
    }

    #[test]
    fn replies_may_come_in_any_order_and_count_once() {
        let mut link = link_with(3, Instant::now());
        link.connected();
        link.take_batch(10, 1000);
        assert_eq!(link.reply(2), Some(1));
        assert_eq!(link.reply(2), None);
        assert_eq!(link.reply(1), Some(0));
        assert_eq!(link.reply(99), None);
        assert_eq!(link.reply(0), None);
        assert_eq!(link.reply(3), Some(2));
        assert_eq!(link.unanswered, 0);
    }

    #[test]
    fn a_full_queue_refuses_a_request() {
        let mut link: Link<u8> = Link::new(1, 10);
        // An empty queue accepts a request of any size. Otherwise a large one could never be sent.
        link.push(ask("user"), Some(6), Instant::now()).unwrap();
        let refused = link.push(ask("u"), Some(7), Instant::now());
        assert_eq!(refused, Err(Some(7)));
    }

    #[test]
    fn a_lost_connection_returns_sent_requests_and_keeps_the_others() {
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
    fn only_requests_that_were_sent_have_an_unknown_outcome_at_their_deadline() {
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
        assert_eq!((link.unanswered, link.waiting()), (0, 3));
    }

    #[test]
    fn a_request_without_a_context_takes_no_place_in_the_window() {
        let mut link: Link<u8> = Link::new(4, 1000);
        link.push(ask("u"), None, Instant::now()).unwrap();
        link.connected();
        assert_eq!(link.take_batch(10, 1000)[0].0, 0);
        assert_eq!(link.unanswered, 0);
    }
}
