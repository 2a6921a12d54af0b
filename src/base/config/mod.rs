//! The settings of a node, each declared once: documentation, type and default.
//!
//! clap reads the declaration: `ringpost serve` gets a flag and an environment variable for each field of [`Config`],
//! and so does any program that flattens it before its own positional arguments.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use clap::builder::{BoolishValueParser, StyledStr};
use clap::{Arg, ArgAction, Args, Command, FromArgMatches as _, ValueEnum};
use ipnet::IpNet;

use self::values::{list, min_copies, networks, node_id, number, socket_address, sync, zone};
use crate::id::{NodeId, ZoneName};

pub mod address;
mod check;
mod key_urls;
#[doc(hidden)]
pub mod memory;
mod secret;
mod values;
mod warnings;

pub use self::values::{DiskSync, MinCopies, WebhookEvent};
pub use self::values::{FileError, millis, read_file};
#[doc(hidden)]
pub use self::values::{ValueError, parse_duration, parts};

/// The warning for `--anonymous` without a rule that says `public`.
pub const NOTHING_PUBLIC: &str = "no rule gives anything to \"public\", so the clients that --anonymous lets in can only join \
    rooms with subscription tokens; name such a rule in the file of --access";

// Topics of the help.
const USERS: &str = "How users log in";
const PEERS: &str = "Trust between nodes";
const PERMISSIONS: &str = "Rights of backends and clients";
const TLS: &str = "TLS";
const PROXIES: &str = "Browsers and proxies";
const MOVES: &str = "Redirects and restarts";

/// The configuration of one node. [`Config::new`] fills in the defaults; [`Config::check`] refuses what cannot work.
///
/// The documentation of a field is also the help of its flag.
// A heading holds for all fields up to the next one. clap takes a `Vec` for a flag that may be repeated, but not if it
// is written as `std::vec::Vec`. In the same way a parser may return a `std::option::Option`.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "The node and its addresses", mut_args(settings()))]
pub struct Config {
    /// This node's name, unique in the cluster: 1 to 64 of A-Z a-z 0-9 . _ -
    ///
    /// Required. The name decides which users the node owns, so keep it over restarts.
    #[arg(value_name = "NAME", value_parser = node_id, required = false)]
    pub id: NodeId,

    /// The cluster's name, the same on every node. Default: ringpost
    ///
    /// Nodes of another cluster are refused.
    #[arg(value_name = "NAME", default_value = "ringpost")]
    pub cluster: String,

    /// Where clients connect. Port 0 takes a free one. Default: 127.0.0.1:7001
    #[arg(value_name = "IP:PORT", value_parser = socket_address, default_value = "127.0.0.1:7001")]
    pub listen: SocketAddr,

    /// Where other nodes connect (gRPC). Port 0 takes a free one. Default: 127.0.0.1:7101
    #[arg(value_name = "IP:PORT", value_parser = socket_address, default_value = "127.0.0.1:7101")]
    pub peer_listen: SocketAddr,

    /// Where operators and backends connect (HTTP, gRPC). Port 0 takes a free one. Default: 127.0.0.1:7201
    #[arg(value_name = "IP:PORT", value_parser = socket_address, default_value = "127.0.0.1:7201")]
    pub admin_listen: SocketAddr,

    /// Peer addresses of some nodes of the cluster, separated by commas. Default: none, a cluster of one
    ///
    /// Give every node the same list, its own address included. A host name may resolve to many addresses. Unreachable
    /// seeds are tried again for ever, so nodes may start in any order.
    #[arg(value_name = "HOST:PORT,...", value_parser = list::<String>, default_value = "")]
    pub seeds: std::vec::Vec<String>,

    /// How many nodes, this one included, the first bootstrap of a cluster waits for. Default: 1
    ///
    /// Set it to the node count if the seeds are a DNS name, which lists only the nodes that exist
    /// so far. It has no effect once the cluster exists.
    #[arg(value_name = "N", value_parser = number::<u16>, default_value_t = 1)]
    pub min_members: u16,

    /// The URL clients are sent to, `ws://host:port` or `wss://host`. Default: the address of `--listen`
    ///
    /// Required if `--listen` is a wildcard (`0.0.0.0` or `[::]`), if clients reach this node by another name, or if a
    /// proxy in front of it has TLS; not with `--redirect never`. Redirects append `/ws`. If it has a path, this node
    /// also answers below it.
    #[arg(value_name = "URL")]
    pub advertise_url: Option<String>,

    /// The address that other nodes connect to. Default: the address of `--peer-listen`
    ///
    /// Required if `--peer-listen` is a wildcard.
    #[arg(value_name = "HOST:PORT")]
    pub advertise_peer: Option<String>,

    /// This node's share of the users, relative to other nodes, 1 to 64. Default: 1
    #[arg(value_name = "N", value_parser = number::<u16>, default_value_t = 1)]
    pub weight: u16,

    /// The zone of this node, such as a rack or an availability zone: up to 64 of A-Z a-z 0-9 . _ -, or empty for none. Default: none
    ///
    /// The copies of a message go to different zones, so that it survives the failure of a whole zone. Give every node a
    /// zone, and every zone the same weight. Kubernetes gives an empty name for a label that a pod does not have.
    #[arg(value_name = "NAME", value_parser = zone, default_value = "")]
    pub zone: std::option::Option<ZoneName>,

