//! What other members hold in this node's partitions, and the questions that find it out.
//!
//! Each member has at most one question in flight, so its answers apply in order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringpost_cluster::ring::{PartitionId, Partitions};
use serde::{Deserialize, Serialize};

use crate::rules::member::ProcessId;
use crate::rules::target::Key;
use crate::rules::view::View;

/// How often a member with claims is asked again. Holders drop their holds without telling anyone.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a question that has not been answered in full doubles from the first of these to
/// the second. Usually, the member has merely yet to hear of a change.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(5);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

/// A question that is waiting for its answer.
#[derive(Debug, Clone)]
pub struct Ask {
    pub to: ProcessId,
    pub question: Question,
    /// Never reused. A member that was forgotten can return while its old question is in flight.
    number: u64,
}

/// Asks a member which keys it holds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Question {
    pub from: ProcessId,
    /// Whether the member is new to the asker. It must then ask back, because it may have noticed
    /// nothing while the asker took keys in its partitions.
    pub is_first: bool,
    /// The member answers for those of these that it does not own.
    pub partitions: Vec<PartitionId>,
    /// It also answers for these keys.
    pub keys: Vec<Key>,
    /// Those of them that it must release, because they have another holder.
    pub duplicates: Vec<Key>,
}

/// The keys in a question's scope that the member holds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Answer {
    /// The partitions that it does not answer for, because it owns them.
    pub withheld: Vec<PartitionId>,
    pub open: Vec<Key>,
    pub released: Vec<Key>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    Open,
    /// The key has another holder, so this one is being told to release it.
    Evicted,
    /// The holder is releasing the key. It still keeps others from taking it.
    Released,
}

/// Why a member is asked about a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// This node has gained it, and takes none of its keys until the member has answered.
    Clearance,
    /// Its claims may be out of date.
    Refresh,
}

/// What is known about one other member.
#[derive(Debug, Default)]
struct Claimant {
    /// At most as many as the member has holds.
    claims: BTreeMap<Key, Claim>,
    /// The partitions and claims to ask about.
    needs: BTreeMap<PartitionId, Need>,
    doubts: BTreeSet<Key>,
    has_answered: bool,
    refresh_at: Option<Duration>,
    retry_at: Duration,
    retry_delay: Duration,
    /// The number of the question in flight, and the partitions for which its answer counts.
    in_flight: Option<(u64, BTreeSet<PartitionId>)>,
}

impl Claimant {
    fn refresh(&mut self, owned: &BTreeSet<PartitionId>) {
        for partition in owned {
            self.needs.entry(*partition).or_insert(Need::Refresh);
        }
    }

    fn has_question(&self) -> bool {
        let has_subject = !self.has_answered || !self.needs.is_empty() || !self.doubts.is_empty();
        has_subject && self.in_flight.is_none()
    }

    fn is_evicted(&self, key: Key) -> bool {
        self.claims.get(&key) == Some(&Claim::Evicted)
    }

    /// Replaces the claims on these partitions and keys with an answer.
    fn update(
        &mut self,
        layout: Partitions,
        partitions: &BTreeSet<PartitionId>,
        keys: &BTreeSet<Key>,
        answer: &Answer,
    ) {
        let is_covered = |key: &Key| partitions.contains(&layout.at(key.0)) || keys.contains(key);
        // A member that has lost a conflict must not win it with an answer that was under way.
        let open = answer.open.iter().map(|&key| match self.claims.get(&key) {
            Some(Claim::Evicted) => (key, Claim::Evicted),
            _ => (key, Claim::Open),
        });
        let released = answer.released.iter().map(|&key| (key, Claim::Released));
        let claims: Vec<_> = open
            .chain(released)
            .filter(|it| is_covered(&it.0))
            .collect();
        if !partitions.is_empty() {
            self.claims.retain(|key, _| !is_covered(key));
        }
        for key in keys {
            self.claims.remove(key);
        }
        self.claims.extend(claims);
        self.needs
            .retain(|partition, _| !partitions.contains(partition));
    }

    /// Has the member release a key, if it has it open. Returns whether that is news.
    fn evict(&mut self, key: Key) -> bool {
        let claim = self.claims.get_mut(&key);
        let Some(claim) = claim.filter(|claim| **claim != Claim::Released) else {
            return false;
        };
        self.doubts.insert(key);
        std::mem::replace(claim, Claim::Evicted) == Claim::Open
    }
}

#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The partitions that this node owns.
    owned: BTreeSet<PartitionId>,
    /// The other members, and the removed sidecars that linger. Those never answer.
    members: BTreeMap<ProcessId, Claimant>,
    questions: u64,
}

impl Claims {
    /// Voids the claims of former members, and asks everyone about the partitions that are gained.
    pub fn set_view(&mut self, view: &View, has_new_ring: bool) {
        let others = view.others().map(|member| member.process);
        let processes: BTreeSet<_> = others.chain(view.lingering.iter().copied()).collect();
        self.members
            .retain(|process, _| processes.contains(process));
        for process in processes {
            self.members.entry(process).or_insert_with(|| {
                // It can have taken keys in these partitions only as part of another ring.
                let mut member = Claimant::default();
                member.refresh(&self.owned);
                member
            });
        }
        if !has_new_ring {
            return;
        }
        let owned: BTreeSet<_> = view.partitions.all().filter(|it| view.owns(*it)).collect();
        let gained = &owned - &self.owned;
        for member in self.members.values_mut() {
            member
                .claims
                .retain(|key, _| owned.contains(&view.partitions.at(key.0)));
            member
                .needs
                .retain(|partition, _| owned.contains(partition));
            member
                .needs
                .extend(gained.iter().map(|it| (*it, Need::Clearance)));
            if let Some((_, asked)) = &mut member.in_flight {
                asked.retain(|partition| owned.contains(partition));
            }
            (member.retry_at, member.retry_delay) = (Duration::ZERO, Duration::ZERO);
        }
        self.owned = owned;
    }

