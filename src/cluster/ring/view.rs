//! An immutable snapshot of the members, with the ring built from them.

use std::sync::{Arc, LazyLock};

use ringpost_base::config::address;
use ringpost_base::id::{Generation, NodeId, ZoneName};

use super::uneven::UnevenZones;
use super::{PartitionId, Partitions, Ring, RingNode, Seed};

/// The state of a member as this node knows it. A suspect stays on the ring, and has some time to
/// refute the suspicion.
pub use foca::State as MemberState;

/// A node as the others see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    /// Grows at every start.
    pub generation: Generation,
    /// Grows within a generation when a field changes or the node rejoins.
    pub revision: u32,
    /// `host:port` for other nodes.
    pub peer: Arc<str>,
    /// The URL at which clients reach the node.
    pub url: Arc<str>,
    /// Share of the ring, relative to other members.
    pub weight: u16,
    /// The node's `--zone`.
    pub zone: Option<ZoneName>,
    /// The node's `--replicas`. The highest value of all live members counts.
    pub replicas: u8,
    /// The node is about to stop: alive, but not on the ring.
    pub draining: bool,
    /// The node's clients have moved, so it gives up its places in the partition map.
    pub leaving: bool,
    /// The node drains, and is expected back with its data directory.
    pub restarts: bool,
    /// Why the node asks to be left off the ring for now. [`View::stands_aside`] says whether it
    /// is.
    pub unstable: Option<Unstable>,
    /// The node's data directory, if it has one.
    pub disk: Option<Disk>,
    pub state: MemberState,
}

/// Why a member should hold no partitions until it has been steady for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unstable {
    /// It stands still for much of its time, and most other nodes do not.
    Slow,
    /// It has crashed or was cut off several times in a row.
    Flapping,
}

impl Unstable {
    /// Returns the word for operators.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Slow => "slow",
            Self::Flapping => "flapping",
        }
    }
}

/// What a member is about to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    Stay,
    /// It drains, and is expected back with its copies. They stay in sync while its clients move.
    RestartSoon,
    /// Its clients have moved, so stand-ins take the places of its copies.
    RestartNow,
    /// It drains, and others take its copies for good.
    Leave,
    /// It is unsteady, so stand-ins take the places of its copies, as if it were absent.
    StandAside,
}

impl Intent {
    /// Returns true if the member drains, and is expected back.
    pub fn is_restart(self) -> bool {
        matches!(self, Self::RestartSoon | Self::RestartNow)
    }

    /// Returns true if no commit should wait for the member any more.
    pub fn yields_to_temp_replicas(self) -> bool {
        matches!(self, Self::RestartNow | Self::StandAside)
    }
}

impl Member {
    /// Returns what the node is about to do, or was when it went down.
    pub fn intent(&self) -> Intent {
        match (self.draining, self.restarts, self.leaving) {
            (false, ..) => Intent::Stay,
            (true, true, false) => Intent::RestartSoon,
            (true, true, true) => Intent::RestartNow,
            (true, false, _) => Intent::Leave,
        }
    }

    /// Returns true if the node lives, stays, and can store messages.
    pub fn takes_copies(&self) -> bool {
        self.state != MemberState::Down && !self.draining && !self.rejects_copies()
    }

    /// Returns true if the node can confirm no message, because its disk has failed under
    /// `--sync always`.
    pub fn rejects_copies(&self) -> bool {
        self.disk
            .is_some_and(|disk| disk.state == DiskState::Rejecting)
    }
}

/// The data directory of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    pub state: DiskState,
}

/// Whether a member can write to its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskState {
    Working,
    /// Writes fail. The node keeps its copies in memory.
    Failed,
    /// Writes fail under `--sync always`. The node holds no copies, and only serves sessions.
    Rejecting,
}

/// A ring that is built on first use. Building takes milliseconds and views come in bursts, so the
/// publisher of a view builds its ring beforehand ([`LazyLock::force`]).
pub type LazyRing = LazyLock<Ring, Box<dyn FnOnce() -> Ring + Send>>;

/// The members and the ring at one moment.
pub struct View {
    pub me: NodeId,
    /// All members, sorted by id. Includes this node and members that are down.
    pub members: Vec<Member>,
    /// This node has received the member list of another node. Until then `members` may be
    /// incomplete.
    pub accepted: bool,
    pub seed: Seed,
    pub partitions: Partitions,
    pub ring: Arc<LazyRing>,
    /// The nodes of the ring, sorted by id.
    nodes: Vec<RingNode>,
    /// The index in `members` of each of `nodes`.
    member_indexes: Vec<usize>,
    /// The normalized URL of each of `members`.
    normalized_urls: Vec<String>,
    /// The unsteady members are left off the ring.
    spares_unstable: bool,
}