    /// Threads that serve clients and the links to other nodes, 1 to 1024. Default: half of the processors
    ///
    /// More threads serve more messages a second, and each message takes more processor time. In a program with a
    /// handler, the program's own threads serve the clients.
    #[arg(value_name = "N", value_parser = number::<u16>)]
    pub threads: Option<u16>,

    /// Compress messages to clients that support it (permessage-deflate): off or auto. Default: off
    ///
    /// Messages of 1 KiB or more then take about half the bytes, and 15 to 30 µs of processor time for each KiB. A message
    /// to a room is compressed once for all its members on a node.
    #[arg(value_name = "WHEN", value_enum, default_value_t)]
    pub compression: Compression,

    /// Believe anybody who says `?user=NAME`; for development. Default: false
    ///
    /// Without it one of `--jwt-keys`, `--jwt-secret-file`, `--login-headers` and `--anonymous` is required.
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), default_value = "false", help_heading = USERS,
          action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub insecure_users: bool,

    /// How users prove who they are.
    #[command(flatten, next_help_heading = USERS)]
    pub users: UserTrust,

    /// How nodes prove that they belong to the cluster.
    #[command(flatten, next_help_heading = PEERS)]
    pub peers: PeerTrust,

    /// A file with keys for the API of backends, one in each line. Default: none
    ///
    /// A key has at least 16 characters. After a space, `read-only` or `metrics` limits its rights. A call then needs
    /// "Authorization: Bearer KEY". Required unless `--admin-listen` is a loopback address. Read again when it changes.
    #[arg(id = "api_keys_file", value_name = "FILE", help_heading = PERMISSIONS)]
    pub api_keys: Option<PathBuf>,

    /// Rules for clients.
    #[command(flatten, next_help_heading = PERMISSIONS)]
    pub access: AccessConfig,

    /// The certificate for clients (TLS), PEM. Default: none, TLS off
    ///
    /// Read again when it changes. Set `--advertise-url` to `wss://NAME:PORT` as in the certificate.
    #[arg(value_name = "FILE", help_heading = TLS)]
    pub tls_cert: Option<PathBuf>,

    /// Its private key, PEM. Default: none
    #[arg(value_name = "FILE", help_heading = TLS)]
    pub tls_key: Option<PathBuf>,

    /// The certificate for operators and backends (TLS on `--admin-listen`), PEM. Default: none, TLS off
    ///
    /// Read again when it changes. `/healthz` and `/readyz` also answer plain HTTP.
    #[arg(value_name = "FILE", help_heading = TLS)]
    pub admin_tls_cert: Option<PathBuf>,

    /// Its private key, PEM. Default: none
    #[arg(value_name = "FILE", help_heading = TLS)]
    pub admin_tls_key: Option<PathBuf>,

    /// Root certificates for the `https://` URLs that this node calls, PEM. Default: the system's
    ///
    /// Used for `--webhook-url`, `--access-url` and `--jwt-keys`. Read again when it changes.
    #[arg(value_name = "FILE", help_heading = TLS)]
    pub https_ca: Option<PathBuf>,

    /// Allow nodes and backends without authentication on any address. Default: false
    ///
    /// Anybody who reaches the peer address can then join the cluster and read messages. Use it only on a network that
    /// has nothing but the cluster on it.
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), default_value = "false",
          action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true", help_heading = PEERS)]
    pub insecure_peers: bool,

    /// Origins whose pages may connect, separated by commas. Default: the hosts of the nodes
    ///
    /// `scheme://host[:port]`, compared exactly, or `https://*.example.com` for all names below example.com. Any other
    /// Origin gets 403. Without a list, the page's host must be that of the Host header or of a node's advertised URL;
    /// the port does not matter. Programs send no Origin and are not restricted.
    #[arg(value_name = "ORIGIN,...", value_parser = list::<String>, default_value = "", help_heading = PROXIES)]
    pub allowed_origins: std::vec::Vec<String>,

    /// Networks of proxies that say who their clients are, separated by commas. Default: none
    ///
    /// The proxies use X-Forwarded-For or the PROXY protocol, versions 1 and 2. Limits, logs and handlers then see the
    /// client's address. Others are not believed. The proxies themselves have no limits for each address.
    #[arg(value_name = "NET,...", value_parser = networks, default_value = "", help_heading = PROXIES)]
    pub trusted_proxies: std::vec::Vec<IpNet>,

    /// Send clients to the node that owns their user: auto or never. Default: auto
    ///
    /// With never, this node serves every client that reaches it, as nodes behind one load balancer have to. Nodes that
    /// have the same `--advertise-url` do that with auto, too.
    #[arg(value_name = "WHEN", value_enum, default_value_t, help_heading = MOVES)]
    pub redirect: Redirect,

    /// The form of Location in a 307: scheme-relative or absolute. Default: scheme-relative
    ///
    /// `//host:port/...` works for clients that expect `ws://` and for those that expect `http://`. Some clients need
    /// an absolute URL, `ws://host:port/...`
    #[arg(value_name = "FORM", value_enum, default_value_t, help_heading = MOVES)]
    pub redirect_location: RedirectLocation,

    /// How long a node that stops may take to hand over its clients and messages. Default: 30s
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "30s", help_heading = MOVES)]
    pub drain_timeout: Duration,

    /// How many sessions a second are told to move to another node. Default: 100
    ///
    /// Sessions move because the ring has changed, because they have been connected for two seconds to a node that does
    /// not own their user, or because the node stops.
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 100, help_heading = MOVES)]
    pub rebalance_rate: u32,

    /// On how many nodes each message is stored, 1 to 5. Default: 2
    ///
    /// An accepted message survives the crash of all of them but one. Each message waits until all of them that are
    /// alive have stored it. While the settings of nodes differ, the highest one counts.
    #[arg(value_name = "N", value_parser = number::<u8>, default_value_t = 2, help_heading = "Stored messages")]
    pub replicas: u8,

    /// Refuse messages that fewer nodes than this can store: auto, or 1 to `--replicas`. Default: auto
    ///
    /// auto is 2 in a cluster that has had three or more nodes, without those that left by a drain or have been absent
    /// for `--max-absence`; else 1; never more than `--replicas`. A node that reaches too few others is not ready, and
    /// its senders get unreachable. With 1 the last node still accepts messages, and receipts say copies 1.
    #[arg(value_name = "N", value_parser = min_copies, default_value = "auto", help_heading = "Stored messages")]
    pub min_copies: MinCopies,

    /// How long a node may be absent and still count as a part of the cluster, 1s to 365d. Default: 30d
    ///
    /// Marks of removal are kept for this long, so that a node that comes back does not bring back what was removed.
    /// Time in which the whole cluster was stopped does not count. Without this setting, the partition map drops a node
    /// that has no data directory after 5m.
    #[arg(value_name = "TIME", value_parser = parse_duration, help_heading = "Stored messages")]
    pub max_absence: Option<Duration>,

    /// How long the others wait for an absent node before they copy its data. Default: 1m, or 10s if it has no data directory
    ///
    /// At most 1d. New messages get all their copies at once. Older ones have one copy fewer on live nodes for this time,
    /// so make it a little longer than a restart takes. The data of a node that is known to be gone is copied at once.
    #[arg(value_name = "TIME", value_parser = parse_duration, help_heading = "Stored messages")]
    pub repair_after: Option<Duration>,

    /// Bytes a second with which this node fetches copies, at least 65536. Default: 67108864
    #[arg(value_name = "BYTES", value_parser = number::<usize>, default_value_t = 64 * 1024 * 1024,
          help_heading = "Stored messages")]
    pub repair_rate: usize,

    /// A directory where this node also keeps its messages. Default: none, messages are in memory only
    ///
    /// Then they survive a restart of all nodes. Each node needs a directory of its own, and keeps it. A node that has
    /// just started waits for `--min-members` before it serves messages, since others may have newer ones.
    #[arg(value_name = "DIR", help_heading = "Stored messages")]
    pub data_dir: Option<PathBuf>,

    /// When messages are written to `--data-dir`: always, or within a time. Default: 100ms
    ///
    /// With always a message is accepted when it is on the disks of all nodes that its receipt counts. With a time, a
    /// power failure of all these nodes may lose what they accepted within it.
    #[arg(value_name = "WHEN", value_parser = sync, default_value = "100ms", help_heading = "Stored messages")]
    pub sync: DiskSync,

    /// Time within which removed and expired messages leave `--data-dir`. Default: 1h
    ///
    /// 10s to 30d. The node rewrites the files that have changed, which also shrinks them. A shorter time costs more
    /// writing. `POST /v1/compact` does it at once.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "1h", help_heading = "Stored messages")]
    pub compact_interval: Duration,

    /// Bounds of the messages that are stored for users.
    #[command(flatten, next_help_heading = "Stored messages")]
    pub inbox: InboxConfig,

    /// Bounds of rooms.
    #[command(flatten, next_help_heading = "Rooms")]
    pub room: RoomConfig,

    /// Allow clients to send to everyone. Backends always may. Default: false
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), default_value = "false",
          action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub clients_may_broadcast: bool,

    /// Webhooks.
    #[command(flatten, next_help_heading = "Webhooks")]
    pub webhook: WebhookConfig,

    /// The operator's database.
    #[command(flatten, next_help_heading = "PostgreSQL")]
    pub postgres: PostgresConfig,

    /// The failure detector.
    #[command(flatten, next_help_heading = "Failure detector")]
    pub gossip: GossipConfig,

    /// Bounds of everything a client or a peer can make grow.
    #[command(flatten, next_help_heading = "Limits of clients")]
    pub limits: Limits,
}

