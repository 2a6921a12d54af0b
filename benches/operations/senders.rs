//! The load generator: users who send to their own conversations with the Rust client, and read
//! those of others.
//!
//! Only sends and receipts are recorded in the ledger. Deliveries are consumed but not checked.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringpost::client::{Client, Options, Recipient, SendError, SendOptions};
use ringpost_testkit::ledger::{SharedLedger, Stream, User};
use ringpost_testkit::{background_runtime, within};
use serde_json::value::{RawValue, to_raw_value};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{self, MissedTickBehavior};

use crate::WAIT_MAX;
use crate::summary::{HELD_BACK, accepted_in};

const BODY_BYTES: usize = 300;
/// The minimum size of one replica of a message: its body, a random ID, and the sender and room
/// names.
pub const MESSAGE_BYTES: usize = BODY_BYTES + 40;
/// Due messages are sent in batches at this interval, to reduce the load generator's wakeups.
const TICK: Duration = Duration::from_millis(5);
/// Deadline for the final receipts. It exceeds `--request-timeout`, within which a node responds to
/// every request.
const FINAL_RECEIPTS: Duration = Duration::from_secs(20);

/// A user and the rooms that it sends to.
pub struct Sender {
    pub user: String,
    pub rooms: Vec<String>,
}

/// A connected sender.
struct Connected {
    user: User,
    client: Client,
    rooms: Vec<Recipient>,
    body: Box<RawValue>,
    /// One permit per send that the client can take without blocking. A message that finds no
    /// permit is never sent.
    outstanding: Semaphore,
    ledger: SharedLedger,
}

impl Connected {
    /// Sends to the sender's rooms in round-robin order, and records the outcome.
    async fn send(&self, round: usize, due: Instant) {
        let number = self
            .ledger
            .lock()
            .send(self.user, Stream::Room(self.user), due)
            .number;
        let Ok(_permit) = self.outstanding.try_acquire() else {
            self.ledger
                .lock()
                .fail(number, HELD_BACK, true, Instant::now());
            return;
        };
        let room = &self.rooms[round % self.rooms.len()];
        let options = SendOptions::default().without_echo();
        match self.client.send(room, &self.body, options).await {
            Ok(_) => self.ledger.lock().accept(number, Instant::now()),
            Err(error) => {
                let reason = classify(&error);
                self.ledger
                    .lock()
                    .fail(number, reason, error.is_definite(), Instant::now());
            }
        }
    }
}

/// Returns the reason under which to count an error, and prints the first error for each reason.
fn classify(error: &SendError) -> &str {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let reason = match error {
        SendError::Failed(failure) => failure.code.as_str(),
        _ if error.is_definite() => "not sent",
        _ => "unknown",
    };
    if PRINTED
        .lock()
        .expect("not poisoned")
        .insert(reason.to_owned())
    {
        println!("       (a send failed: {error})");
    }
    reason
}

/// A group of connected senders, on a dedicated thread so that other clients cannot delay them.
/// Dropping it closes the connections.
pub struct Senders {
    pub ledger: SharedLedger,
    connected: Arc<[Arc<Connected>]>,
    offering: Option<JoinHandle<()>>,
    runtime: Runtime,
}

impl Senders {
    /// Connects all senders, without sending anything yet.
    pub fn connect(urls: &[String], senders: &[Sender]) -> Self {
        Self::connect_with(urls, senders, |_| ())
    }

    /// Like [`Self::connect`], for senders that neither back off nor retry when rejected. This is
    /// the only way for the entire offered load to reach the nodes.
    pub fn connect_greedy(urls: &[String], senders: &[Sender]) -> Self {
        Self::connect_with(urls, senders, |options| options.wait_out_overload = false)
    }

