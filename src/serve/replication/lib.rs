//! Primary-backup replication for partitions.
//!
//! The data in a cluster is divided into *partitions*. One node, the partition's *owner*, assigns a
//! total order to its operations and replicates them to its *followers*. The partition map, which
//! is maintained through Raft in [`ringpost_cluster`], records the owner and the replicas.
//!
//! The crate knows nothing about the data itself. The application supplies it by implementing
//! [`StateMachine`].
//!
//! `docs/internals/replication.md` specifies the protocol and gives its safety argument. Comments
//! in this crate refer to its rules by number.
//!
//! # Design
//!
//! This crate performs no network or disk I/O and reads no clock, which allows it to be simulated
//! deterministically. It has two layers:
//!
//! - [`Partition`] is one node's state machine for one partition. Its methods take a [`Step`],
//!   which supplies the time and the cluster membership, and collects [`Output`]s for the caller to
//!   execute. State machines communicate by exchanging [`ReplicaMessage`]s.
//! - [`PartitionSet`] holds the state machines of one shard, makes them wait for the disk, and
//!   queues their outputs as [`Effect`]s.
//!
//! A [`Replica`] is one copy of a partition. It records its changes in the [`Journal`], from which
//! [`Replay`] rebuilds it after a restart.
//!
//! [`Placement`] and [`Owners`] determine where requests are routed, and [`Transfers`] applies flow
//! control to all of a node's backfills.
//!
//! # Terminology
//!
//! - The *listed* replicas are those in the partition's map entry: the in-sync replicas and any
//!   temporary replicas.
//! - The *required* replicas are the listed replicas plus any that the owner has proposed adding.
//!   An operation commits once all of them have acknowledged it.
//! - The *desired* replicas are the nodes to which the hash ring assigns the partition.
//! - A replica is *complete* if it is not missing any older data. An incomplete replica is
//!   *backfilled* from a snapshot.
//! - A *temporary replica* stores new operations in place of an absent replica, but lacks older
//!   data.
//! - A *former replica* is the one that a node held before it was reset. The node keeps it until
//!   its current replica is complete.
//! - An owner starts every exchange with another node by sending it a new [`FencingToken`].

// Time and random seeds are arguments in this crate; see clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

mod availability;
mod context;
mod delays;
mod disk;
mod durability;
mod fencing;
mod flush;
mod follower;
mod history;
mod journal;
mod local;
mod machine;
mod message;
mod own_disk;
mod owner;
mod owner_table;
mod placement;
mod rebuild;
mod repair;
mod replay;
mod replica;
mod replica_set;
mod retained;
mod set;
mod snapshot;
mod state_machine;
mod step;
#[cfg(test)]
mod testing;
mod transfers;
mod waiters;

pub use ringpost_map::epoch::{EpochId, Offset, Process};

pub use self::availability::Availability;
pub use self::context::{Config, Context};
pub use self::durability::{ByDurability, Durability};
pub use self::history::{Epoch, History, Position, ReplicaExtent};
pub use self::journal::{
    ChangeOf, Journal, JournalBatch, JournalRecord, RecordLocation, RecordOf, ReplicaChange,
    ReplicaId,
};
pub use self::machine::{Log, Partition, Writer};
pub use self::message::{
    Attempt, FencingToken, Follow, IfBehind, MessageOf, ReplicaMessage, Report, SnapshotChunk,
};
pub use self::owner_table::OwnerTable;
pub use self::placement::{Owners, Placement};
pub use self::replay::Replay;
pub use self::replica::{PART_BYTES, Replica, checkpoint};
pub use self::retained::RetainedOperation;
pub use self::set::{Effect, PartitionSet, Registered, Shortfall, Touched};
pub use self::snapshot::{ChunkSpace, ResumePoint, TransferStart};
pub use self::state_machine::{Applied, Chunk, CursorOf, Millis, Operation, StateMachine, TopicOf};
pub use self::step::{IncarnationStatus, LocalDisk, Members, Output, Step};
pub use self::transfers::{ChunkPriority, ChunkRequest, REPAIR_RATE, Transfers};
