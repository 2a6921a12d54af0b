//! Overload testing. During a *flood*, most clients send several times more than the network
//! between the nodes can carry.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use ringpost::config::MinReplicas;

use super::ledger::{Sent, Target};
use super::run::finish;
use super::scenario::{Fault, MEMORY_AMPLE, MS, SECOND, Scenario, Workload};
use super::trace::Trace;
use super::world::World;

/// Time between a greedy client's bursts.
pub const BURST_INTERVAL: u64 = 40 * MS;
/// Messages per burst. With [`BURST_INTERVAL`], this averages about 90 per second.
const BURST: usize = 4;
/// Maximum number of messages that a greedy client keeps in flight.
const WINDOW: usize = 1000;
/// Total inbound bandwidth of all machines during a flood, in bytes per second. This is about 600
/// messages per second.
const BANDWIDTH: u64 = 900_000;

fn is_greedy_user(user: usize) -> bool {
    !user.is_multiple_of(4)
}

impl World {
    /// Returns whether a client takes part in this scenario's floods, and so does not back off when
    /// it is rejected.
    pub fn is_greedy(&self, client: usize) -> bool {
        let mut faults = self.scenario.faults.iter();
        let app = &self.clients[client];
        faults.any(|(_, fault)| matches!(fault, Fault::Flood { .. }))
            && is_greedy_user(app.user)
            && !app.behavior.uses_centrifugo
    }

    fn is_flooded(&self) -> bool {
        self.now < self.flood_until && !self.calm
    }

    /// Returns each machine's current inbound bandwidth, in bytes per second.
    pub fn bandwidth(&self) -> u64 {
        if self.is_flooded() {
            BANDWIDTH / self.scenario.nodes as u64
        } else {
            self.scenario.bandwidth
        }
    }

    /// Returns whether a client is flooding right now.
    pub fn floods(&self, client: usize) -> bool {
        self.is_flooded() && self.is_greedy(client)
    }

    /// Sends a burst of messages, regardless of earlier rejections.
    pub fn send_burst(&mut self, client: usize) {
        for _ in 0..BURST.min(WINDOW.saturating_sub(self.clients[client].pending.len())) {
            let to = self.rng.random_range(0..self.scenario.users);
            self.send_new(client, Target::User(to));
        }
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run runs it"]
fn flood_rejects_greedy_users_promptly_and_serves_quiet_users() {
    const TIME: u64 = 23 * SECOND;
    let scenario = Scenario {
        nodes: 3,
        machines: 3,
        replicas: 2,
        min_replicas: MinReplicas::Auto,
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
        // All greedy clients have started flooding by this time.
        let during_flood = messages.filter(|message| message.created_at >= 12 * SECOND);
        during_flood.filter(|message| is_counted(message)).count()
    };
    let accepted = count(|sent| sent.accepted);
    let rejected = count(Sent::is_rejected);
    let shed_from_quiet = count(|sent| sent.was_shed && !is_greedy_user(sent.from));
    let accepted_early = count(|sent| sent.accepted && sent.created_at < 18 * SECOND);
    let summary = format!(
        "{accepted} accepted ({accepted_early} from the first 6 s), {rejected} rejected, \
         {shed_from_quiet} shed from quiet users"
    );
    println!("{summary}");
    // The network could carry about 600 messages per second, or 10,800 in these 18 s. Some of that
    // goes unused, because a session that does not retry a rejected message is blocked for one to
    // two seconds. Throughput rises and falls with that period, so the shorter sample varies more.
    assert!(accepted > 7800 && accepted_early > 2300, "{summary}");
    assert!(rejected > accepted, "{summary}");
    assert_eq!(shed_from_quiet, 0, "{summary}");
    assert_eq!(world.ledger.unknown_outcomes, 0);
    finish(world).unwrap_or_else(|violation| panic!("{violation}"));
}
