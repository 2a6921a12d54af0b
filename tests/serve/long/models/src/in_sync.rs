//! A model of one partition on three nodes: its map entry, its owner, the in-sync set and one
//! temporary replica.
//!
//! The map is assumed to be consistent: it is a single list of entries, of which each node has seen
//! a prefix. [`crate::bootstrap`] checks that assumption. The coordinator can elect any in-sync
//! replica at any time.
//!
//! A request between two nodes and its response form one atomic step. The model therefore relies on
//! the command numbers of rule 6, which make nodes ignore superseded requests. Proposals to the map
//! are asynchronous, and can arrive after their sender has crashed.
//!
//! A durable node has two directories and mounts one at a time. The second starts out empty, like
//! the mount point of a volume that is attached late. Removal without `--accept-loss` is equivalent
//! to unmounting: the directory is missing, and may return.

use arrayvec::ArrayVec;
use stateright::{Model, Property};

use crate::check::require;
use crate::set::Set;

const NODES: usize = 3;
/// Capacities of the arrays in the state.
const OPERATIONS_MAX: usize = 3;
const ENTRIES_MAX: usize = 5;

const ONE_HISTORY: &str = "all committed operations form one history";
const IN_SYNC_IS_COMPLETE: &str = "each in-sync replica has all committed operations";
const TEMP_REPLICA_HAS_SUFFIX: &str =
    "a temporary replica has all committed operations after its base";
const LISTED_REPLICAS_AGREE: &str = "listed replicas never conflict";
const READS_ARE_FRESH: &str =
    "an owner whose replicas confirm its epoch has all committed operations";
const NO_LOSS: &str =
    "intact directories lose no committed operation without an operator's consent";
const AWAITS_DIRECTORIES: &str =
    "no partition continues without the operations on a missing directory that it relies on";
const RESUMES: &str = "a partition reopens after all its in-sync directories were missing";
const FAILS_OVER: &str = "a later owner commits an operation";
const IS_REBUILT: &str = "a rebuild recovers operations whose in-sync replicas are all gone";
const ANNOUNCES_LOSS: &str = "a partition announces a loss";
const COMMITS_AFTER_LOSS: &str = "a partition commits an operation after a loss";

/// The model's configuration: the bounds of the search, and an optional planted bug.
#[derive(Debug, Clone, Copy)]
struct Partition {
    /// The size of the initial in-sync set.
    replicas: usize,
    min_copies: usize,
    /// Maximum number of client operations after the initial one.
    operations: u8,
    /// Maximum number of changes to the partition's entry.
    changes: usize,
    /// Maximum number of restarts with an intact disk.
    restarts: u8,
    /// Maximum number of restarts without a disk, or with a disk that lost its latest operations.
    losses: u8,
    /// Maximum number of times that an initial replica restarts on its other directory. If nonzero,
    /// the nodes are durable, and a loss models a power failure or a damaged file.
    swaps: u8,
    /// Maximum number of uses of `ringpost remove --accept-loss`.
    consents: u8,
    bug: Option<Bug>,
}

/// A planted bug, which omits one rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    OwnerIgnoresItsProposal,
    ProposalIgnoresVersion,
    LaggingReplicaIsListed,
    AnyReplicaIsElected,
    MapListsNodeIds,
    ReplicaAcceptsOldEpoch,
    RestartKeepsEpoch,
    RestartForgetsEpoch,
    OwnerWritesBeforeItOpens,
    ReadsAreNotConfirmed,
    TempReplicaIsNotFenced,
    FormerReplicaIsNotCompared,
    ReplicaContinuesAfterLoss,
    EmptyDirectoryReplacesTheOld,
    DirectoryReturnsAsNewIncarnation,
    FormerReplicaIsNotAwaited,
    OnlyLastIncarnationIsAwaited,
    ConsentCoversAllDirectories,
}

/// Identifies a diskless process or an intact disk. Numbers are never reused.
type Incarnation = usize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Operation {
    epoch: u8,
    /// Distinguishes operations for the invariants only. Nodes compare just epochs and offsets.
    content: u8,
}

/// The content of an operation that was lost in an unclean recovery.
const LOST: u8 = u8::MAX;

type Log = ArrayVec<Operation, OPERATIONS_MAX>;

/// Returns true if `log` contains the position at which `start` ends. This is the only comparison
/// of two replicas that nodes can make.
fn continues(log: &[Operation], start: &[Operation]) -> bool {
    let Some(last) = start.last() else {
        return true;
    };
    log.get(start.len() - 1)
        .is_some_and(|same| same.epoch == last.epoch)
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct TempReplica {
    incarnation: Incarnation,
    /// Represents the position after which the temporary replica holds every operation.
    base: Log,
}

/// The map's state for the partition.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Entry {
    epoch: u8,
    owner: Option<Incarnation>,
    in_sync: Set,
    temp_replica: Option<TempReplica>,
    /// The epoch of the last unclean recovery, or 0 if there was none.
    loss_epoch: u8,
}

