//! The configuration of `ringpost serve`.
//!
//! Every setting is declared once, as a field of [`Config`] or of a struct nested in it. clap
//! derives a flag and an environment variable from each field, and the field's doc comment becomes
//! both its `--help` text and its entry in the configuration reference.
//!
//! An application that embeds a node can either start from [`Config::new`], or flatten `Config`
//! into its own clap parser, ahead of any positional arguments, to accept the same flags as
//! `ringpost serve`.

#![expect(clippy::doc_markdown, reason = "the doc comments are also help text")]

use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args, ValueEnum};
use ringpost_base::config::values::{list, node_id, number, zone};
use ringpost_base::config::{configure_flags, defaults, memory, parse_duration};
use ringpost_base::id::{NodeId, ZoneName};
use ringpost_cluster::ring::Partitions;

use self::values::{data_dir, min_replicas, sync};

mod check;
mod help;
mod key_urls;
mod secret;
mod values;
mod warnings;

pub use ringpost_base::config::{
    ConfigError, ConnectionLimits, GossipConfig, NodeConfig, PeerAuthConfig,
};

pub use self::values::{DiskSync, MinReplicas, WebhookEvent};

/// The default of `--max-message-bytes`.
pub const DEFAULT_MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// The warning to log if `--anonymous` is set but no access rule grants anything to `public`.
#[doc(hidden)]
pub const NOTHING_PUBLIC: &str = "no rule grants anything to \"public\", so --anonymous clients \
    can only join rooms with subscription tokens; add such a rule to the --access file";

// Help headings that are shared by several fields.
const NODE: &str = "Node";
const USERS: &str = "Client authentication";
const ACCESS: &str = "Access control";
const TLS: &str = "TLS";
const PROXIES: &str = "Browsers and proxies";
const REDIRECTS: &str = "Redirects and draining";
const STORAGE: &str = "Replication and storage";

/// The configuration of a node.
///
/// Create one with [`Config::new`], which fills in the defaults, and validate it with
/// [`Config::check`]. Each field corresponds to a flag of `ringpost serve`.
// The first paragraph of a field's doc comment must end with "Default: VALUE". After changing one,
// run `just generate` to update the configuration reference.
//
// A `next_help_heading` applies to all fields up to the next one. `std::vec::Vec` and
// `std::option::Option` are spelled out where the value parser returns the whole collection or
// option, because clap gives the short names a special meaning.
#[derive(Debug, Clone, Args)]
#[command(
    next_help_heading = NODE,
    mut_args(configure_flags()),
    mut_args(help::extend)
)]
pub struct Config {
    /// Unique name of this node in the cluster: 1-64 characters from `A-Z a-z 0-9 . _ -`
    ///
    /// Required. The ID determines which users the node owns, so keep it stable across restarts.
    #[arg(value_name = "NAME", value_parser = node_id, required = false)]
    pub id: NodeId,

    /// The settings that every kind of node has. `Config` dereferences to them.
    #[command(flatten)]
    pub shared: NodeConfig,

