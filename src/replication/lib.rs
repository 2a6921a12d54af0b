//! Primary-backup replication for partitions.
//!
//! Every inbox and room belongs to a *partition*. One node, the partition's *owner*, assigns a
//! total order to its operations and replicates them to its *followers*. The partition map, which
//! is maintained through Raft in [`ringpost_cluster`], records the owner and the replicas. The data
//! in a replica is a [`ringpost_chat::PartitionLog`].
//!
//! `docs/concepts/replication.md` specifies the protocol and gives its safety argument. Comments in
//! this crate refer to its rules by number.
//!
//! # Design
//!
//! This crate performs no network or disk I/O and reads no clock, which allows it to be simulated
//! deterministically. It has two layers:
//!
//! - [`Partition`] is one node's state machine for one partition. Its methods take a [`Step`],
//!   which supplies the time and the cluster membership, and collects [`Output`]s for the caller to
//!   execute. State machines communicate by exchanging [`ReplicaMessage`]s.
//! - [`PartitionSet`] holds the state machines of one shard and is the interface that the router
//!   uses. It validates client requests, turns them into operations, and queues the resulting
//!   [`Effect`]s.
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
//! - A [`Command`] is the numbered fencing token with which an owner starts every exchange with
//!   another node.

// Time and random seeds are arguments in this crate; see clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

mod availability;
mod backups;
mod context;
mod conversation;
mod fencing;
mod flush;
mod follower;
mod machine;
mod member_log;
mod message;
mod owner;
mod owner_table;
mod placement;
mod rebuild;
mod repair;
mod replica;
mod replica_set;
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
    Attempt, Command, Follow, IfBehind, ReplicaMessage, Report, SnapshotChunk, TransferStart,
};
pub use self::owner_table::OwnerTable;
pub use self::placement::{Owners, Placement};
pub use self::set::StreamCounts;
pub use self::set::members::{MemberUpdate, ReadError, UserIndex};
pub use self::set::removal::TombstoneScope;
pub use self::set::targets::Lookup;
pub use self::set::{Effect, PartitionSet, Registered, Shortfall};
pub use self::step::{IncarnationStatus, LocalDisk, Members, Output, Step};
pub use self::transfers::{ChunkPriority, ChunkRequest, Transfers};
