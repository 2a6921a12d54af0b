//! What a user's room list shows about one room.

use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::Rpc;
use ringpost_replication::Position;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::features::conversation::Conversation;
use crate::features::history::Served;
use crate::features::{room_data, unread_counts};
use crate::model::{Data, Key, MembershipRecord, Message, Permissions, Prefs, Version};
use crate::transaction::command::Command;
use crate::transaction::{Mode, Transaction, View};

/// Returns a member's view of a room. Fails with [`Outcome::NoMember`] if the user is not a member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Summarize {
    pub room: RoomName,
    pub user: UserId,
    /// Include [`Summary::last`].
    pub wants_last: bool,
    /// Include the room's data and the data in the member's settings.
    pub wants_data: bool,
}

impl Rpc for Summarize {
    const NAME: &'static str = "summarize";
    type Reply = Summary;

    fn stream(&self) -> Option<StreamKey> {
        Some(StreamKey::Room(self.room.clone()))
    }
}

impl Command for Summarize {
    const MODE: Mode = Mode::Query;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<Summary, Outcome> {
        if tx.view().is_removing(&StreamKey::Room(self.room.clone())) {
            return Err(Outcome::Busy);
        }
        self.summary(tx.view()).ok_or(Outcome::NoMember)
    }
}

impl Summarize {
    /// Builds the summary. It reads only a preview of the last message, however large that is.
    pub fn summary(&self, view: View<'_>) -> Option<Summary> {
        let room = Conversation::new(view, &self.room);
        let (member, _) = room.record(&self.user)?;
        let served = Served::new(view, &room.room);
        let visible_from = member.visible_from();
        let last = served.stream.and_then(|stream| {
            stream
                .visible(visible_from, view.committed)
                .rfind(|entry| !entry.message.is_silent())
        });
        let preview = last.map(|entry| {
            (
                view.position(entry.offset),
                entry.preview(view.committed, &self.user),
            )
        });
        let (unread, mentions) = unread(&room, &self.user, member);

        let mut prefs = member.details.prefs.clone();
        let data_bytes = room_data::size(&room) + prefs.data.size();
        let data_version = room_data::version(&room).0;
        let data_digest = xxh3_64_with_seed(prefs.data.as_str().as_bytes(), data_version);
        let mut data = Data::default();
        if self.wants_data {
            data = room_data::get(&room);
        } else {
            prefs.data = Data::default();
        }
        Some(Summary {
            permissions: member.permissions,
            unread,
            mentions,
            data,
            prefs,
            data_bytes: data_bytes.try_into().unwrap_or(u32::MAX),
            data_digest,
            read: view.position(member.read),
            // This is the room's last change rather than the partition's commit offset, because a
            // client compares it with its own position to find the rooms with new activity.
            top: view.position(served.top().max(member.read)),
            since: member.since,
            recency: last.map(|entry| Recency {
                ts_ms: entry.message.ts_ms,
                version: entry.version,
            }),
            last_bytes: preview.as_ref().map_or(0, |(_, message)| {
                message.size().try_into().unwrap_or(u32::MAX)
            }),
            last: preview.filter(|_| self.wants_last),
        })
    }
}

/// A room as one of its members sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub permissions: Permissions,
    /// The number of unread messages.
    pub unread: u64,
    /// The number of unread messages that mention the member.
    pub mentions: u64,
    pub data: Data,
    pub prefs: Prefs,
    /// The size of `data` and `prefs.data` in bytes, even if they were not requested.
    pub data_bytes: u32,
    /// Changes whenever `data` or `prefs.data` does. It is 0 in the list rows of 0.6, which are
    /// replaced at such a change.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub data_digest: u64,
    pub read: Position,
    /// The position as of which `unread` is correct.
    pub top: Position,
    /// The version at which the membership started.
    pub since: Version,
    /// When the last message was sent, or `None` if no message is visible to the member. Silent
    /// messages are ignored.
    pub recency: Option<Recency>,
    /// The size of `last` in bytes, even if it was not requested.
    pub last_bytes: u32,
    /// A preview of the last message, and its position.
    pub last: Option<(Position, Message)>,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Summary {
    /// Returns the room's contribution to the member's total unread count.
    pub fn alerting(&self) -> u64 {
        self.prefs.alerts.count(self.unread, self.mentions)
    }
}

/// The sort key of a room list: the time of the room's last message or, if the member cannot see
/// any, the time that the member was added.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Recency {
    /// Milliseconds since the Unix epoch.
    pub ts_ms: u64,
    /// The version that the owner assigned to the message. Breaks ties within a millisecond.
    pub version: Version,
}

impl From<Version> for Recency {
    fn from(version: Version) -> Self {
        let ts_ms = version.unix_ms();
        Self { ts_ms, version }
    }
}

/// Returns a member's committed unread count, and how many of those messages mention the member.
fn unread(room: &Conversation<'_>, user: &UserId, member: &MembershipRecord) -> (u64, u64) {
    let Conversation { room, view } = room;
    let replica = view.replica;
    let Some(tally) = replica.rows().tally(room) else {
        return (0, 0);
    };
    // A message still counts until its delete commits.
    let runs = view.owner.undo.uncounted(room);
    let before = (!runs.is_empty()).then(|| tally.with_counted_again(runs));
    let tally = before.as_ref().unwrap_or(tally);
    let counter = unread_counts::counter_for_one(replica, tally, room, member, view.committed);
    let unread = counter.unread(user, member);
    // A message leaves the stream before its drop commits, and then only the latest membership
    // records its mention. Conversely, an uncommitted read clears mentions that only the committed
    // membership still has. The count therefore needs both.
    let latest = replica
        .rows()
        .member_record(room, &Key::Member(user.clone()));
    let latest = latest.map_or(member, |(latest, _)| latest);
    let dropped = member.details.mentioned.union(&latest.details.mentioned);
    (unread, counter.mentions(user, member, &dropped).min(unread))
}
