//! Moves keys between apps that have a `--handoff-path`, together with their state.
//!
//! ```text
//! old app           giver                        taker             new app
//!                     |------- Propose ----------->|
//!    sockets close <--|
//!    <--- DELETE -----|
//!    ---- state ----->|------- Offer, state ------>|---- PUT ------>
//!                     |<------ Yes ----------------|<--- 2xx -------
//!       drops both    |------- Confirm ----------->|  admits requests
//! ```
//!
//! The giver is the key's holder, and the taker its owner. Only the giver makes calls.
//!
//! # Why the state is in one place
//!
//! - The giver keeps the hold and the state until the taker has them too, and the taker accepts only
//!   in a partition that it has cleared. So every later owner learns of one of their holds.
//! - The giver has one offer open for a key, and repeats it until it has a verdict, which never
//!   changes. It takes the state back only after a refusal or the taker's removal, never on a timeout.
//! - The taker neither serves the key nor passes it on until the giver has confirmed or been removed.
//!   So if the giver takes the state back, nothing has been added to it.

mod giving;
mod messages;
mod queue;
mod taking;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use self::giving::Move;
pub use self::messages::{
    AppReply, KeyState, Message, Name, Notice, STATE_BYTES_MAX, Step, Subject, Ticket, Verdict,
};
use self::queue::Queue;
pub(super) use self::queue::Reason;
use self::taking::{Arrival, Receipt};
use super::Holds;
use crate::rules::member::{AppState, ProcessId, Status};
use crate::rules::target::Key;

/// How many keys a node gives away at a time.
pub const MOVES_MAX: usize = 32;
/// The longest key, in bytes. A hold must keep it, to name it to the app.
pub const KEY_BYTES_MAX: usize = 512;
/// The pause before repeating a call that has failed, while a key waits for it.
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Handoffs {
    queue: Queue,
    /// The moves in progress, by their slots.
    moves: BTreeMap<usize, Move>,
    offers_made: u64,
    arrivals: BTreeMap<Key, Arrival>,
    /// The latest offer in each slot of each giver.
    receipts: BTreeMap<(ProcessId, usize), Receipt>,
    steps: Vec<Step>,
    pub is_stopping: bool,
    /// Since when a stopping node has been waiting, without any key having moved.
    blocked_since: Option<Duration>,
    /// When it first wrote a stranded state to a file to go on, unless a key has moved since.
    skipped_at: Option<Duration>,
    /// Whether it has left its remaining keys to the app's exit.
    has_given_up: bool,
}

impl Holds {
    /// Starts to give away every key, and takes no others, because the node is stopping.
    pub fn hand_off_all(&mut self) {
        self.handoffs.is_stopping = true;
        self.handoffs.queue = Queue::default();
        for key in self.table.keys().collect::<Vec<_>>() {
            self.want(key, Reason::Stop);
        }
    }

    /// Returns whether a stopping node has keys that may still move.
    pub fn is_handing_off(&self) -> bool {
        let it = &self.handoffs;
        it.is_stopping && !(it.queue.is_empty() && it.moves.is_empty() && it.arrivals.is_empty())
    }

    /// Returns the next things to do. Call it after any change, and at [`Self::next_step`].
    pub fn take_steps(&mut self, now: Duration) -> Vec<Step> {
        if self.timing.has_handoff_path {
            for key in self.table.park(now) {
                self.want(key, Reason::Idle);
            }
            self.advance_arrivals(now);
            self.advance_moves(now);
        }
        std::mem::take(&mut self.handoffs.steps)
    }

    /// Returns when the next short pause ends. Longer timers only need several calls per second.
    pub fn next_step(&self, now: Duration) -> Option<Duration> {
        self.handoffs.queue.next_resumption(now)
    }

    /// Records the outcome of a [`Step::Delete`] or a [`Step::Put`].
    pub fn on_app_reply(&mut self, now: Duration, ticket: Ticket, reply: AppReply) {
        match ticket {
            Ticket::Move(slot) => self.on_old_app_reply(now, slot, reply),
            Ticket::Arrival(key) => self.on_new_app_reply(now, key, reply),
        }
    }

    /// Queues a held key for a move.
    pub(super) fn want(&mut self, key: Key, reason: Reason) {
        let reason = match self.handoffs.is_stopping {
            _ if self.handoffs.has_given_up => return,
            true if self.table.is_busy(key) => Reason::BusyStop,
            true => Reason::Stop,
            false => reason,
        };
        let owner = self.owner_of(key);
        self.handoffs.queue.push(owner, reason, key);
    }

    fn owner_of(&self, key: Key) -> Option<ProcessId> {
        Some(self.view.owner(self.view.partitions.at(key.0))?.process)
    }

    /// Sorts the queue by the new owners, and sends them the idle keys that are now theirs.
    pub(super) fn on_new_ring(&mut self) {
        let me = Some(self.view.me.process);
        let parked = self.table.parked().filter(|it| self.owner_of(*it) != me);
        let mut wanted = Vec::from_iter(parked.map(|key| (Reason::Idle, key)));
        if self.handoffs.is_stopping {
            // A key that one owner has declined may suit the next.
            wanted = self.table.keys().map(|key| (Reason::Stop, key)).collect();
        }
        wanted.extend(self.handoffs.queue.take_all());
        for (reason, key) in wanted {
            self.want(key, reason);
        }
    }

    /// Starts no further moves, and leaves the keys to the app's exit.
    pub(super) fn give_up(&mut self) {
        self.handoffs.has_given_up = true;
        self.handoffs.queue = Queue::default();
    }

    /// Notes that something is waiting for another node, or for an app that keeps refusing. A
    /// stopping node waits for longer than it takes to remove a silent member, but not forever: the
    /// platform would kill its app before that has had a chance to save.
    fn note_wait(&mut self, now: Duration) {
        let patience = self.view.me.profile.failover.expiry() * 4 / 3;
        if self.handoffs.is_stopping
            && now >= *self.handoffs.blocked_since.get_or_insert(now) + patience
        {
            self.give_up();
        }
    }

    /// Returns whether another member may yet enter an empty ring.
    fn expects_an_owner(&self) -> bool {
        let mut others = self.view.others().map(|it| &it.profile);
        others.any(|it| it.status != Status::Draining && it.app != AppState::Absent)
    }

    fn name_of(&self, key: Key) -> Name {
        Name::copy_from_slice(self.table.name(key))
    }

    fn report(&mut self, notice: Notice) {
        self.handoffs.steps.push(Step::Report(notice));
    }
}
