//! The router connects the sessions of this node with streams, rooms and the other nodes. It opens no socket, so a
//! simulation can drive it.
//!
//! State that belongs to a user or room is in shards, with one lock each. The members and the ring are an immutable
//! [`Topology`], which messages read without waiting. Requests to a peer wait in its [`PeerLink`].
//!
//! *Invariant:* no shard's lock is held while another shard's is taken. A function that takes `&mut Shard` runs under the lock.
//!
//! Most files add methods to [`Router`]. A file uses only those that follow it in this table.
//!
//! | files | subject |
//! | --- | --- |
//! | `view`, `tick` | what the node drives: a new view, ticks, the turns of large rooms |
//! | `clients`, `peers`, `queries`, `settle` | other nodes: their requests, questions for owners, and the outcomes of requests |
//! | `conversations/` | members of rooms, read positions, and the index of a user's rooms |
//! | `backup`, `removal`, `orders`, `inspection` | this node's part in the calls of operators and backends |
//! | `feed_reader`, `feed`, `archive` | the events for the backend: their way out, and their memory; requests that need the archive |
//! | `replication`, `eviction`, `journal` | the copies of streams: their number, their memory, the disk |
//! | `rebalance`, `lifecycle` | sessions move, open and close |
//! | `member_sessions`, `member_updates`, `member_subscriptions` | the sessions of members find their rooms, follow the changes there, and join them if their protocol needs that |
//! | `positions`, `rooms`, `readers`, `roster`, `catch_up`, `presence`, `followers` | subscribing |
//! | `publish`, `batch` | a message begins its way |
//! | `shard_lock` | work under a shard's lock, and its effects |
//! | `pages` | what an owner gives to one reader: pages of history, and its membership |
//! | `append`, `deliver` | stored messages: to the owner, and from there to the readers |
//! | `transient`, `fan_out` | transient messages; any message to the listeners of a room |
//! | `receipts`, `events`, `stats` | outcomes for senders, webhooks and operators |
//! | `anonymous` | the limits of anonymous clients |
//! | `standstill` | whether a call of a backend has waited while this node stood still |
//! | `state/` | [`Router`] and its parts |
//! | `session`, `outbox`, `backlog`, `room_turns`, `memberships`, `config` | one client, and the settings |
//! | `observer` | what happens to messages and sessions, for operators |

mod anonymous;
mod append;
mod archive;
mod backlog;
mod backup;
mod batch;
mod catch_up;
mod clients;
mod config;
mod conversations;
mod deliver;
mod events;
mod eviction;
mod fan_out;
mod feed;
mod feed_reader;
mod followers;
mod inspection;
mod journal;
mod lifecycle;
mod member_sessions;
mod member_subscriptions;
mod member_updates;
mod memberships;
mod observer;
mod orders;
mod outbox;
mod pages;
mod peers;
mod positions;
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
mod standstill;
mod state;
mod stats;
mod tick;
mod transient;
mod view;

#[cfg(feature = "postgres")]
pub(crate) use self::archive::page_answer;
pub use self::batch::Batches;
pub use self::config::{PACED_BYTES, RouterConfig};
pub use self::feed_reader::FeedReader;
pub use self::memberships::MemberStatus;
pub use self::outbox::{Outbox, OutboxState, Taken};
pub use self::session::{Recovery, Session, SessionConfig};
pub use self::state::Router;
pub(crate) use self::state::hooks::{AccessCache, CommandSink, EventSink, Hooks, SessionRights};
pub use self::state::hooks::{ArchiveRequest, ProgramControls};
pub use self::state::join::Joining;
pub(crate) use self::state::journal::Compactions;
pub use self::state::journal::JournalHandle;
pub use self::state::peer_link::PeerLink;
pub use self::state::replies::ReplyQueue;
pub(crate) use self::state::senders::{BackendReceipt, PendingReceipt};
pub(crate) use self::state::slots::{Slot, SlotUse};
pub(crate) use self::state::standstill::DELAY_MAX;
pub use self::state::topology::Topology;
pub use self::tick::TICK;

#[cfg(test)]
pub(crate) mod tests;
