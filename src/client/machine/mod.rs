//! The client as a state machine, with no clock and no socket.
//!
//! Its inputs are the program's requests, the [`Input`] of connections, and the time. The machine
//! asks the driver for a connection with an [`Attempt`], writes into that connection's queue, and
//! closes it by dropping the queue. Events wait in the machine until the program takes them.
//!
//! There are up to three connections: the *current* one; a *trial*, an attempt to make a new one; and, after a move, a
//! *leaving* one that is only read for receipts. The trial becomes the current connection when its `welcome` arrives.

mod catch_up;
mod holes;
mod pace;
mod progress;
mod surrogates;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, VecDeque, hash_map};
use std::time::{Duration, Instant};

use bytes::Bytes;
use catch_up::CatchUp;
use hyper::http::uri::Authority;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use ringpost_base::error::CloseCode;
use ringpost_base::id::ANONYMOUS_PREFIX;
use ringpost_base::util::backoff::Backoff;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::address::{Target, encoded};
use super::error::{Error, Failure, SendError};
use super::messages::{Entry, Event, Message, Position, Stats, room_of};
use super::messages::{Redirect, Reply, ServerMessage, Welcome, parse};
use super::options::Options;
use super::requests::{Request, RoomToJoin, id_from};
pub use holes::OpenMessage;
use holes::{Append, AppendHoles};
use pace::{Pace, jittered};
use progress::{Acks, Seen, Stream};
use surrogates::SplitSurrogates;

/// Maximum number of redirects in a row. There is usually one: a node does not redirect a client whose URL has `hop`.
const REDIRECTS_MAX: u8 = 5;
/// A new client keeps trying for this long while a load balancer answers 502 to 504, as it does while its nodes restart.
const GATEWAY_PATIENCE: Duration = Duration::from_secs(5);
/// A connection that lasts this long resets the backoff, however it ends.
const STABLE: Duration = Duration::from_secs(10);
const REPLACED: u16 = CloseCode::Replaced.number();
/// After a move, the old connection is read for at least this long, for messages in flight.
const LINGER_MIN: Duration = Duration::from_millis(500);
/// The old connection is kept for at most this long, for outstanding receipts and until all rooms are rejoined.
const LINGER_MAX: Duration = Duration::from_secs(5);
/// Ping interval of a node whose welcome does not name one.
const HEARTBEAT: Duration = Duration::from_secs(25);
/// Time that a node has to answer a ping. The node's default for clients (`--heartbeat-timeout`) is the same.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of notices (connected, disconnected, …) that the queue of events takes beyond its limit. Further notices are dropped.
const NOTICES_AHEAD: usize = 16;
/// Maximum delay before the next attempt to rejoin rooms, with full jitter. A guess: a new owner needs about a second.
const RETRY_MAX: Duration = Duration::from_secs(2);
/// Upper bound for the size of a join without its rooms, in bytes.
const LIST_BYTES: usize = 128;
/// Upper limit of every wait, so that adding one to a time cannot overflow.
const WAIT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

fn after(now: Instant, wait: Duration) -> Instant {
    now + wait.min(WAIT_MAX)
}

/// Identifies a connection of this client. An id is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(u64);

/// A connection that the machine wants the driver to make.
#[derive(Debug)]
pub struct Attempt {
    pub id: ConnectionId,
    pub node: Target,
    /// Path and query of the handshake.
    pub path: String,
    /// True if the program named this node, and no redirect led to it. Only such a node gets the credentials.
    pub given: bool,
    /// Text messages to write, bounded by the requests that may be outstanding. When the queue ends, close the connection.
    pub texts: UnboundedReceiver<Bytes>,
    /// Completes when the machine drops the queue. The driver needs it because a writer
    /// that is blocked on a dead node never reaches the end of `texts`.
    pub dropped: oneshot::Receiver<()>,
}

/// What has happened on a connection.
#[derive(Debug)]
pub enum Input {
    /// Bytes have arrived.
    Heard,
    /// A text message, both parsed and as it arrived. The text is empty for a redirect in the handshake.
    Text(serde_json::Result<ServerMessage>, String),
    /// The connection could not be made, or has ended.
    Ended(Error),
}

impl Input {
    /// Parses a text message.
    pub fn text(text: String) -> Self {
        Self::Text(parse(&text), text)
    }

    /// Returns the input for a handshake that was answered with a redirect to `url`.
    pub fn redirect(url: String) -> Self {
        let redirect = Redirect {
            url,
            reason: "not_owner".to_owned(),
            after_ms: 0,
        };
        Self::Text(Ok(ServerMessage::Redirect(redirect)), String::new())
    }
}

/// The reply to a request, or the reason why it has failed.
pub type RequestResult = Result<Box<Reply>, SendError>;

/// The channel on which the program waits for a result, and the permit that counts its request as outstanding.
pub type Caller = (oneshot::Sender<RequestResult>, OwnedSemaphorePermit);

/// Type of a request, as far as the client's state depends on it.
#[derive(Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A message with qos 0: it must not be sent again on another connection.
    AtMostOnce,
    /// A stored message: it is sent again after a reconnect, unless the client then has another user id.
    AtLeastOnce,
    /// An edit, a delete or a cancel. Like [`Self::AtLeastOnce`], but it must not be sent again after the
    /// time in which nodes recognise its repeat.
    Change,
    /// Like [`Self::Change`], and it must not be sent after a failed append to the
    /// same message. `is_last` is true if it closes the message and adds no text.
    Append {
        target: Box<OpenMessage>,
        is_last: bool,
    },
    /// A join `rewinds` if the program named a position, which replaces the client's own.
    Join {
        room: String,
        rewinds: bool,
    },
    Leave(String),
    Other,
}

/// A request of the program that has no reply yet.
#[derive(Debug)]
struct Pending {
    /// After a reconnect or an overload, requests are sent again in the order of their numbers.
    number: u64,
    kind: RequestKind,
    text: Bytes,
    /// The connection on which the request was last sent. `None` if it was never sent,
    /// or if its only attempt was refused for overload.
    written: Option<ConnectionId>,
    /// No node has accepted the request before this time.
    since: Option<Instant>,
    /// True if the request was also sent on an earlier connection, where its outcome is unknown.
    repeated: bool,
    /// The sequence number that [`Pace`] gave to its last transmission.
    sequence: u64,
    /// The refusal for overload, while the request waits to be repeated. The program gets it if the client ends first.
    rejection: Option<Box<Failure>>,
    caller: Caller,
}

impl Pending {
    /// Returns true if the reply can come on this connection only.
    fn depends_on(&self, connection: ConnectionId) -> bool {
        self.kind == RequestKind::AtMostOnce && self.written == Some(connection)
    }

    /// Returns true for a change that may have been accepted so long ago that a node would carry it out again.
    fn is_too_old_for(&self, connection: &Connection) -> bool {
        matches!(self.kind, RequestKind::Change | RequestKind::Append { .. })
            && self.written.is_some()
            && self.since.is_some_and(|since| {
                connection.heard.saturating_duration_since(since) >= connection.dedupe_window
            })
    }

