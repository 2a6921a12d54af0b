//! The client's protocol logic, as a state machine that reads no clock and performs no I/O.
//!
//! The inputs are application requests, connection [`Input`] and the current time. The machine asks
//! its driver to open a connection by producing an [`Attempt`], sends messages through that
//! connection's queue, and closes the connection by dropping the queue. Events stay queued in the
//! machine until the application consumes them.
//!
//! # The normal case
//!
//! 1. A timer fires in `tick`, and the machine produces an `Attempt` for a configured node. That
//!    node may redirect us, which produces another attempt.
//! 2. The `welcome` arrives. We rejoin our rooms, start fetching missed conversation entries, and
//!    send the requests that have no reply yet.
//! 3. The application submits a request. We keep it in `requests` until its reply arrives, so that
//!    we can resend it on another connection.
//! 4. The node pushes an entry. We drop it if it is a duplicate, and otherwise queue it as an
//!    event. If automatic acks are on, an inbox entry is acknowledged after the application takes
//!    it.
//! 5. If the connection is lost, we back off and return to step 1, resuming from the last position
//!    that we received.
//!
//! # Terms
//!
//! - The *driver* is the code that owns the sockets and timers, and calls the machine.
//! - An *entry* is a message, or a *change* to one, such as an edit, append or reaction.
//! - A *notice* is an event that does not belong to a stream, such as `Connected`.
//! - To *settle* a request is to hand its final result to the caller.
//! - The *dedupe window* is how long nodes recognize a retried change as a duplicate.
//! - A *round* is one connection attempt on each configured node. We back off between rounds.
//!
//! # Connections
//!
//! A connection has one of three roles:
//!
//! - The *current* connection carries all new requests.
//! - The *candidate* is a connection attempt in progress. It becomes current when its `welcome`
//!   arrives.
//! - A *lingering* connection is a previous one after a *move*, in which a node redirects an
//!   established session. It stays open briefly to receive in-flight receipts and transient
//!   messages.
//!
//! The *configured* nodes are those that the application specified, as opposed to redirect targets.

mod catch_up;
mod holes;
mod pace;
mod progress;
mod surrogates;
mod tags;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, VecDeque, hash_map};
use std::time::{Duration, Instant};

use bytes::Bytes;
use catch_up::CatchUp;
use hyper::http::uri::Authority;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use ringpost_base::util::backoff::Backoff;
use ringpost_common::error::CloseCode;
use ringpost_common::id::ANONYMOUS_PREFIX;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::address::{Target, percent_encode};
use super::error::Error;
use super::messages::{Entry, Event, Message, Position, Stats, room_name};
use super::messages::{Redirect, Reply, ServerMessage, Welcome, parse};
use super::options::Options;
use super::requests::{Request, RoomToJoin, format_id};
use super::send_error::{Failure, SendError};
pub use holes::OpenMessage;
use holes::{Append, AppendHoles};
use pace::{Pace, jittered};
use progress::{Acks, Seen, Stream};
use surrogates::SplitSurrogates;

/// The maximum number of consecutive redirects. There is normally only one, because nodes do not
/// redirect a URL that contains `hop`.
const REDIRECTS_MAX: u8 = 5;
/// How long a call may wait to be sent. Its caller does not expect it to run much later. With a late
/// timer, this still keeps the documented limit of 30 s.
pub const CALL_WAIT_MAX: Duration = Duration::from_secs(25);
/// How long a new client keeps retrying on 502, 503 or 504, which a load balancer returns while its
/// nodes restart.
const GATEWAY_RETRY_PERIOD: Duration = Duration::from_secs(5);
/// A connection that lasts this long resets the backoff, regardless of how it ends.
const STABLE_AFTER: Duration = Duration::from_secs(10);
const REPLACED: u16 = CloseCode::Replaced.number();
const RESTART: u16 = CloseCode::Restart.number();
const TRY_LATER: u16 = CloseCode::TryLater.number();
/// The minimum time to keep reading the old connection after a move, to receive in-flight messages.
const LINGER_MIN: Duration = Duration::from_millis(500);
/// The maximum time to keep the old connection while waiting for replies and rejoins. It exceeds
/// the nodes' default `--call-timeout`.
const LINGER_MAX: Duration = Duration::from_secs(35);
/// The node's assumed ping interval if its `welcome` does not specify one.
const DEFAULT_HEARTBEAT: Duration = Duration::from_secs(25);
/// How long a node has to respond to a ping. Matches the nodes' default `--heartbeat-timeout`.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// How many notices the event queue accepts beyond its limit. Further notices are dropped.
const NOTICE_HEADROOM: usize = 16;
/// The maximum delay before retrying a rejoin, with full jitter. This is an estimate, based on a
/// new owner needing about a second.
const REJOIN_DELAY_MAX: Duration = Duration::from_secs(2);
/// An upper bound on the size of a `join` request, excluding its rooms.
const JOIN_OVERHEAD_BYTES: usize = 128;
/// Caps all delays, so that adding one to an `Instant` cannot overflow.
const WAIT_MAX: Duration = Duration::from_hours(365 * 24);

fn deadline_after(now: Instant, wait: Duration) -> Instant {
    now + wait.min(WAIT_MAX)
}

/// Identifies one of the client's connections. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(u64);

/// A request for the driver to open a connection.
#[derive(Debug)]
pub struct Attempt {
    pub id: ConnectionId,
    pub node: Target,
    /// The path and query string for the handshake.
    pub path: String,
    /// Whether this is a configured node rather than a redirect target. Only configured nodes
    /// receive the credentials.
    pub is_configured: bool,
    /// The text messages to send, bounded in practice by the limit on outstanding requests. When
    /// this channel closes, the driver must close the connection.
    pub texts: UnboundedReceiver<Bytes>,
    /// Completes when the machine drops the connection. This is separate from `texts` because a
    /// writer that is blocked on a dead node never sees that channel close.
    pub dropped: oneshot::Receiver<()>,
}

/// An event on a connection, as reported by the driver.
#[derive(Debug)]
pub enum Input {
    /// Some bytes arrived, which shows that the connection is alive.
    Activity,
    /// A text message in parsed and raw form. The raw text is empty for an HTTP redirect.
    Text(serde_json::Result<ServerMessage>, String),
    /// The connection failed to open, or has closed.
    Ended(Error),
}

impl Input {
    /// Parses a text message.
    pub fn text(text: String) -> Self {
        Self::Text(parse(&text), text)
    }

    /// Creates the input for a handshake that was redirected to `url`.
    pub fn redirect(url: String) -> Self {
        let redirect = Redirect {
            url,
            reason: "not_owner".to_owned(),
            after_ms: 0,
        };
        Self::Text(Ok(ServerMessage::Redirect(redirect)), String::new())
    }
}

/// The reply to a request, or the reason it failed.
pub type RequestResult = Result<Box<Reply>, SendError>;

/// The channel for a request's result, and the permit that counts the request as outstanding.
pub type Caller = (oneshot::Sender<RequestResult>, OwnedSemaphorePermit);

/// Classifies a request by how it is retried and how it affects the client's state.
#[derive(Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A transient message. Never resent on another connection.
    AtMostOnce,
    /// Like [`Self::AtMostOnce`], but later requests do not wait for its reply, which can be slow.
    Call,
    /// A stored message. Resent after a reconnect, unless the client's user ID has changed.
    AtLeastOnce,
    /// A change other than an append. Like [`Self::AtLeastOnce`], but never resent after the nodes'
    /// dedupe window has passed.
    Change,
    /// Like [`Self::Change`], but also never sent after a failed append to the same message.
    /// `is_last` is `true` if it closes the message without adding text.
    Append {
        target: Box<OpenMessage>,
        is_last: bool,
    },
    /// `rewinds` is `true` if the application specified a position, which overrides the client's
    /// own.
    Join {
        room: String,
        rewinds: bool,
    },
    Leave(String),
    Other,
}

/// An application request that is awaiting its reply.
#[derive(Debug)]
struct Pending {
    /// Determines the order in which requests are resent after a reconnect or an overload.
    number: u64,
    kind: RequestKind,
    text: Bytes,
    /// The connection on which the request was last sent. `None` if it was never sent, or if its
    /// only attempt was rejected for overload.
    sent_on: Option<ConnectionId>,
    /// A lower bound on when any node could have accepted the request.
    earliest_accept: Option<Instant>,
    /// Whether the request was also sent on an earlier connection, with an unknown outcome.
    is_retry: bool,
    /// The [`Pace`] sequence number of the latest attempt.
    sequence: u64,
    /// The overload rejection, kept while the request waits to be retried. It becomes the result if
    /// the client stops first.
    rejection: Option<Box<Failure>>,
    caller: Caller,
}

