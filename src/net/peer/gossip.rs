//! Drives the membership state machine by feeding it packets and timeouts and executing its
//! outputs.
//!
//! The state machine performs no I/O. `GossipDriver` owns it and repeats these steps:
//!
//! 1. Execute its outputs: send packets, start exchanges and publish each new view.
//! 2. Wait for a command, such as a packet from a peer, or for the state machine's next deadline.
//! 3. Pass the command or the timeout to the state machine.
//!
//! Gossip has two kinds of traffic. *Packets* are the failure detector's one-way messages, and may
//! be lost. An *exchange* is a request in which two nodes compare and merge their member lists.
//!
//! Both use a dedicated connection to each peer, separate from the link. If an exchange times out,
//! its connection is dropped, because a TCP connection can stay silent for seconds after a network
//! partition has healed. The next packet opens a new connection.
//!
//! # Terms
//!
//! - A *view* is a snapshot of the member list as this node knows it.
//! - A *seed* is a configured `host:port` through which a node finds the cluster. It may resolve to
//!   several addresses.
//! - A *generation* distinguishes successive processes that run with the same node ID.
//! - The *gate* (`PeerGate`) verifies the identity of the nodes that we talk to.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use ringpost_base::config::NodeConfig;
use ringpost_base::error::RunError;
use ringpost_base::util::lock::locked;
use ringpost_cluster::membership::{
    Exchange, Identity, Input, Membership, Output, Target, clock_skew_error,
};
use ringpost_cluster::ring::view::{Member, MemberState, PeerId, View};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::channel::Channel;
use super::connection::Connector;
use super::failure::CLOCKS_DIFFER;
use super::seeds::{Found, Seeds};
use super::{MESSAGE_BYTES_MAX, Mode, PeerGate, endpoint};
use crate::runtime::clock::{Clock as _, SystemClock};
use crate::runtime::log_throttle::LogThrottle;
use crate::wire::GossipCodec;
use crate::wire::proto::peer_client::PeerClient;
use crate::wire::proto::{GossipPacket, MemberList};

/// How long a node waits for its final packets to be sent before it exits.
pub const FINAL_PACKETS_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of packets queued for one peer. Further packets are dropped, which the failure
/// detector treats as packet loss.
const PACKETS_MAX: usize = 64;
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often an unhealthy node, which has stopped gossiping, checks whether it has recovered.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Connections that have been idle for this long are closed.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The smallest slowdown that is logged.
const SLOWDOWN_LOGGED: f64 = 3.0;

/// The node that gossip works for. No method may block.
pub trait GossipHost: Send + Sync {
    /// Returns `false` while the node should be silent, so that its peers declare it down.
    fn is_healthy(&self) -> bool;

    /// Returns `true` until the node has finished starting. See [`Membership::set_starting`].
    fn is_starting(&self) -> bool;

    /// Returns `true` if the node knows of no other live member.
    fn is_alone(&self) -> bool;

    /// Reports that every seed leads to this node, so that it has no others to wait for.
    fn on_only_seed(&self);
}

/// A message to the [`GossipDriver`].
pub enum Command {
    /// An input to pass straight to the state machine.
    Input(Input),
    /// An `Exchange` request from a peer. The response is sent on `reply`.
    Exchange {
        request: Box<MemberList>,
        reply: oneshot::Sender<Result<MemberList, Status>>,
    },
}

/// Creates the membership state of a node that has not contacted any peers yet.
pub fn membership(config: &NodeConfig, mode: Mode, me: Member) -> Membership<GossipCodec> {
    let (identity, seeds) = (Identity::new(me), config.seeds.clone());
    let (cluster, random) = (&config.cluster, rand::random());
    Membership::new(identity, cluster, seeds, config.gossip, GossipCodec, random)
        .with_partitions(mode.partitions)
        .with_networks(config.peer_networks())
}

