//! Operator endpoints that change cluster membership: bootstrapping, and removing a node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use ringpost_base::id::NodeId;
use ringpost_base::util::json::to_vec;
use ringpost_common::error::ErrorCode;
use ringpost_engine::router::Topology;
use ringpost_map::{Record, Removal};
use ringpost_net::runtime::tasks::wait_until;
use ringpost_protocol::api::Fault;
use ringpost_protocol::api::query::Flag;
use ringpost_protocol::api::removal::{NodeRemoval, RemovalState};
use ringpost_protocol::inspect::Inspection;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::archive;
use super::cluster::cluster_id;
use super::extract::{AdminState, NodePath, Query};
use crate::Admin;
use crate::response::{HandlerResult, encoded_json, json};

/// How long a request waits for its change to complete before it returns 202.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Submits changes to the partition map. The methods do not block, and any request may be lost, so
/// callers watch the topology for the result.
pub trait MapWriter: Send + Sync {
    /// Proposes a record to the coordinator.
    fn write(&self, record: Record);

    /// Declares a member permanently lost on an operator's authority. Works without a quorum.
    fn force_out(&self, node: NodeId);

    /// Lets the first bootstrap proceed without the missing nodes.
    fn bootstrap(&self);
}

/// The status of a bootstrap.
#[derive(Serialize, ToSchema)]
struct Bootstrap {
    /// The cluster ID. Absent until the cluster exists and, with `from_archive`, owns the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct BootstrapQuery {
    /// Also take over the archive from the cluster that it belongs to, even if this node's cluster
    /// already exists. If the other cluster is still running, its rooms stop storing messages.
    #[param(value_type = Option<bool>)]
    from_archive: Option<Flag>,
}

/// Bootstrap a cluster
///
/// Bootstraps a new cluster without waiting for missing seeds. Use this only if none of the missing
/// nodes has data from an existing cluster. It has no effect if the node already belongs to a
/// cluster.
///
/// The request waits for up to 2 seconds. Retry it until it returns 200.
#[utoipa::path(
    post,
    path = "/v1/cluster/bootstrap",
    params(BootstrapQuery),
    responses(
        (status = 200, body = Bootstrap, description = "The node belongs to a cluster."),
        (status = 202, body = Bootstrap, description = "The bootstrap has not finished yet."),
        (status = 409,
            description = "`not_allowed`: `from_archive` is set, and this node has no archive, or \
                           the archive belongs to a cluster with another name or partition count."),
    ),
)]
pub(super) async fn bootstrap(
    State(admin): AdminState,
    Query(query): Query<BootstrapQuery>,
) -> HandlerResult {
    let is_from_archive = query.from_archive == Some(Flag(true));
    let archive = is_from_archive.then(|| archive::required(&admin));
    let archive = archive.transpose()?;
    let current = || cluster_id(&admin.router.topology());
    if current().is_none() {
        admin.map.bootstrap();
        wait_until(Instant::now() + WAIT_MAX, || current().is_some()).await;
    }
    let is_complete = match archive {
        Some(archive) => archive::take_over(archive, &admin.router.config.node).await?,
        None => true,
    };
    let cluster_id = current().filter(|_| is_complete);
    let status = if cluster_id.is_some() { 200 } else { 202 };
    Ok(encoded_json(status, to_vec(&Bootstrap { cluster_id })))
}

/// Builds the report for `node`. If `accepts_loss` is set and a running node has missing data
/// directories, the report describes those directories instead.
fn removal_report(topology: &Topology, node: &NodeId, accepts_loss: bool) -> NodeRemoval {
    let map = &topology.map_state.map;
    let member = map.members.get(node);
    let is_missing = accepts_loss && map.missing_directories(node).next().is_some();
    let mut report = NodeRemoval {
        member: node.to_string(),
        state: match (member, topology.view.member(node)) {
            _ if is_missing => RemovalState::Absent,
            (None, _) => RemovalState::Gone,
            _ if !topology.is_present(node) => RemovalState::Absent,
            (_, Some(seen)) if seen.draining => RemovalState::Leaving,
            _ => RemovalState::Live,
        },
        generation: member.map(|member| member.process.0),
        replicas: 0,
        only_replicas: 0,
        shared_with_absent: 0,
    };
    let member = member.filter(|_| !is_missing || !topology.is_present(node));
    let removed: Vec<_> = map
        .missing_directories(node)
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
        let others = entry.in_sync().filter(|replica| {
            let other = map.members.get(&replica.node);
            replica.incarnation != member.incarnation
                && other.is_some_and(|other| other.incarnation == replica.incarnation)
        });
        let others_live: Vec<bool> = others
            .map(|replica| topology.is_present(&replica.node))
            .collect();
        if entry.lists(member.incarnation) || others_live.is_empty() {
            report.replicas += 1;
        }
        if others_live.is_empty() {
            report.only_replicas += 1;
        } else if entry.is_in_sync(member.incarnation) && !others_live.contains(&true) {
            report.shared_with_absent += 1;
        }
    }
    report
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct RemovalQuery {
    /// Report what depends on the member without changing anything.
    #[param(value_type = Option<bool>)]
    dry_run: Option<Flag>,
    /// Abandon an absent member, or a running member's missing data directory, even if it holds the
    /// only in-sync replicas of some partitions. The directory cannot rejoin afterward.
    #[param(value_type = Option<bool>)]
    accept_loss: Option<Flag>,
    /// Like `accept_loss`, but also works without a quorum.
    #[param(value_type = Option<bool>)]
    force: Option<Flag>,
}

