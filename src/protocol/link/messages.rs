//! The requests and replies that nodes exchange over a link. [`crate::wire`] converts them to and
//! from protobuf.

use std::time::Duration;

use ringpost_base::error::Outcome;
use ringpost_base::id::{Generation, NodeId, RoomName, SessionId, StreamKey, UserId};
use ringpost_base::rpc::{Call, Payload, Rpc};
use ringpost_base::util::trace::TraceContext;
use ringpost_chat::ReplicaMessage;
use ringpost_chat::{
    Cursor, Message, MessageKey, Offset, Part, Position, Resume, SavedStream, SendCondition,
    SenderTombstone, Skipped,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::{Member, View};

use super::listeners::MemberDelta;
use crate::client::presence::{ClientChanges, Profile};
use crate::client::{RequestId, Shared, TransientMessages};

/// Maximum number of steps between nodes for one envelope. Two are enough while all views agree.
pub const HOPS_MAX: u8 = 4;
/// A change must not begin so long after it was last known to be wanted, because its caller may
/// have given up. It is the shortest standstill, and the time for which a change is valid on its
/// way to the owner. Callers time out after seconds, and a busy machine delays a timer for much
/// less.
pub const DELAY_MAX: Duration = Duration::from_secs(2);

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

/// Transient messages, or a notice, on their way to a stream's sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    pub to: StreamKey,
    pub payload: Contents,
    /// The sender's session, if it does not want its own message.
    pub except: Option<SessionId>,
    /// Number of steps between nodes so far, at most [`HOPS_MAX`].
    pub hops: u8,
    /// True if the owner has sent this to a node where the user is a guest, which does not forward
    /// it.
    pub to_guests: bool,
    /// True if the receiving node may not know yet that a member was removed. Then no membership
    /// brings these messages.
    pub skips_members: bool,
    /// What the right to send the messages depends on.
    pub condition: SendCondition,
    pub trace: Option<Box<Traced>>,
}

/// What an [`Envelope`] carries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Contents {
    /// At least one message. Their recipient is that of the envelope.
    Messages(Shared<TransientMessages>),
    /// The notice that `user` has acknowledged the message `id` of the envelope's recipient.
    Delivered { id: RequestId, user: UserId },
    /// The notice that sessions of the envelope's recipient, a user, have begun or ended.
    Clients(Shared<ClientChanges>),
}

impl Envelope {
    /// Creates an envelope at the start of its way, for all sessions of a stream.
    pub fn new(to: StreamKey, payload: Contents) -> Self {
        Self {
            to,
            payload,
            except: None,
            hops: 0,
            to_guests: false,
            skips_members: false,
            condition: SendCondition::Always,
            trace: None,
        }
    }

    /// Returns the number of messages. A notice has 0.
    pub fn messages(&self) -> u64 {
        match &self.payload {
            Contents::Messages(messages) => messages.count(),
            Contents::Delivered { .. } | Contents::Clients(_) => 0,
        }
    }

    /// Returns the size of the messages' bodies, in bytes. A notice has 0.
    pub fn body_bytes(&self) -> usize {
        match &self.payload {
            Contents::Messages(messages) => messages.body_bytes(),
            Contents::Delivered { .. } | Contents::Clients(_) => 0,
        }
    }

    /// Returns what the payload counts against the bounds of queues, in bytes.
    pub fn size(&self) -> usize {
        match &self.payload {
            Contents::Messages(messages) => messages.size(),
            Contents::Delivered { id, user } => id.len() + user.as_str().len(),
            Contents::Clients(changes) => changes.size(),
        }
    }
}

/// A message that belongs to a trace, for the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Traced {
    pub context: TraceContext,
    /// The sender's id for the message, 1 to 64 bytes.
    pub id: Box<str>,
}

/// Messages of one sender for a stream, on their way to the owner. The owner accepts them only in
/// this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    pub to: StreamKey,
    /// At least one message.
    pub messages: Vec<Message>,
    /// The sender's message before these, if it had no outcome yet.
    pub previous: Option<MessageKey>,
    /// If the first message is an append: the parts of its text that have failed before it. The
    /// owner must have them all.
    pub failed: Vec<MessageKey>,
    /// What the right to send each of the messages depends on.
    pub condition: SendCondition,
    /// Trace of the first message.
    pub trace: Option<Box<TraceContext>>,
}

