//! Tests of addresses against lists of networks.

use std::net::IpAddr;

use ipnet::IpNet;

/// Returns whether an address, also an IPv4 address written as IPv6, is in one of these networks.
pub fn is_in(networks: &[IpNet], ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    networks.iter().any(|network| network.contains(&ip))
}

/// Returns whether an allow list permits an address. An empty list permits all.
pub fn permits(networks: &[IpNet], ip: IpAddr) -> bool {
    networks.is_empty() || is_in(networks, ip)
}