impl Config {
    /// [`Config::max_absence`] if it is not set, for a node with a data directory.
    pub const MAX_ABSENCE: Duration = Duration::from_secs(30 * 24 * 3600);
    /// Largest [`Config::weight`]: a node of this weight has 64 times the ring points of the smallest.
    pub const WEIGHT_MAX: u16 = 64;
    /// Most [`Config::replicas`]. Every accepted message waits for all of them.
    pub const REPLICAS_MAX: u8 = 5;

    /// Returns [`Config::threads`], or else half of the processors.
    pub fn network_threads(&self) -> usize {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        self.threads.map_or((processors / 2).max(1), usize::from)
    }

    /// The defaults: a cluster of one on the loopback ports 7001 (clients), 7101 (peers) and 7201 (admin).
    ///
    /// [`Config::insecure_users`] is off, so this alone does not pass [`Config::check`].
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            ..DEFAULTS.clone()
        }
    }
}

/// The declared defaults. Ignores the environment of the process.
static DEFAULTS: LazyLock<Config> = LazyLock::new(|| {
    let command = Config::augment_args(Command::new("defaults"));
    let command = command.mut_args(|arg| arg.env(None::<&str>));
    let matches = command.try_get_matches_from(["defaults", "--id=n1"]);
    let config = matches.and_then(|matches| Config::from_arg_matches(&matches));
    config.expect("each default is a value of its setting")
});

