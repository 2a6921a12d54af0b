//! The members of the cluster, by SWIM with suspicion (A. Das et al., "SWIM", DSN 2002).
//!
//! foca is the failure detector. This module adds:
//!
//! - **Exchanges**: a node asks others for all their records. Nodes join this way, catch up on
//!   gossip that they have missed, and find each other again after a network partition.
//! - **Generations**: a restarted node is a new member that replaces the old one at once.
//! - **Stale verdicts**: a member that was cut off has taken the others for dead, and says so when
//!   it returns. So for a while after its return it is not believed about deaths. Otherwise each
//!   heal would make healthy nodes drop each other.
//! - **Health**: a node that is late waits longer for others, and one that is slow or flaps says
//!   so. See `health.rs`.
//! - **Views**: every change becomes an immutable [`View`] with its ring.
//! - **Checks**: a member may be malicious, so a record that would break others or could not be
//!   replaced never reaches foca. Other processes with this node's name do not either: foca would
//!   spread that they are down, even a later one.
//!
//! Gossip says only who lives. Who belongs to the cluster is in the partition map.
//!
//! Time is a [`Duration`] since the start of the node and never runs backwards.

mod health;
pub mod seeds;

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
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
use xxhash_rust::xxh3::xxh3_64;

use self::health::{Health, WITNESSES};
use crate::ring::view::{Disk, DiskState, Member, MemberState, View};
use crate::ring::{Partitions, Seed};

pub use self::health::Opinion;

/// Maximum size of a gossip packet, in bytes. gRPC has no MTU. With foca's default of 1,400, 100
/// nodes that join together took 67 s instead of 1.2 s (measured).
const PACKET_BYTES_MAX: NonZeroUsize = NonZeroUsize::new(32 * 1024).expect("a bound");
/// Members that probe a silent one indirectly, and that get each round of gossip. foca and
/// memberlist use 3.
const FANOUT: NonZeroUsize = NonZeroUsize::new(3).expect("a bound");
/// Number of times that a node forwards an update. foca advises 5 for small clusters and 15 for
/// very large ones.
const TRANSMISSIONS: NonZeroU8 = NonZeroU8::new(12).expect("a bound");
const GOSSIP_INTERVAL: Duration = Duration::from_millis(200);
/// A member that is down is kept and contacted for this time.
const FORGET_DOWN_AFTER: Duration = Duration::from_secs(3600);
/// How often a node exchanges all that it knows with another one, a seed and a few lost nodes. After a network partition,
/// nodes find each other again within this time.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(2);
/// Interval of exchanges while others may be about to start: a node has no other members, or it is
/// young and misses a seed, or it is young and its members have changed since the last round.
const EAGER_INTERVAL: Duration = Duration::from_millis(400);
const YOUNG: Duration = Duration::from_secs(10);
/// Number of seeds, and of members that are suspect or down, in each round of exchanges.
const ASKED_AT_ONCE: usize = 3;
/// Minimum time between two questions to a process that may have this node's name.
const ASK_RIVAL_EVERY: Duration = Duration::from_secs(1);
/// If a timer fires later than this, the node was paused or is overloaded. The time is shorter than
/// the timeout of a probe. It is longer than the usual delays of a busy machine, or the wait of a
/// container that has used up its quota of processor time.
const LATE: Duration = Duration::from_millis(100);
/// For this time after a member has returned, its reports that others are down are ignored. A
/// network partition heals within this time, and then the member has heard from the others itself.
const DOUBT_RETURNED_FOR: Duration = Duration::from_secs(10);
/// Maximum difference of two clocks, in milliseconds. A node could not replace a generation that is
/// further ahead.
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The identity of a node for foca, which includes all its properties. If one of them changes, foca
/// sees another member. The `state` in it is always alive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity(Arc<Member>);

