//! The peer listener, which limits and authenticates incoming connections before handing them to
//! the [`Server`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::util::networks::permits;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::connection::{PeerInfo, PeerStream, Socket, Transport};
use super::keepalive::enable_slow_tcp_keepalive;
use super::raw;
use super::server::Server;
use super::slots::{Slot, Slots};
use crate::listen::accept::accept_all;
use crate::wire::proto::Caller;

/// Time allowed from accepting a connection to receiving its complete HTTP/2 preface.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The bytes that start every HTTP/2 connection (RFC 9113, section 3.4).
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The content type of a TLS handshake record, which is the first byte of every TLS connection.
const TLS_RECORD: u8 = 22;

/// Spawns the task that accepts peer connections until the node stops. Handshakes run on the
/// current runtime.
pub fn serve(socket: TcpListener, server: Server) {
    let tasks = server.tasks.clone();
    let listener = Arc::new(Listener { server });
    let slots = Slots::new();
    tasks.spawn_essential("peer listener", async move {
        let Server { gate, tasks, .. } = &listener.server;
        let on_accept = |stream, remote: SocketAddr| {
            if permits(&gate.networks, remote.ip()) {
                let slot = slots.reserve(remote.ip());
                tasks.spawn(Arc::clone(&listener).accept(stream, remote, slot));
            } else {
                gate.reject(remote, "it is not in --peer-networks");
            }
        };
        accept_all(socket, gate.metrics(), &tasks.stop, on_accept).await;
    });
}

struct Listener {
    server: Server,
}

/// A connection that has completed its handshake.
enum Accepted {
    Grpc(PeerStream),
    Raw(PeerStream, Caller),
}

impl Listener {
    /// Performs the handshake, then hands the connection to the server.
    async fn accept(self: Arc<Self>, stream: TcpStream, remote: SocketAddr, slot: Slot) {
        let gate = &self.server.gate;
        let limit = gate.slowdown().stretch(HANDSHAKE_TIMEOUT);
        let handshake = tokio::select! {
            handshake = timeout(limit, self.handshake(stream, remote)) => handshake,
            reason = slot.evicted() => return gate.reject(remote, reason),
        };
        match handshake {
            Ok(Some(Accepted::Grpc(stream))) => self.server.serve(stream, slot).await,
            Ok(Some(Accepted::Raw(stream, caller))) => {
                Arc::clone(&self.server.services).serve_raw(stream, &caller);
            }
            // `handshake` has already logged any reason worth reporting.
            Ok(None) => {}
            Err(_) => {
                let reason = format!("it did not complete the handshake within {limit:?}");
                gate.reject(remote, reason);
            }
        }
    }

    /// Authenticates the remote end and reads its preface. Returns `None` if it is not a peer.
    async fn handshake(&self, stream: TcpStream, remote: SocketAddr) -> Option<Accepted> {
        let gate = &self.server.gate;
        // Fails only if the connection has already closed.
        enable_slow_tcp_keepalive(&stream).ok()?;
        let stream = Transport::Left(stream);
        let (io, admitted) = match &gate.tls {
            None => (Socket::Left(stream), None),
            Some(tls) => {
                let credentials = tls.load_full();
                let acceptor = TlsAcceptor::from(Arc::clone(&credentials.server));
                let accepted = acceptor.accept(stream).await;
                let stream = accepted.map_err(|error| gate.tls_failed(remote, &error));
                let stream = stream.ok()?;
                let admitted = credentials.admit(stream.get_ref().1.peer_certificates());
                let admitted = admitted.map_err(|reason| gate.reject(remote, reason));
                (Socket::Right(Box::new(stream.into())), Some(admitted.ok()?))
            }
        };
        let info = PeerInfo { remote, admitted };
        let mut stream = PeerStream::new(io, Arc::clone(gate), info);
        // Port scans and health checks disconnect at this point, which does not merit a warning.
        let mut preface = [0; PREFACE.len()];
        stream.read_exact(&mut preface).await.ok()?;
        if preface == *raw::PREFACE {
            let caller = raw::admit(gate, &mut stream).await.ok()??;
            return Some(Accepted::Raw(stream, caller));
        } else if preface != *PREFACE {
            let reason = if preface[0] == TLS_RECORD {
                "it speaks TLS: it has a cluster secret or certificates, but this node has neither \
                 --cluster-secret-file nor --peer-ca"
            } else {
                "it does not speak HTTP/2"
            };
            gate.reject(remote, reason);
            return None;
        }
        stream.head = PREFACE;
        Some(Accepted::Grpc(stream))
    }
}
