//! Conversions for `store.proto`: partition data, in the format shared by links and the journal.

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use ringpost_chat::SyncState;
use ringpost_chat::{
    AgePoint, Chunk, Count, Entry, Epoch, EpochId, ExpiryState, History, Mentions, Message,
    MessageFields, MessageKey, Meta, Offset, OpenTimeout, Operation, Position, Process, Recount,
    SnapshotMeta, StreamHash, StreamState, Timeline, Versioned,
};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_replication::{ReplicaExtent, ResumePoint, RetainedOperation};

use super::archive::read_stubs;
use super::changes::{
    read_change, read_change_message, read_revision, write_change, write_revision,
};
use super::feed::{read_feed_change, write_feed_change};
use super::feed::{read_sender, write_sender};
use super::field::{ensure, list, number, optional, required, text};
use super::proto::{chunk, operation, snapshot_meta, stream_key};
use super::{Wire, WireError, proto};

/// Returns whether the offsets are strictly increasing and within `1..=end`.
pub(super) fn is_rising(offsets: impl Iterator<Item = Offset>, end: Offset) -> bool {
    let all = std::iter::once(0).chain(offsets).chain([end + 1]);
    all.is_sorted_by(|one, next| one < next)
}

impl Wire for StreamKey {
    type Proto = proto::StreamKey;

    fn into_proto(self) -> Self::Proto {
        let name = Bytes::copy_from_slice(self.as_str().as_bytes());
        let kind = match self {
            Self::Inbox(_) => stream_key::Kind::Inbox(name),
            Self::Room(_) => stream_key::Kind::Room(name),
        };
        proto::StreamKey { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let key = match proto.kind.ok_or(WireError::UnknownKind("stream"))? {
            stream_key::Kind::Inbox(user) => UserId::new(text(&user)?).map(Self::Inbox),
            stream_key::Kind::Room(room) => RoomName::new(text(&room)?).map(Self::Room),
        };
        key.map_err(|_| WireError::Invalid("stream name"))
    }
}

impl Wire for Message {
    type Proto = proto::Message;

    fn into_proto(self) -> Self::Proto {
        // The sender, ID, metadata and body are consecutive parts of one string. The fields are
        // zero-copy slices of it.
        let mut text = Bytes::from_owner(Arc::<[u8]>::from(Arc::clone(self.text())));
        let (meta, body) = self.meta_and_body();
        proto::Message {
            meta: write_meta(meta, &text),
            session: meta.session.map(|session| session.0),
            sender: text.split_to(self.from().len()),
            id: text.split_to(self.id().len()),
            body: {
                text.advance(text.len() - body.len());
                text
            },
            ts_ms: self.ts_ms,
            notify: self.notify,
            is_from_backend: self.is_from_backend(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let fields = MessageFields {
            sender: text(&proto.sender)?,
            id: text(&proto.id)?,
            meta: read_meta(proto.session, proto.meta.as_deref())?,
            body: text(&proto.body)?,
            ts_ms: number(proto.ts_ms)?,
            notify: proto.notify,
            is_from_backend: proto.is_from_backend,
        };
        fields.validate().map_err(WireError::Invalid)
    }
}

/// Converts a message's [`Meta`], except for its session. Returns `None` if nothing else is set.
/// The text fields are zero-copy slices of `text`.
pub(super) fn write_meta(meta: Meta<'_>, text: &Bytes) -> Option<Box<proto::Meta>> {
    let session = meta.session;
    (meta
        != Meta {
            session,
            ..Meta::default()
        })
    .then(|| {
        let [session_info, room_info, tags] =
            meta.texts().map(|part| text.slice_ref(part.as_bytes()));
        Box::new(proto::Meta {
            session_info,
            room_info,
            tags,
            is_unsigned: meta.is_unsigned,
            except: meta.except.map(|session| session.0),
            state: meta.state.map(Wire::into_proto),
            timeout_s: (meta.timeout != OpenTimeout::default())
                .then(|| meta.timeout.seconds().into()),
            is_truncated: meta.is_truncated,
            is_silent: meta.is_silent,
            mentions: meta
                .mentions
                .map(|users| text.slice_ref(users.0.as_bytes())),
            reactions: text.slice_ref(meta.reactions.as_bytes()),
            change: meta.change.map(|change| write_change(change, text)),
        })
    })
}

/// Reads a message's [`Meta`]. The caller must [validate](ringpost_chat::validate_meta) it.
pub(super) fn read_meta(
    session: Option<u64>,
    proto: Option<&proto::Meta>,
) -> Result<Meta<'_>, WireError> {
    let session = session.map(SessionId);
    let Some(proto) = proto else {
        return Ok(Meta {
            session,
            ..Meta::default()
        });
    };
    let timeout = proto
        .timeout_s
        .map_or(Some(OpenTimeout::default()), |seconds| {
            OpenTimeout::from_seconds(seconds.into())
        });
    Ok(Meta {
        session,
        except: proto.except.map(SessionId),
        session_info: text(&proto.session_info)?,
        room_info: text(&proto.room_info)?,
        tags: text(&proto.tags)?,
        is_unsigned: proto.is_unsigned,
        state: optional(proto.state)?,
        timeout: timeout.ok_or(WireError::Invalid("timeout"))?,
        is_truncated: proto.is_truncated,
        is_silent: proto.is_silent,
        mentions: proto
            .mentions
            .as_deref()
            .map(text)
            .transpose()?
            .map(Mentions),
        reactions: text(&proto.reactions)?,
        change: proto.change.as_ref().map(read_change).transpose()?,
    })
}

impl Wire for MessageKey {
    type Proto = proto::MessageKey;

