//! How nodes found a map, change its voters, and found it again when the majority is lost.
//!
//! Raft is taken as correct, and reduced to what founding depends on: one log for each generation of the map, of which each
//! member has a prefix, and whose last entry may not be committed yet. Each entry changes the voters, by joint consensus. The
//! model has no terms, so it lacks entries that a later leader overwrites.
//!
//! A node with a disk syncs all that is here before it answers, so its restart changes nothing, and is no event. A node may begin
//! a ballot at any time, and may abandon it after any step.

use stateright::{Model, Property};

use crate::set::Set;

const NODES_MAX: usize = 4;

const ONE_LINE: &str = "while no node loses its disk, no map is founded twice";
const EXACT_IS_COMPLETE: &str = "an exact map has all that the one before it ever commits";
const EXACT_IS_UNIQUE: &str = "a map has at most one exact successor";
const HEALS: &str = "once all nodes run and reach each other, one map works without an operator";
const EXACT_AFTER_LOSS: &str = "a map is exact although one of the old voters has lost its disk";
const IN_DOUBT: &str = "a map is founded in doubt";
const TWO_WORK: &str = "two maps work at once, because nodes have forgotten";

/// The bounds of a check, and the rules that it follows.
#[derive(Debug, Clone, Copy)]
struct Cluster {
    /// All nodes are seeds.
    nodes: usize,
    /// So many nodes are the voters of a working map at first. With 0, no node knows a map.
    voters: usize,
    ballots: usize,
    /// Entries that Raft may add to its logs.
    entries: u8,
    /// Restarts without a disk.
    losses: u8,
    bug: Option<Bug>,
}

/// A rule that is left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    HalfIsEnough,
    AcceptedPlanIsIgnored,
    SurvivorsKeepVoting,
    SuccessorsDoNotCount,
    SuccessorsProveTheMap,
    OnlyNewVotersCount,
    RenouncingIsRevoked,
}

/// The identity of a voter: its node, and how many identities that node has had before.
type Voter = usize;

fn node_of(voter: Voter) -> usize {
    voter % NODES_MAX
}

/// The voters from an entry of the log on. While the two sets differ, a decision needs a majority of each.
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

    fn have_majority(self, condition: impl Fn(Voter) -> bool) -> bool {
        self.old.has_majority(&condition) && self.new.has_majority(&condition)
    }
}

/// What a ballot decides: how a generation of the map begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Plan {
    /// The ballot that first proposed it. It stands for the generation's random name.
    name: usize,
    /// The index of the generation before, if there is one.
    parent: Option<usize>,
    /// Number of the parent's entries that it takes over.
    inherited: usize,
    /// The plan claims that the parent has committed nothing else, and never will.
    is_exact: bool,
    voters: Set,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Generation {
    plan: Plan,
    log: Vec<Voters>,
    /// Those who have ever acknowledged the last entry, while that is not committed.
    acks: Option<Set>,
}

impl Generation {
    fn new(plan: Plan) -> Self {
        Self {
            plan,
            log: vec![Voters::only(plan.voters)],
            acks: None,
        }
    }

    fn voters(&self) -> Voters {
        *self.log.last().expect("a log begins with an entry")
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
    /// The index of the generation that this node knows. A ballot at this node is about the next one.
    generation: Option<usize>,
    /// Number of that generation's entries that it has.
    entries: usize,
    /// The highest ballot that it has promised. A node that has promised one has renounced its generation.
    promised: Option<usize>,
    /// The last ballot that it has accepted.
    accepted: Option<usize>,
}

impl Node {
    /// Returns the next process of this node, which knows nothing.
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
    /// The nodes as they were when they promised.
    promises: [Option<Node>; NODES_MAX],
    plan: Option<Plan>,
    /// The nodes that have accepted the plan.
    accepts: Set,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    nodes: Vec<Node>,
    generations: Vec<Generation>,
    /// The number of a ballot is its index.
    ballots: Vec<Ballot>,
    /// The events so far.
    entries: u8,
    losses: u8,
}

/// An event. Single numbers are those of nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// A node begins a ballot, and promises it.
    Begin(usize),
    Promise {
        ballot: usize,
        node: usize,
    },
    /// The founder of a ballot ends the promises, and makes its plan.
    Plan {
        ballot: usize,
    },
    Accept {
        ballot: usize,
        node: usize,
    },
    /// A node hears of a generation, and takes its first entry.
    Join {
        node: usize,
        generation: usize,
    },
    /// A node that has renounced its generation finds that it works, and returns as a new voter.
    Return(usize),
    /// A leader adds an entry that leads to these voters.
    Change {
        leader: usize,
        to: Set,
    },
    /// A node gets the whole log.
    Replicate(usize),
    /// A node restarts without its disk.
    Lose(usize),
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

