//! Drives senders in a closed or open loop, and reports the `warm` and `measured` stages.

use std::num::NonZeroU32;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use crate::client::{Clients, Connection};
use crate::error::Error;
use crate::ledger::{Route, address};
use crate::payload::{Payload, User};
use crate::stage;

const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const MAX_PROBE_ROUNDS: u32 = 150;

/// The rate and duration of the traffic.
#[derive(clap::Args)]
pub struct Traffic {
    /// Closed loop: messages in flight per sender
    #[arg(long, default_value = "1")]
    window: NonZeroU32,
    /// Open loop: total messages per second, regardless of whether the servers keep up
    #[arg(long, conflicts_with = "window")]
    rate: Option<NonZeroU32>,
    /// Duration of the warmup
    #[arg(long)]
    warmup_ms: u64,
    /// Duration of the measurement
    #[arg(long)]
    measure_ms: u64,
}

/// A sending user and its receivers.
pub struct Sender {
    pub connection: Rc<Connection>,
    pub receivers: Vec<User>,
    /// Receivers per message: 1 to cycle through them, or all of them for a broadcast.
    pub fanout: u32,
}

/// The send schedule for an open loop. Messages are assigned to senders round-robin.
#[derive(Clone, Copy)]
struct Schedule {
    start: Instant,
    rate: NonZeroU32,
}

impl Traffic {
    pub async fn run(&self, clients: &Rc<Clients>, senders: Vec<Sender>) -> Result<(), Error> {
        probe(clients, &senders).await?;
        self.send(clients, senders).await
    }

    /// Like [`run`](Self::run), for routes that are already known to work.
    pub async fn send(&self, clients: &Rc<Clients>, senders: Vec<Sender>) -> Result<(), Error> {
        let start = Instant::now();
        let warm = start + Duration::from_millis(self.warmup_ms);
        let end = warm + Duration::from_millis(self.measure_ms);
        clients.ledger.borrow_mut().measured_us = clients.clock_us(warm)..clients.clock_us(end);

        let schedule = self.rate.map(|rate| Schedule { start, rate });
        let (count, fanout) = (senders.len(), senders[0].fanout as usize);
        let credits: Vec<_> = (0..count).map(|_| Arc::new(Semaphore::new(0))).collect();
        let mut tasks = JoinSet::new();
        for ((sender, credit), turn) in senders.into_iter().zip(&credits).zip(0..) {
            if schedule.is_none() {
                credit.add_permits(self.window.get() as usize * fanout);
                clients
                    .windows
                    .borrow_mut()
                    .insert(sender.connection.user, Arc::clone(credit));
            }
            // Measure latency from the scheduled send time, to avoid coordinated omission.
            let due =
                move |number| schedule.map_or_else(Instant::now, |schedule| schedule.due(number));
            let times = (turn..).step_by(count).map(due);
            tasks.spawn_local(sender.run(Rc::clone(clients), Arc::clone(credit), times));
        }
        if let Some(schedule) = schedule {
            let credits = credits.clone();
            std::thread::spawn(move || schedule.pace(&credits, fanout));
        }

        for (name, time) in [("warm", warm), ("measured", end)] {
            sleep_until(time.into()).await;
            stage::report(
                name,
                &json!({ "delivered": clients.ledger.borrow().delivered }),
            );
        }
        for credit in credits {
            credit.close();
        }
        tasks.join_all().await.into_iter().collect()
    }
}

impl Sender {
    /// Returns the receivers of each message in one cycle.
    fn audiences(&self) -> impl Iterator<Item = &[User]> + Clone {
        self.receivers.chunks(self.fanout as usize)
    }

    /// Sends until `credit` is closed. Each message consumes one permit per receiver.
    async fn run(
        self,
        clients: Rc<Clients>,
        credit: Arc<Semaphore>,
        times: impl Iterator<Item = Instant>,
    ) -> Result<(), Error> {
        let mut messages = self.audiences().cycle().zip(times);
        while let Ok(permits) = credit.acquire_many(self.fanout).await {
            permits.forget();
            let more = credit.available_permits() / self.fanout as usize;
            credit.forget_permits(more * self.fanout as usize);
            let batch = messages.by_ref().take(1 + more).map(|(receivers, due)| {
                let mut ledger = clients.ledger.borrow_mut();
                ledger.send(self.connection.user, receivers, clients.clock_us(due))
            });
            self.connection.send(batch).await?;
        }
        Ok(())
    }
}

impl Schedule {
    fn due(self, number: u64) -> Instant {
        self.start + Duration::from_secs(number) / self.rate.get()
    }

    /// Releases credit for each message when it is due. This runs on its own thread because Tokio's
    /// timer has a resolution of 1 ms.
    fn pace(self, credits: &[Arc<Semaphore>], fanout: usize) {
        let turns = credits
            .iter()
            .cycle()
            .take_while(|credit| !credit.is_closed());
        for (credit, number) in turns.zip(0..) {
            std::thread::sleep(self.due(number).saturating_duration_since(Instant::now()));
            credit.add_permits(fanout);
        }
    }
}

/// Sends probes until every route works. In some systems, subscriptions take time to propagate to
/// the other nodes.
async fn probe(clients: &Clients, senders: &[Sender]) -> Result<(), Error> {
    for sequence in 0..MAX_PROBE_ROUNDS {
        let mut all_reachable = true;
        for sender in senders {
            let from = sender.connection.user;
            let is_reachable =
                |&to: &User| clients.ledger.borrow().is_reachable(Route { from, to });
            for receivers in sender
                .audiences()
                .filter(|users| !users.iter().all(is_reachable))
            {
                all_reachable = false;
                let probe = Payload {
                    probe: true,
                    from,
                    to: address(receivers),
                    sequence,
                    due_us: 0,
                };
                sender.connection.send([probe]).await?;
            }
        }
        if all_reachable {
            return Ok(());
        }
        sleep(PROBE_INTERVAL).await;
    }
    Err(Error::Timeout("reaching all receivers"))
}