impl Identity {
    /// Returns the identity of a member, whatever its state is.
    pub fn new(node: Member) -> Self {
        let state = MemberState::Alive;
        Self(Arc::new(Member { state, ..node }))
    }

    /// Returns whether this is a later process of the same name. If both started together, the
    /// greater address wins.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.generation, &self.peer) > (other.generation, &other.peer)
    }

    /// Returns the next revision of this identity, with a change.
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
        &self.0
    }
}

impl foca::Identity for Identity {
    type Addr = NodeId;

    /// A node that counted as dead rejoins with the next revision. It is the same process, so the
    /// generation stays.
    fn renew(&self) -> Option<Self> {
        Some(self.revised(|_| {}))
    }

    fn addr(&self) -> NodeId {
        self.id.clone()
    }

    /// All nodes must choose the same winner, or they would gossip about both for ever.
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

/// What gossip says about one member: its identity, its incarnation and its state.
pub type Record = foca::Member<Identity>;

/// Why the record of a member is ignored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum InvalidRecord {
    #[error("its generation is not 1 to 2^53 - 1")]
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

/// The records that were refused since the last report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejected {
    pub count: u64,
    /// The node in the last one, or this node if a packet cannot be decoded.
    pub node: NodeId,
    pub reason: String,
}

/// Another process with this node's name.
#[derive(Debug)]
struct Rival {
    record: Record,
    /// The process itself has sent the record.
    first_hand: bool,
}

/// Checks records before foca sees them. A membership shares it with its codec, which decodes the
/// records in packets.
#[derive(Debug)]
struct RecordFilter {
    identity: Identity,
    /// Number of times that this node has refuted a suspicion. foca shows it only in the packets
    /// that it sends.
    incarnation: Incarnation,
    /// The latest process with this node's name, if it is later than this one.
    rival: Option<Rival>,
    /// Networks of the members; empty if they may be anywhere.
    networks: Vec<IpNet>,
    /// The wall clock, in milliseconds since 1970, if it is known.
    unix_ms: Option<u64>,
    rejected: Option<Rejected>,
    /// The processes that are down or have just returned, each with the last time at which it was
    /// down.
    away: BTreeMap<(NodeId, Generation), Duration>,
    /// The members that are suspect.
    suspects: BTreeSet<NodeId>,
}

impl RecordFilter {
    fn new(identity: Identity) -> Self {
        Self {
            identity,
            incarnation: Incarnation::default(),
            rival: None,
            networks: Vec::new(),
            unix_ms: None,
            rejected: None,
            away: BTreeMap::new(),
            suspects: BTreeSet::new(),
        }
    }

    /// Sets the clock. Ignores a clock that is set back, so that accepted members stay valid.
    fn set_clock(&mut self, unix_ms: u64) {
        self.unix_ms = self.unix_ms.max(Some(unix_ms));
    }

    /// Sets this node's identity. Returns true if it has changed.
    fn set_identity(&mut self, identity: Identity) -> bool {
        let changed = self.identity != identity;
        if changed {
            self.identity = identity;
            self.incarnation = Incarnation::default();
        }
        changed
    }

