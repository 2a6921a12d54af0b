//! What a node has in progress, and the signals with which a stopping node ends it.

use std::sync::{Arc, Mutex};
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
    keyless: Arc<Mutex<KeylessUse>>,
    /// When the node began to close its connections.
    pub closed_at: SetOnce<Instant>,
    /// Set once the node could no longer wait for a further request's response.
    pub has_stopped_routing: SetOnce<()>,
    /// When the youngest WebSocket to another node was opened.
    forwarded_at: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct KeylessUse {
    count: usize,
    ended_at: Option<Instant>,
}

/// Counts as a request without a key until it is dropped.
pub struct Keyless(Arc<Mutex<KeylessUse>>);

impl Drop for Keyless {
    fn drop(&mut self) {
        let keyless = &mut *locked(&self.0);
        keyless.count -= 1;
        keyless.ended_at = Some(Instant::now());
    }
}

impl Traffic {
    pub fn count_keyless(&self) -> Keyless {
        locked(&self.keyless).count += 1;
        Keyless(Arc::clone(&self.keyless))
    }

    /// Returns whether the app has had no request without a key for this long.
    pub fn is_keyless_settled(&self, delay: Duration) -> bool {
        let keyless = locked(&self.keyless);
        keyless.count == 0 && keyless.ended_at.is_none_or(|at| at.elapsed() >= delay)
    }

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
