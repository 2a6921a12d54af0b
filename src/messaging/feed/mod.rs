//! Events for the operator's backend: their JSON, and the queues that retry them. `backend` has the I/O.
//!
//! Events about stored data come from the *feed*, which the partitions replicate. The others (`event`) exist only in memory.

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