    /// Number of nodes, including this one, that the first bootstrap waits for (1-1024). Default: 1
    ///
    /// Set this to the node count if `--seeds` is a DNS name that only resolves to the nodes
    /// started so far. It has no effect once the cluster exists.
    #[arg(value_name = "N", value_parser = number::<u16>, default_value_t = 1,
          help_heading = NODE)]
    pub min_members: u16,

    /// Number of partitions in the cluster: a power of two from 256 to 16384. Default: 1024
    ///
    /// Must be the same on every node. More partitions spread the load more evenly, but make
    /// restarts slower. Allow at least 20 per node for the size that the cluster will grow to.
    ///
    /// The data directory and the archive store the count, and reject a node with another value. To
    /// change it, restore a backup into a new cluster.
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 1024,
          help_heading = NODE)]
    pub partitions: u32,

    /// Failure domain of this node, such as a rack or an availability zone. Default: none
    ///
    /// Replicas are placed in different zones, so that messages survive the loss of an entire zone.
    /// Assign a zone to every node, and give every zone the same total weight.
    ///
    /// A name has up to 64 characters from `A-Z a-z 0-9 . _ -`. An empty name, which Kubernetes
    /// passes for a missing pod label, means no zone.
    #[arg(value_name = "NAME", value_parser = zone, default_value = "",
          help_heading = NODE)]
    pub zone: std::option::Option<ZoneName>,

    /// Whether to compress messages to clients (permessage-deflate): `off` or `auto`. Default: off
    ///
    /// `auto` compresses for clients that support it, which includes browsers. This saves bandwidth
    /// on larger messages at the cost of CPU time. A room message is compressed once for all of its
    /// recipients on a node.
    #[arg(value_name = "WHEN", value_enum, default_value_t,
          help_heading = NODE)]
    pub compression: Compression,

    /// Trust the `?user=NAME` query parameter without authentication. For development only.
    /// Default: false
    ///
    /// Cannot be combined with token keys or `--login-headers`. Without this flag, you must set at
    /// least one of `--jwt-keys`, `--jwt-secret-file`, `--login-headers` or `--anonymous`.
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), default_value = "false",
          help_heading = USERS, action = ArgAction::Set, num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    pub insecure_users: bool,

    /// Like `--insecure-users`, but also accept tokens. For development only. Default: false
    ///
    /// A client that has a token must have a valid one, and any other client can name its user with
    /// `?user=NAME`. All users have full permissions. `--listen` must be a loopback address.
    /// `ringpost dev` sets this flag.
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), default_value = "false",
          help_heading = USERS, action = ArgAction::Set, num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    pub insecure_optional_tokens: bool,

    /// Client authentication.
    #[command(flatten, next_help_heading = USERS)]
    pub users: UserAuthConfig,

    /// Access control for clients.
    #[command(flatten, next_help_heading = ACCESS)]
    pub access: AccessConfig,

    /// Path to the root certificates for outgoing HTTPS requests (PEM).
    /// Default: the system's root certificates
    ///
    /// Applies to `--webhook-url`, `--access-url` and `--jwt-keys`. The file is reloaded when it
    /// changes.
    #[arg(value_name = "FILE", help_heading = TLS)]
    pub https_ca: Option<PathBuf>,

    /// Comma-separated origins that browsers may connect from. Default: the nodes' own hosts
    ///
    /// Each entry is either an exact `scheme://host[:port]`, or a wildcard such as
    /// `https://*.example.com`, which matches all subdomains. The port `*` matches any port, as in
    /// `http://localhost:*`. Other origins are rejected with 403.
    ///
    /// If the list is empty, the origin's host must match the `Host` header or a node's advertised
    /// URL, on any port. Clients other than browsers send no `Origin` header and are not
    /// restricted.
    #[arg(value_name = "ORIGIN,...", value_parser = list::<String>, default_value = "",
          help_heading = PROXIES)]
    pub allowed_origins: std::vec::Vec<String>,

    /// Whether to redirect clients to the node that owns their user: `auto` or `never`.
    /// Default: auto
    ///
    /// With `never`, the node serves every client that reaches it, which is what nodes behind a
    /// single load balancer need. Nodes that share an `--advertise-url` behave the same way with
    /// `auto`.
    #[arg(value_name = "WHEN", value_enum, default_value_t, help_heading = REDIRECTS)]
    pub redirect: Redirect,

    /// Maximum time to hand off clients and partitions during a graceful shutdown. Default: 30s
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "30s",
          help_heading = REDIRECTS)]
    pub drain_timeout: Duration,

    /// Maximum number of sessions per second to redirect to other nodes. Default: 100
    ///
    /// A session is redirected when the ring changes, when it has been connected for two seconds to
    /// a node that does not own its user, or when the node drains. Behind a single URL, it is asked
    /// to reconnect instead. A drain exceeds this rate if necessary to finish within
    /// `--drain-timeout`.
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 100,
          help_heading = REDIRECTS)]
    pub rebalance_rate: u32,

    /// Number of nodes that store each message (1-5). Default: 2
    ///
    /// A message is accepted once all of its live replicas have stored it, and survives the crash
    /// of all but one of them. While nodes are configured with different values, the highest one
    /// applies.
    #[arg(value_name = "N", value_parser = number::<u8>, default_value_t = 2,
          help_heading = STORAGE)]
    pub replicas: u8,

    /// Minimum number of replicas required to accept a message: `auto`, or 1 to `--replicas`.
    /// Default: auto
    ///
    /// `auto` means 2 in a cluster of three or more nodes and 1 otherwise, but never more than
    /// `--replicas`. A node that is down counts toward the cluster size until it is removed. Use
    /// the same value on every node.
    ///
    /// A node that cannot reach enough peers is not ready, and sends through it fail with
    /// `unreachable`. With a value of 1, an owner accepts messages even if no follower is
    /// available, and receipts report `"replicas":1`.
    #[arg(value_name = "N", value_parser = min_replicas, default_value = "auto",
          help_heading = STORAGE)]
    pub min_replicas: MinReplicas,

    /// How long a node can be down before it is removed from the cluster (1s-365d).
    /// Default: 30d, or 5m for a node without a data directory
    ///
    /// Time during which the cluster has no quorum does not count. Automatic removal never discards
    /// a partition's last replica on disk.
    ///
    /// Tombstones are kept for the same period, so that a returning node cannot resurrect removed
    /// data.
    #[arg(value_name = "TIME", value_parser = parse_duration, help_heading = STORAGE)]
    pub max_absence: Option<Duration>,

    /// How long to wait for an absent node before re-replicating its data (at most 1d).
    /// Default: 1m, or 10s for a node without a data directory
    ///
    /// New messages are fully replicated right away, but older ones are one live replica short
    /// during this time, so set it slightly longer than a restart takes. There is no delay if the
    /// node is known to be gone. Use the same value on every node.
    #[arg(value_name = "TIME", value_parser = parse_duration, help_heading = STORAGE)]
    pub repair_after: Option<Duration>,

    /// Directory in which to store data, or `none` to keep it only in memory
    ///
    /// Required. Each node needs its own directory, on a volume that outlives the process and its
    /// container. With `none`, everything is lost when all replicas stop, even in a planned
    /// restart.
    ///
    /// An application that embeds a node has no directory unless it sets one.
    #[arg(value_name = "DIR", value_parser = data_dir(), default_value = "none",
          help_heading = STORAGE)]
    pub data_dir: std::option::Option<PathBuf>,

    /// When to sync writes to `--data-dir`: `auto`, `always`, or within an interval of 10ms-60s.
    /// Default: auto
    ///
    /// Every replica hands a write to the kernel before it is accepted, so killed processes lose
    /// nothing. This setting determines what a power failure can lose.
    ///
    /// With `auto`, a write that has only one replica is synced before it is accepted, and any
    /// other within 100 ms, so a write is lost only if all of its replicas lose power at once. With
    /// `always`, every replica syncs it first. With an interval, none does, not even the only one.
    #[arg(value_name = "WHEN", value_parser = sync, default_value = "auto",
          help_heading = STORAGE)]
    pub sync: DiskSync,

    /// Inbox and memory limits.
    #[command(flatten, next_help_heading = "Inboxes and memory")]
    pub inbox: InboxConfig,

    /// Room limits.
    #[command(flatten, next_help_heading = "Rooms")]
    pub room: RoomConfig,

    /// Allow clients to broadcast to all users. Default: false
    ///
    /// Backends can always broadcast.
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), default_value = "false",
          action = ArgAction::Set, num_args = 0..=1, require_equals = true,
          default_missing_value = "true", help_heading = ACCESS)]
    pub clients_may_broadcast: bool,

    /// Webhook delivery.
    #[command(flatten, next_help_heading = "Webhooks")]
    pub webhook: WebhookConfig,

    /// The archive.
    #[command(flatten, next_help_heading = "Archive")]
    pub archive: ArchiveConfig,

    /// The PostgreSQL connection, and the outbox.
    #[command(flatten, next_help_heading = "PostgreSQL")]
    pub postgres: PostgresConfig,

    /// Limits on sessions and requests.
    #[command(flatten, next_help_heading = "Client limits")]
    pub limits: Limits,
}

