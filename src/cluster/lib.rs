//! The cluster's control plane: which nodes are up, and which node owns each partition.
//!
//! Every inbox and room hashes to one of a fixed number of partitions. Three layers decide where a
//! partition is served, each building on the one before it:
//!
//! ```text
//! membership               ring                      map
//! which nodes are up  -->  where each partition -->  where each partition
//! (SWIM gossip)            should be                 actually is (Raft)
//! ```
//!
//! - [`membership`] detects node failures by gossip, and publishes every change as an immutable
//!   [`View`](ring::view::View). It is only eventually consistent, so nodes can briefly disagree.
//! - [`ring`] is the consistent hash ring. It is a pure function of the view, and gives each
//!   partition a preference list: the desired owner, followed by the desired followers.
//! - [`map`] is the partition map, a replicated state machine that records each partition's actual
//!   owner, epoch and in-sync replicas. It converges on the ring as fast as data can be
//!   transferred.
//!
//! [`epoch`] defines the identifiers that the map shares with the replication layer.
//!
//! Gossip and the ring only supply hints. A wrong suspicion can cause an unnecessary failover, but
//! ownership changes only through the map, so safety never depends on gossip being accurate.
//! Messages do not pass through this crate: `ringpost-replication` replicates them according to the
//! map.
//!
//! # No I/O
//!
//! Everything here is a pure function or a state machine. Callers pass in the current time, random
//! seeds and incoming messages, and get back the actions to perform. In a running node, the `peer`
//! and `consensus` modules of the server crate provide the sockets, the timers and Raft. The
//! simulations drive the same code deterministically.
//!
//! # Terminology
//!
//! Three terms have one meaning in gossip and another in the map:
//!
//! | Term | In [`membership`] | In [`map`] |
//! | --- | --- | --- |
//! | member | A node that gossip knows about | A node that has joined and not been removed |
//! | generation | One process of a node, by start time | One Raft group, started by a bootstrap |
//! | incarnation | SWIM's counter for refuting suspicion | A node's identity until it loses data |
//!
//! `docs/internals/replication.md` specifies the protocol. Comments cite its rules by number.

// Time and random seeds must be passed in as arguments. `clippy.toml` lists the forbidden calls.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

pub mod epoch;
pub mod map;
pub mod membership;
pub mod ring;
