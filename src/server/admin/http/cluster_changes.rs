//! The calls by which an operator changes the cluster: bootstrapping it, and removing a node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::response::Response;
use ringpost_base::error::ErrorCode;
use ringpost_base::id::NodeId;
use ringpost_base::util::json::to_vec;
use ringpost_cluster::map::{Record, Removal};
use ringpost_protocol::api::Fault;
use ringpost_protocol::api::query::Flag;
use ringpost_protocol::inspect::Inspection;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::cluster::cluster_id;
use super::extract::{AdminState, NodePath, Query};
use crate::admin::Admin;
use crate::admin::response::{Answer, encoded_json, json};
use crate::router::Topology;
use crate::runtime::tasks::wait_until;

/// Longest time for which a call waits for its result.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// How the admin address changes the partition map. No method waits, and any request may get lost.
pub(crate) trait MapWriter: Send + Sync {
    /// Sends a record to the coordinator.
    fn write(&self, record: Record);

    /// Takes an operator's word that a member is gone for good, which also counts without a majority.
    fn force_out(&self, node: NodeId);

    /// Lets the first bootstrap proceed without the missing nodes.
    fn bootstrap(&self);
}

#[derive(Serialize, ToSchema)]
struct Bootstrap {
    /// Absent until the cluster exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
}

/// Bootstraps a new cluster without waiting for missing seeds
///
/// Use it only if none of the missing nodes has the data of an existing cluster. It does nothing if
/// the node already belongs to a cluster. The call waits for up to 2 s; retry until it returns 200.
#[utoipa::path(
    post,
    path = "/v1/cluster/bootstrap",
    responses(
        (status = 200, body = Bootstrap, description = "The node belongs to a cluster"),
        (status = 202, body = Bootstrap, description = "The bootstrap has not finished yet"),
    ),
)]
pub(super) async fn bootstrap(State(admin): AdminState) -> Response {
    let current = || cluster_id(&admin.router.topology());
    if current().is_none() {
        admin.map.bootstrap();
        wait_until(Instant::now() + WAIT_MAX, || current().is_some()).await;
    }
    let cluster_id = current();
    let status = if cluster_id.is_some() { 200 } else { 202 };
    encoded_json(status, to_vec(&Bootstrap { cluster_id }))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum RemovalState {
    Live,
    Leaving,
    Absent,
    /// The node is not a member.
    Gone,
}

/// A member, and the numbers of partitions that depend on it.
#[derive(Debug, Serialize, ToSchema)]
struct NodeRemoval<'a> {
    member: &'a str,
    /// `gone`: the node is not a member. With `accept_loss` or `force`, a running node is `absent`
    /// while its previous data directory is missing.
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
    /// With `accepts_loss`, the report on a running node is about its missing directories, if it has
    /// any.
    fn new(topology: &Topology, node: &'a NodeId, accepts_loss: bool) -> Self {
        let map = &topology.standing.map;
        let member = map.members.get(node);
        let is_missing = accepts_loss && map.missing_of(node).next().is_some();
        let mut report = Self {
            member: node.as_str(),
            state: match (member, topology.view.member(node)) {
                _ if is_missing => RemovalState::Absent,
                (None, _) => RemovalState::Gone,
                _ if !topology.is_present(node) => RemovalState::Absent,
                (_, Some(seen)) if seen.draining => RemovalState::Leaving,
                _ => RemovalState::Live,
            },
            generation: member.map(|member| member.process.0),
            copies: 0,
            only_copies: 0,
            shared_with_absent: 0,
        };
        let member = member.filter(|_| !is_missing || !topology.is_present(node));
        let removed: Vec<_> = map
            .missing_of(node)
            .filter(|_| is_missing)
            .chain(member)
            .collect();
        for entry in &map.entries.all {
            let Some(member) = removed
                .iter()
                .find(|member| entry.refers_to(member.directory))
            else {
                continue;
            };
            let others = entry.in_sync().filter(|copy| {
                let other = map.members.get(&copy.node);
                copy.incarnation != member.incarnation
                    && other.is_some_and(|other| other.incarnation == copy.incarnation)
            });
            let are_live: Vec<bool> = others.map(|copy| topology.is_present(&copy.node)).collect();
            report.copies += usize::from(entry.names(member.incarnation) || are_live.is_empty());
            if are_live.is_empty() {
                report.only_copies += 1;
            } else if entry.is_in_sync(member.incarnation) && !are_live.contains(&true) {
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
    /// Give up an absent member, or the missing data directory of a running one, even if it has the
    /// only in-sync replicas of some partitions. That directory cannot rejoin afterwards.
    #[param(value_type = Option<bool>)]
    accept_loss: Option<Flag>,
    /// Like `accept_loss`, but also works without a quorum.
    #[param(value_type = Option<bool>)]
    force: Option<Flag>,
}

/// Takes a node out of the cluster
///
/// A live member drains and stops. An absent one is removed from the partition map. The call waits
/// for up to 2 s; retry until it returns 200. With `accept_loss` or `force`, a running node stays a
/// member, and only its missing data directories are given up.
#[utoipa::path(
    delete,
    path = "/v1/cluster/members/{member}",
    operation_id = "removeNode",
    params(NodePath, RemovalQuery),
    responses(
        (status = 200, body = NodeRemoval, description = "The removal is complete, or this was a dry run"),
        (status = 202, body = NodeRemoval, description = "The removal has begun, and is not finished"),
        (status = 409,
            description = "`not_allowed`: the removal needs `accept_loss` or `force`, or no other member stays; nothing has changed"),
        (status = 501, description = "`unsupported`: the program that runs the member takes no order to stop"),
        (status = 503, description = "`unreachable`: this node has no partition map yet"),
        (status = 504, description = "`unknown`: the member has not answered, and is not known to be down; retry"),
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
    if admin.router.cluster.peer_filter().is_forced_out() {
        return Err(conflict(
            "this node was forced out of its cluster: ask a member",
        ));
    }
    let report = NodeRemoval::new(&topology, &node, accepts_loss);
    let is_done = |report: &NodeRemoval| {
        report.state == RemovalState::Gone || (accepts_loss && report.state == RemovalState::Live)
    };
    if is_dry_run || is_done(&report) {
        return Ok(json(&report));
    }
    let has_majority = admin.router.cluster.has_majority();
    match report.state {
        RemovalState::Gone | RemovalState::Leaving => {}
        RemovalState::Live if !has_majority => {
            return Err(conflict(
                "there is no majority, and this member is running: start or remove the absent ones first",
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
        RemovalState::Absent if accepts_loss => {
            let unix_ms = admin.router.unix_ms();
            for record in map.loss_acceptances(&node, topology.is_running(&node), unix_ms) {
                admin.map.write(record);
            }
        }
        RemovalState::Absent => {
            if let Some(record) = map.removal(&node, Removal::Ordered) {
                admin.map.write(record);
            }
        }
    }
    let current = || NodeRemoval::new(&admin.router.topology(), &node, accepts_loss);
    wait_until(Instant::now() + WAIT_MAX, || is_done(&current())).await;
    let report = current();
    let status = if is_done(&report) { 200 } else { 202 };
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
            let message = "the member has not answered, and is not known to be down yet: retry";
            Err(Fault::new(ErrorCode::Unknown, message))
        }
    }
}

/// Refuses a removal that the state of the cluster does not allow.
fn conflict(message: impl Into<String>) -> Fault {
    Fault::with_status(409, ErrorCode::NotAllowed, message)
}
