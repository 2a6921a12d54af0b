//! Cluster identity: which peers belong to this node's cluster.
//!
//! Every peer call and every gossip response carries the sender's [`ClusterIdentity`], and the
//! [`PeerFilter`] checks it before gossip sees the peer. As in etcd, a mismatch is an error for the
//! operator to resolve. Only clusters without disks merge on their own; see `founding/lineage.rs`.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::id::NodeId;

use super::bootstrap::Lineage;
use super::{DirectoryId, MapId, PartitionMap, Provenance};

/// How long a conflict is reported after the last contact. Gossip retries every two seconds.
const CONFLICT_LIFE: Duration = Duration::from_secs(30);
/// Maximum number of reported conflicts. Further peers are rejected without being listed.
const CONFLICTS_MAX: usize = 64;
/// How long a node keeps a seed's cluster ID while it tries to fetch that cluster's map.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// After the first response from a seed, a new node waits this long for the other seeds, which it
/// has called at the same time.
const SEED_WINDOW: Duration = Duration::from_millis(150);
/// How long the response of a seed counts toward that choice. It spans two rounds of gossip.
const OFFER_LIFE: Duration = Duration::from_secs(5);

/// The cluster that a node belongs to, as far as the node knows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterIdentity {
    /// The cluster ID: a random number from the first bootstrap.
    pub cluster: u64,
    /// The time of that bootstrap, in milliseconds since the Unix epoch.
    pub founded_ms: u64,
    /// The ancestors of the node's map, oldest first, and then the map itself. Empty if it has
    /// none.
    pub generations: Vec<MapId>,
    /// Some node of the cluster has a data directory.
    pub is_durable: bool,
    /// The cluster has accepted a write.
    pub is_established: bool,
    /// The node's own data directory, if its map knows it.
    pub directory: Option<DirectoryId>,
    /// The directories that operators have given up. They may hold data that the cluster lacks,
    /// which rejoining would overwrite. A node that knows that it was forced out lists its own.
    pub forced_out: Vec<DirectoryId>,
    /// A later generation that the node will not follow; see [`super::bootstrap::Output::Disown`].
    pub disowned: Option<MapId>,
}

impl ClusterIdentity {
    /// Returns what a map says about the cluster. The caller adds what only its node knows.
    pub fn of_map(lineage: &Lineage, map: &PartitionMap) -> Self {
        let lost = map.losses.iter().filter(|loss| loss.member.has_disk);
        Self {
            cluster: lineage.cluster,
            founded_ms: lineage.founded_ms,
            generations: [&lineage.ancestors[..], &[lineage.id]].concat(),
            is_durable: map.members.values().any(|member| member.has_disk),
            is_established: map.is_established,
            directory: None,
            forced_out: lost.map(|loss| loss.member.directory).collect(),
            disowned: None,
        }
    }

    fn excludes(&self, other: &Self) -> bool {
        other
            .directory
            .is_some_and(|directory| self.forced_out.contains(&directory))
    }

    fn has_losses_unknown_to(&self, other: &Self) -> bool {
        let mut losses = self.forced_out.iter();
        losses.any(|directory| !other.forced_out.contains(directory))
    }

    /// Returns true if the other map has a generation that cannot be part of this map's history.
    fn disowns(&self, other: &Self) -> bool {
        other.generations.iter().any(|theirs| {
            let is_sibling = |ours: &MapId| ours.generation == theirs.generation && ours != theirs;
            self.disowned == Some(*theirs) || self.generations.iter().any(is_sibling)
        })
    }

    /// Returns true if a node of this cluster should leave it for the cluster of one of its seeds.
    pub fn dissolves_into(&self, seed: &Self) -> bool {
        // Two unused clusters may be each other's seeds, and only one of them may dissolve.
        let is_younger = (self.founded_ms, self.cluster) > (seed.founded_ms, seed.cluster);
        let yields = if self.is_durable {
            !self.is_established && (seed.is_established || is_younger)
        } else {
            !self.is_established || seed.is_established
        };
        yields && seed.is_durable && seed.cluster != self.cluster && !seed.generations.is_empty()
    }
}

