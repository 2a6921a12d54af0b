//! The requests and replies that nodes exchange over a link. [`crate::wire`] converts them to and
//! from protobuf.

use std::time::Duration;

use ringpost_chat::{
    Cursor, Message, MessageKey, Offset, Part, Position, ReplicaMessage, RestorePart, Resume,
    SavedStream, SendCondition, SenderTombstone, Skipped,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::View;
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_common::rpc::{Call, Payload, Rpc};
use ringpost_common::util::trace::TraceContext;

use super::listeners::MemberDelta;
use crate::client::presence::{ClientChanges, Profile};
use crate::client::{RequestId, Shared, TransientMessages};

/// Maximum number of node-to-node hops for an envelope. Two are enough while all views agree.
pub const HOPS_MAX: u8 = 4;
/// A write must not start this long after it was last known to be wanted, because its caller may
/// have given up. This is both the shortest stall that counts as a process pause, and how long a
/// write stays valid in transit to the owner. Callers time out after several seconds, while a busy
/// machine delays a timer by far less.
pub const DELAY_MAX: Duration = Duration::from_secs(2);

/// Transient messages or a notice, addressed to a stream's sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    pub to: StreamKey,
    pub payload: Contents,
    /// The sender's session, if it opted out of receiving its own message.
    pub except: Option<SessionId>,
    /// The number of node-to-node hops so far, at most [`HOPS_MAX`].
    pub hops: u8,
    /// Whether the owner sent this to a node where the user has a guest session. That node does not
    /// forward it.
    pub to_guests: bool,
    /// Whether the receiver may not know yet that a member was removed. If so, it must not deliver
    /// these messages on the basis of membership.
    pub skips_members: bool,
    /// The condition on which the permission to send depends.
    pub condition: SendCondition,
    pub trace: Option<Box<Traced>>,
}

/// The payload of an [`Envelope`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Contents {
    /// At least one message, addressed to the envelope's recipient.
    Messages(Shared<TransientMessages>),
    /// A notice that `user` has acknowledged message `id`, which the envelope's recipient sent.
    Delivered { id: RequestId, user: UserId },
    /// A notice that sessions of the envelope's recipient, a user, have started or ended.
    Clients(Shared<ClientChanges>),
}

impl Envelope {
    /// Creates an envelope for all of a stream's sessions, with a hop count of 0.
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

    /// Returns the number of messages, or 0 for a notice.
    pub fn messages(&self) -> u64 {
        match &self.payload {
            Contents::Messages(messages) => messages.count(),
            Contents::Delivered { .. } | Contents::Clients(_) => 0,
        }
    }

    /// Returns the total size of the message bodies in bytes, or 0 for a notice.
    pub fn body_bytes(&self) -> usize {
        match &self.payload {
            Contents::Messages(messages) => messages.body_bytes(),
            Contents::Delivered { .. } | Contents::Clients(_) => 0,
        }
    }

    /// Returns the number of bytes that the payload counts toward queue limits.
    pub fn size(&self) -> usize {
        match &self.payload {
            Contents::Messages(messages) => messages.size(),
            Contents::Delivered { id, user } => id.len() + user.as_str().len(),
            Contents::Clients(changes) => changes.size(),
        }
    }
}

/// The trace context of a message, for logging.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Traced {
    pub context: TraceContext,
    /// The message ID chosen by the sender, 1 to 64 bytes.
    pub id: Box<str>,
}

/// Asks a stream's owner to store one sender's messages, strictly in the given order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    pub to: StreamKey,
    /// At least one message.
    pub messages: Vec<Message>,
    /// The sender's preceding message, if it has no outcome yet.
    pub previous: Option<MessageKey>,
    /// If the first message appends to an open message: the earlier appends that failed. The owner
    /// must have all of them.
    pub failed: Vec<MessageKey>,
    /// The condition on which the permission to send depends. It applies to every message.
    pub condition: SendCondition,
    /// The trace context of the first message.
    pub trace: Option<Box<TraceContext>>,
}

