//! One partition on three nodes: its entry in the map, its owner, the in-sync set and a stand-in.
//!
//! The map is taken as agreed: one list of entries, of which each node has seen a prefix. [`crate::founding`] checks what stands
//! behind that. The coordinator may elect any in-sync copy at any time.
//!
//! A request between two nodes and its answer are one step. So the model relies on the numbers of rule 6, by which a request
//! that later ones have overtaken is ignored. Proposals to the map do travel, and may arrive after their sender has died.
//!
//! A durable node has two directories and mounts one at a time. The second starts empty, like the
//! mount point of a late volume. Removal without `--accept-loss` is the same as unmounting: the
//! directory is missing, and may return.

use arrayvec::ArrayVec;
use stateright::{Model, Property};

use crate::set::Set;

const NODES: usize = 3;
/// Bounds of the state's arrays.
const OPERATIONS_MAX: usize = 3;
const ENTRIES_MAX: usize = 5;

const ONE_HISTORY: &str = "all committed operations form one history";
const IN_SYNC_IS_WHOLE: &str = "each in-sync copy has all committed operations";
const STAND_IN_HAS_THE_REST: &str = "a stand-in has all committed operations after its base";
const NAMED_COPIES_AGREE: &str = "no copy that the map names has to give up an operation";
const READS_ARE_FRESH: &str =
    "an owner whose copies confirm its epoch has all committed operations";
const NO_LOSS: &str =
    "intact directories lose no committed operation without an operator's consent";
const AWAITS_DIRECTORIES: &str =
    "no partition continues without the operations on a missing directory that it relies on";
const RESUMES: &str = "a partition reopens after all its in-sync directories were missing";
const FAILS_OVER: &str = "a later owner commits an operation";
const IS_REBUILT: &str =
    "a stand-in and an old copy save operations whose in-sync copies are all gone";
const ANNOUNCES_LOSS: &str = "a partition announces a loss";
const BEGINS_AGAIN: &str = "a partition commits an operation after a loss";

/// The bounds of a check, and the rules that it follows.
#[derive(Debug, Clone, Copy)]
struct Partition {
    /// Size of the first in-sync set.
    replicas: usize,
    min_copies: usize,
    /// Operations that clients may add to the first one.
    operations: u8,
    /// Changes of the partition's entry.
    changes: usize,
    /// Restarts with an intact disk.
    restarts: u8,
    /// Restarts without a disk, or with one that lacks the last operations.
    losses: u8,
    /// Restarts of the first replicas on their other directories. The nodes are durable if this is
    /// not 0, and a loss then stands for a power failure or a damaged file.
    swaps: u8,
    /// Uses of `ringpost remove --accept-loss`.
    consents: u8,
    bug: Option<Bug>,
}

/// A rule that is left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    OwnerIgnoresItsProposal,
    ProposalIgnoresVersion,
    CopyEntersWhileBehind,
    AnyCopyIsElected,
    MapNamesIds,
    ReplicaAcceptsOldEpoch,
    RestartKeepsEpoch,
    RestartForgetsEpoch,
    OwnerWritesBeforeItOpens,
    ReadsAreNotConfirmed,
    TempReplicaIsNotFenced,
    OldCopyIsNotCompared,
    CopyContinuesAfterLoss,
    EmptyDirectoryReplacesTheOld,
    DirectoryReturnsAsNewIncarnation,
    FormerReplicaIsNotAwaited,
    OnlyLastIncarnationIsAwaited,
    ConsentCoversAllDirectories,
}

/// A process without a disk, or an intact disk. The number is never used again.
type Incarnation = usize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Operation {
    epoch: u8,
    /// Tells operations apart for the checks. Nodes compare only epochs and offsets.
    content: u8,
}

/// The content of an operation that a partition has begun again without.
const LOST: u8 = u8::MAX;

type Log = ArrayVec<Operation, OPERATIONS_MAX>;

/// Returns true if `log` has the position at which `start` ends. This is all that nodes can find out about two copies.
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
    /// Stands for the position after which the stand-in has all operations.
    base: Log,
}

/// What the map says about the partition.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Entry {
    epoch: u8,
    owner: Option<Incarnation>,
    in_sync: Set,
    temp_replica: Option<TempReplica>,
    /// The epoch with which the partition last began again, or 0.
    loss_epoch: u8,
}