    /// Returns true if a generation descends from another one. All descend from `None`.
    fn descends(&self, generation: usize, ancestor: Option<usize>) -> bool {
        let parent = self.generations[generation].plan.parent;
        parent == ancestor || parent.is_some_and(|parent| self.descends(parent, ancestor))
    }

    fn join(&mut self, node: usize, generation: usize) -> Option<()> {
        let Node {
            voter,
            generation: known,
            ..
        } = self.nodes[node];
        self.descends(generation, known).then_some(())?;
        self.nodes[node] = Node {
            voter,
            generation: Some(generation),
            entries: 1,
            ..Node::default()
        };
        Some(())
    }

    fn begin(&mut self, node: usize) -> usize {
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
        (is_open && acceptor.generation == ballot.parent && acceptor.promised < Some(number))
            .then_some(())?;
        acceptor.promised = Some(number);
        ballot.promises[node] = Some(*acceptor);
        Some(())
    }

    /// Lets a node accept the plan of a ballot. The plan is decided when all who have promised have accepted it.
    fn accept(&mut self, number: usize, node: usize) -> Option<()> {
        let (ballot, acceptor) = (&mut self.ballots[number], &mut self.nodes[node]);
        let plan = ballot.plan?;
        let is_same =
            ballot.promises[node]?.voter == acceptor.voter && acceptor.generation == ballot.parent;
        (is_same && acceptor.promised == Some(number)).then_some(())?;
        acceptor.accepted = Some(number);
        ballot.accepts = ballot.accepts.with(node);
        let is_decided = ballot.accepts.len() == ballot.promises.iter().flatten().count();
        if is_decided && self.generations.iter().all(|known| known.plan != plan) {
            self.generations.push(Generation::new(plan));
        }
        Some(())
    }

