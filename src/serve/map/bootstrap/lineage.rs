//! The ancestry of map generations, and the rules for choosing between two maps.

use std::cmp::Reverse;

use ringpost_base::id::NodeId;
use ringpost_common::rpc::are_safe;
use serde::{Deserialize, Serialize};

use super::messages::Report;
use crate::MapId;

/// Maximum number of ancestors that a generation remembers.
pub const ANCESTORS_MAX: usize = 32;
/// How long a new cluster is suspected of having been bootstrapped by accident, by a diskless node
/// that restarted. Gossip finds such a node within seconds.
const YOUNG_MS: u64 = 60_000;

/// The ancestry of one map generation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    pub id: MapId,
    /// The most recent ancestors, oldest first.
    pub ancestors: Vec<MapId>,
    /// Whether this generation contains every record that its parent committed. Always true for the
    /// first generation.
    pub is_exact: bool,
    /// The cluster ID.
    pub cluster: u64,
    /// The node that bootstrapped the first generation.
    pub created_by: NodeId,
    /// The time of that bootstrap, in milliseconds since the Unix epoch.
    pub created_ms: u64,
}

impl Lineage {
    pub(super) fn first(name: u64, created_by: NodeId, created_ms: u64) -> Self {
        Self {
            id: MapId {
                generation: 1,
                name,
            },
            ancestors: Vec::new(),
            is_exact: true,
            cluster: name,
            created_by,
            created_ms,
        }
    }

    pub(super) fn child(&self, name: u64, is_exact: bool) -> Self {
        let evicted = (self.ancestors.len() + 1).saturating_sub(ANCESTORS_MAX);
        let generation = self.id.generation.saturating_add(1);
        Self {
            id: MapId { generation, name },
            ancestors: [&self.ancestors[evicted..], &[self.id]].concat(),
            is_exact,
            ..self.clone()
        }
    }

    /// Returns true if `other` is a direct or indirect ancestor of this generation. A generation of
    /// the same cluster that predates all remembered ancestors is assumed to be one.
    fn descends_from(&self, other: &Self) -> bool {
        let oldest = self.ancestors.first();
        let predates_ancestors =
            oldest.is_some_and(|oldest| oldest.generation > other.id.generation);
        self.cluster == other.cluster && (predates_ancestors || self.ancestors.contains(&other.id))
    }

    /// Returns true if a decoded value is within bounds.
    pub(super) fn is_valid(&self) -> bool {
        self.ancestors.len() <= ANCESTORS_MAX && are_safe(&[self.created_ms])
    }
}

/// Why a node adopts another node's map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdoptReason {
    /// The node had no map.
    First,
    /// The other map descends from the node's own.
    Descendant,
    /// The maps are unrelated, neither node has a disk, and the other map ranks higher. Diskless
    /// nodes that restart during a network partition bootstrap a second cluster, and the two must
    /// merge without operator intervention.
    Merge,
}

/// Decides whether the node that reported `own` should adopt the map in `other`. Returns `None` if
/// it should keep its own.
pub(super) fn adopt_reason(own: &Report, other: &Report, unix_ms: u64) -> Option<AdoptReason> {
    let theirs = &other.map.as_ref()?.lineage;
    let Some(ours) = own.map.as_ref().map(|map| &map.lineage) else {
        return Some(AdoptReason::First);
    };
    if theirs.id == ours.id || ours.descends_from(theirs) {
        return None;
    }
    if theirs.descends_from(ours) {
        return Some(AdoptReason::Descendant);
    }
    // Unrelated maps never merge automatically if either node has a disk.
    if !own.tokens.is_empty() || !other.tokens.is_empty() {
        return None;
    }
    // The criteria are compared in order, and the higher rank wins.
    let rank = |report: &Report, opponent: &Report| {
        let map = report.map.as_ref()?;
        let opponent = opponent.map.as_ref()?;
        let lineage = &map.lineage;
        // A node without seeds that restarts bootstraps a new cluster before its old cluster can
        // reach it. The new cluster has a coordinator, while the old one may have lost its quorum
        // along with this node. The old cluster must still win, because it holds the messages.
        let is_accidental = unix_ms < lineage.created_ms.saturating_add(YOUNG_MS)
            && opponent.lineage.created_ms < lineage.created_ms
            && opponent
                .head
                .electorate
                .nodes()
                .contains(&lineage.created_by);
        let is_working = !report.is_stalled;
        let size = map.head.electorate.nodes().len();
        let age = Reverse(lineage.created_ms);
        Some((!is_accidental, is_working, size, age, lineage.id))
    };
    let their_rank = rank(other, own)?;
    let our_rank = rank(own, other)?;
    // A node that has just started has no coordinator, but is not yet reported as stalled. Wait for
    // one or the other, so that a cluster without a quorum is not mistaken for a working one.
    let is_undecided = |report: &Report| !report.has_coordinator && !report.is_stalled;
    let must_wait = their_rank.0 == our_rank.0 && (is_undecided(own) || is_undecided(other));
    (their_rank > our_rank && !must_wait).then_some(AdoptReason::Merge)
}
