//! Admission control for client connections and handshakes, per node and per IP address.

use std::net::IpAddr;
use std::time::Duration;

use crate::config::NodeConfig;
use crate::util::map::Map;
use crate::util::networks::{address_key, is_in};
use ipnet::IpNet;

use super::rate::{Bucket, Rate};

/// Maximum number of over-limit connections that are kept open just to send them an error. The
/// value is an estimate.
const REJECTING_MAX: usize = 1_000;
/// The per-address part of [`REJECTING_MAX`], so that one address cannot exhaust it.
const REJECTING_PER_ADDRESS_MAX: usize = 250;
/// Minimum size of the address table before idle entries are swept. The table must also have
/// doubled in size since the last sweep.
const SWEEP_MIN: usize = 1024;

/// Tracks connection counts and rates for the node and for each address. Times are measured from an
/// arbitrary common origin.
#[derive(Debug)]
pub struct Admission {
    connections_max: usize,
    per_address_max: usize,
    handshakes: Rate,
    /// The per-address rate limit for new connections.
    ///
    /// An excess TLS connection is closed silently, because responding would cost a TLS handshake.
    /// An excess plaintext connection still gets an error response, because a proxy would treat a
    /// silent node as dead.
    connects: Rate,
    /// Networks that are exempt from the per-address limits.
    exempt: Vec<IpNet>,
    connections: usize,
    /// Over-limit connections that are waiting for their error response.
    rejecting: usize,
    addresses: Map<IpAddr, Address>,
    sweep_at: usize,
}

#[derive(Debug, Default)]
struct Address {
    /// Admitted connections that are still open.
    connections: usize,
    /// Over-limit connections that are waiting for their error response.
    rejecting: usize,
    handshakes: Bucket,
    connects: Bucket,
}

/// How to handle a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdmissionVerdict {
    /// Serve the connection.
    Admitted,
    /// Respond with an error for the exceeded limit.
    Over(Limit),
    /// Close the connection without a response.
    Dropped(Limit),
}

/// The limit that a connection exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// Open connections on the node.
    Node,
    /// Open connections from one address.
    Address,
    /// The rate of new connections or handshakes from one address.
    Rate,
}

impl Admission {
    /// Creates the admission state for a node with no connections.
    pub fn new(config: &NodeConfig) -> Self {
        let limits = &config.connections;
        let rate = limits.handshake_rate;
        let burst = limits.handshake_burst;
        Self {
            connections_max: limits.connections_max,
            per_address_max: limits.connections_per_address_max,
            handshakes: Rate::new(rate, burst),
            connects: Rate::new(rate.saturating_mul(2), burst.saturating_mul(2)),
            // Trusted proxies are exempt. Their connections count against the client addresses that
            // they forward.
            exempt: [&limits.exempt_networks[..], &config.trusted_proxies].concat(),
            connections: 0,
            rejecting: 0,
            addresses: Map::default(),
            sweep_at: SWEEP_MIN,
        }
    }

    /// Decides whether to admit a new connection. The caller must call [`Self::close`] when the
    /// connection ends.
    pub fn open(&mut self, from: IpAddr, tls: bool, now: Duration) -> AdmissionVerdict {
        let connects = self.connects;
        let per_address_max = self.per_address_max;
        let is_limited = !is_in(&self.exempt, from);
        let is_full = self.connections >= self.connections_max;
        let rejecting = self.rejecting;
        let address = self.address(from, now);
        // Find the first limit that the connection exceeds, or admit it if there is none.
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
        // Sending an error keeps the connection open for a while, so those connections are limited
        // too. Beyond that limit, we close without a response.
        let is_greedy = is_limited && address.rejecting >= REJECTING_PER_ADDRESS_MAX;
        if limit == Limit::Rate && tls || is_greedy || rejecting >= REJECTING_MAX {
            return AdmissionVerdict::Dropped(limit);
        }
        address.rejecting += 1;
        self.rejecting += 1;
        AdmissionVerdict::Over(limit)
    }

    /// Records that a connection has ended. `verdict` must be the value that [`Self::open`]
    /// returned for it.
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

    /// Counts a request that a trusted proxy has forwarded as a connection from `client`, and returns
    /// whether that is within its limit. If so, the caller must call [`Self::close_forwarded`].
    pub fn open_forwarded(&mut self, client: IpAddr, now: Duration) -> bool {
        let (per_address_max, is_exempt) = (self.per_address_max, is_in(&self.exempt, client));
        let address = self.address(client, now);
        let is_admitted = is_exempt || address.connections < per_address_max;
        address.connections += usize::from(is_admitted);
        is_admitted
    }

    /// Records that a forwarded request has ended.
    pub fn close_forwarded(&mut self, client: IpAddr, now: Duration) {
        self.address(client, now).connections -= 1;
    }

    /// Counts a handshake from `from`, and returns whether it is within the rate limit.
    pub fn handshake(&mut self, from: IpAddr, now: Duration) -> bool {
        let rate = self.handshakes;
        is_in(&self.exempt, from) || rate.take(&mut self.address(from, now).handshakes, now)
    }

    /// Returns the key under which a client is limited, or `None` if the client is exempt.
    pub fn limited(&self, from: IpAddr) -> Option<IpAddr> {
        (!is_in(&self.exempt, from)).then(|| address_key(from))
    }

    /// Returns an address's state, creating it if needed. Occasionally sweeps out addresses that
    /// have no connections and whose buckets have refilled.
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

#[cfg(test)]
mod tests;
