//! The router connects the sessions of this node with streams, rooms and the other nodes.
//!
//! Gossip publishes an immutable [`Topology`], and messages read a snapshot of it without waiting. State that belongs
//! to a key is in shards with one lock each. Requests to a peer are in its [`PeerLink`]. No shard's lock is held
//! while another shard's is taken.

mod append;
mod backlog;
mod batch;
mod catch_up;
mod config;
mod deliver;
mod disconnect;
mod events;
mod eviction;
mod fan_out;
mod journal;
mod lifecycle;
mod outbox;
mod peers;
mod presence;
mod publish;
mod queries;
mod readers;
mod rebalance;
mod receipts;
mod removal;
mod replication;
mod room_turns;
mod rooms;
mod roster;
mod session;
mod settle;
mod shard_lock;
mod state;
mod stats;
mod tick;
mod transient;
mod view;

pub use self::batch::Batches;
pub use self::config::FEED_BYTES;
pub use self::config::RouterConfig;
pub use self::outbox::{Outbox, OutboxState, Taken};
pub use self::session::{Session, SessionConfig};
pub use self::state::Router;
pub(crate) use self::state::hooks::{AccessCache, CommandSink, EventSink, Hooks};
pub use self::state::join::Joining;
pub(crate) use self::state::journal::JournalHandle;
pub use self::state::peer_link::PeerLink;
pub use self::state::replies::ReplyQueue;
pub(crate) use self::state::senders::PendingReceipt;
pub use self::state::topology::Topology;
pub use self::stats::StreamCounts;
pub use self::tick::TICK;

#[cfg(test)]
pub(crate) mod tests;
