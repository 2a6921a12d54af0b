//! Drives the membership state machine: passes packets, exchanges and time to it, and carries out its outputs.
//!
//! Gossip has a connection to each peer, separate from the links. If an exchange gets no answer, its connection is dropped,
//! because after a network partition an old TCP connection can stay silent for seconds. The next packet opens a new one.

use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::stream::{self, StreamExt as _};
use ringpost_base::error::RunError;
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_cluster::membership::seeds::Failure;
use ringpost_cluster::membership::{
    Exchange, Identity, Input, Membership, Output, Target, clocks_differ,
};
use ringpost_cluster::ring::uneven::UnevenZones;
use ringpost_cluster::ring::view::{MemberState, View};
use ringpost_protocol::wire::GossipCodec;
use ringpost_protocol::wire::proto::peer_client::PeerClient;
use ringpost_protocol::wire::proto::{GossipPacket, MemberList};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::channel::Channel;
use super::connection::Connector;
use super::seed_addresses::{SeedAddress, SeedAddresses};
use super::{MESSAGE_BYTES_MAX, PeerGate, endpoint};
use crate::runtime::clock::{Clock as _, SystemClock};
use crate::runtime::log_throttle::LogThrottle;
use crate::service::Readiness;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time that a node gets to send its last packets before it ends.
pub(crate) const FINAL_PACKETS_TIME: Duration = Duration::from_millis(100);
/// The status of an exchange that is refused because the nodes' clocks differ.
pub(super) const CLOCKS_DIFFER: Code = Code::OutOfRange;
/// Most packets that wait to be sent to one peer. More are dropped, and the failure detector treats them as lost.
const PACKETS_MAX: usize = 64;
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// While the node is unhealthy and keeps silent, it checks at this interval whether it has recovered.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Connections that were not used for this time are closed.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Uneven zones are logged only after this time, because they are uneven for a moment while a cluster starts.
const UNEVEN_LOG_DELAY: Duration = Duration::from_secs(3);

/// A message to the [`GossipDriver`].
pub(crate) enum Command {
    /// An input that is passed to the membership unchanged.
    Input(Input),
    /// A peer's call of `Exchange`, which waits for `reply`.
    Exchange {
        asked: Box<MemberList>,
        reply: oneshot::Sender<Result<MemberList, Status>>,
    },
}

/// The task that owns the membership.
pub(crate) struct GossipDriver {
    membership: Membership<GossipCodec>,
    pool: Arc<GossipPool>,
    /// The queue of this driver, for 1,024 commands. When it is full, packets are dropped and other commands wait.
    pub commands: mpsc::Sender<Command>,
    queue: mpsc::Receiver<Command>,
    /// Publishes the newest view.
    pub views: watch::Sender<Arc<View>>,
    /// Publishes the reason when the node must end.
    pub ended: watch::Sender<Option<RunError>>,
    /// Limits how often the log names other processes with this node's id.
    duplicate_id_log: LogThrottle,
    zone_log: ZoneLog,
}

impl GossipDriver {
    /// `seeds` are the configured ones, as `host:port`. Nothing happens before [`Self::run`].
    pub fn new(
        membership: Membership<GossipCodec>,
        seeds: Vec<String>,
        gate: Arc<PeerGate>,
        readiness: Arc<Readiness>,
    ) -> Self {
        // Packets are dropped at this limit.
        let (commands, queue) = mpsc::channel(1024);
        Self {
            views: watch::Sender::new(membership.view()),
            membership,
            pool: Arc::new(GossipPool {
                gate,
                readiness,
                seed_addresses: watch::Sender::new(SeedAddresses::new(&seeds)),
                seeds,
                peers: Mutex::default(),
            }),
            commands,
            queue,
            ended: watch::Sender::default(),
            duplicate_id_log: LogThrottle::default(),
            zone_log: ZoneLog::default(),
        }
    }

    /// Returns a receiver that has the addresses of the seeds, and the nodes there.
    pub fn seed_addresses(&self) -> watch::Receiver<SeedAddresses> {
        self.pool.seed_addresses.subscribe()
    }

