//! Gossip membership and failure detection, based on SWIM with suspicion (A. Das et al., "SWIM",
//! DSN 2002).
//!
//! SWIM detects a failure as follows:
//!
//! 1. Each node periodically probes one member. If there is no response, it asks a few other
//!    members to probe that member on its behalf.
//! 2. If those probes fail too, the node marks the member as *suspect* and gossips the suspicion.
//! 3. A member that is still up *refutes* the suspicion by gossiping a higher *incarnation number*.
//! 4. If no refutation arrives in time, the member is declared *down*.
//!
//! A *record* is what gossip carries about one member: its identity, incarnation number and state.
//! A *seed* is a configured peer address, through which a node finds the cluster.
//!
//! The `foca` crate implements SWIM itself. This module adds:
//!
//! - **Exchanges.** A node periodically requests a peer's full member list. This anti-entropy
//!   mechanism is how nodes join, catch up on missed gossip, and reconnect after a network
//!   partition.
//! - **Generations.** Each process has a higher generation than its predecessor, so a restarted
//!   node replaces its old record immediately.
//! - **Stale verdicts.** A member that was cut off has marked its peers as down, and gossips that
//!   when it returns, even if they only got as far as suspecting it. Its reports of down nodes are
//!   therefore ignored for a while. Otherwise, healing a network partition would make healthy nodes
//!   evict each other.
//! - **Local health.** An overloaded node stretches its timeouts, and a slow or flapping node
//!   announces that it is unstable. See `health.rs`.
//! - **Slowdown.** If the whole cluster responds slowly, all timers are stretched. See
//!   `latency.rs`.
//! - **Views.** Every change is published as an immutable [`View`] with its ring.
//! - **Validation.** A member may be malicious, so records that would break other nodes or could
//!   never be superseded are filtered out before foca sees them. So are records of other processes
//!   with this node's ID, because foca would declare those down even if they are newer.
//!
//! All times are monotonic [`Duration`]s since node startup.

mod health;
mod latency;

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::fmt::Display;
use std::net::IpAddr;
use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use foca::{
    Foca, Header, Incarnation, Message, NoCustomBroadcast, Notification, PeriodicParams, Runtime,
    State, Timer,
};
use ipnet::IpNet;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use ringpost_base::config::GossipConfig;
use ringpost_base::config::address::{self, AddressError};
use ringpost_base::id::{Generation, NodeId};
use ringpost_base::util::lock::locked;
use ringpost_base::util::networks::permits;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use self::health::{Health, WITNESSES};
use self::latency::{ProbeId, RoundTrips};
use crate::ring::view::{Member, MemberState, Metadata, View};
use crate::ring::{Partitions, Seed};

pub use self::health::HealthFeedback;

/// Maximum size of a gossip packet. Packets travel over gRPC, so there is no MTU to respect. With
/// foca's default of 1,400 bytes, 100 nodes that started together took 67 s to converge instead of
/// 1.2 s.
const PACKET_BYTES_MAX: NonZeroUsize = NonZeroUsize::new(32 * 1024).expect("nonzero");
/// The number of members asked to probe an unresponsive node, and the number that receive each
/// gossip round. foca and memberlist both default to 3.
const FANOUT: NonZeroUsize = NonZeroUsize::new(3).expect("nonzero");
/// How many times a node retransmits an update. foca recommends 5 for small clusters and 15 for
/// very large ones.
const TRANSMISSIONS: NonZeroU8 = NonZeroU8::new(12).expect("nonzero");
const GOSSIP_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node remembers a member that is down, and keeps trying to contact it.
const REMOVE_DOWN_AFTER: Duration = Duration::from_secs(3600);
/// The interval between exchange rounds, each of which contacts a live member, some seeds and some
/// unreachable members. Nodes rediscover each other within this time after a network partition
/// heals.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(2);
/// The exchange interval while the cluster may still be forming. It applies if a node is alone, or
/// if it started less than [`STARTUP_PERIOD`] ago and is missing a seed or has seen the members
/// change since the last round.
const EAGER_INTERVAL: Duration = Duration::from_millis(400);
const STARTUP_PERIOD: Duration = Duration::from_secs(10);
/// The number of seeds contacted in each exchange round, and the maximum number of suspect or down
/// members.
const EXCHANGE_FANOUT: usize = 3;
/// Nodes whose processes started within this many milliseconds of each other count as starting
/// together.
const COHORT_MS: u64 = 60_000;
/// How long a node can count as starting. After that, it is waiting for data rather than for CPU.
const STARTUP_MAX: Duration = Duration::from_secs(300);
/// Minimum interval between queries to a process that may be using this node's ID.
const DUPLICATE_QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// A timer that fires later than this indicates that the node was paused or is overloaded. The
/// threshold is below the probe timeout, but above the usual delays caused by a busy machine or by
/// CPU throttling in a container.
const STALL_THRESHOLD: Duration = Duration::from_millis(100);
/// How long after a member returns to ignore its reports that other nodes are down. By then
/// the network partition has healed, and the member has reached those nodes itself.
const DISTRUST_RETURNED_FOR: Duration = Duration::from_secs(10);
/// How long it takes for a suspicion to reach a healthy member, and for its refutation to return.
const REFUTATION_TIME: Duration = GOSSIP_INTERVAL.saturating_mul(3);
/// Maximum clock skew between nodes, in milliseconds. Generations further in the future are
/// rejected, because a restarted node could not supersede them.
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// A node's identity in foca, which includes all of its advertised properties. Changing any of them
/// makes it a different identity to foca. The `state` field is always `Alive`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// A hash of the node ID, which foca uses as the node's address. foca scans all members for
    /// every record that it receives, and cloning and comparing their IDs would dominate that cost.
    key: u128,
    member: Arc<Member>,
}

impl Identity {
    /// Creates the identity of a member, ignoring its state.
    pub fn new(node: Member) -> Self {
        let state = MemberState::Alive;
        Self {
            key: xxh3_128(node.id.as_str().as_bytes()),
            member: Arc::new(Member { state, ..node }),
        }
    }

