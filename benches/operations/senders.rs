//! Users who send messages to their conversations with the Rust client, and read those of others.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ringpost::client::{Client, Options, Recipient, SendOptions};
use ringpost_testkit::within;
use serde_json::value::{RawValue, to_raw_value};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{self, MissedTickBehavior};

use crate::PATIENCE;
use crate::ledger::Ledger;

const BODY_BYTES: usize = 300;
/// What a copy of a message cannot do without: its body, a random id, and the names of its sender and its room.
pub const MESSAGE_BYTES: usize = BODY_BYTES + 40;
/// The messages that have become due are sent together this often, which saves the load generator wake-ups.
const TICK: Duration = Duration::from_millis(5);
/// Longer than `--request-timeout`, after which a node answers every request.
const LAST_ANSWER: Duration = Duration::from_secs(20);

/// A user, and the rooms to which it sends.
pub struct Sender {
    pub user: String,
    pub rooms: Vec<String>,
}

/// A sender with its client.
struct Connected {
    client: Client,
    rooms: Vec<Recipient>,
    body: Box<RawValue>,
    /// Has a permit for each send that the client takes without waiting. Without one, a message is held back for good.
    outstanding: Semaphore,
    ledger: Arc<Ledger>,
}

impl Connected {
    /// Sends to the room whose `turn` it is, and records the answer.
    async fn send(&self, turn: usize, due: Instant) {
        let Ok(_permit) = self.outstanding.try_acquire() else {
            return self.ledger.held_back(due);
        };
        let number = self.ledger.sent(due);
        let room = &self.rooms[turn % self.rooms.len()];
        let options = SendOptions::default().without_echo();
        let answer = self.client.send(room, &self.body, options).await;
        self.ledger.answered(number, answer.err().as_ref());
    }
}

/// Connected senders. They have a thread of their own, so that other clients do not delay them. Dropping them ends their
/// connections.
pub struct Senders {
    pub ledger: Arc<Ledger>,
    connected: Arc<[Arc<Connected>]>,
    offering: Option<JoinHandle<()>>,
    runtime: Runtime,
}

impl Senders {
    /// Returns when all are connected. They send nothing yet.
    pub fn connect(urls: &[String], senders: &[Sender]) -> Self {
        Self::connect_with(urls, senders, |_| ())
    }

    /// Like [`Self::connect`], for senders who neither wait after a refusal nor repeat it. Only with these does all that is
    /// offered reach the nodes.
    pub fn connect_greedy(urls: &[String], senders: &[Sender]) -> Self {
        Self::connect_with(urls, senders, |options| options.wait_out_overload = false)
    }

    fn connect_with(urls: &[String], senders: &[Sender], adjust: fn(&mut Options)) -> Self {
        let (runtime, ledger) = (one_thread(), Arc::new(Ledger::default()));
        let mut connecting = JoinSet::new();
        for (number, sender) in senders.iter().enumerate() {
            let (url, mut options) = options_of(&sender.user, number, urls);
            adjust(&mut options);
            let rooms = sender
                .rooms
                .iter()
                .map(|room| Recipient::room(room))
                .collect();
            let ledger = Arc::clone(&ledger);
            let connect = async move {
                let outstanding = Semaphore::new(options.outstanding_max);
                let client = Client::connect(&url, options).await;
                let client = client.expect("the client is not refused for good");
                let reader = client.clone();
                tokio::spawn(async move { while reader.next().await.is_some() {} });
                let body = to_raw_value(&"x".repeat(BODY_BYTES)).expect("a string is JSON");
                Arc::new(Connected {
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
            runtime.block_on(async { time::timeout(PATIENCE, connecting.join_all()).await });
        Self {
            ledger,
            connected: connected.expect("all senders connect").into(),
            offering: None,
            runtime,
        }
    }

    /// Lets each sender keep `window` sends outstanding. Returns the good receipts a second in `time`, after `warm_up`.
    pub fn saturate(&self, window: usize, warm_up: Duration, time: Duration) -> f64 {
        let start = Instant::now() + warm_up;
        let end = start + time;
        let mut loops = JoinSet::new();
        for sender in &*self.connected {
            for mut turn in 0..window {
                let sender = Arc::clone(sender);
                let send_until_end = async move {
                    while Instant::now() < end {
                        sender.send(turn, Instant::now()).await;
                        turn += 1;
                    }
                };
                loops.spawn_on(send_until_end, self.runtime.handle());
            }
        }
        let ended = self
            .runtime
            .block_on(async { time::timeout(PATIENCE, loops.join_all()).await });
        ended.expect("all sends are answered");
        self.ledger.accepted_in(&(start..end)) as f64 / time.as_secs_f64()
    }

    /// From now on the senders take turns to send `rate` messages a second in all, whatever the answers are.
    pub fn offer(&mut self, rate: f64) {
        self.stop_offering();
        let (connected, start) = (Arc::clone(&self.connected), Instant::now());
        self.offering = Some(self.runtime.spawn(async move {
            let mut ticks = time::interval(TICK);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            for number in 0_usize.. {
                let due = start + Duration::from_secs_f64(number as f64 / rate);
                while Instant::now() < due {
                    ticks.tick().await;
                }
                let sender = Arc::clone(&connected[number % connected.len()]);
                let turn = number / connected.len();
                tokio::spawn(async move { sender.send(turn, due).await });
                // The clients must get their turn even if this loop never catches up.
                tokio::task::coop::consume_budget().await;
            }
        }));
    }

    fn stop_offering(&mut self) {
        if let Some(offering) = self.offering.take() {
            offering.abort();
        }
    }

    /// Stops sending, and waits for the outstanding answers. Returns when the sending stopped.
    pub fn finish(&mut self) -> Instant {
        let end = Instant::now();
        self.stop_offering();
        let permits = Options::default().outstanding_max;
        let is_done = |sender: &Arc<Connected>| sender.outstanding.available_permits() == permits;
        // The ledger shows those that never come.
        let _ = within(LAST_ANSWER, || self.connected.iter().all(is_done));
        end
    }
}

/// Returns a runtime whose tasks run in one thread of their own.
pub fn one_thread() -> Runtime {
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build();
    runtime.expect("the runtime starts")
}

/// Returns the first address and the options of a client. Clients with successive numbers begin at different nodes, as
/// behind a load balancer.
pub fn options_of(user: &str, number: usize, urls: &[String]) -> (String, Options) {
    let mut options = Options::for_user(user);
    options.keep_trying = true;
    options.also = urls.to_vec();
    (options.also.remove(number % urls.len()), options)
}