impl Default for UserTrust {
    fn default() -> Self {
        DEFAULTS.users.clone()
    }
}

impl Default for GossipConfig {
    fn default() -> Self {
        DEFAULTS.gossip
    }
}

/// Names flag and environment variable after the setting, keeps the declared order, and makes the help plain text.
fn settings() -> impl FnMut(Arg) -> Arg {
    let plain = |text: &StyledStr| text.to_string().replace('`', "");
    let mut order = 0;
    move |arg| {
        // A program may have arguments of its own before the settings.
        if arg.get_long().is_some() {
            return arg;
        }
        order += 1;
        let name = arg.get_id().to_string();
        let help = arg.get_help().map(plain).unwrap_or_default();
        let long_help = arg.get_long_help().map_or_else(|| help.clone(), plain);
        arg.long(name.replace('_', "-"))
            .env(format!("RINGPOST_{}", name.to_uppercase()))
            .help(help)
            .long_help(long_help)
            .display_order(order)
            .hide_default_value(true)
            .hide_possible_values(true)
    }
}

/// How users prove who they are: with tokens (JWT) of your own server.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct UserTrust {
    /// Public keys that verify users' tokens: files (PEM or JWKS), or URLs of key sets or `OpenID` issuers. Default: none
    ///
    /// For RS256/384/512, PS256/384/512, ES256/384/512 and `EdDSA`. A token can name a key of a JWKS by its kid. Each
    /// file is read again when it changes. A URL is `https://`, or `http://` on loopback; it is read again from time to
    /// time, and when a token names an unknown key.
    #[arg(value_name = "FILE|URL,...", value_parser = list::<PathBuf>, default_value = "")]
    pub jwt_keys: std::vec::Vec<PathBuf>,

    /// Files with one secret each that verifies users' tokens (HS256/384/512). Default: none
    ///
    /// White space at the end is ignored. Each file is read again when it changes.
    #[arg(id = "jwt_secret_file", value_name = "FILE,...", value_parser = list::<PathBuf>, default_value = "")]
    pub jwt_secrets: std::vec::Vec<PathBuf>,

    /// The audience of a token (aud) must be one of these. Default: anybody
    #[arg(id = "jwt_audience", value_name = "NAME,...", value_parser = list::<String>, default_value = "")]
    pub audiences: std::vec::Vec<String>,

    /// The issuer of a token (iss) must be one of these. Default: anybody
    #[arg(id = "jwt_issuer", value_name = "NAME,...", value_parser = list::<String>, default_value = "")]
    pub issuers: std::vec::Vec<String>,

    /// How much the issuer's clock may differ. At most 5m. Default: 10s
    #[arg(id = "jwt_leeway", value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    pub leeway: Duration,

    /// Headers by which `--access-url` logs in clients without a token, such as cookie. Default: none
    ///
    /// The backend gets these headers and no others, and answers with the claims of the user. Set `--allowed-origins`, too.
    #[arg(value_name = "NAME,...", value_parser = list::<String>, default_value = "")]
    pub login_headers: std::vec::Vec<String>,

    /// Like `--login-headers`, but a client may also give these in its `connect` command. Default: none
    ///
    /// For the option `headers` of Centrifugo's libraries. No proxy can remove them there, so name only headers with a
    /// secret that the backend checks. A header of the request wins.
    #[arg(value_name = "NAME,...", value_parser = list::<String>, default_value = "")]
    pub login_client_headers: std::vec::Vec<String>,

    /// Let clients without credentials connect. Default: false
    ///
    /// Each gets a random user id, has no inbox, and may do only what a rule of `--access` gives to "public".
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), default_value = "false",
          action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub anonymous: bool,

    /// How long before its token expires a client is warned. Default: 1m
    #[arg(id = "token_warning", value_name = "TIME", value_parser = parse_duration, default_value = "1m")]
    pub expiry_warning: Duration,
}