    /// Handles commands and timers. Never returns.
    pub async fn run(mut self) {
        let started = Instant::now();
        loop {
            self.carry_out();
            self.zone_log.write_if_due(self.pool.gate.router.me());
            if self.pool.readiness.liveness().why_not_healthy().is_some() {
                self.keep_silent(started).await;
                continue;
            }
            let deadline = self.membership.next_deadline();
            let timer = started + deadline.unwrap_or_default();
            tokio::select! {
                // Packets come before timers, so that a refutation is seen before the suspicion times out.
                biased;
                Some(command) = self.queue.recv() => self.take(started.elapsed(), command),
                () = tokio::time::sleep_until(timer.into()), if deadline.is_some() => self.membership.on_timeout(started.elapsed()),
            }
        }
    }

    /// Waits for a moment without probing or answering, so that the other nodes declare this unhealthy node down. When it has
    /// recovered, the membership goes on as after a pause of the process. Only the commands to drain and to leave are handled.
    async fn keep_silent(&mut self, started: Instant) {
        let command = timeout(HEALTH_CHECK_INTERVAL, self.queue.recv()).await;
        if let Ok(Some(command @ Command::Input(Input::Drain { .. } | Input::Leave))) = command {
            self.take(started.elapsed(), command);
        }
    }

    fn take(&mut self, now: Duration, command: Command) {
        self.membership.set_wall_clock(SystemClock.unix_ms());
        match command {
            Command::Input(input) => {
                if let Input::ExchangeAnswered(answer) = &input {
                    self.log_duplicate_id(answer.from.id());
                }
                self.membership.handle(now, input);
            }
            Command::Exchange { asked, reply } => {
                let answer = self.answer(now, *asked);
                // The caller may have given up by now.
                let _ = reply.send(answer);
            }
        }
    }

    /// Returns this node's side of an exchange, or the reason why the caller cannot be a member.
    fn answer(&mut self, now: Duration, asked: MemberList) -> Result<MemberList, Status> {
        let caller_ms = asked.unix_ms;
        let asked = decode(&self.pool.gate, asked)?;
        let caller = asked.from.id();
        self.log_duplicate_id(caller);
        let view = self.membership.view();
        let known = view.member(&caller.id).is_some_and(|member| {
            member.state != MemberState::Down && member.generation == caller.generation
        });
        let (me, own_ms) = (&view.me, SystemClock.unix_ms());
        // Clocks are compared only when a node joins: a running member is not refused because its clock was changed.
        if caller_ms > 0
            && !known
            && let Some(reason) = clocks_differ(&caller.id, caller_ms, me, own_ms)
        {
            self.pool.gate.reject(&caller.peer, &reason);
            return Err(Status::new(CLOCKS_DIFFER, reason));
        }
        Ok(MemberList {
            caller: Some(self.pool.gate.caller()),
            ..self.membership.exchange_asked(now, asked).into()
        })
    }

    /// Logs if `other` is an older process with this node's id. That process ends as soon as it learns of this one.
    fn log_duplicate_id(&mut self, other: &Identity) {
        let own = self.membership.identity();
        let is_older = other.id == own.id && other.peer != own.peer && own.supersedes(other);
        if is_older && self.duplicate_id_log.allow().is_some() {
            tracing::warn!(node = %own.id, peer = &*other.peer,
                "another process has the same --id: it was started earlier, and ends");
        }
    }