    /// Returns true if this is a later process than `other`, which has the same node ID. If both
    /// started at the same time, the greater address wins.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.generation, &self.peer) > (other.generation, &other.peer)
    }

    /// Returns true if both are revisions of one process.
    fn is_same_process(&self, other: &Self) -> bool {
        (self.key, self.generation, &self.peer) == (other.key, other.generation, &other.peer)
    }

    /// Returns the next revision of this identity, with `change` applied.
    #[must_use]
    pub fn revised(&self, change: impl FnOnce(&mut Member)) -> Self {
        let mut node = Member::clone(self);
        node.revision += 1;
        change(&mut node);
        Self::new(node)
    }
}

impl std::ops::Deref for Identity {
    type Target = Member;

    fn deref(&self) -> &Member {
        &self.member
    }
}

impl foca::Identity for Identity {
    type Addr = u128;

    /// A node that has been declared down rejoins as its next revision.
    fn renew(&self) -> Option<Self> {
        Some(self.revised(|_| {}))
    }

    fn addr(&self) -> u128 {
        self.key
    }

    /// Every node must pick the same winner, or both identities would be gossiped forever.
    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        let order = |identity: &Self| {
            (
                identity.generation,
                Arc::clone(&identity.peer),
                identity.revision,
            )
        };
        order(self) > order(adversary)
    }
}

/// A member's gossip record: its identity, SWIM incarnation number and state.
pub type Record = foca::Member<Identity>;

/// Why a member record was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum InvalidRecord {
    #[error("its generation is outside the range 1 to 2^53 - 1")]
    Generation,
    #[error("its generation is more than a day ahead of this node's clock")]
    FromTheFuture,
    #[error("its peer address is invalid: {0}")]
    Peer(AddressError),
    #[error("its URL is invalid: {0}")]
    Url(AddressError),
    #[error("its peer address {0} is not in --peer-networks")]
    Outside(IpAddr),
}

/// A summary of the records rejected since the last report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejected {
    pub count: u64,
    /// The subject of the last rejected record, or this node if a packet could not be decoded.
    pub node: NodeId,
    pub reason: String,
}

/// Another process that is using this node's ID.
#[derive(Debug)]
struct DuplicateNode {
    record: Record,
    /// Whether the record came from that process itself rather than from a third node.
    first_hand: bool,
}

/// Validates records before foca sees them. It is shared between [`Membership`] and
/// [`FilteringCodec`], which decodes the records in packets.
#[derive(Debug)]
struct RecordFilter {
    identity: Identity,
    /// This node's SWIM incarnation number, which increases each time it refutes a suspicion. foca
    /// only exposes it in outgoing packets.
    incarnation: Incarnation,
    /// The newest process seen with this node's ID, if it is newer than this one.
    duplicate: Option<DuplicateNode>,
    /// The networks that peer addresses must belong to. Empty allows any address.
    networks: Vec<IpNet>,
    /// The wall clock time in milliseconds since the Unix epoch, if known.
    unix_ms: Option<u64>,
    rejected: Option<Rejected>,
    /// The processes that were recently down or suspect, and when each last was.
    distrusted: BTreeMap<(NodeId, Generation), Duration>,
    /// The members that this node currently suspects, and since when.
    suspects: BTreeMap<NodeId, Duration>,
    /// When the last event happened.
    now: Duration,
    /// The probe that the current event has sent, and the one whose response it has received. foca
    /// only exposes these in packets.
    probe_sent: Option<ProbeId>,
    probe_acked: Option<ProbeId>,
}

impl RecordFilter {
    fn new(identity: Identity) -> Self {
        Self {
            identity,
            incarnation: Incarnation::default(),
            duplicate: None,
            networks: Vec::new(),
            unix_ms: None,
            rejected: None,
            distrusted: BTreeMap::new(),
            suspects: BTreeMap::new(),
            now: Duration::ZERO,
            probe_sent: None,
            probe_acked: None,
        }
    }

    /// Advances the wall clock. Backward jumps are ignored, so that accepted members stay valid.
    fn set_clock(&mut self, unix_ms: u64) {
        self.unix_ms = self.unix_ms.max(Some(unix_ms));
    }

    /// Sets this node's identity. Returns true if it changed.
    fn set_identity(&mut self, identity: Identity) -> bool {
        let changed = self.identity != identity;
        if changed {
            self.identity = identity;
            self.incarnation = Incarnation::default();
        }
        changed
    }

    /// Returns true if foca may see `record`, which must describe either this exact identity or a
    /// valid identity of another node. A record of a newer process with this node's ID is set aside
    /// as a [`DuplicateNode`] instead. `first_hand` is true if the record's subject sent it.
    fn admits(&mut self, record: &Record, first_hand: bool) -> bool {
        let identity = record.id();
        if *identity == self.identity {
            return true;
        }
        if !self.validate(identity) {
            return false;
        }
        if identity.id != self.identity.id {
            return true;
        }
        // The record has our node ID but is not our current identity. Remember it if it is the
        // newest such process so far, or if that process is now confirming what we only knew
        // second-hand.
        let known = self
            .duplicate
            .as_ref()
            .map(|duplicate| duplicate.record.id());
        let is_confirmed = first_hand && known == Some(identity);
        if is_confirmed || identity.supersedes(known.unwrap_or(&self.identity)) {
            let record = record.clone();
            self.duplicate = Some(DuplicateNode { record, first_hand });
        }
        false
    }

    /// Updates the sets of suspect and distrusted members, and evicts those that have been
    /// back for [`DISTRUST_RETURNED_FOR`].
    fn observe(&mut self, now: Duration, members: &[Member]) {
        self.distrusted
            .retain(|_, at| now < *at + DISTRUST_RETURNED_FOR);
        let unsettled = members.iter().filter(|it| it.state != MemberState::Alive);
        self.distrusted
            .extend(unsettled.map(|member| ((member.id.clone(), member.generation), now)));
        self.now = now;
        let since = |id| self.suspects.get(id).copied().unwrap_or(now);
        self.suspects = members
            .iter()
            .filter(|member| member.state == MemberState::Suspect)
            .map(|member| (member.id.clone(), since(&member.id)))
            .collect();
    }