/// Remove a node
///
/// Removes a node from the cluster. A live member drains and then stops. An absent member is
/// removed from the partition map. With `accept_loss` or `force`, a running node remains a member,
/// and only its missing data directories are abandoned.
///
/// The request waits for up to 2 seconds. Retry it until it returns 200.
#[utoipa::path(
    delete,
    path = "/v1/cluster/members/{member}",
    operation_id = "removeNode",
    params(NodePath, RemovalQuery),
    responses(
        (status = 200, body = NodeRemoval,
            description = "The removal is complete, or this was a dry run."),
        (status = 202, body = NodeRemoval, description = "The removal is in progress."),
        (status = 409,
            description = "`not_allowed`: the cluster's state does not allow the removal, for \
                           example because it requires `accept_loss` or `force`, or no other \
                           member would remain. The message gives the reason. Nothing was \
                           changed."),
        (status = 501,
            description = "`unsupported`: the member is embedded in an application, and cannot be \
                           stopped remotely."),
        (status = 503, description = "`unreachable`: this node has no partition map yet."),
        (status = 504,
            description = "`unknown`: the member did not respond, and is not known to be down. \
                           Retry the request."),
    ),
)]
pub(super) async fn remove_node(
    State(admin): AdminState,
    NodePath(node): NodePath,
    Query(query): Query<RemovalQuery>,
) -> HandlerResult {
    let is_forced = query.force == Some(Flag(true));
    let accepts_loss = query.accept_loss == Some(Flag(true)) || is_forced;
    let is_dry_run = query.dry_run == Some(Flag(true));
    let topology = Arc::clone(&admin.router.topology());
    let map = &topology.map_state.map;
    if topology.map_state.voters.is_empty() {
        let message = "this node has no partition map yet: try another, or again in a second";
        return Err(Fault::new(ErrorCode::Unreachable, message));
    }
    if admin.router.cluster.peer_filter().is_forced_out() {
        return Err(conflict(
            "this node was forced out of its cluster: send the request to a member",
        ));
    }
    let report = removal_report(&topology, &node, accepts_loss);
    let is_done = |report: &NodeRemoval| {
        report.state == RemovalState::Gone || (accepts_loss && report.state == RemovalState::Live)
    };
    if is_dry_run || is_done(&report) {
        return Ok(json(&report));
    }
    let has_quorum = admin.router.cluster.has_quorum();
    match report.state {
        RemovalState::Gone | RemovalState::Leaving => {}
        RemovalState::Live if !has_quorum => {
            return Err(conflict(
                "there is no quorum, and this member is running: start or remove the absent \
                 members first",
            ));
        }
        RemovalState::Live if !map.continues_without(&node) => {
            return Err(conflict(
                "no other member would remain to take over its replicas",
            ));
        }
        RemovalState::Live => request_drain(&admin, &node).await?,
        RemovalState::Absent if !has_quorum && is_forced => admin.map.force_out(node.clone()),
        RemovalState::Absent if !has_quorum => {
            return Err(conflict(
                "there is no quorum: start the absent nodes, or use --force (force=true) if \
                 they are gone for good",
            ));
        }
        RemovalState::Absent if report.only_replicas > 0 && !accepts_loss => {
            return Err(conflict(format!(
                "it has the only in-sync replicas of {} partitions: start it again, or use \
                 --accept-loss (accept_loss=true)",
                report.only_replicas
            )));
        }
        RemovalState::Absent if accepts_loss => {
            let unix_ms = admin.router.unix_ms();
            for record in map.accept_loss_records(&node, topology.is_running(&node), unix_ms) {
                admin.map.write(record);
            }
        }
        RemovalState::Absent => {
            if let Some(record) = map.removal(&node, Removal::Operator) {
                admin.map.write(record);
            }
        }
    }
    let current = || removal_report(&admin.router.topology(), &node, accepts_loss);
    wait_until(Instant::now() + WAIT_MAX, || is_done(&current())).await;
    let report = current();
    let status = if is_done(&report) { 200 } else { 202 };
    Ok(encoded_json(status, to_vec(&report)))
}

/// Asks a live member to drain and stop.
async fn request_drain(admin: &Admin, node: &NodeId) -> Result<(), Fault> {
    let survey = admin
        .inspector
        .survey::<bool>(vec![node.clone()], &Inspection::Leave)
        .await;
    match survey.found.get(node.as_str()) {
        Some(true) => Ok(()),
        Some(false) => {
            let message = "this member is embedded in an application: drain it from there";
            Err(Fault::new(ErrorCode::Unsupported, message))
        }
        None => {
            let message = "the member did not respond, and is not known to be down yet: retry";
            Err(Fault::new(ErrorCode::Unknown, message))
        }
    }
}

/// Returns a 409 for a removal that the cluster's current state does not allow.
fn conflict(message: impl Into<String>) -> Fault {
    Fault::with_status(409, ErrorCode::NotAllowed, message)
}