/// Registers a reader with a stream's owner. An inbox's reader is a session. A room's reader is a
/// node, on behalf of its listeners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    pub key: StreamKey,
    pub session: SessionId,
    /// Increases with each of the reader's registrations. Deliveries echo it.
    pub nonce: u64,
    /// When the session started, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Where the reader resumes. `None` if it wants only transient messages.
    pub resume: Option<Resume>,
    /// True until an owner has confirmed the reader, with a position if it wants one. The session
    /// limit applies to new readers.
    pub new: bool,
    /// Whether any owner has admitted the reader. If it is still `new`, it was admitted while its
    /// stream was unavailable, and its user is online.
    pub is_admitted: bool,
    /// How long the session limit ignores this session because it has been redirected, or 0.
    pub leaving_ms: u64,
}

/// Carries committed messages from the owner to a registered reader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    pub key: StreamKey,
    pub session: SessionId,
    pub nonce: u64,
    /// The reader's position before these messages, as known to the owner.
    pub after: Position,
    /// The position after the last message.
    pub position: Position,
    /// The messages in order, with their offsets. Empty if the reader has missed the last ones.
    pub messages: Vec<(Offset, Message)>,
    /// `None` unless the stream is a room that has members, or had some until just now.
    pub members: Option<Box<MemberDelta>>,
    /// Whether the owner sends more without waiting for the reply. If so, a `Done` may wait for up
    /// to [`DEFERRAL_MAX`], so that it shares a packet with other replies.
    pub may_defer_reply: bool,
}

/// See [`Delivery::may_defer_reply`].
pub const DEFERRAL_MAX: Duration = Duration::from_millis(250);

impl Delivery {
    /// Returns the approximate size in a queue or batch, in bytes.
    pub fn size(&self) -> usize {
        let sizes = self.messages.iter().map(|(_, it)| FIXED_BYTES + it.size());
        FIXED_BYTES + sizes.sum::<usize>() + self.members.as_deref().map_or(0, MemberDelta::size)
    }
}

/// The approximate size of a request or message without its content, in bytes.
const FIXED_BYTES: usize = 64;

/// Which of a node's sessions in a room a report covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportScope {
    /// Some sessions. The others are unchanged since earlier reports.
    Changes,
    /// All sessions in the room.
    Full,
    /// No sessions, because the receiver no longer tracks the room's presence.
    Released,
}

/// A node's report about one of its sessions in a room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberReport {
    pub user: UserId,
    /// The user's state, aggregated over all of the user's sessions on the node.
    pub state: PresenceState,
    pub client: ClientReport,
}

impl MemberReport {
    fn info_bytes(&self) -> usize {
        let profile = self.client.profile.as_ref();
        profile.map_or(0, |profile| profile.info_bytes())
    }
}

/// The session-specific part of a [`MemberReport`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientReport {
    pub session: SessionId,
    pub state: PresenceState,
    /// `None` if unchanged since an earlier report.
    pub profile: Option<Profile>,
    /// Whether the profile omits its info fields, which follow in a later report.
    pub infos_follow: bool,
}

/// The status of a user or session in a room. `Joined` becomes `Present` once an owner has accepted
/// the report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PresenceState {
    #[default]
    Joined,
    Present,
    /// The connection has closed, but the user may return.
    Disconnected,
    Left,
}

