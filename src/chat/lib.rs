//! The replicated state of a partition: inboxes, rooms, conversations and their event feed.
//!
//! A [`PartitionLog`] is one node's replica of a partition. It holds a [`Stream`] of [`Message`]s
//! for each inbox and room, along with [keyed entries](KeyedEntry) such as memberships and
//! tombstones. Despite its name, it is a state machine: it applies [`Operation`]s in offset order
//! and retains only the most recent ones. A replica that falls further behind catches up from
//! snapshot [`Chunk`]s.
//!
//! The crate performs no I/O and reads no clock. The replication crate decides which node owns a
//! partition, and delivers the owner's operations to the followers.
//!
//! # Planning and applying operations
//!
//! Only the owner makes decisions. It checks limits, detects duplicates and assigns versions by
//! calling methods whose names end in `_operation` or `_operations`. These methods change nothing.
//! They return operations, which every replica then passes to [`PartitionLog::apply`].
//!
//! # Terms
//!
//! The project-wide terms are defined in `docs/glossary.md`, and the behavior that applications see
//! is described in `docs/concepts/data-model.md`. This crate also uses the following:
//!
//! - A *tombstone* is a keyed entry that records a removal, so that a late write cannot bring the
//!   data back. It *covers* data whose [`Version`] is at or below its own.
//! - A stream's *low watermark* is the offset of the last message or change that it dropped. A
//!   client that resumes from an earlier position has missed data.
//! - *Pinned* data, such as unread messages, cannot be evicted. The memory [`Budget`] calls all
//!   other data *history*, which is unrelated to a partition's epoch [`History`].
//! - A *change* is an edit, delete, append, cancel or reaction. It is stored as a *step* on its
//!   *target* message until it is *compacted* into that message.
//! - A replica has a *gap* if it has the latest operations but lacks earlier ones. It is *complete*
//!   once the gap has been backfilled.
//!
//! # Code map
//!
//! Start with `operation` and `log`, which define the state machine.
//!
//! - Messages: `message`, `meta`, `stream`, `lookup`, `version`.
//! - Reads: `history`, `resume`, `read`, `archive_page`.
//! - Keyed entries and removals: `keyed`, `keyed_entries`, `sender_tombstones`.
//! - Conversations: `member`, `members`, `tally`, `number_set`, `counting`, `data`, `patches`.
//! - Changes: `revision`, `changes`, `open_body`, `part`, `preview`, `reactions`, `reacting`,
//!   `amendments`.
//! - Event feed: `feed_event`, `feed`, `reporting`, `unread`, `feed_trim`.
//! - Limits and expiry: `limits`, `budget`, `retention`, `timeline`, `eviction`.
//! - Catch-up: `retained`, `snapshot`.
//! - Persistence: `journal`, `checkpoint`, `replay`, `backup`.

// Time and random seeds are arguments in this crate; see clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

mod amendments;
mod archive_page;
mod backup;
mod budget;
mod changes;
mod checkpoint;
mod counting;
mod data;
mod eviction;
mod feed;
mod feed_event;
mod feed_trim;
mod history;
mod journal;
mod keyed;
mod keyed_entries;
mod limits;
mod log;
mod lookup;
mod member;
mod members;
mod message;
mod meta;
mod number_set;
mod open_body;
mod operation;
mod part;
mod patches;
mod preview;
mod reacting;
mod reactions;
mod read;
mod replay;
mod reporting;
mod resume;
mod retained;
mod retention;
mod revision;
mod sender_tombstones;
mod snapshot;
mod stream;
mod tally;
mod timeline;
mod unread;
mod version;

pub use self::archive_page::{ArchivePage, Coverage, PageQuery};
pub use self::backup::{Bookmark, Cursor, Part, SavedEntry, SavedMessage, SavedStream, Skipped};
pub use self::backup::{ClockReading, Listing, SAVED_BYTES};
pub use self::budget::{Account, Shortage};
pub use self::budget::{Budget, FeedUsage, Usage};
pub use self::checkpoint::PART_BYTES;
pub use self::counting::Arrival;
pub use self::data::{Alerts, Data, MEMBER_DATA_BYTES_MAX, Prefs, PrefsPatch, ROOM_DATA_BYTES_MAX};
pub use self::eviction::Eviction;
pub use self::eviction::Evictor;
pub use self::feed::{Feed, FeedEntry, FeedOffsets, Lane};
pub use self::feed_event::{
    Consumer, EventKind, FeedAccount, FeedEvent, FeedFilter, Gap, MessageRecord, SortKey,
    UnreadCount,
};
pub use self::feed_trim::FeedTrim;
pub use self::feed_trim::{DroppedEvents, FeedSurvey};
pub use self::history::{Epoch, EpochId, History, Offset, Position, Process, ReplicaExtent};
pub use self::journal::{
    Journal, JournalBatch, JournalRecord, RecordLocation, ReplicaChange, ReplicaId,
};
pub use self::keyed::{ExpiryState, Key, KeyedEntry, MessageName, Value, Versioned};
pub use self::keyed::{size_of_entry, size_of_member};
pub use self::limits::{LimitRules, Millis, StreamLimits, WhenFull, percent_of};
pub use self::log::PartitionLog;
pub use self::member::{
    Details, Grant, IndexChange, MemberDetails, Membership, MembershipRecord, Permissions,
    SendCondition, Summary,
};
pub use self::members::{membership, record};
pub use self::message::{Message, MessageKey, StreamHash};
pub use self::meta::MetaFlags;
pub use self::meta::{ChangeKind, Mentions, MessageChange, MessageState, Meta, OpenTimeout};
pub use self::number_set::NumberSet;
pub use self::open_body::{Addition, can_grow};
pub use self::operation::{Operation, Reported};
pub use self::reactions::{REACTION_NAME_BYTES_MAX, Reaction, Reactions, Stamp, is_reaction_name};
pub use self::read::next_messages;
pub use self::read::{Served, StreamHistory, Viewer, later_half};
pub use self::replay::Replay;
pub use self::resume::{OFFSET_END, Resume, Resumed, is_epoch};
pub use self::retained::RetainedOperation;
pub use self::retention::{Retention, RetentionPolicy, Sweep};
pub use self::revision::{ChangeStep, Compacted, Ending, ReactionLog, Revision};
pub use self::sender_tombstones::{SearchStep, SenderTombstone, SenderTombstones};
pub use self::snapshot::{Chunk, ResumePoint, SnapshotMeta, StreamState};
pub use self::stream::{Entry, Stream};
pub use self::tally::{Count, Milestone, Number, Recount, Run, Sender, TRAIL_MAX, Tally};
pub use self::timeline::{AgePoint, Timeline};
pub use self::unread::{NoticeContext, Overdue};
pub use self::version::Version;
