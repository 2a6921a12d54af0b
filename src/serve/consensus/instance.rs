//! A running Raft instance, in which this node is one voter or learner of one generation.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, LinearizerOption, Raft, RaftMetrics, ServerState, SnapshotPolicy};
use ringpost_base::config::millis;
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_map::voters::Voter;
use ringpost_map::{
    DirectoryToken, EntriesSummary, LEASE, MEMBERS_MAX, MapChange, MapId, Reason, Record, Token,
};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::messages::{LeaseRequest, RaftCall, Reply};
use super::network::{CALL_TIMEOUT, Network, RaftNetwork};
use super::raft_types::{Payload, Types, quietly, raft_snapshot};
use super::store::Store;

/// The interval between heartbeats to a voter, in milliseconds. Two fit into
/// [`LEADER_STICKINESS`], which is what determines how soon a failed coordinator is replaced.
const HEARTBEAT_MS: u64 = 500;
/// A voter neither starts nor supports an election for this long after contact with the
/// coordinator. An election takes up to another half second, so it finishes before gossip reports
/// the failure.
pub(super) const LEADER_STICKINESS: Duration = Duration::from_millis(1100);
/// Raft's leader lease: how long it withholds votes after contact with the leader. The `election`
/// module ends it early if the coordinator appears dead. It has to be long, because a coordinator
/// accepts records only while a quorum has responded within this time, and RPCs can take seconds on
/// a heavily loaded machine.
pub(super) const RAFT_LEASE: Duration = Duration::from_secs(5);
/// How long after the last contact a node still considers itself to have a coordinator. Learners
/// are contacted once per second.
const CONTACT_TTL: Duration = Duration::from_millis(2500);
/// The number of new entries that triggers a snapshot.
const SNAPSHOT_AFTER: u64 = 128;
/// The number of entries retained after a snapshot, for nodes that are slightly behind.
const ENTRIES_KEPT: u64 = 32;

/// How long entry changes are aggregated into one log message. Owners spread their proposals over
/// many records.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(1);

/// The coordinator's record of a node's latest lease request.
#[derive(Debug, Clone)]
pub(super) struct LeaseClient {
    pub lease_request: LeaseRequest,
    pub at: Instant,
    pub leased_at: Option<Instant>,
}

impl LeaseClient {
    /// Returns true if the last lease that this coordinator granted to the node has not expired.
    pub fn has_lease(&self) -> bool {
        self.leased_at.is_some_and(|at| at.elapsed() < LEASE)
    }
}

/// This node's view of the Raft leadership.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Leadership {
    pub coordinator: Option<NodeId>,
    /// Whether this node is the coordinator and was recently acknowledged by a quorum.
    pub is_coordinator: bool,
    /// Whether Raft has stopped on its own, because of a disk failure or a bug.
    pub has_failed: bool,
}

/// A running Raft instance, plus the state that this node keeps while it is the coordinator.
pub(super) struct RaftInstance {
    pub map: MapId,
    pub voter: Voter,
    /// Whether the node's real voter is paused because it cannot write its log. The node then
    /// follows the map as an in-memory learner under a new identity, which is never promoted.
    pub is_temporary: bool,
    /// See [`ringpost_map::Provenance::voter_tag`]. `None` on a diskless node.
    pub voter_tag: Option<u64>,
    /// See [`ringpost_map::Registration`].
    pub token: Token,
    pub inherited: Vec<DirectoryToken>,
    /// See [`ringpost_map::MapState`].
    pub maps_abandoned: u32,
    pub raft: Raft<Types, Store>,
    pub store: Store,
    /// The nodes that have requested a lease, up to [`MEMBERS_MAX`]. Subscribers are notified only
    /// when a node's request differs from its previous one.
    pub lease_clients: watch::Sender<BTreeMap<NodeId, LeaseClient>>,
    /// The entry changes that have not been logged yet, and when to log them.
    pub unlogged: Mutex<Option<(EntriesSummary, Instant)>>,
}

