//! `GET /v1/cluster`: the state of the cluster, as one node sees it.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::State;
use axum::response::Response;
use ringpost_base::id::{NodeId, ZoneName};
use ringpost_cluster::map::identity::{Conflict, ConflictKind};
use ringpost_cluster::ring::view::{DiskState, MemberState};
use serde::Serialize;
use utoipa::ToSchema;

use super::extract::AdminState;
use crate::admin::response::json;
use crate::router::Topology;

#[derive(Serialize, ToSchema)]
#[expect(clippy::struct_field_names, reason = "the field names are the API")]
struct Cluster<'a> {
    /// The node that answers.
    node: &'a str,
    /// The cluster ID, as 16 hex digits. Absent until this node belongs to a cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
    /// What the first bootstrap is waiting for. Absent if it is not waiting.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(inline)]
    bootstrap: Option<AwaitedNodes<'a>>,
    /// A fingerprint of the ring. Nodes with equal digests agree about every user.
    digest: String,
    sessions: u64,
    /// Sessions on other nodes of users that this node owns.
    guests: usize,
    /// The node that coordinates the partition map. Absent while this node knows of none.
    #[serde(skip_serializing_if = "Option::is_none")]
    coordinator: Option<&'a str>,
    /// The nodes of which a majority must agree to each change of the partition map. Empty until this node has a map.
    voters: Vec<&'a str>,
    /// Whether this node has a majority of the voters. Without one it stores nothing.
    majority: bool,
    /// The members of the partition map that are not live, and removed ones that a partition still needs.
    absent: Vec<&'a str>,
    /// Running nodes whose previous data directory the cluster is waiting for. Absent if there is none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing_directories: Vec<&'a str>,
    /// Peers that were rejected in the last 30 s. Absent if there is none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    conflicts: Vec<ClusterConflict>,
    /// `true` if the cluster has continued without this node's data directory. Absent otherwise.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    forced_out: bool,
    /// The last 64 losses that operators accepted, oldest first. Absent if there is none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    accepted_losses: Vec<AcceptedLoss<'a>>,
    partitions: Partitions<'a>,
    members: Vec<Member<'a>>,
    /// Seeds that do not answer this node. Absent if there is none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    failed_seeds: Vec<FailedSeed>,
    /// What an operator should correct, such as uneven zones, in sentences for people. Absent if there is nothing.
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

#[derive(Serialize, ToSchema)]
struct ClusterConflict {
    node: String,
    /// Its peer address, or only its IP address if it was the caller.
    address: String,
    cluster_id: String,
    /// `diverged`: both sides have continued the same cluster separately. `forced_out`: the cluster
    /// has continued without the data directory of that node, or of this one.
    #[schema(inline)]
    reason: ConflictReason,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ConflictReason {
    OtherCluster,
    Diverged,
    ForcedOut,
}

impl From<&Conflict> for ClusterConflict {
    fn from(conflict: &Conflict) -> Self {
        Self {
            node: conflict.node.to_string(),
            address: conflict.address.clone(),
            cluster_id: format!("{:016x}", conflict.cluster),
            reason: match conflict.kind {
                ConflictKind::OtherCluster => ConflictReason::OtherCluster,
                ConflictKind::Diverged => ConflictReason::Diverged,
                ConflictKind::ForcedOut => ConflictReason::ForcedOut,
            },
        }
    }
}

#[derive(Serialize, ToSchema)]
struct AcceptedLoss<'a> {
    node: &'a str,
    /// When it was accepted, in milliseconds since the Unix epoch.
    ts: u64,
    /// The partitions that may have had a replica there.
    partitions: usize,
}

