//! The calls by which nodes keep the partition map. What they mean is the subject of `consensus`.
//!
//! They have a connection of their own, so that they never wait behind messages. It takes the route that the link to the
//! same node has found.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Status};

use super::channel::Channel;
use super::connection::Connector;
use super::path::{Paths, in_time};
use super::subtasks::Subtasks;
use super::{Gate, endpoint, metadata, tunnel};
use crate::id::{Generation, NodeId};
use crate::ring::view::Member;
use crate::util::lock::locked;
use crate::wire::proto::map as proto;
use crate::wire::proto::map::consensus_client::ConsensusClient;

/// Far above a promise with two whole maps, and above a batch of the largest records.
pub(super) const MAP_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Connections that were not used for this time are closed.
const IDLE_MAX: Duration = Duration::from_secs(20);

/// Answers the calls of other nodes about the map.
#[tonic::async_trait]
pub(crate) trait MapService: Send + Sync {
    /// `caller` has passed the [`Gate`].
    async fn answer(
        &self,
        caller: &NodeId,
        request: proto::Request,
    ) -> Result<proto::Reply, Status>;
}

/// Calls other nodes about the map.
pub(crate) struct MapCalls {
    gate: Arc<Gate>,
    lines: Mutex<HashMap<NodeId, Line>>,
}

/// The connection to one node. The first call opens it, and the others wait for that.
struct Line {
    destination: Destination,
    connection: Arc<tokio::sync::OnceCell<Connection>>,
    used: Instant,
}

/// A connection is replaced when any of this changes.
#[derive(PartialEq, Eq)]
struct Destination {
    address: Arc<str>,
    process: Generation,
    is_relayed: bool,
}

struct Connection {
    client: ConsensusClient<Channel>,
    /// Ends the task that carries the bytes.
    _end: DropGuard,
}

impl MapCalls {
    pub fn new(gate: Arc<Gate>) -> Self {
        let lines = Mutex::default();
        Self { gate, lines }
    }

    /// Calls a member, also one that gossip takes for down. A call without an answer within `limit` costs the connection,
    /// which may stay silent long after a broken path works again.
    pub async fn call(
        &self,
        member: &Member,
        request: proto::Request,
        limit: Duration,
    ) -> Result<proto::Reply, Status> {
        let link = self.gate.router.topology().link(&member.id).cloned();
        let is_relayed = link.is_some_and(|link| link.is_relayed());
        let shared = self.line(member, is_relayed);
        let mut call = Request::new(request);
        metadata::set_caller(call.metadata_mut(), &self.gate.caller());
        let calling = async {
            let connection = shared
                .get_or_try_init(|| self.open(member, is_relayed))
                .await?;
            // Boxed, because the compiler cannot prove otherwise that this future is `Send`.
            connection.client.clone().ask(call).boxed().await
        };
        let answer = timeout(limit, calling).await;
        // Only a status that the peer has sent has no source.
        let is_broken = |status: &Status| std::error::Error::source(status).is_some();
        if (answer.as_ref()).map_or(true, |answer| answer.as_ref().is_err_and(is_broken)) {
            let mut lines = locked(&self.lines);
            lines.retain(|_, known| !Arc::ptr_eq(&known.connection, &shared));
        }
        let answer = answer.map_err(|_| Status::deadline_exceeded("no answer"))?;
        Ok(answer?.into_inner())
    }

    /// Closes the connections that are no longer used.
    pub fn close_idle(&self) {
        locked(&self.lines).retain(|_, line| line.used.elapsed() < IDLE_MAX);
    }

    fn line(&self, member: &Member, is_relayed: bool) -> Arc<tokio::sync::OnceCell<Connection>> {
        let destination = Destination {
            address: Arc::clone(&member.peer),
            process: member.generation,
            is_relayed,
        };
        let mut lines = locked(&self.lines);
        let known = lines.remove(&member.id);
        let known = known.filter(|line| line.destination == destination);
        let connection = known.map(|line| line.connection).unwrap_or_default();
        let line = Line {
            destination,
            connection: Arc::clone(&connection),
            used: Instant::now(),
        };
        lines.insert(member.id.clone(), line);
        connection
    }

    async fn open(&self, member: &Member, is_relayed: bool) -> Result<Connection, Status> {
        let (mut subtasks, spawner) = Subtasks::new();
        let mut connector = Connector::new(&self.gate, Some(member.id.clone()));
        if is_relayed {
            let (gate, topology) = (&self.gate, self.gate.router.topology().clone());
            let relays = (topology.link(&member.id)).map(|link| Paths { gate, link }.relays());
            let relay = relays.iter().flatten().find_map(|node| topology.link(node));
            let relay = relay.ok_or_else(|| Status::unavailable("no node can relay the call"))?;
            let opening = tunnel::open(gate, relay, &member.id, &spawner);
            connector = connector.through(subtasks.run(in_time(opening)).await?);
        }
        let endpoint = endpoint(&member.peer)?.executor(spawner);
        let client = ConsensusClient::new(Channel::new(&endpoint, connector))
            .max_decoding_message_size(MAP_BYTES_MAX)
            .max_encoding_message_size(MAP_BYTES_MAX);
        let end = CancellationToken::new();
        tokio::spawn(subtasks.run_until(end.clone().cancelled_owned()));
        Ok(Connection {
            client,
            _end: end.drop_guard(),
        })
    }
}
