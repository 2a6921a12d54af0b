//! The data of one partition: its inboxes and rooms, their limits, and their journal for the disk.
//!
//! A [`PartitionLog`] is one node's copy of a partition. It has a [`Stream`] for each inbox and room with [`Message`]s, and
//! changes only by [`Operation`]s and by snapshots. This module knows nothing of owners and replicas: `partition` decides
//! which copy gets which operation.
//!
//! | | |
//! | --- | --- |
//! | `message`, `stream`, `operation`, `log` | the data, and how it changes |
//! | `history` | epochs, positions, and the part of a history that a copy has |
//! | `resume`, `read` | where a client goes on, and what it gets |
//! | `snapshot`, `merge` | what one copy takes from another |
//! | `limits`, `budget` | what a stream and a node may hold |
//! | `retention`, `eviction` | what goes because it is old, or because memory is short |
//! | `journal`, `replay` | the changes for the disk, and the copies that they restore |

mod budget;
mod eviction;
mod history;
mod journal;
mod limits;
mod log;
mod merge;
mod message;
mod operation;
mod read;
mod replay;
mod resume;
mod retention;
mod snapshot;
mod stream;

pub use self::budget::{Budget, Usage};
pub use self::eviction::Eviction;
pub(crate) use self::eviction::{Evictor, Plan};
pub use self::history::{Ballot, Branch, Epoch, History, Offset, Position, Process};
pub use self::journal::{Change, Changes, CopyId, Journal};
pub use self::limits::{LimitRules, Millis, StreamLimits, WhenFull, share};
pub use self::log::PartitionLog;
pub use self::message::{Message, MessageKey, StreamHash};
pub use self::operation::Operation;
pub use self::read::StreamHistory;
pub(crate) use self::read::{Served, next_messages};
pub use self::replay::Replay;
pub use self::resume::{OFFSET_END, Resume, Resumed, is_epoch};
pub(crate) use self::retention::{Retention, RetentionPolicy, Sweep};
pub(crate) use self::snapshot::chunk_size;
pub use self::snapshot::{SnapshotMeta, StreamState};
pub use self::stream::{Entry, Stream};
