//! A fleet of users. Each user has its own thread and connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, PATIENCE, wait_until, within};

use crate::ledger::{Ledger, Numbered, Sends};
use crate::random::Random;
use crate::user::{Habit, Shared, User, name};

/// Number of users that are connected from the start and send messages.
const PRESENT: usize = 40;
/// Number of users that connect only at the end and receive their earlier messages.
const ABSENT: usize = 20;
/// Maximum time after the last send until every send has an outcome and every accepted message has arrived. Longer than
/// the time limit of a receipt.
const SETTLED: Duration = Duration::from_secs(40);

pub struct Fleet {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    random: Random,
}

impl Fleet {
    /// Connects the present users to these nodes. Waits until every user has a receipt.
    #[track_caller]
    pub fn start(nodes: Vec<SocketAddr>, random: &Random) -> Self {
        let shared = Arc::new(Shared {
            nodes,
            ledger: Ledger::new(PRESENT + ABSENT),
            users: PRESENT + ABSENT,
            sending: AtomicBool::new(true),
            over: AtomicBool::new(false),
        });
        let mut fleet = Self {
            shared,
            threads: Vec::new(),
            random: random.clone(),
        };
        (0..PRESENT).for_each(|user| fleet.add(user));
        wait_until(3 * PATIENCE, "every sender has a receipt", || {
            (0..PRESENT).all(|user| !fleet.shared.ledger.of(user).accepted.is_empty())
        });
        fleet
    }

    fn add(&mut self, user: usize) {
        let user = User::new(user, Arc::clone(&self.shared), &self.random);
        // The calls are shallow, and there are many threads.
        let thread = thread::Builder::new().stack_size(512 * 1024);
        let thread = thread.spawn(move || user.run());
        self.threads.push(thread.expect("the thread starts"));
    }

    /// Waits until `more` further messages are accepted. Returns the total number of accepted messages.
    #[track_caller]
    pub fn wait_accepted(&self, more: usize) -> usize {
        let of = |user| self.shared.ledger.of(user).accepted.len();
        let count = || (0..PRESENT).map(of).sum::<usize>();
        let enough = count() + more;
        wait_until(3 * PATIENCE, "messages are accepted", || count() >= enough);
        count()
    }

    /// Returns the steady users. Their clients follow redirects to the owner and stay there.
    pub fn steady() -> impl Iterator<Item = String> {
        let steady = |user: &usize| Habit::of(*user) == Habit::Steady;
        (0..PRESENT).filter(steady).map(name)
    }

    /// Connects the absent users, stops new sends and waits for the outstanding messages. Then checks the promises.
    #[track_caller]
    pub fn finish(mut self, sends: Sends) {
        self.shared.sending.store(false, Ordering::Relaxed);
        (PRESENT..PRESENT + ABSENT).for_each(|user| self.add(user));
        let start = Instant::now();
        let ledger = &self.shared.ledger;
        // Messages that are still missing after this time are reported below.
        let _ = within(SETTLED, || {
            assert!(
                self.threads.iter().all(|t| !t.is_finished()),
                "a user has panicked"
            );
            ledger.pending() == 0 && ledger.missing().is_empty()
        });
        println!(
            "waited {:?} for outstanding messages; {}",
            start.elapsed(),
            ledger.summary()
        );
        let mut faults = ledger.faults(sends);
        for (user, missing) in ledger.missing() {
            faults.push(self.look_for(user, &missing));
        }
        assert!(
            faults.is_empty(),
            "{} faults:\n{}",
            faults.len(),
            faults.join("\n")
        );
    }
}

impl Fleet {
    /// Describes which of the missing messages are in the user's inbox.
    fn look_for(&self, user: usize, missing: &[Numbered]) -> String {
        let node = self.shared.nodes[0];
        // No node knows this epoch, so the server replays the whole inbox.
        let url = format!("ws://{node}/ws?user={}&epoch=look&offset=0", name(user));
        let (mut client, welcome) = Client::welcomed(&url);
        let mut there = Vec::new();
        while let Some(message) = client.find(Duration::from_secs(1), |m| m["type"] == "message") {
            let from = message["from"]
                .as_str()
                .and_then(|from| from[1..].parse().ok());
            there.extend(
                from.zip(message["body"].as_u64())
                    .zip(message["offset"].as_u64()),
            );
        }
        let found = there
            .iter()
            .filter(|(message, _)| missing.contains(message));
        let found: Vec<_> = found.map(|(_, offset)| offset).collect();
        let last = there.last().map(|(_, offset)| offset);
        format!(
            "u{user} stopped at {:?}; {} messages are missing, {} of them are in the inbox on {} at offsets \
             {found:?}; the inbox has {} messages, and the last offset is {last:?}",
            self.shared.ledger.of(user).last,
            missing.len(),
            found.len(),
            welcome["node"],
            there.len(),
        )
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.shared.over.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let ended = thread.join();
            assert!(ended.is_ok() || thread::panicking(), "a user has panicked");
        }
    }
}

/// Numbers the probes, so that each probe has its own user.
pub static PROBES: AtomicU64 = AtomicU64::new(0);