    /// Carries out all outputs of the membership.
    fn carry_out(&mut self) {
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
                    log_unstable(&before, &view);
                    self.zone_log.note(view.uneven_zones());
                }
                Output::Replaced { by, peer } => {
                    let (id, peer) = (gate.router.me().clone(), peer.to_string());
                    let replaced = RunError::Replaced { id, by, peer };
                    let ended = self.ended.clone();
                    tokio::spawn(async move {
                        // Wait, so that the other process still gets our answer and learns that this node existed.
                        tokio::time::sleep(FINAL_PACKETS_TIME).await;
                        ended.send_replace(Some(replaced));
                    });
                }
            }
        }
    }

    /// Starts a task that exchanges member lists with a peer, or with each address of a seed.
    fn exchange(&self, target: Target, exchange: Exchange) {
        let mut request = MemberList::from(exchange);
        request.unix_ms = SystemClock.unix_ms();
        request.caller = Some(self.pool.gate.caller());
        let is_seed = matches!(target, Target::Seed(_));
        let (pool, commands) = (Arc::clone(&self.pool), self.commands.clone());
        tokio::spawn(async move {
            // Returns the node that has answered.
            let ask = async |address: String| {
                let answer = pool.exchange(&address, request.clone(), is_seed).await?;
                let answer = decode(&pool.gate, answer)?;
                let node = answer.from.id().id.clone();
                let answered = Command::Input(Input::ExchangeAnswered(answer));
                // Fails only if the node has ended.
                let _ = commands.send(answered).await;
                Ok(node)
            };
            match target {
                Target::Peer(address) => {
                    if let Err(error) = ask(address.to_string()).await {
                        let error = super::short(&error);
                        tracing::debug!(%address, error, "cannot exchange members with a peer");
                    }
                }
                Target::Seed(index) => {
                    let seed = &pool.seeds[index];
                    let (is_one_host, answers) = match resolve(seed).await {
                        Err(error) => (false, vec![Err(Status::unavailable(error.to_string()))]),
                        Ok(addresses) => {
                            let is_one_host = is_one_host(&addresses);
                            // Asked concurrently, so that an address that does not answer delays no others.
                            let ask = |address: SocketAddr| {
                                ask(address.to_string()).map(move |answer| (address, answer))
                            };
                            let answers = stream::iter(addresses).map(ask).buffer_unordered(32);
                            let (addresses, answers): (Vec<_>, Vec<_>) = answers.unzip().await;
                            pool.note_addresses(seed, &addresses, &answers);
                            (is_one_host, answers)
                        }
                    };
                    pool.seed_asked(seed, is_one_host, &answers);
                }
            }
        });
    }
}

/// Decodes the member list of a peer. Skips and counts members with invalid values.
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

fn log_changes(before: &View, now: &View) {
    use tracing::{info, warn};
    for member in now.members.iter().filter(|member| member.id != now.me) {
        let was = before.member(&member.id);
        let was = was.filter(|was| was.state != MemberState::Down);
        let is_new = was.is_none_or(|was| was.generation != member.generation);
        let (node, id, peer) = (&now.me, &member.id, &*member.peer);
        match (was, member.state == MemberState::Down) {
            (Some(_), true) if member.restarts => {
                info!(%node, peer, "{id} has stopped, and is expected back");
            }
            (Some(_), true) if member.draining => info!(%node, peer, "{id} has left the cluster"),
            (Some(_), true) => warn!(%node, peer, "{id} is down"),
            (Some(_), false) if is_new => info!(%node, peer, "{id} was started again"),
            (None, false) => info!(%node, peer, "{id} is a member"),
            _ => {}
        }
    }
}

/// Logs which members, this node included, have become unsteady or steady again, and whether they give up their partitions.
fn log_unstable(before: &View, now: &View) {
    for member in now.members.iter().filter(|member| member.takes_copies()) {
        let (node, id) = (&now.me, &member.id);
        let state = |view: &View| {
            let member = view.member(id)?;
            Some((member.unstable?.name(), view.stands_aside(member)))
        };
        let was = before.member(id);
        let is_same_process = was.is_some_and(|was| was.generation == member.generation);
        if state(now) == state(before) {
            continue;
        }
        match state(now) {
            Some((reason, true)) => {
                tracing::warn!(%node, "{id} is {reason}: others take its partitions until it has been steady");
            }
            Some((reason, false)) => {
                tracing::warn!(%node, "{id} is {reason}, and keeps its partitions: too few other nodes are steady");
            }
            None if is_same_process => tracing::info!(%node, "{id} is steady again"),
            None => {}
        }
    }
}

/// Logs when the zones have become uneven, and when they are even again.
#[derive(Default)]
struct ZoneLog {
    present: Option<UnevenZones>,
    logged: Option<UnevenZones>,
    /// The time at which `present` is logged.
    due: Option<Instant>,
}

