//! Immutable snapshots of the gossip membership, each with the ring built from it.

use std::sync::{Arc, LazyLock, OnceLock};

use ringpost_base::config::address;
use ringpost_base::id::{Generation, NodeId, ZoneName};

use super::uneven::UnevenZones;
use super::{PartitionId, Partitions, Ring, RingNode, Seed};

/// A member's liveness, as seen by this node. A suspect member stays on the ring while it has time
/// to refute the suspicion.
pub use foca::State as MemberState;

/// The properties that a node advertises through gossip, together with its liveness.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    /// Increases every time the node starts.
    pub generation: Generation,
    /// Increases within a generation whenever a field changes or the node rejoins.
    pub revision: u32,
    /// The peer address, as `host:port`.
    pub peer: Arc<str>,
    /// The URL that clients connect to.
    pub url: Arc<str>,
    /// The node's share of the ring relative to other members.
    pub weight: u16,
    /// The node's `--zone`.
    pub zone: Option<ZoneName>,
    /// The node's `--replicas`. The cluster uses the highest value among the live members.
    pub replicas: u8,
    /// Whether the node is shutting down. It is still alive, but no longer on the ring.
    pub draining: bool,
    /// Whether the node's clients have moved, so that it is withdrawing from its partition entries.
    pub leaving: bool,
    /// Whether the node is draining but expected to return with its data directory.
    pub restarts: bool,
    /// Why the node is asking to be left off the ring temporarily. [`View::is_excluded`] reports
    /// whether it actually is.
    pub unstable: Option<Unstable>,
    /// The node's data directory, if it has one.
    pub disk: Option<Disk>,
    /// The health of the app behind the node, if it is a proxy.
    pub app: Option<AppState>,
    pub standing: Standing,
    pub state: MemberState,
}

/// How far a member has come in joining. Only one with [full](Self::FULL) standing can be on the
/// ring. A node that starts with full standing keeps it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standing {
    /// Whether the node has joined a serving node or started a ring.
    pub is_serving: bool,
    /// Whether a peer has reached the node since it started or was last declared down. A serving
    /// node that no peer answers needs no such proof.
    pub is_reached: bool,
}

impl Standing {
    pub const NONE: Self = Self {
        is_serving: false,
        is_reached: false,
    };
    pub const FULL: Self = Self {
        is_serving: true,
        is_reached: true,
    };
}

/// The health of the app behind a proxy node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppState {
    /// It passed its last check.
    Passing,
    /// It failed its last check, but has not been failing for long.
    Failing,
    /// It has not passed a check yet, or has failed for too long. The node is off the ring, unless
    /// every app is down.
    Down,
}

/// Why a member should hold no partitions until it has been stable for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unstable {
    /// It is stalled for much of the time, while most other nodes are not.
    Slow,
    /// It has crashed or been disconnected several times in a row.
    Flapping,
}

impl Unstable {
    /// Returns the label shown to operators.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Slow => "slow",
            Self::Flapping => "flapping",
        }
    }
}

/// What a member is about to do, which determines what happens to its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    Stay,
    /// Draining, and expected to return. Its replicas stay in sync while its clients move.
    RestartSoon,
    /// Like `RestartSoon`, but its clients have moved, so temporary replicas take over.
    RestartNow,
    /// Draining, and other nodes take over its replicas permanently.
    Leave,
    /// Unstable, so temporary replicas take over as if it were down.
    Excluded,
}

impl Intent {
    /// Returns true if the member is draining but expected to return.
    pub fn is_restart(self) -> bool {
        matches!(self, Self::RestartSoon | Self::RestartNow)
    }

    /// Returns true if commits should no longer wait for the member.
    pub fn yields_to_temp_replicas(self) -> bool {
        matches!(self, Self::RestartNow | Self::Excluded)
    }
}

impl Member {
    /// Returns what the node is about to do. For a node that is down, this is its last announced
    /// intent.
    pub fn intent(&self) -> Intent {
        match (self.draining, self.restarts, self.leaving) {
            (false, ..) => Intent::Stay,
            (true, true, false) => Intent::RestartSoon,
            (true, true, true) => Intent::RestartNow,
            (true, false, _) => Intent::Leave,
        }
    }

    /// Returns true if the node is up, has joined, and is not draining.
    fn is_eligible(&self) -> bool {
        self.state != MemberState::Down && !self.draining && self.standing == Standing::FULL
    }

    /// Returns true if the node is eligible for the ring, and both its disk and its app work.
    pub fn accepts_replicas(&self) -> bool {
        self.is_eligible() && !self.rejects_replicas() && self.app != Some(AppState::Down)
    }

    /// Returns true if the node cannot acknowledge messages because its disk has failed under
    /// `--sync always`.
    pub fn rejects_replicas(&self) -> bool {
        self.disk
            .is_some_and(|disk| disk.state == DiskState::Rejecting)
    }
}

/// One run of a node, from start to exit. State from earlier generations no longer exists.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerId {
    pub node: NodeId,
    pub generation: Generation,
}

impl From<&Member> for PeerId {
    fn from(member: &Member) -> Self {
        Self {
            node: member.id.clone(),
            generation: member.generation,
        }
    }
}

/// A member's data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    pub state: DiskState,
}

/// Whether a member can write to its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskState {
    Working,
    /// Writes are failing. The node keeps its replicas in memory.
    Failed,
    /// Writes are failing under `--sync always`. The node holds no replicas and only serves
    /// sessions.
    Rejecting,
}

/// A ring that is built on first use. Building takes milliseconds and views arrive in bursts, so
/// the publisher of a view builds its ring in advance with [`LazyLock::force`].
pub type LazyRing = LazyLock<Ring, Box<dyn FnOnce() -> Ring + Send>>;