    /// Returns the request with this id as an append, if it is one.
    fn append<'a>(&'a self, id: &'a str) -> Option<Append<'a>> {
        let RequestKind::Append { target, .. } = &self.kind else {
            return None;
        };
        let number = self.number;
        Some(Append { target, id, number })
    }

    /// Gives the result to the program, and frees the request's permit.
    fn settle(self, outcome: RequestResult) {
        let (reply, _permit) = self.caller;
        // The program may have dropped the receiver.
        let _ = reply.send(outcome);
    }
}

/// A connection or an attempt to make one.
#[derive(Debug)]
struct Connection {
    id: ConnectionId,
    node: Target,
    /// Dropping this closes the connection. Errors of `send` can be ignored: the
    /// connection has then ended, and [`Input::Ended`] follows.
    texts: UnboundedSender<Bytes>,
    /// The other end of [`Attempt::dropped`].
    _held: oneshot::Sender<()>,
    /// Number of redirects that led to the node.
    redirects: u8,
    /// Interval of the node's pings.
    heartbeat: Duration,
    /// Time of the last input, or of the last pause in reading; for the leaving connection, time of the move.
    heard: Instant,
    /// Deadline for the welcome, and later for the answer to our ping.
    answer_by: Option<Instant>,
    message_bytes_max: usize,
    /// The time for which the node recognises the repeat of a change.
    dedupe_window: Duration,
    /// A redirect to follow at this time.
    moving: Option<(Instant, Redirect)>,
}

/// A room that the program has joined.
#[derive(Debug)]
struct Room {
    stream: Stream,
    join_state: JoinState,
}

/// The state of a room's subscription on the current connection.
#[derive(Debug, PartialEq, Eq)]
enum JoinState {
    /// The room has to be joined again.
    Out,
    /// The join with this id has no reply yet.
    Asked(String),
    /// The node has confirmed the join.
    In,
}

/// All state of a client. It gets the time and the input of connections, and decides what to write and when to connect.
#[derive(Debug)]
pub struct Machine {
    options: Options,
    started: Instant,
    random: StdRng,
    /// Set when the program has closed the client. It then accepts no new requests, and ends at this time at the latest.
    close_by: Option<Instant>,
    /// Why the client has ended, once it has.
    pub end: Option<Error>,
    user: String,
    pub stats: Stats,

    /// The nodes that the program named, beginning with the next one to try.
    nodes: Vec<Target>,
    /// Attempts in this round. A round tries each node once.
    tried: usize,
    /// Number of permanent refusals in a row. The client ends when each of `nodes` has refused it.
    rejections: usize,
    backoff: Backoff,
    /// Time of the last welcome.
    welcomed_at: Instant,
    /// The last connection was closed soon after its welcome, for a reason that may recur, such as
    /// a pending message that a gateway finds too large. The next welcome keeps the backoff.
    is_flapping: bool,
    /// Nodes that refused a handshake with a time to retry, and the earliest time for the next attempt at each.
    busy: HashMap<Authority, Instant>,
    /// Time to try the next node. `None` while there is a trial.
    retry_at: Option<Instant>,
    /// A connection that the driver has to start. The driver takes it after each call.
    pub attempt: Option<Attempt>,
    trial: Option<Connection>,
    current: Option<Connection>,
    leaving: Option<Connection>,
    /// True from the first welcome on.
    pub welcomed: bool,

    /// Requests without a reply, by id. The caller limits their number.
    requests: HashMap<String, Pending>,
    /// The ids of the requests that are still to be written to the current connection, by [`Pending::number`].
    held: BTreeMap<u64, String>,
    pace: Pace,
    /// The last number that was given to a request or a connection.
    last_number: u64,
    holes: AppendHoles,

    /// Events for the program. Connections are not read beyond [`Options::events_ahead`].
    events: VecDeque<Event>,
    surrogates: SplitSurrogates,
    inbox: Stream,
    /// Drops repeats among messages to everyone, and of rooms that are neither joined
    /// nor followed by `catch_up`. It mixes streams, so its positions are not used.
    other_streams: Stream,
    acks: Acks,

    rooms: BTreeMap<String, Room>,
    /// Time of the next attempt to rejoin rooms.
    rejoin_at: Option<Instant>,
    catch_up: CatchUp,
    /// Messages that the program sent without echo, by [`echo_name`]. After a reconnect
    /// the new node does not know that, and would deliver them. The client drops them.
    without_echo: Seen,
}

/// Returns the key of one of the program's own messages. It includes the room,
/// because a backend may use the same sender and id in another room.
fn echo_name(room: &str, id: &str) -> String {
    format!("{}:{room}{id}", room.len())
}

/// A deadline, and the method to call then.
type Timer = (Option<Instant>, fn(&mut Machine, Instant));

impl Machine {
    /// Creates a client of these nodes. The next [`Self::tick`] starts to connect.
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
            busy: HashMap::new(),
            retry_at: Some(now),
            attempt: None,
            trial: None,
            current: None,
            leaving: None,
            welcomed: false,
            requests: HashMap::new(),
            held: BTreeMap::new(),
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

    /// Sends a request, now or once there is a connection to a node that is not overloaded.
    pub fn request(
        &mut self,
        now: Instant,
        id: &str,
        text: impl Into<Bytes>,
        kind: RequestKind,
        caller: Caller,
    ) -> Result<(), SendError> {
        self.enqueue(Some(now), id, text, kind, caller)
    }

    /// Like [`Self::request`]. Only a change needs the time.
    fn enqueue(
        &mut self,
        since: Option<Instant>,
        id: &str,
        text: impl Into<Bytes>,
        kind: RequestKind,
        caller: Caller,
    ) -> Result<(), SendError> {
        let closed = self.close_by.map(|_| Error::ByProgram);
        if let Some(error) = self.end.clone().or(closed) {
            return Err(SendError::NotSent(error));
        }
        let hash_map::Entry::Vacant(entry) = self.requests.entry(id.to_owned()) else {
            return Err(SendError::IdInUse);
        };
        self.last_number += 1;
        entry.insert(Pending {
            number: self.last_number,
            kind,
            text: text.into(),
            written: None,
            since,
            repeated: false,
            sequence: 0,
            rejection: None,
            caller,
        });
        self.held.insert(self.last_number, id.to_owned());
        self.write_held();
        Ok(())
    }

    /// Gives the next event to the program. Only from then on may its message be acknowledged.
    pub fn take_event(&mut self, now: Instant) -> Option<Event> {
        let event = self.events.pop_front()?;
        if let Some((stream, Some(position))) = event.stream_and_position()
            && let Some(stream) = self.stream_of(stream)
        {
            stream.take(position);
            self.ack_taken(now);
        }
        Some(event)
    }

    /// Acknowledges the inbox up to this position, within 100 ms.
    pub fn ack(&mut self, now: Instant, position: Position) {
        self.acks.want(now, position);
    }