impl Pending {
    /// Returns `true` if the request may be sent again on another connection.
    fn may_resend(&self) -> bool {
        !matches!(self.kind, RequestKind::AtMostOnce | RequestKind::Call)
    }

    fn is_unsent_call(&self) -> bool {
        self.kind == RequestKind::Call && self.sent_on.is_none()
    }

    /// Returns `true` if the reply can only arrive on `connection`.
    fn depends_on(&self, connection: ConnectionId) -> bool {
        !self.may_resend() && self.sent_on == Some(connection)
    }

    /// Returns `true` for a change that may have been accepted before the dedupe window, in which
    /// case a retry could apply it twice.
    fn is_too_old_for(&self, connection: &Connection) -> bool {
        matches!(self.kind, RequestKind::Change | RequestKind::Append { .. })
            && self.sent_on.is_some()
            && self.earliest_accept.is_some_and(|since| {
                connection.last_activity.saturating_duration_since(since)
                    >= connection.dedupe_window
            })
    }

    /// Returns the request as an [`Append`] with the given ID, if it is one.
    fn append<'a>(&'a self, id: &'a str) -> Option<Append<'a>> {
        let RequestKind::Append { target, .. } = &self.kind else {
            return None;
        };
        let number = self.number;
        Some(Append { target, id, number })
    }

    /// Sends the result to the caller and releases the request's permit.
    fn settle(self, outcome: RequestResult) {
        let (reply, _permit) = self.caller;
        // The caller may have dropped the receiver.
        let _ = reply.send(outcome);
    }
}

/// An established connection, or an attempt in progress.
#[derive(Debug)]
struct Connection {
    id: ConnectionId,
    node: Target,
    /// Dropping this closes the connection. Send errors can be ignored, because they mean that the
    /// connection has ended and [`Input::Ended`] will follow.
    texts: UnboundedSender<Bytes>,
    /// Completes [`Attempt::dropped`] when dropped.
    _drop_guard: oneshot::Sender<()>,
    /// The number of consecutive redirects that led to this node.
    redirects: u8,
    /// The node's ping interval.
    heartbeat: Duration,
    /// When input last arrived or a ping was last sent. For the lingering connection, this is the
    /// time of the move.
    last_activity: Instant,
    /// The deadline for the `welcome`, and afterward for the response to our ping.
    response_deadline: Option<Instant>,
    message_bytes_max: usize,
    /// How long the node deduplicates retried changes.
    dedupe_window: Duration,
    /// A redirect that was received on this connection, and when to follow it.
    pending_move: Option<(Instant, Redirect)>,
    /// Whether the node has announced that it will close this connection.
    is_ending: bool,
}

/// A room that the application has joined.
#[derive(Debug)]
struct Room {
    stream: Stream,
    join_state: JoinState,
}

/// The state of a room's subscription on the current connection.
#[derive(Debug, PartialEq, Eq)]
enum JoinState {
    /// The room must be joined again.
    NeedsRejoin,
    /// The `join` request with this ID is in flight.
    Requested(String),
    /// The node has confirmed the join.
    Joined,
}

/// The client's state machine. See the [module documentation](self) for an overview.
#[derive(Debug)]
pub struct Machine {
    options: Options,
    started: Instant,
    random: StdRng,
    /// Set when the application closes the client, which then rejects new requests and stops no
    /// later than this deadline.
    close_by: Option<Instant>,
    /// The reason the client stopped, or `None` while it is running.
    pub end: Option<Error>,
    user: String,
    pub stats: Stats,

    /// The configured nodes, rotated so that the next one to try comes first.
    nodes: Vec<Target>,
    /// The number of nodes tried in this round. A round tries each node once.
    tried: usize,
    /// The number of consecutive permanent rejections. The client stops once every configured node
    /// has rejected it.
    rejections: usize,
    backoff: Backoff,
    /// When the last `welcome` arrived.
    welcomed_at: Instant,
    /// Whether the last connection was closed soon after its `welcome` for a reason that may recur,
    /// such as a pending message that is too large for a gateway. If so, the next `welcome` does
    /// not reset the backoff.
    is_flapping: bool,
    /// Nodes that rejected a handshake with a retry delay, and when each may be tried again.
    busy_until: HashMap<Authority, Instant>,
    /// When to try the next node. `None` while there is a candidate.
    retry_at: Option<Instant>,
    /// A connection for the driver to open. The driver must take this after every call.
    pub attempt: Option<Attempt>,
    candidate: Option<Connection>,
    current: Option<Connection>,
    lingering: Vec<Connection>,
    /// The IDs of calls that could not be sent at once, with their deadlines in ascending order.
    calls: VecDeque<(Instant, String)>,
    /// Whether the client has ever received a `welcome`.
    pub welcomed: bool,

    /// Requests awaiting a reply, keyed by ID. The caller bounds their number with permits.
    requests: HashMap<String, Pending>,
    /// The IDs of requests not yet sent on the current connection, keyed by [`Pending::number`].
    send_queue: BTreeMap<u64, String>,
    pace: Pace,
    /// The last number assigned to a request or connection.
    last_number: u64,
    holes: AppendHoles,

    /// Events waiting for the application. Reading pauses at [`Options::queued_events_max`].
    events: VecDeque<Event>,
    surrogates: SplitSurrogates,
    inbox: Stream,
    /// Deduplicates transient messages, and messages from rooms that are neither joined nor tracked
    /// by `catch_up`. It mixes several streams, so its positions are meaningless.
    other_streams: Stream,
    acks: Acks,

    rooms: BTreeMap<String, Room>,
    /// When to retry failed rejoins.
    rejoin_at: Option<Instant>,
    catch_up: CatchUp,
    /// Messages sent without echo, keyed by [`echo_key`]. After a reconnect, the new node does not
    /// know to suppress them, so the client filters them out.
    without_echo: Seen,
}

/// Returns the key for one of the client's own messages. It includes the room because a backend may
/// use the same sender and ID in another room.
fn echo_key(room: &str, id: &str) -> String {
    format!("{}:{room}{id}", room.len())
}

/// An optional deadline, and the function to call when it expires.
type Timer = (Option<Instant>, fn(&mut Machine, Instant));

impl Machine {
    /// Creates a client for the given nodes. It starts connecting on the first [`Self::tick`].
    pub fn new(now: Instant, nodes: Vec<Target>, options: Options, seed: u64) -> Self {
        let min = options.backoff_min.min(WAIT_MAX);
        let first = options.backoff_first.clamp(min, WAIT_MAX);
        let max = options.backoff_max.clamp(first, WAIT_MAX);
        Self {
            started: now,
            random: StdRng::seed_from_u64(seed),
            close_by: None,
            end: None,
            user: options.user.clone().unwrap_or_default(),
            stats: Stats::default(),
            nodes,
            tried: 0,
            rejections: 0,
            backoff: Backoff::spread(min, first, max),
            welcomed_at: now,
            is_flapping: false,
            busy_until: HashMap::new(),
            retry_at: Some(now),
            attempt: None,
            candidate: None,
            current: None,
            lingering: Vec::new(),
            calls: VecDeque::new(),
            welcomed: false,
            requests: HashMap::new(),
            send_queue: BTreeMap::new(),
            pace: Pace::default(),
            last_number: 0,
            holes: AppendHoles::default(),
            events: VecDeque::new(),
            surrogates: SplitSurrogates::default(),
            inbox: Stream::new(options.seen_max, options.resume.clone()),
            other_streams: Stream::new(options.seen_max, None),
            acks: Acks::default(),
            rooms: BTreeMap::new(),
            rejoin_at: None,
            catch_up: CatchUp::new(now, options.seen_max),
            without_echo: Seen::new(options.seen_max),
            options,
        }
    }

    /// Submits a request. It is sent immediately if possible, and otherwise as soon as the client
    /// is connected to a node that is not overloaded.
    pub fn request(
        &mut self,
        now: Instant,
        id: &str,
        text: impl Into<Bytes>,
        kind: RequestKind,
        caller: Caller,
    ) -> Result<(), SendError> {
        self.expire_calls(now);
        self.enqueue(Some(now), id, text, kind, caller)?;
        if self.requests.get(id).is_some_and(Pending::is_unsent_call) {
            self.calls.push_back((now + CALL_WAIT_MAX, id.to_owned()));
        }
        Ok(())
    }

