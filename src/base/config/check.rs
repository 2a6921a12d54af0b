//! Validation of the shared settings, and helpers for validating others.
//!
//! Rejects settings that cannot work, as well as insecure setups that the operator has not
//! explicitly opted in to with an `--insecure-*` flag.

#![expect(
    clippy::missing_errors_doc,
    reason = "each function describes what it rejects"
)]

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeBounds;
use std::time::Duration;

use ipnet::IpNet;

use super::address::{self, AddressError};
use super::values::duration_text;
use super::{ConfigError, NodeConfig, PeerAuthConfig};
use crate::util::networks::permits;

/// The shortest timeout that can be configured.
pub const ONE_MS: Duration = Duration::from_millis(1);
/// The longest timeout that can be configured.
pub const DAY: Duration = Duration::from_hours(24);

/// The outcome of a check: the first setting that it rejects, if any.
pub type CheckResult = Result<(), ConfigError>;

impl NodeConfig {
    /// Rejects the first setting that is invalid, conflicts with another, or is insecure without
    /// `--insecure-peers`. Reads none of the files that the settings refer to.
    pub fn check(&self) -> CheckResult {
        self.check_numbers()?;
        self.check_durations()?;
        self.check_addresses()?;
        self.check_peers()?;
        self.check_files()
    }

    /// Returns warnings about settings that defeat the purpose of other settings.
    pub fn conflict_warnings(&self) -> Vec<String> {
        const TRUSTS_EVERYONE: &str = "--trusted-proxies: this trusts everyone, so a client can \
            claim any address and bypass per-address limits; list only the addresses of your proxies";
        let mut proxies = self.trusted_proxies.iter();
        let trusts_everyone = proxies.any(|network| network.prefix_len() == 0);
        Vec::from_iter(trusts_everyone.then(|| TRUSTS_EVERYONE.to_owned()))
    }

