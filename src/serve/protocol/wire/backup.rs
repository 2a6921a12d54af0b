//! Conversions for `backup.proto`: backup contents and restore requests.

use ringpost_chat::features::backup::extent::Extent;
use ringpost_chat::features::import::{Imported, Portion};
use ringpost_chat::{
    Bookmark, Content, Cursor, Part, Receipt, SavedMessage, SavedRow, SavedStream, Section,
    Skipped, SortKey,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::field::{ensure, number, optional, required};
use super::proto::backup_cursor::last_archived;
use super::proto::{backup_cursor, backup_page, imported, restore_request, saved_row};
use super::{Wire, WireError, proto};
use crate::api::backup::{
    BackupPage, Block, Hidden, PageCursor, RestoreReply, RestoreRequest, RestoreStep,
};
use crate::link::Encoded;

impl<T: Wire<Proto: prost::Message> + Clone> Serialize for Encoded<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(&self.0.clone().encode_to_vec())
    }
}

impl<'de, T: Wire<Proto: prost::Message + Default>> Deserialize<'de> for Encoded<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let decoded = T::decode(<&[u8]>::deserialize(from)?);
        decoded.map(Self).map_err(de::Error::custom)
    }
}

impl Wire for SavedMessage {
    type Proto = proto::SavedMessage;

    fn into_proto(self) -> Self::Proto {
        proto::SavedMessage {
            message: Some(self.message.into_proto()),
            version: self.version.into_proto(),
            accepted_ms: self.accepted_ms,
            is_acked: self.is_acked,
            number: self.number,
            reactions: self.reactions.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            message: required(proto.message)?,
            version: Wire::from_proto(proto.version)?,
            accepted_ms: number(proto.accepted_ms)?,
            is_acked: proto.is_acked,
            number: number(proto.number)?,
            reactions: Wire::from_proto(proto.reactions)?,
        })
    }
}

impl Wire for SavedRow {
    type Proto = proto::SavedRow;

    fn into_proto(self) -> Self::Proto {
        proto::SavedRow {
            key: Some(self.key.into_proto()),
            state: Some(self.state.into_proto()),
            receipt: self.receipt.map(Wire::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            key: required(proto.key)?,
            state: required(proto.state)?,
            receipt: optional(proto.receipt)?,
        })
    }
}

impl Wire for Receipt {
    type Proto = saved_row::Receipt;

    fn into_proto(self) -> Self::Proto {
        saved_row::Receipt {
            version: self.version.into_proto(),
            name: Some(self.name.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            version: Wire::from_proto(proto.version)?,
            name: required(proto.name)?,
        })
    }
}

impl Wire for Extent {
    type Proto = proto::Extent;

    fn into_proto(self) -> Self::Proto {
        proto::Extent {
            stream: Some(self.stream.into_proto()),
            is_archived: self.is_archived,
            messages: self.messages,
            bytes: self.bytes,
            oldest_ms: self.oldest_ms,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            stream: required(proto.stream)?,
            is_archived: proto.is_archived,
            messages: number(proto.messages)?,
            bytes: number(proto.bytes)?,
            oldest_ms: number(proto.oldest_ms)?,
        })
    }
}

impl Wire for SavedStream {
    type Proto = proto::SavedStream;

    fn into_proto(self) -> Self::Proto {
        proto::SavedStream {
            stream: Some(self.stream.into_proto()),
            messages: self.messages.into_proto(),
            rows: self.rows.into_proto(),
            is_archived: self.is_archived,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let saved = Self {
            stream: required(proto.stream)?,
            messages: Vec::from_proto(proto.messages)?,
            rows: Vec::from_proto(proto.rows)?,
            is_archived: proto.is_archived,
        };
        let has_live_rows = saved.rows.iter().any(|row| !row.state.value.is_tombstone());
        ensure(!(saved.is_archived && has_live_rows), "archived row")?;
        let mut acks = saved.messages.iter().map(|message| message.is_acked);
        // Acknowledgments are cumulative, so acknowledged messages precede all others.
        let is_in_order = acks.clone().is_sorted_by(|one, next| one >= next);
        ensure(is_in_order, "order of acknowledged messages")?;
        let is_allowed = !saved.stream.is_room() || !acks.any(|is_acked| is_acked);
        ensure(is_allowed, "acknowledgment in a room")?;
        Ok(saved)
    }
}

impl Wire for Block {
    type Proto = proto::BackupBlock;

    fn into_proto(self) -> Self::Proto {
        let streams = self.0.into_proto();
        proto::BackupBlock { streams }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Vec::from_proto(proto.streams).map(Self)
    }
}

impl Wire for Content {
    type Proto = i32;

    fn into_proto(self) -> i32 {
        i32::from(match self {
            Self::Memory => backup_cursor::Content::Unspecified,
            Self::All => backup_cursor::Content::All,
            Self::Conversations => backup_cursor::Content::Conversations,
        })
    }

