//! The positions that a client has in its channels.
//!
//! A library keeps the position of the last message, or else that of the subscription. In a quiet channel that position gets
//! too old to recover from. The protocol can replace it only by a new subscription.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::format::Format;
use super::proto::SubscribeRequest;
use crate::id::RoomName;
use crate::protocol::StoredMessage;
use crate::protocol::centrifugo::position_of;
use crate::store::{Position, Resume};
use crate::util::map::Map;

/// Bytes by which a `connect` command may exceed other messages, for the positions in its `subs`. That is enough for 2,000
/// channels with names of 35 bytes.
pub(super) const POSITIONS_BYTES_MAX: usize = 256 * 1024;
/// About the size of such a position in JSON without its name, in bytes.
const POSITION_BYTES: usize = 96;

/// The space for positions that is left in a client's next `connect` command. The libraries send one for each server-side
/// subscription that is recoverable, and would never get in again with too many.
#[derive(Debug)]
pub(super) struct PositionSpace(usize);

impl PositionSpace {
    /// Returns the space of a client. For server-sent events the command is in the URL, where it grows by half, and shares
    /// `header_bytes_max` with the token and the headers.
    pub fn new(format: Format, header_bytes_max: usize) -> Self {
        Self(match format {
            Format::EventStream => POSITIONS_BYTES_MAX.min(header_bytes_max / 3),
            _ => POSITIONS_BYTES_MAX,
        })
    }

    /// Takes the space for the position in a room. Returns false if there is none.
    pub fn take(&mut self, room: &RoomName) -> bool {
        let left = self.0.checked_sub(Self::of(room));
        self.0 = left.unwrap_or(self.0);
        left.is_some()
    }

    /// Frees what [`Self::take`] has taken.
    pub fn release(&mut self, room: &RoomName) {
        self.0 += Self::of(room);
    }

    fn of(room: &RoomName) -> usize {
        let escaped = |byte: u8| {
            if byte.is_ascii_alphanumeric() || byte == b'-' {
                1
            } else {
                3
            }
        };
        POSITION_BYTES + room.as_str().bytes().map(escaped).sum::<usize>()
    }
}

/// A client's position in a channel.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Place {
    pub position: Position,
    /// When this was the end of the channel, in milliseconds since the Unix epoch.
    pub since_ms: u64,
}

impl From<&StoredMessage> for Place {
    fn from(stored: &StoredMessage) -> Self {
        Self {
            position: stored.position,
            since_ms: stored.message.ts_ms,
        }
    }
}

impl Place {
    /// Returns whether the client should move to `next`. A position is valid for `valid_ms`; it is replaced after a quarter
    /// to a half of that, by the client's `random` number, so that the clients of a room do not all subscribe at once.
    pub fn is_outdated_by(&self, next: Self, valid_ms: u64, random: u64) -> bool {
        let Position { epoch, offset } = self.position;
        let is_later = next.position.epoch != epoch || next.position.offset > offset;
        let age_max = valid_ms / 4 + random % (valid_ms / 4).max(1);
        is_later && next.since_ms.saturating_sub(self.since_ms) >= age_max
    }
}

/// The rooms to which a client was told to subscribe again only for a newer position. It may have one for each room that its
/// session is in.
#[derive(Debug, Default)]
pub(super) struct Moves(Map<RoomName, Move>);

#[derive(Debug)]
struct Move {
    from: Position,
    to: Position,
}

impl Moves {
    /// Records that a room has no message between two positions.
    pub fn insert(&mut self, room: RoomName, from: Position, to: Position) {
        self.0.insert(room, Move { from, to });
    }

    /// Returns whether the client is about to subscribe to a room again.
    pub fn has(&self, room: &RoomName) -> bool {
        self.0.contains_key(room)
    }

    /// Forgets the move in a room. Returns the newer position if `since` is the older one, which may be too old by now.
    pub fn take(&mut self, room: &RoomName, since: Option<Resume>) -> Option<Resume> {
        let known = self.0.swap_remove(room);
        if self.0.is_empty() {
            // Frees the memory.
            *self = Self::default();
        }
        let known = known.filter(|it| since == Some(Resume::After(it.from)));
        known.map(|it| Resume::After(it.to)).or(since)
    }
}

/// The rooms that a client has named in its `connect` command, and has not got. The library for Go reports them as
/// unsubscribed but keeps them, and then ignores the push `subscribe`. There are at most `--max-rooms-per-user`, as hashes
/// because a client may invent them. A collision causes a needless push.
#[derive(Debug, Default)]
pub(super) struct Leftovers(Box<[u32]>);

impl Leftovers {
    /// Takes the rooms of a client with this `name`, unless its library is known to forget them.
    pub fn new<'a>(name: &str, rooms: impl Iterator<Item = &'a RoomName>) -> Self {
        if ["js", "python"].contains(&name) {
            return Self::default();
        }
        Self(rooms.map(Self::hash).collect())
    }

    /// Removes rooms that the client gets now. Returns whether any was there.
    pub fn remove<'a>(&mut self, rooms: impl IntoIterator<Item = &'a RoomName>) -> bool {
        let got: HashSet<_> = rooms.into_iter().map(Self::hash).collect();
        let before = self.0.len();
        self.0 = self
            .0
            .iter()
            .copied()
            .filter(|it| !got.contains(it))
            .collect();
        self.0.len() < before
    }

    fn hash(room: &RoomName) -> u32 {
        let mut hasher = DefaultHasher::new();
        room.hash(&mut hasher);
        (hasher.finish() >> 32) as u32
    }
}

/// Returns the position from which a client wants to recover a channel, if it does.
pub(super) fn recovers_from(it: &SubscribeRequest) -> Option<Resume> {
    let position = it.recover.then(|| position_of(&it.epoch, it.offset))?;
    Some(position.map_or(Resume::Unknown, Resume::After))
}

/// Returns whether a client with this `name` in its `connect` command handles the push `subscribe`. The library for Python
/// ignored it up to version 0.5, and then dropped all messages of the channel. Newer versions handle it, but send no version,
/// so they cannot be told apart. A client without a name is no library, and has read our documentation.
pub(super) fn takes_positions(name: &str) -> bool {
    ["", "js", "go"].contains(&name)
}