    fn into_proto(self) -> Self::Proto {
        let key = u128::from_be_bytes(self.0);
        #[expect(clippy::cast_possible_truncation, reason = "each half is cut out")]
        let (high, low) = ((key >> 64) as u64, key as u64);
        proto::MessageKey { high, low }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let key = u128::from(proto.high) << 64 | u128::from(proto.low);
        Ok(Self(key.to_be_bytes()))
    }
}

impl Wire for StreamHash {
    type Proto = u64;

    fn into_proto(self) -> Self::Proto {
        self.0
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self(proto))
    }
}

impl Wire for Process {
    type Proto = proto::Process;

    fn into_proto(self) -> Self::Proto {
        proto::Process {
            started_ms: self.started_ms,
            id: self.id,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            started_ms: proto.started_ms,
            id: proto.id,
        })
    }
}

impl Wire for EpochId {
    type Proto = proto::EpochId;

    fn into_proto(self) -> Self::Proto {
        proto::EpochId {
            generation: self.generation,
            number: self.number,
            started_us: self.started_us,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            generation: proto.generation,
            number: proto.number,
            started_us: proto.started_us,
        })
    }
}

impl Wire for Position {
    type Proto = proto::Position;

    fn into_proto(self) -> Self::Proto {
        proto::Position {
            epoch: Some(self.epoch.into_proto()),
            offset: self.offset,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            epoch: required(proto.epoch)?,
            offset: number(proto.offset)?,
        })
    }
}

impl Wire for Epoch {
    type Proto = proto::Epoch;

    fn into_proto(self) -> Self::Proto {
        proto::Epoch {
            id: Some(self.id.into_proto()),
            first: self.first,
            last: self.last,
            lossy: self.lossy,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let epoch = Self {
            id: required(proto.id)?,
            first: number(proto.first)?,
            last: number(proto.last)?,
            lossy: proto.lossy,
        };
        ensure(epoch.id.number > 0, "epoch")?;
        ensure((1..=epoch.last + 1).contains(&epoch.first), "epoch range")?;
        Ok(epoch)
    }
}

impl Wire for History {
    type Proto = Vec<proto::Epoch>;

    fn into_proto(self) -> Self::Proto {
        self.0.into_proto()
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let epochs = Vec::<Epoch>::from_proto(proto)?;
        let is_in_order = epochs.is_sorted_by(|one, next| one.last < next.first);
        ensure(is_in_order, "order of epochs")?;
        Ok(Self(epochs))
    }
}

impl Wire for ReplicaExtent {
    type Proto = proto::ReplicaExtent;

    fn into_proto(self) -> Self::Proto {
        proto::ReplicaExtent {
            epochs: self.history.into_proto(),
            complete_through: self.complete_through,
            tail: self.tail,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            history: History::from_proto(proto.epochs)?,
            complete_through: number(proto.complete_through)?,
            tail: number(proto.tail)?,
        })
    }
}

impl Wire for RetainedOperation<Operation> {
    type Proto = proto::RetainedOperation;

    fn into_proto(self) -> Self::Proto {
        proto::RetainedOperation {
            before: self.before,
            operation: Some(self.operation.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            before: number(proto.before)?,
            operation: required(proto.operation)?,
        })
    }
}

impl Wire for Operation {
    type Proto = proto::Operation;

