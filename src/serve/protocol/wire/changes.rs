//! Conversions for the message changes in `store.proto`, such as edits and appends.

use bytes::Bytes;
use ringpost_chat::{
    ChangeKind, ChangeStep, Compacted, Ending, Entry, Message, MessageChange, MessageState,
    Revision,
};
use ringpost_common::id::SessionId;

use super::field::{ensure, list, number, required, text};
use super::proto::message_change::Kind;
use super::proto::revision;
use super::{Wire, WireError, proto};

impl Wire for MessageState {
    type Proto = i32;

    fn into_proto(self) -> i32 {
        i32::from(match self {
            Self::Open => proto::MessageState::Open,
            Self::Cancelled => proto::MessageState::Cancelled,
            Self::Edited => proto::MessageState::Edited,
            Self::Deleted => proto::MessageState::Deleted,
            Self::TimedOut => proto::MessageState::TimedOut,
        })
    }

    fn from_proto(proto: i32) -> Result<Self, WireError> {
        match proto::MessageState::try_from(proto) {
            Ok(proto::MessageState::Open) => Ok(Self::Open),
            Ok(proto::MessageState::Cancelled) => Ok(Self::Cancelled),
            Ok(proto::MessageState::Edited) => Ok(Self::Edited),
            Ok(proto::MessageState::Deleted) => Ok(Self::Deleted),
            Ok(proto::MessageState::TimedOut) => Ok(Self::TimedOut),
            Ok(proto::MessageState::Unspecified) | Err(_) => Err(WireError::UnknownKind("state")),
        }
    }
}

impl Wire for ChangeKind {
    type Proto = i32;

    fn into_proto(self) -> i32 {
        i32::from(match self {
            Self::Edit => Kind::Edit,
            Self::Delete => Kind::Delete,
            Self::Append => Kind::Append,
            Self::Finish => Kind::Finish,
            Self::Cancel => Kind::Cancel,
            Self::Replace => Kind::Replace,
            Self::React => Kind::React,
            Self::Unreact => Kind::Unreact,
            Self::RoomData => Kind::RoomData,
            Self::Prefs => Kind::Prefs,
        })
    }

    fn from_proto(proto: i32) -> Result<Self, WireError> {
        match Kind::try_from(proto) {
            Ok(Kind::Edit) => Ok(Self::Edit),
            Ok(Kind::Delete) => Ok(Self::Delete),
            Ok(Kind::Append) => Ok(Self::Append),
            Ok(Kind::Finish) => Ok(Self::Finish),
            Ok(Kind::Cancel) => Ok(Self::Cancel),
            Ok(Kind::Replace) => Ok(Self::Replace),
            Ok(Kind::React) => Ok(Self::React),
            Ok(Kind::Unreact) => Ok(Self::Unreact),
            Ok(Kind::RoomData) => Ok(Self::RoomData),
            Ok(Kind::Prefs) => Ok(Self::Prefs),
            Ok(Kind::Unspecified) | Err(_) => Err(WireError::UnknownKind("change")),
        }
    }
}

/// Converts a change's metadata. The author and target are zero-copy slices of `text`.
pub(super) fn write_change(change: MessageChange<'_>, text: &Bytes) -> proto::MessageChange {
    proto::MessageChange {
        kind: change.kind.into_proto(),
        author: text.slice_ref(change.author.as_bytes()),
        target: text.slice_ref(change.target.as_bytes()),
        offset: change.offset,
        version: change.version.into_proto(),
        count: change.count,
    }
}

pub(super) fn read_change(proto: &proto::MessageChange) -> Result<MessageChange<'_>, WireError> {
    Ok(MessageChange {
        kind: ChangeKind::from_proto(proto.kind)?,
        count: proto.count,
        author: text(&proto.author)?,
        target: text(&proto.target)?,
        offset: number(proto.offset)?,
        version: Wire::from_proto(proto.version)?,
    })
}

/// Reads a message, which must be a change to another message.
pub(super) fn read_change_message(proto: Option<proto::Message>) -> Result<Message, WireError> {
    let change: Message = required(proto)?;
    ensure(change.is_change() && !change.is_patch(), "change")?;
    Ok(change)
}

pub(super) fn write_revision(revision: &Revision) -> proto::Revision {
    let step = |step: &ChangeStep| revision::Step {
        offset: step.offset,
        version: step.version.into_proto(),
        change: Some(step.change.clone().into_proto()),
    };
    let reacted = revision.reactions.as_deref();
    proto::Revision {
        reactions: reacted.and_then(|log| log.compacted.clone().into_proto()),
        reacted_offset: reacted.map_or(0, |log| log.offset),
        reacted_version: reacted.map_or(0, |log| log.version.into_proto()),
        offset: revision.compacted.offset,
        version: revision.compacted.version.into_proto(),
        except: revision.compacted.except.map(|session| session.0),
        steps: revision.all_steps().map(step).collect(),
        ending_offset: revision.ending.map_or(0, |ending| ending.offset),
        ending_version: revision
            .ending
            .map_or(0, |ending| ending.version.into_proto()),
    }
}

/// Reads a message's changes into its entry.
pub(super) fn read_revision(proto: proto::Revision, entry: &mut Entry) -> Result<(), WireError> {
    let compacted = Compacted {
        offset: number(proto.offset)?,
        version: Wire::from_proto(proto.version)?,
        except: proto.except.map(SessionId),
    };
    let steps = list(proto.steps, |step| {
        Ok(ChangeStep {
            offset: number(step.offset)?,
            version: Wire::from_proto(step.version)?,
            change: read_change_message(step.change)?,
        })
    })?;
    let reacted = (
        number(proto.reacted_offset)?,
        Wire::from_proto(proto.reacted_version)?,
    );
    for (last_folded, are_reactions) in [(compacted.offset, false), (reacted.0, true)] {
        let own = steps
            .iter()
            .filter(|step| step.change.is_reaction() == are_reactions);
        let offsets = [entry.offset]
            .into_iter()
            .chain((last_folded > 0).then_some(last_folded));
        let offsets = offsets.chain(own.map(|step| step.offset));
        ensure(
            offsets.is_sorted_by(|one, next| one < next),
            "order of changes",
        )?;
    }
    entry.set_reactions(Wire::from_proto(proto.reactions)?, reacted.0, reacted.1);
    let offset = proto.ending_offset;
    let version = Wire::from_proto(proto.ending_version)?;
    entry.set_changes(
        compacted,
        (offset > 0).then_some(Ending { offset, version }),
        steps,
    );
    let is_change = (entry.offset + 1..=entry.last_change()).contains(&offset);
    ensure(offset == 0 || is_change, "end of an open message")
}
