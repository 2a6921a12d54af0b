//! The replicated state of a partition, and the chat features that are built on it.
//!
//! [`ringpost_replication`] orders, commits and transfers opaque operations. This crate defines
//! what they mean: inboxes, rooms, conversations and their event feed. It performs no I/O and reads
//! no clock.
//!
//! # Layers
//!
//! Each layer depends only on the ones before it:
//!
//! 1. `model` defines the values, such as [`Message`], [`Stream`], [`Row`] and [`Operation`].
//! 2. `state` defines [`State`], the state machine that every replica runs. It applies operations
//!    unconditionally, and takes and installs snapshots.
//! 3. `transaction` is how the owner accesses a partition. A [`Transaction`] appends operations,
//!    and a [`View`] hides the uncommitted ones from readers.
//! 4. [`features`] has one module per feature, and makes the decisions about permissions, limits,
//!    duplicates and expiry. A feature declares [`Table`]s for its data and [`Command`]s for its
//!    requests. [`features::room_data`] is a small example of both.
//! 5. `store` defines [`Store`], which runs the features on the partitions of one shard. It is the
//!    entry point for the crates above.
//!
//! The upper layers also take a [`Context`], which holds the time, the settings and the node's
//! index of [`SenderTombstones`].
//!
//! # The path of a write
//!
//! 1. A command reaches its stream's owner, which calls [`Store::execute`]. Messages arrive in
//!    batches through [`Store::send`] instead.
//! 2. The feature validates the request against the owner's replica, including uncommitted changes,
//!    and appends operations to the transaction.
//! 3. *Triggers* let other features add operations of their own, such as a tally update after a
//!    delete. An operation that the backend subscribes to also gets a feed event.
//! 4. Each operation is applied and sent to the followers immediately. The owner keeps the rows
//!    that it overwrote, so that readers continue to see committed state.
//! 5. The reply is released once the operations have committed. A removal also waits for the disks.
//!
//! # Terms
//!
//! `docs/glossary.md` defines the project-wide terms, and `docs/concepts/guarantees.md` describes
//! the behavior that applications see. This crate also uses the following:
//!
//! - A node *serves* a partition once it is the owner and has committed everything it inherited.
//! - A *row* is a versioned key-value pair in a stream, such as a membership.
//! - A *tombstone* is a row that records a removal, so that a late write cannot resurrect the data.
//!   It *covers* data whose [`Version`] is at or below its own.
//! - A stream's *low watermark* is the offset of the last message or change that it dropped. A
//!   client that resumes from an earlier position has missed data.
//! - *Pinned* data, such as unread messages, cannot be evicted. The memory [`Budget`] calls all
//!   other data *history*, which is unrelated to a partition's epoch [`History`].
//! - A *change* is an edit, delete, append, cancel or reaction. It is stored as a *step* on its
//!   *target* message until it is *compacted* into that message.
//! - A conversation's [`Tally`] numbers its messages, so that unread counts survive dropped ones.
//! - A replica has a *gap* if it has the latest operations but lacks earlier ones. It is *complete*
//!   once the gap has been backfilled.

// Time and random seeds are arguments in this crate; see clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

mod context;
pub mod features;
mod model;
mod sender_tombstones;
mod state;
mod store;
mod transaction;

pub use ringpost_common::error::MessageState;
pub use ringpost_replication::{Epoch, EpochId, History, Millis, Offset, Position, Process};

pub use self::context::{Context, FeedConfig, PartitionConfig};
pub use self::features::COMMANDS;
pub use self::features::archive_page::{ArchivePage, Coverage};
pub use self::features::backup::{
    Bookmark, ClockReading, Content, Cursor, Listing, Part, Receipt, RestorePart, SAVED_BYTES,
    SavedMessage, SavedRow, SavedStream, Section, Skipped,
};
pub use self::features::conversation::Conversation;
pub use self::features::eviction::{Eviction, Evictor};
pub use self::features::feed_trim::{FeedSurvey, FeedTrim};
pub use self::features::history::{Served, StreamHistory, Viewer};
pub use self::model::*;
pub use self::sender_tombstones::{SearchStep, SenderTombstone, SenderTombstones};
#[cfg(any(test, feature = "testing"))]
pub use self::state::testing;
pub use self::state::{
    Chunk, ExpiryState, Feed, FeedEntry, FeedOffsets, Ids, Lane, Replica, Rows, STUB_BYTES,
    SnapshotMeta, State, StreamState, Streams, Stubs,
};
pub use self::store::{PartitionSet, Store, StreamCounts};
pub use self::transaction::command::{Command, Handler, Reply};
pub use self::transaction::{
    Event, FollowUp, Lookup, MemberChange, MemberChangeKind, Mode, Residency, Transaction, View,
};

/// The replication journal, instantiated for chat like the aliases that follow.
pub type Journal = ringpost_replication::Journal<State>;
pub type JournalRecord = ringpost_replication::RecordOf<State>;
pub type ReplicaChange = ringpost_replication::ChangeOf<State>;
pub type ReplicaMessage = ringpost_replication::MessageOf<State>;
