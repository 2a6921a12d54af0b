//! The transactional outbox: sends the messages that backends have committed to the table `ringpost_outbox`.
//!
//! The node that holds an advisory lock is the *relay*. It works in *rounds*: it reads some rows, sends their messages, and
//! settles the rows by one statement. After a crash the next relay repeats the round, and the owners recognise the repeats.
//!
//! A message that cannot be sent at once moves to `ringpost_outbox_waiting`, which has rounds of its own; see [`Queue`]. So
//! a full inbox or a dead owner does not stop other streams, and the backlog takes no memory of the node.
//!
//! *Invariant:* a message is sent only when all before it in its stream have a final receipt. New messages of a stream that
//! has waiting ones join these.

mod round;
mod tables;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use self::round::{Round, RowMessage, Status};
use self::tables::Queue;
use super::connection::{Connection, DatabaseError};
use super::schema::migrate;
use crate::credentials::{PostgresLogin, Reloaded};
use crate::error::ErrorCode;
use crate::metrics::gauges::Gauges;
use crate::protocol::api::body_bytes_max;
use crate::protocol::api::order::Item;
use crate::router::Router;
use crate::runtime::log_throttle::LogThrottle;
use crate::service::{BackendService, Readiness};
use crate::util::lock::locked;

/// Pause between two tries to connect or to take the lock, and between two looks at an idle table.
const POLL: Duration = Duration::from_secs(1);
/// Time after which a round sends no further message.
const SEND_TIME: Duration = Duration::from_millis(250);
/// Time for which a round then waits for the last receipts, unless it is one of retries.
const RECEIPT_TIME: Duration = Duration::from_millis(250);

/// Sends the outbox while this node is ready and has the lock.
pub(crate) struct OutboxRelay {
    pub login: Arc<Reloaded<PostgresLogin>>,
    pub router: Arc<Router>,
    pub service: Arc<BackendService>,
    pub readiness: Arc<Readiness>,
    pub gauges: Arc<Gauges>,
    /// Limits the log lines about messages that are set aside.
    pub failure_warnings: Mutex<LogThrottle>,
}

impl OutboxRelay {
    /// Opens one session after the other. Never returns.
    pub async fn run(self) {
        let mut warnings = LogThrottle::default();
        loop {
            if let Err(reason) = self.run_session().await {
                self.router.counters().postgres_errors.add();
                if let Some(times) = warnings.allow() {
                    tracing::warn!(node = %self.router.me(), %reason, times,
                        "PostgreSQL cannot be used; the node tries again each second");
                }
            }
            self.gauges.postgres_outbox_relay.set(0);
            self.gauges.postgres_outbox_lag_seconds.set(0);
            sleep(POLL).await;
        }
    }

    /// Waits for the lock, and sends until the node is no longer ready. The end of the session frees the lock.
    async fn run_session(&self) -> Result<(), DatabaseError> {
        let database = Connection::open(&self.login.load_full()).await?;
        migrate(&database).await?;
        while !(self.is_ready() && tables::try_lock(&database).await?) {
            sleep(POLL).await;
            // The server ends an idle session.
            database.execute("SELECT").await?;
        }
        database.execute("LISTEN ringpost_outbox").await?;
        tracing::info!(node = %self.router.me(), "this node sends the outbox");
        self.gauges.postgres_outbox_relay.set(1);
        let deferred = Notify::new();
        tokio::select! {
            ended = self.send_new(&database, &deferred) => ended,
            ended = self.send_backlog(&database, &deferred) => ended,
            ended = self.retry(&database, &deferred) => ended,
            ended = self.measure_lag(&database) => ended,
        }
    }

    fn is_ready(&self) -> bool {
        self.readiness.why_not_ready().is_none()
    }

    fn message_bytes_max(&self) -> usize {
        self.router.config.node.limits.message_bytes_max
    }