    /// Returns the position of the last message of the inbox that the program has taken.
    pub fn position(&self) -> Option<&Position> {
        self.inbox.taken.as_ref()
    }

    /// Ends the client when all requests have their replies, or after the close timeout.
    pub fn close(&mut self, now: Instant) {
        let close_by = after(now, self.options.close_timeout);
        self.close_by.get_or_insert(close_by);
        self.close_if_done();
    }

    /// Returns whether a connection may be read. A trial is always read, so that a full
    /// queue of events does not delay the welcome.
    pub fn may_read(&self, connection: ConnectionId) -> bool {
        self.has_room_for_events()
            || self
                .trial
                .as_ref()
                .is_some_and(|trial| trial.id == connection)
    }

    /// Returns whether the queue of events has room. A closing client drops new
    /// messages, so it always reads: it needs the receipts.
    fn has_room_for_events(&self) -> bool {
        self.close_by.is_some() || self.events.len() < self.options.events_ahead.max(1)
    }

    /// Returns a value that changes whenever the program, or a connection whose reading is paused, may be able to go on.
    pub fn wake_state(&self) -> impl PartialEq + use<> {
        let (closed, ended) = (self.close_by.is_some(), self.end.is_some());
        (self.events.len(), self.welcomed, closed, ended)
    }

    /// Returns all timers. If several are due, the first in this list runs first.
    fn timers(&self) -> [Timer; 10] {
        let paused_until = self.pace.paused_until();
        let unless_paused = |at: Option<Instant>| at.filter(|_| paused_until.is_none());
        let welcome_by = self.trial.as_ref().and_then(|trial| trial.answer_by);
        let moving = self
            .current
            .as_ref()
            .and_then(|current| current.moving.as_ref());
        [
            (self.close_by, |machine, _| machine.finish(Error::ByProgram)),
            (self.leaving_until(), |machine, _| machine.close_leaving()),
            (self.heartbeat_at(), Self::on_heartbeat),
            (moving.map(|(at, _)| *at), Self::start_move),
            (self.retry_at, Self::try_next),
            (welcome_by, Self::time_out),
            (paused_until, |machine, _| machine.resume()),
            (unless_paused(self.rejoin_at), |machine, _| machine.rejoin()),
            (unless_paused(self.catch_up.due), Self::ask_to_catch_up),
            (self.acks.due, |machine, _| machine.write_ack()),
        ]
    }

    /// Time at which to call [`Self::tick`] next. `None` if the client has ended.
    pub fn next_deadline(&self) -> Option<Instant> {
        let deadlines = self.timers().into_iter().filter_map(|(at, _)| at);
        deadlines.min().filter(|_| self.end.is_none())
    }

    /// Runs one timer that is due, and returns [`Self::next_deadline`]. If more timers are due, that deadline has already passed.
    pub fn tick(&mut self, now: Instant) -> Option<Instant> {
        let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        let due = self.timers().into_iter().find(|(at, _)| is_due(*at));
        if let Some((_, act)) = due.filter(|_| self.end.is_none()) {
            act(self, now);
            self.close_if_done();
        }
        self.next_deadline()
    }

    /// Handles input from a connection. Input from connections that are no longer needed is ignored.
    pub fn handle(&mut self, now: Instant, connection: ConnectionId, input: Input) {
        self.holes.expire(now);
        if let Some(trial) = self.trial.take_if(|trial| trial.id == connection) {
            self.handle_trial(now, trial, input);
        } else if let Some(current) = self
            .current
            .as_mut()
            .filter(|current| current.id == connection)
        {
            (current.heard, current.answer_by) = (now, None);
            match input {
                Input::Text(Ok(message), text) => {
                    if let Some(retry_after) = message
                        .failure()
                        .and_then(|failure| self.wait_after(failure))
                    {
                        self.pace.pause(now, retry_after, self.random.random());
                    }
                    self.handle_message(now, message, text);
                }
                Input::Text(Err(error), _) => {
                    let message = format!("cannot parse a message of {}: {error}", current.node);
                    let code = "not_understood".to_owned();
                    self.notice(Event::Error { code, message });
                }
                Input::Ended(error) => self.connection_lost(now, error),
                Input::Heard => {}
            }
        } else if self
            .leaving
            .as_ref()
            .is_some_and(|leaving| leaving.id == connection)
        {
            match input {
                Input::Text(Ok(message), text) if self.still_counts(connection, &message) => {
                    self.handle_message(now, message, text);
                }
                Input::Ended(_) => self.close_leaving(),
                Input::Heard | Input::Text(..) => {}
            }
        }
        self.write_held();
        self.close_if_done();
    }

    /// Handles input from a connection that has not been welcomed yet.
    fn handle_trial(&mut self, now: Instant, trial: Connection, input: Input) {
        let redirects = trial.redirects;
        let retry_after = match &input {
            Input::Ended(Error::Rejected { retry_after, .. }) => *retry_after,
            Input::Text(Ok(message), _) => message.failure().and_then(Failure::retry_after),
            Input::Heard | Input::Text(..) | Input::Ended(_) => None,
        };
        if let Some(retry_after) = retry_after {
            let until = now + jittered(retry_after, self.random.random());
            self.busy.insert(trial.node.authority.clone(), until);
        }
        match input {
            // Wait for the Close frame that follows an error: it repeats the message, and its code tells whether to retry.
            Input::Heard | Input::Text(Ok(ServerMessage::Error { .. }), _) => {
                self.trial = Some(trial);
            }
            Input::Text(Ok(ServerMessage::Welcome(welcome)), _) => {
                self.welcome(now, trial, welcome);
            }
            Input::Text(Ok(ServerMessage::Redirect(redirect)), _) => {
                self.follow(now, &trial.node, redirects, &redirect);
            }
            Input::Text(_, text) => {
                let text: String = text.chars().take(200).collect();
                let error = Error::strange(&trial.node, format!("sent no welcome, but {text}"));
                self.trial_failed(now, redirects, error);
            }
            Input::Ended(error) => self.trial_failed(now, redirects, error),
        }
    }

