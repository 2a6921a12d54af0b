//! Transport for the RPCs that replicate the partition map. The `consensus` module implements them.
//!
//! These RPCs use a dedicated connection to each peer, so they never queue behind messages. The
//! connection is relayed whenever the link to that peer is.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use ringpost_base::id::{Generation, NodeId};
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::view::Member;
use ringpost_net::peer::channel::Channel;
use ringpost_net::peer::connection::Connector;
use ringpost_net::peer::subtasks::Subtasks;
use ringpost_net::peer::{endpoint, metadata};
use ringpost_protocol::wire::proto::RawBytes;
use ringpost_protocol::wire::proto::consensus_client::ConsensusClient;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Status};

use super::Peers;
use super::path::{Paths, with_open_timeout};
use super::tunnel;

/// Maximum size of a request or reply. This is far above the largest expected ones: a bootstrap
/// promise that contains two complete maps, or a batch of large records.
pub(super) const MAP_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Connections that have been idle for this long are closed.
const IDLE_MAX: Duration = Duration::from_secs(20);

/// Handles partition map RPCs from other nodes.
#[tonic::async_trait]
pub trait MapService: Send + Sync {
    /// Handles one request. `caller` has already passed the [`PeerGate`](ringpost_net::peer::PeerGate).
    async fn handle(&self, caller: &NodeId, request: RawBytes) -> Result<RawBytes, Status>;
}

/// The client for partition map RPCs.
pub struct MapCalls {
    peers: Arc<Peers>,
    slots: Mutex<HashMap<NodeId, ConnectionSlot>>,
}

/// The connection to one node. The first request opens it, and concurrent requests wait for it to
/// open.
struct ConnectionSlot {
    destination: Destination,
    connection: Arc<tokio::sync::OnceCell<Connection>>,
    last_used: Instant,
}

/// The target of a connection. If any field changes, the connection is replaced.
#[derive(PartialEq, Eq)]
struct Destination {
    address: Arc<str>,
    process: Generation,
    is_relayed: bool,
}

struct Connection {
    client: ConsensusClient<Channel>,
    /// Stops the connection's I/O task when dropped.
    _stop_on_drop: DropGuard,
}

impl MapCalls {
    pub fn new(peers: Arc<Peers>) -> Self {
        let slots = Mutex::default();
        Self { peers, slots }
    }

    /// Sends a request to `member`, even if gossip has declared it down.
    ///
    /// If no reply arrives within `limit`, the connection is dropped, because it could stay silent
    /// long after a broken path has recovered.
    pub async fn call(
        &self,
        member: &Member,
        request: RawBytes,
        limit: Duration,
    ) -> Result<RawBytes, Status> {
        let link = self.peers.router.topology().link(&member.id).cloned();
        let is_relayed = link.is_some_and(|link| link.is_relayed());
        let shared = self.slot(member, is_relayed);
        let mut call = Request::new(request);
        metadata::set_caller(call.metadata_mut(), &self.peers.gate.caller());
        let calling = async {
            let connection = shared
                .get_or_try_init(|| self.open(member, is_relayed))
                .await?;
            // Boxed because the compiler cannot otherwise prove that the future is `Send`.
            connection.client.clone().ask(call).boxed().await
        };
        let result = timeout(self.peers.gate.slowdown().stretch(limit), calling).await;
        // A status with a source is a transport error. A status sent by the peer has none, and
        // leaves the connection usable.
        let is_broken = |status: &Status| std::error::Error::source(status).is_some();
        let must_reconnect = match &result {
            Ok(reply) => reply.as_ref().is_err_and(is_broken),
            Err(_) => true,
        };
        if must_reconnect {
            let mut slots = locked(&self.slots);
            slots.retain(|_, existing| !Arc::ptr_eq(&existing.connection, &shared));
        }
        let reply = result.map_err(|_| Status::deadline_exceeded("the request timed out"))?;
        Ok(reply?.into_inner())
    }

    /// Closes connections that have been idle for [`IDLE_MAX`].
    pub fn close_idle(&self) {
        locked(&self.slots).retain(|_, slot| slot.last_used.elapsed() < IDLE_MAX);
    }

    /// Returns the cell that holds the connection to `member`, replacing it with an empty one if
    /// the destination has changed.
    fn slot(&self, member: &Member, is_relayed: bool) -> Arc<tokio::sync::OnceCell<Connection>> {
        let destination = Destination {
            address: Arc::clone(&member.peer),
            process: member.generation,
            is_relayed,
        };
        let mut slots = locked(&self.slots);
        let existing = slots.remove(&member.id);
        let existing = existing.filter(|slot| slot.destination == destination);
        let connection = existing.map_or_default(|slot| slot.connection);
        let slot = ConnectionSlot {
            destination,
            connection: Arc::clone(&connection),
            last_used: Instant::now(),
        };
        slots.insert(member.id.clone(), slot);
        connection
    }

    async fn open(&self, member: &Member, is_relayed: bool) -> Result<Connection, Status> {
        let (mut subtasks, spawner) = Subtasks::new();
        let mut connector = Connector::new(&self.peers.gate, Some(member.id.clone()));
        if is_relayed {
            let peers = &self.peers;
            let topology = self.peers.router.topology().clone();
            let relays = topology
                .link(&member.id)
                .map(|link| Paths { peers, link }.relays());
            let relay = relays.iter().flatten().find_map(|node| topology.link(node));
            let relay = relay.ok_or_else(|| Status::unavailable("no node can relay the call"))?;
            let opening = tunnel::open(peers, relay, &member.id, &spawner);
            connector = connector.through(subtasks.run(with_open_timeout(peers, opening)).await?);
        }
        let endpoint = endpoint(&member.peer)?.executor(spawner);
        let client = ConsensusClient::new(Channel::new(&endpoint, connector))
            .max_decoding_message_size(MAP_BYTES_MAX)
            .max_encoding_message_size(MAP_BYTES_MAX);
        let end = CancellationToken::new();
        tokio::spawn(subtasks.run_until(end.clone().cancelled_owned()));
        Ok(Connection {
            client,
            _stop_on_drop: end.drop_guard(),
        })
    }
}
