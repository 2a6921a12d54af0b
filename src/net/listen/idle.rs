//! Keeps the idle connections of a trusted proxy.
//!
//! A load balancer opens connections in advance, and keeps them for ten minutes or more. If a node
//! closed one first, a request could cross the close and be lost. So these connections have no
//! timeout, and TCP keepalive finds those whose other end has vanished.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use ringpost_base::limits::admission::AdmissionVerdict;
use ringpost_base::util::networks::is_in;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// Returns whether a connection may be idle for any time. One that exceeds a limit may not, because
/// it is only kept open to be sent an error.
pub fn may_idle(trusted_proxies: &[IpNet], from: IpAddr, verdict: AdmissionVerdict) -> bool {
    verdict == AdmissionVerdict::Admitted && is_in(trusted_proxies, from)
}

/// Waits until a connection that [`may_idle`] has input or is closed. Its handshake timeout starts
/// only then.
pub async fn wait_for_first_byte(tcp: &TcpStream) {
    if let Err(error) = keep_client_alive(tcp) {
        tracing::debug!(%error, "cannot enable TCP keepalive");
    }
    // The next read reports a closed connection.
    _ = tcp.peek(&mut [0]).await;
}

/// Calls [`keep_alive`] with the intervals for a client or its load balancer.
///
/// # Errors
///
/// Fails if the socket rejects an option.
pub fn keep_client_alive(tcp: &TcpStream) -> io::Result<()> {
    keep_alive(tcp, Duration::from_secs(60), Duration::from_secs(15))
}

/// Makes the kernel probe an idle connection. Linux closes it once the other end has vanished, or
/// has read nothing, for two minutes.
///
/// # Errors
///
/// Fails if the socket rejects an option.
pub fn keep_alive(tcp: &TcpStream, idle: Duration, interval: Duration) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    SockRef::from(tcp).set_tcp_user_timeout(Some(Duration::from_secs(120)))?;
    let keepalive = TcpKeepalive::new().with_time(idle).with_interval(interval);
    SockRef::from(tcp).set_tcp_keepalive(&keepalive.with_retries(4))
}