    /// Makes the trial the current connection. The previous one becomes the leaving connection.
    fn welcome(&mut self, now: Instant, mut trial: Connection, welcome: Welcome) {
        if self.welcomed && welcome.user.as_ref().is_some_and(|user| *user != self.user) {
            let error = Error::OtherUser {
                node: trial.node.clone(),
            };
            // An anonymous client gets a new id on each connection and has no inbox, so it may go on. Any other client must end.
            if !self.user.starts_with(ANONYMOUS_PREFIX) {
                return self.finish(error);
            }
            // Nodes recognise a repeat by its sender and id. Under the new user id a repeat
            // could be delivered twice, so these requests fail instead.
            let is_in_doubt = |request: &Pending| {
                request.written.is_some()
                    && matches!(
                        request.kind,
                        RequestKind::AtLeastOnce | RequestKind::Change | RequestKind::Append { .. }
                    )
            };
            for (_, request) in self.requests.extract_if(|_, request| is_in_doubt(request)) {
                request.settle(Err(SendError::Unknown(error.clone())));
            }
        }
        self.stats.reconnects += u64::from(self.welcomed);
        let resumes = std::mem::replace(&mut self.welcomed, true);
        self.tried = 0;
        self.rejections = 0;
        if let Some(user) = welcome.user {
            self.user = user;
        }
        self.welcomed_at = now;
        if !self.is_flapping {
            self.backoff.reset();
        }
        let heartbeat = welcome
            .heartbeat_ms
            .map_or(HEARTBEAT, Duration::from_millis);
        trial.heartbeat = heartbeat.clamp(Duration::from_millis(1), WAIT_MAX);
        trial.message_bytes_max = welcome.max_message_bytes.unwrap_or(usize::MAX);
        trial.dedupe_window = welcome
            .dedupe_window_ms
            .map_or(Duration::MAX, Duration::from_millis);
        (trial.heard, trial.answer_by) = (now, None);
        if let Some(mut previous) = self.current.replace(trial) {
            // Only one connection can be leaving, so close the one from an earlier move.
            self.close_leaving();
            previous.heard = now;
            self.leaving = Some(previous);
        }
        let (node, recovered) = (welcome.node, welcome.recovered);
        self.notice(Event::Connected { node, recovered });
        if let Some(position) = welcome.position {
            self.inbox.reach(position);
        }
        for room in self.rooms.values_mut() {
            room.join_state = JoinState::Out;
        }
        self.rejoin();
        if self.catches_up() {
            self.catch_up.welcomed(now, resumes);
        }
        self.holes.welcomed();
        self.pace.reset();
        // Send all pending requests again, except those with qos 0 that were already written.
        self.held = self
            .requests
            .iter()
            .filter(|(_, request)| {
                request.written.is_none() || request.kind != RequestKind::AtMostOnce
            })
            .map(|(id, request)| (request.number, id.clone()))
            .collect();
        self.write_held();
        // The previous connection may not have delivered the last ack.
        self.write_ack();
    }

    /// Handles a message from the current connection, or one from the leaving connection that still counts.
    fn handle_message(&mut self, now: Instant, message: ServerMessage, text: String) {
        match message {
            ServerMessage::Entry(entry) => self.live_entry(now, entry),
            ServerMessage::Reply(reply) => self.reply(now, reply),
            ServerMessage::Delivered { id, user } => self.notice(Event::Delivered { id, user }),
            ServerMessage::Joined { room, user } => self.notice(Event::Joined { room, user }),
            ServerMessage::Left { room, user } => self.notice(Event::Left { room, user }),
            ServerMessage::Member {
                room,
                user,
                member: is_member,
                start,
            } => {
                if user == self.user && self.catches_up() {
                    if is_member {
                        let start = start.filter(|_| !self.rooms.contains_key(&room));
                        self.catch_up.added(&room, start);
                    } else {
                        if self.catch_up.is_behind(&room) {
                            self.give_up_catching_up(&room);
                        }
                        self.catch_up.removed(&room);
                    }
                }
                self.notice(Event::Member {
                    room,
                    user,
                    is_member,
                });
            }
            ServerMessage::Read {
                room,
                user,
                position,
            } => self.notice(Event::Read {
                room,
                user,
                position,
            }),
            ServerMessage::RoomData { room, data } => self.notice(Event::RoomData { room, data }),
            ServerMessage::Prefs { room, prefs } => self.notice(Event::Prefs { room, prefs }),
            ServerMessage::Subscribed { room } => {
                if self.catches_up() && !self.rooms.contains_key(&room) {
                    self.catch_up.subscribed(&room);
                }
                self.notice(Event::Other(text));
            }
            ServerMessage::Redirect(redirect) => {
                let at = after(now, Duration::from_millis(redirect.after_ms));
                if let Some(current) = &mut self.current {
                    current.moving = Some((at, redirect));
                }
            }
            ServerMessage::Error { room, failure } => match room {
                // The node has removed the client from the room.
                Some(room) if ["not_allowed", "unreachable"].contains(&&*failure.code) => {
                    if failure.retry {
                        self.schedule_rejoin(now, &room);
                    } else {
                        self.unsubscribed(&room);
                    }
                    let failure = Failure::new(Some(failure), &text.into());
                    self.events.push_back(Event::NotRejoined { room, failure });
                }
                Some(room) => self.events.push_back(Event::RoomGap { room }),
                None => {
                    let Failure { code, message, .. } = failure;
                    self.notice(Event::Error { code, message });
                }
            },
            ServerMessage::Other => self.notice(Event::Other(text)),
            ServerMessage::Welcome(_) | ServerMessage::Pong => {}
        }
    }

    /// Returns whether a message from the leaving connection must be handled. Most are
    /// ignored, because the current connection brings them too.
    fn still_counts(&self, leaving: ConnectionId, message: &ServerMessage) -> bool {
        let join_state = |room: &str| self.rooms.get(room).map(|room| &room.join_state);
        match message {
            // Only transient messages count: stored ones also arrive on the current
            // connection, in order. And the program may have left the room since the move.
            ServerMessage::Entry(Entry::Message(message)) => {
                let is_in = |room| join_state(room).is_some() || self.catch_up.is_member(room);
                message.position.is_none() && message.room().is_none_or(is_in)
            }
            // A success always counts. Any other reply counts only if the request was not repeated on the current connection.
            ServerMessage::Reply(reply) => {
                let request = self.requests.get(&reply.id);
                matches!(&*reply.status, "accepted" | "sent")
                    || request.is_some_and(|request| request.written == Some(leaving))
            }
            // Presence events count until the current connection has joined the room.
            ServerMessage::Joined { room, .. } | ServerMessage::Left { room, .. } => {
                join_state(room).is_some_and(|join_state| *join_state != JoinState::In)
            }
            ServerMessage::Delivered { .. } => true,
            _ => false,
        }
    }

    /// Records a message to a room that must not come back to the program.
    pub fn sent_without_echo(&mut self, room: &str, id: &str) {
        self.without_echo.insert(echo_name(room, id));
    }

    /// Handles a message or a change that the node has pushed, as opposed to one in a page of history.
    fn live_entry(&mut self, now: Instant, entry: Entry) {
        // After `close`, stored messages stay in the inbox.
        if self.close_by.is_some() {
            return;
        }
        let (stream, position) = entry.stream_and_position();
        if room_of(stream).is_none_or(|room| self.admits(room, position)) {
            self.queue(entry);
            self.ack_taken(now);
        } else {
            self.catch_up.hold(entry);
        }
    }

    /// Returns whether a live entry of a room goes to the program now.
    fn admits(&mut self, name: &str, position: Option<&Position>) -> bool {
        if let Some(room) = self.rooms.get(name) {
            // A member gets live entries even before the receipt of its join, and the client may not know that the user
            // is a member. Skip the stored ones: after the join they come again, in order behind those that were missed.
            return position.is_none() || room.join_state == JoinState::In;
        }
        // A backend may have subscribed the client to a room that it never joined. Drop such messages only if a leave is pending.
        if !self.catch_up.is_member(name) && self.leaves_after(0, name) {
            return false;
        }
        position.is_none_or(|at| !self.catches_up() || self.catch_up.admits(name, at))
    }

