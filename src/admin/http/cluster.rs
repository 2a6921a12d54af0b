//! The calls that show the members of the cluster, and take one out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::extract::{AdminState, NodePath, Query};
use crate::admin::Admin;
use crate::admin::response::{Answer, encoded_json, json};
use crate::error::ErrorCode;
use crate::id::{NodeId, ZoneName};
use crate::inspect::Inspection;
use crate::map::{PartitionMap, Record, Removal};
use crate::partition::Availability;
use crate::protocol::api::Fault;
use crate::protocol::api::query::Flag;
use crate::ring::view::{MemberState, View};
use crate::runtime::tasks::wait_until;
use crate::util::json::to_vec;

/// Longest time for which a call waits until the member is gone.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// How the admin address changes the partition map. Neither method waits, and either request may get lost.
pub(crate) trait MapWriter: Send + Sync {
    /// Sends a record to the coordinator.
    fn write(&self, record: Record);

    /// Takes an operator's word that a member is gone for good, which also counts without a majority.
    fn force_out(&self, node: NodeId);
}

#[derive(Serialize, ToSchema)]
struct Cluster<'a> {
    /// The node that answers.
    node: &'a str,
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
    /// The members of the partition map that are not live.
    absent: Vec<&'a str>,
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
struct Partitions<'a> {
    total: usize,
    /// Partitions without a live owner that is in sync.
    unavailable: usize,
    /// For each member, the unavailable partitions that wait for it. A partition may wait for one of several.
    waiting_for: BTreeMap<&'a str, usize>,
    /// For each live member, the partitions that it should hold and in which it is not in sync yet.
    copying: BTreeMap<&'a str, usize>,
}