impl ZoneLog {
    fn note(&mut self, uneven: Option<UnevenZones>) {
        if uneven != self.present {
            self.due = (uneven != self.logged).then(|| Instant::now() + UNEVEN_LOG_DELAY);
            self.present = uneven;
        }
    }

    fn write_if_due(&mut self, node: &NodeId) {
        if self.due.take_if(|due| *due <= Instant::now()).is_none() {
            return;
        }
        self.logged.clone_from(&self.present);
        if let Some(uneven) = &self.present {
            tracing::warn!(%node, "{uneven}");
        } else {
            tracing::info!(%node, "the zones are even again");
        }
    }
}

/// Returns whether the addresses of a seed lead to one host. The loopback addresses of IPv4 and IPv6 count as one.
fn is_one_host(addresses: &[SocketAddr]) -> bool {
    let host = |address: &SocketAddr| match address.ip().to_canonical() {
        ip if ip == Ipv6Addr::LOCALHOST => Ipv4Addr::LOCALHOST.into(),
        ip => ip,
    };
    let mut pairs = addresses.windows(2);
    pairs.all(|two| host(&two[0]) == host(&two[1]))
}

/// Why a seed has no addresses. The next round of exchanges tries again.
#[derive(Debug, thiserror::Error)]
enum ResolveError {
    #[error("its name cannot be resolved: {0}")]
    Failed(std::io::Error),
    #[error("its name cannot be resolved within {RESOLVE_TIMEOUT:?}")]
    Timeout,
}

async fn resolve(seed: &str) -> Result<Vec<SocketAddr>, ResolveError> {
    match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(seed)).await {
        Ok(Ok(addresses)) => Ok(addresses.collect()),
        Ok(Err(error)) => Err(ResolveError::Failed(error)),
        Err(_) => Err(ResolveError::Timeout),
    }
}

// ---- connections --------------------------------------------------------------------------------

/// The connections for gossip, one for each address.
struct GossipPool {
    gate: Arc<PeerGate>,
    readiness: Arc<Readiness>,
    /// The configured seeds, as `host:port`.
    seeds: Vec<String>,
    seed_addresses: watch::Sender<SeedAddresses>,
    /// The peers by their `host:port`.
    peers: Mutex<HashMap<String, Peer>>,
}

#[derive(Clone)]
struct Peer {
    /// Connects at the first call, and again after an error.
    client: PeerClient<Channel>,
    connector: Connector,
    /// The queue for packets. It is closed while no call carries them.
    packets: mpsc::Sender<GossipPacket>,
    used: Instant,
}

impl GossipPool {
    /// Publishes which node has answered at each address of a seed.
    fn note_addresses(
        &self,
        seed: &str,
        addresses: &[SocketAddr],
        answers: &[Result<NodeId, Status>],
    ) {
        let found = addresses
            .iter()
            .zip(answers)
            .map(|(address, answer)| SeedAddress {
                address: *address,
                node: answer.as_ref().ok().cloned(),
            });
        self.seed_addresses
            .send_if_modified(|known| known.note(seed, found.collect()));
    }

    /// Handles the results of the exchanges with all addresses of a seed. Each is the node that answered, or an error.
    fn seed_asked(&self, seed: &str, is_one_host: bool, answers: &[Result<NodeId, Status>]) {
        let router = &self.gate.router;
        let mut nodes = answers.iter().flatten();
        let is_us = is_one_host && nodes.clone().any(|node| node == router.me());
        if is_us && self.seeds.len() == 1 {
            // The only seed is this node itself, so there is nobody else to wait for.
            router.cluster.found();
        }
        let has_answered = is_us || nodes.any(|node| node != router.me());
        let failures = || answers.iter().filter_map(|answer| answer.as_ref().err());
        // Report a refusal if there is one: it tells the operator more than an address where nobody listens.
        let failure = failures().min_by_key(|status| !super::is_rejection(status));
        let failure = failure.filter(|_| !has_answered).map(|status| Failure {
            reason: super::reason(status, self.gate.tls.is_none()),
            clocks: failures()
                .filter(|status| status.code() == CLOCKS_DIFFER)
                .count(),
        });
        let is_alone = router.topology().links().next().is_none();
        // Readiness checks take this lock, too, so it is released before the log is written.
        let due = self
            .readiness
            .failed_seeds()
            .asked(Instant::now(), seed, failure, is_alone)
            .cloned();
        if let Some(Failure { reason, .. }) = due {
            tracing::warn!(node = %router.me(), seed, reason, "cannot reach a seed");
        }
    }

