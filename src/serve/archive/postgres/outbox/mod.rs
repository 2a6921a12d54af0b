//! The transactional outbox, which sends the messages that backends commit to `ringpost_outbox`.
//! All of its state is in the database, and it sends through the same service as `/v1/send`.
//!
//! The node that holds the [`lease`] is the *relay*, and the time for which it holds the lease is
//! its *term*. The relay works in *rounds*:
//!
//! 1. Read a batch of rows, and group their messages by stream.
//! 2. Send to all streams concurrently, one message at a time within each stream.
//! 3. *Settle* the rows in a single statement. Sent messages are deleted, those that can never be
//!    sent move to `ringpost_outbox_failed`, and the rest are left waiting.
//!
//! After a crash, the next relay redoes the round, and the owners deduplicate the messages.
//!
//! A message that cannot be sent immediately moves to `ringpost_outbox_waiting`, which is processed
//! in separate rounds (see [`Queue`]). *Backlog* rounds send the streams whose first message has
//! not been tried there yet, and *retry* rounds resend the first message of the others. A full
//! inbox or a dead owner therefore does not block other streams, and waiting messages use no memory
//! on the node.
//!
//! *Invariant:* a message is sent only after every earlier message in its stream has a final
//! receipt. If a stream has waiting messages, its new messages queue behind them. This holds even
//! while a relay that has lost the lease finishes its last round alongside its successor.

mod lease;
mod round;
mod tables;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use ringpost_base::util::lock::locked;
use ringpost_common::error::ErrorCode;
use ringpost_common::metrics::gauges::Gauges;
use ringpost_engine::router::Router;
use ringpost_engine::service::{BackendService, Readiness};
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_protocol::api::body_bytes_max;
use ringpost_protocol::api::submission::Item;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use self::round::{Round, RowMessage, Status};
use self::tables::Queue;
use super::connection::DatabaseError;
use super::failures::FailureReporter;
use super::pool::Pool;
use super::process_name;
use super::schema::Database;

/// Delay after a failure, and between polls of the waiting messages.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between polls of an empty outbox doubles from this minimum to the maximum below.
///
/// Polling is used because `LISTEN` would need a dedicated server session, and `NOTIFY` would
/// serialize the application's commits.
const IDLE_PAUSE_MIN: Duration = Duration::from_millis(2);
const IDLE_PAUSE_MAX: Duration = Duration::from_millis(20);
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// A round stops sending new messages after this long.
const SEND_WINDOW: Duration = Duration::from_millis(250);
/// How much longer a round then waits for outstanding receipts. Retry rounds wait longer.
const RECEIPT_TIMEOUT: Duration = Duration::from_millis(250);

/// Sends the outbox's messages while this node is ready and holds the lease.
pub struct OutboxRelay {
    /// A single connection, which all statements share.
    database: Pool,
    /// Identifies this process as the lease holder.
    name: String,
    router: Arc<Router>,
    service: Arc<BackendService>,
    readiness: Arc<Readiness>,
    gauges: Arc<Gauges>,
    /// Throttles the warning about permanently failed messages.
    failure_warnings: Mutex<LogThrottle>,
}

/// A period during which this node is the relay.
#[derive(Default)]
struct Term {
    /// Ends the term. Rounds in progress still finish, or a database that is too slow to renew the
    /// lease would never get to settle one.
    ended: CancellationToken,
    /// Notified when the backlog may have new work.
    deferred: Notify,
}

impl Term {
    fn is_active(&self) -> bool {
        !self.ended.is_cancelled()
    }

    /// Awaits `pause`, returning early if the term ends.
    async fn pause(&self, pause: impl Future) {
        self.ended.run_until_cancelled(pause).await;
    }
}

impl OutboxRelay {
    /// Creates the relay without connecting.
    pub fn new(
        database: Arc<Database>,
        router: Arc<Router>,
        service: Arc<BackendService>,
        readiness: Arc<Readiness>,
        gauges: Arc<Gauges>,
    ) -> Self {
        Self {
            database: Pool::new(database, 1, STATEMENT_TIMEOUT),
            name: process_name(router.me(), router.generation()),
            router,
            service,
            readiness,
            gauges,
            failure_warnings: Mutex::default(),
        }
    }

