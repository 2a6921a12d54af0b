//! The delivery path, from a stream's owner to the sessions that read the stream.
//!
//! A *reader* is either one session reading its inbox, or one node reading a room on behalf of all
//! its local sessions. Each reader registers with the stream's owner, which tracks it as a
//! *subscriber* and pushes messages to it. The two sides communicate only through requests, even
//! when they are on the same node.
//!
//! Every shard has one instance of each of these types, each with its own effects:
//!
//! - [`Subscribers`] runs on the owner. It tracks each stream's readers across the cluster and
//!   builds their deliveries.
//! - [`Inboxes`] runs on the session's node. It registers sessions and passes them their inbox
//!   messages.
//! - [`Rooms`] runs on the session's node. It handles joins, catch-up and fan-out for the sessions
//!   that listen to a room.
//! - [`MemberSessions`] runs on the session's node. It discovers the rooms that a session's user is
//!   a member of.
//! - [`Transients`] runs on both sides. It delivers `qos` 0 messages, either immediately or not at
//!   all.
//!
//! [`pages`] contains the reads that an owner performs for a single client, such as history pages
//! and membership checks.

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
