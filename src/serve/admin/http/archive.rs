//! The archive's part of the operator endpoints: its status, taking it over, and accepting a loss.

use axum::extract::State;
use ringpost_archive::ownership::Standing;
use ringpost_archive::{Archive, ArchiveError};
use ringpost_common::config::Config;
use ringpost_common::error::ErrorCode;
use ringpost_common::id::RoomName;
use ringpost_protocol::api::Fault;
use serde::Serialize;
use utoipa::ToSchema;

use super::extract::AdminState;
use crate::Admin;
use crate::response::{HandlerResult, json};

/// See [`ArchiveLoss::rooms`].
const NAMES_MAX: usize = 200;

/// The archive, as this node last saw it.
#[derive(Serialize, ToSchema)]
pub(super) struct ArchiveStatus {
    /// The kind of database.
    #[schema(inline)]
    database: Database,
    /// `ok` if this node can read and write. `starting` until it has first tried. `unavailable` if
    /// the last attempt failed. `behind` if the database has lost writes. `other_cluster` if it
    /// belongs to another cluster.
    #[schema(inline)]
    state: ArchiveState,
    /// The cluster that the database belongs to. Absent unless `state` is `other_cluster`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(inline)]
    owner: Option<ArchiveOwner>,
    /// The number of partitions in the cluster whose writes the database has lost. Their passive
    /// conversations and archived history are unavailable.
    partitions_behind: usize,
    /// The names of up to 200 conversations that are unreachable until their import is complete.
    #[schema(value_type = Vec<String>)]
    awaiting_import: Vec<RoomName>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Database {
    Postgresql,
    Sqlite,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ArchiveState {
    Ok,
    Starting,
    Unavailable,
    Behind,
    OtherCluster,
}

#[derive(Serialize, ToSchema)]
struct ArchiveOwner {
    /// The cluster's name.
    name: String,
    /// The cluster's ID. Absent if its name differs from this cluster's, which rules out a takeover.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
    /// The cluster's `--partitions`. Absent unless that is what rules out a takeover.
    #[serde(skip_serializing_if = "Option::is_none")]
    partitions: Option<u32>,
    /// Whether the cluster has data directories. If not, it loses the archive a few seconds after
    /// it has stopped.
    durable: bool,
}

impl ArchiveStatus {
    /// Returns `None` if the node has no archive.
    pub fn of(admin: &Admin) -> Option<Self> {
        let archive = admin.archive.as_ref()?;
        let config = &admin.router.config.node;
        let (state, owner) = match archive.standing() {
            Standing::Foreign(claim) => {
                let is_namesake = claim.name == config.cluster;
                let owner = ArchiveOwner {
                    partitions: claim.partitions_mismatch(config).map(|_| claim.partitions),
                    name: claim.name,
                    cluster_id: is_namesake.then(|| format!("{:016x}", claim.id)),
                    durable: claim.is_durable,
                };
                (ArchiveState::OtherCluster, Some(owner))
            }
            _ if !archive.is_available() || archive.is_write_failing() => {
                (ArchiveState::Unavailable, None)
            }
            _ if archive.partitions_behind() > 0 => (ArchiveState::Behind, None),
            Standing::Unknown => (ArchiveState::Starting, None),
            Standing::Ours => (ArchiveState::Ok, None),
        };
        Some(Self {
            database: match config.sqlite_file() {
                Some(_) => Database::Sqlite,
                None => Database::Postgresql,
            },
            state,
            owner,
            partitions_behind: archive.partitions_behind(),
            awaiting_import: archive.awaiting_import(),
        })
    }
}

/// Returns the node's archive, or the error for a request that needs one.
pub(super) fn required(admin: &Admin) -> Result<&Archive, Fault> {
    let message = "this node has no archive: start it with --archive";
    let archive = admin.archive.as_deref();
    archive.ok_or_else(|| Fault::with_status(409, ErrorCode::NotAllowed, message))
}

fn unavailable(error: &ArchiveError) -> Fault {
    let message = format!("the archive is unavailable: {error}");
    Fault::new(ErrorCode::Unreachable, message)
}

/// Makes this node's cluster the archive's owner. Returns `false` if it has no quorum yet.
pub(super) async fn take_over(archive: &Archive, config: &Config) -> Result<bool, Fault> {
    match archive.take_over().await {
        Ok(Some(Standing::Foreign(owner))) => {
            let name = &owner.name;
            let message = owner.partitions_mismatch(config).unwrap_or_else(|| {
                format!(
                    "the archive belongs to a cluster named {name:?}: start the nodes with \
                     --cluster {name} and empty data directories"
                )
            });
            Err(Fault::with_status(409, ErrorCode::NotAllowed, message))
        }
        Ok(standing) => Ok(standing.is_some()),
        Err(error) => Err(unavailable(&error)),
    }
}

/// The result of accepting the archive's loss.
#[derive(Serialize, ToSchema)]
struct ArchiveLoss {
    /// The number of missing tables that were created.
    tables: u64,
    /// The number of partitions that the database was behind on.
    partitions: u64,
    /// The number of passive conversations that the database lacked, in whole or in part.
    room_count: u64,
    /// The names of up to 200 of them. Nodes know only those that a request has asked for.
    #[schema(value_type = Vec<String>)]
    rooms: Vec<RoomName>,
}

/// Accept the archive's loss
///
/// Continues with a database that has lost writes which no node can repeat, for example after it
/// was restored from a backup. The nodes create missing tables, give up missing conversations, and
/// write what they have in memory. All other changes in the lost period stay lost, including
/// removals. It has no effect if nothing is missing.
#[utoipa::path(
    post,
    path = "/v1/cluster/archive/accept-loss",
    operation_id = "acceptArchiveLoss",
    responses(
        (status = 200, body = ArchiveLoss, description = "The partitions will resume shortly."),
        (status = 409, description = "`not_allowed`: this node has no archive."),
        (status = 503,
            description = "`unreachable`: the database is unavailable, or belongs to another \
                           cluster."),
    ),
)]
pub(super) async fn accept_loss(State(admin): AdminState) -> HandlerResult {
    let store = required(&admin)?.store();
    let created = store.create_tables().await;
    let tables = created.map_err(|error| unavailable(&error))?;
    let lost =
        admin.service.give_up_rooms().await.map_err(|code| {
            Fault::new(code, "a node cannot use the archive: see the nodes' logs")
        })?;
    let accepted = store.accept_loss().await;
    let partitions = accepted.map_err(|error| unavailable(&error))?;
    let room_count = lost.iter().map(|(_, lost)| u64::from(lost.count)).sum();
    let mut rooms: Vec<_> = lost.into_iter().flat_map(|(_, lost)| lost.names).collect();
    rooms.sort_unstable();
    if partitions > 0 || tables > 0 {
        tracing::warn!(node = %admin.router.me(), partitions, tables,
            "an operator accepted the loss of writes to the archive");
    }
    rooms.truncate(NAMES_MAX);
    Ok(json(&ArchiveLoss {
        tables,
        partitions,
        room_count,
        rooms,
    }))
}