impl Config {
    /// The default for [`Config::max_absence`], for a node with a data directory.
    pub const MAX_ABSENCE: Duration = Duration::from_hours(30 * 24);
    /// The maximum for [`Config::replicas`]. Every write waits for all replicas.
    pub const REPLICAS_MAX: u8 = 5;

    /// Returns the ring's partitions. The settings must have passed [`Config::check`].
    #[doc(hidden)]
    #[expect(clippy::cast_possible_truncation, reason = "the logarithm is below 32")]
    pub fn ring_partitions(&self) -> Partitions {
        Partitions(self.partitions.ilog2() as u8)
    }

    /// Returns the defaults for a memory limit of `limit` bytes, as pairs of TOML key and value.
    ///
    /// Stored data is allotted half of the limit, and connections a quarter. The rest is headroom
    /// for in-flight messages and for replicas that the node takes over.
    #[doc(hidden)]
    pub fn defaults_within(limit: u64) -> Vec<(&'static str, u64)> {
        vec![
            ("max_node_inbox_bytes", limit / 2),
            ("max_connections", memory::connections_within(limit)),
        ]
    }

    /// Returns the path of the archive's SQLite database, or `None` if the node does not use one.
    pub fn sqlite_file(&self) -> Option<PathBuf> {
        if !self.archive.enabled || self.postgres.url_file.is_some() {
            return None;
        }
        let in_data_dir = || Some(self.data_dir.as_ref()?.join("archive.sqlite"));
        self.archive.sqlite_file.clone().or_else(in_data_dir)
    }

    /// Creates the default configuration: a single-node cluster that listens on the loopback ports
    /// 7001 (client), 7101 (peer) and 7201 (admin). Set [`Config::data_dir`] to keep its data
    /// across restarts.
    ///
    /// The result does not pass [`Config::check`] until you configure client authentication or
    /// enable [`Config::insecure_users`].
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            ..DEFAULTS.clone()
        }
    }
}

impl Deref for Config {
    type Target = NodeConfig;

    fn deref(&self) -> &NodeConfig {
        &self.shared
    }
}

impl DerefMut for Config {
    fn deref_mut(&mut self) -> &mut NodeConfig {
        &mut self.shared
    }
}

static DEFAULTS: LazyLock<Config> = LazyLock::new(|| defaults(&["--id=n1"]));

impl Default for UserAuthConfig {
    fn default() -> Self {
        DEFAULTS.users.clone()
    }
}