/// How nodes prove that they belong to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct PeerTrust {
    /// CA certificates that sign those of the nodes, PEM. Default: none
    ///
    /// Nodes without a certificate of this CA are refused. The file may have several while you change the CA. It is
    /// read again when it changes.
    #[arg(id = "peer_ca", value_name = "FILE")]
    pub ca: Option<PathBuf>,

    /// The certificate that this node shows to other nodes, PEM. Default: none
    ///
    /// The node's id must be its common name, a DNS name of it, or the first label of one. Read again when it changes.
    #[arg(id = "peer_cert", value_name = "FILE")]
    pub cert: Option<PathBuf>,

    /// Its private key, PEM. Default: none
    #[arg(id = "peer_key", value_name = "FILE")]
    pub key: Option<PathBuf>,

    /// A file with the secret that all nodes of the cluster share. Default: none
    ///
    /// At least 32 characters in each line. The node uses the first line itself, and accepts all lines from others, so
    /// that you can change the secret. Read again when it changes.
    #[arg(id = "cluster_secret_file", value_name = "FILE")]
    pub secret: Option<PathBuf>,

    /// Networks that nodes may be in, such as 10.0.0.0/8. Default: all
    #[arg(id = "peer_networks", value_name = "NET,...", value_parser = networks, default_value = "")]
    pub networks: std::vec::Vec<IpNet>,
}

/// Access control. The rules themselves are in a file, which docs/reference/configuration.md describes.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct AccessConfig {
    /// A file with rules for what clients may do, TOML. Default: none, users' tokens decide
    ///
    /// The file also has options of single rooms. Without a rule, the claims rooms and users of a token say what its
    /// user may join, read and send to. Read again when it changes. The same on every node.
    #[arg(id = "access", value_name = "FILE")]
    pub rules: Option<PathBuf>,

    /// The backend that decides where a rule says "backend", `https://host/path` or `http://host:port/path`. Default:
    /// none
    ///
    /// Requests are signed with the secret of `--webhook-secret-file`.
    #[arg(id = "access_url", value_name = "URL")]
    pub url: Option<String>,

    /// How long this backend may take to answer; then the client gets unreachable. Default: 2s
    #[arg(id = "access_timeout", value_name = "TIME", value_parser = parse_duration, default_value = "2s")]
    pub timeout: Duration,
}

/// Bounds of the messages that are stored for users (qos 1). A full inbox refuses new messages; accepted messages are
/// dropped only by age. The same on every node, since any node may come to own a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub struct InboxConfig {
    /// Unacknowledged messages of one user; then senders get `inbox_full`. Default: 1000
    ///
    /// In addition, the same number of acknowledged messages can be stored, for clients that resume.
    #[arg(id = "max_inbox_messages", value_name = "N", value_parser = number::<usize>, default_value_t = 1000)]
    pub messages_max: usize,

    /// Bytes of unacknowledged messages of one user; then `inbox_full`. Default: 1048576
    ///
    /// At least `--max-message-bytes`.
    #[arg(id = "max_inbox_bytes", value_name = "BYTES", value_parser = number::<usize>, default_value_t = 1024 * 1024)]
    pub bytes_max: usize,

    /// How long a message is stored. At most 30d. Default: 24h
    #[arg(id = "inbox_age", value_name = "TIME", value_parser = parse_duration, default_value = "24h")]
    pub age_max: Duration,

    /// How long a repeat of a message or a change is recognised by its id. At most 30d. Default: 10m
    ///
    /// A message is also recognised for as long as it is in memory. At least twice `--request-timeout`, so that it is longer than clients repeat a message.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "10m")]
    pub dedupe_window: Duration,

    /// Messages to one user within `--dedupe-window`; then `inbox_full`. Default: 65536
    ///
    /// The node remembers their ids for that time, even if a message is dropped before. At most 1000000.
    #[arg(id = "max_dedupe_ids", value_name = "N", value_parser = number::<usize>, default_value_t = 64 * 1024)]
    pub dedupe_ids_max: usize,

    /// Memory for everything that this node stores, copies included. Default: 1073741824
    ///
    /// Half of what the node may use: under a memory limit, as in a container, `ringpost serve` takes that instead. At least `--max-inbox-bytes`. When it runs short, the oldest acknowledged messages
    /// and messages of rooms are dropped. When unread messages fill it, senders get `inbox_full`.
    #[arg(id = "max_node_inbox_bytes", value_name = "BYTES", value_parser = number::<usize>,
          default_value_t = 1024 * 1024 * 1024)]
    pub node_bytes_max: usize,

    /// The parts of these bounds that one user may fill.
    #[command(flatten)]
    pub shares: Shares,
}

impl InboxConfig {
    /// Largest [`Self::bytes_max`].
    pub const BYTES_MAX: usize = 16 * 1024 * 1024;
    /// Largest [`Self::dedupe_ids_max`]: a full transfer of a copy has to carry them all, with 16 bytes each.
    pub const DEDUPE_IDS_MAX: usize = 1_000_000;
}