    /// Acquires the lease whenever it is free, and relays messages while holding it. Never returns.
    pub async fn run(self) {
        let failures = FailureReporter::new(&self.router);
        loop {
            let ended = Box::pin(self.run_term()).await;
            self.gauges.postgres_outbox_relay.set(0);
            self.gauges.postgres_outbox_lag_seconds.set(0);
            if let Err(reason) = &ended {
                let message = "PostgreSQL cannot be used for the outbox; retrying every second";
                failures.report(message, reason);
            }
            // Let another node try. If the release fails, the lease expires on its own.
            let next_try = Instant::now() + POLL_INTERVAL;
            _ = timeout_at(next_try, lease::release(&self.database, &self.name)).await;
            sleep_until(next_try).await;
        }
    }

    /// Waits for the lease, then relays messages until the node loses it or is no longer ready.
    async fn run_term(&self) -> Result<(), DatabaseError> {
        // Settle an empty round first, because a node that cannot settle must not become the relay.
        // This also creates the tables, even if the node is not ready.
        for queue in [Queue::New, Queue::Backlog] {
            queue.settle(&self.database, &Round::default()).await?;
        }
        while !self.acquire_lease().await? {
            sleep(lease::RENEWAL_INTERVAL).await;
        }
        tracing::info!(node = %self.router.me(), "this node is now the outbox relay");
        self.gauges.postgres_outbox_relay.set(1);
        let term = Term::default();
        tokio::try_join!(
            self.renew_lease(&term),
            self.send_new(&term),
            self.send_backlog(&term),
            self.retry(&term),
            self.measure_lag(&term),
        )
        .map(drop)
    }

    async fn acquire_lease(&self) -> Result<bool, DatabaseError> {
        let has_archive = self.router.config.node.archive.enabled;
        let cluster = has_archive.then(|| self.router.topology().map_state.map.cluster);
        Ok(self.is_ready() && lease::acquire(&self.database, &self.name, cluster).await?)
    }

    async fn renew_lease(&self, term: &Term) -> Result<(), DatabaseError> {
        while term.is_active() && self.acquire_lease().await? {
            term.pause(sleep(lease::RENEWAL_INTERVAL)).await;
        }
        tracing::info!(node = %self.router.me(), "this node is no longer the outbox relay");
        self.gauges.postgres_outbox_relay.set(0);
        term.ended.cancel();
        Ok(())
    }

    /// A node that has just resumed from a pause would reject every message, so it leaves the
    /// outbox to another node.
    fn is_ready(&self) -> bool {
        self.readiness.why_not_ready().is_none() && !self.router.pause_detector.has_just_resumed()
    }

    fn message_bytes_max(&self) -> usize {
        self.router.config.node.limits.message_bytes_max
    }

    /// Polls `ringpost_outbox` and sends its rows until the term ends.
    async fn send_new(&self, term: &Term) -> Result<(), DatabaseError> {
        let mut pause = IDLE_PAUSE_MIN;
        while term.is_active() && self.is_ready() {
            let read_at = self.router.since_start();
            let mut round = self.next_round(Queue::New).await?;
            if round.rows.is_empty() {
                sleep(pause).await;
                pause = IDLE_PAUSE_MAX.min(pause * 2);
                continue;
            }
            pause = IDLE_PAUSE_MIN;
            let mut streams = round.by_stream();
            // Skip the streams that already have waiting messages. Their new messages stay untried,
            // so settling queues them behind the earlier ones.
            for stream in tables::waiting_streams(&self.database, streams.keys().collect()).await? {
                streams.remove(&stream);
            }
            self.send_streams(streams.into_values(), Queue::New, read_at)
                .await;
            self.settle(Queue::New, &round).await?;
            // Wake the backlog loop if this round left it any work.
            let is_waiting =
                |message: &RowMessage| matches!(message.status, Status::Untried | Status::Retry(_));
            if round.messages.iter().any(is_waiting) {
                term.deferred.notify_one();
            }
        }
        term.ended.cancel();
        Ok(())
    }

    /// Sends waiting messages that have not been tried yet, until the term ends.
    async fn send_backlog(&self, term: &Term) -> Result<(), DatabaseError> {
        while term.is_active() {
            if !self.send_waiting(Queue::Backlog).await? {
                term.pause(timeout(POLL_INTERVAL, term.deferred.notified()))
                    .await;
            }
        }
        Ok(())
    }