/// A reader that registers at the owner of its stream: a session for an inbox, or a node for its
/// listeners of a room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    pub key: StreamKey,
    pub session: SessionId,
    /// Grows with each registration of the reader. Deliveries name it.
    pub nonce: u64,
    /// Start of the session in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Place after which the reader continues. `None` if it only wants transient messages.
    pub resume: Option<Resume>,
    /// True if no owner has confirmed the reader yet, with a position if it wants one. The limit of
    /// sessions applies to it.
    pub new: bool,
    /// True once any owner has taken the reader. One that is still `new` was taken while its stream
    /// was unavailable, and its user is online.
    pub is_admitted: bool,
    /// Time in milliseconds for which the limit of sessions ignores the session, because it was
    /// told to move. 0 if it counts.
    pub leaving_ms: u64,
}

/// Committed messages on their way from the owner to a registered reader.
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
    /// `None` unless the stream is a room that has members, or has just had some.
    pub members: Option<Box<MemberDelta>>,
}

/// How much a report about a node's sessions in a room has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportScope {
    /// Some sessions. The others are as reported before.
    Changes,
    /// All sessions that are in the room.
    Full,
    /// None, because the receiver is no longer a holder of the room.
    Released,
}

/// A node's report about one of its sessions in a room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberReport {
    pub user: UserId,
    /// The presence state of the user, over all of its sessions on the node.
    pub state: PresenceState,
    pub client: ClientReport,
}

impl MemberReport {
    fn info_bytes(&self) -> usize {
        let profile = self.client.profile.as_ref();
        profile.map_or(0, |profile| profile.info_bytes())
    }
}

/// The part of a [`MemberReport`] that is about the session alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientReport {
    pub session: SessionId,
    pub state: PresenceState,
    /// `None` if it is as in an earlier report.
    pub profile: Option<Profile>,
    /// The profile lacks its infos, which a later report has.
    pub infos_follow: bool,
}

/// Where a user or a session stands in a room. `Joined` becomes `Present` once an owner has taken
/// the report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PresenceState {
    #[default]
    Joined,
    Present,
    /// The connection has ended; the user may come back.
    Disconnected,
    Left,
}

/// What one node asks of another over a link.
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
    /// Reports sessions of the sender in a room whose members the receiver keeps.
    Members {
        room: RoomName,
        extent: ReportScope,
        members: Vec<MemberReport>,
    },
    /// Reports changes in a room to a node with followers of it. Gets no reply.
    Clients(Shared<ClientChanges>),
    /// Reports a changed presence to a node that watches it or has members of the room. Gets no
    /// reply.
    Presence {
        key: StreamKey,
        /// Number of users in the room. For a user 1 if online, else 0.
        count: u64,
        /// The user who has joined the room (`true`) or left it, if known. The receiver also tells
        /// its members.
        who: Option<(UserId, bool)>,
    },
    /// Delivers a message to all sessions of the receiver. Gets no reply.
    Broadcast(Shared<TransientMessages>),
    /// Adds marks to the receiver's index; see [`ringpost_chat::SenderTombstones`]. Gets no reply.
    SenderTombstones(Vec<SenderTombstone>),
    /// Asks the owner of a partition for the next part of a backup.
    Save(Cursor),
    /// Asks the owner of a partition to restore parts of its streams.
    Restore(PartitionId, Vec<SavedStream>),
    /// A typed RPC. Every request that is not on a hot or bulk path is one.
    Call(Call),
}

impl Request {
    pub fn call<R: Rpc>(request: R) -> Self {
        Self::Call(Call::new(request))
    }

    /// Returns whether this is a call to `R`, without decoding it.
    pub fn is<R: Rpc>(&self) -> bool {
        matches!(self, Self::Call(call) if call.name == R::NAME)
    }

    /// Returns whether the receiver reports the request's CPU time. The sender charges that time
    /// only if it made the request on a user's behalf.
    pub fn is_metered(&self) -> bool {
        matches!(self, Self::Append(_) | Self::Call(_))
    }

    /// Returns true for a client's message on its way to the owner. Only these requests count in
    /// the window.
    pub fn is_message(&self) -> bool {
        match self {
            Self::Envelope(envelope) => !envelope.to_guests,
            Self::Append(_) => true,
            _ => false,
        }
    }

    /// Returns the number of messages that the request forwards for their senders, and the size of
    /// their bodies in bytes.
    pub fn forwarded(&self) -> Option<(u64, usize)> {
        match self {
            Self::Envelope(envelope) => Some((envelope.messages(), envelope.body_bytes())),
            Self::Broadcast(messages) => Some((messages.count(), messages.body_bytes())),
            Self::Append(append) => {
                let body_bytes = append.messages.iter().map(Message::body_len).sum();
                Some((append.messages.len() as u64, body_bytes))
            }
            _ => None,
        }
    }

