//! Connects this node's sessions to streams, rooms and other nodes.
//!
//! The messaging logic lives in [subsystems](ringpost_messaging::subsystem), which are pure state
//! machines. The router supplies the locks and the clock around them: for each input it locks the
//! right shard, calls a subsystem, and executes the *effects* that the subsystem requests. It never
//! opens a socket, so a simulation can drive it.
//!
//! To follow a request, read `dispatch` (the [`Router`] itself), then `shard` (the subsystems that
//! share a lock), then `continuation` (how work resumes when a response arrives). The other modules
//! fall into these groups:
//!
//! - Scheduling: `shards`, `pace` and `fan_out_queue`.
//! - Cluster state: `cluster`, `topology`, `peer_link`, `majority`, `owner_sync`, `takeover`,
//!   `proposals` and `reports`.
//! - Per-session state: `session`, `outbox`, `backlog`, `join` and `user_work`.
//! - Node-wide session limits and redirects: `sessions`, `guests` and `redirects`.
//! - Replies and receipts: `replies`, `senders` and `command_reply`.
//! - Stored data that spans shards: `memory`, `removal`, `journal`, `archive` and `feed_reader`.
//! - Observability: `observer`, `inspection` and `stats`.
//! - Settings and callbacks into higher layers: `config` and `hooks`.
//!
//! # Overload
//!
//! A node finishes all the work it starts, so it only sheds load up front. Messages must pass the
//! load shedder (`load_shedder`), while logins, lists and pages must first acquire a slot
//! (`slots`). The session layer consults both. Backend requests that may have been delayed by a
//! process pause are rejected as well (`pause`).

mod archive;
mod archive_port;
mod backlog;
mod cluster;
mod command_reply;
mod config;
mod continuation;
mod cut_off;
mod dispatch;
mod fan_out_queue;
mod feed_reader;
mod guests;
mod hooks;
mod inspection;
mod join;
mod journal;
mod load_shedder;
mod majority;
mod memory;
mod observer;
mod opaque;
mod outbox;
mod owner_sync;
mod pace;
mod parking;
mod pause;
mod peer_link;
mod proposals;
mod redirects;
mod removal;
mod replies;
mod reports;
mod senders;
mod session;
mod sessions;
mod shard;
mod shards;
mod slots;
mod stats;
mod takeover;
mod topology;
mod user_work;

pub use self::archive::ArchiveRequest;
pub use self::archive_port::ArchivePort;
pub(crate) use self::command_reply::CommandReply;
pub use self::config::RouterConfig;
pub use self::continuation::Continuation;
pub(crate) use self::dispatch::Quota;
pub use self::dispatch::{Router, TICK};
pub use self::feed_reader::FeedReader;
pub(crate) use self::hooks::{CommandSink, SessionControl};
pub use self::hooks::{EventSink, Hooks};
pub(crate) use self::join::JoinReplyTo;
pub use self::join::Joining;
pub use self::journal::Compactions;
pub use self::journal::JournalHandle;
pub use self::outbox::{Outbox, OutboxBatch, OutboxState};
pub use self::peer_link::PeerLink;
pub use self::replies::ReplyQueue;
pub(crate) use self::replies::ReplyTo;
pub use self::senders::{BackendReceipt, PendingReceipt};
pub(crate) use self::session::PendingCall;
pub use self::session::{Session, SessionConfig};
pub use self::slots::Slot;
pub(crate) use self::slots::SlotUse;
pub use self::topology::Topology;
// Re-exported because they are part of the session interface.
pub use ringpost_messaging::delivery::PACED_BYTES;
pub(crate) use ringpost_messaging::sending::Batches;
pub use ringpost_messaging::subsystem::{MemberStatus, Recovery};
pub(crate) use ringpost_protocol::link::DELAY_MAX;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