    /// Returns whether foca may see a record: one of this very identity, or a valid one of another
    /// node. Other records with this node's name become the [`Rival`]. `first_hand` means that the
    /// node itself has sent the record.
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
        let known = self.rival.as_ref().map(|rival| rival.record.id());
        let is_confirmed = first_hand && known == Some(identity);
        if is_confirmed || identity.supersedes(known.unwrap_or(&self.identity)) {
            let record = record.clone();
            self.rival = Some(Rival { record, first_hand });
        }
        false
    }

    /// Notes which members are suspect or down now, and forgets those that have been back for
    /// [`DOUBT_RETURNED_FOR`].
    fn observe(&mut self, now: Duration, members: &[Member]) {
        let in_state = |state| members.iter().filter(move |member| member.state == state);
        self.away
            .retain(|_, down_at| now < *down_at + DOUBT_RETURNED_FOR);
        let down = in_state(MemberState::Down);
        self.away
            .extend(down.map(|member| ((member.id.clone(), member.generation), now)));
        self.suspects = in_state(MemberState::Suspect)
            .map(|member| member.id.clone())
            .collect();
    }

    /// Returns true if a record says that a third node is down, and `sender` may have concluded
    /// that only because it was cut off itself. A real death is preceded by a suspicion, so the
    /// record is believed if this node suspects that node, too.
    fn is_stale_verdict(&self, record: &Record, sender: &Identity) -> bool {
        let about = &record.id().id;
        record.state() == State::Down
            && ![&self.identity.id, &sender.id].contains(&about)
            && !self.suspects.contains(about)
            && self
                .away
                .contains_key(&(sender.id.clone(), sender.generation))
    }

    /// Returns whether an identity is valid, and counts those that are not.
    fn validate(&mut self, identity: &Identity) -> bool {
        let checked = self.check(identity);
        let checked = checked.inspect_err(|reason| self.reject(identity.id.clone(), reason));
        checked.is_ok()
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
            // An earlier process of this node may have had an address that is not valid any more.
            return Ok(());
        }
        let host = address::dialable(&identity.peer).map_err(InvalidRecord::Peer)?;
        address::client_url(&identity.url).map_err(InvalidRecord::Url)?;
        // The addresses of a name are checked when it is dialled.
        match host.parse::<IpAddr>() {
            Ok(ip) if !permits(&self.networks, ip) => Err(InvalidRecord::Outside(ip)),
            _ => Ok(()),
        }
    }
}

fn is_ahead(generation: Generation, unix_ms: u64) -> bool {
    generation.0 > unix_ms.saturating_add(DAY_MS)
}

/// Explains why two nodes cannot be in one cluster, if their clocks differ by more than a day.
pub fn clocks_differ(caller: &NodeId, caller_ms: u64, me: &NodeId, own_ms: u64) -> Option<String> {
    let is_behind = caller_ms < own_ms;
    let side = if is_behind { "behind" } else { "ahead of" };
    (caller_ms.abs_diff(own_ms) > DAY_MS).then(|| {
        format!("the clock of {caller} is more than a day {side} that of {me}: set the wrong one")
    })
}

/// A codec that hides refused records from foca.
#[derive(Debug)]
struct FilteringCodec<C> {
    codec: C,
    record_filter: Arc<Mutex<RecordFilter>>,
    /// The sender of the packet that is being decoded. foca decodes the header before the records.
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
        self.codec.encode_header(header, buf)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header<Identity>, C::Error> {
        let mut header = self.codec.decode_header(buf)?;
        let about = match &header.message {
            Message::PingReq { target, .. } | Message::IndirectAck { target, .. } => Some(target),
            Message::IndirectPing { origin, .. } | Message::ForwardedAck { origin, .. } => {
                Some(origin)
            }
            _ => None,
        };
        self.sender = header.src.clone();
        let mut record_filter = locked(&self.record_filter);
        let sender = Record::new(header.src.clone(), header.src_incarnation, State::Alive);
        if !about.is_none_or(|about| record_filter.validate(about))
            || !record_filter.admits(&sender, true)
        {
            // A codec cannot drop a packet without an error. But foca drops packets that have its
            // own name as the sender.
            header.src = record_filter.identity.clone();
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
        // Replace the record by one that foca ignores: that this node is alive.
        Ok(Record::alive(record_filter.identity.clone()))
    }
}

/// An event for [`Membership::handle`].
#[derive(Debug)]
pub enum Input {
    Packet(Bytes),
    ExchangeAnswered(Exchange),
    /// Leave the ring, and stay a member.
    Drain {
        /// The clients have moved, so this node gives up its places in the partition map, too.
        is_leaving: bool,
        /// This node is expected back with its data directory.
        restarts: bool,
    },
    /// This node's disk is in this state.
    Disk(DiskState),
    /// Leave the cluster. All later events are ignored.
    Leave,
}

/// An action for the caller.
#[derive(Debug)]
pub enum Output {
    /// Send a gossip packet to this `host:port`, without retries.
    Send(Arc<str>, Bytes),
    /// Send an exchange, and return the answer as [`Input::ExchangeAnswered`].
    Exchange(Target, Exchange),
    ViewChanged(Arc<View>),
    /// Stop the node: a later process runs under the same id.
    Replaced {
        by: Generation,
        peer: Arc<str>,
    },
}

/// The receiver of an exchange.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Target {
    /// The seed with this index, at all addresses to which its name resolves.
    Seed(usize),
    /// A member, by its `host:port`.
    Peer(Arc<str>),
}

