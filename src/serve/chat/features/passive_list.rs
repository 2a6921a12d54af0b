//! The passive part of a user's room list, which comes from the archive and activates nothing.

use std::collections::BTreeSet;

use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::{self, Rpc, bounded_list};
use serde::{Deserialize, Serialize};

use crate::features::room_data;
use crate::features::room_index::UserIndex;
use crate::features::summary::Summary;
use crate::model::{
    ArchivedList, Data, Entry, ListKey, ListQuery, ListSelection, ListedRoom, Version,
};
use crate::sender_tombstones::SenderTombstones;
use crate::transaction::command::Command;
use crate::transaction::{FollowUp, Mode, Transaction};

/// Asks a user's owner for the user's active rooms, and for a selection of the passive ones.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListUserRooms {
    pub user: UserId,
    pub selection: ListSelection,
    /// Leave out the passive rooms' data and last messages.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_brief: bool,
}

impl Rpc for ListUserRooms {
    const NAME: &'static str = "list_user_rooms";
    type Reply = UserRooms;

    fn stream(&self) -> Option<StreamKey> {
        Some((&self.user).into())
    }
}

impl Command for ListUserRooms {
    const MODE: Mode = Mode::Query;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<UserRooms, Outcome> {
        // The index is read before the archive. A room that is passivated in between is still in
        // the index, and one that is activated in between still has its list row or is unlisted.
        let index = UserIndex::new(tx.replica(), &self.user);
        let active: Vec<RoomName> = match &self.selection {
            ListSelection::Page { .. } => index.rooms().map(|(room, _)| room.clone()).collect(),
            ListSelection::Named(rooms) if tx.ctx.has_archive() => rooms
                .iter()
                .filter(|room| index.has(room))
                .cloned()
                .collect(),
            ListSelection::Named(rooms) => rooms.clone(),
        };
        let has_all =
            matches!(&self.selection, ListSelection::Named(rooms) if rooms.len() == active.len());
        if has_all || !tx.ctx.has_archive() {
            return Ok(UserRooms {
                active,
                ..UserRooms::default()
            });
        }
        let erased = tx
            .replica()
            .rows()
            .erased(&(&self.user).into())
            .unwrap_or_default();
        tx.follow_up(FollowUp::ListArchive(Box::new(ListQuery {
            user: self.user,
            selection: self.selection,
            is_brief: self.is_brief,
            active,
            erased,
        })));
        Ok(UserRooms::default())
    }
}

/// The reply to [`ListUserRooms`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRooms {
    /// The rooms whose owners must be asked for a summary. Like the index, this is only a hint.
    #[serde(deserialize_with = "bounded_list")]
    pub active: Vec<RoomName>,
    /// The selected passive rooms in list order.
    #[serde(deserialize_with = "bounded_list")]
    pub passive: Vec<(RoomName, Summary)>,
    /// If more passive rooms follow, the last key that `passive` covers. A page must end there.
    pub end: Option<ListKey>,
    /// The sum of [`Summary::alerting`] over all passive rooms that are not in `active`. For a
    /// selection by name, it covers only the named rooms.
    pub passive_unread: u64,
    /// Whether passive rooms may be missing, because the archive is unavailable.
    pub is_partial: bool,
}

impl UserRooms {
    /// Returns the reply for when the archive has not responded.
    pub fn without_archive(query: ListQuery) -> Self {
        let active = match query.selection {
            ListSelection::Page { .. } => query.active,
            // Their owners will report the passive ones as unavailable.
            ListSelection::Named(rooms) => rooms,
        };
        Self {
            active,
            is_partial: true,
            ..Self::default()
        }
    }

    /// Combines a query with its result. A list row is not trusted if `is_suspect` returns `true`
    /// for its room, and the room's owner is asked instead.
    pub fn new(
        mut query: ListQuery,
        list: ArchivedList,
        sent: &SenderTombstones,
        is_suspect: impl Fn(&RoomName) -> bool,
    ) -> Self {
        let active = std::mem::take(&mut query.active);
        let mut active: BTreeSet<_> = active.into_iter().chain(list.unlisted).collect();
        let mut rooms = Self {
            end: list
                .rooms
                .last()
                .filter(|_| list.has_more)
                .map(|last| last.key.clone()),
            passive_unread: list.unread,
            ..Self::default()
        };
        for listed in list.rooms {
            let summary =
                summary_of(&listed, &query, sent).filter(|_| !is_suspect(&listed.key.room));
            if let Some(summary) = summary {
                rooms.passive.push((listed.key.room, summary));
            } else {
                rooms.passive_unread = rooms.passive_unread.saturating_sub(listed.alerting);
                active.insert(listed.key.room);
            }
        }
        Self {
            active: active.into_iter().collect(),
            ..rooms
        }
    }
}

/// Completes a list row's summary. Returns `None` if its last message has since been removed,
/// because then its counts and its sort key are wrong too.
fn summary_of(listed: &ListedRoom, query: &ListQuery, sent: &SenderTombstones) -> Option<Summary> {
    let mut summary: Summary = rpc::decode(&listed.summary).ok()?;
    if query.is_brief {
        summary.prefs.data = Data::default();
        return Some(summary);
    }
    summary.data = listed
        .data
        .as_ref()
        .and_then(room_data::in_row)
        .unwrap_or_default();
    if summary.recency.is_some() {
        let last = listed
            .last
            .as_ref()
            .filter(|last| !sent.covers(&last.message, last.version))?;
        let reactions = last
            .reactions
            .without(|reaction| sent.covers_from(reaction.user.as_str(), reaction.stamp.version));
        let mut entry = Entry::new(
            last.position.offset,
            0,
            last.message.clone(),
            last.version,
            false,
        );
        entry.set_reactions(reactions, 0, Version::default());
        summary.last = Some((last.position, entry.preview(entry.offset, &query.user)));
    }
    Some(summary)
}
