//! The state of the keys that share one lock.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::join::JoinTicket;
use super::member_work::MemberStep;
use super::origin::Waiter;
use super::pace::Paced;
use super::reservations::Reservations;
use super::senders::{QueuedSender, TransientSender};
use crate::config::millis;
use crate::error::CloseCode;
use crate::id::{Generation, NodeId, SessionId, StreamKey};
use crate::limits::user_work::UserBudgets;
use crate::link::{Envelope, SendQueues};
use crate::partition::PartitionSet;
use crate::ring::PartitionId;
use crate::router::session::{Session, Subscriptions};
use crate::store::{Offset, Position, Process, Resume, SentMark};
use crate::subscriptions::directory::Directory;
use crate::subscriptions::quotas::Quotas;
use crate::subscriptions::repeats::Repeats;
use crate::subscriptions::rooms::{Room, Rooms};
use crate::subscriptions::roster::Rosters;
use crate::subscriptions::watch::Watches;
use crate::util::map::{Map, Set};

/// Id of the reader that all listeners of a room share. Session ids are smaller.
pub const LISTENERS: SessionId = SessionId(u64::MAX);
/// Time in which a node registers its room listeners again after a lost registration or a new connection. A guess.
const REGISTER_TIME: Duration = Duration::from_secs(1);

/// The rooms of a shard that have listeners on this node.
pub type LocalRooms = Rooms<Arc<Session>, JoinTicket, Box<TransientSender>>;

/// One of [`LocalRooms`].
pub type LocalRoom = Room<Arc<Session>, JoinTicket, Box<TransientSender>>;

/// An operation on its way to a replica.
#[derive(Debug, Clone, Copy)]
pub struct TimedAppend {
    pub replica: Process,
    pub partition: PartitionId,
    pub offset: Offset,
    pub sent: Instant,
}

/// The state of all keys in one shard: streams, their readers and messages on the way to them.
#[derive(Debug)]
pub struct Shard {
    pub directory: Directory<Arc<Session>>,
    pub streams: PartitionSet<Waiter>,
    /// Messages from this node's sessions and backends to these keys, in order.
    pub send_queues: SendQueues<QueuedSender>,
    pub rooms: LocalRooms,
    /// Sessions in the rooms for which this node is a holder.
    pub rosters: Rosters,
    pub repeats: Repeats,
    pub quotas: Quotas,
    pub reservations: Reservations,
    pub watches: Watches<Arc<Session>>,
    /// Nodes with presence subscriptions to keys that this node owns.
    pub watchers: Set<(StreamKey, NodeId)>,
    /// Streams to deliver again on the next tick, because a delivery has failed or a room has lost a subscriber.
    pub to_deliver: Set<StreamKey>,
    /// Rooms that wait, until the given time, for nodes to register their listeners again. Until then, undelivered
    /// messages must not count as history.
    pub awaited: Map<StreamKey, Duration>,
    /// The operation whose replication time is being measured. Only one is measured at a time.
    pub timed_append: Option<TimedAppend>,
    /// Notices for users of other shards, which are sent once the lock is released.
    pub notices: Vec<Envelope>,
    /// Work for the sessions of members, which is done once the lock is released.
    pub member_steps: Vec<MemberStep>,
    /// Marks that partitions of this shard have brought into the node's index. The next tick passes them on.
    pub new_sent_marks: Vec<SentMark>,
    pub user_budgets: UserBudgets,
    /// Number of ticks that the shard has got.
    #[cfg(test)]
    pub ticks: u128,
}

impl Shard {
    /// Creates a shard of the node `me` without readers.
    pub fn new(me: NodeId, generation: Generation, streams: PartitionSet<Waiter>) -> Self {
        Self {
            directory: Directory::new(me, generation),
            streams,
            send_queues: SendQueues::default(),
            rooms: LocalRooms::default(),
            rosters: Rosters::default(),
            repeats: Repeats::default(),
            quotas: Quotas::default(),
            reservations: Reservations::default(),
            watches: Watches::default(),
            watchers: Set::default(),
            to_deliver: Set::default(),
            awaited: Map::default(),
            timed_append: None,
            notices: Vec::new(),
            member_steps: Vec::new(),
            new_sent_marks: Vec::new(),
            user_budgets: UserBudgets::default(),
            #[cfg(test)]
            ticks: 0,
        }
    }

    /// Returns true if somebody waits for work that the ticks repeat. Such a shard does not rest, however long that takes.
    pub fn is_busy(&self, now: Duration) -> bool {
        !(self.streams.is_settled()
            && !self.streams.has_due_timers(millis(now))
            && self.send_queues.is_empty()
            && self.to_deliver.is_empty()
            && self.rooms.restless.is_empty())
    }

    /// Keeps undelivered messages of a room that has lost a subscriber, because its node may register it again.
    pub fn await_listeners(&mut self, now: Duration, room: StreamKey) {
        self.to_deliver.insert(room.clone());
        self.awaited.insert(room, now + REGISTER_TIME);
    }

    /// Closes a session of this node because a newer one of the same user replaces it.
    pub fn replace_session(&mut self, inbox: &StreamKey, id: SessionId) {
        let reader = self.directory.reader_mut(inbox, id);
        if let Some(session) = reader.and_then(|reader| reader.session.as_ref()) {
            let reason = "replaced by a newer session";
            session.outbox().finish(CloseCode::Replaced, reason);
        }
    }
}

/// A shard with its lock.
pub type Locked = Mutex<Paced<Shard>>;

/// Counts the rooms and presence subscriptions of the user's other sessions. `shard` is that of the user.
pub fn other_subscriptions(shard: &Shard, session: &Session) -> Subscriptions {
    let readers = shard.directory.readers(&session.inbox).iter();
    let others = readers.filter(|reader| reader.id != session.id());
    let mut sum = Subscriptions::default();
    for other in others.filter_map(|reader| reader.session.as_ref()) {
        let Subscriptions { rooms, watched } = other.subscriptions();
        sum.rooms += rooms;
        sum.watched += watched;
    }
    sum
}

/// Tells a room that this node continues in another epoch of the stream. Its listeners may have to catch up.
pub fn listeners_moved(rooms: &mut LocalRooms, key: &StreamKey, from: Resume, to: Position) {
    if let (StreamKey::Room(name), Some(from)) = (key, from.position())
        && from.epoch != to.epoch
    {
        rooms.node_moved(name, from);
    }
}

/// Returns a room with listeners on this node. Inboxes have none.
pub fn room_at<'r>(rooms: &'r mut LocalRooms, key: &StreamKey) -> Option<&'r mut LocalRoom> {
    match key {
        StreamKey::Room(name) => rooms.by_name.get_mut(name),
        StreamKey::Inbox(_) => None,
    }
}
