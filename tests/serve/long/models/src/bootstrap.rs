//! A model of bootstrap: creating the first map, changing its voters, and bootstrapping again after
//! the quorum is lost.
//!
//! Raft is assumed to be correct, and is reduced to one log per map generation. Each member holds a
//! prefix of that log, whose last entry may be uncommitted. An entry either changes the voters by
//! joint consensus or moves a partition's last replica. The model has no terms, so it does not
//! cover entries that a later leader overwrites.
//!
//! A node with a disk syncs all modeled state before it responds, so a restart has no effect and is
//! not modeled. A node can start a ballot at any time, and can abandon it after any step.
//!
//! Either all nodes are durable or none are. A durable node has two directories and mounts one at a
//! time. The second starts out empty, like the mount point of a volume that is attached late.

use std::cmp::Reverse;

use stateright::{Model, Property};

use crate::check::require;
use crate::set::Set;

const NODES_MAX: usize = 4;
/// Added to a [`Voter`] to identify the in-memory learner that replaces it while its log is
/// unwritable.
const TEMPORARY: usize = 16;
/// Added to a [`Voter`] that runs on a node's second directory.
const SECOND_DIRECTORY: usize = 32;
/// One ballot may have to finish an old plan whose voters are gone. The next can choose a new plan.
const HEALING_ROUNDS: usize = 3;

const ONE_LINEAGE: &str = "no map is bootstrapped twice, unless a log is lost, all are unmounted, or an operator forces it";
const EXACT_IS_COMPLETE: &str = "an exact map contains everything that its parent ever commits";
const EXACT_IS_UNIQUE: &str = "a map has at most one exact successor";
const HEALS: &str =
    "once all nodes and directories are back, one map works or durable maps conflict";
const KEEPS_DATA: &str = "no directory with data joins a map of another lineage";
const FINDS_DATA: &str = "no map continues without a partition's last replica unless it is forced";
const STAYS_OUT: &str = "a directory that was forced out never rejoins";
const CONFLICT: &str = "two maps of different lineages both keep their data";
const DISSOLVES: &str = "a node that bootstrapped a cluster without data joins another cluster";
const FORCED_OUT: &str = "a node runs on a forced-out directory with data";
const EXACT_AFTER_LOSS: &str = "a map is exact although one of the old voters has lost its disk";
const IN_DOUBT: &str = "an in-doubt map is bootstrapped";
const TWO_WORK: &str = "two maps work simultaneously because nodes lost their logs";

/// The model's configuration: the bounds of the search, and an optional planted bug.
#[derive(Debug, Clone, Copy)]
struct Cluster {
    /// The number of nodes, all of which are seeds.
    nodes: usize,
    /// The number of voters in the initial working map. If 0, no node starts with a map.
    voters: usize,
    /// The number of nodes that have not joined the initial map.
    newcomers: usize,
    is_durable: bool,
    ballots: usize,
    /// Maximum number of entries that Raft appends.
    entries: u8,
    /// Maximum number of restarts that lose the log: without a disk, or with a damaged log on a
    /// durable node.
    losses: u8,
    /// Maximum number of restarts on a node's other directory.
    swaps: u8,
    /// Maximum number of periods in which a node cannot write its log.
    write_failures: u8,
    /// Maximum number of uses of `ringpost bootstrap` and `ringpost remove --force`.
    commands: u8,
    bug: Option<Bug>,
}

/// A planted bug, which omits one rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    HalfIsEnough,
    AcceptedPlanIsIgnored,
    SurvivorsKeepVoting,
    SuccessorsDoNotCount,
    SuccessorsProveTheMap,
    OnlyNewVotersCount,
    PromiseIsRevoked,
    MajorityOfSeedsIsEnough,
    EmptyDirectoryCounts,
    MajorityIsEnoughInDoubt,
    ForcedOutDirectoryRejoins,
    ConflictHasAWinner,
    FailedVoterKeepsVoting,
    TemporaryLearnerVotes,
}

/// A voter identity, which encodes its node and how many identities that node had before.
type Voter = usize;

fn node_of(voter: Voter) -> usize {
    voter % NODES_MAX
}

/// A data directory, identified by its first voter.
type Directory = usize;

fn directory_of(voter: Voter) -> Directory {
    node_of(voter) + (voter & SECOND_DIRECTORY)
}

fn directories_of(voters: Set) -> Set {
    voters.iter().map(directory_of).collect()
}

/// The voter configuration as of a log entry. While the two sets differ, a quorum is a majority of
/// both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Voters {
    old: Set,
    new: Set,
}

impl Voters {
    fn only(voters: Set) -> Self {
        Self {
            old: voters,
            new: voters,
        }
    }

    fn all(self) -> Set {
        self.old.union(self.new)
    }

    fn have_majority(self, condition: impl Fn(Voter) -> bool) -> bool {
        self.old.has_majority(&condition) && self.new.has_majority(&condition)
    }
}

/// The map as of one log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Entry {
    voters: Voters,
    /// The location of a partition's last replica, once the partition has data.
    replica: Option<Directory>,
}

