//! Replication: how the partitions are copied, taken over and handed over.
//!
//! The ring is cut into equal arcs. All inboxes and rooms on one arc are a *partition*: they have one owner, one order
//! of operations and one set of copies. `docs/replication.md` describes the protocol, its invariants, and the reasons.
//! The data of a copy is in [`crate::store`].
//!
//! | | |
//! | --- | --- |
//! | `message`, `step` | what nodes send each other; the input and output of the state machine |
//! | `machine` | [`Partition`], the state machine: the roles of follower, candidate and owner, and the election |
//! | `owner`, `flush` | the owner's work; its wait for disks |
//! | `snapshot`, `transfers` | how a copy is cut into chunks; when a node asks for the next one |
//! | `conversation`, `member_log` | the committed state of a room's members; their recent changes |
//! | `set`, `backups` | the partitions of one shard, as the router uses them; what they remember of backups |
//! | `placement`, `context` | which node owns which partition; the settings and the state of the node |

mod backups;
mod context;
mod conversation;
mod flush;
mod machine;
mod member_log;
mod message;
mod owner;
mod placement;
mod set;
mod snapshot;
mod step;
mod transfers;

pub(crate) use self::context::Context;
pub use self::context::{FeedConfig, PartitionConfig};
pub use self::conversation::Conversation;
pub use self::machine::Partition;
pub use self::member_log::{MemberChange, MemberChangeKind};
pub use self::message::{Configuration, Replica, ReplicaMessage, Report, SnapshotChunk};
pub(crate) use self::placement::{Owners, Placement};
pub use self::set::StreamCounts;
pub use self::set::members::{MemberUpdate, ReadError, UserIndex};
pub use self::set::targets::Lookup;
pub(crate) use self::set::{Effect, PartitionSet};
pub use self::step::{LocalDisk, Members, Output, Step};
pub use self::transfers::{ChunkRequest, ChunkWish, Purpose, Transfers};
