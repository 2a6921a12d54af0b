//! Detects links that have gone silent, since a broken network path produces no error.
//!
//! The node that opened a link pings its peer, and closes the link if no byte arrives for
//! [`SILENT_CHECKS`] seconds after that. Any byte counts, because on a slow path the response is
//! queued behind a lot of data. hyper's own keepalive accepts only the response.
//!
//! A node has a link to every member, so pinging each at a fixed interval would make an idle
//! cluster's cost quadratic. A link is therefore pinged in two cases:
//!
//! - It has carried a request other than a status report, and has then received nothing for a
//!   second.
//! - It is idle, and it is its turn. A node's idle links share a fixed ping rate.
//!
//! In between, the kernel watches the path with TCP keepalive, which wakes neither process. That
//! alone is not enough, because it does not reach past a proxy.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::peer::Slowdown;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that owes a response is considered silent after this many checks without a byte.
///
/// A peer that is only receiving sends nothing until it has a complete batch, so a busy link needs
/// a bandwidth of about 70 KB/s.
const SILENT_CHECKS: u8 = 4;
/// How long a link must be idle before it is pinged, or probed by the kernel.
const IDLE_MIN: Duration = Duration::from_secs(2);
/// `TCP_USER_TIMEOUT` for links. It replaces the keepalive's probe count, and so must equal
/// [`IDLE_MIN`] plus [`SILENT_CHECKS`] checks.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(6);
/// How long any other incoming connection must be idle before the kernel probes it.
const ACCEPTED_IDLE: Duration = Duration::from_secs(20);
/// A node pings one of its idle links per this interval, on average.
const IDLE_PER_LINK: Duration = Duration::from_secs(1);

/// Records whether a connection has received bytes. Clones share the record.
#[derive(Debug, Clone, Default)]
pub struct Activity(Arc<AtomicBool>);

impl Activity {
    /// Records that bytes have arrived.
    pub fn record(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Completes after `checks` consecutive checks have found no new bytes.
    ///
    /// Counting checks instead of measuring time keeps the clock out of reads, and makes a pause of
    /// this process count as a single check.
    async fn quiet_for(&self, checks: u8, slowdown: &Slowdown) {
        self.0.store(false, Ordering::Relaxed);
        let mut quiet = 0;
        while quiet < checks {
            sleep(slowdown.stretch(CHECK_INTERVAL)).await;
            let has_received = self.0.swap(false, Ordering::Relaxed);
            quiet = if has_received { 0 } else { quiet + 1 };
        }
    }

    /// Completes once nothing has arrived for [`SILENT_CHECKS`] checks.
    pub async fn silence(&self, slowdown: &Slowdown) {
        self.quiet_for(SILENT_CHECKS, slowdown).await;
    }
}

/// Pings a link's peer whenever that is due, and completes once the peer is silent.
///
/// `requests` is notified whenever the link sends a request. `links` returns the node's current
/// number of links. `ping` completes when the peer has responded in any way.
pub async fn until_silent<F: Future<Output = ()>>(
    activity: &Activity,
    requests: &Notify,
    slowdown: &Slowdown,
    links: impl Fn() -> usize,
    mut ping: impl FnMut() -> F,
) {
    loop {
        let idle = idle_interval(links());
        if timeout(idle, requests.notified()).await.is_ok() {
            // Only a ping ends this phase, so the link cannot go idle with that request stuck in
            // it.
            activity.quiet_for(1, slowdown).await;
        }
        tokio::select! {
            biased;
            () = ping() => {}
            () = activity.silence(slowdown) => return,
        }
    }
}

/// Returns how long one of a node's `links` may be idle before it is pinged.
fn idle_interval(links: usize) -> Duration {
    let links = u32::try_from(links).unwrap_or(u32::MAX);
    IDLE_PER_LINK.saturating_mul(links).max(IDLE_MIN)
}

/// Makes the kernel close a link's `socket` if its path breaks. That takes as long as it does with
/// pings.
pub fn enable_tcp_keepalive(socket: &TcpStream) -> io::Result<()> {
    // Keepalive stops while sent data is unacknowledged, so that needs its own limit. Other systems
    // leave that case to the next ping.
    #[cfg(target_os = "linux")]
    SockRef::from(socket).set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX))?;
    set_tcp_keepalive(socket, IDLE_MIN)
}

/// Makes the kernel close an accepted `socket` if its peer vanishes, which frees its slot.
pub(super) fn enable_slow_tcp_keepalive(socket: &TcpStream) -> io::Result<()> {
    set_tcp_keepalive(socket, ACCEPTED_IDLE)
}

fn set_tcp_keepalive(socket: &TcpStream, idle: Duration) -> io::Result<()> {
    let keepalive = TcpKeepalive::new()
        .with_time(idle)
        .with_interval(CHECK_INTERVAL)
        .with_retries(SILENT_CHECKS.into());
    SockRef::from(socket).set_tcp_keepalive(&keepalive)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, ready};

    use tokio::time::Instant;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Returns how long it takes to detect a peer that never responds, on one of `links` links.
    async fn detection_time(links: usize, has_sent: bool) -> Duration {
        let requests = Notify::new();
        if has_sent {
            requests.notify_one();
        }
        let started = Instant::now();
        until_silent(
            &Activity::default(),
            &requests,
            &Slowdown::default(),
            || links,
            pending,
        )
        .await;
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_link_in_use_detects_silence_equally_fast_in_any_cluster() {
        assert_eq!(detection_time(2, true).await.as_secs(), 5);
        assert_eq!(detection_time(999, true).await.as_secs(), 5);
        assert_eq!(detection_time(2, false).await.as_secs(), 6);
    }

    #[tokio::test(start_paused = true)]
    async fn the_idle_ping_rate_of_a_node_does_not_grow_with_the_cluster() {
        for links in [2, 10, 100] {
            let pings = Cell::new(0);
            let ping = || {
                pings.set(pings.get() + 1);
                ready(())
            };
            let (activity, requests) = (Activity::default(), Notify::new());
            let slowdown = Slowdown::default();
            let watching = until_silent(&activity, &requests, &slowdown, || links, ping);
            let period = 10 * MINUTE + CHECK_INTERVAL / 2;
            assert!(timeout(period, watching).await.is_err());
            assert_eq!(pings.get() * links, 600, "{links} links");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_ping_is_tolerated_while_other_bytes_arrive() {
        let (activity, requests) = (Activity::default(), Notify::new());
        let trickle = async {
            for _ in 0..20 {
                sleep(3 * CHECK_INTERVAL).await;
                activity.record();
            }
        };
        let started = Instant::now();
        let slowdown = Slowdown::default();
        let watching = until_silent(&activity, &requests, &slowdown, || 2, pending);
        tokio::join!(trickle, watching);
        let silence = started.elapsed().saturating_sub(MINUTE);
        assert!((4..=5).contains(&silence.as_secs()), "{silence:?}");
    }
}
