//! One run of Raft: this node as one voter or learner of one generation.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, Raft, RaftMetrics, ReadPolicy, ServerState, SnapshotPolicy};
use ringpost_base::config::millis;
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_cluster::map::voters::Voter;
use ringpost_cluster::map::{
    DirectoryToken, EntriesSummary, LEASE, MEMBERS_MAX, MapChange, MapId, Reason, Record, Token,
};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::messages::{LeaseRequest, RaftCall, Reply};
use super::network::{CALL_TIMEOUT, Network, RaftNetwork};
use super::raft_types::{Payload, Types, quietly, raft_snapshot};
use super::store::Store;

/// Time between two heartbeats to a voter, in milliseconds.
const HEARTBEAT_MS: u64 = 250;
/// For this time after it has heard from the coordinator, a voter supports no election. The next
/// coordinator is elected within another half second, which is before gossip reports the death.
pub(super) const LEADER_STICKINESS: Duration = Duration::from_millis(1100);
/// The time for which Raft itself refuses to vote after it has heard from its leader. `election`
/// ends it earlier if the coordinator seems dead. It is long because a coordinator also accepts
/// records only while a majority has answered a call within this time, and on a busy machine calls
/// take seconds.
pub(super) const RAFT_LEASE: Duration = Duration::from_secs(5);
/// A node counts as having a coordinator for this time after the last contact. A learner has a
/// contact each second.
const CONTACT_LIFE: Duration = Duration::from_millis(2500);
/// Entries after which the log gets a new snapshot, and entries that it keeps for nodes that are a
/// little behind.
const SNAPSHOT_AFTER: u64 = 128;
const ENTRIES_KEPT: u64 = 32;

/// Time for which changes of entries are added up for one line of the log. Owners propose them in
/// many records.
const SUMMARY_TIME: Duration = Duration::from_secs(1);

/// A node's last request for a lease, as the coordinator remembers it.
#[derive(Debug, Clone)]
pub(super) struct LeaseClient {
    pub lease_request: LeaseRequest,
    pub at: Instant,
    pub leased_at: Option<Instant>,
}

impl LeaseClient {
    /// Returns true if the last lease that this coordinator has given to the node still lasts.
    pub fn has_lease(&self) -> bool {
        self.leased_at.is_some_and(|at| at.elapsed() < LEASE)
    }
}

/// Who leads, as far as this node can tell.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Leadership {
    pub coordinator: Option<NodeId>,
    /// This node is the coordinator, and has lately heard from a majority.
    pub leads: bool,
    /// Raft has ended by itself, because of the disk or of a bug.
    pub has_failed: bool,
}

/// A running Raft, and what this node remembers while it is the coordinator.
pub(super) struct RaftInstance {
    pub map: MapId,
    pub voter: Voter,
    /// The node cannot write its log, so its own voter is paused. It follows the map as an
    /// in-memory learner with a new identity, which never gets a vote.
    pub is_temporary: bool,
    /// See [`ringpost_cluster::map::Provenance::voter_tag`]. `None` without a data directory.
    pub voter_tag: Option<u64>,
    /// See [`ringpost_cluster::map::Applicant`].
    pub token: Token,
    pub inherited: Vec<DirectoryToken>,
    /// See [`ringpost_cluster::map::Standing`].
    pub maps_given_up: u32,
    pub raft: Raft<Types, Store>,
    pub store: Store,
    /// The nodes that have asked for a lease, at most [`MEMBERS_MAX`]. Receivers are woken only if
    /// a request differs from the last one.
    pub lease_clients: watch::Sender<BTreeMap<NodeId, LeaseClient>>,
    /// The changes of entries that have not been logged for the operator yet, and the time at which
    /// they will be.
    pub unlogged: Mutex<Option<(EntriesSummary, Instant)>>,
}