/// Starts Raft. Returns `None` if it cannot start from the log in `store`.
pub(super) async fn start_raft(
    map: MapId,
    voter: Voter,
    store: &Store,
    network: Network,
) -> Option<Raft<Types, Store>> {
    let electorate = store.with(|log| log.head().electorate).ok()?;
    let config = openraft::Config {
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: millis(RAFT_LEASE / 2),
        election_timeout_max: millis(RAFT_LEASE),
        // The `election` module decides when to campaign.
        enable_elect: false,
        enable_pre_vote: Some(true),
        // This makes a former coordinator campaign at startup without a pre-vote, which can depose
        // its successor. Only a sole voter is sure to have none.
        enable_leader_restore: Some(electorate.voters().all(|other| *other == voter)),
        install_snapshot_timeout: 10_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_AFTER),
        max_in_snapshot_log_to_keep: ENTRIES_KEPT,
        max_payload_entries: 16,
        api_channel_size: Some(1024),
        notification_channel_size: Some(4096),
        backoff: Some("20ms 40ms 80ms ...1s".to_owned()),
        ..openraft::Config::default()
    };
    let config = Arc::new(
        config
            .validate()
            .expect("the Raft configuration is constant and valid"),
    );
    let network = RaftNetwork {
        network,
        map,
        store: store.clone(),
    };
    let starting = Raft::new(voter, config, network, store.clone(), store.clone());
    quietly(Box::pin(starting)).await.ok()
}

fn stopped<E>(_: E) -> Status {
    Status::unavailable("Raft has stopped")
}

impl RaftInstance {
    /// Reads Raft's current metrics.
    pub fn metrics<T>(&self, read: impl FnOnce(&RaftMetrics<Types>) -> T) -> T {
        read(&self.raft.metrics().borrow_watched())
    }

    /// Returns the time since this node last accepted an RPC from a coordinator.
    pub fn silence(&self) -> Duration {
        let contact = self.metrics(|metrics| metrics.last_leader_contact);
        contact.map_or(Duration::MAX, |at| at.elapsed())
    }

    /// Derives the current leadership from Raft's state and the time of the last contact.
    pub fn leadership(&self) -> Leadership {
        self.metrics(|metrics| {
            let is_leader = metrics.state == ServerState::Leader;
            let contact = if is_leader {
                &metrics.last_quorum_acked
            } else {
                &metrics.last_leader_contact
            };
            // A sole voter is a quorum by itself, and never receives an acknowledgment.
            let mut voters = metrics.membership_config.voter_ids();
            let is_recent = (is_leader && voters.all(|voter| voter == self.voter))
                || contact
                    .as_ref()
                    .is_some_and(|at| at.elapsed() < CONTACT_TTL);
            let leader = metrics.current_leader.as_ref().filter(|_| is_recent);
            Leadership {
                coordinator: leader.map(|leader| leader.node.clone()),
                is_coordinator: is_leader && is_recent,
                has_failed: metrics.running_state.is_err(),
            }
        })
    }

    /// Handles a Raft RPC from a peer.
    pub async fn handle_call(&self, call: RaftCall) -> Result<Reply, Status> {
        let raft = &self.raft;
        let handler = async {
            Ok(match call {
                RaftCall::Append(append) => {
                    Reply::appended(raft.append_entries(append).await.map_err(stopped)?)
                }
                RaftCall::Campaign(request) => {
                    Reply::Voted(raft.vote(request).await.map_err(stopped)?)
                }
                // `election` may have ended Raft's leader lease, which later heartbeats do not
                // restore. Enforce leader stickiness here instead.
                RaftCall::PreVote(_) if self.silence() < LEADER_STICKINESS => {
                    return Err(Status::unavailable("this node has a coordinator"));
                }
                RaftCall::PreVote(request) => {
                    Reply::Voted(raft.pre_vote(request).await.map_err(stopped)?)
                }
                RaftCall::Install(vote, snapshot) => {
                    let installed = raft.install_full_snapshot(vote, raft_snapshot(&snapshot));
                    Reply::Installed(installed.await.map_err(stopped)?.vote)
                }
                RaftCall::Transfer(request) => {
                    // If this node declines the transfer, the voters elect a coordinator after
                    // their timeout.
                    let _ = raft
                        .handle_transfer_leader(request)
                        .await
                        .map_err(stopped)?;
                    Reply::Ack
                }
            })
        };
        quietly(handler).await
    }