/// The task that owns the membership state machine.
pub struct GossipDriver {
    membership: Membership<GossipCodec>,
    pool: Arc<GossipPool>,
    /// The driver's command queue, with a capacity of 1,024. When it is full, packets are dropped
    /// and other commands wait.
    pub commands: mpsc::Sender<Command>,
    queue: mpsc::Receiver<Command>,
    /// Publishes the latest membership view.
    pub views: watch::Sender<Arc<View>>,
    /// Publishes a fatal error that requires the node to exit.
    pub ended: watch::Sender<Option<RunError>>,
    /// Throttles the warning about another process with this node's ID.
    duplicate_id_log: LogThrottle,
    /// Whether the log currently says that the cluster is slow.
    is_slow: bool,
}

impl GossipDriver {
    /// Creates a driver, which does nothing until [`Self::run`] is called. `seeds` are the
    /// configured `host:port` addresses.
    pub fn new(
        membership: Membership<GossipCodec>,
        seeds: Vec<String>,
        gate: Arc<PeerGate>,
        host: Arc<dyn GossipHost>,
    ) -> Self {
        let (commands, queue) = mpsc::channel(1024);
        let (views, pool_views) = watch::channel(membership.view());
        Self {
            views,
            membership,
            pool: Arc::new(GossipPool {
                gate,
                host,
                views: pool_views,
                seeds_in_flight: Mutex::default(),
                seeds,
                peers: Mutex::default(),
            }),
            commands,
            queue,
            ended: watch::Sender::default(),
            duplicate_id_log: LogThrottle::default(),
            is_slow: false,
        }
    }

    pub fn seeds(&self) -> Arc<Seeds> {
        Arc::clone(&self.pool.gate.seeds)
    }

    /// Processes commands and timers forever.
    pub async fn run(mut self) {
        let started = Instant::now();
        loop {
            self.execute_outputs();
            if !self.pool.host.is_healthy() {
                self.stay_silent(started).await;
                continue;
            }
            let deadline = self.membership.next_deadline();
            let timer = started + deadline.unwrap_or_default();
            tokio::select! {
                // Handle packets before timers. A timer may declare a suspected peer down, and a
                // queued packet may be that peer's proof that it is alive.
                biased;
                Some(command) = self.queue.recv() => self.handle(started.elapsed(), command),
                () = tokio::time::sleep_until(timer.into()), if deadline.is_some() => {
                    self.membership.on_timeout(started.elapsed());
                }
            }
        }
    }

    /// Waits briefly without probing or responding, so that peers declare this unhealthy node down.
    ///
    /// All commands except drain and leave are discarded. Once the node recovers, membership
    /// resumes as it would after a process pause.
    async fn stay_silent(&mut self, started: Instant) {
        let command = timeout(HEALTH_CHECK_INTERVAL, self.queue.recv()).await;
        if let Ok(Some(command @ Command::Input(Input::Drain { .. } | Input::Leave))) = command {
            self.handle(started.elapsed(), command);
        }
    }

    fn handle(&mut self, now: Duration, command: Command) {
        self.membership.set_wall_clock(SystemClock.unix_ms());
        match command {
            Command::Input(input) => {
                if let Input::ExchangeResponse(response) = &input {
                    self.log_duplicate_id(response.from.id());
                }
                self.membership.handle(now, input);
            }
            Command::Exchange { request, reply } => {
                let response = self.handle_exchange(now, *request);
                // The peer may have timed out in the meantime.
                let _ = reply.send(response);
            }
        }
    }

    /// Handles a peer's exchange request. Returns this node's member list, or the reason the peer
    /// cannot join.
    fn handle_exchange(
        &mut self,
        now: Duration,
        request: MemberList,
    ) -> Result<MemberList, Status> {
        let caller_ms = request.unix_ms;
        let request = decode(&self.pool.gate, request)?;
        let caller = request.from.id();
        self.log_duplicate_id(caller);
        let view = self.membership.view();
        let is_member = view.member(&caller.id).is_some_and(|member| {
            member.state != MemberState::Down && member.generation == caller.generation
        });
        let me = &view.me;
        let own_ms = SystemClock.unix_ms();
        // Compare clocks only when a node joins. An existing member must not be rejected because
        // its clock was adjusted.
        if caller_ms > 0
            && !is_member
            && let Some(reason) = clock_skew_error(&caller.id, caller_ms, me, own_ms)
        {
            self.pool.gate.reject(&caller.peer, &reason);
            return Err(Status::new(CLOCKS_DIFFER, reason));
        }
        Ok(MemberList {
            caller: Some(self.pool.gate.caller()),
            ..self.membership.handle_exchange(now, request).into()
        })
    }