    /// Queues a message or a change for the program, unless it is a repeat.
    fn queue(&mut self, mut entry: Entry) {
        let is_new = match (&entry, entry.stream_and_position()) {
            (Entry::Message(message), (stream, _)) => {
                let wanted = !self.is_without_echo(message);
                match self.stream_of(stream) {
                    Some(stream) => stream.arrive(message, wanted),
                    None => self.other_streams.arrive(message, wanted),
                }
            }
            (_, (stream, position)) => {
                let known = self.stream_of(stream).zip(position);
                known.is_none_or(|(stream, position)| stream.arrive_change(position))
            }
        };
        if is_new {
            self.surrogates.complete(&mut entry);
            self.events.push_back(entry.into());
        } else {
            self.stats.repeats_dropped += 1;
        }
    }

    /// Returns whether this is one of the program's own messages that it sent without echo.
    fn is_without_echo(&self, message: &Message) -> bool {
        let is_without_echo = |room| self.without_echo.contains(&echo_name(room, &message.id));
        message.from == self.user && message.room().is_some_and(is_without_echo)
    }

    /// Returns the progress in a stream, if the client keeps its position.
    fn stream_of(&mut self, stream: &str) -> Option<&mut Stream> {
        if stream == "inbox" {
            return Some(&mut self.inbox);
        }
        let name = room_of(stream)?;
        let joined = self.rooms.get_mut(name).map(|room| &mut room.stream);
        joined.or_else(|| self.catch_up.stream(name))
    }

    /// Queues a notice, which is an event that belongs to no stream. If the program
    /// takes no events, notices are dropped. Messages never are.
    fn notice(&mut self, event: Event) {
        let ahead = self.options.events_ahead.max(1);
        // A page of history may have filled the queue beyond its limit. There is then still room for a few notices.
        let notices = self
            .events
            .iter()
            .filter(|event| event.stream_and_position().is_none());
        if self.events.len() < ahead.saturating_add(NOTICES_AHEAD)
            || notices.count() < NOTICES_AHEAD
        {
            self.events.push_back(event);
        }
    }

    /// Schedules an ack of what the program has taken from the inbox, if acks are automatic.
    fn ack_taken(&mut self, now: Instant) {
        let is_wanted = std::mem::take(&mut self.inbox.to_ack) && self.options.auto_ack;
        if let (true, Some(position)) = (is_wanted, &self.inbox.taken) {
            self.acks.want(now, position.clone());
        }
    }

    fn write_ack(&mut self) {
        if let Some(Position { epoch, offset }) = self.acks.take() {
            let (stream, epoch) = ("inbox", &*epoch);
            self.write(
                Request::Ack {
                    stream,
                    epoch,
                    offset,
                }
                .encode(),
            );
        }
    }

    /// Writes a request that has no reply, or whose reply is not for the program.
    fn write(&self, text: Vec<u8>) {
        if let Some(current) = &self.current {
            let _ = current.texts.send(text.into());
        }
    }

    /// Writes the requests that wait, in their order, as far as the node's load allows.
    fn write_held(&mut self) {
        while self.current.is_some()
            && self.pace.may_write()
            && let Some((_, id)) = self.held.pop_first()
        {
            self.write_request(&id);
        }
    }

    /// Returns the time that an overloaded node has named, if the client has to wait for it.
    fn wait_after(&self, failure: &Failure) -> Option<Duration> {
        failure
            .retry_after()
            .filter(|_| self.options.wait_out_overload)
    }

    /// Ends the pause after an overload. As on a new connection, rooms are rejoined before the program's requests are written.
    fn resume(&mut self) {
        self.pace.resume();
        self.rejoin();
        self.write_held();
    }

    /// Returns whether a request that was refused for overload may be sent again.
    fn may_repeat(&self, request: &Pending) -> bool {
        // The node may have carried out a later request about the same room, and the repeat would undo that.
        let is_followed_by = |is_opposite: &dyn Fn(&RequestKind) -> bool| {
            self.requests.values().any(|later| {
                later.number > request.number && later.written.is_some() && is_opposite(&later.kind)
            })
        };
        match &request.kind {
            RequestKind::AtMostOnce => false,
            RequestKind::Join { room, .. } => {
                !is_followed_by(&|kind| matches!(kind, RequestKind::Leave(left) if left == room))
            }
            RequestKind::Leave(left) => !is_followed_by(
                &|kind| matches!(kind, RequestKind::Join { room, .. } if room == left),
            ),
            RequestKind::AtLeastOnce
            | RequestKind::Change
            | RequestKind::Append { .. }
            | RequestKind::Other => true,
        }
    }

    /// Keeps a request that was refused for overload, to repeat it in its place among the others.
    fn hold(&mut self, id: String, mut request: Pending, rejection: Failure) {
        request.rejection = Some(Box::new(rejection));
        if !request.repeated {
            request.written = None;
        }
        self.held.insert(request.number, id.clone());
        self.requests.insert(id, request);
    }