    fn from_proto(proto: i32) -> Result<Self, WireError> {
        let mut all = [Self::Memory, Self::All, Self::Conversations].into_iter();
        all.find(|content| content.into_proto() == proto)
            .ok_or(WireError::UnknownKind("content"))
    }
}

impl Wire for Section {
    type Proto = last_archived::Section;

    fn into_proto(self) -> Self::Proto {
        use last_archived::{Messages, Rows, Section as Kind, Tombstones};
        match self {
            Self::Messages(SortKey { version, offset }) => Kind::Messages(Messages {
                version: version.into_proto(),
                offset,
            }),
            Self::Rows(key) => Kind::Rows(Rows {
                key: key.map(Wire::into_proto),
            }),
            Self::Tombstones(member) => Kind::Tombstones(Tombstones {
                member: member.map(Wire::into_proto),
            }),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        use last_archived::Section as Kind;
        Ok(match proto {
            Kind::Messages(last) => Self::Messages(SortKey {
                version: Wire::from_proto(last.version)?,
                offset: number(last.offset)?,
            }),
            Kind::Rows(last) => Self::Rows(optional(last.key)?),
            Kind::Tombstones(last) => Self::Tombstones(optional(last.member)?),
        })
    }
}

impl Wire for Cursor {
    type Proto = proto::BackupCursor;

    fn into_proto(self) -> Self::Proto {
        use backup_cursor::{After, LastArchived, LastEntry, LastMessage};
        let after = match self.place {
            Bookmark::Start => None,
            Bookmark::Message(stream, position) => Some(After::Message(LastMessage {
                stream: Some(stream.into_proto()),
                position: Some(position.into_proto()),
            })),
            Bookmark::Rows(None) => Some(After::Messages(proto::Empty {})),
            Bookmark::Rows(Some((stream, key))) => Some(After::Entry(LastEntry {
                stream: Some(stream.into_proto()),
                key: Some(key.into_proto()),
            })),
            Bookmark::Backlog(through) => Some(After::Backlog(through)),
            Bookmark::Archived(stream, section) => Some(After::Archived(LastArchived {
                stream: Some(stream.into_proto()),
                section: Some(section.into_proto()),
            })),
        };
        proto::BackupCursor {
            backup: self.backup,
            content: self.content.into_proto(),
            partition: self.partition.into_proto(),
            after,
            ..proto::BackupCursor::default()
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        use backup_cursor::After;
        let place = match proto.after {
            None => Bookmark::Start,
            Some(After::Message(last)) => {
                Bookmark::Message(required(last.stream)?, required(last.position)?)
            }
            Some(After::Messages(_)) => Bookmark::Rows(None),
            Some(After::Entry(last)) => {
                Bookmark::Rows(Some((required(last.stream)?, required(last.key)?)))
            }
            Some(After::Backlog(through)) => Bookmark::Backlog(number(through)?),
            Some(After::Archived(last)) => {
                Bookmark::Archived(required(last.stream)?, required(last.section)?)
            }
        };
        Ok(Self {
            backup: proto.backup,
            content: Wire::from_proto(proto.content)?,
            partition: Wire::from_proto(proto.partition)?,
            place,
        })
    }
}

impl Wire for PageCursor {
    type Proto = proto::BackupCursor;

    fn into_proto(self) -> Self::Proto {
        proto::BackupCursor {
            messages_read: self.messages_read,
            messages_estimated: self.messages_estimated,
            ..self.cursor.into_proto()
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            messages_read: number(proto.messages_read)?,
            messages_estimated: number(proto.messages_estimated)?,
            cursor: Cursor::from_proto(proto)?,
        })
    }
}

impl Wire for Part {
    type Proto = proto::BackupPart;

    fn into_proto(self) -> Self::Proto {
        proto::BackupPart {
            streams: self.streams.into_proto(),
            next: self.next.map(Wire::into_proto),
            may_lack: self.may_lack,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            streams: Vec::from_proto(proto.streams)?,
            next: optional(proto.next)?,
            may_lack: proto.may_lack,
        })
    }
}

impl Wire for BackupPage {
    type Proto = proto::BackupPage;

