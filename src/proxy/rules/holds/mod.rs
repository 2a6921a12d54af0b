//! Decides which node serves a key, so that no two ever do at once.
//!
//! The ring only places new keys. A node *holds* a key from the moment it accepts a request for it,
//! and only that holder can *release* it: it closes the key's connections, and drops the hold once
//! its app has let go of the key. By default, only the app's exit shows that, but an app can also say
//! so in a [`handoff`]. Nothing is replicated. Instead, each partition's owner knows the *claims* of other nodes in it, because it has asked them.
//!
//! # Why a key has one holder
//!
//! A node takes a key only in a partition that it owns and has *cleared*, and only if nobody claims
//! that key. It clears a partition once every member of its [roster](super::roster) has told it which
//! keys it holds there. A member answers only for partitions that it does not own, and only to a
//! node in its own roster. The answer counts only if the asker has owned the partition ever since it
//! asked.
//!
//! So a member that answers has given up the partition, and has listed all of its keys in it. To
//! take another, it must first clear the partition again, and for that the asker must give it up
//! in turn. This is why there is no timeout: only a removal excuses a member from answering.
//!
//! # Two rings
//!
//! With `--stateless`, or after a firewall has hidden one ring from another, a key can have two
//! holders. When two nodes meet, each asks the other. So every owner learns of every hold again, and
//! tells all but one holder of a key to release it.
//!
//! Times are measured from an arbitrary common origin. `tests/proxy/holds_simulation/` runs this
//! module with the roster and the lifecycle.

mod claims;
pub mod handoff;
mod table;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::claims::Claims;
pub use self::claims::{Answer, Ask, Question};
use self::handoff::{Handoffs, Reason};
pub use self::table::{HOLDS_MAX, Kind, Outcome};
use self::table::{State, Table};
use super::member::ProcessId;
use super::target::{Key, Refusal};
use super::view::View;

/// How long a key that is due to move waits for a moment in which no response would be cut.
const QUIET_TIMEOUT: Duration = Duration::from_secs(60);
/// How often to ask about a key that a removed sidecar may still have. The end of its holds changes
/// the view, which ends any wait sooner.
const LINGER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// When keys move.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// The time between a key's last connection on one instance and its first on the next.
    pub handoff_delay: Duration,
    /// The longest that a key is held away from its owner, or `None` for no limit.
    pub rebalance: Option<Duration>,
    /// Whether a stopping node keeps its keys until its app has exited, rather than for the delay.
    pub awaits_exit: bool,
    /// Whether keys move by asking the app.
    pub has_handoff_path: bool,
}

/// One node's holds, and what it knows of those of others.
///
/// Call [`Self::tick`] several times per second. After any call, [`Self::take_released`] may have
/// connections to close, and [`Self::take_asks`] questions to send.
pub struct Holds {
    view: Arc<View>,
    /// For each partition, since when this node has not been its owner, or `None` if it is.
    foreign_since: Vec<Option<Duration>>,
    table: Table,
    claims: Claims,
    handoffs: Handoffs,
    timing: Timing,
    /// Whether the node is stopping, and takes no further keys.
    is_closed: bool,
    /// When to release each key that is held away from its owner, latest first. A key has two
    /// entries: one for when it is due, and one for when it is overdue.
    moves: Vec<(Duration, Key)>,
    /// The keys that are due, and wait for their exchanges to end.
    due: BTreeSet<Key>,
    /// Whether any of them has been released.
    is_moving: bool,
    /// Randomizes the times in `moves`.
    salt: u64,
}

impl Holds {
    /// Creates the state of a node that has just started. `salt` should be random.
    pub fn new(view: Arc<View>, timing: Timing, salt: u64) -> Self {
        assert!(!view.me.is_in_ring, "a node starts outside of the ring");
        let unloads_idle_keys = timing.rebalance.is_some() && !timing.has_handoff_path;
        let mut holds = Self {
            view: Arc::clone(&view),
            foreign_since: vec![Some(Duration::ZERO); view.partitions.count().into()],
            table: Table::new(timing.handoff_delay, unloads_idle_keys),
            handoffs: Handoffs::default(),
            claims: Claims::default(),
            timing,
            is_closed: false,
            moves: Vec::new(),
            due: BTreeSet::new(),
            is_moving: false,
            salt,
        };
        holds.set_view(Duration::ZERO, view);
        holds
    }

    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Adopts a newer view. Views may be skipped.
    pub fn set_view(&mut self, now: Duration, view: Arc<View>) {
        let before = std::mem::replace(&mut self.view, view);
        let view = &self.view;
        // With duplicate IDs, a place on the ring can pass to another process.
        let place = |view: &View| (view.ring.digest, view.me.is_in_ring, view.me.name.clone());
        let has_new_ring = place(view) != place(&before);
        self.claims.set_view(view, has_new_ring);
        if has_new_ring {
            for (partition, since) in view.partitions.all().zip(&mut self.foreign_since) {
                *since = (!view.owns(partition)).then(|| since.unwrap_or(now));
            }
            self.schedule_moves();
            self.on_new_ring();
        }
    }

