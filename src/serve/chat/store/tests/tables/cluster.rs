//! Several stores that replicate to each other in memory.

use ringpost_cluster::ring::view::MemberState::Down;

use super::*;

const NAMES: [&str; 3] = ["n1", "n2", "n3"];

pub struct Node {
    pub world: World,
    pub store: TestStore,
    /// The node's clock is stopped, and it exchanges no messages.
    pub is_down: bool,
    /// The outcomes that its callers have received, each with the tentative reply.
    pub settled: Vec<(Option<Reply>, Outcome)>,
}

/// Nodes that keep two replicas of each partition.
pub struct Cluster {
    pub nodes: Vec<Node>,
    map: PartitionMap,
    /// Number of table rows that were transferred in snapshot chunks.
    pub backfilled_rows: usize,
}

impl Cluster {
    pub fn new() -> Self {
        let node = |me| {
            let world = World::of(view(me, &NAMES.map(|name| (name, Alive)), Partitions(1)));
            Node {
                store: world.store(),
                world,
                is_down: false,
                settled: Vec::new(),
            }
        };
        let nodes = Vec::from(NAMES.map(node));
        let mut cluster = Self {
            map: nodes[0].world.map.clone(),
            nodes,
            backfilled_rows: 0,
        };
        cluster.run();
        cluster
    }

    /// Returns the index of the running node that serves a stream.
    pub fn owner(&self, stream: &StreamKey) -> usize {
        let serves = |node: &Node| {
            !node.is_down && node.store.view_of(&node.world.context(), stream).is_ok()
        };
        self.nodes
            .iter()
            .position(serves)
            .expect("the stream has an owner")
    }

    /// Returns the committed state at a stream's owner.
    pub fn view(&self, stream: &StreamKey) -> crate::View<'_> {
        let node = &self.nodes[self.owner(stream)];
        node.store.view_of(&node.world.context(), stream).unwrap()
    }

    /// Returns the running nodes' replicas of a stream's partition.
    pub fn replicas(&self, stream: &StreamKey) -> Vec<&Replica> {
        let running = self.nodes.iter().filter(|node| !node.is_down);
        running
            .filter_map(|node| {
                node.store
                    .partitions()
                    .of(node.world.context().partition(stream))
                    .replica()
            })
            .collect()
    }

    /// Starts a command at its owner, without delivering any message. Returns the owner's index.
    pub fn submit<C: Command>(&mut self, command: C) -> usize {
        let index = self.owner(&command.stream().unwrap());
        let Node { world, store, .. } = &mut self.nodes[index];
        store.submit(&world.context(), command);
        index
    }

    pub fn call<C: Command>(&mut self, command: C) -> Result<C::Reply, Outcome> {
        let index = self.submit(command);
        self.deliver();
        let (reply, outcome) = self.nodes[index]
            .settled
            .pop()
            .expect("the command has an outcome");
        result_of::<C>(reply, outcome)
    }

    /// Stops a node, and lets the others take over its partitions without its knowledge.
    pub fn fail(&mut self, index: usize) {
        self.nodes[index].is_down = true;
        let members = std::array::from_fn::<_, 3, _>(|index| {
            (
                NAMES[index],
                if self.nodes[index].is_down {
                    Down
                } else {
                    Alive
                },
            )
        });
        for (name, node) in NAMES.into_iter().zip(&mut self.nodes) {
            if !node.is_down {
                let world = &mut node.world;
                world.view = view(name, &members, world.view.partitions);
                world.placement = placement(&world.view);
                fixture::elect(&mut self.map, &world.view);
                world.map = self.map.clone();
                node.store.update(&world.context(), true);
            }
        }
        self.run();
    }

    /// Distributes the map and delivers messages for 10 seconds.
    pub fn run(&mut self) {
        for _ in 0..200 {
            for node in self.nodes.iter_mut().filter(|node| !node.is_down) {
                node.world.now += Duration::from_millis(50);
                node.world.map = self.map.clone();
                node.store.update(&node.world.context(), false);
                node.store.tick(&node.world.context());
            }
            self.deliver();
        }
    }

    /// Executes effects until none are left. No time passes, and no node receives a new map.
    pub fn deliver(&mut self) {
        while let Some((index, effect)) = self.next_effect() {
            self.execute(index, effect);
        }
    }

    fn next_effect(&mut self) -> Option<(usize, Effect<State, Option<Reply>>)> {
        let mut running = self
            .nodes
            .iter_mut()
            .enumerate()
            .filter(|(_, node)| !node.is_down);
        running.find_map(|(index, node)| Some((index, node.store.next_effect()?)))
    }

    fn execute(&mut self, index: usize, effect: Effect<State, Option<Reply>>) {
        let process = |node: &Node| Process::from(node.world.view.me().unwrap());
        match effect {
            Effect::Send(to, partition, message) => {
                if let ReplicaMessage::Snapshot(Some(chunk)) = &message {
                    let rows = chunk.content.rows.iter();
                    self.backfilled_rows +=
                        rows.filter(|row| matches!(row.key, Key::Table(_))).count();
                }
                let from = process(&self.nodes[index]);
                let mut running = self.nodes.iter_mut().filter(|node| !node.is_down);
                if let Some(node) = running.find(|node| process(node) == to) {
                    let ctx = node.world.context();
                    node.store.replicate(&ctx, |partitions| {
                        partitions.receive(&ctx, from, partition, vec![message]);
                    });
                }
            }
            Effect::Propose(change) => _ = fixture::submit(&mut self.map, vec![change]),
            Effect::WantsChunk(from, partition, _) => {
                let node = &mut self.nodes[index];
                let ctx = node.world.context();
                node.store.replicate(&ctx, |partitions| {
                    partitions.next_chunk(&ctx, from, partition)
                });
            }
            Effect::Settled { to, outcomes, .. } => {
                self.nodes[index].settled.push((to, outcomes[0]));
            }
            Effect::Committed(_) | Effect::Unresponsive(..) => {}
        }
    }
}