    /// Fails the calls that have waited too long to be sent.
    fn expire_calls(&mut self, now: Instant) {
        while let Some((at, id)) = self.calls.front()
            && *at <= now
        {
            if self.requests.get(id).is_some_and(Pending::is_unsent_call)
                && let Some(request) = self.requests.remove(id)
            {
                self.send_queue.remove(&request.number);
                request.settle(Err(self.call_timeout()));
            }
            self.calls.pop_front();
        }
    }

    /// Returns the error of a call that was not sent within [`CALL_WAIT_MAX`].
    pub fn call_timeout(&self) -> SendError {
        SendError::NotSent(Error::Timeout {
            node: self.nodes[0].clone(),
            after: CALL_WAIT_MAX,
        })
    }

    /// Implements [`Self::request`]. `submitted_at` is required only for changes.
    fn enqueue(
        &mut self,
        submitted_at: Option<Instant>,
        id: &str,
        text: impl Into<Bytes>,
        kind: RequestKind,
        caller: Caller,
    ) -> Result<(), SendError> {
        if let Some(error) = &self.end {
            return Err(SendError::NotSent(error.clone()));
        }
        if self.close_by.is_some() {
            return Err(SendError::NotSent(Error::ClosedLocally));
        }
        let hash_map::Entry::Vacant(entry) = self.requests.entry(id.to_owned()) else {
            return Err(SendError::IdInUse);
        };
        self.last_number += 1;
        entry.insert(Pending {
            number: self.last_number,
            kind,
            text: text.into(),
            sent_on: None,
            earliest_accept: submitted_at,
            is_retry: false,
            sequence: 0,
            rejection: None,
            caller,
        });
        self.send_queue.insert(self.last_number, id.to_owned());
        self.flush_send_queue();
        Ok(())
    }

    /// Removes the next event from the queue. A message becomes eligible for an ack only at this
    /// point.
    pub fn take_event(&mut self, now: Instant) -> Option<Event> {
        let event = self.events.pop_front()?;
        if let Some((stream, Some(position))) = event.stream_and_position()
            && let Some(stream) = self.stream_mut(stream)
        {
            stream.consume(position);
            self.schedule_auto_ack(now);
        }
        Some(event)
    }

    /// Schedules an inbox ack up to `position`, to be sent within 100 ms.
    pub fn ack(&mut self, now: Instant, position: Position) {
        self.acks.schedule(now, position);
    }

    /// Returns the position of the last inbox message that the application has consumed.
    pub fn position(&self) -> Option<&Position> {
        self.inbox.consumed.as_ref()
    }

    /// Starts a graceful close. The client stops when all requests have completed or the close
    /// timeout expires.
    pub fn close(&mut self, now: Instant) {
        let close_by = deadline_after(now, self.options.close_timeout);
        self.close_by.get_or_insert(close_by);
        self.close_if_done();
    }

    /// Returns [`Options::close_timeout`].
    pub fn close_timeout(&self) -> Duration {
        self.options.close_timeout
    }

    /// Returns `true` if the driver may read from `connection`. The candidate is always readable,
    /// so that a full event queue does not delay its `welcome`.
    pub fn may_read(&self, connection: ConnectionId) -> bool {
        self.has_event_capacity()
            || self
                .candidate
                .as_ref()
                .is_some_and(|candidate| candidate.id == connection)
    }

    /// Returns `true` if the event queue can accept more events. This always holds for a closing
    /// client, which discards new messages but must keep reading to get its receipts.
    fn has_event_capacity(&self) -> bool {
        self.close_by.is_some() || self.events.len() < self.options.queued_events_max.max(1)
    }

    /// Returns an opaque value that changes whenever the application or a paused reader may be able
    /// to make progress.
    pub fn wake_state(&self) -> impl PartialEq + use<> {
        let closed = self.close_by.is_some();
        let ended = self.end.is_some();
        (self.events.len(), self.welcomed, closed, ended)
    }

    /// Returns all timers in priority order.
    fn timers(&self) -> [Timer; 11] {
        let paused_until = self.pace.paused_until();
        let unless_paused = |at: Option<Instant>| at.filter(|_| paused_until.is_none());
        let welcome_deadline = self
            .candidate
            .as_ref()
            .and_then(|candidate| candidate.response_deadline);
        let pending_move = self
            .current
            .as_ref()
            .and_then(|current| current.pending_move.as_ref());
        [
            (self.close_by, |machine, _| {
                machine.finish(Error::ClosedLocally);
            }),
            (self.next_to_close().map(|(at, _)| at), |machine, _| {
                if let Some((_, connection)) = machine.next_to_close() {
                    machine.close_lingering(connection);
                }
            }),
            // This must precede every timer that writes requests.
            (self.calls.front().map(|(at, _)| *at), Self::expire_calls),
            (self.heartbeat_at(), Self::on_heartbeat),
            (pending_move.map(|(at, _)| *at), Self::start_move),
            (self.retry_at, Self::try_next_node),
            (welcome_deadline, Self::on_connect_timeout),
            (paused_until, |machine, _| machine.resume()),
            (unless_paused(self.rejoin_at), |machine, _| machine.rejoin()),
            (
                unless_paused(self.catch_up.due),
                Self::send_catch_up_requests,
            ),
            (self.acks.due, |machine, _| machine.write_ack()),
        ]
    }

    /// Returns when to call [`Self::tick`] next, or `None` if the client has stopped.
    pub fn next_deadline(&self) -> Option<Instant> {
        if self.end.is_some() {
            return None;
        }
        self.timers().into_iter().filter_map(|(at, _)| at).min()
    }

    /// Runs at most one expired timer and returns [`Self::next_deadline`]. If more timers have
    /// expired, that deadline is already in the past.
    pub fn tick(&mut self, now: Instant) -> Option<Instant> {
        let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        let due = self.timers().into_iter().find(|(at, _)| is_due(*at));
        if let Some((_, on_expiry)) = due
            && self.end.is_none()
        {
            on_expiry(self, now);
            self.close_if_done();
        }
        self.next_deadline()
    }

    /// Handles input from a connection. Input from connections that the machine has dropped is
    /// ignored.
    pub fn handle(&mut self, now: Instant, connection: ConnectionId, input: Input) {
        self.holes.expire(now);
        // The timer may be late, and this input may cause the calls to be sent.
        self.expire_calls(now);
        if let Some(candidate) = self
            .candidate
            .take_if(|candidate| candidate.id == connection)
        {
            self.handle_candidate_input(now, candidate, input);
        } else if let Some(current) = self
            .current
            .as_mut()
            .filter(|current| current.id == connection)
        {
            current.last_activity = now;
            current.response_deadline = None;
            match input {
                Input::Text(Ok(message), text) => {
                    // Any message that reports overload pauses our requests.
                    if let Some(retry_after) = message
                        .failure()
                        .and_then(|failure| self.overload_delay(failure))
                    {
                        self.pace.pause(now, retry_after, self.random.random());
                    }
                    self.handle_message(now, message, text);
                }
                Input::Text(Err(error), _) => {
                    let message = format!("cannot parse a message from {}: {error}", current.node);
                    let code = "not_understood".to_owned();
                    self.push_notice(Event::Error { code, message });
                }
                Input::Ended(error) => self.connection_lost(now, error),
                Input::Activity => {}
            }
        } else if self
            .lingering
            .iter()
            .any(|lingering| lingering.id == connection)
        {
            match input {
                Input::Text(Ok(message), text)
                    if self.is_relevant_after_move(connection, &message) =>
                {
                    self.handle_message(now, message, text);
                }
                Input::Ended(_) => self.close_lingering(connection),
                Input::Activity | Input::Text(..) => {}
            }
        }
        self.flush_send_queue();
        self.close_if_done();
    }

