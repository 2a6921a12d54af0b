//! The modes `closed` and `open`: senders, receivers, and the comparison at the end.

use std::fmt::Display;
use std::future::pending;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use crate::cli::outcome::Failure;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{self, FuturesUnordered, StreamExt as _, TryStreamExt as _};
use ringpost::client::{Client, Event, PendingReceipt, Recipient, SendError, SendOptions};
use serde::de::IgnoredAny;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::args::{BenchArgs, Mode};
use super::clients::{code, explain, stats};
use super::ledger::{Arrivals, NumberSet, Pairing, compare};
use super::progress::Progress;
use super::report::{Counts, Figure, micros, per_second, sum};
use crate::cli::outcome::CommandResult;

/// Time for which a failed message keeps its place in the window, so that its sender does not spin. A guess.
const FAILURE_PAUSE: Duration = Duration::from_millis(10);
/// Bounds of a sleep of the open loop. At high rates, messages go out together; at low ones, the end is noticed.
const PACE_US: (u64, u64) = (50, 100_000);

/// A message's body: run, sender, number, the time when it was due, and letters up to `--size`.
type Body<T> = (u32, usize, usize, u64, T);

/// The state that all sessions share. Senders and receivers are in one process, so one monotonic clock times both ends;
/// its times are in microseconds from the first message.
struct Test {
    args: BenchArgs,
    /// Tells the messages from those of an earlier test with the same seed, which may still be stored.
    run: u32,
    /// By target.
    recipients: Vec<Recipient>,
    letters: String,
    pairing: Pairing,
    started: Instant,
    /// Nothing is sent from here on.
    stop_us: AtomicU64,
    /// Open loop: a permit for each message that is due.
    turns: Semaphore,
    /// Permits that the senders have taken.
    taken: AtomicU64,
    counts: Mutex<Counts>,
    finished: CancellationToken,
}

/// Runs the mode `closed` or `open`, and prints its report.
pub async fn run(args: BenchArgs, progress: &mut Progress) -> CommandResult {
    let (senders, receivers) = (args.senders.get(), args.receivers.get());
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
    let test = Arc::new(Test {
        run: rand::random(),
        recipients,
        letters: "x".repeat(args.size as usize),
        pairing,
        started: Instant::now(),
        stop_us: AtomicU64::new(micros(args.warmup + args.duration)),
        turns: Semaphore::new(0),
        taken: AtomicU64::new(0),
        counts: Mutex::default(),
        finished: CancellationToken::new(),
        args,
    });
    let args = &test.args;
    let (mut receiving, mut sending) = (Vec::new(), Vec::new());
    for (number, client) in clients.iter().cloned().enumerate() {
        let test = Arc::clone(&test);
        match number.checked_sub(receivers) {
            Some(sender) => sending.push(tokio::spawn(test.send(sender, client))),
            None => receiving.push(tokio::spawn(test.receive(client))),
        }
    }
    if args.mode == Mode::Open {
        let test = Arc::clone(&test);
        thread::spawn(move || test.keep_pace());
    }

    let mut before = [0; 3];
    let mut line = |since: Duration| {
        let counts = test.counts();
        let now = [&counts.sent, &counts.accepted, &counts.delivered].map(|figure| figure.total);
        let rate = |index: usize| per_second(now[index] - before[index], since);
        let [sent, accepted, delivered] = [0, 1, 2].map(rate);
        before = now;
        let failed = sum(&counts.failures);
        format!(
            "{sent:.0} sent/s, {accepted:.0} accepted/s, {delivered:.0} delivered/s, {failed} failed"
        )
    };
    let time = args.warmup + args.duration;
    progress.during(sleep(time), &mut line).await;
    test.stop_us.fetch_min(test.now_us(), Ordering::Relaxed);
    let rest = timeout(args.grace, test.wait_for_the_rest());
    progress.during(rest, &mut line).await;
    test.finished.cancel();

    let broken = |error| format!("a session of the load test broke: {error}");
    let arrivals = try_join_all(receiving).await.map_err(broken)?;
    let accepted = try_join_all(sending).await.map_err(broken)?;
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

/// Opens the sessions of all users, the receivers first, and waits until they are in their rooms.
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
                .map_err(|late| failed(&late))?
                .map_err(|error| failed(&error))?;
        }
        Ok(client)
    };
    let opening = stream::iter(receivers.chain(senders).enumerate()).map(open);
    let opening = opening.buffered(args.connect_concurrency.get());
    opening.try_collect().await
}

/// Joins a room, again and again if a node asks for that.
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

