//! Outgoing TCP connections that stay cheap until the local ports run out.

use std::io;
use std::net::SocketAddr;

use tokio::net::{TcpSocket, TcpStream};

/// Returns how many connections can be open to one address, or `None` if that is unknown.
pub fn count() -> Option<u64> {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let mut bounds = range.split_whitespace().map(str::parse::<u64>);
    let (first, last) = (bounds.next()?.ok()?, bounds.next()?.ok()?);
    (last + 1).checked_sub(first)
}

/// Like [`TcpStream::connect`]. The caller is responsible for applying a timeout.
pub async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    #[cfg(target_os = "linux")]
    linux::use_odd_ports_too(&socket);
    socket.connect(address).await
}

#[cfg(target_os = "linux")]
mod linux {
    use nix::sys::socket::setsockopt;
    use nix::sys::socket::sockopt::SetStruct;
    use nix::{libc, setsockopt_impl};

    /// From `linux/in.h`. It also applies to IPv6 sockets.
    const IP_LOCAL_PORT_RANGE: libc::c_int = 51;
    /// The upper bound in the high half, and the lower bound in the low half. Linux ignores bounds
    /// outside the system's range.
    const ALL_PORTS: u32 = 0xffff_0001;

    #[derive(Clone, Copy)]
    struct LocalPortRange;
    setsockopt_impl!(
        LocalPortRange,
        libc::IPPROTO_IP,
        IP_LOCAL_PORT_RANGE,
        u32,
        SetStruct<u32>
    );

    /// Linux tries every even port before any odd one, so once half are taken, each `connect` costs
    /// up to a millisecond. Since version 6.8, it tries them all in order for a socket that has a
    /// range of its own.
    pub fn use_odd_ports_too(socket: &tokio::net::TcpSocket) {
        // On an older kernel, connecting is only slower.
        let _ = setsockopt(socket, LocalPortRange, &ALL_PORTS);
    }
}
