//! The transactional outbox: sends the messages that backends have committed to the table `ringpost_outbox`.
//!
//! The node that holds a lease is the *relay*. It works in *rounds*: it reads some rows, sends their messages, and
//! settles the rows by one statement. After a crash the next relay repeats the round, and the owners recognise the repeats.
//!
//! A message that cannot be sent at once moves to `ringpost_outbox_waiting`, which has rounds of its own; see [`Queue`]. So
//! a full inbox or a dead owner does not stop other streams, and the backlog takes no memory of the node.
//!
//! *Invariant:* a message is sent only when all before it in its stream have a final receipt. New messages of a stream that
//! has waiting ones join these. That also holds while a relay that has lost the lease finishes its last round beside the next one.

mod lease;
mod round;
mod tables;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use ringpost_base::error::ErrorCode;
use ringpost_base::metrics::gauges::Gauges;
use ringpost_base::util::lock::locked;
use ringpost_protocol::api::body_bytes_max;
use ringpost_protocol::api::order::Item;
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
use crate::router::Router;
use crate::runtime::log_throttle::LogThrottle;
use crate::service::{BackendService, Readiness};

/// Pause after a failure, and between two looks at the waiting messages.
const POLL: Duration = Duration::from_secs(1);
/// The pause between two looks at an empty outbox doubles from the first to the second of these. `LISTEN` would need a session
/// of the server for itself, and `NOTIFY` makes the transactions of the application commit one after the other.
const IDLE_PAUSE_MIN: Duration = Duration::from_millis(2);
const IDLE_PAUSE_MAX: Duration = Duration::from_millis(20);
/// Maximum time for a statement.
const STATEMENT_TIME: Duration = Duration::from_secs(10);
/// Time after which a round sends no further message.
const SEND_TIME: Duration = Duration::from_millis(250);
/// Time for which a round then waits for the last receipts, unless it is one of retries.
const RECEIPT_TIME: Duration = Duration::from_millis(250);

/// Sends the outbox while this node is ready and has the lease.
pub(crate) struct OutboxRelay {
    /// One connection, for which all statements take turns.
    database: Pool,
    /// The name of this process in the lease.
    name: String,
    router: Arc<Router>,
    service: Arc<BackendService>,
    readiness: Arc<Readiness>,
    gauges: Arc<Gauges>,
    /// Limits the log lines about messages that are set aside.
    failure_warnings: Mutex<LogThrottle>,
}

/// The time in which a node is the relay.
#[derive(Default)]
struct Term {
    /// Rounds that have begun still finish. Otherwise a database that is too slow to renew the lease would never settle one.
    ended: CancellationToken,
    /// Notified when a backlog may have work.
    deferred: Notify,
}

impl Term {
    fn goes_on(&self) -> bool {
        !self.ended.is_cancelled()
    }

    /// Waits for `pause`, or for the end of the term.
    async fn pause(&self, pause: impl Future) {
        self.ended.run_until_cancelled(pause).await;
    }
}

impl OutboxRelay {
    /// Creates the relay without a connection.
    pub fn new(
        database: Arc<Database>,
        router: Arc<Router>,
        service: Arc<BackendService>,
        readiness: Arc<Readiness>,
        gauges: Arc<Gauges>,
    ) -> Self {
        Self {
            database: Pool::new(database, 1, STATEMENT_TIME),
            name: process_name(router.me(), router.generation()),
            router,
            service,
            readiness,
            gauges,
            failure_warnings: Mutex::default(),
        }
    }

    /// Takes the lease whenever it is free, and sends the outbox while it has the lease. Never returns.
    pub async fn run(self) {
        let failures = FailureReporter::new(&self.router);
        loop {
            let ended = Box::pin(self.run_term()).await;
            self.gauges.postgres_outbox_relay.set(0);
            self.gauges.postgres_outbox_lag_seconds.set(0);
            if let Err(reason) = &ended {
                let what =
                    "PostgreSQL cannot be used for the outbox; the node tries again each second";
                failures.report(what, reason);
            }
            // Another node may do better. If this fails, the lease runs out.
            let next_try = Instant::now() + POLL;
            _ = timeout_at(next_try, lease::release(&self.database, &self.name)).await;
            sleep_until(next_try).await;
        }
    }

    /// Waits for the lease, and sends until the node has lost it or is no longer ready.
    async fn run_term(&self) -> Result<(), DatabaseError> {
        // A node that cannot settle a round must not become the relay. This also creates the tables, even if it is not ready.
        for queue in [Queue::New, Queue::Backlog] {
            queue.settle(&self.database, &Round::default()).await?;
        }
        while !self.take_lease().await? {
            sleep(lease::RENEWAL).await;
        }
        tracing::info!(node = %self.router.me(), "this node sends the outbox");
        self.gauges.postgres_outbox_relay.set(1);
        let term = Term::default();
        tokio::try_join!(
            self.keep_lease(&term),
            self.send_new(&term),
            self.send_backlog(&term),
            self.retry(&term),
            self.measure_lag(&term),
        )
        .map(drop)
    }

