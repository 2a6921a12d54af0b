//! Matching IP addresses against lists of networks, and grouping them for limits.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;

/// Returns `true` if `ip` is in any of `networks`. IPv4-mapped IPv6 addresses are treated as IPv4.
pub fn is_in(networks: &[IpNet], ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    networks.iter().any(|network| network.contains(&ip))
}

/// Returns `true` if the allowlist `networks` permits `ip`. An empty list permits every address.
pub fn permits(networks: &[IpNet], ip: IpAddr) -> bool {
    networks.is_empty() || is_in(networks, ip)
}

/// Returns the key under which an address is limited. IPv6 addresses are grouped by /64 prefix,
/// because a single customer usually controls an entire /64.
pub fn address_key(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & (!0 << 64)).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}
