//! The `closed` and `open` modes, which send messages and verify their delivery.
//!
//! Each sender and receiver runs as its own task. In a closed loop, a sender sends whenever its
//! window has a free slot. In an open loop, a pacing thread releases sends on a fixed schedule.

use std::fmt::Display;
use std::future::pending;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use crate::cli::outcome::Failure;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{self, FuturesUnordered, StreamExt as _, TryStreamExt as _};
use ringpost_client::{Client, Event, PendingReceipt, Recipient, SendError, SendOptions};
use serde::de::IgnoredAny;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::args::{BenchArgs, Mode};
use super::clients::{code, explain, stats};
use super::ledger::{Arrivals, NumberSet, Pairing, compare};
use super::progress::Progress;
use super::report::{Counts, Stage, micros, per_second, sum};
use crate::cli::outcome::CommandResult;

/// How long a failed message keeps its window slot, so that the sender does not spin. Not tuned.
const FAILURE_DELAY: Duration = Duration::from_millis(10);
/// Bounds on the pacing thread's sleep. The minimum batches sends at high rates, and the maximum
/// ensures that the thread notices the end of the test at low rates.
const PACE_US: RangeInclusive<u64> = 50..=100_000;

/// A message body: run ID, sender, sequence number, scheduled send time, and padding up to
/// `--size`.
type Body<T> = (u32, usize, usize, u64, T);

/// State shared by all sessions in a test.
///
/// Senders and receivers run in the same process, so one monotonic clock times both ends.
/// Timestamps are in microseconds since `started`.
struct LoadTest {
    args: BenchArgs,
    /// A random ID that distinguishes this run's messages from any that are still stored from an
    /// earlier run with the same seed.
    run: u32,
    /// Indexed by target; see [`Pairing`].
    recipients: Vec<Recipient>,
    filler: String,
    pairing: Pairing,
    started: Instant,
    /// The time at which sending stops. An interrupt moves it earlier.
    stop_us: AtomicU64,
    /// In an open loop, holds one permit for each message that is due.
    permits: Semaphore,
    /// The number of permits acquired so far, which determines each message's scheduled time.
    permits_taken: AtomicU64,
    counts: Mutex<Counts>,
    finished: CancellationToken,
}

/// Runs the `closed` or `open` mode and prints the report.
pub async fn run(args: BenchArgs, progress: &mut Progress) -> CommandResult {
    let senders = args.senders.get();
    let receivers = args.receivers.get();
    let to_room = |room| Recipient::Room(args.name("room", room));
    let to_user = |user| Recipient::User(args.name("r", user));
    let recipients: Vec<_> = match args.rooms {
        _ if args.everyone => vec![Recipient::Everyone],
        Some(rooms) => (0..rooms.get()).map(to_room).collect(),
        None => (0..receivers).map(to_user).collect(),
    };
    let pairing = Pairing::new(senders, recipients.len(), receivers);
    let clients = tokio::select! {
        opened = open_all(&args, &recipients) => opened?,
        () = progress.signalled() => return Err("interrupted while connecting".to_owned().into()),
    };
    let test = Arc::new(LoadTest {
        run: rand::random(),
        recipients,
        filler: "x".repeat(args.size as usize),
        pairing,
        started: Instant::now(),
        stop_us: AtomicU64::new(micros(args.warmup + args.duration)),
        permits: Semaphore::new(0),
        permits_taken: AtomicU64::new(0),
        counts: Mutex::default(),
        finished: CancellationToken::new(),
        args,
    });
    let args = &test.args;
    let mut receiving = Vec::new();
    let mut sending = Vec::new();
    for (number, client) in clients.iter().cloned().enumerate() {
        let test = Arc::clone(&test);
        match number.checked_sub(receivers) {
            Some(sender) => sending.push(tokio::spawn(test.send(sender, client))),
            None => receiving.push(tokio::spawn(test.receive(client))),
        }
    }
    if args.mode == Mode::Open {
        let test = Arc::clone(&test);
        thread::spawn(move || test.pace());
    }

    let mut previous = [0; 3];
    let mut line = |since: Duration| {
        let counts = test.counts();
        let now = [&counts.sent, &counts.accepted, &counts.delivered].map(|stage| stage.total);
        let rate = |index: usize| per_second(now[index] - previous[index], since);
        let [sent, accepted, delivered] = [0, 1, 2].map(rate);
        previous = now;
        let failed = sum(&counts.failures);
        format!(
            "{sent:.0} sent/s, {accepted:.0} accepted/s, {delivered:.0} delivered/s, {failed} failed"
        )
    };
    let time = args.warmup + args.duration;
    progress.during(sleep(time), &mut line).await;
    test.stop_us.fetch_min(test.now_us(), Ordering::Relaxed);
    let outstanding = timeout(args.grace, test.wait_for_outstanding());
    progress.during(outstanding, &mut line).await;
    test.finished.cancel();

    let task_error = |error| format!("a load test task failed: {error}");
    let arrivals = try_join_all(receiving).await.map_err(task_error)?;
    let accepted = try_join_all(sending).await.map_err(task_error)?;
    let mut counts = test.counts().clone();
    counts.stats = stats(&clients);
    join_all(clients.iter().map(Client::close)).await;
    let stop_us = test.stop_us();
    if args.mode == Mode::Open {
        let due = stop_us.saturating_mul(args.rate.get().into());
        counts.not_sent = due.div_ceil(1_000_000).saturating_sub(counts.sent.total);
    }
    let measured = Duration::from_micros(stop_us).saturating_sub(args.warmup);
    counts.findings = compare(pairing, &accepted, &arrivals);
    counts.report(args, progress.interrupted, measured)
}

