//! Matching IP addresses against lists of networks.

use std::net::IpAddr;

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