impl Entry {
    fn listed(&self) -> Set {
        let temp_replica = self
            .temp_replica
            .iter()
            .map(|temp_replica| temp_replica.incarnation);
        temp_replica.fold(self.in_sync, Set::with)
    }

    fn in_next_epoch(&self, owner: Option<Incarnation>) -> Self {
        Self {
            epoch: self.epoch + 1,
            owner,
            ..self.clone()
        }
    }
}

/// A replica's latest acknowledgment to the owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Ack {
    incarnation: Incarnation,
    end: usize,
    gap: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Owner {
    /// The number of committed operations. `None` until the owner opens the partition.
    committed: Option<usize>,
    /// Indexed by node.
    acks: [Option<Ack>; NODES],
    /// The replicas listed in the owner's pending proposal.
    proposed: Option<Set>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Node {
    incarnation: Incarnation,
    /// The earlier incarnations of this directory, which an entry may still list.
    predecessors: Set,
    /// The index of the newest entry that this node has seen.
    seen: usize,
    log: Log,
    /// The number of operations at the start of `log` that the replica lacks. It knows only their
    /// positions.
    gap: usize,
    /// The last unclean recovery that preceded the creation of this replica. See
    /// [`Entry::loss_epoch`].
    loss_epoch: u8,
    owner: Option<Owner>,
}

impl Node {
    fn incarnations(&self) -> Set {
        self.predecessors.with(self.incarnation)
    }

    fn stores(&self, operation: Operation) -> bool {
        self.log[self.gap..].contains(&operation)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    /// Every version of the partition's entry, oldest first.
    map: ArrayVec<Entry, ENTRIES_MAX>,
    nodes: [Node; NODES],
    /// Each node's unmounted directory, unless an operator has abandoned it.
    missing: [Option<Box<Node>>; NODES],
    /// The proposals in flight to the coordinator, indexed by sender.
    proposals: [Option<Entry>; NODES],
    /// This field and the next four count events, to enforce the bounds in [`Partition`].
    operations: u8,
    restarts: u8,
    losses: u8,
    swaps: u8,
    consents: u8,
    /// History variable: everything that any owner has committed since the last unclean recovery.
    committed: Log,
    /// History variable: whether an owner committed something that conflicts with `committed`.
    has_two_histories: bool,
    /// History variable: whether an unclean recovery dropped data that a missing directory holds.
    has_abandoned_data: bool,
    /// History variable: the last epoch in which no in-sync directory was mounted.
    outage_epoch: Option<u8>,
}

/// A state transition. Unless named otherwise, numbers are node indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// A node sees the entry at `index`, in which it is the owner. Other entries only make a node
    /// reject more requests, so it sees those when a request forces it to.
    Learn {
        node: usize,
        index: usize,
    },
    /// An owner applies a client's operation.
    Append(usize),
    /// One operation is sent to whichever of the two nodes lacks it, and the replica acknowledges
    /// its state.
    Replicate {
        owner: usize,
        replica: usize,
    },
    /// A replica is reset, and follows the owner from the last committed operation.
    Follow {
        owner: usize,
        replica: usize,
    },
    /// A replica is backfilled from a snapshot.
    Backfill {
        owner: usize,
        replica: usize,
    },
    Commit(usize),
    /// An owner proposes adding an in-sync or temporary replica, dropping a replica, or both.
    Propose {
        owner: usize,
        adds: Option<usize>,
        drops: Option<Incarnation>,
    },
    /// A node's proposal reaches the coordinator.
    Apply(usize),
    Elect(usize),
    /// The coordinator starts an epoch without an owner.
    Fence,
    /// A node applies the temporary replica's operations to its former replica, and proposes itself
    /// as the owner.
    Rebuild(usize),
    /// The partition resumes from a node's replica after a loss.
    RecoverUnclean(usize),
    Restart(usize),
    /// A node restarts with only its first `kept` operations.
    Lose {
        node: usize,
        kept: usize,
    },
    /// A node restarts on its other directory.
    Swap(usize),
    /// An operator abandons a node's missing directory, which can then never rejoin.
    AcceptLoss(usize),
}

impl State {
    fn newest(&self) -> &Entry {
        self.map.last().expect("the map is never empty")
    }

    fn entry_at(&self, node: usize) -> &Entry {
        &self.map[self.nodes[node].seen]
    }

    /// Returns the node that runs `incarnation`, or `None` if it is gone.
    fn node_of(&self, incarnation: Incarnation) -> Option<usize> {
        self.nodes
            .iter()
            .position(|node| node.incarnation == incarnation)
    }

    fn replicas_of(&self, incarnations: Set) -> impl Iterator<Item = &Node> {
        self.nodes
            .iter()
            .filter(move |node| incarnations.contains(node.incarnation))
    }

    fn missing(&self) -> impl Iterator<Item = &Node> {
        self.missing.iter().filter_map(Option::as_deref)
    }

    /// Returns the listed incarnations, plus those that have been in sync since the entry last had
    /// no temporary replica. The partition relies on these former replicas for its older data (rule
    /// 8).
    fn relied_on(&self) -> Set {
        let complete = self
            .map
            .iter()
            .rposition(|entry| entry.temp_replica.is_none());
        self.map[complete.expect("the first entry has no temporary replica")..]
            .iter()
            .map(|entry| entry.in_sync)
            .fold(self.newest().listed(), Set::union)
    }

    /// Returns true if a missing directory that the partition relies on has a committed operation
    /// that this node lacks.
    fn would_abandon_data(&self, node: usize) -> bool {
        self.missing()
            .filter(|directory| directory.incarnations().intersects(self.relied_on()))
            .any(|directory| {
                self.committed.iter().any(|&operation| {
                    directory.stores(operation) && !self.nodes[node].stores(operation)
                })
            })
    }

    fn unused_incarnation(&self) -> Incarnation {
        NODES + usize::from(self.losses + self.swaps)
    }

    /// Makes a node see the entries up to `index`.
    fn learn(&mut self, node: usize, index: usize) {
        let node = &mut self.nodes[node];
        if index <= node.seen {
            return;
        }
        let entry = &self.map[index];
        if entry.epoch != self.map[node.seen].epoch {
            node.owner = (entry.owner == Some(node.incarnation)).then(Owner::default);
        } else if let Some(owner) = &mut node.owner {
            // The entry changed, so the proposal was either applied or never will be.
            owner.proposed = None;
        }
        node.seen = index;
    }

    fn acknowledge(&mut self, owner: usize, replica: usize) -> Option<()> {
        let Node {
            incarnation, gap, ..
        } = self.nodes[replica];
        let end = self.nodes[replica].log.len();
        self.nodes[owner].owner.as_mut()?.acks[replica] = Some(Ack {
            incarnation,
            end,
            gap,
        });
        Some(())
    }
}

/// The protocol rules. A transition returns `None` if it is not enabled in the given state.
impl Partition {
    fn has(self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn is_durable(self) -> bool {
        self.swaps > 0
    }

    /// Returns an owner's required replicas, including its own.
    fn required(self, state: &State, node: usize) -> Option<Set> {
        let proposed = state.nodes[node].owner.as_ref()?.proposed;
        let proposed = proposed.filter(|_| !self.has(Bug::OwnerIgnoresItsProposal));
        Some(
            state
                .entry_at(node)
                .listed()
                .union(proposed.unwrap_or_default()),
        )
    }

    /// Returns true if the positions in `node`'s replica belong to the partition's current history,
    /// as known to `seen_by`.
    fn is_comparable(self, state: &State, node: usize, seen_by: usize) -> bool {
        state.nodes[node].loss_epoch == state.entry_at(seen_by).loss_epoch
            || self.has(Bug::ReplicaContinuesAfterLoss)
    }

    /// Starts a request from an owner. The replica first catches up to the owner's map, and then
    /// rejects an older epoch.
    fn reach(self, state: &mut State, owner: usize, replica: usize) -> Option<()> {
        state.learn(replica, state.nodes[owner].seen);
        let is_current = state.entry_at(replica).epoch == state.entry_at(owner).epoch;
        require(is_current || self.has(Bug::ReplicaAcceptsOldEpoch))
    }

    fn append(self, state: &mut State, node: usize) -> Option<()> {
        let entry = state.entry_at(node);
        let is_open = state.nodes[node].owner.as_ref()?.committed.is_some();
        let may_write = (is_open || self.has(Bug::OwnerWritesBeforeItOpens))
            && entry.listed().len() >= self.min_copies;
        require(may_write)?;
        let epoch = entry.epoch;
        state.operations += 1;
        let content = state.operations;
        state.nodes[node].log.push(Operation { epoch, content });
        Some(())
    }

    fn replicate(self, state: &mut State, owner: usize, replica: usize) -> Option<()> {
        self.reach(state, owner, replica)?;
        require(self.is_comparable(state, replica, owner))?;
        let (ours, theirs) = (
            state.nodes[owner].log.clone(),
            state.nodes[replica].log.clone(),
        );
        if continues(&ours, &theirs) {
            state.nodes[replica]
                .log
                .extend(ours.get(theirs.len()).copied());
            return state.acknowledge(owner, replica);
        }
        let is_listed = state
            .entry_at(owner)
            .listed()
            .contains(state.nodes[replica].incarnation);
        let is_open = state.nodes[owner].owner.as_ref()?.committed.is_some();
        let has_next = state.nodes[replica].gap <= ours.len() && continues(&theirs, &ours);
        require(is_listed && !is_open && has_next)?;
        state.nodes[owner].log.push(theirs[ours.len()]);
        Some(())
    }

    fn follow(self, state: &mut State, owner: usize, replica: usize) -> Option<()> {
        self.reach(state, owner, replica)?;
        let is_free = !self
            .required(state, owner)?
            .contains(state.nodes[replica].incarnation);
        require(is_free)?;
        let from = &state.nodes[owner];
        let gap = from.owner.as_ref()?.committed.unwrap_or(from.log.len());
        state.nodes[replica].log = from.log[..gap].iter().copied().collect();
        state.nodes[replica].gap = gap;
        state.nodes[replica].loss_epoch = state.nodes[owner].loss_epoch;
        state.acknowledge(owner, replica)
    }

    fn backfill(self, state: &mut State, owner: usize, replica: usize) -> Option<()> {
        self.reach(state, owner, replica)?;
        require(self.is_comparable(state, replica, owner))?;
        let (ours, theirs) = (&state.nodes[owner].log, &state.nodes[replica].log);
        require(
            state.nodes[replica].gap > 0 && ours.len() == theirs.len() && continues(ours, theirs),
        )?;
        state.nodes[replica].gap = 0;
        state.acknowledge(owner, replica)
    }

    /// Commits the operations that all required replicas hold. An owner's first commit must cover
    /// its entire log, and opens the partition.
    fn commit(self, state: &mut State, number: usize) -> Option<()> {
        let node = &state.nodes[number];
        let owner = node.owner.as_ref()?;
        let mut end = node.log.len();
        for incarnation in self
            .required(state, number)?
            .without(node.incarnation)
            .iter()
        {
            let mut acks = owner.acks.iter().flatten();
            end = end.min(acks.find(|ack| ack.incarnation == incarnation)?.end);
        }
        let is_new = owner
            .committed
            .map_or(end == node.log.len(), |committed| end > committed);
        require(is_new)?;
        // A reported loss also covers anything that an earlier owner commits on late
        // acknowledgments.
        if state.entry_at(number).epoch >= state.newest().loss_epoch {
            let log = &node.log[..end];
            if log.starts_with(&state.committed) {
                state.committed = log.iter().copied().collect();
            } else {
                state.has_two_histories |= !state.committed.starts_with(log);
            }
        }
        state.nodes[number].owner.as_mut()?.committed = Some(end);
        Some(())
    }

    fn propose(
        self,
        state: &mut State,
        number: usize,
        adds: Option<usize>,
        drops: Option<Incarnation>,
    ) -> Option<()> {
        let node = &state.nodes[number];
        let owner = node
            .owner
            .as_ref()
            .filter(|owner| owner.proposed.is_none())?;
        let mut entry = state.entry_at(number).clone();
        if let Some(incarnation) = drops {
            entry.in_sync = entry.in_sync.without(incarnation);
            entry
                .temp_replica
                .take_if(|temp_replica| temp_replica.incarnation == incarnation);
        }
        if let Some(replica) = adds {
            let Ack {
                incarnation,
                end,
                gap,
            } = owner.acks[replica]?;
            let has_caught_up = end >= owner.committed.unwrap_or(node.log.len());
            let may_add = has_caught_up || self.has(Bug::LaggingReplicaIsListed);
            require(may_add && drops != Some(incarnation) && !entry.in_sync.contains(incarnation))?;
            if gap == 0 {
                entry
                    .temp_replica
                    .take_if(|temp_replica| temp_replica.incarnation == incarnation);
                entry.in_sync = entry.in_sync.with(incarnation);
            } else {
                let base = node.log[..gap].iter().copied().collect();
                entry.temp_replica = Some(TempReplica { incarnation, base });
            }
        }
        require(entry != *state.entry_at(number) && entry.listed().len() >= self.min_copies)?;
        state.nodes[number].owner.as_mut()?.proposed = Some(entry.listed());
        self.send(state, number, entry)
    }

    /// Sends a proposal. A proposal based on an old entry would be rejected, so the model omits it.
    fn send(self, state: &mut State, node: usize, entry: Entry) -> Option<()> {
        let is_current = state.nodes[node].seen == state.map.len() - 1;
        let may_apply = is_current || self.has(Bug::ProposalIgnoresVersion);
        require(may_apply)?;
        state.proposals[node] = Some(entry);
        Some(())
    }

    fn change(self, state: &mut State, entry: Entry) {
        state.map.push(entry);
        if !self.has(Bug::ProposalIgnoresVersion) {
            // Pending proposals are based on the previous entry, and would be rejected.
            state.proposals = Default::default();
        }
    }

    fn elect(self, state: &mut State, node: usize) -> Option<()> {
        let incarnation = state.nodes[node].incarnation;
        let mut entry = state.newest().in_next_epoch(Some(incarnation));
        if self.has(Bug::AnyReplicaIsElected) {
            entry.in_sync = entry.in_sync.with(incarnation);
        }
        require(entry.in_sync.contains(incarnation))?;
        self.change(state, entry);
        Some(())
    }

    fn fence(self, state: &mut State) -> Option<()> {
        let entry = state.newest();
        require(entry.owner.is_some() && entry.temp_replica.is_some())?;
        self.change(state, entry.in_next_epoch(None));
        Some(())
    }

    fn rebuild(self, state: &mut State, number: usize) -> Option<()> {
        state.learn(number, state.map.len() - 1);
        let (node, entry) = (state.nodes[number].clone(), state.entry_at(number).clone());
        let is_fenced = entry.owner.is_none() || self.has(Bug::TempReplicaIsNotFenced);
        let is_complete = node.gap == 0 && self.is_comparable(state, number, number);
        require(is_fenced && is_complete && !entry.in_sync.contains(node.incarnation))?;
        let temp_replica = entry.temp_replica.as_ref()?;
        let source = state.node_of(temp_replica.incarnation)?;
        self.reach(state, number, source)?;
        let rest = state.nodes[source].log.clone();
        let is_one_history = continues(&rest, &node.log) || continues(&node.log, &rest);
        let fits = continues(&node.log, &temp_replica.base)
            && (is_one_history || self.has(Bug::FormerReplicaIsNotCompared));
        require(fits)?;
        state.nodes[number]
            .log
            .extend(rest.into_iter().skip(node.log.len()));
        let mut next = entry.in_next_epoch(Some(node.incarnation));
        next.in_sync = Set::default().with(node.incarnation);
        next.temp_replica
            .take_if(|temp_replica| temp_replica.incarnation == node.incarnation);
        self.send(state, number, next)
    }

    fn awaits_directory(self, state: &State) -> bool {
        state.missing().any(|directory| match self.bug {
            Some(Bug::EmptyDirectoryReplacesTheOld) => false,
            Some(Bug::ConsentCoversAllDirectories) if state.consents > 0 => false,
            Some(Bug::FormerReplicaIsNotAwaited) => {
                state.newest().listed().intersects(directory.incarnations())
            }
            Some(Bug::OnlyLastIncarnationIsAwaited) => {
                state.relied_on().contains(directory.incarnation)
            }
            _ => state.relied_on().intersects(directory.incarnations()),
        })
    }

    fn recover_unclean(self, state: &mut State, number: usize) -> Option<()> {
        let are_all_gone = state.replicas_of(state.newest().in_sync).next().is_none();
        require(are_all_gone && !self.awaits_directory(state))?;
        state.has_abandoned_data |= state.would_abandon_data(number);
        let incarnation = state.nodes[number].incarnation;
        let mut entry = state.newest().in_next_epoch(Some(incarnation));
        entry.in_sync = Set::default().with(incarnation);
        entry.temp_replica = None;
        entry.loss_epoch = entry.epoch;
        self.change(state, entry);
        state.learn(number, state.map.len() - 1);
        // Whatever the replica lacks is now lost, so it counts as complete from here on.
        let loss_epoch = state.newest().loss_epoch;
        let node = &mut state.nodes[number];
        for operation in &mut node.log[..node.gap] {
            operation.content = LOST;
        }
        node.gap = 0;
        node.loss_epoch = loss_epoch;
        state.committed.clear();
        Some(())
    }

    /// Starts a new process. It joins through the coordinator, so it sees the newest entry, and is
    /// not the owner in that epoch.
    fn start(self, state: &mut State, number: usize) {
        let newest = state.map.len() - 1;
        let node = &mut state.nodes[number];
        let keeps_epoch =
            self.has(Bug::RestartKeepsEpoch) && state.map[newest].owner == Some(node.incarnation);
        node.owner = keeps_epoch.then(Owner::default);
        node.seen = if self.has(Bug::RestartForgetsEpoch) {
            0
        } else {
            newest
        };
    }

    fn lose(self, state: &mut State, number: usize, kept: usize) {
        let incarnation = state.unused_incarnation();
        let node = &mut state.nodes[number];
        if self.is_durable() {
            node.predecessors = node.incarnations();
        }
        if !self.has(Bug::MapListsNodeIds) {
            node.incarnation = incarnation;
        }
        node.log.truncate(kept);
        node.gap = node.gap.min(kept);
        state.losses += 1;
        self.start(state, number);
    }

    fn swap(self, state: &mut State, number: usize) {
        let incarnation = state.unused_incarnation();
        let empty = Node {
            incarnation,
            ..Node::default()
        };
        let mut mounted = state.missing[number].take().map_or(empty, |node| *node);
        if self.has(Bug::DirectoryReturnsAsNewIncarnation) {
            mounted.incarnation = incarnation;
        }
        let unmounted = std::mem::replace(&mut state.nodes[number], mounted);
        state.missing[number] = Some(Box::new(Node {
            seen: 0,
            owner: None,
            ..unmounted
        }));
        state.swaps += 1;
        if state.replicas_of(state.newest().in_sync).next().is_none() {
            state.outage_epoch = Some(state.newest().epoch);
        }
        self.start(state, number);
    }
}

/// The properties to check.
impl Partition {
    fn in_sync_is_complete(state: &State) -> bool {
        let mut replicas = state.replicas_of(state.newest().in_sync);
        replicas.all(|replica| replica.gap == 0 && replica.log.starts_with(&state.committed))
    }

    fn temp_replica_has_suffix(state: &State) -> bool {
        state.newest().temp_replica.iter().all(|temp_replica| {
            let mut replicas = state.replicas_of(Set::default().with(temp_replica.incarnation));
            replicas.all(|replica| {
                replica.gap <= temp_replica.base.len() && replica.log.starts_with(&state.committed)
            })
        })
    }

    fn listed_replicas_agree(state: &State) -> bool {
        let logs = || {
            state
                .replicas_of(state.newest().listed())
                .map(|replica| &replica.log)
        };
        logs().all(|one| logs().all(|other| one.starts_with(other) || other.starts_with(one)))
    }

    /// A replica that has left an epoch never confirms it again, so a confirmation received after a
    /// request was also valid when the request arrived.
    fn reads_are_fresh(self, state: &State) -> bool {
        (0..NODES).all(|number| {
            let node = &state.nodes[number];
            let Some(committed) = node.owner.as_ref().and_then(|owner| owner.committed) else {
                return true;
            };
            let confirms = |incarnation| {
                let replica = state.node_of(incarnation);
                replica.is_some_and(|replica| {
                    state.entry_at(replica).epoch <= state.entry_at(number).epoch
                })
            };
            let required = self.required(state, number).unwrap_or_default();
            let may_respond = required.iter().all(confirms) || self.has(Bug::ReadsAreNotConfirmed);
            !may_respond
                || committed >= state.committed.len() && node.log.starts_with(&state.committed)
        })
    }

    fn has_lost_nothing(state: &State) -> bool {
        let entry = state.newest();
        entry.loss_epoch == 0
            && state.nodes.iter().chain(state.missing()).any(|directory| {
                entry.in_sync.contains(directory.incarnation)
                    && directory.gap == 0
                    && directory.log.starts_with(&state.committed)
            })
    }

    fn has_resumed(state: &State) -> bool {
        (0..NODES).any(|node| {
            let (entry, owner) = (state.entry_at(node), state.nodes[node].owner.as_ref());
            owner.is_some_and(|owner| owner.committed.is_some())
                && state.outage_epoch.is_some_and(|epoch| epoch < entry.epoch)
                && entry.loss_epoch == 0
        })
    }

    fn is_rebuilt(state: &State) -> bool {
        let [.., before, _] = state.map.as_slice() else {
            return false;
        };
        let are_all_gone = state.replicas_of(before.in_sync).next().is_none();
        let mut rebuilt = state.replicas_of(state.newest().in_sync);
        let is_saved = |temp_replica: &TempReplica| state.committed.len() > temp_replica.base.len();
        are_all_gone
            && rebuilt.next().is_some()
            && state.newest().temp_replica.as_ref().is_some_and(is_saved)
    }
}

impl Model for Partition {
    type State = State;
    type Action = Action;

    /// Node 0 owns the partition and has committed one operation.
    fn init_states(&self) -> Vec<State> {
        let committed = Log::from_iter([Operation {
            epoch: 1,
            content: 0,
        }]);
        let entry = Entry {
            epoch: 1,
            owner: Some(0),
            in_sync: (0..self.replicas).collect(),
            temp_replica: None,
            loss_epoch: 0,
        };
        let node = |incarnation| Node {
            incarnation,
            predecessors: Set::default(),
            seen: 0,
            log: if incarnation < self.replicas {
                committed.clone()
            } else {
                Log::new()
            },
            gap: 0,
            loss_epoch: 0,
            owner: (incarnation == 0).then(|| Owner {
                committed: Some(1),
                ..Owner::default()
            }),
        };
        vec![State {
            map: [entry].into_iter().collect(),
            nodes: std::array::from_fn(node),
            missing: Default::default(),
            proposals: Default::default(),
            operations: 0,
            restarts: 0,
            losses: 0,
            swaps: 0,
            consents: 0,
            committed,
            has_two_histories: false,
            has_abandoned_data: false,
            outage_epoch: None,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let may_change = state.map.len() <= self.changes;
        if may_change {
            actions.push(Action::Fence);
        }
        for (number, node) in state.nodes.iter().enumerate() {
            if may_change {
                actions.extend(
                    [
                        Action::Apply,
                        Action::Elect,
                        Action::Rebuild,
                        Action::RecoverUnclean,
                    ]
                    .map(|action| action(number)),
                );
            }
            if state.restarts < self.restarts {
                actions.push(Action::Restart(number));
            }
            if state.swaps < self.swaps && number < self.replicas {
                actions.push(Action::Swap(number));
            }
            if state.consents < self.consents {
                actions.push(Action::AcceptLoss(number));
            }
            if state.losses < self.losses {
                let kept = (0..=node.log.len()).filter(|kept| *kept == 0 || *kept >= node.gap);
                actions.extend(kept.map(|kept| Action::Lose { node: number, kept }));
            }
            let assignments = (node.seen + 1..state.map.len())
                .filter(|index| state.map[*index].owner == Some(node.incarnation));
            actions.extend(assignments.map(|index| Action::Learn {
                node: number,
                index,
            }));
            if node.owner.is_none() {
                continue;
            }
            let owner = number;
            let replicas = (0..NODES).filter(|replica| *replica != owner);
            if state.operations < self.operations {
                actions.push(Action::Append(owner));
            }
            actions.push(Action::Commit(owner));
            for replica in replicas.clone() {
                actions.push(Action::Replicate { owner, replica });
                actions.push(Action::Follow { owner, replica });
                actions.push(Action::Backfill { owner, replica });
            }
            if !may_change {
                continue;
            }
            let others = state.entry_at(owner).listed().without(node.incarnation);
            for adds in replicas.map(Some).chain([None]) {
                let drops = others.iter().map(Some).chain([None]);
                actions.extend(drops.map(|drops| Action::Propose { owner, adds, drops }));
            }
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut after = before.clone();
        let state = &mut after;
        match action {
            Action::Learn { node, index } => state.learn(node, index),
            Action::Append(owner) => self.append(state, owner)?,
            Action::Replicate { owner, replica } => self.replicate(state, owner, replica)?,
            Action::Follow { owner, replica } => self.follow(state, owner, replica)?,
            Action::Backfill { owner, replica } => self.backfill(state, owner, replica)?,
            Action::Commit(owner) => self.commit(state, owner)?,
            Action::Propose { owner, adds, drops } => self.propose(state, owner, adds, drops)?,
            Action::Apply(node) => {
                let entry = state.proposals[node].take()?;
                self.change(state, entry);
            }
            Action::Elect(node) => self.elect(state, node)?,
            Action::Fence => self.fence(state)?,
            Action::Rebuild(node) => self.rebuild(state, node)?,
            Action::RecoverUnclean(node) => self.recover_unclean(state, node)?,
            Action::Restart(node) => {
                state.restarts += 1;
                self.start(state, node);
            }
            Action::Lose { node, kept } => self.lose(state, node, kept),
            Action::Swap(node) => self.swap(state, node),
            Action::AcceptLoss(node) => {
                state.missing[node].take()?;
                state.consents += 1;
            }
        }
        (after != *before).then_some(after)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(ONE_HISTORY, |_, state| !state.has_two_histories),
            Property::<Self>::always(IN_SYNC_IS_COMPLETE, |_, state| {
                Self::in_sync_is_complete(state)
            }),
            Property::<Self>::always(TEMP_REPLICA_HAS_SUFFIX, |_, state| {
                Self::temp_replica_has_suffix(state)
            }),
            Property::<Self>::always(LISTED_REPLICAS_AGREE, |_, state| {
                Self::listed_replicas_agree(state)
            }),
            Property::<Self>::always(READS_ARE_FRESH, |model, state| model.reads_are_fresh(state)),
            Property::<Self>::always(NO_LOSS, |_, state| {
                state.losses > 0 || state.consents > 0 || Self::has_lost_nothing(state)
            }),
            Property::<Self>::always(AWAITS_DIRECTORIES, |_, state| !state.has_abandoned_data),
            Property::<Self>::sometimes(RESUMES, |_, state| Self::has_resumed(state)),
            Property::<Self>::sometimes(FAILS_OVER, |_, state| {
                state.committed.iter().any(|operation| operation.epoch > 1)
            }),
            Property::<Self>::sometimes(IS_REBUILT, |_, state| Self::is_rebuilt(state)),
            Property::<Self>::sometimes(ANNOUNCES_LOSS, |_, state| state.newest().loss_epoch > 0),
            Property::<Self>::sometimes(COMMITS_AFTER_LOSS, |_, state| {
                state
                    .committed
                    .iter()
                    .any(|operation| operation.epoch == state.newest().loss_epoch)
            }),
        ]
    }
}

mod tests {
    use super::*;
    use crate::check::{assert_invariant_fails, assert_invariants_hold};

    /// Each additional event multiplies the state count by five to ten, so each test raises only a
    /// few of these bounds.
    const SMALL: Partition = Partition {
        replicas: 2,
        min_copies: 2,
        operations: 1,
        changes: 3,
        restarts: 0,
        losses: 0,
        swaps: 0,
        consents: 0,
        bug: None,
    };
    const LATE_VOLUMES: Partition = Partition {
        operations: 0,
        changes: 2,
        swaps: 3,
        ..SMALL
    };
    const DAMAGE: Partition = Partition {
        swaps: 1,
        losses: 1,
        ..LATE_VOLUMES
    };
    const POWER_FAILURE: Partition = Partition {
        changes: 1,
        losses: 2,
        ..DAMAGE
    };
    const CONSENT: Partition = Partition {
        swaps: 2,
        consents: 2,
        ..LATE_VOLUMES
    };

    #[test]
    fn invariants_hold_with_two_or_three_replicas() {
        for replicas in [2, 3] {
            assert_invariants_hold(
                Partition {
                    replicas,
                    operations: 2,
                    ..SMALL
                },
                &[FAILS_OVER],
            );
        }
    }

    #[test]
    fn invariants_hold_through_four_entry_changes() {
        assert_invariants_hold(
            Partition {
                changes: 4,
                ..SMALL
            },
            &[FAILS_OVER],
        );
    }

    #[test]
    fn invariants_hold_when_a_node_restarts_with_its_disk() {
        assert_invariants_hold(
            Partition {
                restarts: 1,
                ..SMALL
            },
            &[FAILS_OVER],
        );
    }

    #[test]
    fn invariants_hold_when_a_node_loses_its_data() {
        assert_invariants_hold(Partition { losses: 1, ..SMALL }, &[IS_REBUILT]);
    }

    #[test]
    fn invariants_hold_when_two_nodes_lose_their_data() {
        assert_invariants_hold(
            Partition {
                changes: 2,
                losses: 2,
                ..SMALL
            },
            &[COMMITS_AFTER_LOSS],
        );
    }

    #[test]
    fn invariants_hold_when_min_copies_is_one() {
        let model = Partition {
            min_copies: 1,
            operations: 2,
            changes: 2,
            losses: 1,
            ..SMALL
        };
        assert_invariants_hold(model, &[FAILS_OVER, COMMITS_AFTER_LOSS]);
    }

    #[test]
    fn a_durable_partition_waits_for_its_directories() {
        assert_invariants_hold(LATE_VOLUMES, &[RESUMES]);
    }

    #[test]
    fn a_durable_replica_returns_as_the_same_incarnation_during_writes() {
        assert_invariants_hold(
            Partition {
                operations: 1,
                swaps: 2,
                ..LATE_VOLUMES
            },
            &[FAILS_OVER],
        );
    }

    #[test]
    fn a_durable_partition_announces_a_loss_only_after_damage_or_consent() {
        for model in [DAMAGE, POWER_FAILURE, CONSENT] {
            assert_invariants_hold(model, &[ANNOUNCES_LOSS]);
        }
    }

    #[test]
    fn each_durable_rule_is_needed() {
        let bugs = [
            (Bug::EmptyDirectoryReplacesTheOld, LATE_VOLUMES, NO_LOSS),
            (Bug::DirectoryReturnsAsNewIncarnation, LATE_VOLUMES, NO_LOSS),
            (Bug::FormerReplicaIsNotAwaited, DAMAGE, AWAITS_DIRECTORIES),
            (
                Bug::OnlyLastIncarnationIsAwaited,
                POWER_FAILURE,
                AWAITS_DIRECTORIES,
            ),
            (
                Bug::ConsentCoversAllDirectories,
                CONSENT,
                AWAITS_DIRECTORIES,
            ),
        ];
        for (bug, model, invariant) in bugs {
            let bug = Some(bug);
            assert_invariant_fails(Partition { bug, ..model }, invariant);
        }
    }

    #[test]
    fn each_rule_is_needed() {
        let two_writes = Partition {
            operations: 2,
            ..SMALL
        };
        let restart = Partition {
            restarts: 1,
            ..SMALL
        };
        let loss = Partition { losses: 1, ..SMALL };
        let bugs = [
            (Bug::OwnerIgnoresItsProposal, SMALL, IN_SYNC_IS_COMPLETE),
            (Bug::ProposalIgnoresVersion, SMALL, IN_SYNC_IS_COMPLETE),
            (Bug::LaggingReplicaIsListed, SMALL, TEMP_REPLICA_HAS_SUFFIX),
            (Bug::AnyReplicaIsElected, SMALL, IN_SYNC_IS_COMPLETE),
            (
                Bug::MapListsNodeIds,
                Partition {
                    min_copies: 1,
                    ..loss
                },
                ONE_HISTORY,
            ),
            (Bug::ReplicaAcceptsOldEpoch, SMALL, READS_ARE_FRESH),
            (Bug::RestartKeepsEpoch, restart, IN_SYNC_IS_COMPLETE),
            (Bug::RestartForgetsEpoch, restart, READS_ARE_FRESH),
            (
                Bug::OwnerWritesBeforeItOpens,
                two_writes,
                LISTED_REPLICAS_AGREE,
            ),
            (Bug::ReadsAreNotConfirmed, SMALL, READS_ARE_FRESH),
            (Bug::TempReplicaIsNotFenced, SMALL, IN_SYNC_IS_COMPLETE),
            (
                Bug::FormerReplicaIsNotCompared,
                Partition {
                    changes: 4,
                    ..two_writes
                },
                LISTED_REPLICAS_AGREE,
            ),
            (Bug::ReplicaContinuesAfterLoss, loss, LISTED_REPLICAS_AGREE),
        ];
        for (bug, model, invariant) in bugs {
            assert_invariant_fails(
                Partition {
                    bug: Some(bug),
                    ..model
                },
                invariant,
            );
        }
    }
}
