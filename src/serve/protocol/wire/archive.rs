//! Conversions for the messages in `store.proto` that tie a partition to the archive.

use ringpost_chat::{
    Activation, ListRow, MessageKey, RoomHash, RoomImage, Row, Sequence, StreamState, Stub,
};
use ringpost_cluster::ring::PartitionId;

use super::field::{ensure, number, required};
use super::proto;
use super::{Wire, WireError};

impl Wire for Sequence {
    type Proto = proto::Sequence;

    fn into_proto(self) -> Self::Proto {
        proto::Sequence {
            generation: self.generation,
            writes: self.writes,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            generation: number(proto.generation)?,
            writes: number(proto.writes)?,
        })
    }
}

impl Wire for (PartitionId, Sequence) {
    type Proto = proto::PartitionSequence;

    fn into_proto(self) -> Self::Proto {
        proto::PartitionSequence {
            partition: self.0.into_proto(),
            sequence: Some(self.1.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok((
            Wire::from_proto(proto.partition)?,
            required(proto.sequence)?,
        ))
    }
}

impl Wire for Stub {
    type Proto = proto::Stub;

    fn into_proto(self) -> Self::Proto {
        proto::Stub {
            room: Some(MessageKey(self.room.0).into_proto()),
            top: self.top,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            room: RoomHash(required::<MessageKey>(proto.room)?.0),
            top: number(proto.top)?,
        })
    }
}

/// Reads a list of stubs, which must be sorted for binary search.
pub(super) fn read_stubs(proto: Vec<proto::Stub>) -> Result<Vec<Stub>, WireError> {
    let stubs = Vec::<Stub>::from_proto(proto)?;
    ensure(
        stubs.is_sorted_by(|one, next| one.room < next.room),
        "order of stubs",
    )?;
    Ok(stubs)
}

impl Wire for Activation {
    type Proto = proto::operation::Activate;

    fn into_proto(self) -> Self::Proto {
        let row = |(key, state)| {
            Row {
                stream: self.room.clone(),
                key,
                state,
                offset: 0,
            }
            .into_proto()
        };
        let rows = self.rows.into_iter().map(row).collect();
        let last = self
            .entries
            .iter()
            .map(|entry| entry.changed_at(u64::MAX))
            .max()
            .unwrap_or(0);
        let stream = StreamState {
            key: self.room,
            now_ms: self.unix_ms,
            read: 0,
            low_watermark: self.low_watermark,
            complete_after: self.complete_after,
            last,
            has_dropped: self.has_dropped,
            notice: 0,
            entries: self.entries,
            unchanged: Vec::new(),
            after: 0,
            through: last,
        };
        Self::Proto {
            stream: Some(stream.into_proto()),
            rows,
            members_changed: self.members_changed,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let stream: StreamState = required(proto.stream)?;
        ensure(stream.key.is_room(), "activated room")?;
        let rows = Vec::<Row>::from_proto(proto.rows)?;
        Ok(Self {
            room: stream.key,
            rows: rows.into_iter().map(|row| (row.key, row.state)).collect(),
            entries: stream.entries,
            unix_ms: stream.now_ms,
            low_watermark: stream.low_watermark,
            complete_after: stream.complete_after,
            has_dropped: stream.has_dropped,
            members_changed: proto.members_changed.map(number).transpose()?,
        })
    }
}

impl Wire for RoomImage {
    type Proto = proto::feed_event::Saved;

    fn into_proto(self) -> Self::Proto {
        Self::Proto {
            rows: self.rows.into_proto(),
            checkpoint: self.checkpoint.into(),
            window_start: self.window_start,
            list_rows: self.list_rows.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            rows: Vec::from_proto(proto.rows)?,
            checkpoint: proto.checkpoint.to_vec(),
            window_start: number(proto.window_start)?,
            list_rows: Vec::from_proto(proto.list_rows)?,
        })
    }
}

impl Wire for ListRow {
    type Proto = proto::feed_event::ListRow;

    fn into_proto(self) -> Self::Proto {
        Self::Proto {
            user: self.user.into_proto(),
            recency_ms: self.recency_ms,
            recency_version: self.recency_version.into_proto(),
            alerting: self.alerting,
            last_offset: self.last_offset,
            summary: self.summary.into(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            user: Wire::from_proto(proto.user)?,
            recency_ms: number(proto.recency_ms)?,
            recency_version: Wire::from_proto(proto.recency_version)?,
            alerting: number(proto.alerting)?,
            last_offset: number(proto.last_offset)?,
            summary: proto.summary.to_vec(),
        })
    }
}
