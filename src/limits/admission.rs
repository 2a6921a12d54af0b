//! Limits for the connections and handshakes of clients, for the whole node and for each address.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use ipnet::IpNet;

use super::rate::{Rate, Used};
use crate::config::Config;
use crate::util::map::Map;
use crate::util::networks::is_in;

/// Maximum number of connections beyond a limit that are accepted only to answer them with an error. A guess.
const OVER_MAX: usize = 1_000;
/// Maximum number of these for one address, so that it cannot take the answers of all others.
const OVER_PER_ADDRESS_MAX: usize = 250;
/// Unused addresses are removed when there are at least this many addresses, and twice as many as the last time.
const SWEEP_MIN: usize = 1024;

/// The state of all connections and addresses. All times have the same, arbitrary start.
#[derive(Debug)]
pub struct Admission {
    connections_max: usize,
    per_address_max: usize,
    handshakes: Rate,
    /// New connections of one address. Beyond this rate a connection is closed without an answer if the answer would
    /// cost a TLS handshake. Otherwise it gets one, since a proxy takes a node that does not answer for dead.
    connects: Rate,
    /// Networks whose addresses have no limits of their own.
    exempt: Vec<IpNet>,
    connections: usize,
    /// Connections beyond a limit that wait for their answer.
    over: usize,
    addresses: Map<IpAddr, Address>,
    sweep_at: usize,
}

#[derive(Debug, Default)]
struct Address {
    /// Connections that were admitted and have not ended.
    connections: usize,
    /// Connections beyond a limit that wait for their answer.
    over: usize,
    handshakes: Used,
    connects: Used,
}

/// What happens to a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Serve it.
    Admitted,
    /// Answer that there are too many.
    Over(Limit),
    /// Close it without an answer.
    Dropped(Limit),
}

/// The limit that a connection exceeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// Open connections of the node.
    Node,
    /// Open connections of the address.
    Address,
    /// New connections or handshakes of the address in a time.
    Rate,
}

impl Admission {
    /// Creates the state of a node without connections.
    pub fn new(config: &Config) -> Self {
        let limits = &config.limits;
        let (rate, burst) = (limits.handshake_rate, limits.handshake_burst);
        Self {
            connections_max: limits.connections_max,
            per_address_max: limits.connections_per_address_max,
            handshakes: Rate::new(rate, burst),
            connects: Rate::new(rate.saturating_mul(2), burst.saturating_mul(2)),
            // Connections of a proxy count for its clients, once the proxy has named them.
            exempt: [&limits.exempt_networks[..], &config.trusted_proxies].concat(),
            connections: 0,
            over: 0,
            addresses: Map::default(),
            sweep_at: SWEEP_MIN,
        }
    }

    /// Decides about a new connection. Its end must be reported to [`Self::close`].
    pub fn open(&mut self, from: IpAddr, tls: bool, now: Duration) -> Verdict {
        let (connects, per_address_max) = (self.connects, self.per_address_max);
        let is_limited = !is_in(&self.exempt, from);
        let is_full = self.connections >= self.connections_max;
        let over = self.over;
        let address = self.address(from, now);
        let limit = if is_limited && !connects.take(&mut address.connects, now) {
            Limit::Rate
        } else if is_limited && address.connections >= per_address_max {
            Limit::Address
        } else if is_full {
            Limit::Node
        } else {
            address.connections += 1;
            self.connections += 1;
            return Verdict::Admitted;
        };
        let is_greedy = is_limited && address.over >= OVER_PER_ADDRESS_MAX;
        if limit == Limit::Rate && tls || is_greedy || over >= OVER_MAX {
            return Verdict::Dropped(limit);
        }
        address.over += 1;
        self.over += 1;
        Verdict::Over(limit)
    }

    /// Records the end of a connection. `verdict` is what [`Self::open`] has returned for it.
    pub fn close(&mut self, from: IpAddr, verdict: Verdict, now: Duration) {
        match verdict {
            Verdict::Dropped(_) => {}
            Verdict::Over(_) => {
                self.over -= 1;
                self.address(from, now).over -= 1;
            }
            Verdict::Admitted => {
                self.connections -= 1;
                self.address(from, now).connections -= 1;
            }
        }
    }

    /// Returns whether an address may make one more handshake now.
    pub fn handshake(&mut self, from: IpAddr, now: Duration) -> bool {
        let rate = self.handshakes;
        is_in(&self.exempt, from) || rate.take(&mut self.address(from, now).handshakes, now)
    }

    /// Returns the address whose limits apply to a client, or `None` if the client is exempt from them.
    pub fn limited(&self, from: IpAddr) -> Option<IpAddr> {
        (!is_in(&self.exempt, from)).then(|| customer(from))
    }

    fn address(&mut self, from: IpAddr, now: Duration) -> &mut Address {
        if self.addresses.len() >= self.sweep_at {
            self.addresses.retain(|_, address| {
                let is_full = address.connects.is_full(now) && address.handshakes.is_full(now);
                address.connections + address.over > 0 || !is_full
            });
            self.sweep_at = SWEEP_MIN.max(2 * self.addresses.len());
            self.addresses.shrink_to(self.sweep_at);
        }
        self.addresses.entry(customer(from)).or_default()
    }
}

/// Returns the address that stands for one customer: of an IPv6 address only the network of /64.
pub fn customer(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(six) => Ipv6Addr::from_bits(six.to_bits() & (!0 << 64)).into(),
        four @ IpAddr::V4(_) => four,
    }
}

#[cfg(test)]
mod tests;
