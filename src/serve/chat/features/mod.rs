//! The chat features, one per module.
//!
//! A feature reads through a [`View`](crate::View) and writes through a
//! [`Transaction`](crate::Transaction). It can declare [`Table`](crate::Table)s for its data and
//! [`Command`](crate::Command)s for its requests. `room_data` is a small example of both.

pub mod activation;
pub mod archive_flush;
pub mod archive_page;
pub mod archive_sync;
pub mod archived_rows;
pub mod archived_targets;
pub mod backup;
pub mod conversation;
pub mod edits;
pub mod erasure;
pub mod events;
pub mod eviction;
pub mod feed;
pub mod feed_trim;
pub mod history;
pub mod import;
mod import_progress;
pub mod inbox_positions;
pub mod member_check;
pub mod members;
pub mod notice_timers;
pub mod notices;
mod offset_samples;
pub mod passivation;
pub mod passive_list;
pub mod prefs;
pub mod purged;
pub mod reactions;
pub mod read_positions;
pub mod retention;
pub mod room_data;
pub mod room_index;
mod room_tombstones;
pub mod send;
pub mod summary;
pub mod tally;
pub mod unread_counts;
pub mod upkeep;

use crate::transaction::Triggers;
use crate::transaction::command::Handler;

/// The commands of all features.
pub const COMMANDS: &[Handler] = &[
    Handler::of::<activation::ActivateRoom>(),
    Handler::of::<erasure::ConfirmRemovals>(),
    Handler::of::<erasure::EraseRoom>(),
    Handler::of::<erasure::EraseUser>(),
    Handler::of::<member_check::CheckMember>(),
    Handler::of::<members::Expel>(),
    Handler::of::<members::ListMembers>(),
    Handler::of::<members::UpdateMembers>(),
    Handler::of::<passivation::RequestPassivation>(),
    Handler::of::<passive_list::ListUserRooms>(),
    Handler::of::<read_positions::MarkRead>(),
    Handler::of::<room_data::ReadRoomData>(),
    Handler::of::<room_index::ListIndex>(),
    Handler::of::<room_index::Release>(),
    Handler::of::<room_index::Reserve>(),
    Handler::of::<room_index::Unindex>(),
    Handler::of::<room_index::WriteIndex>(),
    Handler::of::<summary::Summarize>(),
];

pub(crate) const TRIGGERS: &Triggers = &Triggers {
    // The first trigger predicts the offsets of its own operations, so it must stay first.
    before: &[
        reactions::unreact_trigger,
        events::report_unfinished_trigger,
        unread_counts::preserve_unread_trigger,
        unread_counts::edit_mentions_trigger,
    ],
    after: &[
        tally::recount_trigger,
        erasure::erase_tables_trigger,
        erasure::erase_tally_trigger,
        archived_rows::report_counts_trigger,
        events::report_adopted_trigger,
    ],
    report: events::report,
};
