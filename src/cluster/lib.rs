//! Which nodes are up, and which of them should own each key.
//!
//! ```text
//! membership               ring
//! which nodes are up  -->  which node owns each partition
//! (SWIM gossip)            (consistent hashing)
//! ```
//!
//! - [`membership`] detects node failures by gossip, and publishes every change as an immutable
//!   [`View`](ring::view::View). It is only eventually consistent, so nodes can briefly disagree.
//! - [`ring`] is the consistent hash ring. Every key hashes to one of a fixed number of partitions.
//!   The ring is a pure function of the view, and gives each partition a preference list: its
//!   owner, followed by its successors.
//!
//! This crate does not know what a key is, or what owning one means. Each mode describes its nodes
//! with [`Metadata`](ring::view::Metadata), and decides for itself when a key actually moves.
//!
//! # No I/O
//!
//! Everything here is a pure function or a state machine. Callers pass in the current time, random
//! seeds and incoming messages, and get back the actions to perform. In a running node,
//! `ringpost-net` provides the sockets and the timers. The simulations drive the same code
//! deterministically.

// Time and random seeds must be passed in as arguments. `clippy.toml` lists the forbidden calls.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

pub mod membership;
pub mod ring;
