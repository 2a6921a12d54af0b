//! Conversions for the event feed in `store.proto`.

use std::sync::Arc;

use ringpost_chat::{
    Consumer, EventKind, FeedEntry, FeedEvent, Gap, Key, Message, MessageRecord, Operation,
    Permissions, Reported, UnreadCount,
};
use ringpost_chat::{Count, Sender};

use super::changes::read_change_message;
use super::field::{ensure, number, optional, required};
use super::proto::feed_event;
use super::proto::feed_event::Kind;
use super::{Wire, WireError, proto};

/// Converts the event that an operation adds to the feed, if it has one.
pub(super) fn write_feed_change(operation: &Operation) -> Option<Box<proto::FeedChange>> {
    let Operation::Reported(reported) = operation else {
        return None;
    };
    let mut event = FeedEvent::clone(&reported.event).into_proto();
    // An append already carries the message, so the event omits it. `read_record` restores it.
    if let (Operation::Append { .. }, Some(Kind::Message(record))) =
        (operation.plain(), &mut event.kind)
    {
        record.message = None;
    }
    Some(Box::new(proto::FeedChange {
        event: Some(event),
        consumers: reported.consumers.clone().into_proto(),
        for_archive: reported
            .for_archive
            .as_deref()
            .cloned()
            .map(Wire::into_proto),
    }))
}

/// Attaches a feed event to its operation.
pub(super) fn read_feed_change(
    operation: Operation,
    proto: proto::FeedChange,
) -> Result<Operation, WireError> {
    let event = proto.event.ok_or(WireError::Missing("FeedEvent"))?;
    let appended = match &operation {
        Operation::Append { message, .. } => Some(message),
        _ => None,
    };
    let reported = Reported {
        event: Arc::new(read_event(event, appended)?),
        consumers: Vec::from_proto(proto.consumers)?,
        for_archive: optional(proto.for_archive)?.map(Arc::new),
        operation,
    };
    Ok(reported.into())
}

impl Wire for Consumer {
    type Proto = i32;

    fn into_proto(self) -> i32 {
        i32::from(match self {
            Self::Webhook => proto::Consumer::Webhook,
            Self::Archive => proto::Consumer::Archive,
        })
    }

    fn from_proto(proto: i32) -> Result<Self, WireError> {
        let known = Self::ALL
            .into_iter()
            .find(|consumer| consumer.into_proto() == proto);
        known.ok_or(WireError::UnknownKind("consumer"))
    }
}

impl Wire for MessageRecord {
    type Proto = proto::MessageRecord;

    fn into_proto(self) -> Self::Proto {
        proto::MessageRecord {
            message: Some(self.message.into_proto()),
            position: Some(self.position.into_proto()),
            version: self.version.into_proto(),
            revision: self.revision.into_proto(),
            ended: self.ended,
            reactions: self.reactions.into_proto(),
            number: self.count.number,
            is_caught_up: write_sender(self.count.sender),
            is_in_conversation: self.is_in_conversation,
            cause: self.cause.map(|cause| Box::new(cause.into_proto())),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        read_record(proto, None)
    }
}

/// Reads a record. If its operation `appended` a message, the record shares that message instead of
/// carrying its own.
fn read_record(
    proto: proto::MessageRecord,
    appended: Option<&Message>,
) -> Result<MessageRecord, WireError> {
    Ok(MessageRecord {
        message: appended
            .cloned()
            .map_or_else(|| required(proto.message), Ok)?,
        position: required(proto.position)?,
        version: Wire::from_proto(proto.version)?,
        revision: Wire::from_proto(proto.revision)?,
        ended: number(proto.ended)?,
        reactions: Wire::from_proto(proto.reactions)?,
        count: Count {
            number: number(proto.number)?,
            sender: read_sender(proto.is_caught_up),
        },
        is_in_conversation: proto.is_in_conversation,
        cause: proto
            .cause
            .map(|cause| read_change_message(Some(*cause)))
            .transpose()?,
    })
}

impl Wire for UnreadCount {
    type Proto = feed_event::UnreadCount;

    fn into_proto(self) -> Self::Proto {
        feed_event::UnreadCount {
            user: self.user.into_proto(),
            count: self.count.into(),
            is_mentioned: self.is_mentioned,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            user: Wire::from_proto(proto.user)?,
            count: number(proto.count)?,
            is_mentioned: proto.is_mentioned,
        })
    }
}

impl Wire for FeedEvent {
    type Proto = proto::FeedEvent;