/// Client authentication: tokens (JWT), login callbacks and anonymous access.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct UserAuthConfig {
    /// Comma-separated public keys that verify tokens: PEM or JWKS files, or URLs of key sets or
    /// OpenID issuers.
    /// Default: none
    ///
    /// Supports RS256/384/512, PS256/384/512, ES256/384/512 and EdDSA. A token can select a key
    /// from a JWKS by `kid`.
    ///
    /// Files are reloaded when they change. URLs must use `https://` (or `http://` on loopback),
    /// and are fetched periodically and whenever a token refers to an unknown key.
    #[arg(value_name = "FILE|URL,...", value_parser = list::<PathBuf>, default_value = "")]
    pub jwt_keys: std::vec::Vec<PathBuf>,

    /// Comma-separated paths to HMAC secrets that verify tokens (HS256/384/512). Default: none
    ///
    /// Each file contains one secret of at least 32 bytes, on a single line. Files are reloaded
    /// when they change.
    #[arg(id = "jwt_secret_file", value_name = "FILE,...", value_parser = list::<PathBuf>,
          default_value = "")]
    pub jwt_secrets: std::vec::Vec<PathBuf>,

    /// Comma-separated values to accept in a token's `aud` claim. Default: none
    ///
    /// If this is set, every token must have one of these audiences. Otherwise, a token that has an
    /// audience is rejected, because it is meant for another application.
    #[arg(id = "jwt_audience", value_name = "NAME,...", value_parser = list::<String>,
          default_value = "")]
    pub audiences: std::vec::Vec<String>,

    /// Comma-separated values to accept in a token's `iss` claim. Default: any issuer
    #[arg(id = "jwt_issuer", value_name = "NAME,...", value_parser = list::<String>,
          default_value = "")]
    pub issuers: std::vec::Vec<String>,

    /// Allowed clock skew between the token issuer and this node (at most 5m). Default: 10s
    ///
    /// A session ends at its token's `exp`. If it started after that time, it ends when the leeway
    /// runs out.
    #[arg(id = "jwt_leeway", value_name = "TIME", value_parser = parse_duration,
          default_value = "10s")]
    pub leeway: Duration,

    /// Comma-separated headers, such as `cookie`, that authenticate clients without a token.
    /// Default: none
    ///
    /// The node forwards these headers, and no others, to `--access-url`, which responds with the
    /// user's claims. `cookie` requires `--allowed-origins`.
    #[arg(value_name = "NAME,...", value_parser = list::<String>, default_value = "")]
    pub login_headers: std::vec::Vec<String>,

    /// Like `--login-headers`, but Centrifugo clients may also send these in their `connect`
    /// command.
    /// Default: none
    ///
    /// This supports the `headers` option of Centrifugo SDKs. A proxy cannot strip headers that are
    /// sent this way, so list only those that carry a secret that your backend verifies. A real
    /// HTTP header with the same name takes precedence.
    #[arg(value_name = "NAME,...", value_parser = list::<String>, default_value = "")]
    pub login_client_headers: std::vec::Vec<String>,

    /// Allow clients to connect without credentials. Default: false
    ///
    /// An anonymous client is assigned a random user ID, has no inbox, and can do only what an
    /// `--access` rule grants to `public`.
    ///
    /// Anonymous clients from one address count as a single user, and all of them together are
    /// limited to a fraction of the node's capacity. Excess sessions are closed with 1013 and
    /// counted in `ringpost_sessions_over_limit_total`.
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), default_value = "false",
          action = ArgAction::Set, num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    pub anonymous: bool,

    /// How long before its token expires a client receives `token_expiring`. Default: 1m
    #[arg(id = "token_warning", value_name = "TIME", value_parser = parse_duration,
          default_value = "1m")]
    pub expiry_warning: Duration,
}

/// Access control for clients. See `docs/reference/access-rules.md` for the format of the rules.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct AccessConfig {
    /// Path to a TOML file of access rules and per-room options.
    /// Default: none (token claims decide)
    ///
    /// Where no rule matches, the token's `rooms` and `users` claims determine what a client can
    /// join, read and send to. Use the same file on every node. It is reloaded when it changes.
    #[arg(id = "access", value_name = "FILE")]
    pub rules: Option<PathBuf>,

    /// URL of your backend's callback endpoint: `https://host/path` or `http://host:port/path`.
    /// Default: none
    ///
    /// The node calls it wherever an access rule specifies `backend`, and for logins with
    /// `--login-headers`. Requests are signed with `--webhook-secret-file`.
    #[arg(id = "access_url", value_name = "URL")]
    pub url: Option<String>,

    /// Timeout for requests to `--access-url`, other than calls. Default: 2s
    ///
    /// On a timeout, the client's request fails with `unreachable`.
    #[arg(id = "access_timeout", value_name = "TIME", value_parser = parse_duration,
          default_value = "2s")]
    pub timeout: Duration,

    /// How long the backend may take to respond to a client's `call`. Default: 30s
    ///
    /// On a timeout, the call fails with `unknown`.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "30s")]
    pub call_timeout: Duration,
}