impl Test {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().expect("no session panics")
    }

    fn now_us(&self) -> u64 {
        micros(self.started.elapsed())
    }

    fn stop_us(&self) -> u64 {
        self.stop_us.load(Ordering::Relaxed)
    }

    /// Counts a message that was due at this time.
    fn count(&self, figure: &mut Figure, due_us: u64) {
        let (now_us, measured) = (self.now_us(), micros(self.args.warmup)..self.stop_us());
        figure.total += 1;
        figure.measured += u64::from(measured.contains(&now_us));
        if measured.contains(&due_us) {
            figure.latency.0 += now_us.saturating_sub(due_us);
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
                    event => self.note(&event),
                }
            }
        };
        // A token of its own, because each wake-up locks it.
        let finished = self.finished.child_token();
        finished.run_until_cancelled(receiving).await;
        arrivals
    }

    /// Sends messages. Returns the numbers of the accepted ones.
    async fn send(self: Arc<Self>, sender: usize, client: Client) -> NumberSet {
        let how = match self.args.qos {
            0 => SendOptions::at_most_once(),
            _ => SendOptions::default(),
        };
        let mut accepted = NumberSet::default();
        let mut next = 0;
        let mut receipts = FuturesUnordered::new();
        let sending = async {
            loop {
                let unanswered = receipts.len();
                tokio::select! {
                    biased;
                    Some((number, is_accepted)) = receipts.next() => {
                        if is_accepted {
                            accepted.add(number);
                        }
                    }
                    due_us = self.due(unanswered) => {
                        let number = next;
                        next += 1;
                        self.count(&mut self.counts().sent, due_us);
                        let to = &self.recipients[self.pairing.target(sender, number)];
                        let body = body(self.run, sender, number, due_us, &self.letters);
                        let receipt = client.start_send(to, &body, how.clone()).await;
                        receipts.push(self.settle(sender, number, due_us, receipt));
                    }
                    Some(event) = client.next() => self.note(&event),
                }
            }
        };
        let finished = self.finished.child_token();
        finished.run_until_cancelled(sending).await;
        accepted
    }

    fn note(&self, event: &Event) {
        let code = match event {
            Event::Disconnected { error, .. } | Event::Ended(error) => code(error),
            Event::Error { code, .. } => format!("error_{code}"),
            Event::NotRejoined { failure, .. } => format!("join_{}", failure.code),
            _ => return,
        };
        *self.counts().ended.entry(code).or_default() += 1;
    }

    /// Waits until the next message is due, and returns that time. Never ends after the last one.
    async fn due(&self, unanswered: usize) -> u64 {
        let due_us = if self.args.mode == Mode::Open {
            // The semaphore is never closed.
            let _ = self.turns.acquire().await.map(SemaphorePermit::forget);
            self.due_us(self.taken.fetch_add(1, Ordering::Relaxed))
        } else if unanswered < self.args.window.get() {
            self.now_us()
        } else {
            pending().await
        };
        if self.now_us() >= self.stop_us() {
            pending::<()>().await;
        }
        due_us
    }

    fn due_us(&self, turn: u64) -> u64 {
        turn * 1_000_000 / u64::from(self.args.rate.get())
    }

    /// Lets the senders send in the open loop. Blocks the thread, because timers of the runtime are no finer than a
    /// millisecond, which is longer than most latencies.
    fn keep_pace(&self) {
        let mut turn = 0;
        while self.now_us() < self.stop_us() {
            let wait_us = self.due_us(turn).saturating_sub(self.now_us());
            if wait_us > 0 {
                thread::sleep(Duration::from_micros(wait_us.clamp(PACE_US.0, PACE_US.1)));
            } else {
                self.turns.add_permits(1);
                turn += 1;
            }
        }
    }

    /// Waits for the receipt of a message and counts it. Returns whether the message was accepted.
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
            sleep(FAILURE_PAUSE).await;
        }
        (number, false)
    }

    /// Waits until each message has a receipt, and all deliveries that may still come have come.
    async fn wait_for_the_rest(&self) {
        let is_done = || {
            let counts = self.counts();
            counts.unanswered() == 0 && counts.delivered.total >= counts.expected
        };
        while !is_done() {
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// A body that has as many bytes in JSON as there are letters, and at least the numbers.
fn body(run: u32, sender: usize, number: usize, due_us: u64, letters: &str) -> Body<&str> {
    let others = format!("[{run},{sender},{number},{due_us},\"\"]").len();
    let padding = letters.len().saturating_sub(others);
    (run, sender, number, due_us, &letters[..padding])
}

#[cfg(test)]
mod tests {
    use super::super::args::BODY_BYTES_MIN;
    use super::*;

    #[test]
    fn bodies_have_the_requested_size_for_all_numbers() {
        let large = (u32::MAX, 99_999, 9_999_999_999, 9_999_999_999_999);
        for (run, sender, number, due_us) in [(0, 0, 0, 0), large] {
            for size in [BODY_BYTES_MIN, 128, 100_000] {
                let letters = "x".repeat(size);
                let body = body(run, sender, number, due_us, &letters);
                assert_eq!(serde_json::to_string(&body).unwrap().len(), size);
            }
        }
    }
}