    /// Handles input from the candidate, which has not been welcomed yet.
    fn handle_candidate_input(&mut self, now: Instant, candidate: Connection, input: Input) {
        let redirects = candidate.redirects;
        let retry_after = match &input {
            Input::Ended(Error::Rejected { retry_after, .. }) => *retry_after,
            Input::Text(Ok(message), _) => message.failure().and_then(Failure::retry_after),
            Input::Activity | Input::Text(..) | Input::Ended(_) => None,
        };
        // If the node asked us to back off, avoid it until then, whatever happens to this attempt.
        if let Some(retry_after) = retry_after {
            let until = now + jittered(retry_after, self.random.random());
            self.busy_until
                .insert(candidate.node.authority.clone(), until);
        }
        match input {
            // After an error, wait for the Close frame. It contains the same message, and its code
            // determines whether to retry.
            Input::Activity | Input::Text(Ok(ServerMessage::Error { .. }), _) => {
                self.candidate = Some(candidate);
            }
            Input::Text(Ok(ServerMessage::Welcome(welcome)), _) => {
                self.handle_welcome(now, candidate, welcome);
            }
            Input::Text(Ok(ServerMessage::Redirect(redirect)), _) => {
                self.follow_redirect(now, &candidate.node, redirects, &redirect);
            }
            Input::Text(_, text) => {
                let text: String = text.chars().take(200).collect();
                let error = Error::unexpected_response(
                    &candidate.node,
                    format!("sent {text} instead of a welcome"),
                );
                self.attempt_failed(now, redirects, error);
            }
            Input::Ended(error) => self.attempt_failed(now, redirects, error),
        }
    }

    /// Promotes the candidate to the current connection, and lets the previous one linger.
    fn handle_welcome(&mut self, now: Instant, mut candidate: Connection, welcome: Welcome) {
        // Check whether the node has identified us as a different user than before.
        if self.welcomed && welcome.user.as_ref().is_some_and(|user| *user != self.user) {
            let error = Error::OtherUser {
                node: candidate.node.clone(),
            };
            // An anonymous client gets a new ID on every connection and has no inbox, so it can
            // continue. Any other client must stop.
            if !self.user.starts_with(ANONYMOUS_PREFIX) {
                return self.finish(error);
            }
            // Nodes deduplicate by sender and ID, so a retry under the new user ID could be
            // delivered twice. Fail these requests instead.
            let is_in_doubt = |request: &Pending| {
                request.sent_on.is_some()
                    && matches!(
                        request.kind,
                        RequestKind::AtLeastOnce | RequestKind::Change | RequestKind::Append { .. }
                    )
            };
            for (_, request) in self.requests.extract_if(|_, request| is_in_doubt(request)) {
                request.settle(Err(SendError::Unknown(error.clone())));
            }
        }
        // The attempt succeeded, so reset the retry state.
        let is_reconnect = std::mem::replace(&mut self.welcomed, true);
        if is_reconnect {
            self.stats.reconnects += 1;
        }
        self.tried = 0;
        self.rejections = 0;
        if let Some(user) = welcome.user {
            self.user = user;
        }
        self.welcomed_at = now;
        if !self.is_flapping {
            self.backoff.reset();
        }
        // Adopt the node's limits, and make the candidate the current connection.
        let heartbeat = welcome
            .heartbeat_ms
            .map_or(DEFAULT_HEARTBEAT, Duration::from_millis);
        candidate.heartbeat = heartbeat.clamp(Duration::from_millis(1), WAIT_MAX);
        candidate.message_bytes_max = welcome.max_message_bytes.unwrap_or(usize::MAX);
        candidate.dedupe_window = welcome
            .dedupe_window_ms
            .map_or(Duration::MAX, Duration::from_millis);
        candidate.last_activity = now;
        candidate.response_deadline = None;
        if let Some(mut previous) = self.current.replace(candidate) {
            previous.last_activity = now;
            self.lingering.push(previous);
        }
        let node = welcome.node;
        let recovered = welcome.recovered;
        self.push_notice(Event::Connected { node, recovered });
        // The new session has none of the old one's state. Restore it, starting with the rooms, so
        // that the rejoins are sent ahead of the application's requests.
        if let Some(position) = welcome.position {
            self.inbox.advance_to(position);
        }
        for room in self.rooms.values_mut() {
            room.join_state = JoinState::NeedsRejoin;
        }
        self.rejoin();
        if self.is_catch_up_enabled() {
            self.catch_up.on_welcome(now, is_reconnect);
        }
        self.holes.on_welcome();
        self.pace.reset();
        // Resend all pending requests, except at-most-once requests that were already sent.
        self.send_queue = self
            .requests
            .iter()
            .filter(|(_, request)| request.sent_on.is_none() || request.may_resend())
            .map(|(id, request)| (request.number, id.clone()))
            .collect();
        self.flush_send_queue();
        // The last ack may have been lost with the previous connection.
        self.write_ack();
    }

    /// Handles a message from the current connection, or a relevant one from the lingering
    /// connection.
    fn handle_message(&mut self, now: Instant, message: ServerMessage, text: String) {
        match message {
            ServerMessage::Entry(entry) => self.handle_live_entry(now, entry),
            ServerMessage::Reply(reply) => self.handle_reply(now, reply),
            ServerMessage::Delivered { id, user } => {
                self.push_notice(Event::Delivered { id, user });
            }
            ServerMessage::Joined { room, user } => self.push_notice(Event::Joined { room, user }),
            ServerMessage::Left { room, user } => self.push_notice(Event::Left { room, user }),
            ServerMessage::Member {
                room,
                user,
                member: is_member,
                start,
            } => {
                // If our own membership changed, start or stop tracking the room for catch-up.
                if user == self.user && self.is_catch_up_enabled() {
                    if is_member {
                        let start = start.filter(|_| !self.rooms.contains_key(&room));
                        self.catch_up.on_member_added(&room, start);
                    } else {
                        if self.catch_up.is_behind(&room) {
                            self.abort_catch_up(&room);
                        }
                        self.catch_up.on_member_removed(&room);
                    }
                }
                self.push_notice(Event::Member {
                    room,
                    user,
                    is_member,
                });
            }
            ServerMessage::Read { room, reads } => {
                for read in reads {
                    self.push_notice(Event::Read {
                        room: room.clone(),
                        user: read.user,
                        position: read.position,
                    });
                }
            }
            ServerMessage::RoomData { room, data } => {
                self.push_notice(Event::RoomData { room, data });
            }
            ServerMessage::Prefs { room, prefs } => self.push_notice(Event::Prefs { room, prefs }),
            ServerMessage::Subscribed { room } => {
                if self.is_catch_up_enabled() && !self.rooms.contains_key(&room) {
                    self.catch_up.on_subscribed(&room);
                }
                self.push_notice(Event::Other(text));
            }
            ServerMessage::Redirect(redirect) => {
                let at = deadline_after(now, Duration::from_millis(redirect.after_ms));
                if let Some(current) = &mut self.current {
                    current.is_ending |= redirect.url.is_empty() || redirect.reason == "drain";
                    current.pending_move = Some((at, redirect));
                }
            }
            ServerMessage::Error { room, failure } => match room {
                // The node removed the client from the room.
                Some(room) if ["not_allowed", "unreachable"].contains(&&*failure.code) => {
                    if failure.retry {
                        self.schedule_rejoin(now, &room);
                    } else {
                        self.end_subscription(&room);
                    }
                    let failure = Failure::new(Some(failure), &text.into());
                    self.events.push_back(Event::NotRejoined { room, failure });
                }
                // Any other error about a room is reported as a gap in its messages.
                Some(room) => self.events.push_back(Event::RoomGap { room }),
                None => {
                    let Failure { code, message, .. } = failure;
                    self.push_notice(Event::Error { code, message });
                }
            },
            ServerMessage::Other => self.push_notice(Event::Other(text)),
            ServerMessage::Welcome(_) | ServerMessage::Pong => {}
        }
    }

    /// Returns `true` if a message from the lingering connection must be handled. Most can be
    /// ignored, because the current connection also delivers them.
    fn is_relevant_after_move(&self, lingering: ConnectionId, message: &ServerMessage) -> bool {
        let join_state = |room: &str| self.rooms.get(room).map(|room| &room.join_state);
        match message {
            // Only transient messages matter, since stored ones also arrive, in order, on the
            // current connection. Skip rooms that the application has left since the move.
            ServerMessage::Entry(Entry::Message(message)) => {
                let is_subscribed =
                    |room| join_state(room).is_some() || self.catch_up.is_member(room);
                message.position.is_none() && message.room().is_none_or(is_subscribed)
            }
            // A success always applies. Any other reply applies only if the request has not been
            // resent on the current connection.
            ServerMessage::Reply(reply) => {
                let request = self.requests.get(&reply.id);
                matches!(&*reply.status, "accepted" | "sent")
                    || request.is_some_and(|request| request.sent_on == Some(lingering))
            }
            // Presence events apply until the current connection has rejoined the room.
            ServerMessage::Joined { room, .. } | ServerMessage::Left { room, .. } => {
                join_state(room).is_some_and(|join_state| *join_state != JoinState::Joined)
            }
            ServerMessage::Delivered { .. } => true,
            _ => false,
        }
    }