/// Limits on stored (`qos` 1) messages to users, and on the memory for all stored data.
///
/// By default, a full inbox rejects new messages, and never drops an unacknowledged one. Use the
/// same values on every node, because any node can become a user's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub struct InboxConfig {
    /// Maximum number of unacknowledged messages per inbox. Default: 1000
    ///
    /// Further messages fail with `inbox_full` and are counted in
    /// `ringpost_messages_inbox_full_total`. An inbox also retains up to the same number of
    /// acknowledged messages for clients that resume.
    #[arg(id = "max_inbox_messages", value_name = "N", value_parser = number::<usize>,
          default_value_t = 1000)]
    pub messages_max: usize,

    /// Maximum total size of unacknowledged messages per inbox. Default: 1048576
    ///
    /// Further messages fail with `inbox_full`. Must be at least `--max-message-bytes`.
    #[arg(id = "max_inbox_bytes", value_name = "BYTES", value_parser = number::<usize>,
          default_value_t = 1024 * 1024)]
    pub bytes_max: usize,

    /// Age at which an inbox drops a message, even an unacknowledged one. Default: none
    ///
    /// Without it, a message waits until it is acknowledged. After that, clients that resume can
    /// receive it until it is 24 hours old.
    #[arg(id = "inbox_age", value_name = "TIME", value_parser = parse_duration)]
    pub age_max: Option<Duration>,

    /// How long IDs are remembered for deduplication (at most 30d). Default: 10m
    ///
    /// Applies to messages, changes, and removals with an `Idempotency-Key`. A message is also
    /// deduplicated for as long as it remains in memory. Must be at least twice
    /// `--request-timeout`, so that the window outlasts client retries.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "10m")]
    pub dedupe_window: Duration,

    /// Maximum number of messages to one user within `--dedupe-window` (at most 1000000).
    /// Default: 65536
    ///
    /// Further messages fail with `inbox_full`. An ID is remembered for the entire window, even if
    /// its message is dropped sooner.
    #[arg(id = "max_dedupe_ids", value_name = "N", value_parser = number::<usize>,
          default_value_t = 64 * 1024)]
    pub dedupe_ids_max: usize,

    /// Memory budget for all data stored on this node, including replicas. Default: 1073741824
    ///
    /// Set this to half of the memory available to the node, and to at least `--max-inbox-bytes`.
    /// Under a memory limit, as in a container, `ringpost serve` defaults to half of the limit.
    ///
    /// When the budget runs low, the node evicts acknowledged messages, those of plain rooms, and
    /// those that the archive has. Once none are left, new messages fail with `inbox_full`.
    #[arg(id = "max_node_inbox_bytes", value_name = "BYTES", value_parser = number::<usize>,
          default_value_t = 1024 * 1024 * 1024)]
    pub node_bytes_max: usize,

    /// Per-user quotas within these limits.
    #[command(flatten)]
    pub quotas: Quotas,
}

impl InboxConfig {
    /// The upper bound for [`Self::bytes_max`].
    pub const BYTES_MAX: usize = 16 * 1024 * 1024;
    /// The upper bound for [`Self::dedupe_ids_max`]. A full replica transfer has to include every
    /// ID, at 16 bytes each.
    pub const DEDUPE_IDS_MAX: usize = 1_000_000;
}

/// Per-user quotas, as percentages (1-100) of the limits in [`InboxConfig`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub struct Quotas {
    /// Percentage of the node's memory budget that one user's messages can occupy. Backends have no
    /// quota. Only tests change it.
    #[doc(hidden)]
    #[arg(skip = 10_u8)]
    pub node_percent: u8,

    /// Percentage of one inbox or room that one user's messages can occupy. Default: 50
    ///
    /// Applies to `--max-inbox-messages`, `--max-inbox-bytes`, `--max-dedupe-ids` and
    /// `--max-room-dedupe-ids`, but always allows at least 20 messages and 64 KiB. Sends over the
    /// quota fail with `inbox_full` and are counted in `ringpost_messages_over_quota_total`.
    ///
    /// When the history of a room or inbox is full, messages from users over the quota are dropped
    /// first.
    #[arg(id = "max_user_inbox_quota", value_name = "PERCENT", value_parser = number::<u8>,
          default_value_t = 50)]
    pub inbox_percent: u8,
}

