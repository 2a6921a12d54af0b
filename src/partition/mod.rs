//! Partitions: how inboxes and rooms are kept, copied and handed over.
//!
//! The ring is cut into equal arcs. All inboxes and rooms on one arc are a *partition*: they have one owner, one order
//! of operations and one set of copies. `docs/replication.md` describes the protocol, its invariants, and the reasons.

mod context;
mod machine;
mod message;
mod owner;
mod placement;
mod set;
mod snapshot;
mod step;

pub(crate) use self::context::Context;
pub use self::context::PartitionConfig;
pub use self::machine::Partition;
pub use self::message::{Configuration, Replica, ReplicaMessage, Report, SnapshotChunk};
pub(crate) use self::placement::{Owners, Placement};
pub(crate) use self::set::{Effect, PartitionSet};
pub use self::step::{Members, Output, Step};