/// One side of an exchange of records, the request or its answer.
#[derive(Debug, Clone)]
pub struct Exchange {
    /// The sender: alive, or down if it leaves.
    pub from: Record,
    /// Fingerprint of all live members that the sender knows.
    pub digest: u64,
    /// All records of the sender. An answer has none if the fingerprints are equal, and a request
    /// of a node that has other members has at most the record of the receiver.
    pub members: Vec<Record>,
    /// What the sender of an answer thinks of the node that has asked. It means nothing in a
    /// request.
    pub opinion: Opinion,
}

/// The state machine of membership on one node. `C` encodes foca's packets.
///
/// The caller passes events to [`Self::handle`], calls [`Self::on_timeout`] at
/// [`Self::next_deadline`], and after each call takes all outputs with [`Self::poll_output`].
pub struct Membership<C: foca::Codec<Identity>> {
    foca: Foca<Identity, FilteringCodec<C>, StdRng, NoCustomBroadcast>,
    record_filter: Arc<Mutex<RecordFilter>>,
    runtime: FocaRuntime,
    rng: StdRng,
    view: Arc<View>,
    /// The seeds, as `host:port`.
    seeds: Vec<String>,
    exchange_at: Duration,
    /// Fingerprint of the members at the last round of exchanges.
    exchanged: u64,
    ask_rival_at: Duration,
    /// This node's incarnation at the last check of its health. A higher one means that it has
    /// refuted a suspicion since.
    incarnation: Incarnation,
    /// An exchange with another node has succeeded.
    accepted: bool,
    /// The node has left or was replaced, and ignores all events.
    left: bool,
}