#[derive(Serialize, ToSchema)]
struct Partitions<'a> {
    total: usize,
    /// Partitions without a live owner that is in sync.
    unavailable: usize,
    /// Partitions without an in-sync replica on a running node. They can lose data if the absent
    /// nodes and the missing directories are given up.
    at_risk: usize,
    /// For each member, the unavailable partitions that wait for it. A partition may wait for one of several.
    waiting_for: BTreeMap<&'a str, usize>,
    /// For each live member, the partitions that it should hold and in which it is not in sync yet.
    copying: BTreeMap<&'a str, usize>,
}

impl<'a> Partitions<'a> {
    fn new(topology: &'a Topology) -> Self {
        let counts = topology.availability();
        let entries = topology.standing.map.entries.all.iter();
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
                .filter(|entry| entry.has_past && !topology.has_present_replica(entry))
                .count(),
            waiting_for: by_name(&counts.waiting_for),
            copying: by_name(&counts.copying),
        }
    }
}

#[derive(Serialize, ToSchema)]
struct Member<'a> {
    id: &'a str,
    generation: u64,
    #[schema(inline)]
    state: Liveness,
    draining: bool,
    url: &'a str,
    peer: &'a str,
    weight: u16,
    /// The node's `--zone`. Absent if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    zone: Option<&'a str>,
    share: f64,
    under_replicated: u64,
    /// `failed` if the disk is full, hung or reports errors. Absent without a data directory.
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

#[derive(Serialize, ToSchema)]
struct FailedSeed {
    reason: String,
    /// As it is configured.
    seed: String,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Liveness {
    Alive,
    Suspect,
    Down,
}

/// Returns the cluster ID as the API shows it, or `None` until the node has a map.
pub(super) fn cluster_id(topology: &Topology) -> Option<String> {
    let standing = &topology.standing;
    (!standing.voters.is_empty()).then(|| format!("{:016x}", standing.map.cluster))
}

/// Returns the members of the cluster, as this node sees them
#[utoipa::path(get, path = "/v1/cluster", responses((status = 200, body = Cluster, description = "The state of the cluster")))]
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
        disk: member.disk.map(|disk| match disk.state {
            DiskState::Working => Disk::Ok,
            DiskState::Failed | DiskState::Rejecting => Disk::Failed,
        }),
    });
    let failed_seeds = admin
        .readiness
        .failed_seeds()
        .list()
        .map(|(seed, failure)| FailedSeed {
            reason: failure.reason.clone(),
            seed: seed.to_owned(),
        })
        .collect();
    let (sessions, guests) = (router.stats().session_count(), router.stats().guest_count());
    let uneven_zones = topology.view.uneven_zones();
    let unstable = topology.view.members.iter().filter_map(|member| {
        let reason = member.unstable.filter(|_| member.takes_copies())?.name();
        let effect = if topology.view.stands_aside(member) {
            "gets its partitions back when it has been steady"
        } else {
            "keeps its partitions, because too few other nodes are steady"
        };
        Some(format!("{} is {reason}, and {effect}", member.id))
    });
    let warnings = uneven_zones.iter().map(ToString::to_string).chain(unstable);
    let standing = &topology.standing;
    let expected: BTreeSet<_> = standing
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
    let losses = standing.map.losses.iter().map(|loss| AcceptedLoss {
        node: loss.node.as_str(),
        ts: loss.unix_ms,
        partitions: loss.partitions,
    });
    let obstacles = &standing.obstacles;
    json(&Cluster {
        node: topology.view.me.as_str(),
        cluster_id: cluster_id(&topology),
        bootstrap: obstacles.awaits_bootstrap().then_some(AwaitedNodes {
            missing_seeds: &obstacles.missing_seeds,
            missing_members: obstacles.missing_members,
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
        coordinator: standing.coordinator.as_ref().map(NodeId::as_str),
        voters: standing.voters.iter().map(NodeId::as_str).collect(),
        majority: router.cluster.has_majority(),
        absent: absent.map(NodeId::as_str).collect(),
        partitions: Partitions::new(&topology),
        members: members.collect(),
        failed_seeds,
        warnings: warnings.collect(),
    })
}