/// A snapshot of the members and the ring, as seen by one node.
pub struct View {
    pub me: NodeId,
    /// All members, sorted by ID, including this node and members that are down.
    pub members: Vec<Member>,
    /// Whether this node has received a peer's member list. Until then, `members` may be
    /// incomplete.
    pub accepted: bool,
    /// How often this node has learned that it was declared down. The members and the ring may look
    /// the same afterward, although the others have acted without it.
    pub rejoins: u32,
    pub seed: Seed,
    pub partitions: Partitions,
    pub ring: Arc<LazyRing>,
    /// The nodes on the ring, sorted by ID.
    nodes: Vec<RingNode>,
    /// Maps an index into `nodes` to the corresponding index into `members`.
    member_indexes: Vec<usize>,
    /// The normalized URL of each element of `members`, computed on first use.
    normalized_urls: OnceLock<Vec<String>>,
    /// Whether unstable members are left off the ring.
    excludes_unstable: bool,
}

/// Returns true if the unstable members can be left off the ring. The stable members must be a
/// majority and be able to hold all replicas, or they would become overloaded in turn.
fn can_exclude_unstable(members: &[Member]) -> bool {
    let live = members
        .iter()
        .filter(|member| member.state != MemberState::Down);
    let replicas = live.map(|member| member.replicas).max().unwrap_or(1);
    let eligible = || members.iter().filter(|member| member.accepts_replicas());
    let stable = eligible()
        .filter(|member| member.unstable.is_none())
        .count();
    stable >= usize::from(replicas) && 2 * stable > eligible().count()
}

impl View {
    /// Creates the view of node `me`.
    ///
    /// The ring consists of the members that have joined, and are neither down nor draining. It
    /// omits [excluded](Self::is_excluded) members. It also omits those that reject replicas or
    /// whose app is down, unless that would leave none.
    ///
    /// # Panics
    ///
    /// Panics if two members on the ring have the same ID.
    pub fn new(me: NodeId, seed: Seed, partitions: Partitions, mut members: Vec<Member>) -> Self {
        members.sort_by(|a, b| a.id.cmp(&b.id));
        let mut member_indexes = Vec::new();
        let mut nodes = Vec::new();
        let are_all_unfit = !members.iter().any(Member::accepts_replicas);
        let excludes_unstable = can_exclude_unstable(&members);
        for (index, member) in members.iter().enumerate() {
            let is_left_off = excludes_unstable && member.unstable.is_some();
            let is_fit = member.accepts_replicas() || are_all_unfit && member.is_eligible();
            if is_fit && !is_left_off {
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
        Self {
            me,
            normalized_urls: OnceLock::new(),
            members,
            accepted: false,
            rejoins: 0,
            seed,
            partitions,
            ring: Arc::new(LazyLock::new(Box::new(build))),
            nodes,
            member_indexes,
            excludes_unstable,
        }
    }

    /// Returns true if `member` is off the ring only because it is unstable. It returns to the ring
    /// immediately if too few stable members remain.
    pub fn is_excluded(&self, member: &Member) -> bool {
        self.excludes_unstable && member.unstable.is_some() && member.accepts_replicas()
    }

    /// Returns a view with a new member list. The ring is reused if its nodes are unchanged.
    #[must_use]
    pub fn with_members(&self, members: Vec<Member>) -> Self {
        let mut view = Self::new(self.me.clone(), self.seed, self.partitions, members);
        if view.nodes == self.nodes {
            view.ring = Arc::clone(&self.ring);
        }
        view
    }

    /// Returns a user's desired owner, or `None` if the ring is empty.
    #[inline]
    pub fn owner(&self, user: &str) -> Option<&Member> {
        self.preference(user).next()
    }

    /// Returns a user's desired owner, followed by its successors.
    pub fn preference(&self, user: &str) -> impl Iterator<Item = &Member> {
        let member_indexes = self.preference_indexes(self.partition(user));
        member_indexes.map(|index| &self.members[index])
    }

    /// Returns the partition of a user ID or room name.
    #[inline]
    pub fn partition(&self, name: &str) -> PartitionId {
        self.ring.partition(name.as_bytes())
    }

    /// Returns a partition's preference list as indexes into `members`.
    pub fn preference_indexes(
        &self,
        partition: PartitionId,
    ) -> impl Iterator<Item = usize> + Clone {
        self.ring
            .preference(partition)
            .iter()
            .map(|index| self.member_indexes[usize::from(*index)])
    }

    /// Looks up a member, including one that is down.
    pub fn member(&self, id: &NodeId) -> Option<&Member> {
        let index = self
            .members
            .binary_search_by(|member| member.id.cmp(id))
            .ok()?;
        self.members.get(index)
    }

    /// Returns the other live members that advertise the same client URL as `id`, as nodes behind a
    /// load balancer do.
    pub fn sharing_url_with(&self, id: &NodeId) -> impl Iterator<Item = &Member> {
        let index = self.members.binary_search_by(|member| member.id.cmp(id));
        let normalize = |member: &Member| address::canonical_url(&member.url);
        let urls = self
            .normalized_urls
            .get_or_init(|| self.members.iter().map(normalize).collect());
        let url = index.ok().map(|index| &urls[index]);
        let others = self.members.iter().zip(urls).filter(move |(member, at)| {
            Some(*at) == url && member.id != *id && member.state != MemberState::Down
        });
        others.map(|(member, _)| member)
    }

    /// Returns this node's own record, or `None` once it has left.
    pub fn me(&self) -> Option<&Member> {
        self.member(&self.me)
    }

    /// Checks whether the zones on the ring are unbalanced.
    pub fn uneven_zones(&self) -> Option<UnevenZones> {
        UnevenZones::check(&self.nodes)
    }

    /// Returns the fraction of all users that a member should own, from 0 to 1.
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