    /// Returns true if `record` is a verdict that `sender` may only have reached because it was cut
    /// off itself.
    ///
    /// A report that this node is down always counts, because only rejoining can correct it.
    fn is_stale_verdict(&self, record: &Record, sender: &Identity) -> bool {
        let subject = &record.id().id;
        match record.state() {
            _ if *subject == sender.id => false,
            State::Alive | State::Suspect => false,
            State::Down if *subject == self.identity.id => false,
            State::Down => {
                let process = (sender.id.clone(), sender.generation);
                // A real failure is preceded by a suspicion that its subject had time to refute. When
                // a partition heals, the sender's suspicion can arrive just ahead of its verdict.
                let since = self.suspects.get(subject);
                since.is_none_or(|since| self.now < *since + REFUTATION_TIME)
                    && self.distrusted.contains_key(&process)
            }
        }
    }

    /// Returns true if `identity` is valid, and records a rejection otherwise.
    fn validate(&mut self, identity: &Identity) -> bool {
        match self.check(identity) {
            Ok(()) => true,
            Err(reason) => {
                self.reject(identity.id.clone(), reason);
                false
            }
        }
    }

    fn reject(&mut self, node: NodeId, reason: impl Display) {
        self.rejected = Some(Rejected {
            count: self.rejected.as_ref().map_or(0, |last| last.count) + 1,
            node,
            reason: reason.to_string(),
        });
    }

    fn check(&self, identity: &Identity) -> Result<(), InvalidRecord> {
        let generation = identity.generation;
        if !(1..Generation::END).contains(&generation.0) {
            return Err(InvalidRecord::Generation);
        }
        if self.unix_ms.is_some_and(|now| is_ahead(generation, now)) {
            return Err(InvalidRecord::FromTheFuture);
        }
        if identity.id == self.identity.id {
            // An earlier process of this node may have used an address that is no longer valid.
            return Ok(());
        }
        let host = address::dialable_host(&identity.peer).map_err(InvalidRecord::Peer)?;
        address::client_url(&identity.url).map_err(InvalidRecord::Url)?;
        // For a hostname, the resolved addresses are checked when connecting.
        match host.parse::<IpAddr>() {
            Ok(ip) if !permits(&self.networks, ip) => Err(InvalidRecord::Outside(ip)),
            _ => Ok(()),
        }
    }
}

fn is_ahead(generation: Generation, unix_ms: u64) -> bool {
    generation.0 > unix_ms.saturating_add(DAY_MS)
}

/// Returns an error message if the clocks of two nodes differ by more than a day, which prevents
/// them from forming a cluster.
pub fn clock_skew_error(
    caller: &NodeId,
    caller_ms: u64,
    me: &NodeId,
    own_ms: u64,
) -> Option<String> {
    let is_behind = caller_ms < own_ms;
    let side = if is_behind { "behind" } else { "ahead of" };
    (caller_ms.abs_diff(own_ms) > DAY_MS).then(|| {
        format!("the clock of {caller} is more than a day {side} that of {me}: correct whichever is wrong")
    })
}

/// A codec wrapper that hides rejected records from foca.
#[derive(Debug)]
struct FilteringCodec<C> {
    codec: C,
    record_filter: Arc<Mutex<RecordFilter>>,
    /// The sender of the packet being decoded. foca decodes the header before the records.
    sender: Identity,
}

impl<C: foca::Codec<Identity>> foca::Codec<Identity> for FilteringCodec<C> {
    type Error = C::Error;

    fn encode_header(
        &mut self,
        header: &Header<Identity>,
        buf: impl BufMut,
    ) -> Result<(), C::Error> {
        let mut record_filter = locked(&self.record_filter);
        if header.src == record_filter.identity {
            record_filter.incarnation = header.src_incarnation;
        }
        if let Message::Ping(number) = header.message {
            record_filter.probe_sent = Some((header.dst.id.clone(), number));
        }
        self.codec.encode_header(header, buf)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header<Identity>, C::Error> {
        let mut header = self.codec.decode_header(buf)?;
        // Messages for indirect probes name a third node, which we must validate as well as the
        // sender.
        let subject = match &header.message {
            Message::PingReq { target, .. } | Message::IndirectAck { target, .. } => Some(target),
            Message::IndirectPing { origin, .. } | Message::ForwardedAck { origin, .. } => {
                Some(origin)
            }
            _ => None,
        };
        self.sender = header.src.clone();
        let mut record_filter = locked(&self.record_filter);
        let sender = Record::new(header.src.clone(), header.src_incarnation, State::Alive);
        if !subject.is_none_or(|subject| record_filter.validate(subject))
            || !record_filter.admits(&sender, true)
        {
            // We want to drop this packet, but a codec can only do that by returning an error.
            // Instead, we make it look as if we sent it ourselves, because foca drops such packets.
            header.src = record_filter.identity.clone();
            return Ok(header);
        }
        if let Message::Ack(number) = header.message {
            record_filter.probe_acked = Some((header.src.id.clone(), number));
        }
        if header.dst.is_same_process(&record_filter.identity) {
            // foca drops packets for an earlier revision. Two nodes that change at the same time
            // would then ignore each other's news and probes, and declare each other down.
            if header.message != Message::TurnUndead {
                header.dst = record_filter.identity.clone();
            }
        }
        Ok(header)
    }

    fn encode_member(&mut self, member: &Record, buf: impl BufMut) -> Result<(), C::Error> {
        self.codec.encode_member(member, buf)
    }

    fn decode_member(&mut self, buf: impl Buf) -> Result<Record, C::Error> {
        let record = self.codec.decode_member(buf)?;
        let mut record_filter = locked(&self.record_filter);
        if !record_filter.is_stale_verdict(&record, &self.sender)
            && record_filter.admits(&record, false)
        {
            return Ok(record);
        }
        // Substitute a record that foca ignores: one stating that this node is alive.
        Ok(Record::alive(record_filter.identity.clone()))
    }
}

/// An event for [`Membership::handle`].
#[derive(Debug)]
pub enum Input {
    Packet(Bytes),
    ExchangeResponse(Exchange),
    /// Leave the ring but remain a member.
    Drain {
        /// See [`Member::leaving`].
        is_leaving: bool,
        /// See [`Member::restarts`].
        restarts: bool,
    },
    /// Replace this node's metadata.
    Advertise(Metadata),
    /// Leave the cluster. All later events are ignored.
    Leave,
}

/// An action for the caller to perform.
#[derive(Debug)]
pub enum Output {
    /// Send a gossip packet to this `host:port`, without retries.
    Send(Arc<str>, Bytes),
    /// Send an exchange request, and pass the response back as [`Input::ExchangeResponse`].
    Exchange(Target, Exchange),
    ViewChanged(Arc<View>),
    /// Shut down, because a newer process is running with the same node ID.
    Replaced {
        by: Generation,
        peer: Arc<str>,
    },
}

/// The destination of an exchange request.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Target {
    /// The seed with this index, at every address that its name resolves to.
    Seed(usize),
    /// The member at this `host:port`.
    Peer(Arc<str>),
}

