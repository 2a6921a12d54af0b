//! The client side of the consensus RPCs, and openraft's network traits on top of it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::View;
use ringpost_links::MapCalls;
use ringpost_map::voters::Voter;
use ringpost_map::{MapId, PartitionMap};
use ringpost_net::runtime::supervisor::propagate_panic;
use tokio::sync::watch;
use tonic::Status;

use super::messages::{RaftCall, Reply, Request, encode};
use super::raft_types::{Snapshot, Types, Vote, map_snapshot};
use super::store::Store;

/// The RPC timeout. A timeout forces a reconnect, so it is generous enough for a heavily loaded
/// machine.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for an RPC that carries an entire map.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between heartbeats to a learner. Learners never start elections, so they need
/// few heartbeats, and a cluster can have a hundred of them.
const LEARNER_HEARTBEAT: Duration = Duration::from_millis(900);

/// Sends RPCs to nodes at the addresses they advertise through gossip. Cheap to clone.
#[derive(Clone)]
pub(super) struct Network {
    pub calls: Arc<MapCalls>,
    pub views: watch::Receiver<Arc<View>>,
}

impl Network {
    /// Returns the current gossip view.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.views.borrow())
    }

    /// Sends a request to a peer. Times out after [`CALL_TIMEOUT`], or after [`SNAPSHOT_TIMEOUT`]
    /// when installing a snapshot.
    pub async fn call(&self, node: &NodeId, request: Request) -> Result<Reply, Status> {
        let member = self.view().member(node).cloned();
        let member = member.ok_or_else(|| Status::unavailable("the node is unknown to gossip"))?;
        let limit = match request {
            Request::Raft {
                call: RaftCall::Install(..),
                ..
            } => SNAPSHOT_TIMEOUT,
            _ => CALL_TIMEOUT,
        };
        // Run the RPC in its own task for two reasons. It may log, which Raft's tasks cannot do.
        // And if the caller is cancelled, the RPC still completes instead of resetting its HTTP/2
        // stream.
        let calls = Arc::clone(&self.calls);
        let call = tokio::spawn(async move { calls.call(&member, encode(&request), limit).await });
        let reply = propagate_panic(call.await)
            .map_err(|_| Status::cancelled("the node is shutting down"))??;
        Reply::decode(&reply.data).map_err(|error| Status::invalid_argument(error.to_string()))
    }
}

/// The network of one Raft instance.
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

/// Sends Raft RPCs to one voter or learner.
pub(super) struct RaftClient {
    raft: RaftNetwork,
    target: Voter,
    /// When the next heartbeat is due if the target is a learner. `None` unless this is a heartbeat
    /// client.
    next_heartbeat: Option<Instant>,
}

type RpcResult<T> = Result<T, RPCError<Types>>;

fn unreachable(reason: &str) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

fn wrong_reply<T>() -> RpcResult<T> {
    Err(unreachable("unexpected reply type"))
}

impl RaftClient {
    async fn call(&self, call: RaftCall) -> RpcResult<Reply> {
        let map = self.raft.map;
        let voter = self.target.clone();
        let request = Request::Raft { map, voter, call };
        let reply = self.raft.network.call(&self.target.node, request).await;
        reply.map_err(|status| unreachable(status.message()))
    }

    async fn request_vote(&self, call: RaftCall) -> RpcResult<VoteResponse<Types>> {
        match self.call(call).await? {
            Reply::Voted(response) => Ok(response),
            _ => wrong_reply(),
        }
    }

    /// Returns true if this is a heartbeat to a learner that received one recently. See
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
    ) -> RpcResult<AppendResult<Types>> {
        if self.skips_heartbeat() {
            return Err(unreachable("a learner needs no heartbeat yet"));
        }
        match self.call(RaftCall::Append(request)).await? {
            Reply::Appended(matched) => Ok(Ok(matched)),
            Reply::Conflict(log_id) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            Reply::HigherVote(vote) => Ok(Err(AppendError::HigherVote(vote))),
            _ => wrong_reply(),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        self.request_vote(RaftCall::Campaign(request)).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        self.request_vote(RaftCall::PreVote(request)).await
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
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        self.call(RaftCall::Transfer(request)).await.map(|_| Ok(()))
    }
}