impl Entry {
    fn named(&self) -> Set {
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

/// What a replica last told the owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Ack {
    incarnation: Incarnation,
    end: usize,
    gap: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Owner {
    /// Number of committed operations. `None` until the owner has opened the partition.
    committed: Option<usize>,
    /// By the number of the node.
    acks: [Option<Ack>; NODES],
    /// The copies that the owner's open proposal names.
    proposed: Option<Set>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Node {
    incarnation: Incarnation,
    /// The earlier holders of this directory, which an entry may still name.
    predecessors: Set,
    /// Index of the newest entry that this node has seen.
    seen: usize,
    log: Log,
    /// The copy lacks so many operations at the beginning of `log`. It knows only their position.
    gap: usize,
    /// The last loss that the copy has been made after; see [`Entry::loss_epoch`].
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
    /// All entries that the partition has had.
    map: ArrayVec<Entry, ENTRIES_MAX>,
    nodes: [Node; NODES],
    /// Each node's unmounted directory, unless an operator has given it up.
    missing: [Option<Box<Node>>; NODES],
    /// The proposals on their way to the coordinator, by the node that has sent them.
    proposals: [Option<Entry>; NODES],
    /// The faults and operations so far.
    operations: u8,
    restarts: u8,
    losses: u8,
    swaps: u8,
    consents: u8,
    /// For the checks: what any owner has committed since the last loss, and whether one has contradicted that.
    committed: Log,
    has_two_histories: bool,
    /// For the checks: the partition began again without data that a missing directory has.
    has_abandoned_data: bool,
    /// For the checks: the last epoch in which no in-sync directory was mounted.
    outage_epoch: Option<u8>,
}

/// An event. Numbers are those of nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// A node sees the entry with this index, which makes or keeps it the owner. Other news only makes a node refuse more, so it
    /// learns that when a request forces it to.
    Learn {
        node: usize,
        index: usize,
    },
    /// An owner applies the operation of a client.
    Append(usize),
    /// One operation goes to whichever of the two lacks it, and the replica acknowledges its copy.
    Replicate {
        owner: usize,
        replica: usize,
    },
    /// A replica gives up its copy, and follows the owner from the last committed operation on.
    Follow {
        owner: usize,
        replica: usize,
    },
    /// A snapshot fills the gap of a replica.
    Fill {
        owner: usize,
        replica: usize,
    },
    Commit(usize),
    /// An owner proposes a new in-sync copy or stand-in, that a holder leaves, or both.
    Propose {
        owner: usize,
        enters: Option<usize>,
        leaves: Option<Incarnation>,
    },
    /// The proposal of a node reaches the coordinator.
    Apply(usize),
    Elect(usize),
    /// The coordinator begins an epoch without an owner.
    Fence,
    /// A node joins its old copy with the stand-in's operations, and proposes itself as the owner.
    Rebuild(usize),
    /// The partition begins again from a node's copy.
    BeginAgain(usize),
    Restart(usize),
    /// A node restarts, and has only so many of its operations.
    Lose {
        node: usize,
        kept: usize,
    },
    /// A node restarts on its other directory.
    Swap(usize),
    /// An operator gives up a node's missing directory, which can then never rejoin.
    AcceptLoss(usize),
}

impl State {
    fn newest(&self) -> &Entry {
        self.map.last().expect("the map begins with an entry")
    }

    fn entry_at(&self, node: usize) -> &Entry {
        &self.map[self.nodes[node].seen]
    }

    /// Returns the node of a holder, unless that is gone.
    fn node_of(&self, incarnation: Incarnation) -> Option<usize> {
        self.nodes
            .iter()
            .position(|node| node.incarnation == incarnation)
    }

    fn copies(&self, incarnations: Set) -> impl Iterator<Item = &Node> {
        self.nodes
            .iter()
            .filter(move |node| incarnations.contains(node.incarnation))
    }

    fn missing(&self) -> impl Iterator<Item = &Node> {
        self.missing.iter().filter_map(Option::as_deref)
    }

    /// Returns the named holders, and those that were in sync since the entry last had no
    /// stand-in. The partition relies on these former replicas for its old data (rule 8).
    fn relied_on(&self) -> Set {
        let complete = self
            .map
            .iter()
            .rposition(|entry| entry.temp_replica.is_none());
        self.map[complete.expect("the first entry has no stand-in")..]
            .iter()
            .map(|entry| entry.in_sync)
            .fold(self.newest().named(), Set::union)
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

    /// Lets a node see the entries up to `index`.
    fn learn(&mut self, node: usize, index: usize) {
        let node = &mut self.nodes[node];
        if index <= node.seen {
            return;
        }
        let entry = &self.map[index];
        if entry.epoch != self.map[node.seen].epoch {
            node.owner = (entry.owner == Some(node.incarnation)).then(Owner::default);
        } else if let Some(owner) = &mut node.owner {
            // The entry has changed, so the proposal is either applied, or never will be.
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

/// The rules. `None` means that an event cannot happen in this state.
impl Partition {
    fn has(self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn is_durable(self) -> bool {
        self.swaps > 0
    }

    /// Returns the holders that an owner waits for, itself included.
    fn awaited(self, state: &State, node: usize) -> Option<Set> {
        let proposed = state.nodes[node].owner.as_ref()?.proposed;
        let proposed = proposed.filter(|_| !self.has(Bug::OwnerIgnoresItsProposal));
        Some(
            state
                .entry_at(node)
                .named()
                .union(proposed.unwrap_or_default()),
        )
    }

    /// Returns true if the positions of a node's copy mean the same as those of the partition, as another node sees it.
    fn is_comparable(self, state: &State, node: usize, seen_by: usize) -> bool {
        state.nodes[node].loss_epoch == state.entry_at(seen_by).loss_epoch
            || self.has(Bug::CopyContinuesAfterLoss)
    }

    /// Begins a request of an owner: the replica first sees as much of the map as the owner, and refuses an older epoch.
    fn reach(self, state: &mut State, owner: usize, replica: usize) -> Option<()> {
        state.learn(replica, state.nodes[owner].seen);
        let is_current = state.entry_at(replica).epoch == state.entry_at(owner).epoch;
        (is_current || self.has(Bug::ReplicaAcceptsOldEpoch)).then_some(())
    }

    fn append(self, state: &mut State, node: usize) -> Option<()> {
        let entry = state.entry_at(node);
        let is_open = state.nodes[node].owner.as_ref()?.committed.is_some();
        let may_write = (is_open || self.has(Bug::OwnerWritesBeforeItOpens))
            && entry.named().len() >= self.min_copies;
        may_write.then_some(())?;
        let epoch = entry.epoch;
        state.operations += 1;
        let content = state.operations;
        state.nodes[node].log.push(Operation { epoch, content });
        Some(())
    }

    fn replicate(self, state: &mut State, owner: usize, replica: usize) -> Option<()> {
        self.reach(state, owner, replica)?;
        self.is_comparable(state, replica, owner).then_some(())?;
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
        let is_named = state
            .entry_at(owner)
            .named()
            .contains(state.nodes[replica].incarnation);
        let is_open = state.nodes[owner].owner.as_ref()?.committed.is_some();
        let has_next = state.nodes[replica].gap <= ours.len() && continues(&theirs, &ours);
        (is_named && !is_open && has_next).then_some(())?;
        state.nodes[owner].log.push(theirs[ours.len()]);
        Some(())
    }

    fn follow(self, state: &mut State, owner: usize, replica: usize) -> Option<()> {
        self.reach(state, owner, replica)?;
        let is_free = !self
            .awaited(state, owner)?
            .contains(state.nodes[replica].incarnation);
        is_free.then_some(())?;
        let from = &state.nodes[owner];
        let gap = from.owner.as_ref()?.committed.unwrap_or(from.log.len());
        state.nodes[replica].log = from.log[..gap].iter().copied().collect();
        state.nodes[replica].gap = gap;
        state.nodes[replica].loss_epoch = state.nodes[owner].loss_epoch;
        state.acknowledge(owner, replica)
    }

    fn fill(self, state: &mut State, owner: usize, replica: usize) -> Option<()> {
        self.reach(state, owner, replica)?;
        self.is_comparable(state, replica, owner).then_some(())?;
        let (ours, theirs) = (&state.nodes[owner].log, &state.nodes[replica].log);
        (state.nodes[replica].gap > 0 && ours.len() == theirs.len() && continues(ours, theirs))
            .then_some(())?;
        state.nodes[replica].gap = 0;
        state.acknowledge(owner, replica)
    }

    /// Commits what all awaited copies have. The first commit of an owner covers all that it holds, and opens the partition.
    fn commit(self, state: &mut State, number: usize) -> Option<()> {
        let node = &state.nodes[number];
        let owner = node.owner.as_ref()?;
        let mut end = node.log.len();
        for incarnation in self
            .awaited(state, number)?
            .without(node.incarnation)
            .iter()
        {
            let mut acks = owner.acks.iter().flatten();
            end = end.min(acks.find(|ack| ack.incarnation == incarnation)?.end);
        }
        let is_new = owner
            .committed
            .map_or(end == node.log.len(), |committed| end > committed);
        is_new.then_some(())?;
        // The mark of a loss also covers what an earlier owner commits on late acknowledgements.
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
        enters: Option<usize>,
        leaves: Option<Incarnation>,
    ) -> Option<()> {
        let node = &state.nodes[number];
        let owner = node
            .owner
            .as_ref()
            .filter(|owner| owner.proposed.is_none())?;
        let mut entry = state.entry_at(number).clone();
        if let Some(incarnation) = leaves {
            entry.in_sync = entry.in_sync.without(incarnation);
            entry
                .temp_replica
                .take_if(|temp_replica| temp_replica.incarnation == incarnation);
        }
        if let Some(replica) = enters {
            let Ack {
                incarnation,
                end,
                gap,
            } = owner.acks[replica]?;
            let has_caught_up = end >= owner.committed.unwrap_or(node.log.len());
            let may_enter = has_caught_up || self.has(Bug::CopyEntersWhileBehind);
            (may_enter && leaves != Some(incarnation) && !entry.in_sync.contains(incarnation))
                .then_some(())?;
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
        (entry != *state.entry_at(number) && entry.named().len() >= self.min_copies)
            .then_some(())?;
        state.nodes[number].owner.as_mut()?.proposed = Some(entry.named());
        self.send(state, number, entry)
    }

    /// Sends a proposal. One that rests on an old entry would be refused, so the model leaves it out.
    fn send(self, state: &mut State, node: usize, entry: Entry) -> Option<()> {
        let is_current = state.nodes[node].seen == state.map.len() - 1;
        let may_apply = is_current || self.has(Bug::ProposalIgnoresVersion);
        may_apply.then_some(())?;
        state.proposals[node] = Some(entry);
        Some(())
    }

    fn change(self, state: &mut State, entry: Entry) {
        state.map.push(entry);
        if !self.has(Bug::ProposalIgnoresVersion) {
            // They rest on the entry before this one.
            state.proposals = Default::default();
        }
    }

    fn elect(self, state: &mut State, node: usize) -> Option<()> {
        let incarnation = state.nodes[node].incarnation;
        let mut entry = state.newest().in_next_epoch(Some(incarnation));
        if self.has(Bug::AnyCopyIsElected) {
            entry.in_sync = entry.in_sync.with(incarnation);
        }
        entry.in_sync.contains(incarnation).then_some(())?;
        self.change(state, entry);
        Some(())
    }

    fn fence(self, state: &mut State) -> Option<()> {
        let entry = state.newest();
        (entry.owner.is_some() && entry.temp_replica.is_some()).then_some(())?;
        self.change(state, entry.in_next_epoch(None));
        Some(())
    }

    fn rebuild(self, state: &mut State, number: usize) -> Option<()> {
        state.learn(number, state.map.len() - 1);
        let (node, entry) = (state.nodes[number].clone(), state.entry_at(number).clone());
        let is_fenced = entry.owner.is_none() || self.has(Bug::TempReplicaIsNotFenced);
        let is_whole = node.gap == 0 && self.is_comparable(state, number, number);
        (is_fenced && is_whole && !entry.in_sync.contains(node.incarnation)).then_some(())?;
        let temp_replica = entry.temp_replica.as_ref()?;
        let source = state.node_of(temp_replica.incarnation)?;
        self.reach(state, number, source)?;
        let rest = state.nodes[source].log.clone();
        let is_one_history = continues(&rest, &node.log) || continues(&node.log, &rest);
        let fits = continues(&node.log, &temp_replica.base)
            && (is_one_history || self.has(Bug::OldCopyIsNotCompared));
        fits.then_some(())?;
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
                state.newest().named().intersects(directory.incarnations())
            }
            Some(Bug::OnlyLastIncarnationIsAwaited) => {
                state.relied_on().contains(directory.incarnation)
            }
            _ => state.relied_on().intersects(directory.incarnations()),
        })
    }

    fn begin_again(self, state: &mut State, number: usize) -> Option<()> {
        let are_all_gone = state.copies(state.newest().in_sync).next().is_none();
        (are_all_gone && !self.awaits_directory(state)).then_some(())?;
        state.has_abandoned_data |= state.would_abandon_data(number);
        let incarnation = state.nodes[number].incarnation;
        let mut entry = state.newest().in_next_epoch(Some(incarnation));
        (entry.in_sync, entry.temp_replica, entry.loss_epoch) =
            (Set::default().with(incarnation), None, entry.epoch);
        self.change(state, entry);
        state.learn(number, state.map.len() - 1);
        // What the copy lacks is lost, so it counts as whole from now on.
        let loss_epoch = state.newest().loss_epoch;
        let node = &mut state.nodes[number];
        for operation in &mut node.log[..node.gap] {
            operation.content = LOST;
        }
        (node.gap, node.loss_epoch) = (0, loss_epoch);
        state.committed.clear();
        Some(())
    }

    /// Starts a new process. It joins through the coordinator, so it sees the newest entry, and owns nothing in that epoch.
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
        if !self.has(Bug::MapNamesIds) {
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
        if state.copies(state.newest().in_sync).next().is_none() {
            state.outage_epoch = Some(state.newest().epoch);
        }
        self.start(state, number);
    }
}

/// The checks.
impl Partition {
    fn in_sync_is_whole(state: &State) -> bool {
        let mut copies = state.copies(state.newest().in_sync);
        copies.all(|copy| copy.gap == 0 && copy.log.starts_with(&state.committed))
    }

    fn temp_replica_has_the_rest(state: &State) -> bool {
        state.newest().temp_replica.iter().all(|temp_replica| {
            let mut copies = state.copies(Set::default().with(temp_replica.incarnation));
            copies.all(|copy| {
                copy.gap <= temp_replica.base.len() && copy.log.starts_with(&state.committed)
            })
        })
    }

    fn named_copies_agree(state: &State) -> bool {
        let logs = || state.copies(state.newest().named()).map(|copy| &copy.log);
        logs().all(|one| logs().all(|other| one.starts_with(other) || other.starts_with(one)))
    }

    /// A copy that has left an epoch never confirms it again. So a confirmation after a request also held when the request came.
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
            let awaited = self.awaited(state, number).unwrap_or_default();
            let may_answer = awaited.iter().all(confirms) || self.has(Bug::ReadsAreNotConfirmed);
            !may_answer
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
        let are_all_gone = state.copies(before.in_sync).next().is_none();
        let mut rebuilt = state.copies(state.newest().in_sync);
        let is_saved = |temp_replica: &TempReplica| state.committed.len() > temp_replica.base.len();
        are_all_gone
            && rebuilt.next().is_some()
            && state.newest().temp_replica.as_ref().is_some_and(is_saved)
    }
}

impl Model for Partition {
    type State = State;
    type Action = Action;

    /// Node 0 owns the partition, and has committed one operation.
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
        actions.extend(may_change.then_some(Action::Fence));
        for (number, node) in state.nodes.iter().enumerate() {
            if may_change {
                actions.extend(
                    [
                        Action::Apply,
                        Action::Elect,
                        Action::Rebuild,
                        Action::BeginAgain,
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
            let news = (node.seen + 1..state.map.len())
                .filter(|index| state.map[*index].owner == Some(node.incarnation));
            actions.extend(news.map(|index| Action::Learn {
                node: number,
                index,
            }));
            if node.owner.is_none() {
                continue;
            }
            let owner = number;
            let replicas = (0..NODES).filter(|replica| *replica != owner);
            actions.extend((state.operations < self.operations).then_some(Action::Append(owner)));
            actions.push(Action::Commit(owner));
            for replica in replicas.clone() {
                actions.push(Action::Replicate { owner, replica });
                actions.push(Action::Follow { owner, replica });
                actions.push(Action::Fill { owner, replica });
            }
            if !may_change {
                continue;
            }
            let others = state.entry_at(owner).named().without(node.incarnation);
            for enters in replicas.map(Some).chain([None]) {
                let leaves = others.iter().map(Some).chain([None]);
                actions.extend(leaves.map(|leaves| Action::Propose {
                    owner,
                    enters,
                    leaves,
                }));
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
            Action::Fill { owner, replica } => self.fill(state, owner, replica)?,
            Action::Commit(owner) => self.commit(state, owner)?,
            Action::Propose {
                owner,
                enters,
                leaves,
            } => self.propose(state, owner, enters, leaves)?,
            Action::Apply(node) => {
                let entry = state.proposals[node].take()?;
                self.change(state, entry);
            }
            Action::Elect(node) => self.elect(state, node)?,
            Action::Fence => self.fence(state)?,
            Action::Rebuild(node) => self.rebuild(state, node)?,
            Action::BeginAgain(node) => self.begin_again(state, node)?,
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
            Property::<Self>::always(IN_SYNC_IS_WHOLE, |_, state| Self::in_sync_is_whole(state)),
            Property::<Self>::always(STAND_IN_HAS_THE_REST, |_, state| {
                Self::temp_replica_has_the_rest(state)
            }),
            Property::<Self>::always(NAMED_COPIES_AGREE, |_, state| {
                Self::named_copies_agree(state)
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
            Property::<Self>::sometimes(BEGINS_AGAIN, |_, state| {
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
    use crate::check::{assert_promise_breaks, assert_promises_hold};

    /// Each further event multiplies the states by five to ten. So each test raises only some of these bounds.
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
    fn the_promises_hold_with_two_or_three_copies() {
        for replicas in [2, 3] {
            assert_promises_hold(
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
    fn the_promises_hold_through_four_changes_of_the_entry() {
        assert_promises_hold(
            Partition {
                changes: 4,
                ..SMALL
            },
            &[FAILS_OVER],
        );
    }

    #[test]
    fn the_promises_hold_when_a_node_restarts_with_its_disk() {
        assert_promises_hold(
            Partition {
                restarts: 1,
                ..SMALL
            },
            &[FAILS_OVER],
        );
    }

    #[test]
    fn the_promises_hold_when_a_node_loses_its_data() {
        assert_promises_hold(Partition { losses: 1, ..SMALL }, &[IS_REBUILT]);
    }

    #[test]
    fn the_promises_hold_when_two_nodes_lose_their_data() {
        assert_promises_hold(
            Partition {
                changes: 2,
                losses: 2,
                ..SMALL
            },
            &[BEGINS_AGAIN],
        );
    }

    #[test]
    fn the_promises_hold_if_one_copy_is_enough() {
        let model = Partition {
            min_copies: 1,
            operations: 2,
            changes: 2,
            losses: 1,
            ..SMALL
        };
        assert_promises_hold(model, &[FAILS_OVER, BEGINS_AGAIN]);
    }

    #[test]
    fn a_durable_partition_waits_for_its_directories() {
        assert_promises_hold(LATE_VOLUMES, &[RESUMES]);
    }

    #[test]
    fn a_durable_replica_returns_as_the_same_incarnation_during_writes() {
        assert_promises_hold(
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
            assert_promises_hold(model, &[ANNOUNCES_LOSS]);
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
        for (bug, model, promise) in bugs {
            let bug = Some(bug);
            assert_promise_breaks(Partition { bug, ..model }, promise);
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
            (Bug::OwnerIgnoresItsProposal, SMALL, IN_SYNC_IS_WHOLE),
            (Bug::ProposalIgnoresVersion, SMALL, IN_SYNC_IS_WHOLE),
            (Bug::CopyEntersWhileBehind, SMALL, STAND_IN_HAS_THE_REST),
            (Bug::AnyCopyIsElected, SMALL, IN_SYNC_IS_WHOLE),
            (
                Bug::MapNamesIds,
                Partition {
                    min_copies: 1,
                    ..loss
                },
                ONE_HISTORY,
            ),
            (Bug::ReplicaAcceptsOldEpoch, SMALL, READS_ARE_FRESH),
            (Bug::RestartKeepsEpoch, restart, IN_SYNC_IS_WHOLE),
            (Bug::RestartForgetsEpoch, restart, READS_ARE_FRESH),
            (
                Bug::OwnerWritesBeforeItOpens,
                two_writes,
                NAMED_COPIES_AGREE,
            ),
            (Bug::ReadsAreNotConfirmed, SMALL, READS_ARE_FRESH),
            (Bug::TempReplicaIsNotFenced, SMALL, IN_SYNC_IS_WHOLE),
            (
                Bug::OldCopyIsNotCompared,
                Partition {
                    changes: 4,
                    ..two_writes
                },
                NAMED_COPIES_AGREE,
            ),
            (Bug::CopyContinuesAfterLoss, loss, NAMED_COPIES_AGREE),
        ];
        for (bug, model, promise) in bugs {
            assert_promise_breaks(
                Partition {
                    bug: Some(bug),
                    ..model
                },
                promise,
            );
        }
    }
}