/// The request or response of a member list exchange.
#[derive(Debug, Clone)]
pub struct Exchange {
    /// The sender's own record: alive, or down if it is leaving.
    pub from: Record,
    /// A hash of the live members known to the sender.
    pub digest: u64,
    /// The sender's records. A response omits them if the digests match. A request contains at most
    /// the receiver's record, unless the sender has no other live members.
    pub members: Vec<Record>,
    /// The responder's feedback on the requester's health. Unused in requests.
    pub feedback: HealthFeedback,
}

/// The membership state machine of one node. `C` is the codec for foca's packets.
///
/// The caller passes events to [`Self::handle`], calls [`Self::on_timeout`] at
/// [`Self::next_deadline`], and drains [`Self::poll_output`] after every call.
pub struct Membership<C: foca::Codec<Identity>> {
    foca: Foca<Identity, FilteringCodec<C>, StdRng, NoCustomBroadcast>,
    record_filter: Arc<Mutex<RecordFilter>>,
    runtime: FocaRuntime,
    rng: StdRng,
    round_trips: RoundTrips,
    probe_timeout: Duration,
    /// See [`Self::set_starting`].
    is_starting: bool,
    view: Arc<View>,
    /// The records that `view` and `digest` were derived from, in foca's order.
    viewed_records: Vec<Record>,
    /// See [`Self::digest`].
    digest: u64,
    /// The seeds, as `host:port`.
    seeds: Vec<String>,
    exchange_at: Duration,
    /// The member digest at the last exchange round.
    last_digest: u64,
    query_duplicate_at: Duration,
    /// This node's SWIM incarnation number at the last health check. A higher number means that it
    /// has refuted a suspicion since.
    incarnation: Incarnation,
    /// Whether an exchange with another node has succeeded.
    accepted: bool,
    /// Whether the node has left or been replaced, after which it ignores all events.
    left: bool,
}

impl<C: foca::Codec<Identity, Error: std::error::Error>> Membership<C> {
    /// Creates the membership of a node that knows no peers yet. `random` seeds the random number
    /// generator.
    pub fn new(
        identity: Identity,
        cluster: &str,
        seeds: Vec<String>,
        config: GossipConfig,
        codec: C,
        random: u64,
    ) -> Self {
        let seed = Seed::for_cluster(cluster);
        let members = vec![Member::clone(&identity)];
        let view = View::new(identity.id.clone(), seed, Partitions::DEFAULT, members);
        let record_filter = Arc::new(Mutex::new(RecordFilter::new(identity.clone())));
        let codec = FilteringCodec {
            codec,
            record_filter: Arc::clone(&record_filter),
            sender: identity.clone(),
        };
        let foca_config = foca::Config {
            probe_period: config.probe_period,
            probe_rtt: config.probe_timeout,
            num_indirect_probes: FANOUT,
            max_transmissions: TRANSMISSIONS,
            suspect_to_down_after: config.suspicion_timeout,
            remove_down_after: Some(REMOVE_DOWN_AFTER),
            max_packet_size: PACKET_BYTES_MAX,
            notify_down_members: true,
            // Exchanges replace both kinds of announcement.
            periodic_announce: None,
            periodic_announce_to_down_members: None,
            periodic_gossip: Some(PeriodicParams {
                frequency: GOSSIP_INTERVAL,
                num_members: FANOUT,
            }),
        };
        let rng = StdRng::seed_from_u64(random);
        Self {
            digest: digest_of([&identity]),
            viewed_records: Vec::new(),
            foca: Foca::new(identity, foca_config, rng, codec),
            record_filter,
            runtime: FocaRuntime::default(),
            rng: StdRng::seed_from_u64(!random),
            round_trips: RoundTrips::default(),
            probe_timeout: config.probe_timeout,
            is_starting: false,
            view: Arc::new(view),
            seeds,
            exchange_at: Duration::ZERO,
            last_digest: 0,
            query_duplicate_at: Duration::ZERO,
            incarnation: Incarnation::default(),
            accepted: false,
            left: false,
        }
    }

    /// Overrides the partition count. Must be called before the first input.
    #[must_use]
    pub fn with_partitions(mut self, partitions: Partitions) -> Self {
        let me = self.view.me.clone();
        let members = self.view.members.clone();
        self.view = Arc::new(View::new(me, self.view.seed, partitions, members));
        self
    }

    /// Restricts members to the given networks. An empty list allows any address.
    #[must_use]
    pub fn with_networks(self, networks: Vec<IpNet>) -> Self {
        self.record_filter().networks = networks;
        self
    }