    fn into_proto(self) -> Self::Proto {
        let kind = match self.kind {
            EventKind::Message(record) => Kind::Message(record.into_proto()),
            EventKind::Changed(record) => Kind::Changed(record.into_proto()),
            EventKind::Reacted(record) => Kind::Reacted(record.into_proto()),
            EventKind::Unread { users, record } => Kind::Unread(feed_event::Unread {
                users: users.to_vec().into_proto(),
                record: Some(record.into_proto()),
            }),
            EventKind::Member {
                user,
                permissions,
                version,
            } => Kind::Member(feed_event::Member {
                user: user.into_proto(),
                is_read_only: permissions.map(|permissions| permissions == Permissions::Read),
                version: version.into_proto(),
            }),
            EventKind::Read { user, position } => Kind::Read(feed_event::Read {
                user: user.into_proto(),
                position: Some(position.into_proto()),
            }),
            EventKind::Removed { key, version } => Kind::Removed(feed_event::Removed {
                key: Some(key.into_proto()),
                version: version.into_proto(),
            }),
            EventKind::Rows(rows) => Kind::Rows(feed_event::Rows {
                rows: rows.to_vec().into_proto(),
            }),
            EventKind::Saved(image) => Kind::Saved(Arc::unwrap_or_clone(image).into_proto()),
            EventKind::Gap(gap) => Kind::Gap(feed_event::Gap {
                count: gap.count,
                until: gap.until.into_proto(),
                has_other_streams: gap.has_other_streams,
                message: gap.message.map(Wire::into_proto),
            }),
        };
        proto::FeedEvent {
            stream: Some(self.stream.into_proto()),
            at: self.at.into_proto(),
            kind: Some(kind),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        read_event(proto, None)
    }
}

fn read_event(proto: proto::FeedEvent, appended: Option<&Message>) -> Result<FeedEvent, WireError> {
    let kind = match proto.kind.ok_or(WireError::UnknownKind("event"))? {
        Kind::Message(record) => EventKind::Message(read_record(record, appended)?),
        Kind::Changed(record) => EventKind::Changed(Wire::from_proto(record)?),
        Kind::Reacted(record) => EventKind::Reacted(Wire::from_proto(record)?),
        Kind::Unread(unread) => {
            ensure(!unread.users.is_empty(), "event user list")?;
            EventKind::Unread {
                users: Vec::from_proto(unread.users)?.into(),
                record: required(unread.record)?,
            }
        }
        Kind::Member(member) => EventKind::Member {
            user: Wire::from_proto(member.user)?,
            permissions: member.is_read_only.map(|is_read_only| {
                if is_read_only {
                    Permissions::Read
                } else {
                    Permissions::ReadWrite
                }
            }),
            version: Wire::from_proto(member.version)?,
        },
        Kind::Read(read) => EventKind::Read {
            user: Wire::from_proto(read.user)?,
            position: required(read.position)?,
        },
        Kind::Removed(removed) => {
            let key = required(removed.key)?;
            let version = Wire::from_proto(removed.version)?;
            let is_removal = matches!(key, Key::Messages | Key::MessagesFrom(_) | Key::Sent);
            ensure(is_removal, "removal key")?;
            EventKind::Removed { key, version }
        }
        Kind::Rows(rows) => EventKind::Rows(Vec::from_proto(rows.rows)?.into()),
        Kind::Saved(image) => EventKind::Saved(Arc::new(Wire::from_proto(image)?)),
        Kind::Gap(gap) => EventKind::Gap(Gap {
            count: number(gap.count)?,
            until: Wire::from_proto(gap.until)?,
            has_other_streams: gap.has_other_streams,
            message: optional(gap.message)?,
        }),
    };
    Ok(FeedEvent {
        stream: required(proto.stream)?,
        at: Wire::from_proto(proto.at)?,
        kind,
    })
}

impl Wire for FeedEntry {
    type Proto = proto::FeedEntry;

    fn into_proto(self) -> Self::Proto {
        proto::FeedEntry {
            consumer: self.consumer.into_proto(),
            offset: self.offset,
            event: Some(Arc::unwrap_or_clone(self.event).into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        ensure(proto.offset > 0, "event offset")?;
        Ok(Self {
            consumer: Wire::from_proto(proto.consumer)?,
            offset: number(proto.offset)?,
            event: Arc::new(required(proto.event)?),
        })
    }
}

/// Converts a message's effect on its sender to the field `is_caught_up`.
pub(super) fn write_sender(sender: Sender) -> Option<bool> {
    (sender != Sender::Unchanged).then_some(sender == Sender::CaughtUp)
}

pub(super) fn read_sender(is_caught_up: Option<bool>) -> Sender {
    match is_caught_up {
        None => Sender::Unchanged,
        Some(true) => Sender::CaughtUp,
        Some(false) => Sender::Behind,
    }
}
