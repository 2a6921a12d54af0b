//! State shared by the consensus tasks, and the handler for incoming consensus RPCs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_engine::router::Router;
use ringpost_links::MapService;
use ringpost_map::bootstrap::{BootstrapRequest, BootstrapResponse};
use ringpost_map::{MapId, MapState, Record};
use ringpost_protocol::wire::proto::RawBytes;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::Status;

use super::instance::RaftInstance;
use super::messages::{Reply, Request, encode};
use super::network::Network;

/// Maximum number of records queued for forwarding to the coordinator or, on the coordinator, for
/// writing.
pub(super) const SUBMISSIONS_MAX: usize = 1024;

/// A message to the bootstrap driver.
pub(super) enum Command {
    Request {
        request: BootstrapRequest,
        reply: oneshot::Sender<BootstrapResponse>,
    },
    Response {
        node: NodeId,
        response: BootstrapResponse,
    },
    Force(BTreeSet<NodeId>),
    Bootstrap,
}

/// A record to be appended to the log of generation `map`.
pub(super) struct Submission {
    pub map: MapId,
    pub record: Record,
    /// Whether the record came from another node. Such records are never forwarded again, which
    /// prevents forwarding loops.
    pub is_forwarded: bool,
}

/// The stages of leaving the cluster, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Departure {
    Staying,
    /// The process is shutting down but remains a member and a voter. It only transfers leadership.
    Restarting,
    /// The process is leaving permanently, and marks itself as leaving in the map.
    Draining,
    /// The drain has finished, and the node asks the coordinator to take away its vote.
    Resigning,
    /// The node submits the record that removes it from the map.
    Removing,
}

/// State shared by the consensus tasks.
pub(super) struct Context {
    pub router: Arc<Router>,
    pub network: Network,
    /// Senders wait when the queue is full.
    pub commands: mpsc::Sender<Command>,
    /// Records are dropped when the queue is full, and their submitters retry.
    pub submissions: mpsc::Sender<Submission>,
    /// The running Raft instance. `None` while the node has no map or has promised a ballot.
    pub instance: watch::Sender<Option<Arc<RaftInstance>>>,
    /// The last known coordinator of the instance's generation.
    pub coordinator: watch::Sender<Option<NodeId>>,
    /// When a coordinator last confirmed its quorum to this node. `None` if the latest attempt
    /// failed.
    pub confirmed_at: watch::Sender<Option<Duration>>,
    /// Whether the last node to respond to a lease renewal was the coordinator. A renewal without a
    /// response leaves this unchanged, because the coordinator may just be busy.
    pub has_found_coordinator: AtomicBool,
    pub departure: watch::Sender<Departure>,
    pub map_state: watch::Sender<MapState>,
}

impl Context {
    /// Returns the time since node startup.
    pub fn now(&self) -> Duration {
        self.router.clock().since_start()
    }

    /// Modifies the [`MapState`], and notifies subscribers if it changed.
    pub fn publish(&self, change: impl FnOnce(&mut MapState)) {
        self.map_state.send_if_modified(|map_state| {
            let before = map_state.clone();
            change(map_state);
            // Every record changes the stamp, so there is no need to compare entire maps.
            before.map.stamp != map_state.map.stamp
                || before.lease_until != map_state.lease_until
                || !before.has_same_role(map_state)
        });
    }

    /// Queues a record for the coordinator of generation `map`, or drops it if the queue is full.
    pub fn submit(&self, map: MapId, record: Record, is_forwarded: bool) {
        let _ = self.submissions.try_send(Submission {
            map,
            record,
            is_forwarded,
        });
    }

    /// Sends a request to `node`, bypassing the network if that is this node.
    pub async fn call(&self, node: &NodeId, request: Request) -> Result<Reply, Status> {
        if node == self.router.me() {
            Box::pin(self.serve(request)).await
        } else {
            self.network.call(node, request).await
        }
    }

    /// Returns the running Raft instance if it belongs to generation `map`.
    fn instance_of(&self, map: MapId) -> Result<Arc<RaftInstance>, Status> {
        let instance = self.instance.borrow().clone();
        instance
            .filter(|instance| instance.map == map)
            .ok_or_else(|| Status::failed_precondition("this node is not running that generation"))
    }

    async fn serve(&self, request: Request) -> Result<Reply, Status> {
        match request {
            Request::Bootstrap(request) => {
                let (reply, response) = oneshot::channel();
                // If the driver has exited, `reply` is dropped and the receive below fails.
                let _ = self
                    .commands
                    .send(Command::Request { request, reply })
                    .await;
                let response = response
                    .await
                    .map_err(|_| Status::unavailable("no response"))?;
                Ok(Reply::Bootstrap(response))
            }
            Request::RenewLease(map, lease_request) => {
                self.instance_of(map)?.grant_lease(lease_request).await
            }
            Request::Submit(map, records) => {
                for record in records {
                    self.submit(map, record, true);
                }
                Ok(Reply::Ack)
            }
            Request::Raft { map, voter, call } => {
                let instance = self.instance_of(map)?;
                if instance.voter != voter {
                    return Err(Status::unavailable("this node is a different voter"));
                }
                instance.handle_call(call).await
            }
        }
    }
}

#[tonic::async_trait]
impl MapService for Context {
    async fn handle(&self, caller: &NodeId, request: RawBytes) -> Result<RawBytes, Status> {
        let request = Request::decode(&request.data);
        let request = request.map_err(|error| Status::invalid_argument(error.to_string()))?;
        // A peer must not report state or request a lease under another node's ID.
        let author = match &request {
            Request::Bootstrap(BootstrapRequest::Hello(report)) => Some(&report.voter),
            Request::RenewLease(_, lease_request) => Some(&lease_request.voter),
            Request::Bootstrap(_) | Request::Submit(..) | Request::Raft { .. } => None,
        };
        if author.is_some_and(|author| author.node != *caller) {
            return Err(Status::permission_denied(
                "the request claims to be from another node",
            ));
        }
        self.serve(request).await.map(|reply| encode(&reply))
    }
}
