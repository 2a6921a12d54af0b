//! The TLS session tickets that a node has received from its peers.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Mutex;

use ringpost_base::util::lock::locked;
use rustls::NamedGroup;
use rustls::client::{ClientSessionStore, Tls12ClientSessionValue, Tls13ClientSessionValue};
use rustls::pki_types::ServerName;

/// Beyond this many, the oldest is dropped, which costs one full handshake.
const TICKETS_MAX: usize = 2048;

/// Returns the name under which the tickets of the node at `address` are kept. It is neither sent
/// nor verified. Several nodes can share an IP address, so it includes the port.
pub(crate) fn server_name(address: SocketAddr) -> ServerName<'static> {
    let name = format!("{}:{}", address.ip(), address.port()).replace(['.', ':'], "x");
    ServerName::try_from(name).expect("it has at most 51 letters and digits")
}

/// A ticket is good for one connection. rustls's own store keeps 8 for each server, too few for a
/// wave of connections.
#[derive(Debug, Default)]
pub(super) struct Tickets(Mutex<VecDeque<(ServerName<'static>, Tls13ClientSessionValue)>>);

impl ClientSessionStore for Tickets {
    fn insert_tls13_ticket(&self, name: ServerName<'static>, ticket: Tls13ClientSessionValue) {
        let tickets = &mut *locked(&self.0);
        tickets.truncate(TICKETS_MAX - 1);
        tickets.push_front((name, ticket));
    }

    fn take_tls13_ticket(&self, name: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        let tickets = &mut *locked(&self.0);
        let index = tickets.iter().position(|(issuer, _)| issuer == name)?;
        tickets.remove(index).map(|(_, ticket)| ticket)
    }

    // Nodes have only one key exchange, and do not speak TLS 1.2.
    fn set_kx_hint(&self, _: ServerName<'static>, _: NamedGroup) {}

    fn kx_hint(&self, _: &ServerName<'_>) -> Option<NamedGroup> {
        None
    }

    fn set_tls12_session(&self, _: ServerName<'static>, _: Tls12ClientSessionValue) {}

    fn tls12_session(&self, _: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        None
    }

    fn remove_tls12_session(&self, _: &ServerName<'static>) {}
}
