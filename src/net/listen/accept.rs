//! The accept loop shared by all of a node's listeners.

use std::net::SocketAddr;
use std::time::Duration;

use ringpost_base::metrics::shared::SharedMetrics;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::runtime::log_throttle::LogThrottle;

/// How long to back off after a failed `accept`, which usually means that the process is out of
/// file descriptors.
const ERROR_BACKOFF: Duration = Duration::from_millis(50);
/// Number of connections to accept before yielding. The rest wait in the kernel's backlog, which
/// keeps a burst of handshakes from delaying message delivery.
const BATCH_SIZE: u32 = 16;

/// Passes each new connection to `on_connection` until `stop` is canceled. Accept errors are
/// counted and logged, but never end the loop.
pub async fn accept_all(
    listener: TcpListener,
    metrics: &SharedMetrics,
    stop: &CancellationToken,
    mut on_connection: impl FnMut(TcpStream, SocketAddr),
) {
    let mut failure_log = LogThrottle::default();
    let mut count = 0;
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok((stream, remote)) => {
                // Responses are small and latency-sensitive, so disable Nagle's algorithm.
                if let Err(error) = stream.set_nodelay(true) {
                    tracing::debug!(%remote, %error, "cannot set TCP_NODELAY");
                }
                on_connection(stream, remote);
                count = (count + 1) % BATCH_SIZE;
                if count == 0 {
                    tokio::task::yield_now().await;
                }
            }
            Err(error) => {
                metrics.accept_errors.inc();
                if let Some(failures) = failure_log.allow() {
                    let at = listener.local_addr().ok();
                    tracing::warn!(?at, %error, failures, "cannot accept connections");
                }
                tokio::time::sleep(ERROR_BACKOFF).await;
            }
        }
    }
}

/// Limits how much unsent data the kernel buffers for a client.
///
/// By default, Linux buffers megabytes and reports no progress until a third of the buffer has
/// drained. A slow client would then look dead, with its pings stuck behind all of that data. With
/// this limit, the node sees progress in steps of the client's receive window, which is 48-128 KiB
/// on Linux.
#[cfg(target_os = "linux")]
pub fn limit_unsent_bytes(stream: &TcpStream) {
    const UNSENT_BYTES_MAX: u32 = 32 * 1024;
    if let Err(error) = socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX) {
        tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT");
    }
}

#[cfg(not(target_os = "linux"))]
pub fn limit_unsent_bytes(_: &TcpStream) {}