    /// Returns the partition that a request is about, unless it is about several or about the
    /// receiver itself.
    pub fn partition(&self, view: &View) -> Option<PartitionId> {
        let name = match self {
            Self::Replica(partition, _) | Self::Restore(partition, _) => return Some(*partition),
            Self::Save(cursor) => return Some(cursor.partition),
            Self::Envelope(envelope) => envelope.to.as_str(),
            Self::Append(append) => append.to.as_str(),
            Self::Register(registration) => registration.key.as_str(),
            Self::Deliver(delivery) => delivery.key.as_str(),
            Self::Clients(changes) => changes.stream.as_str(),
            Self::Unregister(key, _) | Self::Presence { key, .. } => key.as_str(),
            Self::Ack(user, _) => user.as_str(),
            Self::Members { room, .. } => room.as_str(),
            Self::Call(call) => call.stream.as_ref()?.as_str(),
            Self::Broadcast(_) | Self::SenderTombstones(_) => return None,
        };
        Some(view.partition(name))
    }

    /// Estimates the bytes that the request takes in a queue and in a batch. This is only cheap for
    /// a call whose payload is already [encoded](Payload::encode).
    pub fn size(&self) -> usize {
        const FIXED: usize = 64;
        const NAME: usize = 32;
        let size = |message: &Message| FIXED + message.size();
        let content = match self {
            Self::Envelope(envelope) => envelope.size(),
            Self::Broadcast(messages) => messages.size(),
            Self::Append(append) => {
                append.messages.iter().map(size).sum::<usize>() + NAME * append.failed.len()
            }
            Self::Call(call) => call.request.to_bytes().len(),
            Self::Restore(_, streams) => streams.iter().map(SavedStream::size).sum(),
            Self::Replica(_, message) => message.size(),
            Self::Deliver(delivery) => {
                let messages: usize = delivery
                    .messages
                    .iter()
                    .map(|(_, message)| size(message))
                    .sum();
                messages + delivery.members.as_deref().map_or(0, MemberDelta::size)
            }

            Self::SenderTombstones(marks) => FIXED * marks.len(),
            Self::Members { members, .. } => members
                .iter()
                .map(|member| NAME + member.info_bytes())
                .sum(),
            Self::Clients(changes) => changes.size(),

            _ => 0,
        };
        FIXED + content
    }
}

/// What a reply carries besides its outcome.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum ReplyBody {
    #[default]
    None,
    /// Answers [`Request::Append`], with the number of copies of the accepted messages and the
    /// outcome of each message.
    Appended {
        copies: u8,
        outcomes: Vec<Outcome>,
        /// For messages of backends, one for each outcome. Else none.
        positions: Vec<Position>,
    },
    Registered {
        position: Position,
        /// See [`ringpost_chat::Resumed::recovered`].
        recovered: Option<bool>,
        /// For an inbox: the user's index has rooms. For a room: members may have changed unseen by
        /// the reader.
        checks_members: bool,
    },
    /// The [`Rpc::Reply`] to a [`Request::Call`].
    Call(Payload),
    /// Answers [`Request::Save`].
    Saved(Box<Part>),
    /// Answers [`Request::Restore`].
    Restored(Skipped),
}

impl ReplyBody {
    /// Wraps the reply to a call to `R`.
    pub fn of<R: Rpc>(reply: R::Reply) -> Self {
        Self::Call(Payload::new(reply))
    }

    /// Recovers the reply to a call to `R`. Returns `None` if it is missing or invalid.
    pub fn decode<R: Rpc>(self) -> Option<R::Reply> {
        match self {
            Self::Call(payload) => payload.into_value().ok(),
            // A reply of `()` may be omitted.
            Self::None => Payload::new(()).into_value().ok(),
            _ => None,
        }
    }
}

/// The reply to a request that has a number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The request's number within its stream.
    pub seq: u64,
    pub outcome: Outcome,
    pub body: ReplyBody,
    /// The CPU time that the request took at the peer, in microseconds. Zero unless the request
    /// [is metered](Request::is_metered).
    pub cpu_us: u32,
}

impl Reply {
    /// Creates a reply that reports no CPU time.
    pub fn new(seq: u64, outcome: Outcome, body: ReplyBody) -> Self {
        Self {
            seq,
            outcome,
            body,
            cpu_us: 0,
        }
    }
}
