//! A room's data: one JSON object that backends patch and members can see.

use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_common::rpc::Rpc;
use serde::{Deserialize, Serialize};

use crate::features::conversation::Conversation;
use crate::model::{
    Data, Message, Operation, ROOM_DATA_BYTES_MAX, Row, Scope, Table, Version, table,
};
use crate::transaction::command::Command;
use crate::transaction::{Mode, Transaction};

/// The data of each room.
pub struct RoomData;

impl Table for RoomData {
    const NAME: &'static str = "room_data";
    const SCOPE: Scope = Scope::Room;
    const ROWS_MAX: usize = 1;
    /// The encoding adds a header of up to three bytes.
    const VALUE_BYTES_MAX: usize = ROOM_DATA_BYTES_MAX + 3;
    type Key = ();
    type Value = Data;
}

/// Returns a room's data. Fails with [`Outcome::NoMember`] if the room is not a conversation.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReadRoomData {
    pub room: RoomName,
}

impl Rpc for ReadRoomData {
    const NAME: &'static str = "read_room_data";
    type Reply = Data;

    fn stream(&self) -> Option<StreamKey> {
        Some(StreamKey::Room(self.room.clone()))
    }
}

impl Command for ReadRoomData {
    const MODE: Mode = Mode::Query;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<Data, Outcome> {
        let room = Conversation::new(tx.view(), &self.room);
        room.exists().then(|| get(&room)).ok_or(Outcome::NoMember)
    }
}

/// Returns a room's committed data.
pub fn get(room: &Conversation<'_>) -> Data {
    room.view
        .get::<RoomData>(&room.room, &())
        .unwrap_or_default()
}

/// Returns a room's committed data if it was written after `version`.
pub fn changed_after(room: &Conversation<'_>, version: Version) -> Option<Data> {
    let state = room.view.row(&room.room, &table::key_of::<RoomData>(&()));
    table::decode::<RoomData>(&state.filter(|state| state.version > version)?.value)
}

/// Returns the approximate size of a room's committed data in bytes, without decoding it.
pub(super) fn size(room: &Conversation<'_>) -> usize {
    let state = room.view.row(&room.room, &table::key_of::<RoomData>(&()));
    state.map_or(0, |state| state.value.size())
}

/// Returns the version of a room's committed data.
pub(super) fn version(room: &Conversation<'_>) -> Version {
    let state = room.view.row(&room.room, &table::key_of::<RoomData>(&()));
    state.map_or_default(|state| state.version)
}

/// Returns the data in a changed row, or `None` if the row belongs to another table.
pub fn in_row(row: &Row) -> Option<Data> {
    if row.key != table::key_of::<RoomData>(&()) {
        return None;
    }
    table::decode::<RoomData>(&row.state.value)
}

/// Returns the operation that applies a [`ChangeKind::RoomData`](crate::ChangeKind::RoomData)
/// patch, or `None` if it changes nothing. The sender is not checked, because clients cannot send
/// such a patch.
pub(super) fn patch_operation(
    tx: &Transaction<'_>,
    room: &StreamKey,
    patch: &Message,
) -> Result<Option<Operation>, Outcome> {
    if !tx.replica().rows().is_conversation(room) {
        return Err(Outcome::NoMember);
    }
    let before = tx.get::<RoomData>(room, &()).unwrap_or_default();
    let patch = Data::parse(patch.body()).ok_or(Outcome::WrongForm)?;
    let after = before.patched(&patch, ROOM_DATA_BYTES_MAX)?;
    let is_changed = after != before;
    Ok(tx
        .put_operation::<RoomData>(room, &(), after)?
        .filter(|_| is_changed))
}