/// Parts of the bounds of [`InboxConfig`] that messages of one user may fill, in percent, 1 to 100.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub struct Shares {
    /// Percent of `--max-node-inbox-bytes` that one user's messages may fill. Default: 10
    ///
    /// When it runs short, the user's oldest messages that were read are dropped. When unread ones and the last ones of
    /// conversations fill it, the user gets `inbox_full`. Backends have no such bound.
    #[arg(id = "max_user_node_share", value_name = "PERCENT", value_parser = number::<u8>, default_value_t = 10)]
    pub user_of_node: u8,

    /// Percent of one inbox or room that one user's messages may fill. Default: 50
    ///
    /// Applies to `--max-inbox-messages`, `--max-inbox-bytes`, `--max-dedupe-ids` and `--max-room-dedupe-ids`. When the
    /// history of a room or inbox is full, the messages of a user who has more of it go first. 20 messages and 64 KiB are
    /// always allowed.
    #[arg(id = "max_user_inbox_share", value_name = "PERCENT", value_parser = number::<u8>, default_value_t = 50)]
    pub user_of_inbox: u8,
}

/// Bounds of rooms. The same on every node, since any node may come to own a room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub struct RoomConfig {
    /// Messages of one room that are stored; then the oldest are dropped. Default: 1000
    ///
    /// Up to 1/64 more stay until they are dropped together.
    #[arg(id = "max_room_messages", value_name = "N", value_parser = number::<usize>, default_value_t = 1000)]
    pub messages_max: usize,

    /// Bytes of one room that are stored. Default: 1048576
    #[arg(id = "max_room_bytes", value_name = "BYTES", value_parser = number::<usize>, default_value_t = 1024 * 1024)]
    pub bytes_max: usize,

    /// How long messages of rooms are stored. At most 30d. Default: 1h
    #[arg(id = "room_age", value_name = "TIME", value_parser = parse_duration, default_value = "1h")]
    pub age_max: Duration,

    /// Messages to one room within `--dedupe-window`; then `rate_limited`. Default: 900000
    ///
    /// The node remembers their ids for that time, even if a message is dropped before. At most 1000000.
    #[arg(id = "max_room_dedupe_ids", value_name = "N", value_parser = number::<usize>, default_value_t = 900_000)]
    pub dedupe_ids_max: usize,

    /// Rooms that one session may be in. Default: 1000
    #[arg(id = "max_rooms_per_session", value_name = "N", value_parser = number::<usize>, default_value_t = 1000)]
    pub per_session_max: usize,

    /// Members that one room may have. Default: 100000
    #[arg(id = "max_room_members", value_name = "N", value_parser = number::<usize>, default_value_t = 100_000)]
    pub members_max: usize,

    /// Rooms that one user may be a member of. Default: 2000
    #[arg(id = "max_rooms_per_user", value_name = "N", value_parser = number::<usize>, default_value_t = 2000)]
    pub per_user_max: usize,

    /// Rooms of members that the sessions of this node may be in, counted once for each session. Default: 4000000
    ///
    /// Then a session of a member is refused with 1013. Open sessions may get an eighth more. The sessions of one user may have
    /// `--max-user-node-share` of it.
    #[arg(id = "max_member_listeners", value_name = "N", value_parser = number::<usize>, default_value_t = 4_000_000)]
    pub member_listeners_max: usize,

    /// Messages of one room with members that are stored; then the oldest are dropped. Default: 10000
    ///
    /// Up to 1/64 more stay until they are dropped together. The last message always stays.
    #[arg(id = "max_conversation_messages", value_name = "N", value_parser = number::<usize>, default_value_t = 10_000)]
    pub conversation_messages_max: usize,

    /// Bytes of one room with members that are stored. Default: 8388608
    #[arg(id = "max_conversation_bytes", value_name = "BYTES", value_parser = number::<usize>, default_value_t = 8 * 1024 * 1024)]
    pub conversation_bytes_max: usize,

    /// How long messages of rooms with members are stored. At most 30d. Default: 30d
    #[arg(id = "conversation_age", value_name = "TIME", value_parser = parse_duration, default_value = "30d")]
    pub conversation_age: Duration,
}

impl RoomConfig {
    /// In a room of more users, joins and leaves are not announced, because each would go to all of them. A guess.
    pub const ANNOUNCED_USERS_MAX: u64 = 1000;
}