    /// Drops what can no longer matter about ballots, so that states which differ only in that count as one.
    fn forget_ended_ballots(&mut self) {
        for (number, ballot) in self.ballots.iter_mut().enumerate() {
            let may_accept = |(promise, node): (&Option<Node>, &Node)| {
                promise.is_some_and(|promise| {
                    (promise.voter, promise.generation, Some(number))
                        == (node.voter, node.generation, node.promised)
                })
            };
            if ballot.plan.is_some() && !ballot.promises.iter().zip(&self.nodes).any(may_accept) {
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
}

/// The rules that a bug can leave out. `None` means that an event cannot happen in this state.
impl Cluster {
    fn has(self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn plan(self, state: &mut State, number: usize) -> Option<()> {
        let ballot = &state.ballots[number];
        let promises = || ballot.promises.iter().flatten();
        let inherited = promises().map(|promise| promise.entries).max()?;
        let mut is_exact = false;
        if let Some(parent) = ballot.parent {
            let mut voters = state.generations[parent].log[inherited - 1];
            if self.has(Bug::OnlyNewVotersCount) {
                voters.old = voters.new;
            }
            let answering = |voter| ballot.promises[node_of(voter)].map(|promise| promise.voter);
            let is_survivor = |voter| answering(voter) == Some(voter);
            let is_successor =
                |voter| answering(voter) > Some(voter) && !self.has(Bug::SuccessorsDoNotCount);
            let counts = |voter| is_survivor(voter) || is_successor(voter);
            voters.have_majority(counts).then_some(())?;
            let may_hide = |half: Set| half.has_majority(|voter| !is_survivor(voter));
            is_exact = !may_hide(voters.old) && !may_hide(voters.new)
                || self.has(Bug::SuccessorsProveTheMap);
        } else {
            let needed = self.nodes + usize::from(!self.has(Bug::HalfIsEnough));
            (2 * promises().count() >= needed).then_some(())?;
        }
        let accepted = promises().filter_map(|promise| promise.accepted).max();
        let accepted = accepted.filter(|_| !self.has(Bug::AcceptedPlanIsIgnored));
        let new = Plan {
            name: number,
            parent: ballot.parent,
            inherited,
            is_exact,
            voters: promises().map(|promise| promise.voter).collect(),
        };
        state.ballots[number].plan =
            accepted.map_or(Some(new), |earlier| state.ballots[earlier].plan);
        Some(())
    }

    /// Returns the generation in which a node takes part in Raft.
    fn active_in(self, node: Node) -> Option<usize> {
        node.generation
            .filter(|_| node.promised.is_none() || self.has(Bug::SurvivorsKeepVoting))
    }

    fn change(self, state: &mut State, leader: usize, to: Set) -> Option<()> {
        let node = &mut state.nodes[leader];
        let generation = &mut state.generations[self.active_in(*node)?];
        let Voters { old, new } = generation.voters();
        let may_lead = old.union(new).contains(node.voter) && node.entries == generation.log.len();
        // A joint entry is followed by one with the new voters alone.
        let is_next = (old == new) != (to == new);
        (may_lead && is_next && generation.acks.is_none()).then_some(())?;
        generation.log.push(Voters { old: new, new: to });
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

    fn come_back(self, state: &mut State, number: usize) -> Option<()> {
        let node = state.nodes[number];
        (node.promised.is_some() && state.works(node.generation?)).then_some(())?;
        let voter = if self.has(Bug::RenouncingIsRevoked) {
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

    /// Runs the cluster without further faults. Returns `None` if it does not come to work.
    fn heal(self, state: &mut State) -> Option<()> {
        // A ballot may have to finish an old plan whose voters are gone. The next one is free.
        for _ in 0..3 {
            let known = state.nodes.iter().filter_map(|node| node.generation);
            if let Some(best) =
                known.max_by_key(|generation| (state.works(*generation), *generation))
            {
                for node in 0..self.nodes {
                    if state.nodes[node].generation != Some(best)
                        && state.join(node, best).is_none()
                    {
                        // The node is in another cluster, which gives way.
                        state.nodes[node] = state.nodes[node].successor();
                        state.join(node, best)?;
                    }
                }
                if state.works(best) {
                    return Some(());
                }
            }
            let ballot = state.begin(0);
            (0..self.nodes).try_for_each(|node| state.promise(ballot, node))?;
            self.plan(state, ballot)?;
            (0..self.nodes).try_for_each(|node| state.accept(ballot, node))?;
            let is_decided =
                |generation: &Generation| Some(generation.plan) == state.ballots[ballot].plan;
            let decided = state.generations.iter().position(is_decided)?;
            state.join(0, decided)?;
        }
        None
    }
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State {
            nodes: (0..self.nodes)
                .map(|voter| Node {
                    voter,
                    ..Node::default()
                })
                .collect(),
            generations: Vec::new(),
            ballots: Vec::new(),
            entries: 0,
            losses: 0,
        };
        if self.voters > 0 {
            state.generations.push(Generation::new(Plan {
                name: usize::MAX,
                parent: None,
                inherited: 0,
                is_exact: false,
                voters: (0..self.voters).collect(),
            }));
            (0..self.nodes).for_each(|node| _ = state.join(node, 0));
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (ballot, known) in state.ballots.iter().enumerate() {
            let promisers = (0..self.nodes).filter(|node| known.promises[*node].is_some());
            if known.plan.is_some() {
                actions.extend(promisers.map(|node| Action::Accept { ballot, node }));
            } else {
                actions.push(Action::Plan { ballot });
                actions.extend((0..self.nodes).map(|node| Action::Promise { ballot, node }));
            }
        }
        for node in 0..self.nodes {
            actions.extend([Action::Return(node), Action::Replicate(node)]);
            actions.extend((state.ballots.len() < self.ballots).then_some(Action::Begin(node)));
            actions.extend((state.losses < self.losses).then_some(Action::Lose(node)));
            let later = (0..state.generations.len())
                .filter(|later| state.descends(*later, state.nodes[node].generation));
            actions.extend(later.map(|generation| Action::Join { node, generation }));
            if let Some(generation) = state.nodes[node]
                .generation
                .filter(|_| state.entries < self.entries)
            {
                let Voters { old, new } = state.generations[generation].voters();
                let members = state
                    .nodes
                    .iter()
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
            Action::Begin(node) => {
                let ballot = state.begin(node);
                state.promise(ballot, node)?;
            }
            Action::Promise { ballot, node } => state.promise(ballot, node)?,
            Action::Plan { ballot } => self.plan(state, ballot)?,
            Action::Accept { ballot, node } => state.accept(ballot, node)?,
            Action::Join { node, generation } => state.join(node, generation)?,
            Action::Return(node) => self.come_back(state, node)?,
            Action::Change { leader, to } => self.change(state, leader, to)?,
            Action::Replicate(node) => self.replicate(state, node)?,
            Action::Lose(node) => {
                state.losses += 1;
                state.nodes[node] = state.nodes[node].successor();
            }
        }
        after.forget_ended_ballots();
        (after != *before).then_some(after)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(ONE_LINE, |_, state| {
                state.losses > 0 || !state.has_siblings(|_| true)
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
                !state.has_siblings(|plan| plan.is_exact)
            }),
            Property::<Self>::always(HEALS, |model, state| {
                model.heal(&mut state.clone()).is_some()
            }),
            Property::<Self>::sometimes(EXACT_AFTER_LOSS, |_, state| {
                let has_successor =
                    |plan: &Plan| plan.voters.iter().any(|voter| voter >= NODES_MAX);
                let mut plans = state.generations.iter().map(|generation| generation.plan);
                state.losses > 0 && plans.any(|plan| plan.is_exact && has_successor(&plan))
            }),
            Property::<Self>::sometimes(IN_DOUBT, |_, state| {
                let mut plans = state.generations.iter().map(|generation| generation.plan);
                plans.any(|plan| plan.parent.is_some() && !plan.is_exact)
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
    use crate::check::{assert_promise_breaks, assert_promises_hold};

    /// Each further event multiplies the states by about ten. So each test raises only some of these bounds.
    const SMALL: Cluster = Cluster {
        nodes: 3,
        voters: 3,
        ballots: 2,
        entries: 0,
        losses: 0,
        bug: None,
    };
    const NEW: Cluster = Cluster { voters: 0, ..SMALL };

    #[test]
    fn nodes_with_disks_found_one_map() {
        for (nodes, ballots) in [(2, 4), (3, 3), (4, 2)] {
            assert_promises_hold(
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
    fn nodes_without_disks_come_to_one_map() {
        assert_promises_hold(Cluster { losses: 2, ..NEW }, &[IN_DOUBT]);
    }

    #[test]
    fn the_promises_hold_for_two_voters() {
        let model = Cluster {
            nodes: 2,
            voters: 2,
            entries: 2,
            losses: 2,
            ..SMALL
        };
        assert_promises_hold(model, &[EXACT_AFTER_LOSS, IN_DOUBT]);
    }

    #[test]
    fn the_promises_hold_while_three_voters_change() {
        let model = Cluster {
            ballots: 1,
            entries: 2,
            losses: 1,
            ..SMALL
        };
        assert_promises_hold(model, &[EXACT_AFTER_LOSS, IN_DOUBT, TWO_WORK]);
    }

    #[test]
    fn the_promises_hold_when_two_ballots_meet_a_change_of_voters() {
        assert_promises_hold(
            Cluster {
                entries: 1,
                losses: 1,
                ..SMALL
            },
            &[EXACT_AFTER_LOSS, IN_DOUBT],
        );
    }

    #[test]
    fn the_promises_hold_when_all_voters_lose_their_disks() {
        assert_promises_hold(Cluster { losses: 3, ..SMALL }, &[IN_DOUBT]);
    }

    #[test]
    fn the_promises_hold_with_a_fourth_node() {
        for voters in [3, 4] {
            let model = Cluster {
                nodes: 4,
                voters,
                ballots: 1,
                entries: 1,
                losses: 1,
                ..SMALL
            };
            assert_promises_hold(model, &[EXACT_AFTER_LOSS]);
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
            (Bug::HalfIsEnough, pair, ONE_LINE),
            (Bug::AcceptedPlanIsIgnored, pair, ONE_LINE),
            (Bug::SurvivorsKeepVoting, change, EXACT_IS_COMPLETE),
            (Bug::SuccessorsDoNotCount, loss, HEALS),
            (Bug::SuccessorsProveTheMap, loss, EXACT_IS_COMPLETE),
            (Bug::OnlyNewVotersCount, change, EXACT_IS_UNIQUE),
            (Bug::RenouncingIsRevoked, change, EXACT_IS_COMPLETE),
        ];
        for (bug, model, promise) in bugs {
            assert_promise_breaks(
                Cluster {
                    bug: Some(bug),
                    ..model
                },
                promise,
            );
        }
    }
}