    #[expect(clippy::too_many_lines, reason = "one arm for each kind of operation")]
    fn into_proto(self) -> Self::Proto {
        let feed = write_feed_change(&self);
        let plain = match self {
            Self::Reported(reported) => reported.operation.clone(),
            plain => plain,
        };
        let kind = match plain {
            Self::Append {
                stream,
                key,
                message,
                version,
                age_ms,
                is_restored,
                count,
                reactions,
            } => operation::Kind::Append(operation::Append {
                reactions: reactions.into_proto(),
                stream: Some(stream.into_proto()),
                key: Some(key.into_proto()),
                message: Some(message.into_proto()),
                version: version.into_proto(),
                age_ms,
                is_restored,
                number: count.number,
                is_caught_up: write_sender(count.sender),
            }),
            Self::Recount { stream, recount } => operation::Kind::Recount(operation::Recount {
                stream: Some(stream.into_proto()),
                dropped: recount.dropped.into_proto(),
                uncounted: recount.uncounted.into_proto(),
                stored_from: recount.stored_from,
                newest_dropped: recount.newest_dropped.map(Wire::into_proto),
            }),
            Self::Change {
                stream,
                key,
                target,
                after,
                change,
                version,
            } => operation::Kind::Change(operation::Change {
                stream: Some(stream.into_proto()),
                key: key.map(Wire::into_proto),
                target,
                after,
                change: Some(change.into_proto()),
                version: version.into_proto(),
            }),
            Self::Load { stream, record } => operation::Kind::Load(operation::Load {
                stream: Some(stream.into_proto()),
                record: Some(record.into_proto()),
            }),
            Self::Compact {
                stream,
                target,
                through,
            } => operation::Kind::Compact(operation::Compact {
                stream: Some(stream.into_proto()),
                target,
                through,
            }),
            Self::Read { stream, through } => operation::Kind::Read(operation::Read {
                stream: Some(stream.into_proto()),
                through,
            }),
            Self::Drop { stream, through } => operation::Kind::Drop(operation::Drop {
                stream: Some(stream.into_proto()),
                through,
            }),
            Self::Evict { stream, offsets } => operation::Kind::Evict(operation::Evict {
                stream: Some(stream.into_proto()),
                offsets,
            }),
            Self::SkipTo(offset) => operation::Kind::SkipTo(offset),
            Self::RememberId(id, user) => operation::Kind::RememberId(operation::RememberId {
                key: Some(id.into_proto()),
                user: user.map(Wire::into_proto),
            }),
            Self::ExpireIds(through) => operation::Kind::ExpireIds(through),
            Self::ExpireLowWatermarks(through) => operation::Kind::ExpireLowWatermarks(through),
            Self::Put {
                stream,
                key,
                state,
                through,
            } => operation::Kind::Put(operation::Put {
                stream: Some(stream.into_proto()),
                key: Some(key.into_proto()),
                state: Some(state.into_proto()),
                through,
            }),
            Self::MarkRead { stream, members } => {
                let member = |(user, state): (UserId, Versioned)| operation::mark_read::Member {
                    user: user.into_proto(),
                    state: Some(state.into_proto()),
                };
                operation::Kind::MarkRead(operation::MarkRead {
                    stream: Some(stream.into_proto()),
                    members: members.into_iter().map(member).collect(),
                })
            }
            Self::ExpireRoomTombstones(last) => operation::Kind::ExpireRoomTombstones(last),
            Self::ExpireTombstones(through) => operation::Kind::ExpireTombstones(through),
            Self::ExpireEpochs(through) => operation::Kind::ExpireEpochs(through),
            Self::Age { by_ms, longest_ms } => {
                operation::Kind::Age(operation::Age { by_ms, longest_ms })
            }
            Self::Settle {
                consumer,
                stream,
                offsets,
            } => operation::Kind::Settle(operation::Settle {
                consumer: consumer.into_proto(),
                stream: Some(stream.into_proto()),
                offsets,
            }),
            Self::Notified(inbox) => operation::Kind::Notified(inbox.into_proto()),
            Self::Archived {
                stream,
                offsets,
                sequence,
            } => operation::Kind::Archived(operation::Archived {
                stream: Some(stream.into_proto()),
                offsets,
                sequence: Some(sequence.into_proto()),
            }),
            Self::Sync { sequence, stubs } => operation::Kind::Sync(operation::Sync {
                sequence: Some(sequence.into_proto()),
                stubs: stubs.into_proto(),
            }),
            Self::Unsync => operation::Kind::Unsync(proto::Empty {}),
            Self::Passivate { room, top } => operation::Kind::Passivate(operation::Passivate {
                room: Some(room.into_proto()),
                top,
            }),
            Self::Activate(activation) => {
                operation::Kind::Activate(Arc::unwrap_or_clone(activation).into_proto())
            }
            Self::Unindex {
                inbox,
                room,
                archived,
            } => operation::Kind::Unindex(operation::Unindex {
                inbox: Some(inbox.into_proto()),
                room: room.into_proto(),
                archived: Some(archived.into_proto()),
            }),
            Self::Barrier | Self::Reported(_) => operation::Kind::Barrier(proto::Empty {}),
        };
        proto::Operation {
            kind: Some(kind),
            feed,
        }
    }

