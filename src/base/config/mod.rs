//! The settings that every kind of node has, and the tools for declaring more.
//!
//! Every setting is declared once, as a field of a struct. clap derives a flag and an environment
//! variable from each field, and the field's doc comment becomes its `--help` text. Each command
//! that runs a node flattens [`NodeConfig`] into its own settings.

#![expect(clippy::doc_markdown, reason = "the doc comments are also help text")]

pub mod address;
pub mod check;
pub mod environment;
pub mod memory;
pub mod values;

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{BoolishValueParser, StringValueParser, TypedValueParser as _};
use clap::{Arg, ArgAction, Args, Command};
use ipnet::IpNet;

pub use self::values::{FileError, ValueError, millis, parse_duration, parts, read_file};
use self::values::{list, networks, number, socket_address};

// Help headings that are shared by several fields.
const PEERS: &str = "Peer authentication";
const ACCESS: &str = "Access control";
const TLS: &str = "TLS";
const PROXIES: &str = "Browsers and proxies";

/// The settings of any node: its addresses, its cluster, its credentials and its connection limits.
// The first paragraph of a field's doc comment must end with "Default: VALUE". After changing one,
// run `just generate` to update the configuration reference.
//
// `std::vec::Vec` is spelled out where the value parser returns the whole collection, because clap
// gives the short name a special meaning.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Node", mut_args(configure_flags()))]
pub struct NodeConfig {
    /// Name of the cluster. Default: ringpost
    ///
    /// Must be the same on every node. Peers with a different cluster name are rejected.
    #[arg(value_name = "NAME", default_value = "ringpost")]
    pub cluster: String,

    /// Address to listen on for clients. Default: 127.0.0.1:7001
    ///
    /// With port 0, the node picks a free port and advertises it.
    #[arg(value_name = "IP:PORT", value_parser = socket_address, default_value = "127.0.0.1:7001")]
    pub listen: SocketAddr,

    /// Address to listen on for other nodes (gRPC). Default: 127.0.0.1:7101
    ///
    /// With port 0, the node picks a free port and advertises it.
    #[arg(value_name = "IP:PORT", value_parser = socket_address, default_value = "127.0.0.1:7101")]
    pub peer_listen: SocketAddr,

    /// Address to listen on for backends and operators (HTTP). Default: 127.0.0.1:7201
    ///
    /// With port 0, the node picks a free port.
    #[arg(value_name = "IP:PORT", value_parser = socket_address, default_value = "127.0.0.1:7201")]
    pub admin_listen: SocketAddr,

    /// Comma-separated peer addresses to contact when joining the cluster.
    /// Default: none (single-node cluster)
    ///
    /// Use the same list on every node, including the node's own address. A host name may resolve
    /// to several addresses. Unreachable seeds are retried indefinitely, so nodes can start in any
    /// order.
    #[arg(value_name = "HOST:PORT,...", value_parser = list::<String>, default_value = "")]
    pub seeds: std::vec::Vec<String>,

    /// URL that this node reports as its own, such as `ws://host:port` or `wss://host`.
    /// Default: the `--listen` address, with `ws://` (or `wss://` if TLS is enabled)
    #[arg(value_name = "URL")]
    pub advertise_url: Option<String>,