/// Limits on rooms and conversations. Use the same values on every node, because any node can
/// become a room's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub struct RoomConfig {
    /// Maximum number of messages retained per room. Default: 1000
    ///
    /// The oldest messages are dropped, starting with those of users over `--max-user-inbox-quota`.
    /// A streamed message's age is measured from its completion. Messages are dropped in batches,
    /// so a room can exceed the limit by 1/64.
    #[arg(id = "max_room_messages", value_name = "N", value_parser = number::<usize>,
          default_value_t = 1000)]
    pub messages_max: usize,

    /// Maximum total size of the messages retained per room. Default: 1048576
    ///
    /// Messages are dropped as for `--max-room-messages`.
    #[arg(id = "max_room_bytes", value_name = "BYTES", value_parser = number::<usize>,
          default_value_t = 1024 * 1024)]
    pub bytes_max: usize,

    /// How long a room retains a message (at most 30d). Default: 1h
    #[arg(id = "room_age", value_name = "TIME", value_parser = parse_duration,
          default_value = "1h")]
    pub age_max: Duration,

    /// Maximum number of messages to one room within `--dedupe-window` (at most 1000000).
    /// Default: 900000
    ///
    /// The default allows 1,500 messages per second for ten minutes. Further messages fail with
    /// `rate_limited` and are counted in `ringpost_messages_over_room_rate_total`. An ID is
    /// remembered for the entire window, even if its message is dropped sooner.
    #[arg(id = "max_room_dedupe_ids", value_name = "N", value_parser = number::<usize>,
          default_value_t = 900_000)]
    pub dedupe_ids_max: usize,

    /// Maximum number of rooms that one session can join. Default: 1000
    ///
    /// Further joins fail with `not_allowed` (`ringpost_rooms_over_limit_total`), or with
    /// `too_large` if a single `join` lists too many rooms (`ringpost_requests_too_large_total`). A
    /// per-user quota also limits the total across a user's sessions.
    #[arg(id = "max_rooms_per_session", value_name = "N", value_parser = number::<usize>,
          default_value_t = 1000)]
    pub per_session_max: usize,

    /// Maximum number of members per room. Default: 100000
    ///
    /// Requests to add more members are rejected.
    #[arg(id = "max_room_members", value_name = "N", value_parser = number::<usize>,
          default_value_t = 100_000)]
    pub members_max: usize,

    /// Maximum number of rooms that one user can be a member of. Default: 2000
    ///
    /// Requests to add the user to more rooms are rejected. With `--archive`, only active rooms
    /// count, and the user's least recently used ones are passivated instead.
    #[arg(id = "max_rooms_per_user", value_name = "N", value_parser = number::<usize>,
          default_value_t = 2000)]
    pub per_user_max: usize,

    /// Maximum number of (session, conversation) pairs on this node, of which one user can have
    /// [`Quotas::node_percent`]. Only tests change it.
    #[doc(hidden)]
    #[arg(skip = 4_000_000_usize)]
    pub member_listeners_max: usize,

    /// Maximum number of messages that a conversation keeps in memory.
    /// Default: no limit, or 10000 with `--archive`
    ///
    /// Messages are dropped as for `--max-room-messages`, but still count as unread. Without
    /// `--archive`, they are gone. The latest message is always retained.
    #[arg(id = "max_conversation_messages", value_name = "N", value_parser = number::<usize>)]
    pub conversation_messages_max: Option<usize>,

    /// Maximum total size of the messages that a conversation keeps in memory.
    /// Default: no limit, or 8388608 with `--archive`
    ///
    /// Messages are dropped as for `--max-conversation-messages`.
    #[arg(id = "max_conversation_bytes", value_name = "BYTES", value_parser = number::<usize>)]
    pub conversation_bytes_max: Option<usize>,

    /// How long a conversation keeps a message in memory. Default: forever, or 30d with `--archive`
    ///
    /// Messages are dropped as for `--max-conversation-messages`.
    #[arg(id = "conversation_age", value_name = "TIME", value_parser = parse_duration)]
    pub conversation_age: Option<Duration>,
}

impl RoomConfig {
    /// The default for [`Self::conversation_messages_max`] with an archive.
    pub const ARCHIVED_MESSAGES: usize = 10_000;
    /// The default for [`Self::conversation_bytes_max`] with an archive.
    pub const ARCHIVED_BYTES: usize = 8 * 1024 * 1024;
    /// The default for [`Self::conversation_age`] with an archive.
    pub const ARCHIVED_AGE: Duration = Duration::from_hours(30 * 24);
    /// The maximum number of users in a room that announces joins and leaves. Each announcement
    /// fans out to every user, so the cost grows quadratically. The value has not been tuned.
    pub const ANNOUNCED_USERS_MAX: u64 = 1000;
}

/// Webhook delivery, and the secret that signs all requests to the backend.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct WebhookConfig {
    /// URL to send webhooks to: `https://host/path` or `http://host:port/path`.
    /// Default: none (webhooks disabled)
    ///
    /// Set this on every node. Requests are signed, and retried until the receiver accepts them.
    /// Webhooks never delay message delivery.
    #[arg(id = "webhook_url", value_name = "URL")]
    pub url: Option<String>,

    /// Path to the secret that signs webhooks and callbacks. Default: none
    ///
    /// Required with `--webhook-url` or `--access-url`. As in the Standard Webhooks specification,
    /// the secret is base64 with an optional `whsec_` prefix. To generate one, run
    /// `openssl rand -base64 32`.
    #[arg(id = "webhook_secret_file", value_name = "FILE")]
    pub secret_file: Option<PathBuf>,

    /// Comma-separated event types to send.
    /// Default: connected,disconnected,inbox_full,node_down,unread
    ///
    /// The other types are `message`, `changed`, `reacted`, `member`, `read` and `removed`. These
    /// and `unread` come from the replicated event feed, so they survive crashes.
    #[arg(id = "webhook_events", value_name = "EVENT,...", value_parser = list::<WebhookEvent>,
          default_value = "connected,disconnected,inbox_full,node_down,unread")]
    pub events: std::vec::Vec<WebhookEvent>,

    /// How long a message can go unacknowledged or unread before it triggers an `unread` event.
    /// Default: 10s
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    pub unread_after: Duration,

    /// Percentage of `--max-node-inbox-bytes` available to events waiting for the webhook or
    /// archive.
    /// Default: 25
    ///
    /// The limit applies to each separately. Beyond it, the node drops the oldest webhook events of
    /// the sender with the largest backlog, except for removals, and reports a gap. Events for the
    /// archive are never dropped: senders get a retryable error instead.
    #[arg(id = "max_feed_quota", value_name = "PERCENT", value_parser = number::<u8>,
          default_value_t = 25)]
    pub feed_quota: u8,

    /// Maximum total size of queued webhook events that are not part of the event feed.
    /// Default: 67108864
    ///
    /// Beyond this limit, the node drops the newest events of the sender with the largest backlog.
    /// The queue is split by user into 16 equal parts. Must be at least `--max-message-bytes`.
    #[arg(id = "webhook_queue_bytes", value_name = "BYTES", value_parser = number::<usize>,
          default_value_t = 64 * 1024 * 1024)]
    pub queue_bytes_max: usize,

    /// Timeout for each webhook request. Default: 5s
    #[arg(id = "webhook_timeout", value_name = "TIME", value_parser = parse_duration,
          default_value = "5s")]
    pub timeout: Duration,

    /// How long to retry an event that is not part of the event feed before dropping it.
    /// Default: 10m
    #[arg(id = "webhook_retry_for", value_name = "TIME", value_parser = parse_duration,
          default_value = "10m")]
    pub retry_for: Duration,
}