/// A request from one node to another over a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    Envelope(Envelope),
    Append(Append),
    /// A replication message for a partition. No reply.
    Replica(PartitionId, Box<ReplicaMessage>),
    Register(Registration),
    /// Removes a reader that has closed. No reply.
    Unregister(StreamKey, SessionId),
    Deliver(Delivery),
    /// Acknowledges a user's inbox up to a position. Sent to the owner. No reply.
    Ack(UserId, Position),
    /// Reports the sender's sessions in a room to a node that tracks the room's presence.
    Members {
        room: RoomName,
        extent: ReportScope,
        members: Vec<MemberReport>,
    },
    /// Reports client changes in a room to a node whose sessions follow them. No reply.
    Clients(Shared<ClientChanges>),
    /// Reports a presence change to a node that is watching the stream or has sessions in the room.
    /// No reply.
    Presence {
        key: StreamKey,
        /// For a room, the number of users in it. For a user, 1 if online and 0 otherwise.
        count: u64,
        /// The user who joined (`true`) or left the room, if known. The receiver also forwards this
        /// to its sessions in the room.
        who: Option<(UserId, bool)>,
    },
    /// Delivers messages to every session on the receiver. No reply.
    Broadcast(Shared<TransientMessages>),
    /// Adds tombstones to the receiver's [index](ringpost_chat::SenderTombstones). No reply.
    SenderTombstones(Vec<SenderTombstone>),
    /// Asks a partition's owner for the next part of a backup.
    Save(Cursor),
    /// Asks a partition's owner to restore parts of its streams.
    Restore(RestorePart),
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

    /// Returns whether this carries client messages to their owner. Only such requests count toward
    /// the window.
    pub fn is_message(&self) -> bool {
        match self {
            Self::Envelope(envelope) => !envelope.to_guests,
            Self::Append(_) => true,
            _ => false,
        }
    }

    /// Returns the number of messages that the request forwards on behalf of their senders, and the
    /// total size of their bodies in bytes.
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

    /// Returns the partition that the request is about, or `None` if it is about several partitions
    /// or about the receiver itself.
    pub fn partition(&self, view: &View) -> Option<PartitionId> {
        let name = match self {
            Self::Replica(partition, _) => return Some(*partition),
            Self::Restore(part) => return Some(part.partition),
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

    /// Returns the approximate size in a queue or batch, in bytes. For a call, this is cheap only
    /// if the payload is already [encoded](Payload::encode).
    pub fn size(&self) -> usize {
        const NAME: usize = 32;
        let size = |message: &Message| FIXED_BYTES + message.size();
        let content = match self {
            Self::Envelope(envelope) => envelope.size(),
            Self::Broadcast(messages) => messages.size(),
            Self::Append(append) => {
                append.messages.iter().map(size).sum::<usize>() + NAME * append.failed.len()
            }
            Self::Call(call) => call.request.to_bytes().len(),
            Self::Restore(part) => part.streams.iter().map(SavedStream::size).sum(),
            Self::Replica(_, message) => message.size(),
            Self::Deliver(delivery) => return delivery.size(),
            Self::SenderTombstones(tombstones) => FIXED_BYTES * tombstones.len(),
            Self::Members { members, .. } => members
                .iter()
                .map(|member| NAME + member.info_bytes())
                .sum(),
            Self::Clients(changes) => changes.size(),

            _ => 0,
        };
        FIXED_BYTES + content
    }
}

/// What a reply carries besides its outcome.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum ReplyBody {
    #[default]
    None,
    /// The reply to [`Request::Append`]: the number of replicas that hold the accepted messages,
    /// and each message's outcome.
    Appended {
        replicas: u8,
        outcomes: Vec<Outcome>,
        /// One per outcome if the messages are from a backend, and empty otherwise.
        positions: Vec<Position>,
    },
    Registered {
        position: Position,
        /// See [`ringpost_chat::Resumed::recovered`].
        recovered: Option<bool>,
        /// For an inbox: the user's index is not empty. For a room: the members may have changed
        /// without the reader seeing it.
        checks_members: bool,
    },
    /// The [`Rpc::Reply`] to a [`Request::Call`].
    Call(Payload),
    /// The reply to [`Request::Save`].
    Saved(Box<Part>),
    /// The reply to [`Request::Restore`].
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

/// The reply to a request that has a sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The request's sequence number within its connection.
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