    fn into_proto(self) -> Self::Proto {
        proto::BackupPage {
            block: Some(self.block.into_proto()),
            next: self.next.unwrap_or_default(),
            percent: self.percent,
            is_restoring: self.is_restoring,
            cluster_created_ms: self.cluster_created_ms,
            restored: self.restored,
            hidden: self.hidden.map(|it| backup_page::Hidden {
                room: it.room,
                history: it.history,
                members: it.members,
            }),
            may_lack: self.may_lack,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        // Only the last page reports 100 percent. This prevents an empty or truncated response from
        // being mistaken for the end of a backup.
        ensure(
            proto.next.is_empty() == (proto.percent == 100),
            "end of a backup",
        )?;
        Ok(Self {
            block: required(proto.block)?,
            next: Some(proto.next).filter(|next| !next.is_empty()),
            percent: proto.percent,
            is_restoring: proto.is_restoring,
            cluster_created_ms: number(proto.cluster_created_ms)?,
            restored: proto.restored,
            hidden: proto.hidden.map(|it| Hidden {
                room: it.room,
                history: it.history,
                members: it.members,
            }),
            may_lack: proto.may_lack,
        })
    }
}

impl Wire for RestoreRequest {
    type Proto = proto::RestoreRequest;

    fn into_proto(self) -> Self::Proto {
        use restore_request::{NumberedBlock, Step};
        let step = match self.step {
            RestoreStep::Begin => Step::Begin(proto::Empty {}),
            RestoreStep::Check(extents) => Step::Check(restore_request::Check {
                extents: extents.into_proto(),
            }),
            RestoreStep::Block {
                number,
                block,
                accepts_loss,
            } => Step::Block(NumberedBlock {
                number,
                accepts_loss,
                block: Some(block.into_proto()),
            }),
            RestoreStep::Finish { blocks } => Step::Finish(blocks),
            RestoreStep::Import(portions) => Step::Import(restore_request::Import {
                portions: portions.into_proto(),
            }),
            RestoreStep::CheckImport(portions) => Step::CheckImport(restore_request::Import {
                portions: portions.into_proto(),
            }),
        };
        proto::RestoreRequest {
            backup: self.backup,
            step: Some(step),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        use restore_request::Step;
        let step = match proto.step.ok_or(WireError::UnknownKind("step"))? {
            Step::Begin(_) => RestoreStep::Begin,
            Step::Block(numbered) => RestoreStep::Block {
                number: number(numbered.number)?,
                block: required(numbered.block)?,
                accepts_loss: numbered.accepts_loss,
            },
            Step::Check(check) => RestoreStep::Check(Wire::from_proto(check.extents)?),
            Step::Finish(blocks) => RestoreStep::Finish {
                blocks: number(blocks)?,
            },
            Step::Import(import) => RestoreStep::Import(Wire::from_proto(import.portions)?),
            Step::CheckImport(it) => RestoreStep::CheckImport(Wire::from_proto(it.portions)?),
        };
        let backup = proto.backup;
        Ok(Self { backup, step })
    }
}

impl Wire for RestoreReply {
    type Proto = proto::RestoreReply;

    fn into_proto(self) -> Self::Proto {
        proto::RestoreReply {
            blocks: self.blocks,
            skipped: Some(self.skipped.into_proto()),
            imported: self.imported.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            blocks: number(proto.blocks)?,
            skipped: required(proto.skipped)?,
            imported: Wire::from_proto(proto.imported)?,
        })
    }
}

impl Wire for Portion {
    type Proto = proto::Portion;

    fn into_proto(self) -> Self::Proto {
        proto::Portion {
            room: self.room.into_proto(),
            lines: self.lines,
            digest: self.digest,
            is_last: self.is_last,
            replaces: self.replaces,
            pending: self.pending,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            room: Wire::from_proto(proto.room)?,
            lines: proto.lines,
            digest: proto.digest,
            is_last: proto.is_last,
            replaces: proto.replaces,
            pending: proto.pending,
        })
    }
}

impl Wire for Imported {
    type Proto = proto::Imported;

    fn into_proto(self) -> Self::Proto {
        let line = |(index, reason)| imported::Line { index, reason };
        proto::Imported {
            ignored: self.ignored.into_iter().map(line).collect(),
            expired: self.expired,
            digest: self.digest,
            skipped: self.skipped.into_iter().map(line).collect(),
            pending: self.pending,
            dedupe_ms: self.dedupe_ms,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let line = |line: imported::Line| (line.index, line.reason);
        Ok(Self {
            ignored: proto.ignored.into_iter().map(line).collect(),
            expired: proto.expired,
            digest: proto.digest,
            skipped: proto.skipped.into_iter().map(line).collect(),
            pending: proto.pending,
            dedupe_ms: proto.dedupe_ms,
        })
    }
}

impl Wire for Skipped {
    type Proto = proto::Skipped;

    fn into_proto(self) -> Self::Proto {
        proto::Skipped {
            expired: self.expired,
            removed: self.removed,
            overtaken: self.overtaken,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        // A block has far fewer than 2^32 messages. The bound ensures that sums of these counts
        // cannot overflow.
        let count = |field: u64| number::<u32>(field).map(u64::from);
        Ok(Self {
            expired: count(proto.expired)?,
            removed: count(proto.removed)?,
            overtaken: count(proto.overtaken)?,
        })
    }
}