/// The archive, a database that holds all conversations so that memory needs only the active ones.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct ArchiveConfig {
    /// Keep all conversations and stored messages in a database. Default: false
    ///
    /// The database is PostgreSQL if `--postgres-url-file` is set, and otherwise an embedded SQLite
    /// database in `--data-dir`. Idle conversations then leave memory, and history is no longer
    /// limited by it. Set this on every node. Archiving never delays message delivery.
    #[arg(id = "archive", value_name = "BOOL", value_parser = BoolishValueParser::new(),
          default_value = "false", action = ArgAction::Set, num_args = 0..=1,
          require_equals = true, default_missing_value = "true")]
    pub enabled: bool,

    /// Path to the archive's SQLite database. Default: archive.sqlite in `--data-dir`
    ///
    /// All nodes of a cluster must use the same file, so they must run on one machine. The file
    /// must not be on a network file system. For a cluster of several machines, use PostgreSQL.
    #[arg(value_name = "FILE")]
    pub sqlite_file: Option<PathBuf>,

    /// How long a conversation must be unused before it leaves memory. Default: 15m
    ///
    /// The next request that needs the conversation loads it from the archive. Conversations leave
    /// earlier when memory runs low.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "15m")]
    pub passivate_after: Duration,

    /// Age at which messages are deleted from the archive and from memory. Default: forever
    #[arg(id = "archive_age", value_name = "TIME", value_parser = parse_duration)]
    pub age_max: Option<Duration>,
}

/// The PostgreSQL connection, and the outbox. Requires the `postgres` Cargo feature.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct PostgresConfig {
    /// Path to a file that contains the database URL. Default: none
    ///
    /// For example, `postgres://user:password@host/name?sslmode=require`. Requires PostgreSQL 14 or
    /// later. Nodes create their tables automatically. Changes to the file apply to the next
    /// connection.
    #[arg(id = "postgres_url_file", value_name = "FILE")]
    pub url_file: Option<PathBuf>,

    /// Path to the root certificates for TLS to the database (PEM).
    /// Default: the system's root certificates
    #[arg(id = "postgres_ca", value_name = "FILE")]
    pub ca: Option<PathBuf>,

    /// Send the messages that backends insert into the `ringpost_outbox` table. Default: false
    ///
    /// Set this on every node. Only one node relays the outbox at a time.
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), default_value = "false",
          action = ArgAction::Set, num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    pub outbox: bool,
}