impl<C: foca::Codec<Identity, Error: std::error::Error>> Membership<C> {
    /// A node without contact to others yet. `random` seeds the random generator.
    pub fn new(
        identity: Identity,
        cluster: &str,
        seeds: Vec<String>,
        config: GossipConfig,
        codec: C,
        random: u64,
    ) -> Self {
        let seed = Seed::of_cluster(cluster);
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
            remove_down_after: Some(FORGET_DOWN_AFTER),
            max_packet_size: PACKET_BYTES_MAX,
            notify_down_members: true,
            // Exchanges do both.
            periodic_announce: None,
            periodic_announce_to_down_members: None,
            periodic_gossip: Some(PeriodicParams {
                frequency: GOSSIP_INTERVAL,
                num_members: FANOUT,
            }),
        };
        let rng = StdRng::seed_from_u64(random);
        Self {
            foca: Foca::new(identity, foca_config, rng, codec),
            record_filter,
            runtime: FocaRuntime::default(),
            rng: StdRng::seed_from_u64(!random),
            view: Arc::new(view),
            seeds,
            exchange_at: Duration::ZERO,
            exchanged: 0,
            ask_rival_at: Duration::ZERO,
            incarnation: Incarnation::default(),
            accepted: false,
            left: false,
        }
    }

    /// Accepts only members in these networks, or from anywhere if the list is empty.
    #[must_use]
    pub fn with_networks(self, networks: Vec<IpNet>) -> Self {
        self.record_filter().networks = networks;
        self
    }

    /// Sets the wall clock, in milliseconds since 1970. Generations that are far ahead of it are
    /// refused.
    pub fn set_wall_clock(&mut self, unix_ms: u64) {
        self.record_filter().set_clock(unix_ms);
        let own = self.foca.identity();
        if !self.accepted && !self.left && is_ahead(own.generation, unix_ms) {
            // The clock was ahead when this node started. Other nodes would refuse the generation.
            let own = own.revised(|own| own.generation = Generation(unix_ms));
            self.change_identity(own);
            self.after_event();
        }
    }

    /// Returns the present members and their ring.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.view)
    }

    /// Returns this node as the others see it.
    pub fn identity(&self) -> &Identity {
        self.foca.identity()
    }

    /// Returns the records that were refused since the last call.
    pub fn take_rejected(&mut self) -> Option<Rejected> {
        self.record_filter().rejected.take()
    }

    /// Takes the oldest task for the caller.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.runtime.outputs.pop_front()
    }

    /// When to call [`Self::on_timeout`]; `None` after the node has left.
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
                // A packet that cannot be decoded or is for another node changes nothing.
                let taken = self.foca.handle_data(&packet, &mut self.runtime);
                if let Err(foca::Error::Decode(_)) = taken {
                    let own = self.foca.identity().id.clone();
                    self.record_filter()
                        .reject(own, "a packet cannot be decoded");
                }
            }
            Input::ExchangeAnswered(answer) => {
                let (from, opinion) = (answer.from.id().clone(), answer.opinion);
                // This node may be one of its own seeds.
                if from != *self.foca.identity() && self.apply_exchange(answer) {
                    self.handle_rival();
                    if from.id != self.foca.identity().id {
                        self.accepted = true;
                        self.hear(from.id.clone(), opinion);
                    }
                }
            }
            Input::Drain {
                is_leaving,
                restarts,
            } => {
                let own = self.foca.identity().revised(|own| {
                    (own.draining, own.leaving, own.restarts) = (true, is_leaving, restarts);
                });
                self.change_identity(own);
                self.gossip();
            }
            Input::Disk(state) => {
                let own = self.foca.identity();
                if own.disk.is_some_and(|disk| disk.state != state) {
                    let own = own.revised(|own| own.disk = Some(Disk { state }));
                    self.change_identity(own);
                    self.gossip();
                }
            }
            Input::Leave => {
                let members = self.foca.iter_members();
                let some = members.map(|record| Arc::clone(&record.id().peer));
                let some = some.sample(&mut self.rng, FANOUT.get());
                let _ = self.foca.leave_cluster(&mut self.runtime);
                self.left = true;
                self.gossip();
                // Also tell a few members by an exchange. A member that drains at the same time
                // changes its identity, and so ignores packets to the old one.
                for peer in some {
                    self.ask(Target::Peer(peer), Vec::new());
                }
            }
        }
        self.after_event();
    }

    /// Does the work that is due: probes, gossip and exchanges.
    pub fn on_timeout(&mut self, now: Duration) {
        if self.left {
            return;
        }
        self.runtime.set_now(now);
        self.runtime.postpone_late_timers();
        while let Some(timer) = self.runtime.due_timer() {
            if !self.is_refuted(&timer) {
                // foca recovers from its errors by itself, as documented.
                let _ = self.foca.handle_timer(timer, &mut self.runtime);
            }
        }
        if now >= self.exchange_at {
            self.exchange();
        }
        self.after_event();
    }

    /// Returns true for the timer of a suspicion that the suspect has refuted meanwhile. foca 2.0
    /// would still tell the suspect that it is down, and a healthy member would have to rejoin.
    fn is_refuted(&self, timer: &Timer<Identity>) -> bool {
        let mut all = self.foca.iter_membership_state();
        matches!(timer, Timer::ChangeSuspectToDown { member_id, incarnation, .. }
            if !all.any(|record| record.id() == member_id && record.incarnation() == *incarnation))
    }

    /// Records another node's opinion about this one. After the first bad opinion this node asks
    /// more nodes at once, so that it can stand aside before it is given partitions.
    fn hear(&mut self, from: NodeId, opinion: Opinion) {
        let FocaRuntime { now, health, .. } = &mut self.runtime;
        let was_in_doubt = health.is_in_doubt(*now);
        health.hear(*now, from, opinion);
        if !was_in_doubt && health.is_in_doubt(*now) {
            self.exchange_at = *now;
        }
    }

    /// Counts a refuted suspicion, and tells the others when this node has become unsteady or
    /// steady.
    fn check_health(&mut self) {
        let (now, incarnation) = (self.runtime.now, self.record_filter().incarnation);
        if std::mem::replace(&mut self.incarnation, incarnation) < incarnation {
            self.runtime.health.note_refutation(now);
        }
        let unstable = self.runtime.health.judge(now, &self.view);
        let own = self.foca.identity();
        if own.unstable != unstable && !own.draining && !self.left {
            let own = own.revised(|own| own.unstable = unstable);
            self.change_identity(own);
            self.gossip();
        }
    }

    /// Runs after each event: handles a rival, checks this node's health, and publishes a new view
    /// if the members have changed.
    fn after_event(&mut self) {
        self.handle_rival();
        self.check_health();
        let own = self.foca.identity().clone();
        if self.record_filter().set_identity(own) && !self.left {
            // After a change of identity foca probes nobody until it hears from somebody. An empty
            // update ends that.
            let none = std::iter::empty();
            let _ = self.foca.apply_many(none, false, &mut self.runtime);
        }
        let member_of = |record: Record| Member {
            state: record.state(),
            ..Member::clone(record.id())
        };
        let mut members: Vec<Member> = self.records().into_iter().map(member_of).collect();
        members.sort_by(|a, b| a.id.cmp(&b.id));
        self.record_filter().observe(self.runtime.now, &members);
        if self.accepted != self.view.accepted || members != self.view.members {
            let mut view = self.view.with_members(members);
            view.accepted = self.accepted;
            self.runtime
                .health
                .note_view(self.runtime.now, &self.view, &view);
            self.view = Arc::new(view);
            self.runtime
                .outputs
                .push_back(Output::ViewChanged(self.view()));
        }
    }

    /// Handles a later identity with this node's name.
    ///
    /// If it has the same address or is down, or if this node has not joined yet, it is a former
    /// process of this node and the clock was set back. Then this node takes a later generation.
    /// Otherwise a newer process runs elsewhere, and this one must stop. Only that process itself
    /// can say so, since other nodes may be malicious.
    fn handle_rival(&mut self) {
        let Some(Rival { record, first_hand }) = self.record_filter().rival.take() else {
            return;
        };
        let own = self.foca.identity().clone();
        if self.left || !record.id().supersedes(&own) {
            return;
        }
        let (by, peer) = (record.id().generation, Arc::clone(&record.id().peer));
        let was_us = peer == own.peer || record.state() == State::Down || !self.accepted;
        // `by.next()` is `None` for the greatest generation. No clock gives that value, so it is
        // from another process, which then keeps the name for ever.
        if let Some(next) = by.next()
            && was_us
        {
            self.change_identity(own.revised(|own| own.generation = next));
        } else if first_hand {
            self.runtime.outputs.clear();
            self.left = true;
            self.runtime
                .outputs
                .push_back(Output::Replaced { by, peer });
        } else if self.runtime.now >= self.ask_rival_at {
            // If that process does not answer, other nodes will find it down, and this node takes
            // its name back.
            self.ask_rival_at = self.runtime.now + ASK_RIVAL_EVERY;
            self.ask(Target::Peer(peer), Vec::new());
        }
    }

    fn change_identity(&mut self, identity: Identity) {
        // This fails only if the identity is unchanged, and each caller has raised the revision.
        let _ = self.foca.change_identity(identity, &mut self.runtime);
    }

    /// Spreads news of this node at once. foca would tell a few members, and leave the rest to
    /// them.
    fn gossip(&mut self) {
        for _ in 0..FANOUT.get() {
            let _ = self.foca.gossip(&mut self.runtime);
        }
    }

    /// Asks a live member, some that are suspect or down, and some seeds, or all seeds if there is
    /// no other member. A node that may be unsteady asks several live members.
    ///
    /// A node never stops asking its seeds: after a network partition only they know members of the
    /// other side.
    fn exchange(&mut self) {
        let alone = self.foca.num_members() == 0;
        let mut pause = EXCHANGE_INTERVAL;
        let (digest, members) = (self.digest(), &self.view.members);
        let has_changed = std::mem::replace(&mut self.exchanged, digest) != digest;
        // Compares texts. So a seed counts as missing if it is a name for several nodes, or not the
        // advertised address.
        let is_member = |seed: &String| {
            members
                .iter()
                .any(|member| *member.peer == **seed && member.state == MemberState::Alive)
        };
        let is_forming = has_changed || !self.seeds.iter().all(is_member);
        if alone || (is_forming && self.runtime.now < YOUNG) {
            pause = pause.min(EAGER_INTERVAL);
        }
        // Jitter, since nodes may have been started together.
        pause = pause.mul_f64(self.rng.random_range(0.8..=1.2));
        self.exchange_at = self.runtime.now + pause;
        let count = self.seeds.len();
        let seeds = (0..count).sample(&mut self.rng, if alone { count } else { ASKED_AT_ONCE });
        let live = if self.runtime.health.is_in_doubt(self.runtime.now) {
            self.foca.iter_members().sample(&mut self.rng, WITNESSES)
        } else {
            let one = self.foca.iter_members().choose(&mut self.rng);
            one.into_iter().collect()
        };
        let all = self.foca.iter_membership_state();
        let doubted = all.filter(|record| record.state() != State::Alive);
        let doubted = doubted.sample(&mut self.rng, ASKED_AT_ONCE);
        let members: Vec<Record> = live.into_iter().chain(doubted).cloned().collect();
        let known = if alone { self.records() } else { Vec::new() };
        for seed in seeds {
            self.ask(Target::Seed(seed), known.clone());
        }
        for member in members {
            let target = Target::Peer(Arc::clone(&member.id().peer));
            // Send the member its own record, so that it can refute being suspect or down. It may
            // have missed the gossip about that.
            self.ask(target, if alone { known.clone() } else { vec![member] });
        }
    }

    fn ask(&mut self, target: Target, members: Vec<Record>) {
        let exchange = self.exchange_with(members);
        self.runtime
            .outputs
            .push_back(Output::Exchange(target, exchange));
    }

    /// Returns this node's side of an exchange.
    fn exchange_with(&self, members: Vec<Record>) -> Exchange {
        Exchange {
            from: self.own_record(),
            digest: self.digest(),
            members,
            opinion: Opinion::default(),
        }
    }

    /// Handles the request of an exchange, and returns the answer.
    pub fn exchange_asked(&mut self, now: Duration, asked: Exchange) -> Exchange {
        let (known, from) = (asked.digest, asked.from.id().clone());
        if !self.left {
            self.runtime.set_now(now);
            if self.apply_exchange(asked) && !self.accepted && from.id != self.identity().id {
                // The caller now knows this node and may send clients to it. They are refused until
                // this node has joined, so ask back at once.
                let members = self.records();
                self.ask(Target::Peer(from.peer.clone()), members);
            }
            self.after_event();
        }
        let is_same = self.digest() == known;
        Exchange {
            opinion: self.runtime.health.opinion_of(now, &from.id, &self.view),
            ..self.exchange_with(if is_same { Vec::new() } else { self.records() })
        }
    }

    /// Takes over the records of another node. Returns false if that node's own record is refused.
    fn apply_exchange(&mut self, exchange: Exchange) -> bool {
        if !self.record_filter().validate(exchange.from.id()) {
            return false;
        }
        let mut records = exchange.members;
        records.retain(|record| {
            // Ignore unknown members that are down. Otherwise nodes would teach each other the dead
            // members that they have forgotten, and no node would ever forget one for good.
            let is_known = self.view.member(&record.id().id).is_some();
            let is_news = record.state() != State::Down || !self.accepted || is_known;
            let mut record_filter = self.record_filter();
            is_news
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
        let known = self.foca.iter_membership_state().cloned();
        known.chain([self.own_record()]).collect()
    }

    fn own_record(&self) -> Record {
        let state = if self.left { State::Down } else { State::Alive };
        let incarnation = self.record_filter().incarnation;
        Record::new(self.foca.identity().clone(), incarnation, state)
    }

    /// Fingerprint of all live members, including this node. It ignores suspicion, which changes
    /// too fast, and members that are down, which each node forgets at another time.
    pub fn digest(&self) -> u64 {
        let live = self.foca.iter_members().map(Record::id);
        let hashes = live.chain([self.foca.identity()]).map(|node| {
            let (generation, revision) = (node.generation.0, node.revision);
            xxh3_64(format!("{} {} {generation} {revision}", node.id, node.peer).as_bytes())
        });
        // The order of members differs from node to node.
        hashes.fold(0, u64::wrapping_add)
    }

    fn record_filter(&self) -> MutexGuard<'_, RecordFilter> {
        locked(&self.record_filter)
    }
}