    /// Retries failed messages until the term ends. A successful retry may unblock a stream's
    /// backlog.
    async fn retry(&self, term: &Term) -> Result<(), DatabaseError> {
        while term.is_active() {
            if self.send_waiting(Queue::Retries).await? {
                term.deferred.notify_one();
            } else {
                term.pause(sleep(POLL_INTERVAL)).await;
            }
        }
        Ok(())
    }

    /// Runs one round of waiting messages. Returns false if none were due.
    async fn send_waiting(&self, queue: Queue) -> Result<bool, DatabaseError> {
        let started_at = Instant::now();
        let read_at = self.router.since_start();
        let mut round = self.next_round(queue).await?;
        // The query visits every waiting stream, so limit it to a quarter of the connection's time.
        let next_search = started_at + 4 * started_at.elapsed();
        let has_rows = !round.rows.is_empty();
        if has_rows {
            self.send_streams(round.by_stream().into_values(), queue, read_at)
                .await;
            self.settle(queue, &round).await?;
        }
        sleep_until(next_search).await;
        Ok(has_rows)
    }

    async fn measure_lag(&self, term: &Term) -> Result<(), DatabaseError> {
        while term.is_active() {
            let lag = tables::lag(&self.database).await?;
            self.gauges.postgres_outbox_lag_seconds.set(lag);
            term.pause(sleep(POLL_INTERVAL)).await;
        }
        Ok(())
    }

    async fn next_round(&self, queue: Queue) -> Result<Round, DatabaseError> {
        let bytes_max = self.message_bytes_max();
        let rows = queue.next_rows(&self.database, &self.name, body_bytes_max(bytes_max));
        let round = Round::new(rows.await?, bytes_max);
        // Check that settling works before sending. A relay that is missing a privilege or table
        // would otherwise send the same rows over and over.
        if !round.rows.is_empty() {
            queue.settle(&self.database, &Round::default()).await?;
        }
        Ok(round)
    }

    /// Sends to all streams concurrently, one message at a time per stream, and records each
    /// message's status.
    ///
    /// Sending stops if the process has paused since `read_at`, because another relay may have sent
    /// these rows and later ones in the meantime.
    async fn send_streams(
        &self,
        streams: impl Iterator<Item = Vec<&mut RowMessage>>,
        queue: Queue,
        read_at: Duration,
    ) {
        let end = Instant::now() + SEND_WINDOW;
        let deadline = match queue {
            Queue::New | Queue::Backlog => end + RECEIPT_TIMEOUT,
            // A retry waits for the full request timeout, or a slow cluster would never get to
            // confirm the message.
            Queue::Retries => end + self.router.config.node.limits.request_timeout,
        };
        let mut sending = Vec::new();
        for messages in streams {
            sending.push(async move {
                for message in messages {
                    if Instant::now() >= end || self.router.pause_detector.is_stale(read_at) {
                        break;
                    }
                    message.status = self.send(message, deadline).await;
                    // Later messages must not overtake this one.
                    if matches!(message.status, Status::Retry(_)) {
                        break;
                    }
                }
            });
        }
        join_all(sending).await;
    }

    async fn send(&self, message: &RowMessage, deadline: Instant) -> Status {
        let Item { from, send, .. } = match message.item(self.message_bytes_max()) {
            Ok(item) => item,
            Err(fault) => return Status::Failed(fault),
        };
        let result = timeout_at(deadline, self.service.send(&from, &send, None)).await;
        let receipt = match result {
            Ok(Ok(response)) => response.receipt,
            _ => ErrorCode::Unknown.into(),
        };
        Status::from_receipt(receipt, send.qos)
    }

    /// Writes a round's results to the database, then updates the metrics.
    async fn settle(&self, queue: Queue, round: &Round) -> Result<(), DatabaseError> {
        queue.settle(&self.database, round).await?;
        let counters = self.router.counters();
        for message in &round.messages {
            match &message.status {
                Status::Untried => {}
                Status::Sent => counters.postgres_outbox_sent.inc(),
                Status::Retry(_) => counters.postgres_outbox_retries.inc(),
                Status::Failed(fault) => {
                    counters.postgres_outbox_failed.inc();
                    if let Some(times) = locked(&self.failure_warnings).allow() {
                        tracing::warn!(node = %self.router.me(), code = %fault.code, times,
                            "an outbox message can never be sent; see ringpost_outbox_failed");
                    }
                }
            }
        }
        Ok(())
    }
}
