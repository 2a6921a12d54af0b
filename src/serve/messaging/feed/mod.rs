//! Events for the application's backend: their JSON encoding, and the queues that retry them. The
//! I/O is in the server's `backend` module.
//!
//! Events about stored data come from the *event feed*, which is replicated with the partitions and
//! consumed through [`reader`]. All other events ([`Event`]) exist only in memory.
//!
//! *Invariant:* message delivery never waits for a feed consumer.

mod event;
mod full_inboxes;
mod json;
mod lost_nodes;
mod queue;
pub mod reader;
mod turns;

pub use self::event::{Event, Payload, body};
pub use self::full_inboxes::InboxWatch;
pub use self::json::{event_id, feed_body};
pub use self::lost_nodes::LostNodes;
pub use self::queue::{EventQueue, Pushed, QUEUES};
pub use self::queue::{Health, Next, QueueConfig, Response, Settled};