    /// Sets the wall clock time, in milliseconds since the Unix epoch. Generations more than a day
    /// ahead of it are rejected.
    pub fn set_wall_clock(&mut self, unix_ms: u64) {
        self.record_filter().set_clock(unix_ms);
        let own = self.foca.identity();
        if !self.accepted && !self.left && is_ahead(own.generation, unix_ms) {
            // The clock was ahead when this node started, so peers would reject its generation.
            let own = own.revised(|own| own.generation = Generation(unix_ms));
            self.change_identity(own);
            self.after_event();
        }
    }

    /// Sets whether the node is still starting, which it is not by default.
    ///
    /// The work of starting many nodes together is quadratic in their number, and can be very
    /// uneven. Nodes that share a machine must leave the busiest one enough CPU, so they
    /// raise their [slowdown](Self::slowdown) at shorter round trips than a running node does.
    pub fn set_starting(&mut self, is_starting: bool) {
        self.is_starting = is_starting;
    }

    /// Returns the current members and their ring.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.view)
    }

    /// Returns the identity that this node advertises.
    pub fn identity(&self) -> &Identity {
        self.foca.identity()
    }

    /// Returns the factor, from 1 to 10, by which the cluster currently responds more slowly than
    /// it should. The caller should stretch its own timeouts and background work by it.
    pub fn slowdown(&self) -> f64 {
        self.runtime.slowdown
    }

    /// Returns a summary of the records rejected since the last call.
    pub fn take_rejected(&mut self) -> Option<Rejected> {
        self.record_filter().rejected.take()
    }

    /// Returns the next action for the caller, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.runtime.outputs.pop_front()
    }

    /// Returns when to call [`Self::on_timeout`] next, or `None` if the node has left.
    pub fn next_deadline(&self) -> Option<Duration> {
        let timer = self.runtime.next_timer().unwrap_or(self.exchange_at);
        (!self.left).then_some(timer.min(self.exchange_at))
    }

    /// Handles an event. A node that has left ignores all events.
    pub fn handle(&mut self, now: Duration, input: Input) {
        if self.left {
            return;
        }
        self.runtime.set_now(now);
        match input {
            Input::Packet(packet) => {
                // A packet that is malformed or addressed to another node has no effect.
                let result = self.foca.handle_data(&packet, &mut self.runtime);
                if let Err(foca::Error::Decode(_)) = result {
                    let own = self.foca.identity().id.clone();
                    self.record_filter()
                        .reject(own, "a packet could not be decoded");
                }
            }
            Input::ExchangeResponse(response) => {
                let from = response.from.id().clone();
                let feedback = response.feedback;
                // This node may be one of its own seeds.
                if from != *self.foca.identity() && self.apply_exchange(response) {
                    self.handle_duplicate();
                    if from.id != self.foca.identity().id {
                        self.accepted = true;
                        self.record_feedback(from.id.clone(), feedback);
                    }
                }
            }
            Input::Drain {
                is_leaving,
                restarts,
            } => self.announce(|own| {
                own.draining = true;
                own.leaving = is_leaving;
                own.restarts = restarts;
            }),
            Input::Advertise(metadata) => {
                if self.identity().metadata != metadata {
                    self.announce(|own| own.metadata = metadata);
                }
            }
            Input::Leave => {
                let peers = self
                    .foca
                    .iter_members()
                    .map(|record| Arc::clone(&record.id().peer))
                    .sample(&mut self.rng, FANOUT.get());
                let _ = self.foca.leave_cluster(&mut self.runtime);
                self.left = true;
                self.gossip();
                // Also notify a few members through an exchange, because packets may be dropped.
                for peer in peers {
                    self.send_exchange(Target::Peer(peer), Vec::new());
                }
            }
        }
        self.after_event();
    }

    /// Runs any probes, gossip rounds and exchanges that are due.
    pub fn on_timeout(&mut self, now: Duration) {
        if self.left {
            return;
        }
        self.runtime.set_now(now);
        self.runtime.postpone_late_timers();
        while let Some(timer) = self.runtime.due_timer() {
            if matches!(timer, Timer::PeriodicGossip(_)) && self.is_idle() {
                self.runtime.parked_gossip.push(timer);
            } else if !self.is_refuted(&timer) {
                // foca documents that it recovers from these errors on its own.
                let _ = self.foca.handle_timer(timer, &mut self.runtime);
            }
        }
        if now >= self.exchange_at {
            self.exchange();
        }
        self.after_event();
    }

    /// Returns true if gossip rounds have nothing to spread, and are not needed to measure stalls.
    fn is_idle(&self) -> bool {
        self.foca.updates_backlog() == 0 && self.runtime.health.is_punctual(self.runtime.now)
    }

    /// Returns true if `timer` belongs to a suspicion that has since been refuted. foca 2.0 would
    /// still tell the suspect that it is down, forcing a healthy member to rejoin.
    fn is_refuted(&self, timer: &Timer<Identity>) -> bool {
        let mut all = self.foca.iter_membership_state();
        matches!(timer, Timer::ChangeSuspectToDown { member_id, incarnation, .. }
            if !all.any(|record| record.id() == member_id && record.incarnation() == *incarnation))
    }

    /// Records a peer's feedback. The first negative report triggers an immediate exchange round,
    /// so that an unstable node can leave the ring before it is assigned partitions.
    fn record_feedback(&mut self, from: NodeId, feedback: HealthFeedback) {
        let FocaRuntime { now, health, .. } = &mut self.runtime;
        let was_uncertain = health.may_be_unstable(*now);
        health.record_feedback(*now, from, feedback);
        if !was_uncertain && health.may_be_unstable(*now) {
            self.exchange_at = *now;
        }
    }

    /// Records any refuted suspicion, and notifies the cluster if this node has become unstable or
    /// has recovered.
    fn check_health(&mut self) {
        let now = self.runtime.now;
        let incarnation = self.record_filter().incarnation;
        if std::mem::replace(&mut self.incarnation, incarnation) < incarnation {
            self.runtime.health.record_refutation(now);
        }
        let unstable = self.runtime.health.evaluate(now, &self.view);
        let own = self.foca.identity();
        let may_report = !own.draining && !self.left;
        if may_report && own.unstable != unstable {
            self.announce(|own| own.unstable = unstable);
        }
    }

    /// Records the probe that an event has sent or completed, and rescales the timers if that
    /// changes the slowdown.
    fn update_slowdown(&mut self) {
        let now = self.runtime.now;
        let sent = self.record_filter().probe_sent.take();
        if let Some(probe) = sent {
            self.round_trips.record_probe(now, probe);
        }
        let acked = self.record_filter().probe_acked.take();
        if let Some(probe) = acked {
            self.round_trips.record_ack(now, &probe);
            if self.round_trips.is_current(&probe) {
                self.end_probe();
            }
        }
        let slowdown = self
            .round_trips
            .slowdown(now, self.probe_timeout, self.cohort());
        let before = self.runtime.slowdown;
        if (slowdown - before).abs() > f64::EPSILON {
            let wait = self.exchange_at.saturating_sub(now);
            self.exchange_at = now + wait.mul_f64(slowdown / before);
            self.runtime.set_slowdown(slowdown);
        }
    }

    /// Returns the number of members that are starting together with this node, or 0 once it has
    /// started.
    fn cohort(&self) -> usize {
        if !self.is_starting || self.runtime.now > STARTUP_MAX {
            return 0;
        }
        let own = self.foca.identity().generation.0;
        let is_in_cohort = |member: &&Member| member.generation.0.abs_diff(own) <= COHORT_MS;
        self.view.members.iter().filter(is_in_cohort).count()
    }

    /// Runs the timeout of a probe that has succeeded. It does nothing but end the probe, which is
    /// not worth a wakeup of its own.
    fn end_probe(&mut self) {
        let ends_probe = |timer: &Timer<Identity>| matches!(timer, Timer::SendIndirectProbe { .. });
        for timer in self.runtime.take_timers(ends_probe) {
            let _ = self.foca.handle_timer(timer, &mut self.runtime);
        }
    }

    /// Runs after every event. Resolves a duplicate node ID, checks the node's health,
    /// and publishes a new view if the members changed.
    fn after_event(&mut self) {
        self.handle_duplicate();
        self.check_health();
        self.update_slowdown();
        let own = self.foca.identity().clone();
        if self.record_filter().set_identity(own) && !self.left {
            // After an identity change, foca stops probing until it receives an update. An empty
            // update is enough to resume.
            let none = std::iter::empty();
            let _ = self.foca.apply_many(none, false, &mut self.runtime);
        }
        if !self.is_idle() {
            self.runtime.resume_gossip();
        }
        // Most events are probes that change nothing. Identities are shared, so this comparison
        // only looks at pointers.
        let own = self.own_record();
        let records = self.foca.iter_membership_state().chain([&own]);
        if records.ne(&self.viewed_records) || self.accepted != self.view.accepted {
            self.update_view();
        }
        self.record_filter()
            .observe(self.runtime.now, &self.view.members);
    }

    /// Rebuilds the member list from foca's records, and publishes it if it differs from the view.
    fn update_view(&mut self) {
        self.viewed_records = self.records();
        let live = self.foca.iter_members().map(Record::id);
        self.digest = digest_of(live.chain([self.foca.identity()]));
        let member_of = |record: &Record| Member {
            state: record.state(),
            ..Member::clone(record.id())
        };
        let mut members: Vec<Member> = self.viewed_records.iter().map(member_of).collect();
        members.sort_by(|a, b| a.id.cmp(&b.id));
        if self.accepted != self.view.accepted || members != self.view.members {
            let mut view = self.view.with_members(members);
            view.accepted = self.accepted;
            self.runtime
                .health
                .record_view_change(self.runtime.now, &self.view, &view);
            self.view = Arc::new(view);
            self.runtime
                .outputs
                .push_back(Output::ViewChanged(self.view()));
        }
    }

    /// Handles a newer identity with this node's ID.
    ///
    /// If it has the same address, is down, or was seen before this node joined, it is an earlier
    /// process of this node and the clock has gone backward. This node then takes a higher
    /// generation. Otherwise, a newer process is running elsewhere and this one must stop. Only
    /// that process itself can confirm this, because other nodes may be malicious.
    fn handle_duplicate(&mut self) {
        let Some(DuplicateNode { record, first_hand }) = self.record_filter().duplicate.take()
        else {
            return;
        };
        let own = self.foca.identity().clone();
        if self.left || !record.id().supersedes(&own) {
            return;
        }
        let by = record.id().generation;
        let peer = Arc::clone(&record.id().peer);
        let is_predecessor = peer == own.peer || record.state() == State::Down || !self.accepted;
        // `by.next()` is `None` for the maximum generation. No clock produces that value, so it
        // comes from another process, which then keeps the ID forever.
        if let Some(next) = by.next()
            && is_predecessor
        {
            self.change_identity(own.revised(|own| own.generation = next));
        } else if first_hand {
            self.runtime.outputs.clear();
            self.left = true;
            self.runtime
                .outputs
                .push_back(Output::Replaced { by, peer });
        } else if self.runtime.now >= self.query_duplicate_at {
            // If that process does not respond, other nodes will mark it as down, and this node
            // reclaims the ID.
            self.query_duplicate_at = self.runtime.now + DUPLICATE_QUERY_INTERVAL;
            self.send_exchange(Target::Peer(peer), Vec::new());
        }
    }

    /// Changes what this node advertises, and tells the cluster right away.
    fn announce(&mut self, change: impl FnOnce(&mut Member)) {
        self.change_identity(self.identity().revised(change));
        self.gossip();
    }

    fn change_identity(&mut self, identity: Identity) {
        // This only fails if the identity is unchanged, and every caller bumps the revision.
        let _ = self.foca.change_identity(identity, &mut self.runtime);
    }

    /// Runs several gossip rounds immediately. On its own, foca would notify only a few members and
    /// rely on them to spread the update.
    fn gossip(&mut self) {
        for _ in 0..FANOUT.get() {
            let _ = self.foca.gossip(&mut self.runtime);
        }
    }

    /// Starts an exchange round with one live member, a few suspect or down members, and a few
    /// seeds. A node that is alone contacts all seeds, and a node that may be unstable contacts
    /// several live members.
    ///
    /// A node never stops contacting its seeds, because after a network partition they may be its
    /// only route to the other side. The caller may skip those at which it knows a live member.
    fn exchange(&mut self) {
        // Schedule the next round, sooner if the cluster may still be forming.
        let alone = self.foca.num_members() == 0;
        let mut interval = EXCHANGE_INTERVAL;
        let digest = self.digest();
        let members = &self.view.members;
        let has_changed = std::mem::replace(&mut self.last_digest, digest) != digest;
        // This compares strings, so a seed appears to be missing if it is a DNS name for several
        // nodes or differs from the advertised address.
        let is_member = |seed: &String| {
            members
                .iter()
                .any(|member| *member.peer == **seed && member.state == MemberState::Alive)
        };
        let is_forming = has_changed || !self.seeds.iter().all(is_member);
        if alone || (is_forming && self.runtime.now < STARTUP_PERIOD) {
            interval = interval.min(EAGER_INTERVAL);
        }
        // Add jitter, because the nodes may have started at the same time.
        interval = interval.mul_f64(self.slowdown() * self.rng.random_range(0.8..=1.2));
        self.exchange_at = self.runtime.now + interval;
        // Choose this round's targets.
        let count = self.seeds.len();
        let mut seeds =
            (0..count).sample(&mut self.rng, if alone { count } else { EXCHANGE_FANOUT });
        // A seed that is an unreachable member is called by only a few nodes per round, as below.
        let callers = self.foca.num_members() + 1;
        seeds.retain(|seed| {
            let is_unreachable = |member: &Member| {
                member.state != MemberState::Alive && *member.peer == *self.seeds[*seed]
            };
            !members.iter().any(is_unreachable)
                || self.rng.random_range(0..callers) < EXCHANGE_FANOUT
        });
        let live = if self.runtime.health.may_be_unstable(self.runtime.now) {
            self.foca.iter_members().sample(&mut self.rng, WITNESSES)
        } else {
            self.foca
                .iter_members()
                .choose(&mut self.rng)
                .into_iter()
                .collect()
        };
        // The address of a member that has left may belong to something else by now.
        let is_unreachable = |record: &&Record| match record.state() {
            State::Alive => false,
            State::Suspect => true,
            State::Down => !record.id().draining || record.id().restarts,
        };
        let all = || self.foca.iter_membership_state();
        let unreachable = all().filter(is_unreachable).count();
        // Each unreachable member is called by about `EXCHANGE_FANOUT` nodes per round, and not by
        // all of them. It may only be overloaded, and would then never recover.
        let callers = all().filter(|it| it.state() == State::Alive).count() + 1;
        let count = (EXCHANGE_FANOUT * unreachable + self.rng.random_range(0..callers)) / callers;
        let unreachable = all()
            .filter(is_unreachable)
            .sample(&mut self.rng, count.min(EXCHANGE_FANOUT));
        let members: Vec<Record> = live.into_iter().chain(unreachable).cloned().collect();
        // Send the requests. They include our full member list only if we are alone.
        let known = if alone { self.records() } else { Vec::new() };
        for seed in seeds {
            self.send_exchange(Target::Seed(seed), known.clone());
        }
        for member in members {
            let target = Target::Peer(Arc::clone(&member.id().peer));
            // Send the member its own record, so that it can refute being suspect or down. It may
            // have missed the gossip.
            self.send_exchange(target, if alone { known.clone() } else { vec![member] });
        }
    }

    fn send_exchange(&mut self, target: Target, members: Vec<Record>) {
        let exchange = self.exchange_with(members);
        self.runtime
            .outputs
            .push_back(Output::Exchange(target, exchange));
    }

    /// Builds this node's half of an exchange.
    fn exchange_with(&self, members: Vec<Record>) -> Exchange {
        Exchange {
            from: self.own_record(),
            digest: self.digest(),
            members,
            feedback: HealthFeedback::default(),
        }
    }

    /// Handles an exchange request and returns the response.
    pub fn handle_exchange(&mut self, now: Duration, request: Exchange) -> Exchange {
        let their_digest = request.digest;
        let from = request.from.id().clone();
        if !self.left {
            self.runtime.set_now(now);
            if self.apply_exchange(request) && !self.accepted && from.id != self.identity().id {
                // The requester now knows this node and may redirect clients to it. They are
                // rejected until this node has joined, so start an exchange in return right away.
                let members = self.records();
                self.send_exchange(Target::Peer(from.peer.clone()), members);
            }
            self.after_event();
        }
        let is_same = self.digest() == their_digest;
        let mut feedback = self.runtime.health.feedback_for(now, &from.id, &self.view);
        // In a slow cluster, the nodes with the most to do are late first. That is not their fault.
        feedback.is_late |= self.slowdown() > 1.0;
        Exchange {
            feedback,
            ..self.exchange_with(if is_same { Vec::new() } else { self.records() })
        }
    }

    /// Merges a peer's records. Returns false if the peer's own record was rejected.
    fn apply_exchange(&mut self, exchange: Exchange) -> bool {
        if !self.record_filter().validate(exchange.from.id()) {
            return false;
        }
        let mut records = exchange.members;
        records.retain(|record| {
            // Ignore down members that this node does not know. Otherwise, nodes would keep
            // reintroducing dead members to each other, and would never be rid of them.
            let is_known = self.view.member(&record.id().id).is_some();
            let is_relevant = record.state() != State::Down || !self.accepted || is_known;
            let mut record_filter = self.record_filter();
            is_relevant
                && !record_filter.is_stale_verdict(record, exchange.from.id())
                && record_filter.admits(record, false)
        });
        if self.record_filter().admits(&exchange.from, true) {
            records.push(exchange.from);
        }
        let records = records.into_iter();
        let _ = self.foca.apply_many(records, true, &mut self.runtime);
        true
    }

    fn records(&self) -> Vec<Record> {
        self.foca
            .iter_membership_state()
            .cloned()
            .chain([self.own_record()])
            .collect()
    }

    fn own_record(&self) -> Record {
        let state = if self.left { State::Down } else { State::Alive };
        let incarnation = self.record_filter().incarnation;
        Record::new(self.foca.identity().clone(), incarnation, state)
    }

    /// Returns a hash of all live members, including this node. It ignores suspicion, which changes
    /// too quickly, and down members, which each node evicts at a different time.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    fn record_filter(&self) -> MutexGuard<'_, RecordFilter> {
        locked(&self.record_filter)
    }
}

