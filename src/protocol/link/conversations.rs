//! Node-to-node requests for conversations.
//!
//! A conversation operation consists of *steps*. Each step concerns one stream, is executed by that
//! stream's owner, and is safe to retry. A single request carries the steps for all streams that
//! have the same owner.

use ringpost_base::error::Outcome;
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_chat::{Data, MessageKey, Permissions, Position, Prefs, Version};

use crate::client::StoredMessage;
use crate::client::conversation::{
    Conversation, MemberPage, MemberUpdate, MembersQuery, Recency, RoomCursor,
};

/// Maximum number of steps in one request. The receiver carries them out in one go.
pub const STEPS_MAX: usize = 256;
/// About the size of a step or its output with short names, in bytes.
const STEP_BYTES: usize = 64;

/// The steps of one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Steps {
    /// At most [`STEPS_MAX`].
    pub all: Vec<Step>,
    /// The receiver refuses steps that [take a new version](Step::takes_new_version) once its own
    /// wall clock is past this time, in milliseconds since the Unix epoch.
    pub not_after_ms: u64,
}

/// Work for the owner of a room or of a user.
///
/// A step whose outcome is unknown is sent again. So each kind must have the same effect if it is
/// carried out twice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Changes the members of a room, and then their indexes. The output is the
    /// [number](StepOutput::Count) of members.
    Update {
        room: RoomName,
        update: Box<MemberUpdate>,
        /// The changes get higher versions than this.
        above: Version,
    },
    /// Removes an erased user from a room, unless the membership has a version after `through`.
    /// Either way the user's index learns the result.
    Expel {
        room: RoomName,
        user: UserId,
        through: Version,
    },
    /// Erases a room. The output is the [number](StepOutput::Count) of its messages.
    EraseRoom {
        room: RoomName,
        /// Names the erasure, if its repeats have to be recognised.
        id: Option<MessageKey>,
    },
    /// Moves a read position. The output is the [number](StepOutput::Count) of its copies.
    Read {
        room: RoomName,
        user: UserId,
        position: Option<Position>,
    },
    /// Asks for a page of members.
    Members {
        room: RoomName,
        /// The user who asks, and has to be a member. `None` for a backend.
        requester: Option<UserId>,
        query: MembersQuery,
    },
    /// Asks how a member sees a room.
    Summary {
        room: RoomName,
        user: UserId,
        wants_last: bool,
        /// Without it, the data of the room and of the settings are empty.
        wants_data: bool,
    },
    /// Asks for the [data](StepOutput::Data) of a room.
    Data(RoomName),
    /// Holds one of a user's places for a room. The output is the highest
    /// [version](StepOutput::Version) that the index has for the room.
    Reserve { user: UserId, room: RoomName },
    /// Gives such a place back, because the user is not added after all.
    Release { user: UserId, room: RoomName },
    /// Writes a user's index, and tells the user's sessions.
    Index(IndexWrite),
    /// Asks for the rooms in a user's index.
    Rooms(UserId),
    /// Sets the mark "all rooms" in a user's index, and expels the user from the rooms that it
    /// covers.
    EraseUser {
        user: UserId,
        /// Names the erasure, if its repeats have to be recognised.
        id: Option<MessageKey>,
    },
}

impl Step {
    /// Returns the stream whose owner carries out the step.
    pub fn stream(&self) -> StreamKey {
        match self {
            Self::Update { room, .. }
            | Self::Expel { room, .. }
            | Self::EraseRoom { room, .. }
            | Self::Read { room, .. }
            | Self::Members { room, .. }
            | Self::Data(room)
            | Self::Summary { room, .. } => StreamKey::Room(room.clone()),
            Self::Reserve { user, .. }
            | Self::Release { user, .. }
            | Self::Index(IndexWrite { user, .. })
            | Self::Rooms(user)
            | Self::EraseUser { user, .. } => user.into(),
        }
    }

