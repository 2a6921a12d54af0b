//! Floods: most clients send several times as much as the network between the nodes can carry.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use ringpost::config::MinCopies;

use super::ledger::{Sent, Target};
use super::run::finish;
use super::scenario::{Fault, MEMORY_AMPLE, MS, SECOND, Scenario, Workload};
use super::trace::Trace;
use super::world::World;

/// Time between two bursts of a greedy client.
pub const RHYTHM: u64 = 40 * MS;
/// Messages in a burst. With [`RHYTHM`], 90 a second.
const BURST: usize = 4;
/// Most messages of a greedy client without a receipt.
const WINDOW: usize = 1000;
/// Bytes a second that all machines together take in during a flood: about 600 messages.
const BANDWIDTH: u64 = 900_000;

fn is_greedy_user(user: usize) -> bool {
    !user.is_multiple_of(4)
}

impl World {
    /// Returns whether a client takes part in the floods of this scenario, and does not wait when it is refused.
    pub fn is_greedy(&self, client: usize) -> bool {
        let mut faults = self.scenario.faults.iter();
        let program = &self.clients[client];
        faults.any(|(_, fault)| matches!(fault, Fault::Flood { .. }))
            && is_greedy_user(program.user)
            && !program.habits.speaks_centrifugo
    }

    fn is_flooded(&self) -> bool {
        self.now < self.flood_until && !self.calm
    }

    /// Returns the bytes a second that each machine takes in now.
    pub fn bandwidth(&self) -> u64 {
        if self.is_flooded() {
            BANDWIDTH / self.scenario.nodes as u64
        } else {
            self.scenario.bandwidth
        }
    }

    /// Returns whether a client takes part in a flood now.
    pub fn floods(&self, client: usize) -> bool {
        self.is_flooded() && self.is_greedy(client)
    }

    /// Sends a burst, whatever the node has answered so far.
    pub fn send_burst(&mut self, client: usize) {
        for _ in 0..BURST.min(WINDOW.saturating_sub(self.clients[client].pending.len())) {
            let to = self.rng.random_range(0..self.scenario.users);
            self.send_new(client, Target::User(to));
        }
    }
}

#[test]
fn in_a_flood_greedy_users_are_rejected_in_time_and_quiet_ones_are_served() {
    const TIME: u64 = 11 * SECOND;
    let scenario = Scenario {
        nodes: 3,
        machines: 3,
        replicas: 2,
        min_copies: MinCopies::Auto,
        zones: 0,
        users: 24,
        inbox_max: 10_000,
        rooms: 0,
        memory: MEMORY_AMPLE,
        large_one_in: 3,
        large_bytes: 1500,
        request_timeout: 5 * SECOND,
        has_disks: false,
        has_unreliable_log: false,
        max_absence: None,
        end: 7 * SECOND + TIME,
        faults: vec![(7 * SECOND, Fault::Flood { time: TIME })],
        ..Scenario::random(Workload::Messages, &mut StdRng::seed_from_u64(1))
    };
    let mut world = World::new(scenario, 1, Trace::new(false));
    world.run_until(world.scenario.end);
    let count = |is_counted: fn(&Sent) -> bool| {
        let messages = world.ledger.messages.iter();
        // All greedy clients have begun by then.
        let of_flood = messages.filter(|message| message.made_at >= 12 * SECOND);
        of_flood.filter(|message| is_counted(message)).count()
    };
    let (accepted, rejected) = (count(|sent| sent.accepted), count(Sent::is_rejected));
    let rejected_of_quiet = count(|sent| sent.was_shed && !is_greedy_user(sent.from));
    let seen =
        format!("{accepted} accepted, {rejected} refused, {rejected_of_quiet} of quiet users");
    println!("{seen}");
    // The network could carry 3,600. A refusal holds up the later messages of its session, so some of that stays unused.
    assert!(rejected > accepted && accepted > 2300, "{seen}");
    assert_eq!(rejected_of_quiet, 0, "{seen}");
    assert_eq!(world.ledger.unknown_outcomes, 0);
    finish(world).unwrap_or_else(|wrong| panic!("{wrong}"));
}