    /// Records that a room message was sent without echo, so that it is not delivered back to the
    /// application.
    pub fn sent_without_echo(&mut self, room: &str, id: &str) {
        self.without_echo.insert(echo_key(room, id));
    }

    /// Handles a message or change that the node pushed, as opposed to one from a history page.
    fn handle_live_entry(&mut self, now: Instant, entry: Entry) {
        // A closing client leaves stored messages in the inbox for the next connection.
        if self.close_by.is_some() {
            return;
        }
        let (stream, position) = entry.stream_and_position();
        if room_name(stream).is_none_or(|room| self.should_deliver(room, position)) {
            self.push_entry(entry);
            self.schedule_auto_ack(now);
        } else {
            self.catch_up.buffer(entry);
        }
    }

    /// Returns `true` if a live room entry should be delivered to the application now.
    fn should_deliver(&mut self, name: &str, position: Option<&Position>) -> bool {
        if let Some(room) = self.rooms.get(name) {
            // A member receives live entries even before the join is confirmed, and the client may
            // not know about the membership. Skip stored entries until then: the join replays them
            // in order, after the missed ones.
            return position.is_none() || room.join_state == JoinState::Joined;
        }
        // A backend may have subscribed the client to a room that it never joined, so drop the
        // entry only if a leave is pending.
        if !self.catch_up.is_member(name) && self.has_leave_after(0, name) {
            return false;
        }
        // Transient messages have no position, and are never held back. A stored entry must wait if
        // we are still fetching the entries before it.
        position
            .is_none_or(|at| !self.is_catch_up_enabled() || self.catch_up.should_deliver(name, at))
    }

    /// Adds a message or change to the event queue, unless it is a duplicate.
    fn push_entry(&mut self, mut entry: Entry) {
        // Messages are deduplicated by sender and ID, and changes by position. If we track no
        // position in a change's stream, we cannot tell, so we treat the change as new.
        let is_new = match (&entry, entry.stream_and_position()) {
            (Entry::Message(message), (stream, _)) => {
                let wanted = !self.is_without_echo(message);
                // A transient message can arrive on both connections of a move, and its room's
                // state may be dropped in between.
                let is_stored = message.position.is_some();
                match self.stream_mut(stream).filter(|_| is_stored) {
                    Some(stream) => stream.record_message(message, wanted),
                    None => self.other_streams.record_message(message, wanted),
                }
            }
            (_, (stream, position)) => {
                let known = self.stream_mut(stream).zip(position);
                known.is_none_or(|(stream, position)| stream.record_change(position))
            }
        };
        if is_new {
            self.surrogates.complete(&mut entry);
            self.events.push_back(entry.into());
        } else {
            self.stats.duplicates_dropped += 1;
        }
    }

    /// Returns `true` if the client itself sent `message` without echo.
    fn is_without_echo(&self, message: &Message) -> bool {
        let is_without_echo = |room| self.without_echo.contains(&echo_key(room, &message.id));
        message.from == self.user && message.room().is_some_and(is_without_echo)
    }

    /// Returns the state of the named stream, if the client tracks a position in it.
    fn stream_mut(&mut self, stream: &str) -> Option<&mut Stream> {
        if stream == "inbox" {
            return Some(&mut self.inbox);
        }
        let name = room_name(stream)?;
        let joined = self.rooms.get_mut(name).map(|room| &mut room.stream);
        joined.or_else(|| self.catch_up.stream(name))
    }

    /// Queues a *notice*: an event that does not belong to a stream. Unlike messages, notices are
    /// dropped if the application falls too far behind.
    fn push_notice(&mut self, event: Event) {
        let limit = self.options.queued_events_max.max(1);
        // A history page can push the queue well past its limit, so count the notices separately to
        // leave room for a few.
        let notices = self
            .events
            .iter()
            .filter(|event| event.stream_and_position().is_none());
        if self.events.len() < limit.saturating_add(NOTICE_HEADROOM)
            || notices.count() < NOTICE_HEADROOM
        {
            self.events.push_back(event);
        }
    }

    /// Schedules an ack for the consumed inbox messages, if automatic acks are enabled.
    fn schedule_auto_ack(&mut self, now: Instant) {
        let should_ack = std::mem::take(&mut self.inbox.needs_ack) && self.options.auto_ack;
        if should_ack && let Some(position) = &self.inbox.consumed {
            self.acks.schedule(now, position.clone());
        }
    }

    fn write_ack(&mut self) {
        if let Some(Position { epoch, offset }) = self.acks.take() {
            let ack = Request::Ack {
                stream: "inbox",
                epoch: &epoch,
                offset,
            };
            self.write(ack.encode());
        }
    }

    /// Sends an internal request, whose reply (if any) is not passed to the application.
    fn write(&self, text: Vec<u8>) {
        if let Some(current) = &self.current {
            let _ = current.texts.send(text.into());
        }
    }

    /// Sends queued requests in order, as far as the pacing allows.
    fn flush_send_queue(&mut self) {
        while self.current.is_some()
            && self.pace.may_write()
            && let Some((_, id)) = self.send_queue.pop_first()
        {
            self.write_request(&id);
        }
    }

    /// Returns the delay requested by an overloaded node, if the client is configured to honor it.
    fn overload_delay(&self, failure: &Failure) -> Option<Duration> {
        failure
            .retry_after()
            .filter(|_| self.options.wait_out_overload)
    }

    /// Ends an overload pause. As on a new connection, rooms are rejoined before application
    /// requests are sent.
    fn resume(&mut self) {
        self.pace.resume();
        self.rejoin();
        self.flush_send_queue();
    }

    /// Returns `true` if a request that was rejected for overload can safely be retried.
    fn may_retry(&self, request: &Pending) -> bool {
        // The node may already have executed a later, opposite request for the same room, which the
        // retry would undo.
        let is_followed_by = |is_opposite: &dyn Fn(&RequestKind) -> bool| {
            self.requests.values().any(|later| {
                later.number > request.number && later.sent_on.is_some() && is_opposite(&later.kind)
            })
        };
        match &request.kind {
            RequestKind::AtMostOnce | RequestKind::Call => false,
            RequestKind::Join { room, .. } => {
                !is_followed_by(&|kind| matches!(kind, RequestKind::Leave(name) if name == room))
            }
            RequestKind::Leave(name) => !is_followed_by(
                &|kind| matches!(kind, RequestKind::Join { room, .. } if room == name),
            ),
            RequestKind::AtLeastOnce
            | RequestKind::Change
            | RequestKind::Append { .. }
            | RequestKind::Other => true,
        }
    }

    /// Returns a request that was rejected for overload to its original place in the send queue.
    fn requeue(&mut self, id: String, mut request: Pending, rejection: Failure) {
        request.rejection = Some(Box::new(rejection));
        if !request.is_retry {
            request.sent_on = None;
        }
        self.send_queue.insert(request.number, id.clone());
        self.requests.insert(id, request);
    }

