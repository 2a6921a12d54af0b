//! The data of one partition: its inboxes and rooms, their limits, and their journal for the disk.
//!
//! A [`PartitionLog`] is one node's copy of a partition. It has a [`Stream`] of [`Message`]s for
//! each inbox and room, and changes only by [`Operation`]s and by snapshots. This module knows
//! nothing of owners and replicas: `partition` decides which copy gets which operation.
//!
//! A method whose name ends in `_operation` or `_operations` changes nothing. It returns what the
//! owner then applies to its own copy and sends to the replicas.
//!
//! These terms are used throughout:
//!
//! - A *mark* is a tombstone: a keyed entry that records a removal, so that a late write cannot
//!   bring the data back. A mark *covers* the data whose version is not above its own.
//! - The *floor* of a stream is the offset of the last message or change that the stream has
//!   dropped. A client with an earlier position has missed something.
//! - *Promised* data is data that the node may not evict, such as unread messages. In the memory
//!   budget, all other data is called *history*.
//! - A *conversation* is a room that has members.
//!
//! | | |
//! | --- | --- |
//! | `message`, `meta`, `stream`, `operation`, `log` | the data, and how it changes |
//! | `lookup` | finds the messages of a stream by name and by version |
//! | `keyed`, `keyed_entries`, `version`, `sent` | what streams store beside messages, such as marks of removal |
//! | `member`, `members`, `tally`, `number_set`, `counting` | the members of rooms, the index of a user's rooms, and the counts of unread messages |
//! | `revision`, `changes`, `open_body` | edits, deletes, appends and cancels of messages: what is stored, and the rules |
//! | `part`, `preview` | the text within a body, and the previews that room lists show |
//! | `reactions`, `reacting` | the reactions to a message, and the changes that turn them on and off |
//! | `data`, `patches` | the data of rooms and members, the settings of members, and the changes that patch them |
//! | `feed_event`, `feed`, `reporting`, `unread`, `feed_trim` | the feed: its events, where they wait, what causes them, and how they are given up |
//! | `archive_page`, `amendments` | history that goes on in the archive; changes of messages that only the archive has |
//! | `history` | epochs, positions, and the part of a history that a copy has |
//! | `resume`, `read` | where a client goes on, and what it gets |
//! | `kept`, `snapshot` | what one copy takes from another: its last operations, or its state |
//! | `limits`, `budget` | what a stream and a node may hold |
//! | `retention`, `timeline`, `eviction` | what goes because it is old, or because memory is short |
//! | `journal`, `checkpoint`, `replay` | the changes and the whole copies for the disk, and the copies that they restore |
//! | `backup` | what a backup saves, and the operations that restore it |

// Time and random seeds are arguments in this crate; see clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(missing_docs, clippy::missing_errors_doc, reason = "not a public API")]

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
mod kept;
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
mod retention;
mod revision;
mod sent;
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
pub use self::history::{CopyExtent, Epoch, EpochId, History, Offset, Position, Process};
pub use self::journal::{CopyChange, CopyId, Journal, JournalBatch, JournalRecord, RecordLocation};
pub use self::kept::KeptOperation;
pub use self::keyed::{Forgotten, Key, KeyedEntry, MessageName, Value, Versioned};
pub use self::keyed::{size_of_entry, size_of_member};
pub use self::limits::{LimitRules, Millis, StreamLimits, WhenFull, share};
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
pub use self::retention::{Retention, RetentionPolicy, Sweep};
pub use self::revision::{ChangeStep, Ending, Folded, ReactionLog, Revision};
pub use self::sent::{SearchStep, SentMark, SentMarks};
pub use self::snapshot::{Chunk, ResumePoint, SnapshotMeta, StreamState};
pub use self::stream::{Entry, Stream};
pub use self::tally::{Count, Milestone, Number, Recount, Run, Sender, TRAIL_MAX, Tally};
pub use self::timeline::{AgePoint, Timeline};
pub use self::unread::{NoticeContext, Overdue};
pub use self::version::Version;
