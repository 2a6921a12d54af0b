//! What a node has in progress, and the signals with which a stopping node ends it.

use std::sync::Mutex;
use std::time::Duration;

use ringpost_base::util::lock::locked;
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::TaskTracker;

/// How old a forwarded WebSocket must be before a stopping node closes it. A game forfeits a seat
/// that is cut while its player is joining.
const FORWARDED_AGE_MIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Traffic {
    /// Counts client connections, requests and WebSockets.
    pub all: TaskTracker,
    /// Counts the requests and WebSockets at this node's app that have no key, and so no hold.
    pub keyless: TaskTracker,
    /// When the node began to close its connections.
    pub closed_at: SetOnce<Instant>,
    /// Set once the node could no longer wait for a further request's response.
    pub has_stopped_routing: SetOnce<()>,
    /// When the youngest WebSocket to another node was opened.
    forwarded_at: Mutex<Option<Instant>>,
}

impl Traffic {
    pub fn record_forwarded_websocket(&self) {
        *locked(&self.forwarded_at) = Some(Instant::now());
    }

    /// Waits until every forwarded WebSocket is old enough to be closed. That is soon, because a
    /// node that has closed routes no further ones.
    pub async fn until_forwarded_may_close(&self) {
        let due_at = || locked(&self.forwarded_at).map(|at| at + FORWARDED_AGE_MIN);
        while let Some(at) = due_at().filter(|at| *at > Instant::now()) {
            sleep_until(at).await;
        }
    }
}