    /// Sends a pending request on the current connection, or fails it if it cannot be sent safely.
    fn write_request(&mut self, id: &str) {
        let (Some(current), Some(request)) = (&self.current, self.requests.get(id)) else {
            return;
        };
        // The call could cross the node's Close frame. The next `welcome` queues it again.
        if current.is_ending && request.kind == RequestKind::Call {
            return;
        }
        let text = match &request.kind {
            // Encode the join again, because the position may have advanced since it was submitted.
            RequestKind::Join { room, rewinds } if !rewinds => {
                encode_join(id, room, self.resume_position(room)).into()
            }
            _ => request.text.clone(),
        };
        let bytes = text.len();
        let bytes_max = current.message_bytes_max;
        // If the request was sent before, an earlier node may have accepted it.
        let definite = request.sent_on.is_none();
        // The first three branches are reasons not to send the request. The last one sends it and
        // returns.
        let (error, failure) = if bytes > bytes_max {
            let error = SendError::TooLarge {
                bytes,
                bytes_max,
                definite,
            };
            let failure = Failure {
                code: "too_large".to_owned(),
                ..Failure::default()
            };
            (error, failure)
        } else if request.is_too_old_for(current) {
            let failure = Failure {
                code: "unknown".to_owned(),
                message:
                    "the change is older than the dedupe window, so a retry could apply it twice"
                        .to_owned(),
                ..Failure::default()
            };
            (SendError::Failed(Box::new(failure.clone())), failure)
        } else if let Some(mut failure) = self.check_for_hole(id, request) {
            failure.definite = definite;
            (SendError::Failed(Box::new(failure.clone())), failure)
        } else {
            let _ = current.texts.send(text);
            if let Some(request) = self.requests.get_mut(id) {
                request.is_retry = request.sent_on.replace(current.id).is_some();
                if !request.is_retry {
                    // Time spent waiting for a connection does not count toward the dedupe window.
                    request.earliest_accept =
                        request.earliest_accept.max(Some(current.last_activity));
                }
                if request.kind != RequestKind::Call {
                    request.sequence = self.pace.on_write();
                }
                request.rejection = None;
            }
            return;
        };
        // The request was not sent, so fail it. A failed append also blocks the appends after it.
        if let Some(request) = self.requests.remove(id) {
            if let Some(append) = request.append(id) {
                self.holes
                    .record_failure(current.last_activity, append, &failure, false);
            }
            request.settle(Err(error));
        }
    }

    /// Returns a failure if `request` is an append that would leave a hole in its message.
    fn check_for_hole(&self, id: &str, request: &Pending) -> Option<Failure> {
        let is_last = matches!(request.kind, RequestKind::Append { is_last: true, .. });
        // A failed append that is being retried ahead of this request does not block it. The node
        // sees both and enforces the order itself.
        let is_pending = |id: &str| {
            self.requests
                .get(id)
                .is_some_and(|other| other.number < request.number)
        };
        self.holes
            .rejection(request.append(id)?, is_last, is_pending)
    }

    /// Completes an application request, or dispatches the reply to an internal rejoin or catch-up
    /// request.
    fn handle_reply(&mut self, now: Instant, mut reply: Box<Reply>) {
        // `requests` holds only the application's requests, so any other ID may be an internal one.
        let Some(request) = self.requests.remove(&reply.id) else {
            if self.catch_up.is_list_request(&reply.id) {
                return self.handle_room_list(now, &reply);
            }
            return match self.catch_up.room_for_request(&reply.id) {
                Some(room) => self.handle_history_page(now, &room, *reply),
                None => self.handle_rejoin_reply(now, &reply),
            };
        };
        // The lingering connection can deliver the receipt for a request that is queued for a
        // retry.
        self.send_queue.remove(&request.number);
        self.pace.on_reply(request.sequence);
        // On failure, requeue the request if the node was only overloaded. Otherwise, report it.
        if reply.error.is_some() || reply.status == "failed" {
            let mut failure = Failure::new(reply.error.take(), &reply.json);
            // An earlier attempt may have been accepted even though its receipt was lost.
            failure.definite &= !request.is_retry;
            if self.overload_delay(&failure).is_some() && self.may_retry(&request) {
                return self.requeue(reply.id, request, failure);
            }
            if failure.retry
                && let RequestKind::Join { room, .. } = &request.kind
            {
                self.schedule_rejoin(now, room);
            }
            if let Some(append) = request.append(&reply.id) {
                self.holes.record_failure(now, append, &failure, true);
            }
            return request.settle(Err(SendError::Failed(Box::new(failure))));
        }
        // The request succeeded. Update our own state before reporting the result.
        if let Some(append) = request.append(&reply.id) {
            self.holes.record_success(now, append, reply.duplicate);
        }
        // Record a join, unless the application has since asked to leave the room.
        if let (Some(joined), RequestKind::Join { room, rewinds }) = (&reply.joined, &request.kind)
            && !self.has_leave_after(request.number, room)
        {
            match joined.recovered {
                // A join without a position starts at the end of the room, so any entries that were
                // not yet fetched are lost.
                None if self.catch_up.is_behind(room) => self.abort_catch_up(room),
                // The client chose the position, so the application has no reason to check
                // `recovered`. Report the gap as an event.
                Some(false) if !rewinds => {
                    self.events.push_back(Event::RoomGap { room: room.clone() });
                }
                None | Some(_) => {}
            }
            self.record_join(room, joined.start_position(), *rewinds);
        }
        request.settle(Ok(reply));
    }

    /// Fails the requests whose replies could only arrive on `connection`, or all requests if it is
    /// `None`.
    fn fail_requests(&mut self, error: &Error, connection: Option<ConnectionId>) {
        let is_lost = |request: &Pending| connection.is_none_or(|id| request.depends_on(id));
        for (_, mut request) in self.requests.extract_if(|_, request| is_lost(request)) {
            // A request that was sent and has no reply may or may not have been executed.
            let failed = match (request.rejection.take(), request.sent_on) {
                (Some(rejection), _) => SendError::Failed(rejection),
                (None, Some(_)) => SendError::Unknown(error.clone()),
                (None, None) => SendError::NotSent(error.clone()),
            };
            request.settle(Err(failed));
        }
    }

    /// Returns when the current connection next needs a ping, or times out.
    fn heartbeat_at(&self) -> Option<Instant> {
        let current = self.current.as_ref()?;
        Some(match current.response_deadline {
            // While reading is paused, the node's pings go unread. The node accepts any frame as a
            // response, so send our own pings often enough to keep the connection open.
            _ if !self.has_event_capacity() => {
                current.last_activity + current.heartbeat.min(PING_TIMEOUT / 2)
            }
            Some(response_deadline) => response_deadline,
            None => current.last_activity + current.heartbeat.mul_f64(1.5),
        })
    }

    /// Sends a ping, or drops the connection if the previous ping timed out.
    fn on_heartbeat(&mut self, now: Instant) {
        let has_event_capacity = self.has_event_capacity();
        let Some(current) = &mut self.current else {
            return;
        };
        if has_event_capacity && current.response_deadline.is_some() {
            let error = Error::broken(&current.node, "ping timed out");
            // An attempt on the unresponsive node would take the full connect timeout.
            self.prefer_other_nodes();
            return self.connection_lost(now, error);
        }
        // Set no deadline while reading is paused, because the response would go unread.
        current.last_activity = now;
        current.response_deadline = has_event_capacity.then_some(now + PING_TIMEOUT);
        self.write(Request::Ping.encode());
    }

    /// Makes the current connection's node the last one to try.
    fn prefer_other_nodes(&mut self) {
        let current = self.current.as_ref().map(|it| &it.node.authority);
        if current == Some(&self.nodes[0].authority) {
            self.nodes.rotate_left(1);
        }
    }

    /// Connects to the next configured node that has not asked the client to back off.
    fn try_next_node(&mut self, now: Instant) {
        self.busy_until.retain(|_, until| *until > now);
        let is_free = |node: &Target| !self.busy_until.contains_key(&node.authority);
        let Some(skipped) = self.nodes.iter().position(is_free) else {
            self.retry_at = self.busy_until.values().min().copied();
            return;
        };
        self.nodes.rotate_left(skipped);
        self.tried += skipped + 1;
        let user = self.options.user.as_deref().map(percent_encode);
        let user = user.map_or(String::new(), |user| format!("user={user}&"));
        let mode = if self.options.follow_redirects {
            "http"
        } else {
            "never"
        };
        let path = format!("/ws?{user}redirect={mode}");
        self.connect(now, self.nodes[0].clone(), path, 0);
    }

    /// Creates a candidate connection and asks the driver to open it.
    fn connect(&mut self, now: Instant, node: Target, mut path: String, redirects: u8) {
        // Add the resume position, unless the URL came from a handshake redirect and already
        // contains it.
        if let Some(Position { epoch, offset }) = &self.inbox.received
            && !path.contains("epoch=")
        {
            let separator = if path.contains('?') { '&' } else { '?' };
            let epoch = percent_encode(epoch);
            path = format!("{path}{separator}epoch={epoch}&offset={offset}");
        }
        self.last_number += 1;
        let id = ConnectionId(self.last_number);
        let (sender, texts) = unbounded_channel();
        let (drop_guard, dropped) = oneshot::channel();
        self.attempt = Some(Attempt {
            id,
            node: node.clone(),
            path,
            is_configured: redirects == 0,
            texts,
            dropped,
        });
        self.retry_at = None;
        self.candidate = Some(Connection {
            id,
            node,
            texts: sender,
            _drop_guard: drop_guard,
            redirects,
            heartbeat: DEFAULT_HEARTBEAT,
            last_activity: now,
            response_deadline: Some(deadline_after(now, self.options.connect_timeout)),
            message_bytes_max: usize::MAX,
            dedupe_window: Duration::MAX,
            pending_move: None,
            is_ending: false,
        });
    }