    /// Returns the name of each listener's setting, and its address.
    pub fn listeners(&self) -> [(&'static str, SocketAddr); 3] {
        [
            ("listen", self.listen),
            ("peer-listen", self.peer_listen),
            ("admin-listen", self.admin_listen),
        ]
    }

    fn check_numbers(&self) -> CheckResult {
        let name = &self.cluster;
        if !(1..=64).contains(&name.len()) || name.contains(char::is_control) {
            let reason = "it must be 1 to 64 bytes without control characters";
            return reject("cluster", format_args!("{name:?}"), reason);
        }
        for (key, value, max) in [
            ("weight", self.weight, Self::WEIGHT_MAX),
            ("threads", self.threads.unwrap_or(1), 1024),
        ] {
            bounded(key, value, 1..=max, format!("1 to {max}"))?;
        }
        let limits = &self.connections;
        let per_address = limits.connections_per_address_max;
        for (key, value, min) in [
            // The request head must fit in hyper's read buffer, and this is its minimum size.
            ("max-header-bytes", limits.header_bytes_max, 8192),
            ("max-connections", limits.connections_max, 1),
            ("max-connections-per-address", per_address, 1),
            ("handshake-rate", limits.handshake_rate as usize, 1),
            ("handshake-burst", limits.handshake_burst as usize, 1),
        ] {
            bounded(key, value, min.., format!("at least {min}"))?;
        }
        Ok(())
    }

    fn check_durations(&self) -> CheckResult {
        let suspicion = self.gossip.suspicion_timeout;
        for (key, time) in [
            ("suspicion-timeout", suspicion),
            ("handshake-timeout", self.connections.handshake_timeout),
        ] {
            bounded_duration(key, time, ONE_MS..=DAY, "1ms to 24h")?;
        }
        let min = 2 * self.gossip.probe_period;
        let expected = format!("at least two probe periods, {}", duration_text(min));
        bounded_duration("suspicion-timeout", suspicion, min.., expected)
    }

    fn check_addresses(&self) -> CheckResult {
        if self.advertise_peer.is_none() && self.peer_listen.ip().is_unspecified() {
            let reason = "other nodes cannot dial a wildcard address; set --advertise-peer to an \
                          address that they can reach, such as 10.0.0.1:7101";
            return reject("peer-listen", self.peer_listen, reason);
        }
        let listeners = self.listeners();
        for (index, (key, address)) in listeners.into_iter().enumerate() {
            let conflicts = |(_, other): &&(&str, SocketAddr)| {
                let has_wildcard = address.ip().is_unspecified() || other.ip().is_unspecified();
                let ips_overlap = has_wildcard || address.ip() == other.ip();
                address.port() != 0 && address.port() == other.port() && ips_overlap
            };
            if let Some((other, _)) = listeners[..index].iter().find(conflicts) {
                let reason =
                    format!("--{other} already uses that port; each listener needs its own");
                return reject(key, address, reason);
            }
        }
        let dialable = |peer: &str| address::dialable_host(peer).map(drop);
        check_address(
            "advertise-url",
            self.advertise_url.as_deref(),
            address::client_url,
        )?;
        check_address("advertise-peer", self.advertise_peer.as_deref(), dialable)?;
        let mut seeds = self.seeds.iter();
        seeds.try_for_each(|seed| check_address("seeds", Some(seed), dialable))
    }

    /// Checks that this node and its seeds are within [`Self::peer_networks`]. Host names are
    /// checked later, when they are resolved.
    fn check_peers(&self) -> CheckResult {
        let networks = self.peer_networks();
        let check = |key, peer: &str, ip: Option<IpAddr>| {
            let Some(ip) = ip.filter(|ip| !permits(&networks, *ip)) else {
                return Ok(());
            };
            let needs_auth = self.requires_loopback_peers() && !ip.to_canonical().is_loopback();
            let outside = "it is not in --peer-networks, so the nodes would reject each other";
            reject(
                key,
                peer,
                if needs_auth {
                    UNAUTHENTICATED_PEERS
                } else {
                    outside
                },
            )
        };
        let listen = self.peer_listen;
        // With `--advertise-peer`, peers never see the listen address. It still has to be checked
        // if peers are unauthenticated, because the listener must then be loopback-only.
        if self.advertise_peer.is_none() || self.requires_loopback_peers() {
            check("peer-listen", &listen.to_string(), Some(listen.ip()))?;
        }
        let ip_of = |peer: &str| address::dialable_host(peer).ok()?.parse().ok();
        if let Some(peer) = &self.advertise_peer {
            check("advertise-peer", peer, ip_of(peer))?;
        }
        for seed in &self.seeds {
            check("seeds", seed, ip_of(seed))?;
        }
        Ok(())
    }

    /// Rejects file settings that have no effect without another setting.
    fn check_files(&self) -> CheckResult {
        let PeerAuthConfig { ca, cert, key, .. } = &self.peers;
        let admin_cert = &self.admin_tls_cert;
        let admin_key = &self.admin_tls_key;
        let groups = [
            &[("peer-ca", ca), ("peer-cert", cert), ("peer-key", key)][..],
            &[("tls-cert", &self.tls_cert), ("tls-key", &self.tls_key)],
            &[("admin-tls-cert", admin_cert), ("admin-tls-key", admin_key)],
        ];
        for group in groups {
            let present = group
                .iter()
                .find_map(|(key, file)| Some((*key, file.as_ref()?)));
            let missing = group.iter().find(|(_, file)| file.is_none());
            if let (Some((key, file)), Some((other, _))) = (present, missing) {
                let reason = format!("it has no effect without --{other}");
                return reject(key, file.display(), reason);
            }
        }
        Ok(())
    }

    /// Returns `true` if peers are unauthenticated and the operator has not opted in to that.
    fn requires_loopback_peers(&self) -> bool {
        !self.peers.is_enabled() && !self.insecure_peers
    }

    /// Returns the networks that peers are allowed to be in. An empty list allows any address.
    ///
    /// Unless peer authentication or `--insecure-peers` is enabled, only loopback networks are
    /// allowed.
    pub fn peer_networks(&self) -> Vec<IpNet> {
        let mut networks = self.peers.networks.clone();
        if self.requires_loopback_peers() {
            let loopback = ["127.0.0.0/8", "::1/128"].map(|net| net.parse().expect("a network"));
            networks.retain(|net| loopback.iter().any(|all: &IpNet| all.contains(net)));
            if networks.is_empty() {
                networks.extend(loopback);
            }
        }
        networks
    }
}

impl PeerAuthConfig {
    /// Returns `true` if nodes authenticate each other.
    pub fn is_enabled(&self) -> bool {
        self.ca.is_some() || self.secret.is_some()
    }
}

/// The error for a non-loopback peer address without peer authentication.
const UNAUTHENTICATED_PEERS: &str = "anyone who can reach it could join the ring and read \
    messages; set --cluster-secret-file (or --peer-ca, --peer-cert and --peer-key), use a loopback \
    address, or set --insecure-peers if the network is dedicated to the cluster";

/// Returns `true` if `address` is a loopback address.
pub fn is_local(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// Returns the error for the setting `key`.
pub fn reject(key: &'static str, value: impl Display, reason: impl Into<String>) -> CheckResult {
    Err(ConfigError::new(key, value, reason))
}

/// Rejects `value` if it is outside `bounds`, which `expected` describes for the error message.
pub fn bounded<T: Copy + PartialOrd + Display>(
    key: &'static str,
    value: T,
    bounds: impl RangeBounds<T>,
    expected: impl Display,
) -> CheckResult {
    if bounds.contains(&value) {
        return Ok(());
    }
    reject(key, value, format!("it must be {expected}"))
}

/// Like [`bounded`], but for a duration.
pub fn bounded_duration(
    key: &'static str,
    time: Duration,
    bounds: impl RangeBounds<Duration>,
    expected: impl Display,
) -> CheckResult {
    if bounds.contains(&time) {
        return Ok(());
    }
    reject(key, duration_text(time), format!("it must be {expected}"))
}

/// Rejects an address or URL, if the setting has one and `check` fails.
pub fn check_address(
    key: &'static str,
    value: Option<&str>,
    check: impl FnOnce(&str) -> Result<(), AddressError>,
) -> CheckResult {
    let Some(value) = value else { return Ok(()) };
    // Strip any credentials, because the error will be logged.
    let redacted = value.rsplit_once('@').map_or(value, |(_, host)| host);
    check(value).or_else(|error| reject(key, redacted, error.to_string()))
}
