//! `GET /v1/cluster`, which reports one node's view of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::State;
use axum::response::Response;
use ringpost_base::id::{NodeId, ZoneName};
use ringpost_cluster::ring::view::MemberState;
use ringpost_engine::router::Topology;
use ringpost_map::advertised::{DiskState, Storage};
use ringpost_map::identity::{Conflict, ConflictKind};
use ringpost_map::uneven_zones::UnevenZones;
use serde::Serialize;
use utoipa::ToSchema;

use super::archive::ArchiveStatus;
use super::extract::AdminState;
use crate::response::json;

/// One node's view of the cluster.
#[derive(Serialize, ToSchema)]
#[expect(clippy::struct_field_names, reason = "the field names are the API")]
struct Cluster<'a> {
    /// The ID of the node that served the request.
    node: &'a str,
    /// The cluster ID, as 16 hex digits. Absent until this node belongs to a cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
    /// What the cluster's first bootstrap is waiting for. Absent if it is not waiting.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(inline)]
    bootstrap: Option<AwaitedNodes<'a>>,
    /// A fingerprint of the ring. Nodes with the same digest agree on the placement of every user.
    digest: String,
    /// The number of sessions on this node.
    sessions: u64,
    /// The number of guest sessions: sessions on other nodes whose users this node owns.
    guests: usize,
    /// The node that coordinates the partition map. Absent if this node does not know of one.
    #[serde(skip_serializing_if = "Option::is_none")]
    coordinator: Option<&'a str>,
    /// The nodes that vote on changes to the partition map. Empty until this node has a map.
    voters: Vec<&'a str>,
    /// Whether this node can reach a quorum of the voters. Without one, it cannot store anything.
    quorum: bool,
    /// Members of the partition map that are not live, and removed members that a partition still
    /// needs.
    absent: Vec<&'a str>,
    /// Running nodes whose previous data directory the cluster is waiting for. Absent if there are
    /// none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing_directories: Vec<&'a str>,
    /// Peers that were rejected in the last 30 seconds. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    conflicts: Vec<ClusterConflict>,
    /// `true` if the cluster has continued without this node's data directory. Absent otherwise.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    forced_out: bool,
    /// The last 64 data losses that operators accepted, oldest first. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    accepted_losses: Vec<AcceptedLoss<'a>>,
    /// The health of the cluster's partitions.
    partitions: Partitions<'a>,
    /// The state of the archive. Absent if this node has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(inline)]
    archive: Option<ArchiveStatus>,
    /// The nodes that this node knows about, including itself.
    members: Vec<Member<'a>>,
    /// Seeds that this node cannot reach. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    failed_seeds: Vec<FailedSeed>,
    /// Human-readable descriptions of problems that an operator should fix, such as uneven zones.
    /// Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

#[derive(Serialize, ToSchema)]
struct AwaitedNodes<'a> {
    /// The seed addresses that have not responded.
    missing_seeds: &'a [String],
    /// How many more nodes `--min-members` requires.
    missing_members: usize,
}

/// A peer that was rejected because its cluster identity conflicts with this node's.
#[derive(Serialize, ToSchema)]
struct ClusterConflict {
    /// The peer's node ID.
    node: String,
    /// The peer's address, or only its IP address if the peer opened the connection.
    address: String,
    /// The peer's cluster ID.
    cluster_id: String,
    /// Why the peer was rejected. `other_cluster`: it belongs to a different cluster. `diverged`:
    /// the two sides continued the same cluster independently. `forced_out`: the cluster has
    /// continued without the peer's data directory, or without this node's.
    #[schema(inline)]
    reason: ConflictKind,
}

impl From<&Conflict> for ClusterConflict {
    fn from(conflict: &Conflict) -> Self {
        Self {
            node: conflict.node.to_string(),
            address: conflict.address.clone(),
            cluster_id: format!("{:016x}", conflict.cluster),
            reason: conflict.kind,
        }
    }
}

/// A record of an operator abandoning a node's data.
#[derive(Serialize, ToSchema)]
struct AcceptedLoss<'a> {
    /// The node whose data was abandoned.
    node: &'a str,
    /// When the loss was accepted, in milliseconds since the Unix epoch.
    ts: u64,
    /// The number of partitions that may have had a replica on the node.
    partitions: usize,
}

/// Partition counts that summarize the cluster's health.
#[derive(Serialize, ToSchema)]
struct Partitions<'a> {
    /// The total number of partitions.
    total: usize,
    /// The number of partitions without a live, in-sync owner.
    unavailable: usize,
    /// The number of partitions with no in-sync replica on a running node. These can lose data if
    /// the absent nodes and missing directories are abandoned.
    at_risk: usize,
    /// The number of unavailable partitions that are waiting for each member. A partition may be
    /// waiting for any one of several members.
    waiting_for: BTreeMap<&'a str, usize>,
    /// For each live member, the number of partitions that it should hold but has not finished
    /// syncing.
    copying: BTreeMap<&'a str, usize>,
}

impl<'a> Partitions<'a> {
    fn new(topology: &'a Topology) -> Self {
        let counts = topology.availability();
        let entries = topology.map_state.map.entries.all.iter();
        let by_name = |counts: &'a BTreeMap<NodeId, usize>| -> BTreeMap<&'a str, usize> {
            counts
                .iter()
                .map(|(node, count)| (node.as_str(), *count))
                .collect()
        };
        Self {
            total: counts.total,
            unavailable: counts.unavailable,
            at_risk: entries
                .filter(|entry| entry.has_history && !topology.has_present_replica(entry))
                .count(),
            waiting_for: by_name(&counts.waiting_for),
            copying: by_name(&counts.copying),
        }
    }
}