/// The runtime for foca: it collects the packets to send, and keeps the timers.
#[derive(Debug, Default)]
struct FocaRuntime {
    now: Duration,
    outputs: VecDeque<Output>,
    /// Ordered by time, then in the order that foca demands.
    timers: BinaryHeap<Reverse<(Duration, Timer<Identity>)>>,
    health: Health,
}

impl FocaRuntime {
    fn set_now(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    fn next_timer(&self) -> Option<Duration> {
        self.timers.peek().map(|Reverse((at, _))| *at)
    }

    fn due_timer(&mut self) -> Option<Timer<Identity>> {
        self.next_timer().filter(|at| *at <= self.now)?;
        self.timers.pop().map(|Reverse((_, timer))| timer)
    }

    /// Postpones all timers by the delay of the earliest one, if that is long. A process that was
    /// stopped finds all timers due and its packets unread. It must read the packets before it
    /// suspects members. The delay also counts against its health.
    pub fn postpone_late_timers(&mut self) {
        let earliest = self.next_timer().unwrap_or(self.now);
        let missed = self.now.saturating_sub(earliest);
        self.health
            .note_timers(self.now, missed.saturating_sub(LATE));
        if missed > LATE {
            let timers = std::mem::take(&mut self.timers).into_iter();
            let later = timers.map(|Reverse((at, timer))| Reverse((at + missed, timer)));
            self.timers = later.collect();
        }
    }
}

impl Runtime<Identity> for &mut FocaRuntime {
    fn notify(&mut self, _: Notification<'_, Identity>) {
        // `Membership::after_event` finds all changes.
    }

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        let packet = Bytes::copy_from_slice(data);
        self.outputs
            .push_back(Output::Send(to.peer.clone(), packet));
    }

    fn submit_after(&mut self, event: Timer<Identity>, after: Duration) {
        let after = match event {
            Timer::ProbeRandomMember(_)
            | Timer::SendIndirectProbe { .. }
            | Timer::ChangeSuspectToDown { .. } => after.mul_f64(self.health.stretch(self.now)),
            // Gossip keeps its pace, because it carries the refutations.
            _ => after,
        };
        self.timers.push(Reverse((self.now + after, event)));
    }
}
