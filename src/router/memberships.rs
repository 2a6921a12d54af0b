//! What one session knows of its user's memberships, and who waits until it knows more.

use std::fmt;
use std::sync::{Arc, Mutex};

use crate::id::RoomName;
use crate::link::MemberGrant;
use crate::store::{Position, Resume};
use crate::util::lock::locked;
use crate::util::map::Map;

/// Whether the user of a session is a member of a room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum MemberStatus {
    #[default]
    NoMember,
    /// The user may be a member with any rights. The room's owner is being asked.
    Unknown,
    /// A membership begins or ends, and takes no right away. The room's owner is being asked.
    Changing,
    Member(MemberGrant),
}

impl MemberStatus {
    /// Returns the membership, if it is certain.
    pub fn grant(self) -> Option<MemberGrant> {
        match self {
            Self::Member(grant) => Some(grant),
            Self::NoMember | Self::Unknown | Self::Changing => None,
        }
    }
}

/// The rooms in which a session listens as that of a member. The user's index bounds their number. An entry changes only
/// under the lock of its room's shard.
pub type Memberships = Map<RoomName, Attachment>;

/// One of [`Memberships`].
#[derive(Debug, Default)]
pub struct Attachment {
    pub status: MemberStatus,
    /// The membership brings the session the messages after this position. `None` until a check has found it.
    pub start: Option<Position>,
    /// These wait for the answer to the next check.
    pub gates: Vec<Arc<Gate>>,
    /// The session has been given its subscription for this membership. It gets no second one if that ends.
    pub is_offered: bool,
}

impl Attachment {
    /// Returns whether the membership is certain and was not offered before. It is offered from now on.
    pub fn offer(&mut self) -> bool {
        self.status.grant().is_some() && !std::mem::replace(&mut self.is_offered, true)
    }
}

/// The subscriptions that a session has for its user's memberships, if its protocol needs such.
#[derive(Debug, Default)]
pub struct Conversations {
    /// The number of rooms that the session is in on [`Basis::Conversation`](crate::auth::access::Basis::Conversation).
    pub count: usize,
    /// The positions that the client has come with, until they are used or the user's index lacks their rooms. There
    /// are at most `--max-rooms-per-user`.
    pub positions: Map<RoomName, Resume>,
}

/// Holds something back until sessions have their memberships. It opens when the last of them drops it, or when its time is
/// over. Neither may happen under a lock.
pub struct Gate(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl Gate {
    /// Creates a gate that calls `pass` when it opens.
    pub fn new(pass: impl FnOnce() + Send + 'static) -> Self {
        Self(Mutex::new(Some(Box::new(pass))))
    }

    /// Opens the gate. Further calls have no effect.
    pub fn open(&self) {
        let pass = locked(&self.0).take();
        if let Some(pass) = pass {
            pass();
        }
    }

    /// Moves what the gate holds back to a new gate, on which the time of this one has no effect.
    #[must_use]
    pub fn renewed(&self) -> Self {
        Self(Mutex::new(locked(&self.0).take()))
    }

    /// Returns whether the gate has opened.
    pub fn is_open(&self) -> bool {
        locked(&self.0).is_none()
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.open();
    }
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Gate")
    }
}