/// Limits on sessions and requests.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct Limits {
    /// Maximum size of a WebSocket message, including all of its fragments. Default: 65536
    ///
    /// A larger message closes the connection with 1009 and is counted in
    /// `ringpost_protocol_errors_total`. A Centrifugo `connect` command can carry an additional 256
    /// KiB of stream positions.
    #[arg(id = "max_message_bytes", value_name = "BYTES", value_parser = number::<usize>,
          default_value_t = DEFAULT_MESSAGE_BYTES_MAX)]
    pub message_bytes_max: usize,

    /// Maximum size that appends can grow an open message to (at most 4194304). Default: 524288
    ///
    /// The text or parts are measured as UTF-8, regardless of how they were escaped. An append
    /// beyond the limit fails with `too_large` and is counted in `ringpost_changes_rejected_total`.
    /// Clients must accept frames of this size, plus any escapes that JSON requires.
    #[arg(id = "max_open_message_bytes", value_name = "BYTES", value_parser = number::<usize>,
          default_value_t = 512 * 1024)]
    pub open_bytes_max: usize,

    /// Maximum number of bytes queued for a slow client, per class of traffic. Default: 1048576
    ///
    /// When a queue is full, transient messages and events are dropped, and stored messages wait.
    /// If the client stops reading, it is closed with 4413 and counted in
    /// `ringpost_slow_readers_total`.
    #[arg(id = "max_outbound_bytes", value_name = "BYTES", value_parser = number::<usize>,
          default_value_t = 1024 * 1024)]
    pub outbound_bytes_max: usize,

    /// Interval between pings to each client, with 10% jitter. Default: 25s
    ///
    /// Keep this shorter than the idle timeout of every proxy between clients and the node.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "25s")]
    pub heartbeat_interval: Duration,

    /// Time to wait for any data from a client after a ping. Default: 10s
    ///
    /// A silent client is closed with 4408 and counted in `ringpost_heartbeats_missed_total`.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    pub heartbeat_timeout: Duration,

    /// Timeout for a request within the cluster. Default: 15s
    ///
    /// A request that times out fails with `unknown` if it was sent to a peer
    /// (`ringpost_unknown_total`), and with `unreachable` otherwise (`ringpost_unreachable_total`).
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "15s")]
    pub request_timeout: Duration,

    /// Maximum number of sessions per user, across the cluster. Default: 100
    ///
    /// `--at-session-limit` determines what happens to further sessions.
    #[arg(id = "max_sessions_per_user", value_name = "N", value_parser = number::<usize>,
          default_value_t = 100)]
    pub sessions_per_user_max: usize,

    /// What to do when a user has too many sessions: `reject-newest` or `replace-oldest`.
    /// Default: reject-newest
    ///
    /// `reject-newest` closes the new session with 4509 (`ringpost_sessions_over_limit_total`).
    /// `replace-oldest` closes the oldest one with 4511 (`ringpost_sessions_replaced_total`).
    #[arg(value_name = "WHAT", value_enum, default_value_t)]
    pub at_session_limit: AtSessionLimit,

    /// Maximum number of users per presence request. Default: 256
    ///
    /// Larger requests fail with `too_large` and are counted in
    /// `ringpost_requests_too_large_total`.
    #[arg(id = "max_presence_users", value_name = "N", value_parser = number::<usize>,
          default_value_t = 256)]
    pub presence_users_max: usize,

    /// Maximum number of stored messages per session that are awaiting a receipt. Default: 1024
    ///
    /// At this number, or at 1 MiB in total, the node stops reading from the session and increments
    /// `ringpost_sends_paused_total`. A pending request for a page of messages or members counts as
    /// one 64 KiB message.
    #[arg(id = "max_pending_sends", value_name = "N", value_parser = number::<usize>,
          default_value_t = 1024)]
    pub pending_sends_max: usize,

    /// Message latency above which the node starts shedding load, or `0s` to disable.
    /// Default: 400ms
    ///
    /// When all messages to one owner take longer than this, the node rejects new ones, busiest
    /// senders first, with `rate_limited` and `retry_after_ms`. Shed logins receive 503. Both are
    /// counted in `ringpost_requests_shed_total`.
    ///
    /// The value should be several times your normal receipt latency. Raise it if nodes are far
    /// apart or have slow disks.
    #[arg(value_name = "TIME", value_parser = parse_duration, default_value = "400ms")]
    pub overload_delay: Duration,

    /// Maximum number of `/locate` requests per second to this node, and the burst size.
    /// Default: 10000
    ///
    /// Excess requests are rejected with 429 and counted in `ringpost_locates_over_rate_total`.
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 10_000)]
    pub locate_rate: u32,

    /// Maximum number of messages per second from one session. Default: 200
    ///
    /// Acks, pings, control frames and a member's catching up on an active room do not count.
    /// Excess messages fail with `rate_limited` and are counted in `ringpost_rate_limited_total`.
    ///
    /// A session is closed with 4429 (`ringpost_sessions_over_rate_total`) if it sends at more than
    /// twice this rate or accumulates 2,048 failed appends.
    ///
    /// Raising the rate also raises each user's CPU budget, which defaults to 10% of a core.
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 200)]
    pub message_rate: u32,

    /// Number of messages that an idle session can send in a burst. Default: 1000
    #[arg(value_name = "N", value_parser = number::<u32>, default_value_t = 1000)]
    pub message_burst: u32,

    /// Maximum number of in-flight message requests per peer. Further requests wait. Only tests
    /// override this.
    #[doc(hidden)]
    #[arg(skip = PEER_WINDOW)]
    pub peer_window: usize,

    /// Maximum number of bytes queued per peer. Further sends fail with `unreachable`. Only tests
    /// override this.
    #[doc(hidden)]
    #[arg(skip = PEER_QUEUE_BYTES_MAX)]
    pub peer_queue_bytes_max: usize,
}

/// Allows 800,000 requests per second on a link with a 10 ms round trip.
const PEER_WINDOW: usize = 8192;
/// 16 MiB. The queue must fit the largest configurable message, which is one that fills an entire
/// inbox.
const PEER_QUEUE_BYTES_MAX: usize = InboxConfig::BYTES_MAX;

/// Whether to compress messages to clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Compression {
    /// Never compress.
    #[default]
    Off,
    /// Compress if the client offers permessage-deflate.
    Auto,
}

/// Whether a node redirects clients to the owner of their user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Redirect {
    /// Redirect, unless several nodes advertise the owner's URL.
    #[default]
    Auto,
    /// Serve every client that reaches this node. Use this behind a single load balancer.
    Never,
}

/// What to do when a new session would exceed [`Limits::sessions_per_user_max`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum AtSessionLimit {
    /// Close the new session with 4509.
    #[default]
    RejectNewest,
    /// Close the oldest session with 4511.
    ReplaceOldest,
}
