//! Limits for the connections and handshakes of clients, for the whole node and for each address.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use ipnet::IpNet;
use ringpost_base::config::Config;
use ringpost_base::util::map::Map;
use ringpost_base::util::networks::is_in;

use super::rate::{Bucket, Rate};

/// Maximum number of connections beyond a limit that are accepted only to answer them with an error. An estimate.
const REJECTING_MAX: usize = 1_000;
/// Maximum number of such connections from one address, so that one address cannot use up all of them.
const REJECTING_PER_ADDRESS_MAX: usize = 250;
/// Unused addresses are removed when the table has at least this many entries, and twice as many as after the last sweep.
const SWEEP_MIN: usize = 1024;

/// Counts the connections of the node and of each address. Times count from an arbitrary, common origin.
#[derive(Debug)]
pub struct Admission {
    connections_max: usize,
    per_address_max: usize,
    handshakes: Rate,
    /// The rate of new connections from one address. Beyond it a TLS connection is closed without an answer, which would
    /// cost a TLS handshake. A plain connection still gets an answer, because a proxy takes a silent node for dead.
    connects: Rate,
    /// Networks whose addresses have no limits of their own.
    exempt: Vec<IpNet>,
    connections: usize,
    /// Connections beyond a limit that wait for their answer.
    rejecting: usize,
    addresses: Map<IpAddr, Address>,
    sweep_at: usize,
}

#[derive(Debug, Default)]
struct Address {
    /// Connections that were admitted and have not ended.
    connections: usize,
    /// Connections beyond a limit that wait for their answer.
    rejecting: usize,
    handshakes: Bucket,
    connects: Bucket,
}

/// What happens to a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdmissionVerdict {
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
            // A trusted proxy is exempt itself. Its connections count against the addresses of the clients that it names.
            exempt: [&limits.exempt_networks[..], &config.trusted_proxies].concat(),
            connections: 0,
            rejecting: 0,
            addresses: Map::default(),
            sweep_at: SWEEP_MIN,
        }
    }

    /// Decides about a new connection. Its end must be reported to [`Self::close`].
    pub fn open(&mut self, from: IpAddr, tls: bool, now: Duration) -> AdmissionVerdict {
        let (connects, per_address_max) = (self.connects, self.per_address_max);
        let is_limited = !is_in(&self.exempt, from);
        let is_full = self.connections >= self.connections_max;
        let rejecting = self.rejecting;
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
            return AdmissionVerdict::Admitted;
        };
        let is_greedy = is_limited && address.rejecting >= REJECTING_PER_ADDRESS_MAX;
        if limit == Limit::Rate && tls || is_greedy || rejecting >= REJECTING_MAX {
            return AdmissionVerdict::Dropped(limit);
        }
        address.rejecting += 1;
        self.rejecting += 1;
        AdmissionVerdict::Over(limit)
    }

    /// Records the end of a connection. `verdict` is what [`Self::open`] has returned for it.
    pub fn close(&mut self, from: IpAddr, verdict: AdmissionVerdict, now: Duration) {
        match verdict {
            AdmissionVerdict::Dropped(_) => {}
            AdmissionVerdict::Over(_) => {
                self.rejecting -= 1;
                self.address(from, now).rejecting -= 1;
            }
            AdmissionVerdict::Admitted => {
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
        (!is_in(&self.exempt, from)).then(|| address_key(from))
    }

    /// Returns the state of an address, and creates it if needed. Now and then removes idle addresses whose buckets are full.
    fn address(&mut self, from: IpAddr, now: Duration) -> &mut Address {
        if self.addresses.len() >= self.sweep_at {
            self.addresses.retain(|_, address| {
                let is_full = address.connects.is_full(now) && address.handshakes.is_full(now);
                address.connections + address.rejecting > 0 || !is_full
            });
            self.sweep_at = SWEEP_MIN.max(2 * self.addresses.len());
            self.addresses.shrink_to(self.sweep_at);
        }
        self.addresses.entry(address_key(from)).or_default()
    }
}

/// Returns the key under which an address is limited. For IPv6 that is its /64
/// network, because one customer usually has a whole one.
pub fn address_key(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(six) => Ipv6Addr::from_bits(six.to_bits() & (!0 << 64)).into(),
        four @ IpAddr::V4(_) => four,
    }
}

#[cfg(test)]
mod tests;