impl<'a> Partitions<'a> {
    fn new(counts: &'a Availability) -> Self {
        let by_name = |counts: &'a BTreeMap<NodeId, usize>| -> BTreeMap<&'a str, usize> {
            (counts.iter().map(|(node, count)| (node.as_str(), *count))).collect()
        };
        Self {
            total: counts.total,
            unavailable: counts.unavailable,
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
    let unsteady = topology.view.members.iter().filter_map(|member| {
        let reason = member.unsteady.filter(|_| member.takes_copies())?.name();
        let effect = if topology.view.stands_aside(member) {
            "gets its partitions back when it has been steady"
        } else {
            "keeps its partitions, because too few other nodes are steady"
        };
        Some(format!("{} is {reason}, and {effect}", member.id))
    });
    let warnings = uneven_zones.iter().map(ToString::to_string).chain(unsteady);
    let standing = &topology.standing;
    let absent = standing.map.members.keys().filter(|node| {
        let seen = topology.view.member(node);
        seen.is_none_or(|seen| seen.state == MemberState::Down)
    });
    json(&Cluster {
        node: topology.view.me.as_str(),
        digest: topology.view.ring.digest.to_string(),
        sessions,
        guests,
        coordinator: standing.coordinator.as_ref().map(NodeId::as_str),
        voters: standing.voters.iter().map(NodeId::as_str).collect(),
        majority: router.cluster.has_majority(),
        absent: absent.map(NodeId::as_str).collect(),
        partitions: Partitions::new(topology.availability()),
        members: members.collect(),
        failed_seeds,
        warnings: warnings.collect(),
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum RemovalState {
    Live,
    Leaving,
    Absent,
    /// The node is no member.
    Gone,
}

/// A member, and the numbers of partitions that depend on it.
#[derive(Debug, Serialize, ToSchema)]
struct NodeRemoval<'a> {
    member: &'a str,
    /// `gone`: the node is no member, or has never been one.
    #[schema(inline)]
    state: RemovalState,
    /// That of the member's last process. Absent if it is gone.
    #[serde(skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
    /// The partitions of which it has a copy.
    copies: usize,
    /// Those of which no other member has an in-sync copy.
    only_copies: usize,
    /// Those whose other in-sync copies are all on absent members.
    shared_with_absent: usize,
}

impl<'a> NodeRemoval<'a> {
    fn new(view: &View, map: &PartitionMap, node: &'a NodeId) -> Self {
        let live = |node: &NodeId| {
            let seen = view.member(node);
            seen.filter(|seen| seen.state != MemberState::Down)
        };
        let member = map.members.get(node);
        let mut report = Self {
            member: node.as_str(),
            state: match (member, live(node)) {
                (None, _) => RemovalState::Gone,
                (Some(_), None) => RemovalState::Absent,
                (Some(_), Some(seen)) if seen.draining => RemovalState::Leaving,
                (Some(_), Some(_)) => RemovalState::Live,
            },
            generation: member.map(|member| member.process.0),
            copies: 0,
            only_copies: 0,
            shared_with_absent: 0,
        };
        let Some(member) = member else {
            return report;
        };
        for entry in map.entries.all.iter().filter(|entry| entry.mentions(node)) {
            let others = entry.in_sync().filter(|copy| {
                let other = map.members.get(&copy.node);
                copy.node != *node && other.is_some_and(|other| other.holder == copy.holder)
            });
            let are_live: Vec<bool> = others.map(|copy| live(&copy.node).is_some()).collect();
            report.copies += usize::from(entry.names(member.holder) || are_live.is_empty());
            if are_live.is_empty() {
                report.only_copies += 1;
            } else if entry.is_in_sync(member.holder) && !are_live.contains(&true) {
                report.shared_with_absent += 1;
            }
        }
        report
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct RemovalQuery {
    /// Only report, and change nothing.
    #[param(value_type = Option<bool>)]
    dry_run: Option<Flag>,
    /// Remove an absent member although it has the only in-sync copies of some partitions.
    #[param(value_type = Option<bool>)]
    accept_loss: Option<Flag>,
    /// Remove an absent member also without a majority. Includes `accept_loss`. Only for a node that has ended.
    #[param(value_type = Option<bool>)]
    force: Option<Flag>,
}

/// Takes a node out of the cluster
///
/// A live member drains and stops. An absent one is removed from the partition map. The call waits for up to 2 s; repeat it until
/// `state` is `gone`.
#[utoipa::path(
    delete,
    path = "/v1/cluster/members/{member}",
    operation_id = "removeNode",
    params(NodePath, RemovalQuery),
    responses(
        (status = 200, body = NodeRemoval, description = "The node is no member, or this was a dry run"),
        (status = 202, body = NodeRemoval, description = "The removal has begun, and is not finished"),
        (status = 409,
            description = "`not_allowed`: the removal needs `accept_loss` or `force`, or no other member stays; nothing has changed"),
        (status = 501, description = "`unsupported`: the program that runs the member takes no order to stop"),
        (status = 503, description = "`unreachable`: this node has no partition map yet"),
        (status = 504, description = "`unknown`: the member has not answered, and is not known to be down; repeat the call"),
    ),
)]
pub(super) async fn remove_node(
    State(admin): AdminState,
    NodePath(node): NodePath,
    Query(query): Query<RemovalQuery>,
) -> Answer {
    let is_forced = query.force == Some(Flag(true));
    let accepts_loss = query.accept_loss == Some(Flag(true)) || is_forced;
    let is_dry_run = query.dry_run == Some(Flag(true));
    let topology = Arc::clone(&admin.router.topology());
    let map = &topology.standing.map;
    if topology.standing.voters.is_empty() {
        let message = "this node has no partition map yet: try another, or again in a second";
        return Err(Fault::new(ErrorCode::Unreachable, message));
    }
    let report = NodeRemoval::new(&topology.view, map, &node);
    if is_dry_run {
        return Ok(json(&report));
    }
    let has_majority = admin.router.cluster.has_majority();
    match report.state {
        RemovalState::Gone | RemovalState::Leaving => {}
        RemovalState::Live if !has_majority => {
            return Err(conflict(
                "there is no majority, and this member lives: start or remove the absent ones first",
            ));
        }
        RemovalState::Live if !map.goes_on_without(&node) => {
            return Err(conflict("no other member stays to take its copies"));
        }
        RemovalState::Live => order_to_leave(&admin, &node).await?,
        RemovalState::Absent if !has_majority && is_forced => admin.map.force_out(node.clone()),
        RemovalState::Absent if !has_majority => {
            return Err(conflict(
                "there is no majority: start the absent nodes, or use --force (force=true) if they are gone for good",
            ));
        }
        RemovalState::Absent if report.only_copies > 0 && !accepts_loss => {
            return Err(conflict(format!(
                "it has the only in-sync copies of {} partitions: start it again, or use --accept-loss (accept_loss=true)",
                report.only_copies
            )));
        }
        RemovalState::Absent => {
            if let Some(record) = map.removal(&node, Removal::Ordered) {
                admin.map.write(record);
            }
        }
    }
    let is_gone = || !(admin.router.topology().standing.map.members).contains_key(&node);
    wait_until(Instant::now() + WAIT_MAX, is_gone).await;
    let topology = Arc::clone(&admin.router.topology());
    let report = NodeRemoval::new(&topology.view, &topology.standing.map, &node);
    let status = if report.state == RemovalState::Gone {
        200
    } else {
        202
    };
    Ok(encoded_json(status, to_vec(&report)))
}

/// Makes a live member drain and stop.
async fn order_to_leave(admin: &Admin, node: &NodeId) -> Result<(), Fault> {
    let (nodes, order) = (vec![node.clone()], Inspection::Leave);
    let answers = admin.inspector.survey::<bool>(nodes, &order).await.found;
    match answers.get(node.as_str()) {
        Some(true) => Ok(()),
        Some(false) => {
            let message =
                "the program that runs this member takes no order to stop: drain it there";
            Err(Fault::new(ErrorCode::Unsupported, message))
        }
        None => {
            let message =
                "the member has not answered, and is not known to be down yet: repeat the call";
            Err(Fault::new(ErrorCode::Unknown, message))
        }
    }
}

/// Refuses a removal that the state of the cluster does not allow.
fn conflict(message: impl Into<String>) -> Fault {
    Fault::with_status(409, ErrorCode::NotAllowed, message)
}
