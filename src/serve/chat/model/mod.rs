//! The chat data model: messages, streams, rows, events and the operations on them.
//!
//! Nothing here depends on the state of a whole partition.

pub(crate) mod archive;
pub(crate) mod body;
pub(crate) mod budget;
pub(crate) mod data;
pub(crate) mod entry;
pub(crate) mod feed_event;
pub(crate) mod limits;
pub(crate) mod lookup;
pub(crate) mod member;
pub(crate) mod message;
pub(crate) mod meta;
pub(crate) mod number_set;
pub(crate) mod open_body;
pub(crate) mod operation;
pub(crate) mod part;
pub(crate) mod preview;
pub(crate) mod reactions;
pub(crate) mod record;
pub(crate) mod resume;
pub(crate) mod revision;
pub(crate) mod room_list;
pub(crate) mod row;
pub(crate) mod stream;
pub mod table;
pub(crate) mod tally;
pub(crate) mod timeline;
pub(crate) mod version;

pub use self::archive::{
    Activation, ArchivedRoom, Checkpoint, ListRow, Outline, ReadMark, RoomHash, RoomImage,
    Sequence, Stub, SyncState,
};
pub use self::body::{BODY_DEPTH_MAX, BodyError, check_body, check_body_limits};
pub use self::budget::{Account, Budget, FeedUsage, Shortage, Usage};
pub use self::data::{Alerts, Data, MEMBER_DATA_BYTES_MAX, Prefs, PrefsPatch, ROOM_DATA_BYTES_MAX};
pub use self::entry::{Arrival, Entry};
pub use self::feed_event::{
    Consumer, EventKind, FeedAccount, FeedEvent, FeedFilter, Gap, UnreadCount,
};
pub use self::limits::{FOREVER, LimitRules, StreamLimits, WhenFull, percent_of};
pub use self::member::{
    Details, Grant, IndexChange, MemberDetails, Membership, MembershipRecord, Permissions,
    SendCondition,
};
pub use self::message::{
    MESSAGE_ID_BYTES_MAX, Message, MessageFields, MessageKey, StreamHash, validate_meta,
};
pub use self::meta::{ChangeKind, Mentions, MessageChange, Meta, MetaFlags, OpenTimeout};
pub use self::number_set::NumberSet;
pub use self::open_body::{Addition, can_grow};
pub use self::operation::{Operation, Reported};
pub use self::reactions::{
    REACTION_NAME_BYTES_MAX, Reaction, ReactionSummary, Reactions, Stamp, is_reaction_name,
};
pub use self::record::{MessageRecord, SortKey};
pub use self::resume::{OFFSET_END, PageQuery, Resume, Resumed, is_epoch};
pub use self::revision::{ChangeStep, Compacted, Ending, ReactionLog, Revision};
pub use self::room_list::{ArchivedList, ListKey, ListQuery, ListSelection, ListedRoom};
pub use self::row::{
    Key, MessageName, Row, TableKey, Value, Versioned, membership, record, size_of_member,
    size_of_row,
};
pub use self::stream::Stream;
pub use self::table::{RowKey, Scope, Table};
pub use self::tally::{Count, Milestone, Number, Recount, Run, Sender, TRAIL_MAX, Tally};
pub use self::timeline::{AgePoint, Timeline};
pub use self::version::Version;