    /// Writes a pending request to the current connection, if there is one.
    fn write_request(&mut self, id: &str) {
        let (Some(current), Some(request)) = (&self.current, self.requests.get(id)) else {
            return;
        };
        let text = match &request.kind {
            // The client's position may have changed since the program's call.
            RequestKind::Join { room, rewinds } if !rewinds => {
                encode_join(id, room, self.position_in(room)).into()
            }
            _ => request.text.clone(),
        };
        let (bytes, bytes_max) = (text.len(), current.message_bytes_max);
        // If the request was written before, an earlier node may have accepted it.
        let definite = request.written.is_none();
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
                message: "the change has had no receipt for so long that a repeat could carry it out twice".to_owned(),
                ..Failure::default()
            };
            (SendError::Failed(Box::new(failure.clone())), failure)
        } else if let Some(mut failure) = self.hole_before(id, request) {
            failure.definite = definite;
            (SendError::Failed(Box::new(failure.clone())), failure)
        } else {
            let _ = current.texts.send(text);
            if let Some(request) = self.requests.get_mut(id) {
                request.repeated = request.written.replace(current.id).is_some();
                if !request.repeated {
                    // The time for which it has waited for a connection does not count.
                    request.since = request.since.max(Some(current.heard));
                }
                request.sequence = self.pace.wrote();
                request.rejection = None;
            }
            return;
        };
        if let Some(request) = self.requests.remove(id) {
            if let Some(append) = request.append(id) {
                self.holes.failed(current.heard, append, &failure, false);
            }
            request.settle(Err(error));
        }
    }

    /// Returns the failure for a request, if it is an append that would leave a hole in its text.
    fn hole_before(&self, id: &str, request: &Pending) -> Option<Failure> {
        let is_last = matches!(request.kind, RequestKind::Append { is_last: true, .. });
        // A failed append that is being repeated ahead of this request is no obstacle: the
        // node sees both, and enforces the order itself.
        let is_pending = |id: &str| {
            self.requests
                .get(id)
                .is_some_and(|other| other.number < request.number)
        };
        self.holes
            .rejection(request.append(id)?, is_last, is_pending)
    }

    /// Completes a request of the program. Any other reply may answer a request of the
    /// client itself: a rejoin, or one for catching up.
    fn reply(&mut self, now: Instant, mut reply: Box<Reply>) {
        let Some(request) = self.requests.remove(&reply.id) else {
            if self.catch_up.awaits_list(&reply.id) {
                return self.listed(now, &reply);
            }
            return match self.catch_up.awaits_page(&reply.id) {
                Some(room) => self.paged(now, &room, *reply),
                None => self.rejoined(now, &reply),
            };
        };
        // The leaving connection may bring the receipt of a request that waits for its repeat.
        self.held.remove(&request.number);
        self.pace.answered(request.sequence);
        if reply.error.is_some() || reply.status == "failed" {
            let mut failure = Failure::new(reply.error.take(), &reply.json);
            // An earlier attempt may have been accepted, and its receipt lost.
            failure.definite &= !request.repeated;
            if self.wait_after(&failure).is_some() && self.may_repeat(&request) {
                return self.hold(reply.id, request, failure);
            }
            if let (true, RequestKind::Join { room, .. }) = (failure.retry, &request.kind) {
                self.schedule_rejoin(now, room);
            }
            if let Some(append) = request.append(&reply.id) {
                self.holes.failed(now, append, &failure, true);
            }
            return request.settle(Err(SendError::Failed(Box::new(failure))));
        }
        if let Some(append) = request.append(&reply.id) {
            self.holes.accepted(now, append, reply.duplicate);
        }
        if let (Some(joined), RequestKind::Join { room, rewinds }) = (&reply.joined, &request.kind)
            && !self.leaves_after(request.number, room)
        {
            match joined.recovered {
                // A join without a position starts at the end of the room, so the entries that were still to be fetched are lost.
                None if self.catch_up.is_behind(room) => self.give_up_catching_up(room),
                // The client chose the position, so the program does not expect to check `recovered`. Report the gap as an event.
                Some(false) if !rewinds => {
                    self.events.push_back(Event::RoomGap { room: room.clone() });
                }
                None | Some(_) => {}
            }
            self.joined(room, joined.beginning(), *rewinds);
        }
        request.settle(Ok(reply));
    }

    /// Fails the requests that only `connection` could answer. With `None`, fails all requests.
    fn fail(&mut self, error: &Error, connection: Option<ConnectionId>) {
        let is_lost = |request: &Pending| connection.is_none_or(|id| request.depends_on(id));
        for (_, mut request) in self.requests.extract_if(|_, request| is_lost(request)) {
            let failed = match (request.rejection.take(), request.written) {
                (Some(rejection), _) => SendError::Failed(rejection),
                (None, Some(_)) => SendError::Unknown(error.clone()),
                (None, None) => SendError::NotSent(error.clone()),
            };
            request.settle(Err(failed));
        }
    }

    /// Time at which the current connection needs a ping, or is dead.
    fn heartbeat_at(&self) -> Option<Instant> {
        let current = self.current.as_ref()?;
        Some(match current.answer_by {
            // While reading is paused, the node's pings stay unread. Any frame counts as an
            // answer, so ping often enough for the node to keep the connection.
            _ if !self.has_room_for_events() => {
                current.heard + current.heartbeat.min(PING_TIMEOUT / 2)
            }
            Some(answer_by) => answer_by,
            None => current.heard + current.heartbeat.mul_f64(1.5),
        })
    }

    /// Sends a ping, or gives up on the connection if the previous ping has no answer.
    fn on_heartbeat(&mut self, now: Instant) {
        let has_room_for_events = self.has_room_for_events();
        let Some(current) = &mut self.current else {
            return;
        };
        if has_room_for_events && current.answer_by.is_some() {
            let error = Error::broken(&current.node, "it did not answer a ping");
            // Try the other nodes first: an attempt at the silent one would wait for the whole connect timeout.
            if self.nodes[0].authority == current.node.authority {
                self.nodes.rotate_left(1);
            }
            return self.connection_lost(now, error);
        }
        // Expect no answer while reading is paused: the client would not see it.
        current.heard = now;
        current.answer_by = has_room_for_events.then_some(now + PING_TIMEOUT);
        self.write(Request::Ping.encode());
    }

    /// Starts a trial at the next of the program's nodes that has not asked the client to wait.
    fn try_next(&mut self, now: Instant) {
        self.busy.retain(|_, until| *until > now);
        let is_free = |node: &Target| !self.busy.contains_key(&node.authority);
        let Some(skipped) = self.nodes.iter().position(is_free) else {
            self.retry_at = self.busy.values().min().copied();
            return;
        };
        self.nodes.rotate_left(skipped);
        self.tried += skipped + 1;
        let user = self.options.user.as_deref().map(encoded);
        let user = user.map_or(String::new(), |user| format!("user={user}&"));
        let follows = self.options.follow_redirects;
        let mode = if follows { "http" } else { "never" };
        let path = format!("/ws?{user}redirect={mode}");
        self.connect(now, self.nodes[0].clone(), path, 0);
    }

    /// Asks the driver for a connection, and makes it the trial.
    fn connect(&mut self, now: Instant, node: Target, mut path: String, redirects: u8) {
        // Add the position to resume from, unless the URL is from a redirect before the welcome, which already has it.
        if let Some(Position { epoch, offset }) = &self.inbox.arrived
            && !path.contains("epoch=")
        {
            let separator = if path.contains('?') { '&' } else { '?' };
            let epoch = encoded(epoch);
            path = format!("{path}{separator}epoch={epoch}&offset={offset}");
        }
        self.last_number += 1;
        let id = ConnectionId(self.last_number);
        let (sender, texts) = unbounded_channel();
        let (held, dropped) = oneshot::channel();
        self.attempt = Some(Attempt {
            id,
            node: node.clone(),
            path,
            given: redirects == 0,
            texts,
            dropped,
        });
        self.retry_at = None;
        self.trial = Some(Connection {
            id,
            node,
            texts: sender,
            _held: held,
            redirects,
            heartbeat: HEARTBEAT,
            heard: now,
            answer_by: Some(after(now, self.options.connect_timeout)),
            message_bytes_max: usize::MAX,
            dedupe_window: Duration::MAX,
            moving: None,
        });
    }

    /// Follows the redirect that the current connection has received, if there is one.
    fn start_move(&mut self, now: Instant) {
        if let Some(current) = &mut self.current
            && let Some((_, redirect)) = current.moving.take()
            // A trial that is under way makes the move unnecessary: its node redirects the client if it has to.
            && self.trial.is_none()
        {
            let from = current.node.clone();
            self.tried = 0;
            self.follow(now, &from, 0, &redirect);
            self.stats.moves += u64::from(self.trial.is_some());
        }
    }

    /// Follows a redirect. `redirects` is the number of redirects in a row that came before this one.
    fn follow(&mut self, now: Instant, from: &Target, redirects: u8, redirect: &Redirect) {
        let may_be = |node: &Target| !self.options.loopback_only || node.is_loopback();
        let resolved = from.resolve(&redirect.url);
        let error = if redirects == REDIRECTS_MAX {
            Error::strange(from, format!("redirected more than {redirects} times"))
        } else if let Some((node, path)) = resolved.filter(|(node, _)| may_be(node)) {
            if let Some(until) = self.busy.get(&node.authority).filter(|until| **until > now) {
                // The target has asked the client to wait. The ticket in the URL may expire
                // meanwhile, so start again from one of the program's nodes.
                self.retry_at = Some(*until);
                return;
            }
            self.stats.redirects += 1;
            let (to, reason) = (node.to_string(), redirect.reason.clone());
            self.notice(Event::Redirected { to, reason });
            return self.connect(now, node, path, redirects + 1);
        } else {
            // The query may contain a ticket.
            let url = redirect.url.split('?').next().unwrap_or_default();
            Error::BadRedirect { url: url.into() }
        };
        self.trial_failed(now, redirects, error);
    }

    fn time_out(&mut self, now: Instant) {
        if let Some(trial) = self.trial.take() {
            let (node, after) = (trial.node, self.options.connect_timeout);
            self.trial_failed(now, trial.redirects, Error::Timeout { node, after });
        }
    }

    /// Schedules the next attempt after a failed one, or ends the client if there is no hope.
    fn trial_failed(&mut self, now: Instant, redirects: u8, error: Error) {
        // A failure after a redirect says nothing about the program's nodes: the ticket
        // may be used up, or the redirect was out of date.
        let is_given = redirects == 0;
        let is_rejected = is_given && error.is_final();
        self.rejections = if is_rejected { self.rejections + 1 } else { 0 };
        let is_busy = is_given
            && matches!(&error, Error::Rejected { status, .. } if (502..=504).contains(status))
            && now.saturating_duration_since(self.started) < GATEWAY_PATIENCE;
        let nodes = self.nodes.len();
        let gives_up = !self.welcomed && !self.options.keep_trying && !is_busy;
        let hopeless = self.rejections >= nodes || gives_up && self.tried >= nodes;
        // After a failed move the client keeps its current connection, so it never ends here.
        if self.current.is_none() && hopeless {
            return self.finish(error);
        }
        self.nodes.rotate_left(1);
        let has_more = self.tried < nodes;
        self.retry_at = Some(if has_more { now } else { self.next_round(now) });
    }

    /// Starts a new round over all nodes, and returns the time of its first attempt.
    fn next_round(&mut self, now: Instant) -> Instant {
        self.tried = 0;
        now + self.backoff.next(self.random.random())
    }

    /// Handles the end of the current connection.
    fn connection_lost(&mut self, now: Instant, error: Error) {
        // "Replaced" is final, unless a trial is under way: the newer session may then be our own.
        let is_replaced = matches!(error, Error::Closed { code: REPLACED, .. });
        if error.is_final() && !(is_replaced && self.trial.is_some()) {
            return self.finish(error);
        }
        let is_stable = now.saturating_duration_since(self.welcomed_at) >= STABLE;
        if is_stable {
            self.backoff.reset();
        }
        // The codes from 1012 on come from nodes that restart, or that name their reason.
        self.is_flapping = !is_stable && matches!(error, Error::Closed { code: ..1012, .. });
        // If a redirect is waiting for its time, follow it now.
        self.start_move(now);
        if let Some(current) = self.current.take() {
            self.fail(&error, Some(current.id));
        }
        if self.trial.is_none() && self.retry_at.is_none() {
            self.retry_at = Some(self.next_round(now));
        }
        let retry_at = self.retry_at.unwrap_or(now);
        let retry_in = retry_at.saturating_duration_since(now);
        self.notice(Event::Disconnected { error, retry_in });
    }

    /// Returns the time at which to close the leaving connection. It stays longer while a receipt can come
    /// only there, or while rooms are being rejoined, because their qos 0 messages still arrive there.
    fn leaving_until(&self) -> Option<Instant> {
        let leaving = self.leaving.as_ref()?;
        let mut requests = self.requests.values();
        let is_needed = requests.any(|request| request.depends_on(leaving.id))
            || self
                .rooms
                .values()
                .any(|room| matches!(room.join_state, JoinState::Asked(_)));
        let linger = if is_needed { LINGER_MAX } else { LINGER_MIN };
        Some(leaving.heard + linger)
    }

    /// Closes the leaving connection.
    fn close_leaving(&mut self) {
        if let Some(leaving) = self.leaving.take() {
            let error = Error::broken(&leaving.node, "the client moved to another node");
            self.fail(&error, Some(leaving.id));
        }
    }

    fn close_if_done(&mut self) {
        if self.close_by.is_some() && self.end.is_none() && self.requests.is_empty() {
            self.finish(Error::ByProgram);
        }
    }

    /// Ends the client for good: closes all connections, and fails all pending requests.
    fn finish(&mut self, error: Error) {
        if self.acks.due.is_some() {
            self.write_ack();
        }
        (self.trial, self.current, self.leaving) = (None, None, None);
        self.fail(&error, None);
        if error != Error::ByProgram {
            self.events.push_back(Event::Ended(error.clone()));
        }
        self.end = Some(error);
    }
}