    /// Logs a warning if `other` is an older process with this node's ID. That process exits as
    /// soon as it discovers this one.
    fn log_duplicate_id(&mut self, other: &Identity) {
        let own = self.membership.identity();
        let is_older = other.id == own.id && other.peer != own.peer && own.supersedes(other);
        if is_older && self.duplicate_id_log.allow().is_some() {
            tracing::warn!(node = %own.id, peer = &*other.peer,
                "another process has the same --id: it started earlier and will exit");
        }
    }

    /// Shares the slowdown with the rest of the node, and logs when it becomes large and when it
    /// ends.
    fn publish_slowdown(&mut self) {
        self.membership.set_starting(self.pool.host.is_starting());
        let factor = self.membership.slowdown();
        self.pool.gate.slowdown().set(factor);
        let node = &self.pool.gate.me;
        if !self.is_slow && factor >= SLOWDOWN_LOGGED {
            self.is_slow = true;
            tracing::info!(%node, "most nodes respond slowly: stretching timeouts and background work");
        } else if self.is_slow && factor <= 1.0 {
            self.is_slow = false;
            tracing::info!(%node, "the nodes respond promptly again");
        }
    }

    /// Executes all pending outputs of the state machine.
    fn execute_outputs(&mut self) {
        self.publish_slowdown();
        let gate = &self.pool.gate;
        if let Some(rejected) = self.membership.take_rejected() {
            gate.count_invalid_records(rejected.count, rejected.node, rejected.reason);
        }
        while let Some(output) = self.membership.poll_output() {
            match output {
                Output::Send(to, packet) => self.pool.send(&to, packet),
                Output::Exchange(target, exchange) => self.exchange(target, exchange),
                Output::ViewChanged(view) => {
                    let before = self.views.send_replace(Arc::clone(&view));
                    log_changes(&before, &view);
                }
                Output::Replaced { by, peer } => {
                    let id = gate.me.clone();
                    let peer = peer.to_string();
                    let replaced = RunError::Replaced { id, by, peer };
                    let ended = self.ended.clone();
                    tokio::spawn(async move {
                        // Delay the exit so that the other process still receives our response and
                        // knows that this node existed.
                        tokio::time::sleep(FINAL_PACKETS_DELAY).await;
                        ended.send_replace(Some(replaced));
                    });
                }
            }
        }
    }

    /// Spawns a task that exchanges member lists with a peer, or with every address of a seed.
    fn exchange(&self, target: Target, exchange: Exchange) {
        // Every starting node calls the seeds, so requests must not pile up at a slow one.
        if let Target::Seed(index) = target
            && !locked(&self.pool.seeds_in_flight).insert(index)
        {
            return;
        }
        let mut request = MemberList::from(exchange);
        request.unix_ms = SystemClock.unix_ms();
        request.caller = Some(self.pool.gate.caller());
        let pool = Arc::clone(&self.pool);
        let commands = self.commands.clone();
        tokio::spawn(async move {
            // Returns the process that responded.
            let exchange_with = async |address: &str, is_seed: bool| {
                let response = pool.exchange(address, request.clone(), is_seed).await?;
                let response = decode(&pool.gate, response)?;
                let from = response.from.id().clone();
                let command = Command::Input(Input::ExchangeResponse(response));
                // Fails only if the node has stopped.
                let _ = commands.send(command).await;
                Ok::<_, Status>(from)
            };
            match target {
                Target::Peer(address) => {
                    if let Err(error) = exchange_with(&address, false).await {
                        let error = super::format_status(&error);
                        tracing::debug!(%address, error, "cannot exchange member lists with a peer");
                    }
                }
                Target::Seed(index) => {
                    let seeds = &pool.gate.seeds;
                    let mut addresses = seeds.resolve(&pool.seeds[index]).await;
                    addresses.retain(|address| !pool.has_member_at(*address));
                    // An unresponsive address must not delay the rest.
                    let calls = stream::iter(addresses).for_each_concurrent(32, async |address| {
                        let result = exchange_with(&address.to_string(), true).await;
                        pool.record_seed(address, result);
                    });
                    calls.await;
                    if seeds.are_all_this_node() {
                        pool.host.on_only_seed();
                    }
                    seeds.warn(pool.host.is_alone());
                    locked(&pool.seeds_in_flight).remove(&index);
                }
            }
        });
    }
}

