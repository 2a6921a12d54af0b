//! Ends the calls of backends that have waited through a standstill of this node.
//!
//! A standstill is a time in which the whole process did not run, as under SIGSTOP or in a paused virtual machine. Meanwhile the
//! backend may have given up, repeated its call at another node, and gone on. A removal that this node carried out only then
//! would remove newer messages.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use ringpost_base::error::{ErrorCode, Rejection};

use super::backend::BackendService;

impl BackendService {
    /// Runs a call that changes something, and that the node has read at `read_at`, for as long as it is not
    /// [stale](crate::router::Router::is_stale). The router checks the same for the steps and messages that it repeats by itself.
    ///
    /// Fails with [`ErrorCode::Unreachable`] if the call has not begun, and with [`ErrorCode::Unknown`] if it has.
    pub async fn unless_stale<T>(
        &self,
        read_at: Duration,
        call: impl Future<Output = T>,
    ) -> Result<T, Rejection> {
        let (mut call, mut has_begun) = (pin!(call), false);
        // Before each poll: the node may have stood still while the call waited for its body, for capacity or for a node.
        poll_fn(|context| {
            if !self.router.pause_detector.is_stale(read_at) {
                has_begun = true;
                return call.as_mut().poll(context).map(Ok);
            }
            self.router.counters().api_stale_calls.inc();
            Poll::Ready(Err(if has_begun {
                let message = "this node has stood still during the call, which may have had an effect: repeat it";
                Rejection::new(ErrorCode::Unknown, message)
            } else {
                let message = "this node has stood still, and has not begun the call: try another, or again in a second";
                Rejection::new(ErrorCode::Unreachable, message)
            }))
        })
        .await
    }
}