/// Hashes a set of identities.
fn digest_of<'a>(nodes: impl IntoIterator<Item = &'a Identity>) -> u64 {
    let hashes = nodes.into_iter().map(|node| {
        let generation = node.generation.0;
        let revision = node.revision;
        xxh3_64(format!("{} {} {generation} {revision}", node.id, node.peer).as_bytes())
    });
    // Addition is commutative, so the result does not depend on the order of the members.
    hashes.fold(0, u64::wrapping_add)
}

/// foca's runtime, which buffers outgoing packets and keeps its timers.
#[derive(Debug)]
struct FocaRuntime {
    now: Duration,
    outputs: VecDeque<Output>,
    /// Ordered by deadline, with ties broken in the order that foca requires.
    timers: BinaryHeap<Reverse<(Duration, Timer<Identity>)>>,
    /// Gossip rounds that came due with nothing to spread. They wait here for the next update, so
    /// that they do not wake an idle node.
    parked_gossip: Vec<Timer<Identity>>,
    health: Health,
    /// See [`Membership::slowdown`]. It stretches every timer.
    slowdown: f64,
}

impl Default for FocaRuntime {
    fn default() -> Self {
        Self {
            now: Duration::ZERO,
            outputs: VecDeque::new(),
            timers: BinaryHeap::new(),
            parked_gossip: Vec::new(),
            health: Health::default(),
            slowdown: 1.0,
        }
    }
}

