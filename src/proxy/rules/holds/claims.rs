//! What other members hold in this node's partitions, and the questions that find it out.
//!
//! Each member has at most one question in flight that still counts, so its answers apply in order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::{Member, PeerId};
use serde::{Deserialize, Serialize};

use crate::rules::target::Key;

/// How often a member with claims is asked again. Holders drop their holds without telling anyone.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a question that got no answer. A member that merely lagged behind ends it early,
/// because it asks a question of its own once it has caught up.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A question that is waiting for its answer.
#[derive(Debug, Clone)]
pub struct Ask {
    pub to: PeerId,
    pub question: Question,
    /// Never reused. A membership digest can recur, so it does not identify a question.
    number: u64,
}

/// Asks a member which keys it holds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Question {
    pub from: NodeId,
    /// The digest of the asker's membership.
    pub membership: u64,
    pub scope: Scope,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Scope {
    /// All keys in the asker's partitions.
    All {
        /// Whether the asker's membership has changed. The member must then ask back, because it
        /// may have noticed nothing while the asker took keys in its partitions.
        is_news: bool,
    },
    Keys {
        keys: Vec<Key>,
        /// Those of them that the member must release, because they have another holder.
        duplicates: Vec<Key>,
    },
}

/// The keys in a question's scope that the member holds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Answer {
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

/// What is known about one other member.
#[derive(Debug, Default)]
struct Claimant {
    /// At most as many as the member has holds.
    claims: BTreeMap<Key, Claim>,
    /// The claims to ask about next.
    doubts: BTreeSet<Key>,
    /// Whether it has listed all of its keys since the membership last changed.
    has_answered: bool,
    /// When to ask for all of its keys.
    refresh_at: Option<Duration>,
    retry_at: Duration,
    /// The number of the question whose answer counts.
    in_flight: Option<u64>,
}

impl Claimant {
    fn next_scope(&mut self, now: Duration) -> Option<Scope> {
        if self.in_flight.is_some() || now < self.retry_at {
            return None;
        }
        if self.refresh_at.take_if(|at| *at <= now).is_some() {
            let is_news = !self.has_answered;
            return Some(Scope::All { is_news });
        }
        let keys = Vec::from_iter(std::mem::take(&mut self.doubts));
        let duplicates = keys.iter().copied().filter(|&it| self.is_evicted(it));
        let duplicates = duplicates.collect();
        (!keys.is_empty()).then_some(Scope::Keys { keys, duplicates })
    }

    fn is_evicted(&self, key: Key) -> bool {
        self.claims.get(&key) == Some(&Claim::Evicted)
    }

    /// Replaces the claims in `scope` with an answer.
    fn update(&mut self, now: Duration, scope: &Scope, answer: &Answer) {
        // A member that has lost a conflict must not win it with an answer that was under way.
        let open = answer.open.iter().map(|&key| match self.claims.get(&key) {
            Some(Claim::Evicted) => (key, Claim::Evicted),
            _ => (key, Claim::Open),
        });
        let released = answer.released.iter().map(|&key| (key, Claim::Released));
        let claims: BTreeMap<_, _> = open.chain(released).collect();
        match scope {
            Scope::All { .. } => {
                self.claims = claims;
                self.has_answered = true;
                if !self.claims.is_empty() {
                    self.refresh_at.get_or_insert(now + REFRESH_INTERVAL);
                }
            }
            Scope::Keys { keys, .. } => {
                for key in keys {
                    self.claims.remove(key);
                }
                self.claims.extend(claims);
            }
        }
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
    /// The other members whose holds count.
    members: BTreeMap<PeerId, Claimant>,
    questions: u64,
}

impl Claims {
    /// Starts over with a new membership: voids the claims of former members and the questions in
    /// flight, and asks everyone.
    pub fn restart<'a>(
        &mut self,
        members: impl Iterator<Item = &'a Member>,
        is_owned: impl Fn(Key) -> bool,
    ) {
        let mut before = std::mem::take(&mut self.members);
        for id in members.map(PeerId::from) {
            let mut claims = before.remove(&id).unwrap_or_default().claims;
            claims.retain(|key, _| is_owned(*key));
            let claimant = Claimant {
                claims,
                refresh_at: Some(Duration::ZERO),
                ..Claimant::default()
            };
            self.members.insert(id, claimant);
        }
    }

    /// Returns a member that has not answered since the last restart.
    pub fn awaited(&self) -> Option<&NodeId> {
        let mut members = self.members.iter();
        members.find_map(|(id, member)| (!member.has_answered).then_some(&id.node))
    }

    /// Returns the member that claims a key. If several do, it is the one that keeps it.
    pub fn holder(&self, key: Key) -> Option<&NodeId> {
        let members = self.members.iter();
        let claims = members.filter_map(|(id, member)| Some((member.claims.get(&key)?, &id.node)));
        claims.min().map(|(_, node)| node)
    }

    /// Asks a member whether it still holds a key.
    pub fn doubt(&mut self, node: &NodeId, key: Key) {
        if let Some(member) = self.member(node) {
            member.doubts.insert(key);
        }
    }

    /// Asks a member for all of its keys as soon as possible.
    pub fn refresh(&mut self, node: &NodeId) {
        if let Some(member) = self.member(node) {
            member.refresh_at = Some(Duration::ZERO);
            member.retry_at = Duration::ZERO;
        }
    }

    fn member(&mut self, node: &NodeId) -> Option<&mut Claimant> {
        let mut members = self.members.iter_mut();
        members.find_map(|(id, member)| (id.node == *node).then_some(member))
    }

    pub fn take_asks(&mut self, now: Duration, me: &NodeId, membership: u64) -> Vec<Ask> {
        let ask = |(id, member): (&PeerId, &mut Claimant)| {
            let question = Question {
                scope: member.next_scope(now)?,
                from: me.clone(),
                membership,
            };
            self.questions += 1;
            member.in_flight = Some(self.questions);
            Some(Ask {
                to: id.clone(),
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
        ask: &Ask,
        answer: Option<Answer>,
        is_held: impl Fn(Key) -> bool,
    ) -> usize {
        let member = self.members.get_mut(&ask.to);
        let Some(member) = member.filter(|member| member.in_flight == Some(ask.number)) else {
            return 0;
        };
        member.in_flight = None;
        let Some(answer) = answer else {
            // A full answer also repeats whatever this question was meant to achieve.
            if member.refresh_at.replace(Duration::ZERO) != Some(Duration::ZERO) {
                member.retry_at = now + RETRY_DELAY;
            }
            return 0;
        };
        member.update(now, &ask.question.scope, &answer);
        let open = answer.open.iter();
        open.filter(|&&key| self.resolve(&ask.to, key, is_held(key)))
            .count()
    }

    /// Leaves a key that `claimant` has just reported as open with one holder. Returns whether it
    /// had another.
    ///
    /// If this node is not one of them, the newest claim wins, since the others may be out of date.
    fn resolve(&mut self, claimant: &PeerId, key: Key, is_held: bool) -> bool {
        let has_lost = is_held || self.members[claimant].is_evicted(key);
        let members = self.members.iter_mut();
        let losers = members.filter(|(id, _)| (*id == claimant) == has_lost);
        losers.fold(false, |is_news, (_, loser)| loser.evict(key) || is_news)
    }
}
