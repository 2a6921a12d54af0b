//! The calls to other nodes, and Raft's use of them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use ringpost_base::id::NodeId;
use ringpost_cluster::map::voters::Voter;
use ringpost_cluster::map::{MapId, PartitionMap};
use ringpost_cluster::ring::view::View;
use ringpost_protocol::wire::Wire as _;
use tokio::sync::watch;
use tonic::Status;

use super::messages::{RaftCall, Reply, Request};
use super::raft_types::{Snapshot, Types, Vote, map_snapshot};
use super::store::Store;
use crate::peer::MapCalls;
use crate::runtime::supervisor::propagate_panic;

/// Maximum time for a call. After a timeout the connection is opened anew, so this allows for a
/// busy machine.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum time for a call that carries a whole map.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time between two heartbeats to a learner. A learner starts no election, so it needs few,
/// and a cluster may have a hundred learners.
const LEARNER_HEARTBEAT: Duration = Duration::from_millis(900);

/// Calls nodes at the addresses that gossip has for them. Cheap to clone.
#[derive(Clone)]
pub(super) struct Network {
    pub calls: Arc<MapCalls>,
    pub views: watch::Receiver<Arc<View>>,
}

impl Network {
    /// Returns the present view of gossip.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.views.borrow())
    }

    /// Calls another node, and waits at most [`CALL_TIMEOUT`] or, with a whole map,
    /// [`SNAPSHOT_TIMEOUT`].
    pub async fn call(&self, node: &NodeId, request: Request) -> Result<Reply, Status> {
        let member = self.view().member(node).cloned();
        let member = member.ok_or_else(|| Status::unavailable("gossip does not know the node"))?;
        let limit = match request {
            Request::Raft {
                call: RaftCall::Install(..),
                ..
            } => SNAPSHOT_TIMEOUT,
            _ => CALL_TIMEOUT,
        };
        // The call gets a task of its own for two reasons. It may log, which Raft's tasks cannot.
        // And if the caller gives up, the call still ends normally instead of resetting its HTTP/2
        // stream.
        let calls = Arc::clone(&self.calls);
        let call =
            tokio::spawn(async move { calls.call(&member, request.into_proto(), limit).await });
        let reply =
            propagate_panic(call.await).map_err(|_| Status::cancelled("the node stops"))??;
        Reply::from_proto(reply).map_err(|error| Status::invalid_argument(error.to_string()))
    }
}

/// The network of one run of Raft.
#[derive(Clone)]
pub(super) struct RaftNetwork {
    pub network: Network,
    pub map: MapId,
    pub store: Store,
}

impl RaftNetworkFactory<Types> for RaftNetwork {
    type Network = RaftClient;

    async fn new_client(&mut self, target: Voter, (): &()) -> RaftClient {
        RaftClient {
            raft: self.clone(),
            target,
            next_heartbeat: None,
        }
    }

    async fn new_heartbeat_client(&mut self, target: Voter, (): &()) -> RaftClient {
        RaftClient {
            next_heartbeat: Some(Instant::now()),
            ..self.new_client(target, &()).await
        }
    }
}

/// Raft's calls to one voter or learner.
pub(super) struct RaftClient {
    raft: RaftNetwork,
    target: Voter,
    /// Only in a client for heartbeats: when the next one is due, if the target is a learner.
    next_heartbeat: Option<Instant>,
}

type Called<T> = Result<T, RPCError<Types>>;

fn unreachable(reason: &str) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

fn wrong_reply<T>() -> Called<T> {
    Err(unreachable("the reply is of another kind"))
}

impl RaftClient {
    async fn call(&self, call: RaftCall) -> Called<Reply> {
        let (map, voter) = (self.raft.map, self.target.clone());
        let request = Request::Raft { map, voter, call };
        let reply = self.raft.network.call(&self.target.node, request).await;
        reply.map_err(|status| unreachable(status.message()))
    }

    async fn ask_for_vote(&self, call: RaftCall) -> Called<VoteResponse<Types>> {
        match self.call(call).await? {
            Reply::Voted(response) => Ok(response),
            _ => wrong_reply(),
        }
    }

    /// Returns true if this is a heartbeat to a learner that has had one lately; see
    /// [`LEARNER_HEARTBEAT`].
    fn skips_heartbeat(&mut self) -> bool {
        let Some(due) = &mut self.next_heartbeat else {
            return false;
        };
        let now = Instant::now();
        if now >= *due {
            *due = now + LEARNER_HEARTBEAT;
            return false;
        }
        let head = self.raft.store.with(|log| log.head());
        head.is_ok_and(|head| head.electorate.learners.contains(&self.target))
    }
}

impl RaftNetworkV2<Types> for RaftClient {
    type SnapshotData = Arc<PartitionMap>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Called<AppendResult<Types>> {
        if self.skips_heartbeat() {
            return Err(unreachable("a learner needs no heartbeat yet"));
        }
        match self.call(RaftCall::Append(request)).await? {
            Reply::Appended(result) => Ok(result),
            _ => wrong_reply(),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Called<VoteResponse<Types>> {
        self.ask_for_vote(RaftCall::Campaign(request)).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Called<VoteResponse<Types>> {
        self.ask_for_vote(RaftCall::PreVote(request)).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let snapshot = map_snapshot(&snapshot.meta, snapshot.snapshot);
        let snapshot = snapshot.ok_or_else(|| unreachable("the snapshot is empty"))?;
        match self.call(RaftCall::Install(vote, snapshot)).await? {
            Reply::Installed(vote) => Ok(SnapshotResponse::new(vote)),
            _ => Ok(wrong_reply()?),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Called<TransferLeaderResponse<Types>> {
        self.call(RaftCall::Transfer(request)).await.map(|_| Ok(()))
    }
}