impl FocaRuntime {
    /// Removes and returns the timers that `is_wanted` selects, whether or not they are due.
    fn take_timers(
        &mut self,
        is_wanted: impl Fn(&Timer<Identity>) -> bool,
    ) -> Vec<Timer<Identity>> {
        let mut taken = Vec::new();
        self.timers.retain(|Reverse((_, timer))| {
            taken.extend(is_wanted(timer).then(|| timer.clone()));
            !is_wanted(timer)
        });
        taken
    }

    /// Replaces the deadline of every timer.
    fn reschedule(&mut self, new_deadline: impl Fn(Duration, &Timer<Identity>) -> Duration) {
        let timers = std::mem::take(&mut self.timers).into_iter();
        self.timers = timers
            .map(|Reverse((at, timer))| Reverse((new_deadline(at, &timer), timer)))
            .collect();
    }

    /// Changes the slowdown and rescales the pending timers, so that a suspicion that is already
    /// running gets the additional time as well.
    fn set_slowdown(&mut self, slowdown: f64) {
        let before = std::mem::replace(&mut self.slowdown, slowdown);
        // An overdue timer must stay overdue, or `postpone_late_timers` would miss the pause.
        let start = self.next_timer().map_or(self.now, |at| at.min(self.now));
        let multiplier = self.health.timeout_multiplier(self.now);
        self.reschedule(|at, timer| {
            let multiplier = if is_timeout(timer) { multiplier } else { 1.0 };
            let ratio = multiplier.max(slowdown) / multiplier.max(before);
            start + at.saturating_sub(start).mul_f64(ratio)
        });
    }

