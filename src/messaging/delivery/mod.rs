//! Delivery: the way of a message from the owner of its stream to the sessions that read it.
//!
//! A *reader* is a session that reads its inbox, or all listeners of a room on one node together. It registers at the owner of
//! its stream, which keeps it as a *subscriber* and sends it the messages. Both sides talk only by requests, also on one node.
//!
//! Five types share the work. Each has its own effects, and exists once in each shard.
//!
//! | type | on which node | subject |
//! | --- | --- | --- |
//! | [`Subscribers`] | the owner | the readers of each stream on all nodes, and their next deliveries |
//! | [`Inboxes`] | that of the session | the sessions, which read the inboxes of their users |
//! | [`Rooms`] | that of the session | the listeners of rooms: they join, catch up, and get each message |
//! | [`MemberSessions`] | that of the session | finds the rooms of which a session's user is a member |
//! | [`Transients`] | both | messages with `qos` 0, which are delivered at once or not at all |
//!
//! [`pages`] has what an owner reads for one client: pages of history, and its membership.

mod catch_up;
mod fan_out;
pub mod inboxes;
mod member_listeners;
pub mod member_sessions;
pub mod pages;
mod readers;
mod room;
pub mod rooms;
mod subscriber;
pub mod subscribers;
#[cfg(test)]
mod tests;
pub mod transients;

pub use self::catch_up::PACED_BYTES;
pub use self::catch_up::{CatchUpBudget, CatchUpQueue};
pub use self::inboxes::Inboxes;
pub use self::member_listeners::MemberListeners;
pub use self::member_sessions::MemberSessions;
pub use self::room::FAN_OUT_WORK;
pub use self::rooms::{JoinTicket, Rooms};
pub use self::subscribers::Subscribers;
pub use self::transients::Transients;
