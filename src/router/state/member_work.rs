//! Work for the sessions of members that cannot be done at once: it needs other shards, or has to wait.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use crate::id::RoomName;
use crate::router::memberships::Gate;
use crate::router::session::Session;
use crate::store::{Position, Version};
use crate::util::lock::locked;

/// A step that runs without a lock.
#[derive(Debug)]
pub enum MemberStep {
    ReadIndex(IndexRead),
    /// Lets a session whose turn has come listen in the rooms of its user's index.
    Enter(IndexRead),
    /// Drops gates that waited for a check.
    Release(Vec<Arc<Gate>>),
    /// Opens a gate whose time is over, if it is still there.
    Expire(Weak<Gate>),
    /// Checks a membership whose announced removal has not come with the messages of its room.
    Recheck(Weak<Session>, RoomName),
    /// Ends the rights that a session had by a membership.
    Revoke(Arc<Session>, RoomName),
    Subscribe(NewConversation),
}

/// A membership for which an open session needs a subscription.
#[derive(Debug)]
pub struct NewConversation {
    pub session: Arc<Session>,
    pub room: RoomName,
    /// The position before the first message for the session, if the owner has named one.
    pub start: Option<Position>,
    /// The membership has begun while the session was open.
    pub has_begun: bool,
}

/// The reading of a user's index for one session.
#[derive(Debug)]
pub struct IndexRead {
    pub session: Arc<Session>,
    /// The session's registration that has asked for it. A later one reads the index anew.
    pub nonce: u64,
    /// The session wants no message up to this version.
    pub not_before: Version,
    /// The last room so far.
    pub after: Option<RoomName>,
    /// The rooms so far in which the session is not known to be a member.
    pub rooms: Vec<RoomName>,
    /// Holds back the `welcome`.
    pub gate: Option<Arc<Gate>>,
}

/// Steps by the time at which they are due. Each belongs to a handshake or to a request of a node, and waits at most
/// `--handshake-timeout`, which bounds their number. No other lock is taken under this one.
#[derive(Debug, Default)]
pub struct MemberTimers(Mutex<BTreeMap<Instant, Vec<MemberStep>>>);

impl MemberTimers {
    /// Plans a step.
    pub fn add(&self, at: Instant, step: MemberStep) {
        locked(&self.0).entry(at).or_default().push(step);
    }

    /// Takes the first steps that are due, if there are any.
    pub fn take_due(&self, now: Instant) -> Option<Vec<MemberStep>> {
        let mut all = locked(&self.0);
        Some(all.first_entry().filter(|it| *it.key() <= now)?.remove())
    }
}