    /// Gives each key that is held away from its owner a moment in the second half of the rebalance
    /// period. The moment stays the same through further changes, unless they bring the key home.
    fn schedule_moves(&mut self) {
        let Some(half) = self.timing.rebalance.map(|period| period / 2) else {
            return;
        };
        let schedule = |key: Key| {
            let since = self.foreign_since[self.view.partitions.at(key.0).get()]?;
            let [.., high, low] = xxh3_64_with_seed(&key.0.to_le_bytes(), self.salt).to_be_bytes();
            let fraction = f64::from(u16::from_be_bytes([high, low])) / f64::from(u16::MAX);
            let due_at = since + half + half.mul_f64(fraction);
            Some([(due_at, key), (due_at + QUIET_TIMEOUT, key)])
        };
        self.moves = self.table.keys().filter_map(schedule).flatten().collect();
        self.due.clear();
        self.is_moving = false;
        self.moves.sort_unstable_by_key(|&entry| Reverse(entry));
    }

    /// Releases the keys whose time to move has come, and drops the holds that have expired.
    ///
    /// When the first key moves after a change, returns how many are to move in all. Otherwise,
    /// returns 0.
    pub fn tick(&mut self, now: Duration) -> usize {
        let mut count = 0;
        while let Some((_, key)) = self.moves.pop_if(|(due, _)| *due <= now) {
            if self.table.has_exchanges(key) && self.due.insert(key) {
                continue;
            }
            self.due.remove(&key);
            if self.release(now, key) && !std::mem::replace(&mut self.is_moving, true) {
                let is_open = |key: &Key| self.table.state(now, *key) == Some(State::Open);
                let waiting = self.moves.iter().map(|it| it.1).filter(is_open);
                count = 1 + waiting.collect::<BTreeSet<_>>().len();
            }
        }
        self.table.expire(now);
        count
    }

    /// Starts to move a key to its owner. Returns false if it is not open.
    fn release(&mut self, now: Duration, key: Key) -> bool {
        if !self.timing.has_handoff_path {
            return self.table.release(key);
        }
        let is_open = self.table.state(now, key) == Some(State::Open);
        if self.table.is_pinned(key) || is_open {
            self.want(key, Reason::Stray);
        }
        is_open
    }

    /// Decides whether this node would accept a request for `key`, without creating a hold.
    ///
    /// `referrer` is the node that has just refused the request and named this one, if any.
    pub fn locate(
        &mut self,
        now: Duration,
        key: Key,
        referrer: Option<ProcessId>,
    ) -> Result<(), Refusal> {
        self.table.expire(now);
        match self.table.state(now, key) {
            Some(State::Open) => return Ok(()),
            Some(State::Released { remaining }) => return Err(Refusal::Releasing(remaining)),
            None => {}
        }
        let (view, partition) = (&self.view, self.view.partitions.at(key.0));
        let unanswered = |process| match view.member(process) {
            None => Refusal::Releasing(LINGER_POLL_INTERVAL),
            Some(member) => Refusal::NotNow(format!(
                "it is waiting for {} to say which keys it holds",
                member.name
            )),
        };
        match view.owner(partition) {
            None => return Err(Refusal::NotNow("it knows no ring; see its /readyz".into())),
            Some(owner) if owner.process != view.me.process => {
                return Err(Refusal::Elsewhere(owner.process));
            }
            Some(_) => {}
        }
        match (self.claims.holder(key), self.claims.awaited(partition)) {
            // The referrer's word may be old, so only an answer of its own can end its claim.
            (Some(holder), _) if referrer == Some(holder) || view.member(holder).is_none() => {
                self.claims.doubt(holder, key);
                Err(unanswered(holder))
            }
            (Some(holder), _) => Err(Refusal::Elsewhere(holder)),
            (None, Some(awaited)) => Err(unanswered(awaited)),
            (None, None) if self.is_closed || self.handoffs.is_stopping => {
                Err(Refusal::NotNow("it is stopping".into()))
            }
            (None, None) => Ok(()),
        }
    }

    /// Like [`Self::locate`], but on success, holds the key at least until [`Self::finish`].
    pub fn accept(
        &mut self,
        now: Duration,
        key: Key,
        referrer: Option<ProcessId>,
        kind: Kind,
    ) -> Result<(), Refusal> {
        self.locate(now, key, referrer)?;
        let full = || Refusal::Final(format!("it holds {HOLDS_MAX} keys that are in use"));
        self.table
            .open(now, key, kind)
            .then_some(())
            .ok_or_else(full)
    }