    /// Address that other nodes use to reach this node. Default: the `--peer-listen` address
    ///
    /// Required if `--peer-listen` is a wildcard address.
    #[arg(value_name = "HOST:PORT",
          value_parser = StringValueParser::new().map(|it| address::without_ipv4_brackets(&it)))]
    pub advertise_peer: Option<String>,

    /// This node's share of the ring, relative to other nodes (1-64). Default: 1
    #[arg(value_name = "N", value_parser = number::<u16>, default_value_t = 1)]
    pub weight: u16,

    /// Number of threads that serve clients and peers (1-1024). Default: half the number of CPUs
    ///
    /// More threads increase throughput, at the cost of more CPU time for the same load.
    #[arg(value_name = "N", value_parser = number::<u16>)]
    pub threads: Option<u16>,

    /// Authentication between nodes.
    #[command(flatten, next_help_heading = PEERS)]
    pub peers: PeerAuthConfig,

    /// Allow unauthenticated peers and admin requests on non-loopback addresses. Default: false
    ///
    /// Anyone who can reach the peer port can then join the cluster and read its traffic. Use
    /// this only on a network that is dedicated to the cluster.
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), default_value = "false",
          action = ArgAction::Set, num_args = 0..=1, require_equals = true,
          default_missing_value = "true", help_heading = PEERS)]
    pub insecure_peers: bool,

    /// Path to a file of API keys for the admin port, one per line. Default: none
    ///
    /// Callers authenticate with `Authorization: Bearer KEY`. Each key must be at least 16
    /// characters long, and can be followed by a space and `read-only` or `metrics` to restrict its
    /// permissions. The file is reloaded when it changes.
    #[arg(id = "api_keys_file", value_name = "FILE", help_heading = ACCESS)]
    pub api_keys: Option<PathBuf>,

    /// Path to the TLS certificate for the client port (PEM). Default: none (TLS disabled)
    ///
    /// The file is reloaded when it changes.
    #[arg(value_name = "FILE", help_heading = TLS)]
    pub tls_cert: Option<PathBuf>,

    /// Path to the private key for `--tls-cert` (PEM). Default: none
    #[arg(value_name = "FILE", help_heading = TLS)]
    pub tls_key: Option<PathBuf>,

    /// Path to the TLS certificate for the admin port (PEM). Default: none (TLS disabled)
    ///
    /// `/healthz` and `/readyz` remain available over plain HTTP. The file is reloaded when it
    /// changes.
    #[arg(value_name = "FILE", help_heading = TLS)]
    pub admin_tls_cert: Option<PathBuf>,

    /// Path to the private key for `--admin-tls-cert` (PEM). Default: none
    #[arg(value_name = "FILE", help_heading = TLS)]
    pub admin_tls_key: Option<PathBuf>,

    /// Comma-separated addresses or networks of proxies that may report client addresses.
    /// Default: none
    ///
    /// For example, `10.0.0.5,10.1.0.0/24`. Limits and logs use the address that a trusted proxy
    /// reports in `X-Forwarded-For`. The proxies themselves are exempt from per-address limits, and
    /// their idle connections stay open.
    #[arg(value_name = "NET,...", value_parser = networks, default_value = "",
          help_heading = PROXIES)]
    pub trusted_proxies: std::vec::Vec<IpNet>,

    /// Failure detection.
    #[command(flatten, next_help_heading = "Failure detector")]
    pub gossip: GossipConfig,

    /// Limits on client connections.
    #[command(flatten, next_help_heading = "Client limits")]
    pub connections: ConnectionLimits,
}

impl NodeConfig {
    /// The maximum [`NodeConfig::weight`]. A node's number of ring points is proportional to its
    /// weight.
    pub const WEIGHT_MAX: u16 = 64;

    /// Returns [`NodeConfig::threads`], defaulting to half the number of CPUs.
    pub fn network_threads(&self) -> usize {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        self.threads.map_or((cpus / 2).max(1), usize::from)
    }
}

impl Default for NodeConfig {
    fn default() -> Self {
        defaults(&[])
    }
}

impl Default for GossipConfig {
    fn default() -> Self {
        NodeConfig::default().gossip
    }
}

/// Returns the declared defaults of `T`, given its `required` flags. Ignores the environment.
pub fn defaults<T: Args>(required: &[&str]) -> T {
    let command = T::augment_args(Command::new("defaults").no_binary_name(true));
    let command = command.mut_args(|arg| arg.env(None::<&str>));
    let matches = command.try_get_matches_from(required);
    let settings = matches.and_then(|matches| T::from_arg_matches(&matches));
    settings.expect("the declared defaults are valid")
}

/// Returns a function that derives each setting's flag and environment variable from its ID, and
/// lists the settings in declaration order.
pub fn configure_flags() -> impl FnMut(Arg) -> Arg {
    let mut order = 0;
    move |arg| {
        order += 1;
        // Leave the flags alone that are already configured, such as an embedding application's.
        if arg.get_long().is_some() {
            return arg;
        }
        let name = arg.get_id().to_string();
        let arg = arg
            .long(name.replace('_', "-"))
            .env(format!("RINGPOST_{}", name.to_uppercase()))
            .display_order(order)
            .hide_default_value(true)
            .hide_possible_values(true);
        environment::ignore_if_empty(arg)
    }
}