/// Returns the ID under which a map knows the directory of `node`, even if it was forced out.
pub fn directory_in(
    map: &PartitionMap,
    node: &NodeId,
    provenance: Provenance<'_>,
) -> Option<DirectoryId> {
    let mut known = map.directories_of(node);
    let known = known.find(|member| provenance.coverage(member).is_some());
    let lost = || map.loss_of(node, provenance).map(|loss| &loss.member);
    known.or_else(lost).map(|member| member.directory)
}

/// Why a peer is rejected. None of these changes any data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// Temporary: one of the nodes has no cluster ID, and takes one only from its own seeds.
    #[error("one of the two nodes has not joined a cluster through its seeds yet")]
    NotJoined,
    #[error(transparent)]
    Conflict(ConflictKind),
}

/// Why two nodes cannot be in one cluster until an operator intervenes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConflictKind {
    #[error("the two nodes have different cluster IDs")]
    OtherCluster,
    #[error("the two nodes have continued the same cluster separately")]
    Diverged,
    #[error("the data directory of one of the two nodes was forced out of the cluster")]
    ForcedOut,
}

/// A peer that was recently rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    pub node: NodeId,
    pub address: String,
    pub cluster: u64,
    pub kind: ConflictKind,
    seen_at: Duration,
}

/// How this node came into contact with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// The peer responded at one of this node's seed addresses.
    Seed,
    /// The peer is already a live gossip member, for example because both took part in a bootstrap.
    Member,
    /// Any other peer. It may be looking for the previous user of this node's address.
    Stranger,
}

/// A call or a response from a peer.
#[derive(Clone, Copy)]
pub struct Contact<'a> {
    pub node: &'a NodeId,
    pub address: &'a dyn std::fmt::Display,
    pub relation: Relation,
    /// `None` if the peer has not joined a cluster yet.
    pub identity: Option<&'a ClusterIdentity>,
}

#[derive(Debug)]
struct Offer {
    identity: ClusterIdentity,
    first_seen: Duration,
    last_seen: Duration,
}

/// Decides which peers belong to this node's cluster. Times are monotonic.
#[derive(Debug)]
pub struct PeerFilter {
    has_disk: bool,
    own: Option<ClusterIdentity>,
    /// Set while `own` is only borrowed from a peer. Committing to one cluster at first contact
    /// keeps a new node from carrying gossip between two.
    joining_until: Option<Duration>,
    /// The durable clusters that a node without an ID has found at its seeds, by cluster ID.
    offers: BTreeMap<u64, Offer>,
    conflicts: BTreeMap<(NodeId, u64), Conflict>,
    is_forced_out: bool,
    invitation: Option<ClusterIdentity>,
}

impl PeerFilter {
    /// Creates the filter of a node that belongs to no cluster yet.
    pub fn new(has_disk: bool) -> Self {
        Self {
            has_disk,
            offers: BTreeMap::new(),
            own: None,
            joining_until: None,
            conflicts: BTreeMap::new(),
            is_forced_out: false,
            invitation: None,
        }
    }

    /// Returns the identity that this node presents to its peers.
    pub fn identity(&self, now: Duration) -> Option<&ClusterIdentity> {
        let is_valid = self.joining_until.is_none_or(|until| now < until);
        self.own.as_ref().filter(|_| is_valid)
    }

    /// Sets the identity that follows from this node's map and data directory, and returns it.
    pub fn set_identity(&mut self, mut own: ClusterIdentity) -> &ClusterIdentity {
        own.is_durable |= self.has_disk;
        self.is_forced_out |= own.excludes(&own);
        self.offers.clear();
        self.joining_until = None;
        self.own.insert(own)
    }

    /// Takes the cluster ID of a peer whose map this node is about to fetch.
    pub fn join(&mut self, now: Duration, peer: &ClusterIdentity) {
        self.set_identity(ClusterIdentity {
            generations: Vec::new(),
            directory: None,
            ..peer.clone()
        });
        self.joining_until = Some(now + JOIN_TIMEOUT);
        self.conflicts.clear();
    }

    /// Joins the cluster of this node's seeds, unless they disagree. Call it on a tick.
    pub fn join_seeds(&mut self, now: Duration) {
        self.offers
            .retain(|_, offer| now < offer.last_seen + OFFER_LIFE);
        if let Some(offer) = self.offers.values().next()
            && self.offers.len() == 1
            && now >= offer.first_seen + SEED_WINDOW
        {
            self.join(now, &offer.identity.clone());
        }
    }