    /// Returns whether the step takes its version from the owner's clock. If it is carried out
    /// late, it wins against calls that were made after it.
    pub fn takes_new_version(&self) -> bool {
        matches!(
            self,
            Self::Update { .. } | Self::EraseRoom { .. } | Self::EraseUser { .. }
        )
    }

    /// Estimates the bytes that the step takes in a queue.
    pub fn size(&self) -> usize {
        let Self::Update { update, .. } = self else {
            return STEP_BYTES;
        };
        let users = update.added().iter().chain(update.removed());
        STEP_BYTES
            + update.options().data.as_ref().map_or(0, Data::size)
            + users.map(size_of_name).sum::<usize>()
    }
}

/// The state of a membership, on its way from the room to the user's index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexWrite {
    pub user: UserId,
    pub room: RoomName,
    /// `None` if the user was removed.
    pub permissions: Option<Permissions>,
    /// The version of the membership in its room.
    pub version: Version,
}

/// A room as one of its members sees it; see [`Conversation`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoomSummary {
    pub permissions: Permissions,
    pub unread: u64,
    pub mentions: u64,
    pub data: Data,
    pub prefs: Prefs,
    /// The size of the data and of the settings, in bytes, also if the step does not want them.
    pub data_bytes: u32,
    pub read: Position,
    pub top: Position,
    /// The version at which the membership began.
    pub since: Version,
    /// When the last message was sent. `None` if the member may see none.
    pub recency: Option<Recency>,
    /// The size of that message, in bytes.
    pub last_bytes: u32,
    /// That message, if the step wants it.
    pub last: Option<StoredMessage>,
}

impl RoomSummary {
    /// Returns what the room adds to the total of its member's unread messages.
    pub fn alerting(&self) -> u64 {
        self.prefs.alerts.count(self.unread, self.mentions)
    }

    /// Returns the room's place in the list. A hidden last message must not reveal its time.
    pub fn cursor(&self, room: RoomName, shows_last: bool) -> RoomCursor {
        let last = self.recency.filter(|_| shows_last);
        RoomCursor::new(room, last.unwrap_or(self.since.into()))
    }

    /// Returns the entry of this room in a list.
    pub fn into_conversation(self, room: RoomName) -> Conversation {
        Conversation {
            room,
            permissions: self.permissions,
            unread: self.unread,
            mentions: self.mentions,
            data: self.data,
            prefs: self.prefs,
            read: self.read,
            top: self.top,
            start: None,
            added_ts_ms: self.since.unix_ms(),
            last: self.last,
        }
    }
}

/// The output of a [`Step`] that was carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepOutput {
    Done,
    /// The user of the step is no member of the room, or the room has none. Nothing has changed.
    NotMember,
    /// The position of a read is in no history of the room, or ahead of it. Nothing has changed.
    UnknownPosition,
    Count(u64),
    Version(Version),
    Members(MemberPage),
    Summary(Box<RoomSummary>),
    Data(Data),
    Rooms(Vec<RoomName>),
}

impl StepOutput {
    /// Estimates the bytes that the output takes in a batch.
    pub fn size(&self) -> usize {
        let content = match self {
            Self::Done
            | Self::NotMember
            | Self::UnknownPosition
            | Self::Count(_)
            | Self::Version(_) => 0,
            Self::Members(page) => page.size(),
            Self::Summary(summary) => {
                let last = summary.last.as_ref().map_or(0, |last| last.message.size());
                last + summary.data.size() + summary.prefs.data.size()
            }
            Self::Data(data) => data.size(),
            Self::Rooms(rooms) => rooms.iter().map(|room| room.as_str().len() + 2).sum(),
        };
        STEP_BYTES + content
    }
}

/// The output of a step, or why there is none. [`Outcome::TooMany`] stands for the limit of members
/// or of rooms.
pub type StepResult = Result<StepOutput, Outcome>;

fn size_of_name(user: &UserId) -> usize {
    size_of::<UserId>() + user.as_str().len()
}
