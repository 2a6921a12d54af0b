//! Decides which node serves a key, so that no two ever do at once.
//!
//! The ring only places new keys. A node *holds* a key from the moment it accepts a request for it,
//! and only that holder can *release* it: it closes the key's connections, and drops the hold once
//! its app has let go of the key. By default, only the app's exit shows that. Nothing is replicated.
//! Instead, each partition's owner knows the *claims* of other nodes in it, because it has asked them.
//!
//! # Why a key has one holder
//!
//! A node takes a key only in a partition that it owns and has *cleared*, and only if nobody claims
//! that key. It clears a partition once every member has told it which keys it holds there. An
//! answer counts only if both nodes had the same membership, and the asker's has not changed since
//! it asked.
//!
//! So a member that answers has given up the partition, and has listed all of its keys in it. To
//! take another, it must first clear the partition again, and for that the asker must give it up
//! in turn. This is why there is no timeout: only gossip can excuse a member from answering.
//!
//! # Failures
//!
//! The claims of a member that is declared down are void, although it may only be paused or cut
//! off. When it returns, the membership changes for at least one side. A node whose membership
//! changes asks every member, and makes each of them ask back. So every owner learns of every hold
//! again, and tells all but one holder of a key to release it.
//!
//! Times are measured from an arbitrary common origin. `tests/proxy/holds_simulation/` runs this module
//! with the real membership.

mod claims;
mod table;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::{Member, MemberState, View};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::claims::Claims;
pub use self::claims::{Answer, Ask, Question, Scope};
pub use self::table::{HOLDS_MAX, Kind, Outcome};
use self::table::{State, Table};
use super::target::{Key, Refusal, owner};

/// How long a key that is due to move waits for a moment in which no response would be cut.
const QUIET_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node keeps holds that are void because no peer can reach it. Nobody can ask it about
/// them, so its keys would stay split. After a partition has healed, it is reached much sooner.
const UNREACHED_TIMEOUT: Duration = Duration::from_secs(5);

/// When keys move.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// The time between a key's last connection on one instance and its first on the next.
    pub handoff_delay: Duration,
    /// The longest that a key is held away from its owner, or `None` for no limit.
    pub rebalance: Option<Duration>,
    /// Whether a stopping node keeps its keys until its app has exited, rather than for the delay.
    pub awaits_exit: bool,
}

/// This node's relation to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tenure {
    /// It has not been the owner since this time.
    Foreign { since: Duration },
    /// It is the owner, but some member has yet to answer.
    Asking,
    /// It is the owner, and knows all claims.
    Cleared,
}