// Rooms. A subscription ends with its connection, so each new connection rejoins all rooms, each from its last position.
impl Machine {
    /// Joins a room. Without `since`, a room that the program already gets continues at its position.
    pub fn join(
        &mut self,
        id: &str,
        room: &str,
        since: Option<&Position>,
        caller: Caller,
    ) -> Result<(), SendError> {
        let text = encode_join(id, room, since);
        let (room, rewinds) = (room.to_owned(), since.is_some());
        self.enqueue(None, id, text, RequestKind::Join { room, rewinds }, caller)
    }

    /// Returns the position from which a join has to continue a room that the program already gets.
    fn position_in(&self, room: &str) -> Option<&Position> {
        let joined = self.rooms.get(room);
        let arrived = joined.and_then(|room| room.stream.arrived.as_ref());
        arrived.or_else(|| self.catch_up.position(room))
    }

    /// Leaves a room. The program gets none of its messages from here on, unless the user is a member.
    pub fn leave(&mut self, id: &str, room: &str, caller: Caller) -> Result<(), SendError> {
        let text = Request::Leave { id, room }.encode();
        self.enqueue(None, id, text, RequestKind::Leave(room.to_owned()), caller)?;
        if self.catch_up.is_member(room) {
            self.unsubscribed(room);
        } else {
            self.forget(room);
        }
        Ok(())
    }

    /// Returns the position of the last message of a room that the program has taken.
    pub fn room_position(&self, room: &str) -> Option<&Position> {
        self.rooms.get(room)?.stream.taken.as_ref()
    }

    /// Returns true if a request after `number` leaves this room.
    fn leaves_after(&self, number: u64, left: &str) -> bool {
        let mut later = self
            .requests
            .values()
            .filter(|request| request.number > number);
        later.any(|request| matches!(&request.kind, RequestKind::Leave(room) if room == left))
    }

