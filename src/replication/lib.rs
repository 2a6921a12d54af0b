//! Replication: how the partitions are copied, taken over and handed over.
//!
//! The ring is cut into equal arcs. All inboxes and rooms on one arc are a *partition*: they have
//! one owner, one order of operations and one set of copies. `docs/concepts/replication.md` describes the
//! protocol, its invariants, and the reasons. The data of a copy is in [`ringpost_chat`].
//!
//! | | |
//! | --- | --- |
//! | `message`, `step` | what nodes send each other; the input and output of the state machine |
//! | `machine`, `orders` | [`Partition`], the state machine: the role that the map gives a node, and which owner it obeys |
//! | `replica` | the copies of a node, and how they follow an owner |
//! | `owner`, `follower`, `naming` | the owner's work; its replicas; which of them the map should name |
//! | `waiters`, `flush` | the owner's wait for commits and confirmations; for disks |
//! | `rebuild` | how a partition goes on when no in-sync copy lives |
//! | `repair`, `snapshot`, `transfers` | when a copy begins to fetch old data; how that is cut into chunks; when a node asks for the next one |
//! | `conversation`, `member_log` | the committed state of a room's members; their recent changes |
//! | `set`, `backups` | the partitions of one shard, as the router uses them; what they remember of backups |
//! | `placement`, `owner_table`, `context` | which node owns which partition; the settings and the state of the node |
//! | `availability` | how many partitions wait or are being copied, for operators |

// Time and random seeds are arguments in this crate; see clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(missing_docs, clippy::missing_errors_doc, reason = "not a public API")]

mod availability;
mod backups;
mod context;
mod conversation;
mod flush;
mod follower;
mod machine;
mod member_log;
mod message;
mod naming;
mod orders;
mod owner;
mod owner_table;
mod placement;
mod rebuild;
mod repair;
mod replica;
mod set;
mod snapshot;
mod step;
mod transfers;
mod waiters;

pub use self::availability::Availability;
pub use self::context::Context;
pub use self::context::{FeedConfig, PartitionConfig};
pub use self::conversation::Conversation;
pub use self::machine::Partition;
pub use self::member_log::{MemberChange, MemberChangeKind};
pub use self::message::{
    Attempt, Follow, IfBehind, Order, ReplicaMessage, Report, SnapshotChunk, TransferStart,
};
pub use self::owner_table::OwnerTable;
pub use self::placement::{Owners, Placement};
pub use self::set::StreamCounts;
pub use self::set::members::{MemberUpdate, ReadError, UserIndex};
pub use self::set::removal::MarkScope;
pub use self::set::targets::Lookup;
pub use self::set::{Effect, PartitionSet, Registered, Shortfall};
pub use self::step::{IncarnationStatus, LocalDisk, Members, Output, Step};
pub use self::transfers::{ChunkPriority, ChunkRequest, Transfers};