    #[expect(clippy::too_many_lines, reason = "one match arm per operation")]
    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let plain = match proto.kind.ok_or(WireError::UnknownKind("operation"))? {
            operation::Kind::Append(append) => Self::Append {
                stream: required(append.stream)?,
                key: required(append.key)?,
                message: required(append.message)?,
                version: Wire::from_proto(append.version)?,
                age_ms: number(append.age_ms)?,
                is_restored: append.is_restored,
                reactions: Wire::from_proto(append.reactions)?,
                count: Count {
                    number: number(append.number)?,
                    sender: read_sender(append.is_caught_up),
                },
            },
            operation::Kind::Settle(settle) => Self::Settle {
                consumer: Wire::from_proto(settle.consumer)?,
                stream: required(settle.stream)?,
                offsets: list(settle.offsets, number)?,
            },
            operation::Kind::Notified(inbox) => Self::Notified(Wire::from_proto(inbox)?),
            operation::Kind::Recount(recount) => Self::Recount {
                stream: required(recount.stream)?,
                recount: Recount {
                    dropped: Vec::from_proto(recount.dropped)?,
                    uncounted: Vec::from_proto(recount.uncounted)?,
                    stored_from: number(recount.stored_from)?,
                    newest_dropped: optional(recount.newest_dropped)?,
                },
            },
            operation::Kind::Change(change) => Self::Change {
                stream: required(change.stream)?,
                key: optional(change.key)?,
                target: number(change.target)?,
                after: number(change.after)?,
                change: read_change_message(change.change)?,
                version: Wire::from_proto(change.version)?,
            },
            operation::Kind::Load(load) => Self::Load {
                stream: required(load.stream)?,
                record: Box::new(required(load.record)?),
            },
            operation::Kind::Compact(compact) => Self::Compact {
                stream: required(compact.stream)?,
                target: number(compact.target)?,
                through: number(compact.through)?,
            },
            operation::Kind::Read(read) => Self::Read {
                stream: required(read.stream)?,
                through: number(read.through)?,
            },
            operation::Kind::Drop(drop) => Self::Drop {
                stream: required(drop.stream)?,
                through: number(drop.through)?,
            },
            operation::Kind::Evict(evict) => Self::Evict {
                stream: required(evict.stream)?,
                offsets: list(evict.offsets, number)?,
            },
            operation::Kind::SkipTo(offset) => Self::SkipTo(number(offset)?),
            operation::Kind::RememberId(id) => {
                Self::RememberId(required(id.key)?, optional(id.user)?)
            }
            operation::Kind::ExpireIds(through) => Self::ExpireIds(number(through)?),
            operation::Kind::ExpireLowWatermarks(through) => {
                Self::ExpireLowWatermarks(number(through)?)
            }
            operation::Kind::Put(put) => Self::Put {
                stream: required(put.stream)?,
                key: required(put.key)?,
                state: required(put.state)?,
                through: number(put.through)?,
            },
            operation::Kind::MarkRead(read) => Self::MarkRead {
                stream: required(read.stream)?,
                members: list(read.members, |member| {
                    Ok((UserId::from_proto(member.user)?, required(member.state)?))
                })?,
            },
            operation::Kind::ExpireRoomTombstones(last) => {
                Self::ExpireRoomTombstones(number(last)?)
            }
            operation::Kind::ExpireTombstones(through) => Self::ExpireTombstones(number(through)?),
            operation::Kind::ExpireEpochs(through) => Self::ExpireEpochs(number(through)?),
            operation::Kind::Age(age) => Self::Age {
                by_ms: number(age.by_ms)?,
                longest_ms: number(age.longest_ms)?,
            },
            operation::Kind::Archived(archived) => Self::Archived {
                stream: required(archived.stream)?,
                offsets: list(archived.offsets, number)?,
                sequence: required(archived.sequence)?,
            },
            operation::Kind::Sync(sync) => Self::Sync {
                sequence: required(sync.sequence)?,
                stubs: read_stubs(sync.stubs)?,
            },
            operation::Kind::Unsync(_) => Self::Unsync,
            operation::Kind::Passivate(passivate) => Self::Passivate {
                room: required(passivate.room)?,
                top: number(passivate.top)?,
            },
            operation::Kind::Activate(activate) => {
                Self::Activate(Arc::new(Wire::from_proto(activate)?))
            }
            operation::Kind::Unindex(unindex) => Self::Unindex {
                inbox: required(unindex.inbox)?,
                room: Wire::from_proto(unindex.room)?,
                archived: required(unindex.archived)?,
            },
            operation::Kind::Barrier(_) => Self::Barrier,
        };
        match proto.feed {
            Some(change) => read_feed_change(plain, *change),
            None => Ok(plain),
        }
    }
}