    /// Handles a node's request for a lease, its time-limited permission to serve stored data.
    ///
    /// We may have been deposed without knowing it, and a newer coordinator may have removed the
    /// node. We therefore ask a quorum to confirm that we are still the leader before we consult
    /// the map (rule 11 in `docs/internals/replication.md`).
    pub async fn grant_lease(&self, lease_request: LeaseRequest) -> Result<Reply, Status> {
        if !self.raft.is_leader() {
            return Err(Status::failed_precondition(
                "this node is not the coordinator",
            ));
        }
        let node = &lease_request.voter.node;
        let is_new = self.record_request(&lease_request);
        if is_new {
            // The process has probably just started. Replicate to it now instead of waiting out
            // Raft's backoff for an unreachable node.
            let voter = [lease_request.voter.clone()];
            let _ = quietly(self.raft.trigger().reset_backoff(voter)).await;
        }
        // This is Raft's ReadIndex: a quorum must acknowledge a heartbeat that was sent after the
        // request arrived. The map then contains every record that was committed by that time. A
        // repeated request waits for the next regular heartbeat, because a round of heartbeats per
        // renewal would make the coordinator's work quadratic in the cluster size.
        let read_index = LinearizerOption::new(Some(Duration::ZERO), is_new);
        let read_index = quietly(self.raft.ensure_linearizable(read_index));
        if !matches!(timeout(CALL_TIMEOUT * 3 / 4, read_index).await, Ok(Ok(_))) {
            return Err(Status::unavailable(
                "this coordinator could not confirm its quorum",
            ));
        }
        let map = Arc::clone(&self.store.applied().borrow().map);
        // Grant the lease only to the process and incarnation that the map currently lists.
        let has_lease = map.members.get(node).is_some_and(|member| {
            let is_same = member.token == lease_request.token && member.has_joined;
            is_same && Some(member.incarnation) == lease_request.incarnation
        });
        self.lease_clients.send_if_modified(|lease_clients| {
            // Record the grant. Returning false avoids waking the subscribers.
            if has_lease && let Some(client) = lease_clients.get_mut(node) {
                client.leased_at = Some(Instant::now());
            }
            false
        });
        Ok(Reply::Lease { has_lease })
    }

    /// Records a lease request. Returns true if it differs from the node's previous one.
    fn record_request(&self, lease_request: &LeaseRequest) -> bool {
        self.lease_clients.send_if_modified(|lease_clients| {
            let now = Instant::now();
            lease_clients.retain(|_, client| now < client.at + LEASE);
            let node = &lease_request.voter.node;
            let is_full = lease_clients.len() >= MEMBERS_MAX;
            let before = lease_clients.get(node);
            // Two processes can share a node ID until gossip stops the older one. Keep the newer
            // one's request.
            if before.map_or(is_full, |before| {
                before.lease_request.process > lease_request.process
            }) {
                return false;
            }
            let has_changed = before.is_none_or(|before| before.lease_request != *lease_request);
            let client = LeaseClient {
                lease_request: lease_request.clone(),
                at: now,
                leased_at: before.and_then(|before| before.leased_at),
            };
            lease_clients.insert(node.clone(), client);
            has_changed
        })
    }

    /// Adds entry changes to the pending log message. A failover is logged immediately.
    fn add_to_summary(&self, summary: EntriesSummary) {
        let is_failover = summary
            .elected
            .keys()
            .any(|reason| matches!(reason, Reason::Replaced(_)));
        {
            let mut unlogged = locked(&self.unlogged);
            let (sum, due) = unlogged.get_or_insert_with(|| {
                (EntriesSummary::default(), Instant::now() + SUMMARY_INTERVAL)
            });
            sum.extend(summary);
            if is_failover {
                *due = Instant::now();
            }
        }
        self.log_entries_if_due();
    }

    /// Logs the entry changes that this node made as the coordinator, once the summary is due.
    pub fn log_entries_if_due(&self) {
        let Some((summary, _)) = locked(&self.unlogged).take_if(|(_, due)| *due <= Instant::now())
        else {
            return;
        };
        let node = &self.voter.node;
        if summary.losses > 0 {
            tracing::warn!(%node, "the partition map has changed, and messages may be lost: {summary}");
        } else {
            tracing::info!(%node, "the partition map has changed: {summary}");
        }
    }

    /// Appends records to the Raft log on the coordinator, and logs their effects.
    ///
    /// Returns true once all of them are applied. Returns false if this node has lost its
    /// leadership or its quorum, in which case the next coordinator may still commit them.
    pub async fn write(&self, records: Vec<Record>) -> bool {
        let writes = records.into_iter().map(|record| async {
            let written = quietly(self.raft.client_write(Payload(Arc::new(record)))).await;
            let Ok(written) = written else { return false };
            match written.data {
                Some(MapChange::Entries(summary)) => self.add_to_summary(summary),
                Some(change) => tracing::info!(node = %self.voter.node, "the partition map has changed: {change}"),
                None => {}
            }
            true
        });
        join_all(writes)
            .await
            .into_iter()
            .all(|is_applied| is_applied)
    }
}