    /// Follows the current connection's pending redirect, if any.
    fn start_move(&mut self, now: Instant) {
        if let Some(current) = &mut self.current
            && let Some((_, redirect)) = current.pending_move.take()
            // An attempt in progress makes the move unnecessary, since its node will redirect the
            // client if needed.
            && self.candidate.is_none()
        {
            let from = current.node.clone();
            self.tried = 0;
            if redirect.url.is_empty() {
                self.prefer_other_nodes();
                self.try_next_node(now);
            } else {
                self.follow_redirect(now, &from, 0, &redirect);
            }
            if self.candidate.is_some() {
                self.stats.moves += 1;
            }
        }
    }

    /// Follows a redirect. `redirects` is the number of consecutive redirects before this one.
    fn follow_redirect(&mut self, now: Instant, from: &Target, redirects: u8, redirect: &Redirect) {
        let is_allowed = |node: &Target| !self.options.loopback_only || node.is_loopback();
        let resolved = from.resolve(&redirect.url);
        let error = if redirects == REDIRECTS_MAX {
            Error::unexpected_response(from, format!("redirected more than {redirects} times"))
        } else if let Some((node, path)) = resolved.filter(|(node, _)| is_allowed(node)) {
            if let Some(until) = self
                .busy_until
                .get(&node.authority)
                .filter(|until| **until > now)
            {
                // The target asked the client to back off. The ticket in the URL could expire
                // during the wait, so start over from a configured node.
                self.retry_at = Some(*until);
                return;
            }
            self.stats.redirects += 1;
            let to = node.to_string();
            let reason = redirect.reason.clone();
            self.push_notice(Event::Redirected { to, reason });
            return self.connect(now, node, path, redirects + 1);
        } else {
            // Strip the query string, which may contain a ticket.
            let url = redirect.url.split('?').next().unwrap_or_default();
            Error::BadRedirect { url: url.into() }
        };
        self.attempt_failed(now, redirects, error);
    }

    fn on_connect_timeout(&mut self, now: Instant) {
        if let Some(candidate) = self.candidate.take() {
            let node = candidate.node;
            let after = self.options.connect_timeout;
            self.attempt_failed(now, candidate.redirects, Error::Timeout { node, after });
        }
    }

    /// Schedules the next connection attempt after a failure, or stops the client if it should not
    /// retry.
    fn attempt_failed(&mut self, now: Instant, redirects: u8, error: Error) {
        // A failure after a redirect says nothing about the configured nodes: the ticket may have
        // been spent, or the redirect may have been stale.
        let is_configured = redirects == 0;
        let is_rejected = is_configured && error.is_final();
        self.rejections = if is_rejected { self.rejections + 1 } else { 0 };
        // Decide whether to stop. We do if every configured node has rejected us permanently. A
        // client that has never connected also stops after one failed round, unless `keep_trying`
        // is set or a gateway is briefly down.
        let is_gateway_down = is_configured
            && matches!(&error, Error::Rejected { status, .. } if (502..=504).contains(status))
            && now.saturating_duration_since(self.started) < GATEWAY_RETRY_PERIOD;
        let nodes = self.nodes.len();
        let fails_fast = !self.welcomed && !self.options.keep_trying && !is_gateway_down;
        let is_exhausted = self.rejections >= nodes || (fails_fast && self.tried >= nodes);
        // A failed move is never fatal, because the current connection is still usable.
        if self.current.is_none() && is_exhausted {
            return self.finish(error);
        }
        self.nodes.rotate_left(1);
        // Try the next node immediately, and back off only once the round is over.
        let has_more = self.tried < nodes;
        self.retry_at = Some(if has_more { now } else { self.next_round(now) });
    }

    /// Starts a new round of connection attempts, and returns when to make the first one.
    fn next_round(&mut self, now: Instant) -> Instant {
        self.tried = 0;
        now + self.backoff.next(self.random.random())
    }

    /// Handles the loss of the current connection.
    fn connection_lost(&mut self, now: Instant, error: Error) {
        // Being replaced is normally final. With an attempt in progress, however, the newer session
        // may be our own.
        let is_replaced = matches!(error, Error::Closed { code: REPLACED, .. });
        if error.is_final() && !(is_replaced && self.candidate.is_some()) {
            return self.finish(error);
        }
        let is_stable = now.saturating_duration_since(self.welcomed_at) >= STABLE_AFTER;
        if is_stable {
            self.backoff.reset();
        }
        // Codes from 1012 upward come from a node that is restarting or gives a specific reason,
        // and do not indicate flapping.
        self.is_flapping = !is_stable && matches!(error, Error::Closed { code: ..1012, .. });
        if let Error::Closed {
            code: RESTART | TRY_LATER,
            ..
        } = error
        {
            self.prefer_other_nodes();
        }
        // If a move was scheduled for later, start it now.
        self.start_move(now);
        if let Some(current) = self.current.take() {
            self.fail_requests(&error, Some(current.id));
        }
        if self.candidate.is_none() && self.retry_at.is_none() {
            self.retry_at = Some(self.next_round(now));
        }
        let retry_at = self.retry_at.unwrap_or(now);
        let retry_in = retry_at.saturating_duration_since(now);
        self.push_notice(Event::Disconnected { error, retry_in });
    }

    /// Returns the lingering connection that closes first, and when.
    fn next_to_close(&self) -> Option<(Instant, ConnectionId)> {
        let deadlines = self
            .lingering
            .iter()
            .map(|it| (self.linger_deadline(it), it.id));
        deadlines.min_by_key(|(at, _)| *at)
    }

    /// Returns when to close a lingering connection.
    ///
    /// It stays open longer while a receipt can arrive only there, or while rooms are being
    /// rejoined, because it still delivers their transient messages.
    fn linger_deadline(&self, lingering: &Connection) -> Instant {
        let is_needed = self
            .requests
            .values()
            .any(|request| request.depends_on(lingering.id))
            || self
                .rooms
                .values()
                .any(|room| matches!(room.join_state, JoinState::Requested(_)));
        let linger = if is_needed { LINGER_MAX } else { LINGER_MIN };
        lingering.last_activity + linger
    }

    /// Closes a lingering connection, and fails the requests that depended on it.
    fn close_lingering(&mut self, connection: ConnectionId) {
        if let Some(index) = self.lingering.iter().position(|it| it.id == connection) {
            let lingering = self.lingering.remove(index);
            let error = Error::broken(&lingering.node, "the client moved to another node");
            self.fail_requests(&error, Some(lingering.id));
        }
    }

    fn close_if_done(&mut self) {
        if self.close_by.is_some() && self.end.is_none() && self.requests.is_empty() {
            self.finish(Error::ClosedLocally);
        }
    }

    /// Stops the client permanently, closing all connections and failing all pending requests.
    fn finish(&mut self, error: Error) {
        if self.acks.due.is_some() {
            self.write_ack();
        }
        self.candidate = None;
        self.current = None;
        self.lingering.clear();
        self.fail_requests(&error, None);
        if error != Error::ClosedLocally {
            self.events.push_back(Event::Ended(error.clone()));
        }
        self.end = Some(error);
    }
}

// Joined rooms. A subscription ends with its connection, so every new connection rejoins each room
// from its last position.
impl Machine {
    /// Joins a room. Without `since`, a room that the client already receives resumes from its
    /// current position.
    pub fn join(
        &mut self,
        id: &str,
        room: &str,
        since: Option<&Position>,
        caller: Caller,
    ) -> Result<(), SendError> {
        let text = encode_join(id, room, since);
        let room = room.to_owned();
        let rewinds = since.is_some();
        self.enqueue(None, id, text, RequestKind::Join { room, rewinds }, caller)
    }

    /// Returns the position from which a join should resume a room that the client already
    /// receives.
    fn resume_position(&self, room: &str) -> Option<&Position> {
        let joined = self.rooms.get(room);
        let received = joined.and_then(|room| room.stream.received.as_ref());
        received.or_else(|| self.catch_up.position(room))
    }