/// Webhooks, and the secret that signs requests to backends.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct WebhookConfig {
    /// The receiver of webhooks, `https://host/path` or `http://host:port/path`. Default: none, no webhooks
    ///
    /// Give it to every node. Requests are signed, and sent again until the receiver accepts them. Messages do not wait
    /// for them.
    #[arg(id = "webhook_url", value_name = "URL")]
    pub url: Option<String>,

    /// A file with the secret that signs the requests. Default: none
    ///
    /// Needed with `--webhook-url` and `--access-url`. It holds base64, with or without `whsec_` before it, as Standard
    /// Webhooks says. Make one with `openssl rand -base64 32`.
    #[arg(id = "webhook_secret_file", value_name = "FILE")]
    pub secret_file: Option<PathBuf>,

    /// Events to send. Default: `connected,disconnected,inbox_full,node_down,unread`
    ///
    /// There are also message, changed, reacted, member, read and removed. These and unread come from the feed, and survive
    /// crashes.
    #[arg(id = "webhook_events", value_name = "EVENT,...", value_parser = list::<WebhookEvent>,
          default_value = "connected,disconnected,inbox_full,node_down,unread")]
    pub events: std::vec::Vec<WebhookEvent>,

    /// Send the event unread if a message is not acknowledged or read for this long. Default: 10s
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    pub unread_after: Duration,

    /// Percent of `--max-node-inbox-bytes` for events that wait for the webhook or the archive. Default: 25
    ///
    /// Beyond it the oldest of the sender who has most are given up, except removals, and a gap is reported.
    #[arg(id = "max_feed_share", value_name = "PERCENT", value_parser = number::<u8>, default_value_t = 25)]
    pub feed_share: u8,

    /// Bytes of events outside the feed that may wait; then the newest of the busiest sender are dropped. Default: 67108864
    ///
    /// At least `--max-message-bytes`. The queue has 16 equal parts, each for a sixteenth of the users.
    #[arg(id = "webhook_queue_bytes", value_name = "BYTES", value_parser = number::<usize>,
          default_value_t = 64 * 1024 * 1024)]
    pub queue_bytes_max: usize,

    /// How long the receiver may take for one request. Default: 5s
    #[arg(id = "webhook_timeout", value_name = "TIME", value_parser = parse_duration, default_value = "5s")]
    pub timeout: Duration,

    /// Drop an event outside the feed that could not be delivered for this long. Default: 10m
    #[arg(id = "webhook_retry_for", value_name = "TIME", value_parser = parse_duration, default_value = "10m")]
    pub retry_for: Duration,
}

/// The operator's PostgreSQL database, and what the node uses it for. It needs the Cargo feature `postgres`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct PostgresConfig {
    /// A file with the URL of a database, `postgres://user:password@host/name?sslmode=require`. Default: none
    ///
    /// PostgreSQL 14 or later. Nodes create their tables. A changed file counts for the next connection.
    #[arg(id = "postgres_url_file", value_name = "FILE")]
    pub url_file: Option<PathBuf>,

    /// Root certificates for TLS to the database, PEM. Default: the system's
    #[arg(id = "postgres_ca", value_name = "FILE")]
    pub ca: Option<PathBuf>,

    /// Keep all messages in the table `ringpost_messages`, where history goes on. Default: false
    ///
    /// Give it to every node. Messages do not wait for the database.
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), default_value = "false",
          action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub archive: bool,

    /// Send the messages that backends insert into the table `ringpost_outbox`. Default: false
    ///
    /// Give it to every node. One of them sends at a time.
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), default_value = "false",
          action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub outbox: bool,
}

/// Settings of the failure detector. With the defaults a killed node is down everywhere after 2.0 s (the median of 330
/// simulated crashes; the longest took 2.8 s), and a pause of one second changes nothing.
///
/// The probe period decides how long a death can go unnoticed: with 500 ms one in 330 took over 5 s to be known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub struct GossipConfig {
    /// How often a node checks another node, chosen at random. Default: 250ms
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "250ms")]
    pub probe_period: Duration,

    /// Without an answer for this long, other nodes check it, too. Default: 150ms
    ///
    /// Shorter than `--probe-period`, and longer than the slowest round trip between nodes.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "150ms")]
    pub probe_timeout: Duration,

    /// How long a suspect node may stay silent before it is down. Default: 1.5s
    ///
    /// At least twice `--probe-period`. A shorter pause of a node changes nothing. All nodes know that one is dead
    /// about two probe periods after this time.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "1.5s")]
    pub suspicion_timeout: Duration,
}