    /// Makes the parked gossip rounds due.
    fn resume_gossip(&mut self) {
        for timer in std::mem::take(&mut self.parked_gossip) {
            self.schedule(Duration::ZERO, timer);
        }
    }

    fn schedule(&mut self, after: Duration, timer: Timer<Identity>) {
        // A process that resumes from a pause reads its packets first. The timers that those set
        // have missed nothing, so they must not be postponed along with the older ones.
        self.postpone_late_timers();
        self.timers.push(Reverse((self.now + after, timer)));
    }

    fn set_now(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    fn next_timer(&self) -> Option<Duration> {
        self.timers.peek().map(|Reverse((at, _))| *at)
    }

    fn due_timer(&mut self) -> Option<Timer<Identity>> {
        if self.next_timer()? > self.now {
            return None;
        }
        self.timers.pop().map(|Reverse((_, timer))| timer)
    }

    /// If the earliest timer is very late, postpones all timers by that delay.
    ///
    /// A process that resumes from a pause finds every timer expired and its packets unread. It
    /// must read those packets before it suspects any members. The delay also counts against its
    /// local health.
    pub fn postpone_late_timers(&mut self) {
        let earliest = self.next_timer().unwrap_or(self.now);
        let missed = self.now.saturating_sub(earliest);
        self.health
            .record_stall(self.now, missed.saturating_sub(STALL_THRESHOLD));
        if missed > STALL_THRESHOLD {
            self.reschedule(|at, _| at + missed);
        }
    }
}

/// Returns true for the failure detector's timeouts, which poor local health stretches. It does not
/// slow gossip down, because gossip carries the refutations.
fn is_timeout(timer: &Timer<Identity>) -> bool {
    matches!(
        timer,
        Timer::ProbeRandomMember(_)
            | Timer::SendIndirectProbe { .. }
            | Timer::ChangeSuspectToDown { .. }
    )
}

impl Runtime<Identity> for &mut FocaRuntime {
    /// `Membership::after_event` detects changes by comparing member lists.
    fn notify(&mut self, _: Notification<'_, Identity>) {}

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        let packet = Bytes::copy_from_slice(data);
        self.outputs
            .push_back(Output::Send(to.peer.clone(), packet));
    }

    fn submit_after(&mut self, event: Timer<Identity>, after: Duration) {
        let multiplier = if is_timeout(&event) {
            self.health.timeout_multiplier(self.now)
        } else {
            1.0
        };
        self.schedule(after.mul_f64(multiplier.max(self.slowdown)), event);
    }
}
