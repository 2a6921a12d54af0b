//! The transport for the calls by which nodes keep the partition map. `consensus` gives them their meaning.
//!
//! They have a connection of their own, so that they never wait behind messages. It takes the route that the link to the
//! same node has found.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use ringpost_base::id::{Generation, NodeId};
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::view::Member;
use ringpost_protocol::wire::proto::map as proto;
use ringpost_protocol::wire::proto::map::consensus_client::ConsensusClient;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Status};

use super::channel::Channel;
use super::connection::Connector;
use super::path::{Paths, in_time};
use super::subtasks::Subtasks;
use super::{PeerGate, endpoint, metadata, tunnel};

/// Maximum size of a call or a reply. It is far above the largest ones: a promise
/// with two whole maps, and a batch of large records.
pub(super) const MAP_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Connections that were not used for this time are closed.
const IDLE_MAX: Duration = Duration::from_secs(20);

/// Answers the calls of other nodes about the map.
#[tonic::async_trait]
pub(crate) trait MapService: Send + Sync {
    /// `caller` has passed the [`PeerGate`].
    async fn answer(
        &self,
        caller: &NodeId,
        request: proto::Request,
    ) -> Result<proto::Reply, Status>;
}

/// Calls other nodes about the map.
pub(crate) struct MapCalls {
    gate: Arc<PeerGate>,
    slots: Mutex<HashMap<NodeId, ConnectionSlot>>,
}

/// The connection to one node. The first call opens it, and concurrent calls wait for that.
struct ConnectionSlot {
    destination: Destination,
    connection: Arc<tokio::sync::OnceCell<Connection>>,
    used: Instant,
}

/// Where a connection leads. It is replaced when any of these fields changes.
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
    pub fn new(gate: Arc<PeerGate>) -> Self {
        let slots = Mutex::default();
        Self { gate, slots }
    }

    /// Calls a member, even one that gossip has declared down. If there is no answer within `limit`,
    /// the connection is dropped, because it may stay silent long after a broken path works again.
    pub async fn call(
        &self,
        member: &Member,
        request: proto::Request,
        limit: Duration,
    ) -> Result<proto::Reply, Status> {
        let link = self.gate.router.topology().link(&member.id).cloned();
        let is_relayed = link.is_some_and(|link| link.is_relayed());
        let shared = self.slot(member, is_relayed);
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
        // A status with a source is an error of the transport. One that the peer has sent has none, and the connection is fine.
        let is_broken = |status: &Status| std::error::Error::source(status).is_some();
        if answer
            .as_ref()
            .map_or(true, |answer| answer.as_ref().is_err_and(is_broken))
        {
            let mut slots = locked(&self.slots);
            slots.retain(|_, known| !Arc::ptr_eq(&known.connection, &shared));
        }
        let answer = answer.map_err(|_| Status::deadline_exceeded("no answer"))?;
        Ok(answer?.into_inner())
    }

    /// Closes the connections that are no longer used.
    pub fn close_idle(&self) {
        locked(&self.slots).retain(|_, slot| slot.used.elapsed() < IDLE_MAX);
    }

    /// Returns the cell with the connection to a member. The cell is new and empty if the destination has changed.
    fn slot(&self, member: &Member, is_relayed: bool) -> Arc<tokio::sync::OnceCell<Connection>> {
        let destination = Destination {
            address: Arc::clone(&member.peer),
            process: member.generation,
            is_relayed,
        };
        let mut slots = locked(&self.slots);
        let known = slots.remove(&member.id);
        let known = known.filter(|slot| slot.destination == destination);
        let connection = known.map(|slot| slot.connection).unwrap_or_default();
        let slot = ConnectionSlot {
            destination,
            connection: Arc::clone(&connection),
            used: Instant::now(),
        };
        slots.insert(member.id.clone(), slot);
        connection
    }

    async fn open(&self, member: &Member, is_relayed: bool) -> Result<Connection, Status> {
        let (mut subtasks, spawner) = Subtasks::new();
        let mut connector = Connector::new(&self.gate, Some(member.id.clone()));
        if is_relayed {
            let (gate, topology) = (&self.gate, self.gate.router.topology().clone());
            let relays = topology
                .link(&member.id)
                .map(|link| Paths { gate, link }.relays());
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
