//! The state that the tasks of this folder share, and the server for the calls of other nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_cluster::map::bootstrap::{Answer, Question};
use ringpost_cluster::map::{MapId, Record, Standing};
use ringpost_protocol::wire::Wire as _;
use ringpost_protocol::wire::proto::map as proto;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::Status;

use super::instance::RaftInstance;
use super::messages::{Reply, Request};
use super::network::Network;
use crate::peer::MapService;
use crate::router::Router;

/// Maximum number of records that wait to be sent to the coordinator, or to be written by it.
pub(super) const SUBMISSIONS_MAX: usize = 1024;

/// A message to the task that drives the founding.
pub(super) enum Command {
    Question {
        question: Question,
        reply: oneshot::Sender<Answer>,
    },
    Answer {
        node: NodeId,
        answer: Answer,
    },
    Force(BTreeSet<NodeId>),
    Bootstrap,
}

/// A record on its way to the log of one generation.
pub(super) struct Submission {
    pub map: MapId,
    pub record: Record,
    /// It has come from another node, and is not forwarded again. So no record goes round in a
    /// circle.
    pub is_forwarded: bool,
}

/// How far this process is on its way out of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Departure {
    Stays,
    /// It is about to stop, but stays a member and a voter. It only hands over the leadership.
    Restarts,
    Drains,
    GivesUpVote,
    RemovesItself,
}

/// The state that the tasks of this folder share.
pub(super) struct Context {
    pub router: Arc<Router>,
    pub network: Network,
    /// When it is full, senders wait.
    pub commands: mpsc::Sender<Command>,
    /// When it is full, records are dropped. Their senders repeat them.
    pub submissions: mpsc::Sender<Submission>,
    /// `None` while the node knows no map, or has promised a ballot.
    pub instance: watch::Sender<Option<Arc<RaftInstance>>>,
    /// The coordinator of the instance's generation, as far as this node knows.
    pub coordinator: watch::Sender<Option<NodeId>>,
    /// When a coordinator has last confirmed its majority to this node. `None` once it has failed
    /// to.
    pub confirmed_at: watch::Sender<Option<Duration>>,
    /// True if the last node that answered a renewal of the lease was the coordinator. A renewal
    /// without an answer leaves it unchanged, because the coordinator may only be busy.
    pub has_found_coordinator: AtomicBool,
    pub departure: watch::Sender<Departure>,
    pub standing: watch::Sender<Standing>,
}

impl Context {
    /// Returns the time since the start of the node.
    pub fn now(&self) -> Duration {
        self.router.clock().since_start()
    }

    /// Changes the standing, and notifies its receivers if that made a difference.
    pub fn publish(&self, change: impl FnOnce(&mut Standing)) {
        self.standing.send_if_modified(|standing| {
            let before = standing.clone();
            change(standing);
            // Each record changes the stamp, so there is no need to compare whole maps.
            before.map.stamp != standing.map.stamp
                || before.lease_until != standing.lease_until
                || !before.has_same_role(standing)
        });
    }

    /// Queues a record for the coordinator of the generation `map`. Drops it if the queue is full.
    pub fn submit(&self, map: MapId, record: Record, is_forwarded: bool) {
        let _ = self.submissions.try_send(Submission {
            map,
            record,
            is_forwarded,
        });
    }

    /// Calls a node, which may be this one.
    pub async fn call(&self, node: &NodeId, request: Request) -> Result<Reply, Status> {
        if node == self.router.me() {
            Box::pin(self.serve(request)).await
        } else {
            self.network.call(node, request).await
        }
    }

    /// Returns the running Raft, if it belongs to this generation.
    fn instance_of(&self, map: MapId) -> Result<Arc<RaftInstance>, Status> {
        let instance = self.instance.borrow().clone();
        let instance = instance.filter(|instance| instance.map == map);
        instance.ok_or_else(|| {
            Status::failed_precondition("this node takes no part in that generation")
        })
    }

    async fn serve(&self, request: Request) -> Result<Reply, Status> {
        match request {
            Request::Bootstrap(question) => {
                let (reply, answer) = oneshot::channel();
                // If the driver has ended, `reply` is dropped and the next line fails.
                let _ = self
                    .commands
                    .send(Command::Question { question, reply })
                    .await;
                let answer = answer.await.map_err(|_| Status::unavailable("no answer"))?;
                Ok(Reply::Bootstrap(answer))
            }
            Request::RenewLease(map, lease_request) => {
                self.instance_of(map)?.grant_lease(lease_request).await
            }
            Request::Submit(map, records) => {
                for record in records {
                    self.submit(map, record, true);
                }
                Ok(Reply::Taken)
            }
            Request::Raft { map, voter, call } => {
                let instance = self.instance_of(map)?;
                if instance.voter != voter {
                    return Err(Status::unavailable("this node is another voter"));
                }
                instance.answer(call).await
            }
        }
    }
}

#[tonic::async_trait]
impl MapService for Context {
    async fn answer(
        &self,
        caller: &NodeId,
        request: proto::Request,
    ) -> Result<proto::Reply, Status> {
        let request = Request::from_proto(request);
        let request = request.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let author = match &request {
            Request::Bootstrap(Question::Hello(report)) => Some(&report.voter),
            Request::RenewLease(_, lease_request) => Some(&lease_request.voter),
            Request::Bootstrap(_) | Request::Submit(..) | Request::Raft { .. } => None,
        };
        if author.is_some_and(|author| author.node != *caller) {
            return Err(Status::permission_denied(
                "the caller speaks for another node",
            ));
        }
        self.serve(request).await.map(Reply::into_proto)
    }
}