/// A node in the cluster.
#[derive(Serialize, ToSchema)]
struct Member<'a> {
    /// The node ID.
    id: &'a str,
    /// Identifies the node's current process. Increases on every restart.
    generation: u64,
    /// The node's state, according to the failure detector.
    #[schema(inline)]
    state: Liveness,
    /// Whether the node is shutting down gracefully.
    draining: bool,
    /// The URL at which clients reach the node.
    url: &'a str,
    /// The address at which other nodes reach the node.
    peer: &'a str,
    /// The node's weight on the ring, relative to other nodes.
    weight: u16,
    /// The node's `--zone`. Absent if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    zone: Option<&'a str>,
    /// The fraction of all users that the node should own, from 0 to 1.
    share: f64,
    /// The number of under-replicated streams that the node last reported.
    under_replicated: u64,
    /// `failed` if the disk is full, hung or returning errors. Absent if the node has no data
    /// directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(inline)]
    disk: Option<Disk>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Disk {
    Ok,
    Failed,
}

/// A seed that this node cannot reach.
#[derive(Serialize, ToSchema)]
struct FailedSeed {
    /// A description of the failure.
    reason: String,
    /// The seed address, as configured.
    seed: String,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Liveness {
    Alive,
    Suspect,
    Down,
}

/// Returns the cluster ID in hex, or `None` until the node has a partition map.
pub(super) fn cluster_id(topology: &Topology) -> Option<String> {
    let map_state = &topology.map_state;
    (!map_state.voters.is_empty()).then(|| format!("{:016x}", map_state.map.cluster))
}

/// Retrieve the cluster status
///
/// Returns this node's view of the cluster, including its members, voters and partition health.
#[utoipa::path(
    get,
    path = "/v1/cluster",
    responses((status = 200, body = Cluster, description = "The cluster status.")),
)]
pub(super) async fn cluster(State(admin): AdminState) -> Response {
    let router = &admin.router;
    let topology = router.topology();
    let members = topology.view.members.iter().map(|member| Member {
        id: member.id.as_str(),
        generation: member.generation.0,
        state: match member.state {
            MemberState::Alive => Liveness::Alive,
            MemberState::Suspect => Liveness::Suspect,
            MemberState::Down => Liveness::Down,
        },
        draining: member.draining,
        url: &member.url,
        peer: &member.peer,
        weight: member.weight,
        zone: member.zone.as_ref().map(ZoneName::as_str),
        share: topology.view.share(&member.id),
        under_replicated: router.under_replicated_at(&member.id),
        disk: Storage::of(member).disk.map(|state| match state {
            DiskState::Working => Disk::Ok,
            DiskState::Failed | DiskState::Rejecting => Disk::Failed,
        }),
    });
    let failures = admin.readiness.seeds.failures().into_iter();
    let failed_seeds = failures
        .map(|failure| FailedSeed {
            reason: failure.reason,
            seed: failure.seed,
        })
        .collect();
    let sessions = router.stats().session_count();
    let guests = router.stats().guest_count();
    let uneven_zones = UnevenZones::check(topology.view.ring_nodes());
    let unstable = topology.view.members.iter().filter_map(|member| {
        let reason = member.unstable.filter(|_| member.can_own())?.name();
        let effect = if topology.view.is_excluded(member) {
            "gets its partitions back once it is stable"
        } else {
            "keeps its partitions because too few other nodes are stable"
        };
        Some(format!("{} is {reason}, and {effect}", member.id))
    });
    let warnings = uneven_zones.iter().map(ToString::to_string).chain(unstable);
    let map_state = &topology.map_state;
    let expected: BTreeSet<_> = map_state
        .map
        .members
        .keys()
        .chain(topology.needed_directories())
        .collect();
    let absent = expected
        .into_iter()
        .filter(|node| !topology.is_running(node));
    let (conflicts, forced_out) = {
        let filter = router.cluster.peer_filter();
        let conflicts = filter.conflicts(router.clock().since_start());
        (conflicts.map(Into::into).collect(), filter.is_forced_out())
    };
    let losses = map_state.map.losses.iter().map(|loss| AcceptedLoss {
        node: loss.node.as_str(),
        ts: loss.unix_ms,
        partitions: loss.partitions,
    });
    let blockers = &map_state.blockers;
    json(&Cluster {
        node: topology.view.me.as_str(),
        cluster_id: cluster_id(&topology),
        bootstrap: blockers.awaits_bootstrap().then_some(AwaitedNodes {
            missing_seeds: &blockers.missing_seeds,
            missing_members: blockers.missing_members,
        }),
        missing_directories: topology
            .missing_directories()
            .into_iter()
            .map(NodeId::as_str)
            .collect(),
        conflicts,
        forced_out,
        accepted_losses: losses.collect(),
        digest: topology.view.ring.digest.to_string(),
        sessions,
        guests,
        coordinator: map_state.coordinator.as_ref().map(NodeId::as_str),
        voters: map_state.voters.iter().map(NodeId::as_str).collect(),
        quorum: router.cluster.has_quorum(),
        absent: absent.map(NodeId::as_str).collect(),
        partitions: Partitions::new(&topology),
        archive: ArchiveStatus::of(&admin),
        members: members.collect(),
        failed_seeds,
        warnings: warnings.collect(),
    })
}
