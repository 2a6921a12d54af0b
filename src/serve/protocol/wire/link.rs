//! Conversions for `link.proto`: requests, replies and the batches that carry them.

use bytes::Bytes;
use ringpost_chat::{
    Message, Offset, RestorePart, Resume, SendCondition, SenderTombstone, validate_meta,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::{MessageState, Outcome};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_common::rpc::{Call, Payload};
use ringpost_common::util::trace::TraceContext;

use super::field::{ensure, number, optional, required, text};
use super::proto::request::{self, Kind};
use super::proto::{envelope, reply, resume, transient_messages};
use super::store::{is_rising, read_meta, write_meta};
use super::{Wire, WireError, proto};
use crate::client::{Recipient, Shared, TransientMessages, is_request_id};
use crate::link::{
    Append, ClientReport, Contents, Delivery, Envelope, MemberReport, PresenceState, Registration,
    Reply, ReplyBody, ReportScope, Request, Traced,
};

/// Maximum number of items in a received batch. Nodes send at most 256.
const ITEMS_MAX: usize = 1024;

/// Requests with their sequence numbers, which start at 1 on each connection. A request with
/// sequence number 0 gets no reply.
pub type Requests = Batch<(u64, Request)>;
/// The replies to requests, in any order.
pub type Replies = Batch<Reply>;

/// Requests or replies that are sent together. Invalid items are rejected individually, so that the
/// link stays up.
#[derive(Debug)]
pub struct Batch<T> {
    pub items: Vec<T>,
    /// The sequence numbers and errors of the received items that failed validation.
    pub rejected: Vec<(u64, WireError)>,
}

impl<T: Wire> Batch<T> {
    /// Creates an outgoing batch.
    pub fn new(items: Vec<T>) -> Self {
        let rejected = Vec::new();
        Self { items, rejected }
    }

    /// Separates received items into valid and rejected ones.
    fn received(items: Vec<T::Proto>, seq_of: fn(&T::Proto) -> u64) -> Result<Self, WireError> {
        if items.len() > ITEMS_MAX {
            return Err(WireError::TooLong);
        }
        let mut rejected = Vec::new();
        let check = |item| {
            let seq = number(seq_of(&item)).unwrap_or_default();
            T::from_proto(item)
                .map_err(|error| rejected.push((seq, error)))
                .ok()
        };
        let items = items.into_iter().filter_map(check).collect();
        Ok(Self { items, rejected })
    }
}

impl Wire for Requests {
    type Proto = proto::RequestBatch;

    fn into_proto(self) -> Self::Proto {
        proto::RequestBatch {
            requests: self.items.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Self::received(proto.requests, |request| request.seq)
    }
}

impl Wire for Replies {
    type Proto = proto::ReplyBatch;

    fn into_proto(self) -> Self::Proto {
        proto::ReplyBatch {
            replies: self.items.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Self::received(proto.replies, |reply| reply.seq)
    }
}

// ---- requests -----------------------------------------------------------------------------------

impl Wire for (u64, Request) {
    type Proto = proto::Request;

    fn into_proto(self) -> Self::Proto {
        let (seq, request) = self;
        proto::Request {
            seq,
            kind: Some(request.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let kind = proto.kind.ok_or(WireError::UnknownKind("request"))?;
        Ok((number(proto.seq)?, Request::from_proto(kind)?))
    }
}

impl Wire for Request {
    type Proto = Kind;

    fn into_proto(self) -> Self::Proto {
        match self {
            Self::Envelope(envelope) => Kind::Envelope(envelope.into_proto()),
            Self::Append(append) => Kind::Append(append.into_proto()),
            Self::Replica(partition, message) => Kind::Replication(proto::Replication {
                partition: partition.into_proto(),
                kind: Some(message.into_proto()),
            }),
            Self::Deliver(delivery) => Kind::Deliver(delivery.into_proto()),
            Self::Ack(user, through) => Kind::Ack(request::Ack {
                user: user.into_proto(),
                through: Some(through.into_proto()),
            }),
            Self::Broadcast(messages) => Kind::Broadcast(request::Broadcast {
                messages: Some(write_transient(&messages)),
            }),
            Self::Register(registration) => Kind::Register(registration.into_proto()),
            Self::Unregister(stream, session) => Kind::Unregister(request::Unregister {
                stream: Some(stream.into_proto()),
                session: session.0,
            }),
            Self::Members {
                room,
                extent,
                members,
            } => Kind::Members(request::Members {
                room: room.into_proto(),
                is_full: extent != ReportScope::Changes,
                users: members.into_proto(),
                is_released: extent == ReportScope::Released,
            }),
            Self::Clients(changes) => Kind::Clients((*changes).clone().into_proto()),
            Self::Presence { key, count, who } => Kind::Presence(request::Presence {
                stream: Some(key.into_proto()),
                count,
                change: who.map(Wire::into_proto),
            }),
            Self::SenderTombstones(tombstones) => {
                Kind::SenderTombstones(request::SenderTombstones {
                    tombstones: tombstones.into_proto(),
                })
            }
            Self::Save(cursor) => Kind::Save(cursor.into_proto()),
            Self::Restore(part) => Kind::Restore(request::Restore {
                partition: part.partition.into_proto(),
                streams: part.streams.into_proto(),
            }),
            Self::Call(call) => Kind::Call(proto::Call {
                name: call.name.into_owned(),
                stream: call.stream.map(Wire::into_proto),
                request: call.request.into_proto(),
            }),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match proto {
            Kind::Envelope(envelope) => Self::Envelope(Wire::from_proto(envelope)?),
            Kind::Append(append) => Self::Append(Wire::from_proto(append)?),
            Kind::Replication(replication) => {
                let kind = replication
                    .kind
                    .ok_or(WireError::UnknownKind("replication"))?;
                Self::Replica(
                    PartitionId::from_proto(replication.partition)?,
                    Box::new(Wire::from_proto(kind)?),
                )
            }
            Kind::Deliver(delivery) => Self::Deliver(Wire::from_proto(delivery)?),
            Kind::Ack(ack) => Self::Ack(UserId::from_proto(ack.user)?, required(ack.through)?),
            Kind::Broadcast(broadcast) => {
                let messages = broadcast.messages.ok_or(WireError::Missing("messages"))?;
                Self::Broadcast(read_transient(messages, Recipient::Everyone)?)
            }
            Kind::Register(registration) => Self::Register(Wire::from_proto(registration)?),
            Kind::Unregister(unregister) => {
                Self::Unregister(required(unregister.stream)?, SessionId(unregister.session))
            }
            Kind::Members(report) => Self::Members {
                room: RoomName::from_proto(report.room)?,
                extent: match (report.is_full, report.is_released) {
                    (false, _) => ReportScope::Changes,
                    (true, false) => ReportScope::Full,
                    (true, true) => ReportScope::Released,
                },
                members: Vec::from_proto(report.users)?,
            },
            Kind::Clients(changes) => Self::Clients(Shared::new(Wire::from_proto(changes)?)),
            Kind::Presence(presence) => Self::Presence {
                key: required(presence.stream)?,
                count: number(presence.count)?,
                who: optional(presence.change)?,
            },
            Kind::SenderTombstones(sent) => {
                Self::SenderTombstones(Vec::from_proto(sent.tombstones)?)
            }
            Kind::Save(cursor) => Self::Save(Wire::from_proto(cursor)?),
            Kind::Restore(restore) => Self::Restore(RestorePart {
                partition: Wire::from_proto(restore.partition)?,
                streams: Vec::from_proto(restore.streams)?,
            }),
            Kind::Call(call) => Self::Call(Call {
                name: call.name.into(),
                stream: optional(call.stream)?,
                request: Wire::from_proto(call.request)?,
            }),
        })
    }
}

impl Wire for Payload {
    type Proto = Bytes;

    fn into_proto(self) -> Bytes {
        self.to_bytes().into_owned().into()
    }

    fn from_proto(proto: Bytes) -> Result<Self, WireError> {
        Ok(Self::from_bytes(&proto))
    }
}

impl Wire for Envelope {
    type Proto = proto::Envelope;

    fn into_proto(self) -> Self::Proto {
        let payload = match self.payload {
            Contents::Messages(messages) => envelope::Payload::Messages(write_transient(&messages)),
            Contents::Clients(changes) => {
                envelope::Payload::Clients((*changes).clone().into_proto())
            }
            Contents::Delivered { id, user } => envelope::Payload::Delivered(proto::Delivered {
                id: id.into(),
                user: user.into_proto(),
            }),
        };
        proto::Envelope {
            to: Some(self.to.into_proto()),
            payload: Some(payload),
            except: self.except.map(|session| session.0),
            hops: self.hops.into(),
            to_guests: self.to_guests,
            skips_members: self.skips_members,
            condition: self.condition.into_proto(),
            trace: self.trace.map(|trace| trace.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let to: StreamKey = required(proto.to)?;
        let payload = match proto.payload.ok_or(WireError::UnknownKind("payload"))? {
            envelope::Payload::Messages(messages) => {
                Contents::Messages(read_transient(messages, Recipient::Stream(to.clone()))?)
            }
            envelope::Payload::Clients(changes) => {
                Contents::Clients(Shared::new(Wire::from_proto(changes)?))
            }
            envelope::Payload::Delivered(delivered) => {
                ensure(is_request_id(&delivered.id), "message id")?;
                Contents::Delivered {
                    id: delivered.id.into(),
                    user: UserId::from_proto(delivered.user)?,
                }
            }
        };
        Ok(Self {
            to,
            payload,
            except: proto.except.map(SessionId),
            hops: number(proto.hops)?,
            to_guests: proto.to_guests,
            skips_members: proto.skips_members,
            condition: Wire::from_proto(proto.condition)?,
            trace: optional(proto.trace)?.map(Box::new),
        })
    }
}

/// Converts transient messages, omitting their recipient. The IDs and bodies are not copied.
fn write_transient(messages: &Shared<TransientMessages>) -> proto::TransientMessages {
    struct Text(Shared<TransientMessages>);

    impl AsRef<[u8]> for Text {
        fn as_ref(&self) -> &[u8] {
            self.0.text().as_bytes()
        }
    }

    let text = Bytes::from_owner(Text(messages.clone()));
    let items = messages.messages().map(|message| transient_messages::Item {
        id: text.slice_ref(message.id.as_bytes()),
        body: text.slice_ref(message.body.as_bytes()),
        meta: write_meta(message.meta, &text),
        session: message.meta.session.map(|session| session.0),
    });
    proto::TransientMessages {
        sender: messages.from.clone().into_proto(),
        ts_ms: messages.ts_ms,
        items: items.collect(),
    }
}

/// Reads transient messages for a recipient. They are copied, because a slice would keep the entire
/// receive buffer alive.
fn read_transient(
    proto: proto::TransientMessages,
    to: Recipient,
) -> Result<Shared<TransientMessages>, WireError> {
    ensure(
        (1..=ITEMS_MAX).contains(&proto.items.len()),
        "list of messages",
    )?;
    let mut messages =
        TransientMessages::new(UserId::from_proto(proto.sender)?, to, number(proto.ts_ms)?);
    let bytes = proto
        .items
        .iter()
        .map(|item| item.id.len() + item.body.len());
    messages.reserve(proto.items.len(), bytes.sum());
    for item in &proto.items {
        let id = text(&item.id)?;
        ensure(is_request_id(id), "message id")?;
        ensure(!item.body.is_empty(), "message body")?;
        let meta = read_meta(item.session, item.meta.as_deref())?;
        validate_meta(&meta).map_err(WireError::Invalid)?;
        messages.push_with(id, meta, text(&item.body)?);
    }
    Ok(Shared::new(messages))
}

impl Wire for Traced {
    type Proto = proto::Traced;

    fn into_proto(self) -> Self::Proto {
        proto::Traced {
            traceparent: self.context.into_proto(),
            id: self.id.into(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        ensure(is_request_id(&proto.id), "message id")?;
        Ok(Self {
            context: TraceContext::from_proto(proto.traceparent)?,
            id: proto.id.into(),
        })
    }
}

impl Wire for TraceContext {
    type Proto = String;

    fn into_proto(self) -> Self::Proto {
        self.to_string()
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Self::parse(&proto).ok_or(WireError::Invalid("trace"))
    }
}

impl Wire for SendCondition {
    type Proto = i32;

    fn into_proto(self) -> Self::Proto {
        i32::from(match self {
            Self::Always => proto::SendCondition::Always,
            Self::NotReader => proto::SendCondition::NotReader,
            Self::NotKnownReader => proto::SendCondition::NotKnownReader,
            Self::Writer => proto::SendCondition::Writer,
        })
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        match proto::SendCondition::try_from(proto) {
            Ok(proto::SendCondition::Always) => Ok(Self::Always),
            Ok(proto::SendCondition::NotReader) => Ok(Self::NotReader),
            Ok(proto::SendCondition::NotKnownReader) => Ok(Self::NotKnownReader),
            Ok(proto::SendCondition::Writer) => Ok(Self::Writer),
            Err(_) => Err(WireError::UnknownKind("condition")),
        }
    }
}

impl Wire for Append {
    type Proto = proto::Append;

    fn into_proto(self) -> Self::Proto {
        proto::Append {
            to: Some(self.to.into_proto()),
            messages: self.messages.into_proto(),
            previous: self.previous.map(Wire::into_proto),
            failed: self.failed.into_proto(),
            condition: self.condition.into_proto(),
            traceparent: self.trace.map(|trace| trace.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let append = Self {
            to: required(proto.to)?,
            messages: Vec::from_proto(proto.messages)?,
            previous: optional(proto.previous)?,
            failed: Vec::from_proto(proto.failed)?,
            condition: Wire::from_proto(proto.condition)?,
            trace: optional(proto.traceparent)?.map(Box::new),
        };
        ensure(!append.messages.is_empty(), "append without messages")?;
        Ok(append)
    }
}

impl Wire for Registration {
    type Proto = proto::Registration;

    fn into_proto(self) -> Self::Proto {
        proto::Registration {
            stream: Some(self.key.into_proto()),
            session: self.session.0,
            nonce: self.nonce,
            since_ms: self.since_ms,
            resume: self.resume.map(Wire::into_proto),
            is_new: self.new,
            is_admitted: self.is_admitted,
            leaving_ms: self.leaving_ms,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            key: required(proto.stream)?,
            session: SessionId(proto.session),
            nonce: number(proto.nonce)?,
            since_ms: number(proto.since_ms)?,
            resume: optional(proto.resume)?,
            new: proto.is_new,
            is_admitted: proto.is_admitted,
            leaving_ms: number(proto.leaving_ms)?,
        })
    }
}

impl Wire for Resume {
    type Proto = proto::Resume;

    fn into_proto(self) -> Self::Proto {
        let kind = match self {
            Self::Unread => resume::Kind::Unread(proto::Empty {}),
            Self::After(position) => resume::Kind::After(position.into_proto()),
            Self::Now => resume::Kind::Now(proto::Empty {}),
            Self::Unknown => resume::Kind::Unknown(proto::Empty {}),
        };
        proto::Resume { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match proto.kind.ok_or(WireError::UnknownKind("resume"))? {
            resume::Kind::Unread(_) => Self::Unread,
            resume::Kind::After(position) => Self::After(Wire::from_proto(position)?),
            resume::Kind::Now(_) => Self::Now,
            resume::Kind::Unknown(_) => Self::Unknown,
        })
    }
}

impl Wire for Delivery {
    type Proto = proto::Delivery;

    fn into_proto(self) -> Self::Proto {
        proto::Delivery {
            stream: Some(self.key.into_proto()),
            session: self.session.0,
            nonce: self.nonce,
            after: Some(self.after.into_proto()),
            position: Some(self.position.into_proto()),
            messages: self.messages.into_proto(),
            members: self.members.map(|delta| delta.into_proto()),
            may_defer_reply: self.may_defer_reply,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let delivery = Self {
            key: required(proto.stream)?,
            session: SessionId(proto.session),
            nonce: number(proto.nonce)?,
            after: required(proto.after)?,
            position: required(proto.position)?,
            may_defer_reply: proto.may_defer_reply,
            messages: Vec::from_proto(proto.messages)?,
            members: optional(proto.members)?.map(Box::new),
        };
        let offsets = delivery.messages.iter().map(|(offset, _)| *offset);
        ensure(
            is_rising(offsets, delivery.position.offset),
            "order of messages",
        )?;
        if let Some(delta) = &delivery.members {
            ensure(
                delta.versions.len() == delivery.messages.len(),
                "message version list",
            )?;
        }
        Ok(delivery)
    }
}

impl Wire for (Offset, Message) {
    type Proto = proto::MessageAt;

    fn into_proto(self) -> Self::Proto {
        let (offset, message) = self;
        proto::MessageAt {
            offset,
            message: Some(message.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok((number(proto.offset)?, required(proto.message)?))
    }
}

impl Wire for MemberReport {
    type Proto = request::UserState;

    fn into_proto(self) -> Self::Proto {
        request::UserState {
            user: self.user.into_proto(),
            state: self.state.into_proto(),
            client: Some(self.client.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            user: UserId::from_proto(proto.user)?,
            state: PresenceState::from_proto(proto.state)?,
            client: required(proto.client)?,
        })
    }
}

impl Wire for ClientReport {
    type Proto = request::ClientState;

    fn into_proto(self) -> Self::Proto {
        request::ClientState {
            session: self.session.0,
            infos_follow: self.infos_follow,
            state: self.state.into_proto(),
            profile: self.profile.map(Wire::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            infos_follow: proto.infos_follow,
            session: SessionId(proto.session),
            state: PresenceState::from_proto(proto.state)?,
            profile: optional(proto.profile)?,
        })
    }
}

impl Wire for PresenceState {
    type Proto = i32;

    fn into_proto(self) -> Self::Proto {
        i32::from(match self {
            Self::Joined => proto::PresenceState::Joined,
            Self::Present => proto::PresenceState::Present,
            Self::Disconnected => proto::PresenceState::Disconnected,
            Self::Left => proto::PresenceState::Left,
        })
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        match proto::PresenceState::try_from(proto) {
            Ok(proto::PresenceState::Joined) => Ok(Self::Joined),
            Ok(proto::PresenceState::Present) => Ok(Self::Present),
            Ok(proto::PresenceState::Disconnected) => Ok(Self::Disconnected),
            Ok(proto::PresenceState::Left) => Ok(Self::Left),
            Ok(proto::PresenceState::Unspecified) | Err(_) => {
                Err(WireError::UnknownKind("presence state"))
            }
        }
    }
}

impl Wire for (UserId, bool) {
    type Proto = request::PresenceChange;

    fn into_proto(self) -> Self::Proto {
        let (user, joined) = self;
        request::PresenceChange {
            user: user.into_proto(),
            joined,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok((UserId::from_proto(proto.user)?, proto.joined))
    }
}

impl Wire for SenderTombstone {
    type Proto = request::SenderTombstone;

    fn into_proto(self) -> Self::Proto {
        request::SenderTombstone {
            sender: self.sender.into_proto(),
            version: self.version.into_proto(),
            remaining_ms: self.remaining_ms,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            sender: Wire::from_proto(proto.sender)?,
            version: Wire::from_proto(proto.version)?,
            remaining_ms: number(proto.remaining_ms)?,
        })
    }
}

// ---- replies ------------------------------------------------------------------------------------

impl Wire for Reply {
    type Proto = proto::Reply;

    fn into_proto(self) -> Self::Proto {
        proto::Reply {
            seq: self.seq,
            outcome: self.outcome.into_proto(),
            body: Some(self.body.into_proto()),
            cpu_us: self.cpu_us,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            seq: number(proto.seq)?,
            outcome: Outcome::from_proto(proto.outcome)?,
            body: ReplyBody::from_proto(proto.body.ok_or(WireError::UnknownKind("reply body"))?)?,
            cpu_us: proto.cpu_us,
        })
    }
}

impl Wire for Outcome {
    type Proto = i32;

    fn into_proto(self) -> Self::Proto {
        i32::from(match self {
            Self::Done => proto::Outcome::Done,
            Self::Offline => proto::Outcome::Offline,
            Self::Unreachable => proto::Outcome::Unreachable,
            Self::Unknown => proto::Outcome::Unknown,
            Self::NotOwner => proto::Outcome::NotOwner,
            Self::Busy => proto::Outcome::Busy,
            Self::OutOfOrder => proto::Outcome::OutOfOrder,
            Self::InboxFull => proto::Outcome::InboxFull,
            Self::OverInboxQuota => proto::Outcome::OverInboxQuota,
            Self::NodeFull => proto::Outcome::NodeFull,
            Self::OverNodeQuota => proto::Outcome::OverNodeQuota,
            Self::NotFound => proto::Outcome::NotFound,
            Self::Closed(None | Some(MessageState::Open)) => proto::Outcome::Closed,
            Self::Closed(Some(MessageState::Cancelled)) => proto::Outcome::Cancelled,
            Self::Closed(Some(MessageState::TimedOut)) => proto::Outcome::TimedOut,
            Self::Closed(Some(MessageState::Edited)) => proto::Outcome::Edited,
            Self::Closed(Some(MessageState::Deleted)) => proto::Outcome::Deleted,
            Self::WrongForm => proto::Outcome::WrongForm,
            Self::TooLarge => proto::Outcome::TooLarge,
            Self::NoMember => proto::Outcome::NoMember,
            Self::DataTooLarge => proto::Outcome::DataTooLarge,
            Self::TooManyReactions => proto::Outcome::TooManyReactions,
            Self::NotAllowed => proto::Outcome::NotAllowed,
            Self::RateLimited => proto::Outcome::RateLimited,
            Self::TooMany => proto::Outcome::TooMany,
            Self::Repeated => proto::Outcome::Repeated,
        })
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        match proto::Outcome::try_from(proto) {
            Ok(proto::Outcome::Done) => Ok(Self::Done),
            Ok(proto::Outcome::Offline) => Ok(Self::Offline),
            Ok(proto::Outcome::Unreachable) => Ok(Self::Unreachable),
            Ok(proto::Outcome::Unknown) => Ok(Self::Unknown),
            Ok(proto::Outcome::NotOwner) => Ok(Self::NotOwner),
            Ok(proto::Outcome::Busy) => Ok(Self::Busy),
            Ok(proto::Outcome::OutOfOrder) => Ok(Self::OutOfOrder),
            Ok(proto::Outcome::InboxFull) => Ok(Self::InboxFull),
            Ok(proto::Outcome::OverInboxQuota) => Ok(Self::OverInboxQuota),
            Ok(proto::Outcome::NodeFull) => Ok(Self::NodeFull),
            Ok(proto::Outcome::OverNodeQuota) => Ok(Self::OverNodeQuota),
            Ok(proto::Outcome::NotFound) => Ok(Self::NotFound),
            Ok(proto::Outcome::Closed) => Ok(Self::Closed(None)),
            Ok(proto::Outcome::Cancelled) => Ok(Self::Closed(Some(MessageState::Cancelled))),
            Ok(proto::Outcome::TimedOut) => Ok(Self::Closed(Some(MessageState::TimedOut))),
            Ok(proto::Outcome::Edited) => Ok(Self::Closed(Some(MessageState::Edited))),
            Ok(proto::Outcome::Deleted) => Ok(Self::Closed(Some(MessageState::Deleted))),
            Ok(proto::Outcome::WrongForm) => Ok(Self::WrongForm),
            Ok(proto::Outcome::TooLarge) => Ok(Self::TooLarge),
            Ok(proto::Outcome::NoMember) => Ok(Self::NoMember),
            Ok(proto::Outcome::DataTooLarge) => Ok(Self::DataTooLarge),
            Ok(proto::Outcome::TooManyReactions) => Ok(Self::TooManyReactions),
            Ok(proto::Outcome::NotAllowed) => Ok(Self::NotAllowed),
            Ok(proto::Outcome::RateLimited) => Ok(Self::RateLimited),
            Ok(proto::Outcome::TooMany) => Ok(Self::TooMany),
            Ok(proto::Outcome::Repeated) => Ok(Self::Repeated),
            Ok(proto::Outcome::Unspecified) | Err(_) => Err(WireError::UnknownKind("outcome")),
        }
    }
}

impl Wire for ReplyBody {
    type Proto = reply::Body;

    fn into_proto(self) -> Self::Proto {
        match self {
            Self::None => reply::Body::None(proto::Empty {}),
            Self::Appended {
                replicas,
                outcomes,
                positions,
            } => reply::Body::Appended(reply::Appended {
                replicas: replicas.into(),
                outcomes: outcomes.into_proto(),
                positions: positions.into_proto(),
            }),
            Self::Registered {
                position,
                recovered,
                checks_members,
            } => reply::Body::Registered(reply::Registered {
                position: Some(position.into_proto()),
                recovered,
                checks_members,
            }),
            Self::Call(payload) => reply::Body::Call(payload.into_proto()),
            Self::Saved(part) => reply::Body::Saved(part.into_proto()),
            Self::Restored(skipped) => reply::Body::Restored(skipped.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match proto {
            reply::Body::None(_) => Self::None,
            reply::Body::Appended(appended) => Self::Appended {
                replicas: number(appended.replicas)?,
                outcomes: Vec::from_proto(appended.outcomes)?,
                positions: Vec::from_proto(appended.positions)?,
            },
            reply::Body::Registered(registered) => Self::Registered {
                position: required(registered.position)?,
                recovered: registered.recovered,
                checks_members: registered.checks_members,
            },
            reply::Body::Call(payload) => Self::Call(Wire::from_proto(payload)?),
            reply::Body::Saved(part) => Self::Saved(Box::new(Wire::from_proto(part)?)),
            reply::Body::Restored(skipped) => Self::Restored(Wire::from_proto(skipped)?),
        })
    }
}