    fn connect_with(urls: &[String], senders: &[Sender], adjust: fn(&mut Options)) -> Self {
        let runtime = background_runtime();
        let ledger = SharedLedger::default();
        let mut connecting = JoinSet::new();
        for (number, sender) in senders.iter().enumerate() {
            let (url, mut options) = client_options(&sender.user, number, urls);
            adjust(&mut options);
            let rooms = sender
                .rooms
                .iter()
                .map(|room| Recipient::room(room))
                .collect();
            let ledger = ledger.clone();
            let connect = async move {
                let outstanding = Semaphore::new(options.outstanding_max);
                let client = Client::connect(&url, options).await;
                let client = client.expect("the client is not permanently rejected");
                let reader = client.clone();
                tokio::spawn(async move { while reader.next().await.is_some() {} });
                let body = to_raw_value(&"x".repeat(BODY_BYTES)).expect("a string is JSON");
                Arc::new(Connected {
                    user: number,
                    client,
                    rooms,
                    body,
                    outstanding,
                    ledger,
                })
            };
            connecting.spawn_on(connect, runtime.handle());
        }
        let connected =
            runtime.block_on(async { time::timeout(WAIT_MAX, connecting.join_all()).await });
        Self {
            ledger,
            connected: connected.expect("all senders connect").into(),
            offering: None,
            runtime,
        }
    }

    /// Runs a closed loop with `window` sends in flight per sender. Returns the accepted messages
    /// per second over `time`, measured after `warm_up`.
    pub fn saturate(&self, window: usize, warm_up: Duration, time: Duration) -> f64 {
        let start = Instant::now() + warm_up;
        let end = start + time;
        let mut loops = JoinSet::new();
        for sender in &*self.connected {
            for mut round in 0..window {
                let sender = Arc::clone(sender);
                let send_until_end = async move {
                    while Instant::now() < end {
                        sender.send(round, Instant::now()).await;
                        round += 1;
                    }
                };
                loops.spawn_on(send_until_end, self.runtime.handle());
            }
        }
        let ended = self
            .runtime
            .block_on(async { time::timeout(WAIT_MAX, loops.join_all()).await });
        ended.expect("all sends get a receipt");
        accepted_in(&self.ledger, &(start..end)) as f64 / time.as_secs_f64()
    }

    /// Starts an open loop in which the senders take turns to send a total of `rate` messages per
    /// second, regardless of receipts.
    pub fn offer(&mut self, rate: f64) {
        self.stop_offering();
        let connected = Arc::clone(&self.connected);
        let start = Instant::now();
        self.offering = Some(self.runtime.spawn(async move {
            let mut ticks = time::interval(TICK);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            for number in 0..=usize::MAX {
                let due = start + Duration::from_secs_f64(number as f64 / rate);
                while Instant::now() < due {
                    ticks.tick().await;
                }
                let sender = Arc::clone(&connected[number % connected.len()]);
                let round = number / connected.len();
                tokio::spawn(async move { sender.send(round, due).await });
                // Yield to the clients even if this loop never catches up.
                tokio::task::coop::consume_budget().await;
            }
        }));
    }

    fn stop_offering(&mut self) {
        if let Some(offering) = self.offering.take() {
            offering.abort();
        }
    }

    /// Stops sending and waits for outstanding receipts. Returns when sending stopped.
    pub fn finish(&mut self) -> Instant {
        let end = Instant::now();
        self.stop_offering();
        let permits = Options::default().outstanding_max;
        let is_done = |sender: &Arc<Connected>| sender.outstanding.available_permits() == permits;
        // Receipts that never arrive remain pending in the ledger.
        let _ = within(FINAL_RECEIPTS, || self.connected.iter().all(is_done));
        end
    }
}

/// Returns a client's initial URL and options. Consecutive clients start at different nodes, as
/// they would behind a load balancer.
pub fn client_options(user: &str, number: usize, urls: &[String]) -> (String, Options) {
    let mut options = Options::for_user(user);
    options.keep_trying = true;
    options.fallback_urls = urls.to_vec();
    (options.fallback_urls.remove(number % urls.len()), options)
}