/// Returns true if the unsteady members can be left off the ring: the steady ones can hold all
/// copies, and are the majority. Otherwise the steady ones would become overloaded in their turn.
fn can_spare_unstable(members: &[Member]) -> bool {
    let live = members
        .iter()
        .filter(|member| member.state != MemberState::Down);
    let replicas = live.map(|member| member.replicas).max().unwrap_or(1);
    let able = || members.iter().filter(|member| member.takes_copies());
    let steady = able().filter(|member| member.unstable.is_none()).count();
    steady >= usize::from(replicas) && 2 * steady > able().count()
}

impl View {
    /// Creates the view of the node `me`. The ring has the members that are neither down nor
    /// draining, whose ids must differ. It leaves out those that refuse copies, unless all of them
    /// do, and those that [stand aside](Self::stands_aside).
    pub fn new(me: NodeId, seed: Seed, partitions: Partitions, mut members: Vec<Member>) -> Self {
        members.sort_by(|a, b| a.id.cmp(&b.id));
        let (mut member_indexes, mut nodes) = (Vec::new(), Vec::new());
        let all_reject = !members.iter().any(Member::takes_copies);
        let spares_unstable = can_spare_unstable(&members);
        for (index, member) in members.iter().enumerate() {
            let stays = member.state != MemberState::Down && !member.draining;
            let is_spared = spares_unstable && member.unstable.is_some();
            if stays && !is_spared && (all_reject || !member.rejects_copies()) {
                member_indexes.push(index);
                nodes.push(RingNode {
                    id: member.id.clone(),
                    weight: member.weight,
                    zone: member.zone.clone(),
                });
            }
        }
        let distinct = nodes.windows(2).all(|pair| pair[0].id != pair[1].id);
        assert!(distinct, "two live members have the same id");
        let ring_nodes = nodes.clone();
        let build = move || Ring::build(seed, partitions, ring_nodes);
        let normalized_urls = members.iter().map(|member| address::place_of(&member.url));
        Self {
            me,
            normalized_urls: normalized_urls.collect(),
            members,
            accepted: false,
            seed,
            partitions,
            ring: Arc::new(LazyLock::new(Box::new(build))),
            nodes,
            member_indexes,
            spares_unstable,
        }
    }

    /// Returns true if a member is off the ring only because it is unsteady. It returns to the ring
    /// at once if too few steady members are left.
    pub fn stands_aside(&self, member: &Member) -> bool {
        self.spares_unstable && member.unstable.is_some() && member.takes_copies()
    }

    /// This node's view of other members. Keeps the ring if it has the same nodes.
    #[must_use]
    pub fn with_members(&self, members: Vec<Member>) -> Self {
        let mut view = Self::new(self.me.clone(), self.seed, self.partitions, members);
        if view.nodes == self.nodes {
            view.ring = Arc::clone(&self.ring);
        }
        view
    }

    /// The node that should own a user; `None` on an empty ring.
    #[inline]
    pub fn owner(&self, user: &str) -> Option<&Member> {
        self.preference(user).next()
    }

    /// The node that should own a user, then its successors.
    pub fn preference(&self, user: &str) -> impl Iterator<Item = &Member> {
        let member_indexes = self.home(self.partition(user));
        member_indexes.map(|index| &self.members[index])
    }

    /// Returns the partition of a user id or room name.
    #[inline]
    pub fn partition(&self, name: &str) -> PartitionId {
        self.ring.partition(name.as_bytes())
    }

    /// Returns the ring's order of preference for a partition, as indexes of `members`.
    pub fn home(&self, partition: PartitionId) -> impl Iterator<Item = usize> + Clone {
        let indexes = self.ring.preference(partition).iter();
        indexes.map(|index| self.member_indexes[usize::from(*index)])
    }

    /// Returns a member, also one that is down.
    pub fn member(&self, id: &NodeId) -> Option<&Member> {
        let index = self
            .members
            .binary_search_by(|member| member.id.cmp(id))
            .ok()?;
        self.members.get(index)
    }

    /// The other live members with the URL of `id`, as behind a load balancer.
    pub fn at_url_of(&self, id: &NodeId) -> impl Iterator<Item = &Member> {
        let index = self.members.binary_search_by(|member| member.id.cmp(id));
        let url = index.ok().map(|index| &self.normalized_urls[index]);
        let members = self.members.iter().zip(&self.normalized_urls);
        let others = members.filter(move |(member, at)| {
            Some(*at) == url && member.id != *id && member.state != MemberState::Down
        });
        others.map(|(member, _)| member)
    }

    /// This node; `None` once it has left.
    pub fn me(&self) -> Option<&Member> {
        self.member(&self.me)
    }

    /// Returns what is wrong with the zones of the ring's nodes, if anything.
    pub fn uneven_zones(&self) -> Option<UnevenZones> {
        UnevenZones::among(&self.nodes)
    }

    /// The share of all users that a member should own, 0 to 1.
    pub fn share(&self, id: &NodeId) -> f64 {
        let index = self.nodes.binary_search_by(|node| node.id.cmp(id));
        index.map_or(0.0, |index| self.ring.share(index))
    }
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("View")
            .field("me", &self.me)
            .field("members", &self.members)
            .finish_non_exhaustive()
    }
}
