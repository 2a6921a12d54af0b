//! Partitions: how inboxes and rooms are kept, copied and handed over.
//!
//! The ring is cut into equal arcs. All inboxes and rooms on one arc are a *partition*: they have one owner, one order
//! of operations and one set of copies. `docs/replication.md` describes the protocol, its invariants, and the reasons.

mod budget;
mod copy;
mod eviction;
mod history;
mod journal;
mod limits;
mod machine;
mod shard;

pub use self::budget::{Budget, Usage};
pub use self::copy::{
    Copy, Entry, Message, MessageKey, OFFSET_END, Operation, Rest, Resume, Resumed, Stream,
    StreamHash, StreamState, is_epoch,
};
pub use self::eviction::Eviction;
pub(crate) use self::eviction::{Evictor, Plan};
pub use self::history::{Branch, Epoch, History, Number, Offset, Position, Process};
pub use self::journal::{Change, Changes, CopyId, Journal, Replay};
pub use self::limits::{Millis, StreamLimits, share};
pub use self::machine::{
    Config, Members, Output, Part, Partition, Replica, ReplicaMessage, Report, Step,
};
pub(crate) use self::shard::{
    Context, Effect, Owners, PartitionSet, Placement, Served, next_messages,
};
pub use self::shard::{PartitionConfig, StreamHistory};
