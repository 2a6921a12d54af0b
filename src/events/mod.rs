//! Webhooks: events of users, for the operator's backend. `backend::webhook` sends them by HTTP.

mod event;
mod queue;
pub mod signature;

pub use self::event::{Event, What, body};
pub use self::queue::{Health, LANES, Lane, LaneConfig, Next, Pushed, Verdict};