/// Bounds of everything a client or a peer can make grow.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct Limits {
    /// Bytes of one message, with all its fragments. Default: 65536
    ///
    /// A larger message closes the connection with 1009.
    #[arg(id = "max_message_bytes", value_name = "BYTES", value_parser = number::<usize>, default_value_t = 64 * 1024)]
    pub message_bytes_max: usize,

    /// Bytes to which appends may make a message grow, at most 4194304. Default: 524288
    ///
    /// Text counts as UTF-8, however it was escaped. Clients must accept frames of this size, and more for the escapes that JSON requires.
    #[arg(id = "max_open_message_bytes", value_name = "BYTES", value_parser = number::<usize>, default_value_t = 512 * 1024)]
    pub open_bytes_max: usize,

    /// Bytes queued for a client that does not read; then it is closed with 4413. Default: 1048576
    #[arg(id = "max_outbound_bytes", value_name = "BYTES", value_parser = number::<usize>,
          default_value_t = 1024 * 1024)]
    pub outbound_bytes_max: usize,

    /// How long a handshake may take. Default: 10s
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    pub handshake_timeout: Duration,

    /// Bytes of a request's head, 8192 or more; a longer one gets 431. Default: 16384
    #[arg(id = "max_header_bytes", value_name = "BYTES", value_parser = number::<usize>, default_value_t = 16 * 1024)]
    pub header_bytes_max: usize,

    /// How often each client gets a ping, ± 10 %. Default: 25s
    ///
    /// Shorter than the idle time-out of every proxy on the way.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "25s")]
    pub heartbeat_interval: Duration,

    /// How long a client may take to answer a ping; then it is closed with 4408. Default: 10s
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    pub heartbeat_timeout: Duration,

    /// Then a request without a result fails with unknown or unreachable. Default: 15s
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "15s")]
    pub request_timeout: Duration,

    /// Sessions of one user in the whole cluster. Default: 100
    #[arg(id = "max_sessions_per_user", value_name = "N", value_parser = number::<usize>, default_value_t = 100)]
    pub sessions_per_user_max: usize,

    /// The reaction to one session more: refuse-newest (4509) or replace-oldest (4511). Default: refuse-newest
    #[arg(value_name = "WHAT", value_enum, default_value_t)]
    pub at_session_limit: AtSessionLimit,

    /// Users in one presence request. Default: 256
    #[arg(id = "max_presence_users", value_name = "N", value_parser = number::<usize>, default_value_t = 256)]
    pub presence_users_max: usize,

    /// Stored sends of one client without a receipt; then it has to wait. Default: 1024
    #[arg(id = "max_pending_sends", value_name = "N", value_parser = number::<usize>, default_value_t = 1024)]
    pub pending_sends_max: usize,

    /// While all messages wait for longer than this, those of the busiest senders are refused; 0s refuses nothing. Default: 400ms
    ///
    /// It should be several times the usual time to a receipt. Raise it if the nodes are far apart, or their disks are slow.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "400ms")]
    pub overload_delay: Duration,

    /// Requests to `/locate` a second, and in one burst; more get 429. Default: 10000
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 10_000)]
    pub locate_rate: u32,

    /// Messages a second of one client; more are refused with `rate_limited`. Default: 200
    ///
    /// Acks and pings do not count. A client that sends more than twice the rate is closed with 4429.
    /// A higher rate also raises each user's CPU budget, which is 10 % of a core by default.
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 200)]
    pub message_rate: u32,

    /// Messages that one client may send at once, after a pause. Default: 1000
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 1000)]
    pub message_burst: u32,

    /// Client connections of this node; more get 503. Default: 200000
    ///
    /// Under a memory limit, as in a container, `ringpost serve` allows 16384 for each GiB of it instead.
    #[arg(id = "max_connections", value_name = "N", value_parser = number::<usize>, default_value_t = 200_000)]
    pub connections_max: usize,

    /// Connections of one address; more get 429. Default: 5000
    ///
    /// An IPv6 /64 counts as one address. See `--exempt-networks`.
    #[arg(id = "max_connections_per_address", value_name = "N", value_parser = number::<usize>, default_value_t = 5000)]
    pub connections_per_address_max: usize,

    /// Handshakes and lookups a second of one address; more get 429. Default: 200
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 200)]
    pub handshake_rate: u32,

    /// Handshakes that one address may make at once, after a pause. Default: 2000
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 2000)]
    pub handshake_burst: u32,

    /// Networks without limits for each address. Default: `127.0.0.0/8,::1/128`
    ///
    /// For proxies see `--trusted-proxies`.
    #[arg(value_name = "NET,...", value_parser = networks, default_value = "127.0.0.0/8,::1/128")]
    pub exempt_networks: std::vec::Vec<IpNet>,

    /// Requests with messages that another node has not answered yet; the next ones wait. No setting: only tests change it.
    #[doc(hidden)]
    #[arg(skip = PEER_WINDOW)]
    pub peer_window: usize,

    /// Bytes that wait for another node; then senders get `unreachable`. No setting: only tests change it.
    #[doc(hidden)]
    #[arg(skip = PEER_QUEUE_BYTES_MAX)]
    pub peer_queue_bytes_max: usize,
}

/// At a round trip of 10 ms, this lets 800,000 requests a second through one link.
const PEER_WINDOW: usize = 8192;
/// 16 MiB. The largest message that can be configured must fit, and that is the one which fills an inbox.
const PEER_QUEUE_BYTES_MAX: usize = InboxConfig::BYTES_MAX;

/// When to compress messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Compression {
    /// Never.
    #[default]
    Off,
    /// For clients that offer it.
    Auto,
}

/// When a node sends clients to the owner of their user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Redirect {
    /// Always, unless several nodes advertise the owner's URL.
    #[default]
    Auto,
    /// Never: the node serves every client that reaches it, as nodes behind one load balancer have to.
    Never,
}

/// The form of `Location` in a 307.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum RedirectLocation {
    /// //host:port/..., for clients that expect ws:// and for those that expect http://
    #[default]
    SchemeRelative,
    /// ws://host:port/...
    Absolute,
}

/// The reaction to one session more than [`Limits::sessions_per_user_max`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum AtSessionLimit {
    /// Close the new session, with 4509.
    #[default]
    RefuseNewest,
    /// Close the oldest session, with 4511.
    ReplaceOldest,
}

/// Why a configuration cannot work.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key} = {value}: {reason}")]
pub struct ConfigError {
    /// The setting, by the name of its flag, without dashes in front.
    pub key: &'static str,

    /// The refused value.
    pub value: String,

    /// The problem, and a value that would do.
    pub reason: String,
}

impl ConfigError {
    /// Creates the error for a setting, with the refused value.
    pub fn new(key: &'static str, value: impl Display, reason: impl Into<String>) -> Self {
        let (value, reason) = (value.to_string(), reason.into());
        Self { key, value, reason }
    }
}