    /// Checks a peer, and records a conflict or its end.
    ///
    /// # Errors
    /// If nothing that the peer has sent may be used.
    pub fn check(&mut self, now: Duration, contact: Contact<'_>) -> Result<(), Rejection> {
        let is_member = contact.relation == Relation::Member;
        let (own, peer) = match (self.identity(now), contact.identity) {
            (Some(own), Some(peer)) => (own, peer),
            (Some(own), None) if own.is_durable && !is_member => return Err(Rejection::NotJoined),
            (_, None) => return Ok(()),
            (None, Some(peer)) => return self.check_first(now, contact, peer),
        };
        let (excludes, is_excluded) = (own.excludes(peer), peer.excludes(own));
        let kind = if !own.is_durable && !peer.is_durable {
            None
        } else if own.cluster != peer.cluster {
            if contact.relation == Relation::Seed && own.dissolves_into(peer) {
                self.invitation = Some(peer.clone());
            }
            Some(ConflictKind::OtherCluster)
        } else if self.is_forced_out || peer.excludes(peer) {
            Some(ConflictKind::ForcedOut)
        } else if excludes || is_excluded {
            if own.has_losses_unknown_to(peer) && peer.has_losses_unknown_to(own) {
                // Operators have overruled each side on the other, so neither can stop its peer.
                Some(ConflictKind::Diverged)
            } else {
                self.is_forced_out = is_excluded;
                Some(ConflictKind::ForcedOut)
            }
        } else {
            (own.disowns(peer) || peer.disowns(own)).then_some(ConflictKind::Diverged)
        };
        if let Some(kind) = kind {
            return Err(self.note_conflict(now, contact, peer.cluster, kind));
        }
        self.conflicts.remove(&(contact.node.clone(), peer.cluster));
        Ok(())
    }

    /// Checks a member of some cluster while this node has no cluster ID.
    fn check_first(
        &mut self,
        now: Duration,
        contact: Contact<'_>,
        peer: &ClusterIdentity,
    ) -> Result<(), Rejection> {
        match contact.relation {
            _ if peer.excludes(peer) => {
                Err(self.note_conflict(now, contact, peer.cluster, ConflictKind::ForcedOut))
            }
            Relation::Stranger if self.has_disk || peer.is_durable => Err(Rejection::NotJoined),
            Relation::Seed if peer.is_durable => {
                let earlier = self.offers.get(&peer.cluster);
                let offer = Offer {
                    identity: peer.clone(),
                    first_seen: earlier.map_or(now, |offer| offer.first_seen),
                    last_seen: now,
                };
                self.offers.insert(peer.cluster, offer);
                Err(if self.offers.len() > 1 {
                    self.note_conflict(now, contact, peer.cluster, ConflictKind::OtherCluster)
                } else {
                    Rejection::NotJoined
                })
            }
            _ => {
                self.join(now, peer);
                Ok(())
            }
        }
    }

    fn note_conflict(
        &mut self,
        now: Duration,
        contact: Contact<'_>,
        cluster: u64,
        kind: ConflictKind,
    ) -> Rejection {
        let key = (contact.node.clone(), cluster);
        self.conflicts
            .retain(|other, conflict| *other != key && now < conflict.seen_at + CONFLICT_LIFE);
        if self.conflicts.len() < CONFLICTS_MAX {
            let conflict = Conflict {
                node: contact.node.clone(),
                address: contact.address.to_string(),
                cluster,
                kind,
                seen_at: now,
            };
            self.conflicts.insert(key, conflict);
        }
        Rejection::Conflict(kind)
    }

    /// Returns the peers that were rejected in the last 30 seconds.
    pub fn conflicts(&self, now: Duration) -> impl Iterator<Item = &Conflict> {
        let all = self.conflicts.values();
        all.filter(move |conflict| now < conflict.seen_at + CONFLICT_LIFE)
    }

    /// Returns true once this process has learned that the cluster continued without its directory.
    pub fn is_forced_out(&self) -> bool {
        self.is_forced_out
    }

    /// Takes the seed's cluster that this node's cluster should [dissolve
    /// into](ClusterIdentity::dissolves_into), if it has met one.
    pub fn take_invitation(&mut self) -> Option<ClusterIdentity> {
        self.invitation.take()
    }
}

#[cfg(test)]
mod tests;
