//! Aborts backend writes that were pending during a process pause.
//!
//! A *pause* is a period in which the whole process did not run, for example under SIGSTOP or in a
//! suspended virtual machine. During it, the backend may have timed out, retried on another node,
//! and moved on. If this node then executed the original request, a removal could delete newer
//! messages.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use ringpost_common::error::{ErrorCode, Rejection};

use super::backend::BackendService;

impl BackendService {
    /// Runs a write that the node read at `read_at`, aborting it as soon as the pause detector
    /// considers it stale. The router applies the same check to the steps and messages that it
    /// retries internally.
    ///
    /// Fails with [`ErrorCode::Unreachable`] if the write had not started, or with
    /// [`ErrorCode::Unknown`] if it had.
    pub async fn unless_stale<T>(
        &self,
        read_at: Duration,
        call: impl Future<Output = T>,
    ) -> Result<T, Rejection> {
        let mut call = pin!(call);
        let mut has_started = false;
        // Check before every poll, since a pause can occur while the write waits for its body, for
        // capacity or for another node.
        poll_fn(|context| {
            if !self.router.pause_detector.is_stale(read_at) {
                has_started = true;
                return call.as_mut().poll(context).map(Ok);
            }
            self.router.counters().api_stale_calls.inc();
            let rejection = if has_started {
                let message = "this node was paused during the request, which may have taken \
                               effect: retry it";
                Rejection::new(ErrorCode::Unknown, message)
            } else {
                let message = "this node was paused, and did not start the request: try another \
                               node, or retry in a second";
                Rejection::new(ErrorCode::Unreachable, message)
            };
            Poll::Ready(Err(rejection))
        })
        .await
    }
}