/// The value that a ballot decides: the initial state of a map generation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Plan {
    /// The ballot that first proposed the plan. Models the generation's random name.
    name: usize,
    /// The index of the parent generation, if any.
    parent: Option<usize>,
    /// The number of entries inherited from the parent.
    inherited: usize,
    /// Whether the plan claims that the parent has committed nothing else, and never will.
    is_exact: bool,
    voters: Set,
    replica: Option<Directory>,
    /// The nodes that an operator chose to proceed without.
    forced: Set,
    /// The directories that were forced out of this generation or an ancestor.
    excluded: Set,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Generation {
    plan: Plan,
    log: Vec<Entry>,
    /// The voters that have ever acknowledged the last entry, or `None` once it is committed.
    acks: Option<Set>,
}

impl Generation {
    fn new(plan: Plan) -> Self {
        Self {
            plan,
            log: vec![Entry {
                voters: Voters::only(plan.voters),
                replica: plan.replica,
            }],
            acks: None,
        }
    }

    fn voters(&self) -> Voters {
        self.last().voters
    }

    fn last(&self) -> Entry {
        *self.log.last().expect("a log is never empty")
    }

    fn committed(&self) -> usize {
        self.log.len() - usize::from(self.acks.is_some())
    }

    fn acknowledge(&mut self, voter: Voter) {
        let voters = self.voters();
        let acks = self.acks.map(|acks| acks.with(voter));
        self.acks = acks.filter(|acks| !voters.have_majority(|voter| acks.contains(voter)));
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Node {
    voter: Voter,
    /// The index of this node's current generation. Its ballots decide the next one.
    generation: Option<usize>,
    /// The number of that generation's entries that this node holds.
    entries: usize,
    /// The highest ballot promised. After any promise, the node no longer votes in its generation.
    promised: Option<usize>,
    /// The last ballot accepted.
    accepted: Option<usize>,
    /// Whether the directory has accepted a write.
    has_data: bool,
}

impl Node {
    /// Returns this node's next process, which starts with no state.
    fn successor(self) -> Self {
        Self {
            voter: self.voter + NODES_MAX,
            ..Self::default()
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Ballot {
    parent: Option<usize>,
    /// The state of each node at the time of its promise.
    promises: [Option<Node>; NODES_MAX],
    plan: Option<Plan>,
    /// The nodes that have accepted the plan.
    accepts: Set,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct State {
    nodes: Vec<Node>,
    /// Each durable node's other directory.
    unmounted: Vec<Node>,
    /// The on-disk state of the node that cannot write its log.
    unwritable: Option<Node>,
    generations: Vec<Generation>,
    /// Indexed by ballot number.
    ballots: Vec<Ballot>,
    /// This field and the next four count events, to enforce the bounds in [`Cluster`].
    entries: u8,
    losses: u8,
    swaps: u8,
    write_failures: u8,
    commands: u8,
    /// History variable: whether a directory with data has left its lineage, which resets its
    /// replicas.
    has_discarded_data: bool,
}

/// A state transition. Unnamed fields are node indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// A node starts a ballot and promises it.
    StartBallot(usize),
    Promise {
        ballot: usize,
        node: usize,
    },
    /// The proposer stops collecting promises and chooses a plan.
    Plan {
        ballot: usize,
    },
    /// Like `Plan`, after an operator has chosen to proceed without `nodes`.
    Force {
        ballot: usize,
        nodes: Set,
    },
    Accept {
        ballot: usize,
        node: usize,
    },
    /// A node discovers a generation and adopts its first entry.
    Join {
        node: usize,
        generation: usize,
    },
    /// A node that promised a ballot finds that its generation still works, and rejoins as a new
    /// voter.
    Rejoin(usize),
    /// A leader appends an entry that moves the voter set toward `to`.
    Change {
        leader: usize,
        to: Set,
    },
    /// A node receives the entire log.
    Replicate(usize),
    /// A node restarts without its disk, or with a damaged log if it is durable.
    Lose(usize),
    /// A leader stores a write, and appends an entry that makes it the partition's last replica.
    Store(usize),
    /// A node restarts on its other directory.
    Swap(usize),
    /// A node's log becomes unwritable.
    FailWrites(usize),
    /// The node with the unwritable log resumes from its on-disk state.
    Recover,
    /// A durable node leaves its lineage for a peer's.
    Dissolve {
        node: usize,
        peer: usize,
    },
}

impl State {
    /// Returns true if a majority of a generation's voters still vote in it.
    fn works(&self, generation: usize) -> bool {
        self.generations[generation]
            .voters()
            .have_majority(|voter| {
                let node = self.nodes[node_of(voter)];
                node.voter == voter
                    && node.generation == Some(generation)
                    && node.promised.is_none()
            })
    }

    /// Returns true if `generation` descends from `ancestor`. Every generation descends from
    /// `None`.
    fn descends(&self, generation: usize, ancestor: Option<usize>) -> bool {
        let parent = self.generations[generation].plan.parent;
        parent == ancestor || parent.is_some_and(|parent| self.descends(parent, ancestor))
    }

    /// Returns the first generation of a lineage, which models the cluster ID.
    fn cluster_of(&self, generation: usize) -> usize {
        let parent = self.generations[generation].plan.parent;
        parent.map_or(generation, |parent| self.cluster_of(parent))
    }

    fn are_related(&self, one: usize, other: usize) -> bool {
        one == other || self.descends(one, Some(other)) || self.descends(other, Some(one))
    }

    fn excludes(&self, generation: usize, node: Node) -> bool {
        let excluded = self.generations[generation].plan.excluded;
        excluded.contains(directory_of(node.voter))
    }

    fn can_write(&self, node: usize) -> bool {
        self.unwritable
            .is_none_or(|disk| node_of(disk.voter) != node)
    }

    fn swap(&mut self, node: usize) {
        std::mem::swap(&mut self.nodes[node], &mut self.unmounted[node]);
    }

    fn recover(&mut self) {
        if let Some(disk) = self.unwritable.take() {
            self.nodes[node_of(disk.voter)] = disk;
        }
    }

    fn start_ballot(&mut self, node: usize) -> usize {
        let parent = self.nodes[node].generation;
        self.ballots.push(Ballot {
            parent,
            ..Ballot::default()
        });
        self.ballots.len() - 1
    }

    fn promise(&mut self, number: usize, node: usize) -> Option<()> {
        let (ballot, acceptor) = (&mut self.ballots[number], &mut self.nodes[node]);
        let is_open = ballot.plan.is_none() && ballot.promises[node].is_none();
        require(
            is_open && acceptor.generation == ballot.parent && acceptor.promised < Some(number),
        )?;
        acceptor.promised = Some(number);
        ballot.promises[node] = Some(*acceptor);
        Some(())
    }

    /// Makes a node accept a ballot's plan. The plan is chosen once every node that promised has
    /// accepted it.
    fn accept(&mut self, number: usize, node: usize) -> Option<()> {
        let (ballot, acceptor) = (&mut self.ballots[number], &mut self.nodes[node]);
        let plan = ballot.plan?;
        let is_same =
            ballot.promises[node]?.voter == acceptor.voter && acceptor.generation == ballot.parent;
        require(is_same && acceptor.promised == Some(number))?;
        acceptor.accepted = Some(number);
        ballot.accepts = ballot.accepts.with(node);
        let is_decided = ballot.accepts.len() == ballot.promises.iter().flatten().count();
        if is_decided && self.generations.iter().all(|known| known.plan != plan) {
            self.generations.push(Generation::new(plan));
        }
        Some(())
    }

    /// Clears the state of ballots that can make no more progress, so that states that differ only
    /// in such ballots are deduplicated.
    fn prune_ballots(&mut self) {
        for (number, ballot) in self.ballots.iter_mut().enumerate() {
            let may_accept = |node: &Node| {
                ballot.promises[node_of(node.voter)].is_some_and(|promise| {
                    (promise.voter, promise.generation, Some(number))
                        == (node.voter, node.generation, node.promised)
                })
            };
            let mut acceptors = self
                .nodes
                .iter()
                .chain(&self.unmounted)
                .chain(&self.unwritable);
            if ballot.plan.is_some() && !acceptors.any(may_accept) {
                (ballot.promises, ballot.accepts) = Default::default();
            }
        }
    }

    /// Returns true if two generations with the same parent satisfy the condition.
    fn has_siblings(&self, condition: impl Fn(&Plan) -> bool) -> bool {
        let plans = || {
            self.generations
                .iter()
                .map(|generation| generation.plan)
                .filter(&condition)
        };
        plans().any(|one| plans().any(|other| one != other && one.parent == other.parent))
    }

    /// Returns true if a plan can locate the last replica that its parent committed: either the
    /// inherited map is correct, or the replica's directory participates and reports it.
    fn finds_data(&self, plan: Plan) -> bool {
        let Some(parent) = plan.parent.map(|parent| &self.generations[parent]) else {
            return true;
        };
        let replica = parent.log[parent.committed().max(plan.inherited) - 1].replica;
        replica == plan.replica
            || replica.is_some_and(|replica| directories_of(plan.voters).contains(replica))
    }

    fn has_conflict(&self) -> bool {
        let written = self
            .nodes
            .iter()
            .filter_map(|node| node.generation.filter(|_| node.has_data));
        written
            .clone()
            .any(|one| written.clone().any(|other| !self.are_related(one, other)))
    }

    fn has_dissolved(&self) -> bool {
        self.generations
            .iter()
            .enumerate()
            .any(|(index, generation)| {
                self.nodes.iter().any(|node| {
                    directories_of(generation.plan.voters).contains(directory_of(node.voter))
                        && node.voter != directory_of(node.voter)
                        && node
                            .generation
                            .is_some_and(|known| self.cluster_of(known) != self.cluster_of(index))
                })
            })
    }
}

/// The rules that a planted bug can omit. A transition returns `None` if it is not enabled in the
/// given state.
impl Cluster {
    fn has(self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn join(self, state: &mut State, number: usize, generation: usize) -> Option<()> {
        let node = state.nodes[number];
        let is_admitted =
            !state.excludes(generation, node) || self.has(Bug::ForcedOutDirectoryRejoins);
        require(is_admitted && state.descends(generation, node.generation))?;
        state.nodes[number] = Node {
            generation: Some(generation),
            entries: 1,
            promised: None,
            accepted: None,
            ..node
        };
        Some(())
    }

    fn dissolve(self, state: &mut State, number: usize, peer: usize) -> Option<()> {
        let (node, peer) = (state.nodes[number], state.nodes[peer]);
        let (ours, theirs) = (node.generation?, peer.generation?);
        let yields = if self.has(Bug::ConflictHasAWinner) {
            let rank = |index: usize| (state.generations[index].plan.voters.len(), Reverse(index));
            !state.are_related(ours, theirs) && rank(theirs) > rank(ours)
        } else {
            let (ours, theirs) = (state.cluster_of(ours), state.cluster_of(theirs));
            ours != theirs && !node.has_data && (peer.has_data || theirs < ours)
        };
        require(yields)?;
        state.has_discarded_data |= node.has_data;
        state.nodes[number] = Node {
            has_data: peer.has_data,
            ..node.successor()
        };
        self.join(state, number, theirs)
    }

    /// Returns the number of seeds that the first bootstrap waits for.
    fn required_seeds(self) -> usize {
        if self.is_durable && !self.has(Bug::MajorityOfSeedsIsEnough) {
            self.nodes
        } else if self.has(Bug::HalfIsEnough) {
            self.nodes.div_ceil(2)
        } else {
            self.nodes / 2 + 1
        }
    }

    /// Returns true if a promise from `promiser` counts for `voter`, on the same node, when
    /// bootstrapping a later generation.
    fn counts_for(self, promiser: Voter, voter: Voter) -> bool {
        if self.has(Bug::SuccessorsDoNotCount) {
            promiser == voter
        } else if self.is_durable && !self.has(Bug::EmptyDirectoryCounts) {
            directory_of(promiser) == directory_of(voter)
        } else {
            promiser >= voter
        }
    }

    fn plan(self, state: &mut State, number: usize, forced: Set) -> Option<()> {
        let ballot = &state.ballots[number];
        let promises = || ballot.promises.iter().flatten();
        let mut new = Plan {
            name: number,
            parent: ballot.parent,
            inherited: promises().map(|promise| promise.entries).max()?,
            voters: promises().map(|promise| promise.voter).collect(),
            forced,
            ..Plan::default()
        };
        if let Some(parent) = ballot.parent.map(|parent| &state.generations[parent]) {
            let Entry {
                mut voters,
                replica,
            } = parent.log[new.inherited - 1];
            if self.has(Bug::OnlyNewVotersCount) {
                voters.old = voters.new;
            }
            let is_present = |voter| {
                ballot.promises[node_of(voter)]
                    .is_some_and(|promise| self.counts_for(promise.voter, voter))
            };
            let counts = |voter| is_present(voter) || forced.contains(node_of(voter));
            require(voters.have_majority(counts))?;
            let may_hide = |half: Set| half.has_majority(|voter| !new.voters.contains(voter));
            new.is_exact = !may_hide(voters.old) && !may_hide(voters.new)
                || self.has(Bug::SuccessorsProveTheMap);
            let needs_all = self.is_durable && !new.is_exact && forced.is_empty();
            if needs_all && !self.has(Bug::MajorityIsEnoughInDoubt) {
                require(voters.all().iter().all(counts))?;
            }
            let abandoned: Set = voters
                .all()
                .iter()
                .filter(|voter| counts(*voter) && !is_present(*voter))
                .collect();
            // The command fails for a node that has no directory to abandon.
            require(forced == abandoned.iter().map(node_of).collect())?;
            new.excluded = parent.plan.excluded.union(directories_of(abandoned));
            new.replica = replica;
        } else {
            let seeds: Set = new.voters.iter().map(node_of).collect();
            let is_enough = seeds.len() + forced.len() >= self.required_seeds();
            require(is_enough && !seeds.intersects(forced))?;
        }
        let accepted = promises()
            .filter_map(|promise| promise.accepted)
            .max()
            .filter(|_| !self.has(Bug::AcceptedPlanIsIgnored));
        state.ballots[number].plan =
            accepted.map_or(Some(new), |earlier| state.ballots[earlier].plan);
        Some(())
    }

    /// Returns the generation in which a node participates in Raft.
    fn active_in(self, node: Node) -> Option<usize> {
        node.generation
            .filter(|_| node.promised.is_none() || self.has(Bug::SurvivorsKeepVoting))
    }

    fn may_vote(self, state: &State, node: usize) -> bool {
        state.can_write(node)
            || self.has(Bug::FailedVoterKeepsVoting)
            || self.has(Bug::TemporaryLearnerVotes)
    }

    fn change(self, state: &mut State, leader: usize, to: Set) -> Option<()> {
        let generation = state.nodes[leader].generation?;
        let last = state.generations[generation].last();
        let Voters { old, new } = last.voters;
        // A joint entry must be followed by an entry with only the new voters.
        let is_next = (old == new) != (to == new);
        // A second directory must join before it can vote, and joining requires a quorum.
        let adds_directory = to
            .iter()
            .any(|voter| voter >= SECOND_DIRECTORY && !new.contains(voter));
        require(is_next && (!adds_directory || state.works(generation)))?;
        let voters = Voters { old: new, new: to };
        self.append(state, leader, Entry { voters, ..last })
    }

    fn store(self, state: &mut State, leader: usize) -> Option<()> {
        let node = &mut state.nodes[leader];
        let last = state.generations[node.generation?].last();
        let replica = Some(directory_of(node.voter));
        require(replica != last.replica)?;
        node.has_data = true;
        self.append(state, leader, Entry { replica, ..last })
    }

    fn append(self, state: &mut State, leader: usize, entry: Entry) -> Option<()> {
        let node = &mut state.nodes[leader];
        let generation = &mut state.generations[self.active_in(*node)?];
        let may_lead =
            generation.voters().all().contains(node.voter) && node.entries == generation.log.len();
        require(may_lead && generation.acks.is_none())?;
        generation.log.push(entry);
        generation.acks = Some(Set::default());
        generation.acknowledge(node.voter);
        node.entries += 1;
        state.entries += 1;
        Some(())
    }

    fn replicate(self, state: &mut State, node: usize) -> Option<()> {
        let node = &mut state.nodes[node];
        let generation = &mut state.generations[self.active_in(*node)?];
        node.entries = generation.log.len();
        generation.acknowledge(node.voter);
        Some(())
    }

    fn rejoin(self, state: &mut State, number: usize) -> Option<()> {
        let node = state.nodes[number];
        require(node.promised.is_some() && state.works(node.generation?))?;
        let voter = if self.has(Bug::PromiseIsRevoked) {
            node.voter
        } else {
            node.successor().voter
        };
        state.nodes[number] = Node {
            voter,
            promised: None,
            accepted: None,
            ..node
        };
        Some(())
    }

    fn lose(self, state: &mut State, number: usize) {
        let node = &mut state.nodes[number];
        *node = if self.is_durable {
            Node {
                generation: node.generation,
                entries: node.entries.min(1),
                has_data: node.has_data,
                ..node.successor()
            }
        } else {
            node.successor()
        };
        state.losses += 1;
    }

    fn fail_writes(self, state: &mut State, number: usize) {
        state.unwritable = Some(state.nodes[number]);
        if !self.has(Bug::FailedVoterKeepsVoting) {
            state.nodes[number].voter += TEMPORARY;
        }
        state.write_failures += 1;
    }

    /// Returns true if the cluster recovers without further faults or commands.
    fn heals(self, mut state: State) -> bool {
        if !self.is_durable {
            return self.heal_diskless(&mut state).is_some();
        }
        state.recover();
        // A conflict between durable nodes is left to the operator by design.
        state.has_siblings(|_| true) || self.heals_by_remounting(&state, HEALING_ROUNDS)
    }

    /// Tries every choice of directories in each round. A single choice may not work for all
    /// rounds: a ballot that needs a node's first directory may have to finish a plan that includes
    /// its second.
    fn heals_by_remounting(self, state: &State, rounds: usize) -> bool {
        let all: Set = (0..self.nodes).collect();
        let heals_after = |swapped: Set| {
            let mut state = state.clone();
            swapped.iter().for_each(|node| state.swap(node));
            let newest = state.generations.len().checked_sub(1);
            if let Some(newest) = newest {
                all.iter()
                    .for_each(|node| _ = self.join(&mut state, node, newest));
                if state.works(newest) {
                    return true;
                }
            }
            let admitted = all
                .iter()
                .filter(|node| state.nodes[*node].generation == newest)
                .collect();
            self.run_ballot(&mut state, admitted).is_some()
                && self.heals_by_remounting(&state, rounds - 1)
        };
        rounds > 0 && (heals_after(Set::default()) || all.subsets().any(heals_after))
    }

    /// Runs an uncontested ballot among `nodes`, and returns the generation that it chooses.
    fn run_ballot(self, state: &mut State, nodes: Set) -> Option<usize> {
        let ballot = state.start_ballot(nodes.iter().next()?);
        nodes
            .iter()
            .try_for_each(|node| state.promise(ballot, node))?;
        self.plan(state, ballot, Set::default())?;
        nodes
            .iter()
            .try_for_each(|node| state.accept(ballot, node))?;
        let plan = state.ballots[ballot].plan?;
        state
            .generations
            .iter()
            .position(|known| known.plan == plan)
    }

    /// Runs the cluster without further faults. Returns `None` if it never reaches a working map.
    fn heal_diskless(self, state: &mut State) -> Option<()> {
        for _ in 0..HEALING_ROUNDS {
            let known = state.nodes.iter().filter_map(|node| node.generation);
            if let Some(best) =
                known.max_by_key(|generation| (state.works(*generation), *generation))
            {
                for node in 0..self.nodes {
                    if state.nodes[node].generation != Some(best)
                        && self.join(state, node, best).is_none()
                    {
                        // The node belongs to another cluster, which loses the merge.
                        state.nodes[node] = state.nodes[node].successor();
                        self.join(state, node, best)?;
                    }
                }
                if state.works(best) {
                    return Some(());
                }
            }
            let decided = self.run_ballot(state, (0..self.nodes).collect())?;
            self.join(state, 0, decided)?;
        }
        None
    }
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let empty = |voter| Node {
            voter,
            ..Node::default()
        };
        let mut state = State {
            nodes: (0..self.nodes).map(empty).collect(),
            ..State::default()
        };
        if self.is_durable {
            state.unmounted = (SECOND_DIRECTORY..).take(self.nodes).map(empty).collect();
        }
        if self.voters > 0 {
            state.generations.push(Generation::new(Plan {
                name: usize::MAX,
                voters: (0..self.voters).collect(),
                ..Plan::default()
            }));
            (0..self.nodes - self.newcomers).for_each(|node| _ = self.join(&mut state, node, 0));
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let all: Set = (0..self.nodes).collect();
        let voting: Set = all
            .iter()
            .filter(|node| self.may_vote(state, *node))
            .collect();
        for (ballot, known) in state.ballots.iter().enumerate() {
            let promisers = voting.iter().filter(|node| known.promises[*node].is_some());
            if known.plan.is_some() {
                actions.extend(promisers.map(|node| Action::Accept { ballot, node }));
            } else {
                actions.push(Action::Plan { ballot });
                actions.extend(voting.iter().map(|node| Action::Promise { ballot, node }));
                if state.commands < self.commands {
                    actions.extend(all.subsets().map(|nodes| Action::Force { ballot, nodes }));
                }
            }
        }
        actions.extend(state.unwritable.map(|_| Action::Recover));
        for node in all.iter() {
            actions.push(Action::Replicate(node));
            let later = (0..state.generations.len())
                .filter(|later| state.descends(*later, state.nodes[node].generation));
            actions.extend(later.map(|generation| Action::Join { node, generation }));
        }
        for node in voting.iter() {
            actions.push(Action::Rejoin(node));
            if state.ballots.len() < self.ballots {
                actions.push(Action::StartBallot(node));
            }
            if state.losses < self.losses {
                actions.push(Action::Lose(node));
            }
            if state.swaps < self.swaps {
                actions.push(Action::Swap(node));
            }
            if state.write_failures < self.write_failures && state.unwritable.is_none() {
                actions.push(Action::FailWrites(node));
            }
            if self.is_durable {
                if state.entries < self.entries {
                    actions.push(Action::Store(node));
                }
                actions.extend(
                    all.without(node)
                        .iter()
                        .map(|peer| Action::Dissolve { node, peer }),
                );
            }
            if let Some(generation) = state.nodes[node]
                .generation
                .filter(|_| state.entries < self.entries)
            {
                let Voters { old, new } = state.generations[generation].voters();
                let members = voting
                    .iter()
                    .map(|member| state.nodes[member])
                    .filter(|member| member.generation == Some(generation));
                let members: Set = members.map(|member| member.voter).collect();
                if old == new {
                    actions.extend(
                        members
                            .subsets()
                            .map(|to| Action::Change { leader: node, to }),
                    );
                } else {
                    actions.push(Action::Change {
                        leader: node,
                        to: new,
                    });
                }
            }
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut after = before.clone();
        let state = &mut after;
        match action {
            Action::StartBallot(node) => {
                let ballot = state.start_ballot(node);
                state.promise(ballot, node)?;
            }
            Action::Promise { ballot, node } => state.promise(ballot, node)?,
            Action::Plan { ballot } => self.plan(state, ballot, Set::default())?,
            Action::Accept { ballot, node } => state.accept(ballot, node)?,
            Action::Join { node, generation } => self.join(state, node, generation)?,
            Action::Rejoin(node) => self.rejoin(state, node)?,
            Action::Change { leader, to } => self.change(state, leader, to)?,
            Action::Replicate(node) => self.replicate(state, node)?,
            Action::Lose(node) => self.lose(state, node),
            Action::Force { ballot, nodes } => {
                self.plan(state, ballot, nodes)?;
                state.commands += 1;
            }
            Action::Store(leader) => self.store(state, leader)?,
            Action::Swap(node) => {
                state.swap(node);
                state.swaps += 1;
            }
            Action::FailWrites(node) => self.fail_writes(state, node),
            Action::Recover => state.recover(),
            Action::Dissolve { node, peer } => self.dissolve(state, node, peer)?,
        }
        after.prune_ballots();
        (after != *before).then_some(after)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(ONE_LINEAGE, |_, state| {
                // If all seeds are on empty directories, they look like a new cluster.
                let may_look_new = state
                    .generations
                    .first()
                    .is_some_and(|first| usize::from(state.swaps) >= first.plan.voters.len());
                state.losses > 0
                    || state.commands > 0
                    || !state.has_siblings(|plan| plan.parent.is_some() || !may_look_new)
            }),
            Property::<Self>::always(EXACT_IS_COMPLETE, |_, state| {
                let plans = state.generations.iter().map(|generation| generation.plan);
                let is_complete = |plan: Plan| {
                    plan.parent.is_some_and(|parent| {
                        state.generations[parent].committed() <= plan.inherited
                    })
                };
                plans.filter(|plan| plan.is_exact).all(is_complete)
            }),
            Property::<Self>::always(EXACT_IS_UNIQUE, |_, state| {
                // Two halves that force each other out both have the complete map.
                state.commands > 1 || !state.has_siblings(|plan| plan.is_exact)
            }),
            Property::<Self>::always(HEALS, |model, state| model.heals(state.clone())),
            Property::<Self>::always(KEEPS_DATA, |_, state| !state.has_discarded_data),
            Property::<Self>::always(FINDS_DATA, |_, state| {
                state
                    .generations
                    .iter()
                    .map(|generation| generation.plan)
                    .all(|plan| !plan.forced.is_empty() || state.finds_data(plan))
            }),
            Property::<Self>::always(STAYS_OUT, |_, state| {
                state.nodes.iter().all(|node| {
                    node.generation
                        .is_none_or(|known| !state.excludes(known, *node))
                })
            }),
            Property::<Self>::sometimes(CONFLICT, |_, state| state.has_conflict()),
            Property::<Self>::sometimes(DISSOLVES, |_, state| state.has_dissolved()),
            Property::<Self>::sometimes(FORCED_OUT, |_, state| {
                let is_out =
                    |node| (0..state.generations.len()).any(|index| state.excludes(index, node));
                state
                    .nodes
                    .iter()
                    .any(|node| node.has_data && is_out(*node))
            }),
            Property::<Self>::sometimes(EXACT_AFTER_LOSS, |_, state| {
                let has_successor =
                    |plan: &Plan| plan.voters.iter().any(|voter| voter >= NODES_MAX);
                let mut plans = state.generations.iter().map(|generation| generation.plan);
                state.losses > 0 && plans.any(|plan| plan.is_exact && has_successor(&plan))
            }),
            Property::<Self>::sometimes(IN_DOUBT, |_, state| {
                state
                    .generations
                    .iter()
                    .map(|generation| generation.plan)
                    .any(|plan| plan.parent.is_some() && !plan.is_exact)
            }),
            Property::<Self>::sometimes(TWO_WORK, |_, state| {
                (0..state.generations.len())
                    .filter(|generation| state.works(*generation))
                    .count()
                    > 1
            }),
        ]
    }
}

mod tests {
    use super::*;
    use crate::check::{assert_invariant_fails, assert_invariants_hold};

    /// Each additional event multiplies the state count by about ten, so each test raises only a
    /// few of these bounds.
    const SMALL: Cluster = Cluster {
        nodes: 3,
        voters: 3,
        newcomers: 0,
        is_durable: false,
        ballots: 2,
        entries: 0,
        losses: 0,
        swaps: 0,
        write_failures: 0,
        commands: 0,
        bug: None,
    };
    const NEW: Cluster = Cluster { voters: 0, ..SMALL };
    const DURABLE: Cluster = Cluster {
        is_durable: true,
        ballots: 1,
        entries: 1,
        ..SMALL
    };
    /// A single-node cluster grows to three nodes.
    const GROWING: Cluster = Cluster {
        voters: 1,
        newcomers: 2,
        ..DURABLE
    };
    const TWO_CLUSTERS: Cluster = Cluster {
        entries: 2,
        commands: 1,
        ..GROWING
    };
    const LATE_VOLUMES: Cluster = Cluster {
        swaps: 2,
        ..DURABLE
    };
    const DAMAGE: Cluster = Cluster {
        losses: 1,
        ..DURABLE
    };
    const FORCED: Cluster = Cluster {
        commands: 1,
        ..DURABLE
    };
    const PAIR: Cluster = Cluster {
        nodes: 2,
        voters: 2,
        ..DURABLE
    };
    /// Each of two nodes may force the other out.
    const DIVERGING: Cluster = Cluster {
        ballots: 2,
        entries: 2,
        commands: 2,
        ..PAIR
    };
    const FULL_DISK: Cluster = Cluster {
        write_failures: 1,
        ..DURABLE
    };
    const ONLY_DISK_FULL: Cluster = Cluster {
        nodes: 1,
        voters: 1,
        ballots: 2,
        ..FULL_DISK
    };

    #[test]
    fn a_majority_of_seeds_bootstraps_one_map() {
        for (nodes, ballots) in [(2, 4), (3, 3), (4, 2)] {
            assert_invariants_hold(
                Cluster {
                    nodes,
                    ballots,
                    ..NEW
                },
                &[],
            );
        }
    }

    #[test]
    fn diskless_nodes_converge_on_one_map() {
        assert_invariants_hold(Cluster { losses: 2, ..NEW }, &[IN_DOUBT]);
    }

    #[test]
    fn invariants_hold_for_two_voters() {
        let model = Cluster {
            nodes: 2,
            voters: 2,
            entries: 2,
            losses: 2,
            ..SMALL
        };
        assert_invariants_hold(model, &[EXACT_AFTER_LOSS, IN_DOUBT]);
    }

    #[test]
    fn invariants_hold_while_three_voters_change() {
        let model = Cluster {
            ballots: 1,
            entries: 2,
            losses: 1,
            ..SMALL
        };
        assert_invariants_hold(model, &[EXACT_AFTER_LOSS, IN_DOUBT, TWO_WORK]);
    }

    #[test]
    fn invariants_hold_when_two_ballots_race_with_a_voter_change() {
        assert_invariants_hold(
            Cluster {
                entries: 1,
                losses: 1,
                ..SMALL
            },
            &[EXACT_AFTER_LOSS, IN_DOUBT],
        );
    }

    #[test]
    fn invariants_hold_when_all_voters_lose_their_disks() {
        assert_invariants_hold(Cluster { losses: 3, ..SMALL }, &[IN_DOUBT]);
    }

    #[test]
    fn invariants_hold_with_a_fourth_node() {
        for voters in [3, 4] {
            let model = Cluster {
                nodes: 4,
                voters,
                ballots: 1,
                entries: 1,
                losses: 1,
                ..SMALL
            };
            assert_invariants_hold(model, &[EXACT_AFTER_LOSS]);
        }
    }

    #[test]
    fn durable_seeds_bootstrap_one_cluster() {
        assert_invariants_hold(
            Cluster {
                is_durable: true,
                swaps: 1,
                ..NEW
            },
            &[],
        );
        assert_invariants_hold(GROWING, &[]);
    }

    #[test]
    fn durable_clusters_that_meet_keep_their_data() {
        assert_invariants_hold(TWO_CLUSTERS, &[CONFLICT, DISSOLVES]);
        assert_invariants_hold(DIVERGING, &[CONFLICT]);
    }

    #[test]
    fn durable_voters_wait_for_their_directories() {
        assert_invariants_hold(LATE_VOLUMES, &[]);
        assert_invariants_hold(
            Cluster {
                entries: 2,
                swaps: 4,
                ..PAIR
            },
            &[CONFLICT, DISSOLVES],
        );
    }

    #[test]
    fn durable_voters_recover_from_a_damaged_log() {
        assert_invariants_hold(DAMAGE, &[EXACT_AFTER_LOSS, IN_DOUBT]);
    }

    #[test]
    fn a_durable_voter_that_was_forced_out_stays_out() {
        assert_invariants_hold(FORCED, &[FORCED_OUT, IN_DOUBT]);
        assert_invariants_hold(
            Cluster {
                swaps: 2,
                commands: 1,
                ..PAIR
            },
            &[FORCED_OUT],
        );
    }

    #[test]
    fn a_durable_voter_resumes_after_a_write_failure() {
        assert_invariants_hold(FULL_DISK, &[]);
        assert_invariants_hold(ONLY_DISK_FULL, &[]);
    }

    #[test]
    fn each_durable_rule_is_needed() {
        let bugs = [
            (Bug::MajorityOfSeedsIsEnough, GROWING, ONE_LINEAGE),
            (Bug::EmptyDirectoryCounts, LATE_VOLUMES, FINDS_DATA),
            (Bug::MajorityIsEnoughInDoubt, DAMAGE, FINDS_DATA),
            (Bug::ForcedOutDirectoryRejoins, FORCED, STAYS_OUT),
            (Bug::ConflictHasAWinner, TWO_CLUSTERS, KEEPS_DATA),
            (Bug::FailedVoterKeepsVoting, FULL_DISK, FINDS_DATA),
            (Bug::TemporaryLearnerVotes, ONLY_DISK_FULL, ONE_LINEAGE),
        ];
        for (bug, model, invariant) in bugs {
            let bug = Some(bug);
            assert_invariant_fails(Cluster { bug, ..model }, invariant);
        }
    }

    #[test]
    fn each_rule_is_needed() {
        let pair = Cluster { nodes: 2, ..NEW };
        let change = Cluster {
            entries: 1,
            ..SMALL
        };
        let loss = Cluster {
            ballots: 1,
            losses: 1,
            ..change
        };
        let bugs = [
            (Bug::HalfIsEnough, pair, ONE_LINEAGE),
            (Bug::AcceptedPlanIsIgnored, pair, ONE_LINEAGE),
            (Bug::SurvivorsKeepVoting, change, EXACT_IS_COMPLETE),
            (Bug::SuccessorsDoNotCount, loss, HEALS),
            (Bug::SuccessorsProveTheMap, loss, EXACT_IS_COMPLETE),
            (Bug::OnlyNewVotersCount, change, EXACT_IS_UNIQUE),
            (Bug::PromiseIsRevoked, change, EXACT_IS_COMPLETE),
        ];
        for (bug, model, invariant) in bugs {
            assert_invariant_fails(
                Cluster {
                    bug: Some(bug),
                    ..model
                },
                invariant,
            );
        }
    }
}