    /// Leaves a room. Its messages stop immediately, unless the user is a member.
    pub fn leave(&mut self, id: &str, room: &str, caller: Caller) -> Result<(), SendError> {
        let text = Request::Leave { id, room }.encode();
        self.enqueue(None, id, text, RequestKind::Leave(room.to_owned()), caller)?;
        if self.catch_up.is_member(room) {
            self.end_subscription(room);
        } else {
            self.remove_room(room);
        }
        Ok(())
    }

    /// Returns the position of the last entry that the application has consumed from a room.
    pub fn room_position(&self, room: &str) -> Option<&Position> {
        self.rooms.get(room)?.stream.consumed.as_ref()
    }

    /// Returns `true` if a `leave` for the room is pending, and was submitted after request
    /// `number`.
    fn has_leave_after(&self, number: u64, name: &str) -> bool {
        self.requests
            .values()
            .filter(|request| request.number > number)
            .any(|request| matches!(&request.kind, RequestKind::Leave(room) if room == name))
    }

    /// Removes a room, and discards its queued messages and changes.
    fn remove_room(&mut self, name: &str) {
        if self.rooms.remove(name).is_some() || self.catch_up.untrack(name).is_some() {
            self.events.retain(|event| {
                event
                    .stream_and_position()
                    .is_none_or(|(stream, _)| room_name(stream) != Some(name))
            });
        }
    }

    /// Ends a room subscription. If the user is a member, [`CatchUp`] takes over from the same
    /// position.
    fn end_subscription(&mut self, name: &str) {
        let joined = self.rooms.remove(name);
        if !self.catch_up.is_member(name) {
            if self.catch_up.is_behind(name) {
                self.abort_catch_up(name);
            }
            self.catch_up.untrack(name);
        } else if let Some(room) = joined {
            self.catch_up.resume(name, room.stream);
        }
    }

    /// Records a successful join. A room that was already joined keeps its position, unless the
    /// join `rewinds`.
    fn record_join(&mut self, name: &str, position: Option<Position>, rewinds: bool) {
        if rewinds {
            self.remove_room(name);
        }
        // If the room was unavailable at the first join, the rejoin had no position to resume from,
        // so any messages in between were missed.
        let is_rejoin = self
            .rooms
            .get(name)
            .is_some_and(|room| room.join_state != JoinState::Joined);
        if is_rejoin && self.resume_position(name).is_none() {
            let room = name.to_owned();
            self.events.push_back(Event::RoomGap { room });
        }
        // If catch-up was tracking the room, take over its position and deduplication state.
        let room = self.rooms.entry(name.to_owned()).or_insert_with(|| {
            let mut stream = self.catch_up.untrack(name).unwrap_or_default();
            stream.set_seen_max(self.options.seen_max);
            Room {
                stream,
                join_state: JoinState::Joined,
            }
        });
        room.join_state = JoinState::Joined;
        if let Some(position) = position {
            room.stream.advance_to(position);
        }
    }

    /// Schedules a rejoin after a temporary rejection, which may have removed the client from a
    /// room that it had already joined.
    fn schedule_rejoin(&mut self, now: Instant, room: &str) {
        if let Some(room) = self.rooms.get_mut(room) {
            room.join_state = JoinState::NeedsRejoin;
            let wait = REJOIN_DELAY_MAX.mul_f64(self.random.random());
            self.rejoin_at.get_or_insert(now + wait);
        }
    }

    /// Rejoins every room that the current connection is not in, packing as many rooms into each
    /// request as the node's size limit allows.
    fn rejoin(&mut self) {
        self.rejoin_at = None;
        if self.close_by.is_some() {
            return;
        }
        let Some(current) = &self.current else {
            return;
        };
        let bytes_max = current.message_bytes_max;
        loop {
            let id = format_id(self.random.random());
            let mut list = Vec::new();
            let mut bytes = JOIN_OVERHEAD_BYTES;
            let rooms = self.rooms.iter_mut();
            for (name, room) in rooms.filter(|(_, room)| room.join_state == JoinState::NeedsRejoin)
            {
                let item = RoomToJoin {
                    room: name,
                    since: room.stream.received.as_ref(),
                };
                bytes += item.size();
                // Always include the first room, so that every iteration makes progress.
                if bytes > bytes_max && !list.is_empty() {
                    break;
                }
                list.push(item);
                room.join_state = JoinState::Requested(id.clone());
            }
            if list.is_empty() {
                return;
            }
            let text = Request::Rejoin {
                id: &id,
                rooms: list,
            }
            .encode();
            self.write(text);
        }
    }

    /// Handles the reply to a request sent by [`Self::rejoin`].
    fn handle_rejoin_reply(&mut self, now: Instant, reply: &Reply) {
        let outcomes: HashMap<_, _> = reply
            .rooms
            .iter()
            .map(|outcome| (&*outcome.room, outcome))
            .collect();
        let requested = JoinState::Requested(reply.id.clone());
        let rooms = self
            .rooms
            .iter()
            .filter(|(_, room)| room.join_state == requested);
        for room in rooms.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            // If the whole request was rejected, the reply lists no rooms and its error applies to
            // all of them.
            let outcome = outcomes.get(&*room).copied().unwrap_or(reply);
            if let Some(joined) = &outcome.joined {
                self.record_join(&room, joined.start_position(), false);
                if joined.recovered == Some(false) {
                    self.events.push_back(Event::RoomGap { room });
                }
                continue;
            }
            let failure = Failure::new(outcome.error.clone(), &reply.json);
            if failure.retry {
                self.schedule_rejoin(now, &room);
            } else {
                self.end_subscription(&room);
            }
            // Do not report overload to the application. The client just waits and retries.
            if !failure.retry || self.overload_delay(&failure).is_none() {
                self.events.push_back(Event::NotRejoined { room, failure });
            }
        }
    }
}

// Conversations. Members receive a room's entries without joining it, and fetch the ones they
// missed after a reconnect.
impl Machine {
    /// Returns `true` if the client should catch up on conversations. Anonymous users cannot be
    /// members, so they never need to.
    fn is_catch_up_enabled(&self) -> bool {
        self.options.catch_up && !self.user.starts_with(ANONYMOUS_PREFIX)
    }

    /// Sends the catch-up requests that are due. If there is no connection they are dropped, which
    /// is harmless because the next `welcome` restarts catch-up.
    fn send_catch_up_requests(&mut self, _now: Instant) {
        let texts = self.catch_up.requests(&mut self.random);
        if self.close_by.is_none() {
            for text in texts {
                self.write(text);
            }
        }
    }

    /// Stops catching up on a room, reports a gap, and delivers the buffered live entries.
    fn abort_catch_up(&mut self, room: &str) {
        let gap = Event::RoomGap {
            room: room.to_owned(),
        };
        self.events.push_back(gap);
        // Skip the buffered entries that we have already received from a history page.
        for entry in self.catch_up.release(room) {
            let positions = self
                .catch_up
                .position(room)
                .zip(entry.stream_and_position().1);
            if !positions.is_some_and(|(received, at)| received.covers(at)) {
                self.push_entry(entry);
            }
        }
    }

    /// Handles the reply to an internal room list request.
    fn handle_room_list(&mut self, now: Instant, reply: &Reply) {
        if reply.error.as_ref().is_some_and(|error| error.retry) {
            return self.catch_up.schedule_retry(now, None, &mut self.random);
        }
        let is_joined = |room: &str| self.rooms.contains_key(room);
        self.catch_up
            .on_list_page(now, reply.page(), is_joined, &mut self.random);
    }

    /// Handles the reply to an internal history request.
    fn handle_history_page(&mut self, now: Instant, room: &str, reply: Reply) {
        if self.close_by.is_some() {
            return;
        }
        if reply.error.is_some_and(|error| error.retry) {
            return self
                .catch_up
                .schedule_retry(now, Some(room), &mut self.random);
        }
        // Without a page, retrying will not help, so we give up on the missed entries.
        let (Some(entries), Some(end)) = (reply.messages, reply.joined) else {
            return self.abort_catch_up(room);
        };
        if end.recovered == Some(false) {
            let room = room.to_owned();
            self.events.push_back(Event::RoomGap { room });
        }
        for entry in entries {
            self.push_entry(entry);
        }
        self.catch_up
            .on_history_page(room, end.position, reply.more);
    }
}

fn encode_join(id: &str, room: &str, since: Option<&Position>) -> Vec<u8> {
    let room = RoomToJoin { room, since };
    Request::Join { id, room }.encode()
}