impl Wire for StreamState {
    type Proto = proto::StreamState;

    fn into_proto(self) -> Self::Proto {
        // `unchanged` is delta-encoded, which yields shorter varints.
        let before = std::iter::once(&self.after).chain(&self.unchanged);
        let pairs = self.unchanged.iter().zip(before);
        proto::StreamState {
            unchanged: pairs
                .map(|(offset, before)| offset.saturating_sub(*before))
                .collect(),
            key: Some(self.key.into_proto()),
            now_ms: self.now_ms,
            read: self.read,
            low_watermark: self.low_watermark,
            complete_after: self.complete_after,
            last: self.last,
            has_dropped: self.has_dropped,
            notice: self.notice,
            entries: self.entries.into_proto(),
            after: self.after,
            through: self.through,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let unchanged = proto
            .unchanged
            .iter()
            .scan(proto.after, |offset, distance| {
                *offset = offset.saturating_add(*distance);
                Some(*offset)
            });
        let stream = Self {
            unchanged: unchanged.collect(),
            key: required(proto.key)?,
            now_ms: number(proto.now_ms)?,
            read: number(proto.read)?,
            low_watermark: number(proto.low_watermark)?,
            complete_after: number(proto.complete_after)?,
            last: number(proto.last)?,
            has_dropped: proto.has_dropped,
            notice: number(proto.notice)?,
            entries: Vec::from_proto(proto.entries)?,
            after: number(proto.after)?,
            through: number(proto.through)?,
        };
        let first = stream.entries.first();
        let is_after = first.is_none_or(|first| first.offset > stream.after);
        ensure(
            is_after && stream.after <= stream.through,
            "range of entries",
        )?;
        let offsets = stream.entries.iter().map(|entry| entry.offset);
        ensure(is_rising(offsets, stream.through), "order of entries")?;
        let is_alone = |offset: &Offset| {
            let entry = stream
                .entries
                .binary_search_by_key(offset, |entry| entry.offset);
            *offset > stream.after && entry.is_err()
        };
        ensure(
            is_rising(stream.unchanged.iter().copied(), stream.through)
                && stream.unchanged.iter().all(is_alone),
            "order of unchanged entries",
        )?;
        let is_within = |entry: &Entry| !entry.is_touched_after(stream.last);
        ensure(stream.entries.iter().all(is_within), "change offset")?;
        Ok(stream)
    }
}

impl Wire for ResumePoint<(StreamKey, Offset)> {
    type Proto = proto::ResumePoint;

    fn into_proto(self) -> Self::Proto {
        proto::ResumePoint {
            stream: Some(self.cursor.0.into_proto()),
            through: self.cursor.1,
            end: self.end,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            cursor: (required(proto.stream)?, number(proto.through)?),
            end: number(proto.end)?,
        })
    }
}

impl Wire for Entry {
    type Proto = proto::Entry;

