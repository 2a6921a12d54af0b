//! Where a generation of the map comes from, and which of two maps a node follows.

use std::cmp::Reverse;

use ringpost_base::id::NodeId;

use super::messages::Report;
use crate::map::MapId;

/// Maximum number of ancestors that a generation names.
pub const ANCESTORS_MAX: usize = 32;
/// For so long, a new cluster may turn out to have been founded by mistake, by a diskless node that
/// has restarted. Gossip finds such a node within seconds.
const YOUNG_MS: u64 = 60_000;

/// The origin of one generation of the map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lineage {
    pub id: MapId,
    /// The last generations before it, the oldest first.
    pub ancestors: Vec<MapId>,
    /// True if it has all records that the generation before it has committed, or if it is the
    /// first.
    pub is_exact: bool,
    /// The cluster ID.
    pub cluster: u64,
    /// The node that has founded the first generation, and its clock at that time.
    pub founder: NodeId,
    pub founded_ms: u64,
}

impl Lineage {
    pub(super) fn first(name: u64, founder: NodeId, founded_ms: u64) -> Self {
        Self {
            id: MapId {
                generation: 1,
                name,
            },
            ancestors: Vec::new(),
            is_exact: true,
            cluster: name,
            founder,
            founded_ms,
        }
    }

    pub(super) fn child(&self, name: u64, is_exact: bool) -> Self {
        let forgotten = (self.ancestors.len() + 1).saturating_sub(ANCESTORS_MAX);
        let generation = self.id.generation.saturating_add(1);
        Self {
            id: MapId { generation, name },
            ancestors: [&self.ancestors[forgotten..], &[self.id]].concat(),
            is_exact,
            ..self.clone()
        }
    }

    /// Returns true if this generation was founded from `other`, directly or through others. A
    /// generation of the same cluster that is older than all remembered ancestors is assumed to be
    /// one of them.
    fn descends_from(&self, other: &Self) -> bool {
        let oldest = self.ancestors.first();
        let is_forgotten = oldest.is_some_and(|oldest| oldest.generation > other.id.generation);
        self.cluster == other.cluster && (is_forgotten || self.ancestors.contains(&other.id))
    }
}

/// Why a node takes the map of another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Succession {
    /// It had none.
    First,
    /// The other map was founded from its own.
    Descendant,
    /// Neither map descends from the other, neither node has a disk, and the other map has the
    /// higher rank. Diskless nodes that restart out of reach bootstrap a second cluster, and the
    /// two have to merge without an operator.
    Rival,
}

/// Returns why the node with the report `own` should take the map of the `other` one, if it should.
pub(super) fn succession(own: &Report, other: &Report, unix_ms: u64) -> Option<Succession> {
    let theirs = &other.map.as_ref()?.lineage;
    let Some(ours) = own.map.as_ref().map(|map| &map.lineage) else {
        return Some(Succession::First);
    };
    if theirs.id == ours.id || ours.descends_from(theirs) {
        return None;
    }
    if theirs.descends_from(ours) {
        return Some(Succession::Descendant);
    }
    if !own.tokens.is_empty() || !other.tokens.is_empty() {
        return None;
    }
    let rank = |report: &Report, rival: &Report| {
        let (map, rival) = (report.map.as_ref()?, rival.map.as_ref()?);
        let lineage = &map.lineage;
        // A node without seeds that has restarted founds a new cluster before its old one can
        // reach it. The new cluster has a coordinator, and the old one may lack a majority without
        // this node. The old one must win all the same, because it has the messages.
        let is_mistake = unix_ms < lineage.founded_ms.saturating_add(YOUNG_MS)
            && rival.lineage.founded_ms < lineage.founded_ms
            && rival.head.electorate.nodes().contains(&lineage.founder);
        let (works, size) = (!report.is_stalled, map.head.electorate.nodes().len());
        let age = Reverse(lineage.founded_ms);
        Some((!is_mistake, works, size, age, lineage.id))
    };
    let (their_rank, our_rank) = (rank(other, own)?, rank(own, other)?);
    // A node that has just started has no coordinator yet, and does not count as stalled either.
    // Wait until that is clear, so that a cluster without a majority does not pass for one that
    // works.
    let is_unclear = |report: &Report| !report.has_coordinator && !report.is_stalled;
    let waits = their_rank.0 == our_rank.0 && (is_unclear(own) || is_unclear(other));
    (their_rank > our_rank && !waits).then_some(Succession::Rival)
}