/// Authentication between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct PeerAuthConfig {
    /// Path to the CA certificates that verify other nodes (PEM). Default: none
    ///
    /// Peers without a certificate from one of these CAs are rejected. List more than one to rotate
    /// the CA. The file is reloaded when it changes.
    #[arg(id = "peer_ca", value_name = "FILE")]
    pub ca: Option<PathBuf>,

    /// Path to the certificate that this node presents to other nodes (PEM). Default: none
    ///
    /// The node's ID must match the common name, a DNS name, or the first label of a DNS name. The
    /// file is reloaded when it changes.
    #[arg(id = "peer_cert", value_name = "FILE")]
    pub cert: Option<PathBuf>,

    /// Path to the private key for `--peer-cert` (PEM). Default: none
    #[arg(id = "peer_key", value_name = "FILE")]
    pub key: Option<PathBuf>,

    /// Path to a shared secret that authenticates nodes, as an alternative to certificates.
    /// Default: none
    ///
    /// The file contains one secret per line, each at least 32 characters long. The node uses the
    /// first one and accepts all of them from its peers, which lets you rotate the secret without
    /// downtime. The file is reloaded when it changes.
    #[arg(id = "cluster_secret_file", value_name = "FILE")]
    pub secret: Option<PathBuf>,

    /// Comma-separated networks that node addresses must be in, such as `10.0.0.0/8`.
    /// Default: any network
    #[arg(id = "peer_networks", value_name = "NET,...", value_parser = networks,
          default_value = "")]
    pub networks: std::vec::Vec<IpNet>,
}

/// Failure detector timing.
///
/// With the defaults, a one-second pause goes unnoticed, and all nodes mark a crashed node as down
/// after 2.0 s (the median of 330 simulated crashes; the maximum was 2.8 s). The probe period
/// determines the tail: at 500 ms, one of the 330 crashes took more than 5 s to detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub struct GossipConfig {
    /// Interval between health probes, each sent to a random peer. Only tests change it.
    #[doc(hidden)]
    #[arg(skip = Duration::from_millis(250))]
    pub probe_period: Duration,

    /// Time to wait for a probe response before asking other nodes to probe the peer.
    #[doc(hidden)]
    #[arg(skip = Duration::from_millis(150))]
    pub probe_timeout: Duration,

    /// How long a suspect node can stay unresponsive before it is marked as down. Default: 1.5s
    ///
    /// Must be at least 500ms. Shorter pauses have no effect. All nodes learn of a failure about
    /// half a second after this timeout.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "1.5s")]
    pub suspicion_timeout: Duration,
}

/// Limits on client connections and their handshakes.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct ConnectionLimits {
    /// Timeout for a client's handshake. Default: 10s
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    pub handshake_timeout: Duration,

    /// Maximum size of an HTTP request line and headers (at least 8192). Default: 16384
    #[arg(id = "max_header_bytes", value_name = "BYTES", value_parser = number::<usize>,
          default_value_t = 16 * 1024)]
    pub header_bytes_max: usize,

    /// Maximum number of client connections to this node, including handshakes. Default: 200000
    #[arg(id = "max_connections", value_name = "N", value_parser = number::<usize>,
          default_value_t = 200_000)]
    pub connections_max: usize,

    /// Maximum number of connections per IPv4 address or IPv6 /64. Default: 5000
    #[arg(id = "max_connections_per_address", value_name = "N", value_parser = number::<usize>,
          default_value_t = 5000)]
    pub connections_per_address_max: usize,

    /// Maximum number of handshakes per second from one address. Default: 200
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 200)]
    pub handshake_rate: u32,

    /// Number of handshakes that an idle address can make in a burst. Default: 2000
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 2000)]
    pub handshake_burst: u32,

    /// Comma-separated networks that are exempt from per-address limits.
    /// Default: 127.0.0.0/8,::1/128
    ///
    /// For proxies, use `--trusted-proxies` instead.
    #[arg(value_name = "NET,...", value_parser = networks, default_value = "127.0.0.0/8,::1/128")]
    pub exempt_networks: std::vec::Vec<IpNet>,
}

/// An invalid setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key} = {value}: {reason}")]
pub struct ConfigError {
    /// The name of the setting's flag, without the leading dashes.
    pub key: &'static str,

    /// The rejected value.
    pub value: String,

    /// What is wrong with the value, and how to fix it.
    pub reason: String,
}

impl ConfigError {
    /// Creates an error for the given setting and value.
    pub fn new(key: &'static str, value: impl Display, reason: impl Into<String>) -> Self {
        let value = value.to_string();
        let reason = reason.into();
        Self { key, value, reason }
    }
}
