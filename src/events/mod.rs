//! Webhooks: events of users, for the operator's backend. `backend::webhook` sends them by HTTP.

mod event;
mod queue;
pub mod signature;

pub use self::event::{Erased, Event, Payload, body};
pub use self::queue::{EventQueue, Health, Next, Pushed, QUEUES, QueueConfig, Response};