    /// Sends new rows while the node is ready. Notifies `deferred` when messages begin to wait.
    async fn send_new(
        &self,
        database: &Connection,
        deferred: &Notify,
    ) -> Result<(), DatabaseError> {
        while self.is_ready() {
            let mut round = self.next_round(database, Queue::New).await?;
            if round.rows.is_empty() {
                database.wait_for_notification(POLL).await;
                continue;
            }
            let mut streams = round.by_stream();
            for stream in tables::waiting_streams(database, streams.keys().collect()).await? {
                streams.remove(&stream);
            }
            self.send_streams(streams.into_values(), Queue::New).await;
            self.settle(database, Queue::New, &round).await?;
            let waits = |it: &RowMessage| matches!(it.status, Status::Untried | Status::Retry(_));
            if round.messages.iter().any(waits) {
                deferred.notify_one();
            }
        }
        Ok(())
    }

    /// Sends the backlog, until the session fails.
    async fn send_backlog(
        &self,
        database: &Connection,
        deferred: &Notify,
    ) -> Result<(), DatabaseError> {
        loop {
            if !self.send_waiting(database, Queue::Backlog).await? {
                _ = timeout(POLL, deferred.notified()).await;
            }
        }
    }

    /// Repeats failed messages, until the session fails. Notifies `deferred`, because their backlog may be free then.
    async fn retry(&self, database: &Connection, deferred: &Notify) -> Result<(), DatabaseError> {
        loop {
            if self.send_waiting(database, Queue::Retries).await? {
                deferred.notify_one();
            } else {
                sleep(POLL).await;
            }
        }
    }

    /// Runs one round of waiting messages. Returns false if none was due.
    async fn send_waiting(
        &self,
        database: &Connection,
        queue: Queue,
    ) -> Result<bool, DatabaseError> {
        let began = Instant::now();
        let mut round = self.next_round(database, queue).await?;
        // The search visits every waiting stream. It gets a quarter of the session's time at most.
        let next_search = began + 4 * began.elapsed();
        let has_rows = !round.rows.is_empty();
        if has_rows {
            self.send_streams(round.by_stream().into_values(), queue)
                .await;
            self.settle(database, queue, &round).await?;
        }
        sleep_until(next_search).await;
        Ok(has_rows)
    }

    async fn measure_lag(&self, database: &Connection) -> Result<(), DatabaseError> {
        loop {
            let lag = tables::lag(database).await?;
            self.gauges.postgres_outbox_lag_seconds.set(lag);
            sleep(POLL).await;
        }
    }

    async fn next_round(
        &self,
        database: &Connection,
        queue: Queue,
    ) -> Result<Round, DatabaseError> {
        let bytes_max = self.message_bytes_max();
        let rows = queue.next_rows(database, body_bytes_max(bytes_max)).await?;
        Ok(Round::new(rows, bytes_max))
    }

    /// Sends to all streams at once, and to each one message at a time. Notes the status of each message.
    async fn send_streams(
        &self,
        streams: impl Iterator<Item = Vec<&mut RowMessage>>,
        queue: Queue,
    ) {
        let end = Instant::now() + SEND_TIME;
        let deadline = match queue {
            Queue::New | Queue::Backlog => end + RECEIPT_TIME,
            // Otherwise a slow cluster would never get a message out.
            Queue::Retries => end + self.router.config.node.limits.request_timeout,
        };
        let mut sending = Vec::new();
        for messages in streams {
            sending.push(async move {
                for message in messages {
                    if Instant::now() >= end {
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
    async fn settle(
        &self,
        database: &Connection,
        queue: Queue,
        round: &Round,
    ) -> Result<(), DatabaseError> {
        queue.settle(database, round).await?;
        let counters = self.router.counters();
        for message in &round.messages {
            match &message.status {
                Status::Untried => {}
                Status::Sent => counters.postgres_outbox_sent.add(),
                Status::Retry(_) => counters.postgres_outbox_retries.add(),
                Status::Failed(fault) => {
                    counters.postgres_outbox_failed.add();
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