/// Decodes a peer's member list, skipping and counting any invalid members.
fn decode(gate: &PeerGate, list: MemberList) -> Result<Exchange, Status> {
    let count = list.members.len();
    let exchange = Exchange::try_from(list);
    let exchange = exchange.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let skipped = count - exchange.members.len();
    if skipped > 0 {
        gate.count_invalid_records(skipped as u64, "?", "a value is out of bounds");
    }
    Ok(exchange)
}

/// Logs each peer that has joined, restarted, left or gone down between two views.
fn log_changes(before: &View, now: &View) {
    use tracing::{info, warn};
    for member in now.members.iter().filter(|member| member.id != now.me) {
        let previous = before.member(&member.id);
        let previous = previous.filter(|previous| previous.state != MemberState::Down);
        let is_new = previous.is_none_or(|previous| previous.generation != member.generation);
        let node = &now.me;
        let id = &member.id;
        let peer = &*member.peer;
        match (previous, member.state == MemberState::Down) {
            (Some(_), true) if member.restarts => {
                info!(%node, peer, "{id} has stopped and is expected to return");
            }
            (Some(_), true) if member.draining => info!(%node, peer, "{id} has left the cluster"),
            (Some(_), true) => warn!(%node, peer, "{id} is down"),
            (Some(_), false) if is_new => info!(%node, peer, "{id} has restarted"),
            (None, false) => info!(%node, peer, "{id} has joined the cluster"),
            _ => {}
        }
    }
}

/// The pool of gossip connections, one per peer address.
struct GossipPool {
    gate: Arc<PeerGate>,
    host: Arc<dyn GossipHost>,
    /// The configured seeds, as `host:port`.
    seeds: Vec<String>,
    /// The indexes of the seeds that are being contacted.
    seeds_in_flight: Mutex<HashSet<usize>>,
    views: watch::Receiver<Arc<View>>,
    /// Keyed by `host:port`.
    peers: Mutex<HashMap<String, Peer>>,
}

#[derive(Clone)]
struct Peer {
    /// Connects on first use and reconnects after an error.
    client: PeerClient<Channel>,
    connector: Connector,
    /// The outgoing packet queue. It is closed whenever no `Gossip` stream is open to drain it.
    packets: mpsc::Sender<GossipPacket>,
    last_used: Instant,
}

impl GossipPool {
    /// Returns whether a live member is at a seed's address, which then need not be called as a seed.
    ///
    /// Otherwise every node would call every seed forever. That is every other node if the seed is
    /// a DNS name for the whole cluster.
    fn has_member_at(&self, address: SocketAddr) -> bool {
        let view = Arc::clone(&self.views.borrow());
        self.gate.seeds.node_at(address).is_some_and(|seed| {
            view.member(&seed.node).is_some_and(|member| {
                member.generation == seed.generation && member.state == MemberState::Alive
            })
        })
    }