/// Opens all sessions, receivers first, and waits until the receivers have joined their rooms.
async fn open_all(args: &BenchArgs, recipients: &[Recipient]) -> Result<Vec<Client>, Failure> {
    let receivers = (0..args.receivers.get()).map(|number| args.name("r", number));
    let senders = (0..args.senders.get()).map(|number| args.name("s", number));
    let open = |(number, user): (usize, String)| async move {
        let opened = args.open(number, &user).await;
        let client = opened.map_err(|error| explain(&error))?;
        if number < args.receivers.get()
            && let Recipient::Room(room) = &recipients[number % recipients.len()]
        {
            let joined = timeout(args.connect_timeout, join(&client, room)).await;
            let failed = |error: &dyn Display| format!("{user} cannot join {room}: {error}");
            joined
                .map_err(|elapsed| failed(&elapsed))?
                .map_err(|error| failed(&error))?;
        }
        Ok(client)
    };
    let opening = stream::iter(receivers.chain(senders).enumerate()).map(open);
    let opening = opening.buffered(args.connect_concurrency.get());
    opening.try_collect().await
}

/// Joins a room, retrying for as long as the failure is retryable.
async fn join(client: &Client, room: &str) -> Result<(), SendError> {
    loop {
        match client.join(room).await {
            Err(SendError::Failed(failure)) if failure.retry => {
                sleep(Duration::from_millis(100)).await;
            }
            joined => return joined.map(drop),
        }
    }
}