    /// Returns a process that has not answered for a partition since this node gained it.
    pub fn awaited(&self, partition: PartitionId) -> Option<ProcessId> {
        let is_awaited = |member: &Claimant| member.needs.get(&partition) == Some(&Need::Clearance);
        self.members
            .iter()
            .find_map(|(process, it)| is_awaited(it).then_some(*process))
    }

    /// Returns the process that claims a key. If several do, it is the one that keeps it.
    pub fn holder(&self, key: Key) -> Option<ProcessId> {
        let members = self.members.iter();
        let claims = members.filter_map(|(process, it)| Some((it.claims.get(&key)?, *process)));
        claims.min().map(|(_, process)| process)
    }

    /// Asks a member whether it still holds a key.
    pub fn doubt(&mut self, process: ProcessId, key: Key) {
        if let Some(member) = self.members.get_mut(&process) {
            member.doubts.insert(key);
        }
    }

    /// Asks a member for all of its keys as soon as possible.
    pub fn refresh(&mut self, process: ProcessId) {
        if let Some(member) = self.members.get_mut(&process) {
            member.refresh(&self.owned);
            member.retry_at = Duration::ZERO;
            if let Some((_, asked)) = &mut member.in_flight {
                // That answer may be older than the reason to ask again.
                asked.clear();
            }
        }
    }

    /// Returns when the next question that is waiting out a pause is due.
    pub fn next_retry(&self, view: &View) -> Option<Duration> {
        let members = self
            .members
            .iter()
            .filter(|(process, _)| !view.lingering.contains(process));
        members
            .filter_map(|(_, it)| it.has_question().then_some(it.retry_at))
            .min()
    }

    pub fn take_asks(&mut self, now: Duration, view: &View) -> Vec<Ask> {
        let ask = |(process, member): (&ProcessId, &mut Claimant)| {
            if member.refresh_at.take_if(|at| *at <= now).is_some() {
                member.refresh(&self.owned);
            }
            if !member.has_question() || now < member.retry_at || view.lingering.contains(process) {
                return None;
            }
            let mut keys = Vec::from_iter(std::mem::take(&mut member.doubts));
            keys.retain(|key| member.claims.contains_key(key));
            let question = Question {
                from: view.me.process,
                is_first: !member.has_answered,
                partitions: member.needs.keys().copied().collect(),
                duplicates: keys
                    .iter()
                    .copied()
                    .filter(|&it| member.is_evicted(it))
                    .collect(),
                keys,
            };
            self.questions += 1;
            member.in_flight = Some((self.questions, member.needs.keys().copied().collect()));
            Some(Ask {
                to: *process,
                question,
                number: self.questions,
            })
        };
        self.members.iter_mut().filter_map(ask).collect()
    }

    /// Records the outcome of a question. `is_held` tells which keys this node holds itself. Returns
    /// the number of conflicts that the answer has revealed.
    pub fn record(
        &mut self,
        now: Duration,
        layout: Partitions,
        (ask, answer): (&Ask, Option<Answer>),
        is_held: impl Fn(Key) -> bool,
    ) -> usize {
        let Some(member) = self.members.get_mut(&ask.to) else {
            return 0;
        };
        let Some((_, mut asked)) = member.in_flight.take_if(|it| it.0 == ask.number) else {
            return 0;
        };
        member.retry_delay = match &answer {
            Some(answer) if answer.withheld.is_empty() => Duration::ZERO,
            _ => (member.retry_delay * 2).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX),
        };
        member.retry_at = now + member.retry_delay;
        let Some(answer) = answer else {
            member.doubts.extend(&ask.question.keys);
            return 0;
        };
        for partition in &answer.withheld {
            asked.remove(partition);
        }
        // A claim that is gone by now was voided by the loss of its partition.
        let keys = ask
            .question
            .keys
            .iter()
            .filter(|key| member.claims.contains_key(key));
        member.update(layout, &asked, &keys.copied().collect(), &answer);
        member.has_answered = true;
        if !member.claims.is_empty() {
            member.refresh_at.get_or_insert(now + REFRESH_INTERVAL);
        }
        let open = answer
            .open
            .iter()
            .filter(|key| member.claims.contains_key(key));
        let open: Vec<_> = open.copied().collect();
        open.into_iter()
            .filter(|&key| self.resolve(ask.to, key, is_held(key)))
            .count()
    }

    /// Leaves a key that `claimant` has just reported as open with one holder. Returns whether it
    /// had another.
    ///
    /// If this node is not one of them, the newest claim wins, since the others may be out of date.
    fn resolve(&mut self, claimant: ProcessId, key: Key, is_held: bool) -> bool {
        let has_lost = is_held || self.members[&claimant].is_evicted(key);
        let members = self.members.iter_mut();
        let losers = members.filter(|(process, _)| (**process == claimant) == has_lost);
        losers.fold(false, |is_news, (_, loser)| loser.evict(key) || is_news)
    }
}