    /// Sends a packet, which may get lost.
    pub fn send(&self, address: &str, packet: Bytes) {
        let caller = Some(self.gate.caller());
        let packet = GossipPacket { caller, packet };
        let sent = self.peer(address, |peer| {
            if peer.packets.is_closed() {
                peer.packets = carry(peer.client.clone());
            }
            peer.packets.try_send(packet).is_ok()
        });
        if !matches!(sent, Ok(true)) {
            self.gate.router.counters().gossip_dropped.inc();
        }
    }

    /// Sends this node's member list to a peer, and returns the peer's list.
    pub async fn exchange(
        &self,
        address: &str,
        request: MemberList,
        is_seed: bool,
    ) -> Result<MemberList, Status> {
        let mut peer = self.peer(address, |peer| peer.clone())?;
        let Ok(answer) = timeout(EXCHANGE_TIMEOUT, peer.client.exchange(request)).await else {
            locked(&self.peers).remove(address);
            return Err(Status::deadline_exceeded("no answer"));
        };
        let answer = answer.inspect_err(|rejection| {
            if let Some(sender) = super::metadata::caller(rejection.metadata())
                && peer.connector.is_certified_as(&sender.node)
            {
                // Records the conflict on this side, too, or the cluster that a seed offers.
                let _ = self.gate.check_identity(&address, &sender, is_seed);
            }
        });
        let answer = answer?.into_inner();
        if answer
            .sender()
            .is_ok_and(|sender| peer.connector.is_certified_as(sender.as_str()))
        {
            let sender = answer
                .caller
                .as_ref()
                .ok_or_else(|| Status::invalid_argument("no sender"))?;
            self.gate.check_identity(&address, sender, is_seed)?;
            return Ok(answer);
        }
        let reason = "its certificate is not for the node that it says it is";
        self.gate.reject(address, reason);
        Err(Status::permission_denied(reason))
    }

    /// Calls `take` with the peer at `address`. If the peer is new, creates it, and closes idle connections.
    fn peer<R>(&self, address: &str, take: impl FnOnce(&mut Peer) -> R) -> Result<R, Status> {
        let (mut peers, now) = (locked(&self.peers), Instant::now());
        if let Some(peer) = peers.get_mut(address) {
            peer.used = now;
            return Ok(take(peer));
        }
        peers.retain(|_, peer| now < peer.used + IDLE_MAX);
        let connector = Connector::new(&self.gate, None);
        let channel = Channel::new(&endpoint(address)?, connector.clone());
        let new = Peer {
            client: PeerClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
            connector,
            // A closed queue, so that the first packet starts the call.
            packets: mpsc::channel(1).0,
            used: now,
        };
        Ok(take(peers.entry(address.to_owned()).or_insert(new)))
    }
}

/// Begins a call that carries packets until the connection ends. Returns their queue.
fn carry(mut client: PeerClient<Channel>) -> mpsc::Sender<GossipPacket> {
    let (packets, queue) = mpsc::channel(PACKETS_MAX);
    tokio::spawn(async move {
        if let Err(status) = client.gossip(ReceiverStream::new(queue)).await {
            tracing::trace!(error = %super::short(&status), "gossip packets are lost");
        }
    });
    packets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_loopback_addresses_belong_to_one_host() {
        let is_one = |addresses: &[&str]| {
            let addresses = addresses.iter().map(|address| address.parse().unwrap());
            is_one_host(&addresses.collect::<Vec<_>>())
        };
        assert!(is_one(&["[::1]:7101", "127.0.0.1:7101"]));
        assert!(!is_one(&["10.0.0.1:7101", "10.0.0.2:7101"]));
        assert!(!is_one(&["127.0.0.1:7101", "127.0.0.2:7101"]));
    }
}