impl LoadTest {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().expect("tasks do not panic")
    }

    fn now_us(&self) -> u64 {
        micros(self.started.elapsed())
    }

    fn stop_us(&self) -> u64 {
        self.stop_us.load(Ordering::Relaxed)
    }

    /// Records an event for the message that was scheduled at `due_us`.
    fn count(&self, stage: &mut Stage, due_us: u64) {
        let now_us = self.now_us();
        let measured = micros(self.args.warmup)..self.stop_us();
        stage.total += 1;
        if measured.contains(&now_us) {
            stage.measured += 1;
        }
        if measured.contains(&due_us) {
            stage.latency.0 += now_us.saturating_sub(due_us);
        }
    }

    async fn receive(self: Arc<Self>, client: Client) -> Arrivals {
        let mut arrivals = Arrivals::default();
        let receiving = async {
            while let Some(event) = client.next().await {
                match event {
                    Event::Connected { .. } => arrivals.begin_session(self.args.qos),
                    Event::Message(message) => match message.json::<Body<IgnoredAny>>() {
                        Ok((run, sender, number, due_us, _)) if run == self.run => {
                            if arrivals.add(self.pairing, sender, number) {
                                self.count(&mut self.counts().delivered, due_us);
                            }
                        }
                        _ => self.counts().foreign += 1,
                    },
                    event => self.record_error(&event),
                }
            }
        };
        // Every poll locks the token, so each task uses its own child token to avoid contention.
        let finished = self.finished.child_token();
        finished.run_until_cancelled(receiving).await;
        arrivals
    }

    /// Sends messages until the test finishes. Returns the sequence numbers that were accepted.
    async fn send(self: Arc<Self>, sender: usize, client: Client) -> NumberSet {
        let send_options = match self.args.qos {
            0 => SendOptions::at_most_once(),
            _ => SendOptions::default(),
        };
        let mut accepted = NumberSet::default();
        let mut next = 0;
        let mut receipts = FuturesUnordered::new();
        let sending = async {
            loop {
                let in_flight = receipts.len();
                tokio::select! {
                    biased;
                    Some((number, is_accepted)) = receipts.next() => {
                        if is_accepted {
                            accepted.add(number);
                        }
                    }
                    due_us = self.due(in_flight) => {
                        let number = next;
                        next += 1;
                        self.count(&mut self.counts().sent, due_us);
                        let to = &self.recipients[self.pairing.target(sender, number)];
                        let body = body(self.run, sender, number, due_us, &self.filler);
                        let receipt = client.start_send(to, &body, send_options.clone()).await;
                        receipts.push(self.settle(sender, number, due_us, receipt));
                    }
                    Some(event) = client.next() => self.record_error(&event),
                }
            }
        };
        let finished = self.finished.child_token();
        finished.run_until_cancelled(sending).await;
        accepted
    }

    /// Counts disconnects, and errors that are not tied to a send.
    fn record_error(&self, event: &Event) {
        let code = match event {
            Event::Disconnected { error, .. } | Event::Ended(error) => code(error),
            Event::Error { code, .. } => format!("error_{code}"),
            Event::NotRejoined { failure, .. } => format!("join_{}", failure.code),
            _ => return,
        };
        *self.counts().ended.entry(code).or_default() += 1;
    }

    /// Waits until the next message is due, and returns its scheduled time. Never completes if the
    /// window is full or sending has stopped.
    async fn due(&self, in_flight: usize) -> u64 {
        let due_us = if self.args.mode == Mode::Open {
            // The semaphore is never closed.
            let _ = self.permits.acquire().await.map(SemaphorePermit::forget);
            self.due_us(self.permits_taken.fetch_add(1, Ordering::Relaxed))
        } else if in_flight < self.args.window.get() {
            self.now_us()
        } else {
            pending().await
        };
        if self.now_us() >= self.stop_us() {
            pending::<()>().await;
        }
        due_us
    }

    fn due_us(&self, index: u64) -> u64 {
        index * 1_000_000 / u64::from(self.args.rate.get())
    }

    /// Releases permits on schedule in an open loop.
    ///
    /// This runs on its own thread because Tokio's timers have a resolution of one millisecond,
    /// which is longer than most of the latencies being measured.
    fn pace(&self) {
        let mut index = 0;
        while self.now_us() < self.stop_us() {
            let wait_us = self.due_us(index).saturating_sub(self.now_us());
            if wait_us > 0 {
                let sleep_us = wait_us.clamp(*PACE_US.start(), *PACE_US.end());
                thread::sleep(Duration::from_micros(sleep_us));
            } else {
                self.permits.add_permits(1);
                index += 1;
            }
        }
    }

    /// Waits for a message's receipt and records the outcome. Returns the message's number and
    /// whether it was accepted.
    async fn settle(
        &self,
        sender: usize,
        number: usize,
        due_us: u64,
        receipt: Result<PendingReceipt, SendError>,
    ) -> (usize, bool) {
        let outcome = async { receipt?.await }.await;
        {
            let mut counts = self.counts();
            if !outcome.as_ref().is_err_and(SendError::is_definite) {
                counts.expected += self.pairing.receivers(sender, number).len() as u64;
            }
            let Err(error) = outcome else {
                self.count(&mut counts.accepted, due_us);
                return (number, true);
            };
            let code = match &error {
                SendError::Failed(failure) => &failure.code,
                SendError::TooLarge { .. } => "too_large",
                _ => "connection_ended",
            };
            *counts.failures.entry(code.to_owned()).or_default() += 1;
        }
        if self.args.mode == Mode::Closed {
            sleep(FAILURE_DELAY).await;
        }
        (number, false)
    }

    /// Waits until every message has a receipt and every expected delivery has arrived.
    async fn wait_for_outstanding(&self) {
        let is_done = || {
            let counts = self.counts();
            counts.in_flight() == 0 && counts.delivered.total >= counts.expected
        };
        while !is_done() {
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Builds a body, padded so that its JSON encoding is exactly `filler.len()` bytes long. The body
/// is longer than that if the metadata alone does not fit.
fn body(run: u32, sender: usize, number: usize, due_us: u64, filler: &str) -> Body<&str> {
    let metadata_len = format!("[{run},{sender},{number},{due_us},\"\"]").len();
    let padding = filler.len().saturating_sub(metadata_len);
    (run, sender, number, due_us, &filler[..padding])
}

#[cfg(test)]
mod tests {
    use super::super::args::BODY_BYTES_MIN;
    use super::*;

    #[test]
    fn bodies_have_the_requested_size() {
        let large = (u32::MAX, 99_999, 9_999_999_999, 9_999_999_999_999);
        for (run, sender, number, due_us) in [(0, 0, 0, 0), large] {
            for size in [BODY_BYTES_MIN, 128, 100_000] {
                let filler = "x".repeat(size);
                let body = body(run, sender, number, due_us, &filler);
                assert_eq!(serde_json::to_string(&body).unwrap().len(), size);
            }
        }
    }
}