    /// Records that the app's side of an accepted request is over. If it never reached the app, it
    /// leaves no trace. Returns whether that was the key's last request in progress.
    pub fn finish(&mut self, now: Duration, key: Key, kind: Kind, outcome: Outcome) -> bool {
        let was_last = self.table.close(now, key, kind, outcome);
        if self.due.contains(&key) && !self.table.has_exchanges(key) {
            self.due.remove(&key);
            self.release(now, key);
        }
        was_last
    }

    /// Records the `Ringpost-Key` of an accepted request, before the app sees it. Returns false if
    /// another key has the same hash: the app would never be asked about both.
    pub fn set_name(&mut self, key: Key, name: &[u8]) -> bool {
        self.table.set_name(key, name)
    }

    /// Releases every key, and takes no others, because the node is stopping.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.table.awaits_exit = self.timing.awaits_exit;
        self.give_up();
        self.release_each();
    }

    /// Returns whether every hold stays until the app has exited.
    pub fn awaits_exit(&self) -> bool {
        self.table.awaits_exit
    }

    /// Returns whether any key has a request in progress.
    pub fn has_busy_keys(&self) -> bool {
        self.table.has_requests()
    }

    /// Returns whether every key has been released, and has had the delay since its last use.
    pub fn is_settled(&self, now: Duration) -> bool {
        self.table.is_settled(now)
    }

    /// Returns how many keys that the app has served were forgotten, to stay within [`HOLDS_MAX`].
    pub fn dropped(&self) -> u64 {
        self.table.dropped
    }

    /// Releases every key that is held now, because a sidecar's app has exited. Returns how many had
    /// not been released before.
    pub fn release_all(&mut self) -> usize {
        self.on_app_gone();
        self.release_each()
    }

    fn release_each(&mut self) -> usize {
        let keys: Vec<_> = self.table.keys().collect();
        keys.into_iter()
            .filter(|&it| self.table.release(it))
            .count()
    }

    /// Returns the keys that have been released with requests in progress, which must now be ended.
    pub fn take_released(&mut self) -> Vec<Key> {
        self.table.take_released()
    }

    /// Returns the questions that are due. Pass the outcome of each to [`Self::on_answer`].
    pub fn take_asks(&mut self, now: Duration) -> Vec<Ask> {
        self.claims.take_asks(now, &self.view)
    }

    /// Returns when [`Self::take_asks`] will repeat a question that has not been answered in full.
    pub fn next_retry(&self) -> Option<Duration> {
        self.claims.next_retry(&self.view)
    }

    /// Answers another node's question, or returns `None` if that node is not in this one's view.
    ///
    /// This node could otherwise gain a partition that it has given up, and not ask that node. One
    /// that is still joining answers anyone, because it joins only once it knows every serving node.
    pub fn answer(&mut self, now: Duration, question: &Question) -> Option<Answer> {
        if self.view.member(question.from).is_none() && self.view.me.profile.has_joined() {
            return None;
        }
        self.table.expire(now);
        if question.is_first {
            self.claims.refresh(question.from);
        }
        for &key in &question.duplicates {
            self.release(now, key);
        }
        let (view, duplicates) = (&self.view, BTreeSet::from_iter(&question.duplicates));
        let partitions = question.partitions.iter().copied();
        let (withheld, yielded): (Vec<_>, Vec<_>) =
            partitions.partition(|it| !view.partitions.contains(*it) || view.owns(*it));
        let keys = yielded
            .iter()
            .flat_map(|it| self.table.keys_in(view.partitions.arc(*it)));
        let keys = keys.chain(question.keys.iter().copied());
        let mut answer = Answer {
            withheld,
            ..Answer::default()
        };
        for key in keys {
            match self.table.state(now, key) {
                // A duplicate may be waiting for its handoff.
                Some(State::Open) if !duplicates.contains(&key) => answer.open.push(key),
                Some(_) => answer.released.push(key),
                None => {}
            }
        }
        Some(answer)
    }

    /// Records the answer to a question, or that there was none. Returns the number of keys that
    /// turned out to have two holders.
    pub fn on_answer(&mut self, now: Duration, ask: &Ask, answer: Option<Answer>) -> usize {
        let is_held = |key| self.table.state(now, key) == Some(State::Open);
        let conflicts = self
            .claims
            .record(now, self.view.partitions, (ask, answer), is_held);
        // An answer from before a handoff looks the same, so there the giver finds out which it is.
        conflicts * usize::from(!self.timing.has_handoff_path)
    }

    /// Returns the number of holds, including those that are idle or being released.
    pub fn count(&self) -> usize {
        self.table.len()
    }
}
