//! Immutable snapshots of the gossip membership, each with the ring built from it.

use std::sync::{Arc, LazyLock, OnceLock};

use ringpost_base::config::address;
use ringpost_base::id::{Generation, NodeId, ZoneName};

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
    /// Whether the node is shutting down. It is still alive, but no longer on the ring.
    pub draining: bool,
    /// Whether the node's clients have moved, so that it is about to leave.
    pub leaving: bool,
    /// Whether the node is draining but expected to return at the same address.
    pub restarts: bool,
    /// Why the node is asking to be left off the ring temporarily. [`View::is_excluded`] reports
    /// whether it actually is.
    pub unstable: Option<Unstable>,
    pub metadata: Metadata,
    pub state: MemberState,
}

/// What a node's mode advertises about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Metadata {
    /// Whether the node can do an owner's work. An unfit node is off the ring, unless all are unfit.
    pub is_fit: bool,
    /// How many stable members must remain for the unstable ones to be left off the ring. The
    /// highest value among the live members applies. At most [`PREFERENCE_MAX`](super::PREFERENCE_MAX).
    pub stable_min: u8,
    /// At most [`Self::DATA_BYTES_MAX`] bytes that only the mode can read. Gossip does not validate
    /// them.
    pub data: Arc<[u8]>,
}

impl Metadata {
    /// Keeps member records small, because every packet has at least two.
    pub const DATA_BYTES_MAX: usize = 256;
}

impl Default for Metadata {
    fn default() -> Self {
        Self {
            is_fit: true,
            stable_min: 1,
            data: Arc::default(),
        }
    }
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

impl Member {
    /// Returns the first record of a process: alive, with weight 1 and no zone.
    pub fn new(id: NodeId, generation: Generation, peer: &str, url: &str) -> Self {
        Self {
            id,
            generation,
            revision: 0,
            peer: peer.into(),
            url: url.into(),
            weight: 1,
            zone: None,
            draining: false,
            leaving: false,
            restarts: false,
            unstable: None,
            metadata: Metadata::default(),
            state: MemberState::Alive,
        }
    }

    /// Returns true if the node is up and is not draining.
    fn is_eligible(&self) -> bool {
        self.state != MemberState::Down && !self.draining
    }

    /// Returns true if the node is up, is not draining, and is fit.
    pub fn can_own(&self) -> bool {
        self.is_eligible() && self.metadata.is_fit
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
/// majority and reach [`Metadata::stable_min`], or they would become overloaded in turn.
fn can_exclude_unstable(members: &[Member]) -> bool {
    let live = members
        .iter()
        .filter(|member| member.state != MemberState::Down);
    let stable_min = live
        .map(|member| member.metadata.stable_min)
        .max()
        .unwrap_or(1);
    let eligible = || members.iter().filter(|member| member.can_own());
    let stable = eligible()
        .filter(|member| member.unstable.is_none())
        .count();
    stable >= usize::from(stable_min) && 2 * stable > eligible().count()
}

impl View {
    /// Creates the view of node `me`.
    ///
    /// The ring consists of the members that are neither down nor draining. It
    /// omits [excluded](Self::is_excluded) members. It also omits those that are not fit, unless
    /// that would leave none.
    ///
    /// # Panics
    ///
    /// Panics if two members on the ring have the same ID.
    pub fn new(me: NodeId, seed: Seed, partitions: Partitions, mut members: Vec<Member>) -> Self {
        members.sort_by(|a, b| a.id.cmp(&b.id));
        let mut member_indexes = Vec::new();
        let mut nodes = Vec::new();
        let are_all_unfit = !members.iter().any(Member::can_own);
        let excludes_unstable = can_exclude_unstable(&members);
        for (index, member) in members.iter().enumerate() {
            let is_left_off = excludes_unstable && member.unstable.is_some();
            let is_fit = member.can_own() || are_all_unfit && member.is_eligible();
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
        self.excludes_unstable && member.unstable.is_some() && member.can_own()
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

    /// Returns a key's desired owner, or `None` if the ring is empty.
    #[inline]
    pub fn owner(&self, key: &str) -> Option<&Member> {
        self.preference(key).next()
    }

    /// Returns a key's desired owner, followed by its successors.
    pub fn preference(&self, key: &str) -> impl Iterator<Item = &Member> {
        let member_indexes = self.preference_indexes(self.partition(key));
        member_indexes.map(|index| &self.members[index])
    }

    /// Returns the partition of a key.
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

    /// Returns the nodes on the ring, sorted by ID, without building the ring.
    pub fn ring_nodes(&self) -> &[RingNode] {
        &self.nodes
    }

    /// Returns the fraction of all keys that a member should own, from 0 to 1.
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