    /// Removes a room with its queued messages and changes.
    fn forget(&mut self, left: &str) {
        if self.rooms.remove(left).is_some() || self.catch_up.take(left).is_some() {
            self.events.retain(|event| {
                event
                    .stream_and_position()
                    .is_none_or(|(stream, _)| room_of(stream) != Some(left))
            });
        }
    }

    /// Ends the subscription to a room. If the user is a member, [`CatchUp`] continues the room from the same position.
    fn unsubscribed(&mut self, name: &str) {
        let joined = self.rooms.remove(name);
        if !self.catch_up.is_member(name) {
            if self.catch_up.is_behind(name) {
                self.give_up_catching_up(name);
            }
            self.catch_up.take(name);
        } else if let Some(room) = joined {
            self.catch_up.resume(name, room.stream);
        }
    }

    /// Records a join. A room that was joined before keeps its position, unless the join `rewinds`.
    fn joined(&mut self, name: &str, position: Option<Position>, rewinds: bool) {
        if rewinds {
            self.forget(name);
        }
        // This is a rejoin without a position, because the room was unavailable at the first join. Messages in between are lost.
        let was_out = self
            .rooms
            .get(name)
            .is_some_and(|room| room.join_state != JoinState::In);
        if was_out && self.position_in(name).is_none() {
            let room = name.to_owned();
            self.events.push_back(Event::RoomGap { room });
        }
        let room = self.rooms.entry(name.to_owned()).or_insert_with(|| {
            let mut stream = self.catch_up.take(name).unwrap_or_default();
            stream.remember(self.options.seen_max);
            Room {
                stream,
                join_state: JoinState::In,
            }
        });
        room.join_state = JoinState::In;
        if let Some(position) = position {
            room.stream.reach(position);
        }
    }

    /// Schedules a rejoin after a temporary refusal. The node may have removed the client from a room that it had joined before.
    fn schedule_rejoin(&mut self, now: Instant, room: &str) {
        if let Some(room) = self.rooms.get_mut(room) {
            room.join_state = JoinState::Out;
            let wait = RETRY_MAX.mul_f64(self.random.random());
            self.rejoin_at.get_or_insert(now + wait);
        }
    }

    /// Rejoins all rooms that the current connection is not in, with as many rooms in each request as the node accepts.
    fn rejoin(&mut self) {
        self.rejoin_at = None;
        let Some(current) = self.current.as_ref().filter(|_| self.close_by.is_none()) else {
            return;
        };
        let bytes_max = current.message_bytes_max;
        loop {
            let id = id_from(self.random.random());
            let (mut list, mut bytes) = (Vec::new(), LIST_BYTES);
            let rooms = self.rooms.iter_mut();
            for (name, room) in rooms.filter(|(_, room)| room.join_state == JoinState::Out) {
                let item = RoomToJoin {
                    room: name,
                    since: room.stream.arrived.as_ref(),
                };
                bytes += item.size();
                // The first room is always taken, so that each round of the loop makes progress.
                if bytes > bytes_max && !list.is_empty() {
                    break;
                }
                list.push(item);
                room.join_state = JoinState::Asked(id.clone());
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

    /// Handles the reply to [`Self::rejoin`].
    fn rejoined(&mut self, now: Instant, reply: &Reply) {
        let outcomes: HashMap<_, _> = reply
            .rooms
            .iter()
            .map(|outcome| (&*outcome.room, outcome))
            .collect();
        let asked = JoinState::Asked(reply.id.clone());
        let rooms = self
            .rooms
            .iter()
            .filter(|(_, room)| room.join_state == asked);
        for room in rooms.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            // If the whole request was refused, the reply lists no rooms, and its error applies to each.
            let outcome = outcomes.get(&*room).copied().unwrap_or(reply);
            if let Some(joined) = &outcome.joined {
                self.joined(&room, joined.beginning(), false);
                if joined.recovered == Some(false) {
                    self.events.push_back(Event::RoomGap { room });
                }
                continue;
            }
            let failure = Failure::new(outcome.error.clone(), &reply.json);
            if failure.retry {
                self.schedule_rejoin(now, &room);
            } else {
                self.unsubscribed(&room);
            }
            // Overload is not reported to the program: the client only has to wait and try again.
            if !failure.retry || self.wait_after(&failure).is_none() {
                self.events.push_back(Event::NotRejoined { room, failure });
            }
        }
    }
}

// Conversations. A member gets the entries of its rooms without a join. After a reconnect it fetches those that it has missed.
impl Machine {
    /// Returns whether the client catches up on conversations. Anonymous users cannot be members, so they never do.
    fn catches_up(&self) -> bool {
        self.options.catch_up && !self.user.starts_with(ANONYMOUS_PREFIX)
    }

    /// Writes the catch-up requests that are due. Without a connection they are lost,
    /// which is harmless: the next welcome starts over.
    fn ask_to_catch_up(&mut self, now: Instant) {
        let texts = self.catch_up.requests(now, &mut self.random);
        if self.close_by.is_none() {
            for text in texts {
                self.write(text);
            }
        }
    }

    /// Stops catching up on a room: reports the gap to the program, and queues the live entries that were held back.
    fn give_up_catching_up(&mut self, room: &str) {
        let gap = Event::RoomGap {
            room: room.to_owned(),
        };
        self.events.push_back(gap);
        for entry in self.catch_up.release(room) {
            let positions = self
                .catch_up
                .position(room)
                .zip(entry.stream_and_position().1);
            if !positions.is_some_and(|(arrived, at)| arrived.covers(at)) {
                self.queue(entry);
            }
        }
    }

    /// Handles the reply to the client's own request for the user's rooms.
    fn listed(&mut self, now: Instant, reply: &Reply) {
        if reply.error.as_ref().is_some_and(|error| error.retry) {
            return self.catch_up.repeat(now, None, &mut self.random);
        }
        let is_joined = |room: &str| self.rooms.contains_key(room);
        self.catch_up
            .listed(now, reply.page(), is_joined, &mut self.random);
    }

    /// Handles the reply to the client's own request for the history of a room.
    fn paged(&mut self, now: Instant, room: &str, reply: Reply) {
        if self.close_by.is_some() {
            return;
        }
        if reply.error.is_some_and(|error| error.retry) {
            return self.catch_up.repeat(now, Some(room), &mut self.random);
        }
        let (Some(entries), Some(end)) = (reply.messages, reply.joined) else {
            return self.give_up_catching_up(room);
        };
        if end.recovered == Some(false) {
            let room = room.to_owned();
            self.events.push_back(Event::RoomGap { room });
        }
        for entry in entries {
            self.queue(entry);
        }
        self.catch_up.paged(room, end.position, reply.more);
    }
}

fn encode_join(id: &str, room: &str, since: Option<&Position>) -> Vec<u8> {
    let room = RoomToJoin { room, since };
    Request::Join { id, room }.encode()
}