    async fn take_lease(&self) -> Result<bool, DatabaseError> {
        Ok(self.is_ready() && lease::take(&self.database, &self.name).await?)
    }

    async fn keep_lease(&self, term: &Term) -> Result<(), DatabaseError> {
        while term.goes_on() && self.take_lease().await? {
            term.pause(sleep(lease::RENEWAL)).await;
        }
        tracing::info!(node = %self.router.me(), "this node no longer sends the outbox");
        self.gauges.postgres_outbox_relay.set(0);
        term.ended.cancel();
        Ok(())
    }

    /// A node that has just woken would refuse each message, so it leaves the outbox to another.
    fn is_ready(&self) -> bool {
        self.readiness.why_not_ready().is_none() && !self.router.pause_detector.has_just_woken()
    }

    fn message_bytes_max(&self) -> usize {
        self.router.config.node.limits.message_bytes_max
    }

    /// Sends new rows.
    async fn send_new(&self, term: &Term) -> Result<(), DatabaseError> {
        let mut pause = IDLE_PAUSE_MIN;
        while term.goes_on() && self.is_ready() {
            let read_at = self.router.since_start();
            let mut round = self.next_round(Queue::New).await?;
            if round.rows.is_empty() {
                sleep(pause).await;
                pause = IDLE_PAUSE_MAX.min(pause * 2);
                continue;
            }
            pause = IDLE_PAUSE_MIN;
            let mut streams = round.by_stream();
            for stream in tables::waiting_streams(&self.database, streams.keys().collect()).await? {
                streams.remove(&stream);
            }
            self.send_streams(streams.into_values(), Queue::New, read_at)
                .await;
            self.settle(Queue::New, &round).await?;
            let waits =
                |message: &RowMessage| matches!(message.status, Status::Untried | Status::Retry(_));
            if round.messages.iter().any(waits) {
                term.deferred.notify_one();
            }
        }
        term.ended.cancel();
        Ok(())
    }

    /// Sends the backlog.
    async fn send_backlog(&self, term: &Term) -> Result<(), DatabaseError> {
        while term.goes_on() {
            if !self.send_waiting(Queue::Backlog).await? {
                term.pause(timeout(POLL, term.deferred.notified())).await;
            }
        }
        Ok(())
    }

    /// Repeats failed messages. Their backlog may be free then.
    async fn retry(&self, term: &Term) -> Result<(), DatabaseError> {
        while term.goes_on() {
            if self.send_waiting(Queue::Retries).await? {
                term.deferred.notify_one();
            } else {
                term.pause(sleep(POLL)).await;
            }
        }
        Ok(())
    }

    /// Runs one round of waiting messages. Returns false if none was due.
    async fn send_waiting(&self, queue: Queue) -> Result<bool, DatabaseError> {
        let (began, read_at) = (Instant::now(), self.router.since_start());
        let mut round = self.next_round(queue).await?;
        // The search visits every waiting stream. It gets a quarter of the connection's time at most.
        let next_search = began + 4 * began.elapsed();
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
        while term.goes_on() {
            let lag = tables::lag(&self.database).await?;
            self.gauges.postgres_outbox_lag_seconds.set(lag);
            term.pause(sleep(POLL)).await;
        }
        Ok(())
    }

    async fn next_round(&self, queue: Queue) -> Result<Round, DatabaseError> {
        let bytes_max = self.message_bytes_max();
        let rows = queue.next_rows(&self.database, &self.name, body_bytes_max(bytes_max));
        let round = Round::new(rows.await?, bytes_max);
        // A relay that lacks a right or a table to settle a round would send the same rows again and again.
        if !round.rows.is_empty() {
            queue.settle(&self.database, &Round::default()).await?;
        }
        Ok(round)
    }

    /// Sends to all streams at once, and to each one message at a time. Notes the status of each message.
    ///
    /// After a standstill since `read_at` it sends nothing: another relay may have sent these rows, and later ones.
    async fn send_streams(
        &self,
        streams: impl Iterator<Item = Vec<&mut RowMessage>>,
        queue: Queue,
        read_at: Duration,
    ) {
        let end = Instant::now() + SEND_TIME;
        let deadline = match queue {
            Queue::New | Queue::Backlog => end + RECEIPT_TIME,
            // A retry waits for the whole request time-out, or a slow cluster would never confirm the message.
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
                    if matches!(message.status, Status::Retry(_)) {
                        break;
                    }
                }
            });
        }
        join_all(sending).await;
    }

    async fn send(&self, message: &RowMessage, deadline: Instant) -> Status {
        let Item { from, send } = match message.item(self.message_bytes_max()) {
            Ok(item) => item,
            Err(fault) => return Status::Failed(fault),
        };
        let answer = timeout_at(deadline, self.service.send(&from, &send, None)).await;
        let receipt = match answer {
            Ok(Ok(answer)) => answer.receipt,
            _ => ErrorCode::Unknown.into(),
        };
        Status::of(receipt, send.qos)
    }

    /// Writes the result of a round to the database, and then counts it.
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
                            "a message of the outbox can never be sent; the table ringpost_outbox_failed has the reason");
                    }
                }
            }
        }
        Ok(())
    }
}
