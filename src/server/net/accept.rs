//! Accepts connections until the node stops, in spite of errors.

use std::net::SocketAddr;
use std::time::Duration;

use ringpost_base::metrics::counters::Counters;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::runtime::log_throttle::LogThrottle;

/// Delay after a failed `accept`. The usual cause is a lack of file descriptors.
const PAUSE: Duration = Duration::from_millis(50);
/// The task yields after accepting this many connections. The kernel queues the
/// others meanwhile, so that a crowd of handshakes does not hold up messages.
const AT_ONCE: u32 = 16;

/// Passes each new connection to `take`, until `stop` is cancelled.
pub(crate) async fn accept_all(
    listener: TcpListener,
    counters: &Counters,
    stop: &CancellationToken,
    mut take: impl FnMut(TcpStream, SocketAddr),
) {
    let mut failures = LogThrottle::default();
    let mut count = 0;
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok((stream, remote)) => {
                // Answers are small and should leave at once.
                if let Err(error) = stream.set_nodelay(true) {
                    tracing::debug!(%remote, %error, "cannot set TCP_NODELAY");
                }
                take(stream, remote);
                count = (count + 1) % AT_ONCE;
                if count == 0 {
                    tokio::task::yield_now().await;
                }
            }
            Err(error) => {
                counters.accept_errors.inc();
                if let Some(failures) = failures.allow() {
                    let at = listener.local_addr().ok();
                    tracing::warn!(?at, %error, failures, "cannot accept connections");
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