    fn record_seed(&self, address: SocketAddr, result: Result<Identity, Status>) {
        let seeds = &self.gate.seeds;
        let found = |from: Identity| Found {
            peer: PeerId::from(&*from),
            is_alias: seeds.is_alias(address, &from.peer),
        };
        let reply = result.map(found).map_err(|it| self.gate.failure(&it));
        if reply.as_ref().is_ok_and(|found| found.is_alias) {
            locked(&self.peers).remove(&address.to_string());
        }
        seeds.record(address, &reply);
    }

    /// Sends a packet on a best-effort basis.
    pub fn send(&self, address: &str, packet: Bytes) {
        let caller = Some(self.gate.caller());
        let packet = GossipPacket { caller, packet };
        let sent = self.with_peer(address, |peer| {
            if peer.packets.is_closed() {
                peer.packets = open_packet_stream(peer.client.clone());
            }
            peer.packets.try_send(packet).is_ok()
        });
        if !matches!(sent, Ok(true)) {
            self.gate.metrics().gossip_dropped.inc();
        }
    }

    /// Sends this node's member list to a peer, and returns the peer's list.
    pub async fn exchange(
        &self,
        address: &str,
        request: MemberList,
        is_seed: bool,
    ) -> Result<MemberList, Status> {
        let mut peer = self.with_peer(address, |peer| peer.clone())?;
        let limit = self.gate.slowdown().stretch(EXCHANGE_TIMEOUT);
        let Ok(response) = timeout(limit, peer.client.exchange(request)).await else {
            locked(&self.peers).remove(address);
            return Err(Status::deadline_exceeded("the request timed out"));
        };
        let response = response.map_err(|mut rejection| {
            // A rejection also names its sender. We trust that only if it matches the certificate.
            if let Some(sender) = super::metadata::caller(rejection.metadata())
                && peer.connector.is_certified_as(&sender.node)
            {
                // Record the cluster ID conflict on this side as well, or the cluster that a seed
                // is offering to join.
                let _ = self.gate.check_identity(&address, &sender, is_seed);
            } else {
                rejection.metadata_mut().clear();
            }
            rejection
        });
        // We dialed an address, not a particular node, so only now can we check that the sender
        // matches the certificate and belongs to our cluster.
        let response = response?.into_inner();
        if response
            .sender()
            .is_ok_and(|sender| peer.connector.is_certified_as(sender.as_str()))
        {
            let sender = response
                .caller
                .as_ref()
                .ok_or_else(|| Status::invalid_argument("no sender"))?;
            self.gate.check_identity(&address, sender, is_seed)?;
            return Ok(response);
        }
        let reason = "its certificate does not match its node ID";
        self.gate.reject(address, reason);
        Err(Status::permission_denied(reason))
    }

    /// Calls `f` with the pool entry for `address`. Creating a missing entry also closes idle
    /// connections.
    fn with_peer<R>(&self, address: &str, f: impl FnOnce(&mut Peer) -> R) -> Result<R, Status> {
        let mut peers = locked(&self.peers);
        let now = Instant::now();
        if let Some(peer) = peers.get_mut(address) {
            peer.last_used = now;
            return Ok(f(peer));
        }
        peers.retain(|_, peer| now < peer.last_used + IDLE_MAX);
        let connector = Connector::new(&self.gate, None);
        let channel = Channel::new(&endpoint(address)?, connector.clone());
        let new = Peer {
            client: PeerClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
            connector,
            // Start with a closed queue, so that the first packet opens the stream.
            packets: mpsc::channel(1).0,
            last_used: now,
        };
        Ok(f(peers.entry(address.to_owned()).or_insert(new)))
    }
}

/// Opens a `Gossip` stream that sends packets until the connection closes, and returns its queue.
fn open_packet_stream(mut client: PeerClient<Channel>) -> mpsc::Sender<GossipPacket> {
    let (packets, queue) = mpsc::channel(PACKETS_MAX);
    tokio::spawn(async move {
        if let Err(status) = client.gossip(ReceiverStream::new(queue)).await {
            tracing::trace!(error = %super::format_status(&status), "gossip packets were lost");
        }
    });
    packets
}
