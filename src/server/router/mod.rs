//! The router connects the sessions of this node with streams, rooms and the other nodes. It opens no socket, so a
//! simulation can drive it.
//!
//! The rules are in the [subjects](ringpost_messaging::subsystem), which are pure. This folder has the locks and the clock around them. To follow
//! a request, read the first three files in this order.
//!
//! | files | subject |
//! | --- | --- |
//! | `dispatch` | [`Router`]: finds the shard, locks it, calls the subject, and carries out the effects |
//! | `shard` | the subjects that share one lock, and which effect goes to which of them |
//! | `continuation`, `replies` | who goes on when a response has come |
//! | `shards`, `pace`, `fan_out_queue` | the locks; shards that rest; rooms that wait for their turn |
//! | `cluster`, `topology`, `peer_link`, `majority`, `owner_sync`, `takeover`, `proposals`, `reports` | the other nodes, and this one's place among them |
//! | `session`, `outbox`, `backlog`, `join`, `order_answer`, `user_work` | one client: what waits for it, and what it waits for |
//! | `sessions`, `guests`, `redirects` | all clients: their limits, and their moves to other nodes |
//! | `senders` | receipts for clients and backends |
//! | `door`, `slots`, `standstill` | what is refused because the node is overloaded, or has stood still |
//! | `memory`, `removal`, `journal`, `archive`, `feed_reader` | stored data beyond one shard |
//! | `observer`, `inspection`, `stats` | what operators can find out |
//! | `config`, `hooks` | the settings, and what the router reports to the parts above it |

mod archive;
mod backlog;
mod cluster;
mod config;
mod continuation;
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
mod order_answer;
mod outbox;
mod owner_sync;
mod pace;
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
pub use self::config::RouterConfig;
pub use self::dispatch::{Router, TICK};
pub use self::feed_reader::FeedReader;
pub use self::hooks::ProgramControls;
pub(crate) use self::hooks::{CommandSink, EventSink, Hooks, SessionControl};
pub(crate) use self::join::JoinAnswer;
pub use self::join::Joining;
pub(crate) use self::journal::Compactions;
pub use self::journal::JournalHandle;
pub(crate) use self::order_answer::OrderAnswer;
pub use self::outbox::{Outbox, OutboxState, Taken};
pub use self::peer_link::PeerLink;
pub use self::replies::ReplyQueue;
pub(crate) use self::replies::ReplyTo;
pub use self::senders::{BackendReceipt, PendingReceipt};
pub use self::session::{Session, SessionConfig};
pub(crate) use self::slots::{Slot, SlotUse};
pub use self::topology::Topology;
// These are part of what a session is.
pub(crate) use ringpost_messaging::delivery::PACED_BYTES;
pub(crate) use ringpost_messaging::sending::Batches;
pub use ringpost_messaging::subsystem::{MemberStatus, Recovery};
pub(crate) use ringpost_protocol::link::DELAY_MAX;

#[cfg(test)]
pub(crate) mod tests;