    fn into_proto(self) -> Self::Proto {
        proto::Entry {
            offset: self.offset,
            at_ms: self.at_ms,
            number: self.number,
            version: self.version.into_proto(),
            is_restored: self.is_restored(),
            rewritten_at: self.rewritten_at(),
            loaded_from: self.loaded_from().map(Wire::into_proto),
            revision: self.revision().map(write_revision).map(Box::new),
            message: Some(self.message.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let offset = number(proto.offset)?;
        let at_ms = number(proto.at_ms)?;
        let message = required(proto.message)?;
        let version = Wire::from_proto(proto.version)?;
        let mut entry = Self::new(offset, at_ms, message, version, proto.is_restored);
        entry.number = number(proto.number)?;
        if proto.rewritten_at > 0 {
            entry.set_rewritten_at(number(proto.rewritten_at)?);
        }
        if let Some(position) = optional(proto.loaded_from)? {
            entry.set_loaded_from(position);
        }
        if let Some(revision) = proto.revision {
            read_revision(*revision, &mut entry)?;
        }
        Ok(entry)
    }
}

impl Wire for SnapshotMeta {
    type Proto = proto::SnapshotMeta;

    fn into_proto(self) -> Self::Proto {
        let low_watermark =
            |(StreamHash(stream), offset)| snapshot_meta::LowWatermark { stream, offset };
        let [webhook_events, archive_events] = self.feed;
        proto::SnapshotMeta {
            webhook_events,
            archive_events,
            streams: self.streams.into_proto(),
            low_watermarks: self.low_watermarks.into_iter().map(low_watermark).collect(),
            default_low_watermark: self.default_low_watermark,
            clock: self.clock.into_proto(),
            expired: Some(self.expired.into_proto()),
            timeline: self.timeline.into_proto(),
            stubs: self.stubs.into_proto(),
            sequence: Some(self.sync.sequence.into_proto()),
            synced_at: self.sync.synced_at,
            unsynced_at: self.sync.unsynced_at,
            unindexed: self.unindexed.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let feed = [proto.webhook_events, proto.archive_events];
        ensure(
            feed.iter().all(|offsets| offsets.is_sorted()),
            "order of events",
        )?;
        Ok(Self {
            feed,
            streams: Vec::from_proto(proto.streams)?,
            low_watermarks: list(proto.low_watermarks, |low_watermark| {
                Ok((
                    StreamHash(low_watermark.stream),
                    number(low_watermark.offset)?,
                ))
            })?,
            default_low_watermark: number(proto.default_low_watermark)?,
            clock: Wire::from_proto(proto.clock)?,
            expired: required(proto.expired)?,
            timeline: Wire::from_proto(proto.timeline)?,
            stubs: read_stubs(proto.stubs)?,
            sync: SyncState {
                sequence: required(proto.sequence)?,
                synced_at: number(proto.synced_at)?,
                unsynced_at: number(proto.unsynced_at)?,
            },
            unindexed: Vec::from_proto(proto.unindexed)?,
        })
    }
}

impl Wire for ExpiryState {
    type Proto = snapshot_meta::ExpiryState;

    fn into_proto(self) -> Self::Proto {
        snapshot_meta::ExpiryState {
            through: self.through,
            offset: self.offset,
            ids: self.ids,
            rooms: self.rooms,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            through: number(proto.through)?,
            offset: number(proto.offset)?,
            ids: number(proto.ids)?,
            rooms: number(proto.rooms)?,
        })
    }
}

impl Wire for Timeline {
    type Proto = Vec<snapshot_meta::Point>;

    fn into_proto(self) -> Self::Proto {
        let point = |AgePoint { age_ms, offset }| snapshot_meta::Point { age_ms, offset };
        self.0.into_iter().map(point).collect()
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let points = list(proto, |point| {
            let age_ms = number(point.age_ms)?;
            let offset = number(point.offset)?;
            Ok(AgePoint { age_ms, offset })
        })?;
        let is_in_order =
            points.is_sorted_by(|one, next| one.age_ms >= next.age_ms && one.offset < next.offset);
        ensure(is_in_order, "order of the timeline")?;
        Ok(Self(points))
    }
}

impl Wire for Chunk {
    type Proto = proto::Chunk;

    fn into_proto(self) -> Self::Proto {
        let accepted = |(key, offset): (MessageKey, _)| chunk::Accepted {
            key: Some(key.into_proto()),
            offset,
        };
        proto::Chunk {
            streams: self.streams.into_proto(),
            rows: self.rows.into_proto(),
            feed: self.feed.into_proto(),
            ids: self.ids.into_iter().map(accepted).collect(),
            meta: self.meta.map(Wire::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            streams: Vec::from_proto(proto.streams)?,
            rows: Vec::from_proto(proto.rows)?,
            feed: Vec::from_proto(proto.feed)?,
            ids: list(proto.ids, |id| Ok((required(id.key)?, number(id.offset)?)))?,
            meta: optional(proto.meta)?,
        })
    }
}
