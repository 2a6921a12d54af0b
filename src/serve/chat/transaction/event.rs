//! The work that a [`Transaction`](crate::Transaction) can request from the rest of the node.

use crate::model::ListQuery;
use crate::model::PageQuery;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::Call;
use ringpost_replication::Offset;

use crate::model::{
    Consumer, IndexChange, MessageKey, MessageName, Permissions, ReadMark, Sequence, Version,
};
use crate::sender_tombstones::SenderTombstone;

/// An action for the router, regardless of whether the transaction commits.
#[derive(Debug)]
pub enum Event {
    /// Notify `sender` that `reader` has acknowledged its message `id`.
    Delivered {
        sender: UserId,
        id: Box<str>,
        reader: UserId,
    },
    /// Broadcast these additions to the node's index, and apply them to all partitions.
    SenderTombstones(Vec<SenderTombstone>),
    /// Report the number of feed events that were dropped before their consumer received them.
    EventsDropped(Consumer, StreamKey, usize),
    /// Find a message in the archive, and pass the result to
    /// [`Store::complete_lookup`](crate::Store::complete_lookup).
    LookUp(Box<Lookup>),
    /// Activate a room, because a request that needs it has been rejected as `Busy`.
    Activate(RoomName),
    /// Delete a passive room from its members' indexes. The offset is that of the passivation,
    /// and the sequence includes the room's image.
    Passivated(RoomName, Vec<UserId>, Offset, Sequence),
    /// Ask the owners of these rooms to passivate them, because a member has too many.
    Shed(Vec<RoomName>),
    /// Find out which of a room's messages its readers have, and pass the result to
    /// [`Store::mark_delivered`](crate::Store::mark_delivered).
    Congested(StreamKey),
    /// Report a command that could not be decoded.
    InvalidCall(Call),
}

/// A request for the last archived message named `target`.
#[derive(Debug, Clone)]
pub struct Lookup {
    pub stream: StreamKey,
    pub target: MessageName,
    /// The user who sent the change. `None` for a backend, which must not queue behind the user
    /// whose message it changes.
    pub user: Option<UserId>,
    /// The change that is waiting for the result.
    pub change: MessageKey,
}

/// Work that follows a command's commit and precedes its reply.
#[derive(Debug)]
pub enum FollowUp {
    /// Write these changes to their users' indexes. The outcome is unknown unless all succeed.
    Index(Vec<IndexChange>),
    /// Remove an erased room from its members' indexes. Wait only briefly, and leave the rest to
    /// the background repair.
    Unindex(RoomName),
    /// Remove an erased user from these rooms. The outcome is unknown unless all succeed.
    Expel(Vec<IndexChange>),
    /// Tell the user's sessions about a change to the user's index. The version is set if the
    /// change is the room's activation.
    Announce(IndexChange, Option<Permissions>, Option<Version>),
    /// Reply with this page instead. Read it from memory, and from the archive if necessary.
    ReadArchive(Box<PageQuery>),
    /// Reply with the result of this query instead.
    ListArchive(Box<ListQuery>),
    /// Look up this position in the archive, and correct the member's unread count.
    CountRead(ReadMark),
}