/// Starts Raft. Returns `None` if it refuses the log.
pub(super) async fn start_raft(
    map: MapId,
    voter: Voter,
    store: &Store,
    network: Network,
) -> Option<Raft<Types, Store>> {
    let config = openraft::Config {
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: millis(RAFT_LEASE / 2),
        election_timeout_max: millis(RAFT_LEASE),
        // See `election`.
        enable_elect: false,
        enable_pre_vote: Some(true),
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
            .expect("the settings of Raft are constants"),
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
    /// Reads the present state of Raft.
    pub fn metrics<T>(&self, read: impl FnOnce(&RaftMetrics<Types>) -> T) -> T {
        read(&self.raft.metrics().borrow_watched())
    }

    /// Returns the time since this node has last followed a call of a coordinator.
    pub fn silence(&self) -> Duration {
        let contact = self.metrics(|metrics| metrics.last_leader_contact);
        contact.map_or(Duration::MAX, |at| at.elapsed())
    }

    /// Returns who leads, by Raft's state and the time since the last contact.
    pub fn leadership(&self) -> Leadership {
        self.metrics(|metrics| {
            let is_leader = metrics.state == ServerState::Leader;
            let contact = if is_leader {
                &metrics.last_quorum_acked
            } else {
                &metrics.last_leader_contact
            };
            // A single voter is its own majority, and hears from nobody.
            let mut voters = metrics.membership_config.voter_ids();
            let is_recent = (is_leader && voters.all(|voter| voter == self.voter))
                || contact
                    .as_ref()
                    .is_some_and(|at| at.elapsed() < CONTACT_LIFE);
            let leader = metrics.current_leader.as_ref().filter(|_| is_recent);
            Leadership {
                coordinator: leader.map(|leader| leader.node.clone()),
                leads: is_leader && is_recent,
                has_failed: metrics.running_state.is_err(),
            }
        })
    }

    /// Answers a call of another node's Raft.
    pub async fn answer(&self, call: RaftCall) -> Result<Reply, Status> {
        let raft = &self.raft;
        let answering = async {
            Ok(match call {
                RaftCall::Append(append) => {
                    Reply::Appended(raft.append_entries(append).await.map_err(stopped)?)
                }
                RaftCall::Campaign(request) => {
                    Reply::Voted(raft.vote(request).await.map_err(stopped)?)
                }
                // `election` may have ended Raft's own refusal to vote, and a later heartbeat does
                // not restore that. So refuse here.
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
                    // If this node refuses, the voters elect a coordinator after their timeout.
                    let _ = raft
                        .handle_transfer_leader(request)
                        .await
                        .map_err(stopped)?;
                    Reply::Taken
                }
            })
        };
        quietly(answering).await
    }

    /// As the coordinator, handles a request for a lease. It gives one only after it has confirmed
    /// that a majority still follows it (rule 11).
    pub async fn grant_lease(&self, lease_request: LeaseRequest) -> Result<Reply, Status> {
        if !self.raft.is_leader() {
            return Err(Status::failed_precondition(
                "this node is not the coordinator",
            ));
        }
        let node = &lease_request.voter.node;
        if self.note(&lease_request) {
            // The process has probably just started. Send it the log now, without the backoff that
            // Raft has for a dead node.
            let voter = [lease_request.voter.clone()];
            let _ = quietly(self.raft.trigger().reset_backoff(voter)).await;
        }
        // After this, the map has each record that was committed when the request came.
        let confirming = quietly(self.raft.ensure_linearizable(ReadPolicy::ReadIndex));
        let confirmed = timeout(CALL_TIMEOUT * 3 / 4, confirming).await;
        let unconfirmed = || Status::unavailable("no majority has confirmed this coordinator");
        confirmed
            .ok()
            .and_then(Result::ok)
            .ok_or_else(unconfirmed)?;
        let map = Arc::clone(&self.store.applied().borrow().map);
        let has_lease = map.members.get(node).is_some_and(|member| {
            let is_same = member.token == lease_request.token && member.has_joined;
            is_same && Some(member.incarnation) == lease_request.incarnation
        });
        self.lease_clients.send_if_modified(|lease_clients| {
            if let Some(client) = lease_clients.get_mut(node).filter(|_| has_lease) {
                client.leased_at = Some(Instant::now());
            }
            false
        });
        Ok(Reply::Lease { has_lease })
    }

    /// Records a request for a lease. Returns true if it differs from the node's last one.
    fn note(&self, lease_request: &LeaseRequest) -> bool {
        self.lease_clients.send_if_modified(|lease_clients| {
            lease_clients.retain(|_, client| client.at.elapsed() < LEASE);
            let (node, is_full) = (
                &lease_request.voter.node,
                lease_clients.len() >= MEMBERS_MAX,
            );
            let before = lease_clients.get(node);
            // Two processes may have one id until gossip ends the older one.
            if before.map_or(is_full, |before| {
                before.lease_request.process > lease_request.process
            }) {
                return false;
            }
            let is_news = before.is_none_or(|before| before.lease_request != *lease_request);
            let client = LeaseClient {
                lease_request: lease_request.clone(),
                at: Instant::now(),
                leased_at: before.and_then(|before| before.leased_at),
            };
            lease_clients.insert(node.clone(), client);
            is_news
        })
    }

    /// Adds changes of entries to the next line of the log. A failover is logged at once.
    fn note_entries(&self, summary: EntriesSummary) {
        let is_failover = summary
            .elected
            .keys()
            .any(|reason| matches!(reason, Reason::Down(_)));
        {
            let mut unlogged = locked(&self.unlogged);
            let (sum, due) = unlogged
                .get_or_insert_with(|| (EntriesSummary::default(), Instant::now() + SUMMARY_TIME));
            sum.extend(summary);
            if is_failover {
                *due = Instant::now();
            }
        }
        self.log_entries_if_due();
    }

    /// Logs the changes of entries that this node has made as the coordinator, if they have waited
    /// long enough.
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

    /// As the coordinator, adds records to Raft's log, and logs what they change. Returns true when
    /// all are applied. Returns false if this node has ceased to lead or has no majority; the next
    /// coordinator may still commit the records then.
    pub async fn write(&self, records: Vec<Record>) -> bool {
        let writes = records.into_iter().map(|record| async {
            let written = quietly(self.raft.client_write(Payload(Arc::new(record)))).await;
            let Ok(written) = written else { return false };
            match written.data {
                Some(MapChange::Entries(summary)) => self.note_entries(summary),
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
