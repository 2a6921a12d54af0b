//! A simulated node process, which wraps the real [`Membership`] state machine.

use std::sync::Arc;
use std::time::Duration;

use ringpost::config::GossipConfig;
use ringpost::id::{Generation, NodeId};
use ringpost_cluster::membership::{Identity, Membership, Output};
use ringpost_cluster::ring::Partitions;
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_map::advertised::Storage;
use ringpost_net::wire::GossipCodec;

/// 4,096 partitions, because the largest simulated cluster has 1,000 nodes.
pub const PARTITIONS: Partitions = Partitions(12);

/// One run of a node, from startup to exit.
pub struct Process {
    pub membership: Membership<GossipCodec>,
    /// The simulated time at which the process started.
    pub started: Duration,
    /// The deadline of the timer event that is currently scheduled.
    pub timer: Option<Duration>,
    pub view: Arc<View>,
    /// Whether the process has left the cluster or been replaced.
    pub has_exited: bool,
    pub draining: bool,
    /// Caches whether the view is correct, along with the world version that this was computed for.
    pub agrees: Option<(u64, bool)>,
}

/// The parameters for starting a [`Process`].
pub struct ProcessParams {
    pub id: NodeId,
    pub machine: usize,
    pub generation: u64,
    pub seeds: Vec<String>,
    pub random: u64,
}

impl Process {
    pub fn new(started: Duration, params: &ProcessParams) -> Self {
        let identity = Identity::new(Member {
            id: params.id.clone(),
            generation: Generation(params.generation),
            revision: 0,
            peer: peer(params.machine).into(),
            url: format!("ws://m{}:7001", params.machine).into(),
            weight: 1,
            zone: None,
            metadata: Storage::in_memory(2).into(),
            draining: false,
            leaving: false,
            restarts: false,
            unstable: None,
            state: MemberState::Alive,
        });
        let config = GossipConfig::default();
        let seeds = params.seeds.clone();
        let membership =
            Membership::new(identity, "sim", seeds, config, GossipCodec, params.random)
                .with_partitions(PARTITIONS);
        Self {
            view: membership.view(),
            membership,
            started,
            timer: None,
            has_exited: false,
            draining: false,
            agrees: None,
        }
    }

    /// Converts simulated time to the time since this process started.
    pub fn local_time(&self, now: Duration) -> Duration {
        now.saturating_sub(self.started)
    }

    /// Returns the simulated time of the next timeout.
    pub fn deadline(&self) -> Option<Duration> {
        Some(self.started + self.membership.next_deadline()?)
    }

    /// Drains the state machine's pending outputs.
    pub fn outputs(&mut self) -> Vec<Output> {
        std::iter::from_fn(|| self.membership.poll_output()).collect()
    }

    pub fn generation(&self) -> Generation {
        self.membership.identity().generation
    }

    pub fn revision(&self) -> u32 {
        self.membership.identity().revision
    }

    /// Returns the state that this process's view has for the given generation of node `id`.
    pub fn state_of(&self, id: &NodeId, generation: Generation) -> Option<MemberState> {
        let member = self.view.member(id)?;
        (member.generation == generation).then_some(member.state)
    }
}

/// Returns a machine's peer address.
pub fn peer(machine: usize) -> String {
    format!("m{machine}:7101")
}