/// One node's holds, and what it knows of those of others.
///
/// Call [`Self::tick`] several times per second. After any call, [`Self::take_released`] may have
/// connections to close, and [`Self::take_asks`] questions to send.
pub struct Holds {
    view: Arc<View>,
    /// A hash of what two nodes must agree on for an answer to count.
    membership: u64,
    /// Indexed by partition.
    tenures: Vec<Tenure>,
    table: Table,
    claims: Claims,
    /// When to release everything, unless a peer reaches this node first.
    give_up_at: Option<Duration>,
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
        let since = Duration::ZERO;
        let mut holds = Self {
            view: Arc::clone(&view),
            membership: 0,
            tenures: vec![Tenure::Foreign { since }; view.partitions.count().into()],
            table: Table::new(timing.handoff_delay, timing.rebalance.is_some()),
            claims: Claims::default(),
            give_up_at: None,
            timing,
            is_closed: false,
            moves: Vec::new(),
            due: BTreeSet::new(),
            is_moving: false,
            salt,
        };
        holds.set_view(since, view);
        holds
    }

    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Adopts a newer view. Views may be skipped.
    pub fn set_view(&mut self, now: Duration, view: Arc<View>) {
        let before = std::mem::replace(&mut self.view, view);
        let give_up_at = self.give_up_at.unwrap_or(now + UNREACHED_TIMEOUT);
        self.give_up_at = (!self.is_member()).then_some(give_up_at);
        let membership = membership_digest(&self.view);
        // Others have taken keys in this node's partitions, which may never have changed owners here.
        let was_declared_down = self.view.rejoins != before.rejoins;
        if membership == self.membership && !was_declared_down {
            return;
        }
        self.membership = membership;
        let view = &self.view;
        for (partition, tenure) in view.partitions.all().zip(&mut self.tenures) {
            *tenure = match (*tenure, is_owner(view, partition, &view.me)) {
                (Tenure::Cleared, true) if !was_declared_down => Tenure::Cleared,
                (_, true) => Tenure::Asking,
                (Tenure::Foreign { since }, false) => Tenure::Foreign { since },
                (_, false) => Tenure::Foreign { since: now },
            };
        }
        let others = members(view).filter(|member| member.id != view.me);
        let is_owned = |key: Key| is_owner(view, view.partitions.at(key.0), &view.me);
        self.claims.restart(others, is_owned);
        self.clear_if_answered();
        self.schedule_moves();
    }

    fn clear_if_answered(&mut self) {
        if self.claims.awaited().is_none() {
            let asking = self.tenures.iter_mut().filter(|it| **it == Tenure::Asking);
            asking.for_each(|tenure| *tenure = Tenure::Cleared);
        }
    }

    /// Gives each key that is held away from its owner a moment in the second half of the rebalance
    /// period. The moment stays the same through further changes, unless they bring the key home.
    fn schedule_moves(&mut self) {
        let Some(half) = self.timing.rebalance.map(|period| period / 2) else {
            return;
        };
        let schedule = |key: Key| {
            let Tenure::Foreign { since } = self.tenure(key) else {
                return None;
            };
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

    fn tenure(&self, key: Key) -> Tenure {
        self.tenures[self.view.partitions.at(key.0).get()]
    }

    /// Releases the keys whose time to move has come, and drops the holds that have expired.
    ///
    /// When the first key moves after a change, returns how many are to move in all. Otherwise,
    /// returns 0.
    pub fn tick(&mut self, now: Duration) -> usize {
        let mut count = 0;
        if self.give_up_at.take_if(|at| *at <= now).is_some() {
            count = self.release_all();
        }
        while let Some((_, key)) = self.moves.pop_if(|(due, _)| *due <= now) {
            if self.table.has_exchanges(key) && self.due.insert(key) {
                continue;
            }
            self.due.remove(&key);
            if self.table.release(key) && !std::mem::replace(&mut self.is_moving, true) {
                let is_open = |key: &Key| self.table.state(now, *key) == Some(State::Open);
                let waiting = self.moves.iter().map(|it| it.1).filter(is_open);
                count = 1 + waiting.collect::<BTreeSet<_>>().len();
            }
        }
        self.table.expire(now);
        count
    }

    /// Decides whether this node would accept a request for `key`, without creating a hold.
    ///
    /// `referrer` is the node that has just refused the request and named this one, if any.
    pub fn locate(
        &mut self,
        now: Duration,
        key: Key,
        referrer: Option<&NodeId>,
    ) -> Result<(), Refusal> {
        self.table.expire(now);
        match self.table.state(now, key) {
            // The other nodes consider this hold void, and may have given the key to one of them.
            Some(State::Open) if !self.is_member() => {
                return Err(Refusal::NotNow("no peer has reached it".into()));
            }
            Some(State::Open) => return Ok(()),
            Some(State::Released { remaining }) => return Err(Refusal::Releasing(remaining)),
            None => {}
        }
        match (self.tenure(key), self.claims.holder(key).cloned()) {
            (Tenure::Foreign { .. }, _) => {
                let owner = owner(&self.view, self.view.partitions.at(key.0));
                let no_ring = || Refusal::NotNow("it knows no ring; see its /readyz".into());
                Err(owner.map_or_else(no_ring, |it| Refusal::Elsewhere(it.id.clone())))
            }
            // The referrer's word may be old, so only an answer of its own can end its claim.
            (_, Some(holder)) if referrer == Some(&holder) => {
                self.claims.doubt(&holder, key);
                Err(unanswered(&holder))
            }
            (_, Some(holder)) => Err(Refusal::Elsewhere(holder)),
            (Tenure::Asking, None) => Err(unanswered(self.awaited().unwrap_or(&self.view.me))),
            (Tenure::Cleared, None) if self.is_closed => {
                Err(Refusal::NotNow("it is stopping".into()))
            }
            (Tenure::Cleared, None) => Ok(()),
        }
    }

    /// Like [`Self::locate`], but on success, holds the key at least until [`Self::finish`].
    pub fn accept(
        &mut self,
        now: Duration,
        key: Key,
        referrer: Option<&NodeId>,
        kind: Kind,
    ) -> Result<(), Refusal> {
        self.locate(now, key, referrer)?;
        let full = || Refusal::Full(format!("it holds {HOLDS_MAX} keys that are in use"));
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
            self.table.release(key);
        }
        was_last
    }

    /// Releases every key, and takes no others, because the node is stopping.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.table.awaits_exit = self.timing.awaits_exit;
        self.release_all();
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

    /// Releases every key that is held now. Returns how many had not been released before.
    pub fn release_all(&mut self) -> usize {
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
        if !self.is_member() {
            return Vec::new();
        }
        self.claims.take_asks(now, &self.view.me, self.membership)
    }

    /// Answers another node's question, or returns `None` if their memberships differ.
    pub fn answer(&mut self, now: Duration, question: &Question) -> Option<Answer> {
        if question.membership != self.membership {
            return None;
        }
        self.table.expire(now);
        let keys: Vec<Key> = match &question.scope {
            Scope::All { is_news } => {
                if *is_news {
                    self.claims.refresh(&question.from);
                }
                let partitions = self.view.partitions;
                let owned = partitions.all();
                let owned = owned.filter(|&it| is_owner(&self.view, it, &question.from));
                let keys = owned.flat_map(|it| self.table.keys_in(partitions.arc(it)));
                keys.collect()
            }
            Scope::Keys { keys, duplicates } => {
                for &key in duplicates {
                    self.table.release(key);
                }
                keys.clone()
            }
        };
        let mut answer = Answer::default();
        for key in keys {
            match self.table.state(now, key) {
                Some(State::Open) => answer.open.push(key),
                Some(State::Released { .. }) => answer.released.push(key),
                None => {}
            }
        }
        Some(answer)
    }

    /// Records the answer to a question, or that there was none. Returns the number of keys that
    /// turned out to have two holders.
    pub fn on_answer(&mut self, now: Duration, ask: &Ask, answer: Option<Answer>) -> usize {
        let is_held = |key| self.table.state(now, key) == Some(State::Open);
        let duplicates = self.claims.record(now, ask, answer, is_held);
        if matches!(ask.question.scope, Scope::All { .. }) {
            self.clear_if_answered();
        }
        duplicates
    }

    /// Returns a member that has not answered since the membership last changed, if there is one.
    pub fn awaited(&self) -> Option<&NodeId> {
        self.claims.awaited()
    }

    /// Returns the number of holds, including those that are idle or being released.
    pub fn count(&self) -> usize {
        self.table.len()
    }

    fn is_member(&self) -> bool {
        self.view.me().is_some_and(is_counted)
    }
}

fn unanswered(member: &NodeId) -> Refusal {
    Refusal::NotNow(format!(
        "it is waiting for {member} to say which keys it holds"
    ))
}

fn is_owner(view: &View, partition: PartitionId, node: &NodeId) -> bool {
    owner(view, partition).is_some_and(|owner| owner.id == *node)
}

/// Returns whether a member's holds count, so that owners wait for its answers.
pub fn is_counted(member: &Member) -> bool {
    member.state != MemberState::Down && member.standing.is_reached
}

fn members(view: &View) -> impl Iterator<Item = &Member> {
    view.members.iter().filter(|member| is_counted(member))
}

/// Hashes the ring and the processes that count. Nothing else affects who may take a key.
fn membership_digest(view: &View) -> u64 {
    members(view).fold(view.ring.digest.0, |digest, member| {
        let digest = xxh3_64_with_seed(member.id.as_str().as_bytes(), digest);
        xxh3_64_with_seed(&member.generation.0.to_le_bytes(), digest)
    })
}
