//! The settings of a proxy node: a few of its own, and those that every node has.

use std::ffi::OsString;
use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};
use hyper::Uri;
use ringpost_base::config::address::dialable_host;
use ringpost_base::config::values::duration_text;
use ringpost_base::config::{ConfigError, NodeConfig, memory, parse_duration, parts};
use ringpost_base::id::{NODE_ID_BYTES_MAX, NodeId};

use crate::rules::failover::Failover;
use crate::rules::holds::Timing;
use crate::rules::key::{InvalidSource, KeySource};
use crate::rules::lifecycle::Plan;

/// How long startup waits for the seeds' names. A resolver that is down takes 10 s or more for each.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

const HANDOFF_DELAY: Duration = Duration::from_secs(3);
const STATELESS_REBALANCE: Duration = Duration::from_secs(120);
const MOVING: &str = "Moving keys between running apps";

/// The flags of `ringpost proxy`.
#[derive(Debug, Args)]
#[command(next_help_heading = "Your app")]
pub struct ProxySettings {
    /// Where to find a request's key: query:NAME, header:NAME, cookie:NAME, or path:N for the Nth
    /// path segment. If you give several, the first that is present wins. Required
    #[arg(long, env = "RINGPOST_KEY", value_name = "SOURCE,...", value_parser = key_sources)]
    key: Vec<KeySources>,

    /// Address of your app: HOST:PORT, or unix:PATH for a Unix socket. Without a command, the node is
    /// a sidecar, and needs --handoff-delay or --stateless. Default: a free port on loopback
    #[arg(long, env = "RINGPOST_UPSTREAM", value_name = "ADDRESS", value_parser = upstream)]
    upstream: Option<AppAddress>,

    /// Path that your app answers with 2xx or 3xx while it is healthy. Default: none (any response
    /// to any request will do)
    #[arg(long, env = "RINGPOST_HEALTH_PATH", value_name = "PATH", value_parser = path)]
    health_path: Option<Uri>,

    /// Pass WebSockets that have no key to the local app, rather than reject them. Default: false
    #[arg(long, env = "RINGPOST_ALLOW_KEYLESS", value_name = "BOOL",
          value_parser = BoolishValueParser::new(), action = ArgAction::Set, num_args = 0..=1,
          require_equals = true, default_value = "false", default_missing_value = "true",
          hide_default_value = true, hide_possible_values = true)]
    allow_keyless: bool,

    /// How long a stopping node waits for its keys' connections to end by themselves, before it
    /// closes them. Default: 0s
    #[arg(long, env = "RINGPOST_DRAIN_TIMEOUT", value_name = "TIME", value_parser = duration,
          default_value = "0s", hide_default_value = true)]
    drain_timeout: Duration,

    /// Path at which your app lets go of a key on DELETE, and takes a key's state on PUT. Keys then
    /// move without a delay, and with their state. Default: none
    #[arg(long, env = "RINGPOST_HANDOFF_PATH", value_name = "PATH", value_parser = path,
          help_heading = MOVING)]
    handoff_path: Option<Uri>,

    /// File with the secret that those calls carry, which the app has in RINGPOST_HANDOFF_SECRET. A
    /// sidecar needs it. Default: a random one for the command
    #[allow(clippy::doc_markdown, reason = "help text")]
    #[arg(long, env = "RINGPOST_HANDOFF_SECRET_FILE", value_name = "FILE", help_heading = MOVING)]
    handoff_secret_file: Option<PathBuf>,

    /// Declares that your app saves and unloads a key within this time of its last connection. A
    /// stopping node waits this long before it sends SIGTERM. Default: not declared, and 3s
    #[arg(long, env = "RINGPOST_HANDOFF_DELAY", value_name = "TIME", value_parser = duration,
          help_heading = MOVING)]
    handoff_delay: Option<Duration>,

    /// Declares that your app keeps nothing for a key but its sockets. Implies no handoff delay,
    /// --rebalance 2m and --allow-keyless. Default: false
    #[arg(long, env = "RINGPOST_STATELESS", value_name = "BOOL",
          value_parser = BoolishValueParser::new(), action = ArgAction::Set, num_args = 0..=1,
          require_equals = true, default_value = "false", default_missing_value = "true",
          hide_default_value = true, hide_possible_values = true, help_heading = MOVING)]
    stateless: bool,

    /// Time within which keys that are in use move to a new node, during its second half. Needs one
    /// of the declarations above. Default: never
    #[arg(long, env = "RINGPOST_REBALANCE", value_name = "TIME|never", value_parser = rebalance,
          help_heading = MOVING)]
    rebalance: Option<Rebalance>,

    /// How long a silent node's keys wait, until most nodes know that its app has been killed: 3s to
    /// 1h, or never. A node that is cut off stops serving after two thirds of it. Default: 15s
    #[arg(long, env = "RINGPOST_FAILOVER", value_name = "TIME|never", value_parser = failover,
          default_value = "15s", hide_default_value = true, help_heading = "Node")]
    failover: Failover,

    /// Run without an app, only to vote and forward. Two nodes need a witness to survive the loss of
    /// a machine. Default: false
    #[arg(long, env = "RINGPOST_WITNESS", value_name = "BOOL",
          value_parser = BoolishValueParser::new(), action = ArgAction::Set, num_args = 0..=1,
          require_equals = true, default_value = "false", default_missing_value = "true",
          hide_default_value = true, hide_possible_values = true, help_heading = "Node")]
    witness: bool,

    /// Name of this node, which is also its place on the ring. Default: HOST-PORT of its peer address
    #[arg(long, env = "RINGPOST_ID", value_name = "NAME", value_parser = NodeId::new,
          help_heading = "Node")]
    id: Option<NodeId>,

    #[command(flatten)]
    shared: NodeConfig,

    /// The command that runs your app, and its arguments. It must serve HTTP/1.1 without TLS on $PORT
    // `NodeConfig` would turn any earlier argument into a flag.
    #[arg(last = true, value_name = "COMMAND", help_heading = "Your app")]
    command: Vec<OsString>,
}

/// The value of one `--key` flag.
#[derive(Debug, Clone)]
struct KeySources(Vec<KeySource>);

fn key_sources(text: &str) -> Result<KeySources, InvalidSource> {
    let sources = parts(text).into_iter().map(str::parse);
    let sources: Vec<_> = sources.collect::<Result<_, _>>()?;
    (!sources.is_empty())
        .then_some(KeySources(sources))
        .ok_or(InvalidSource)
}

/// The value of `--rebalance`, which is `None` for "never".
#[derive(Debug, Clone, Copy)]
struct Rebalance(Option<Duration>);

fn up_to_a_day(text: &str) -> Option<Duration> {
    let time = parse_duration(text).ok();
    time.filter(|time| *time <= Duration::from_hours(24))
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    up_to_a_day(text).ok_or("it must be a duration of at most 24h, such as 500ms or 3s")
}

fn rebalance(text: &str) -> Result<Rebalance, &'static str> {
    const INVALID: &str = "it must be never, or a duration of at most 24h, such as 30s or 2m";
    let period = (text != "never").then(|| up_to_a_day(text).ok_or(INVALID));
    period.transpose().map(Rebalance)
}

fn failover(text: &str) -> Result<Failover, &'static str> {
    const INVALID: &str = "it must be never, or a duration of 3s to 1h, such as 15s";
    let time = || {
        parse_duration(text)
            .ok()
            .filter(|it| (Failover::MIN..=Failover::MAX).contains(it))
    };
    let time = (text != "never").then(|| time().ok_or(INVALID));
    time.transpose().map(Failover)
}

/// Where the app listens.
#[derive(Debug, Clone)]
pub enum AppAddress {
    /// `host:port`.
    Tcp(String),
    /// A port that the node has chosen for its command.
    Loopback(u16),
    Unix(PathBuf),
}

impl AppAddress {
    /// Returns the `Host` of the node's own requests.
    pub fn host(&self) -> String {
        match self {
            Self::Tcp(_) | Self::Loopback(_) => self.to_string(),
            Self::Unix(_) => "localhost".to_owned(),
        }
    }

    pub fn port(&self) -> Option<u16> {
        match self {
            Self::Tcp(address) => address.rsplit(':').next()?.parse().ok(),
            Self::Loopback(port) => Some(*port),
            Self::Unix(_) => None,
        }
    }
}

impl fmt::Display for AppAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => f.write_str(address),
            Self::Loopback(port) => write!(f, "127.0.0.1:{port}"),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

fn upstream(text: &str) -> Result<AppAddress, &'static str> {
    /// The size of `sun_path` on macOS and the BSDs, less the terminator. Linux has four more bytes.
    const PATH_BYTES_MAX: usize = 103;
    match text.strip_prefix("unix:") {
        Some(path) if (1..=PATH_BYTES_MAX).contains(&path.len()) => {
            Ok(AppAddress::Unix(path.into()))
        }
        Some(_) => Err("the path of a Unix socket must have 1 to 103 bytes"),
        None if dialable_host(text).is_ok() => Ok(AppAddress::Tcp(text.to_owned())),
        None => Err(
            "it must be host:port without a scheme or path, such as 127.0.0.1:3000, or unix:PATH",
        ),
    }
}

fn path(text: &str) -> Result<Uri, &'static str> {
    let path = text.parse().ok().filter(|_| text.starts_with('/'));
    path.ok_or("it must be a path, such as /healthz or /handoff")
}

/// The configuration of a proxy node.
#[derive(Debug, Clone)]
pub struct ProxyConfig {
    /// Empty for a sidecar or a witness.
    pub command: Vec<OsString>,
    pub upstream: Option<AppAddress>,
    pub keys: Vec<KeySource>,
    pub health_path: Option<Uri>,
    pub handoff_path: Option<Uri>,
    pub handoff_secret_file: Option<PathBuf>,
    pub allows_keyless: bool,
    pub drain_timeout: Duration,
    pub timing: Timing,
    pub failover: Failover,
    pub is_stateless: bool,
    pub is_witness: bool,
    /// The value of `--id`. [`Self::node_id`] returns the ID that the node uses.
    id: Option<NodeId>,
    pub node: NodeConfig,
}

impl ProxySettings {
    fn check_handoff_path(&self) -> Result<(), ConfigError> {
        let is_sidecar = self.command.is_empty() && !self.witness;
        match (&self.handoff_path, &self.handoff_secret_file) {
            (Some(path), _) if self.stateless => {
                let reason = "a --stateless app has nothing to hand off; set only one of the two";
                Err(ConfigError::new("handoff-path", path, reason))
            }
            (Some(path), None) if is_sidecar => {
                let reason = "a sidecar needs --handoff-secret-file, with the secret that its app \
                              has in RINGPOST_HANDOFF_SECRET";
                Err(ConfigError::new("handoff-path", path, reason))
            }
            (None, Some(file)) => {
                let reason = "it is only used with --handoff-path";
                Err(ConfigError::new(
                    "handoff-secret-file",
                    file.display(),
                    reason,
                ))
            }
            _ => Ok(()),
        }
    }
}

impl TryFrom<ProxySettings> for ProxyConfig {
    type Error = ConfigError;

    /// Fails unless the settings say how to know that the app has let go of a key.
    fn try_from(args: ProxySettings) -> Result<Self, ConfigError> {
        const CHOICES: &str = "--handoff-delay 3s if it saves and unloads a key within that time \
            of its last connection, or --stateless if it keeps nothing for a key but its sockets";
        let is_declared = args.stateless || args.handoff_delay.is_some();
        let (delay, rebalance) = if args.stateless {
            (Duration::ZERO, Some(STATELESS_REBALANCE))
        } else {
            (HANDOFF_DELAY, None)
        };
        let rebalance = args.rebalance.map_or(rebalance, |it| it.0);
        match &args.upstream {
            upstream if args.witness && (upstream.is_some() || !args.command.is_empty()) => {
                let reason = "a witness has no app, so it takes neither a command nor --upstream";
                return Err(ConfigError::new("witness", "", reason));
            }
            _ if args.witness || !args.command.is_empty() => {}
            None => {
                let reason = "it is required without a command; to have the node run your app, \
                              add its command, as in `-- node server.js`";
                return Err(ConfigError::new("upstream", "", reason));
            }
            Some(upstream) if !is_declared => {
                let reason = format!(
                    "a node that does not run the app cannot see when it has saved. Either add \
                     its command, as in `-- node server.js`, or describe it with {CHOICES}"
                );
                return Err(ConfigError::new("upstream", upstream, reason));
            }
            Some(_) => {}
        }
        args.check_handoff_path()?;
        // A witness may share the settings of the other nodes.
        let handoff_path = args.handoff_path.filter(|_| !args.witness);
        let may_rebalance = is_declared || handoff_path.is_some() || args.witness;
        if let Some(period) = rebalance.filter(|_| !may_rebalance) {
            let reason = format!(
                "keys can move between running apps only if the app has a --handoff-path, or you \
                 describe it with {CHOICES}"
            );
            return Err(ConfigError::new("rebalance", duration_text(period), reason));
        }
        if let Some(delay) = args.handoff_delay.filter(|_| args.stateless) {
            let reason = "a --stateless app has nothing to save; set only one of the two";
            return Err(ConfigError::new(
                "handoff-delay",
                duration_text(delay),
                reason,
            ));
        }
        Ok(Self {
            timing: Timing {
                handoff_delay: args.handoff_delay.unwrap_or(delay),
                rebalance,
                awaits_exit: !args.command.is_empty() && !args.stateless,
                has_handoff_path: handoff_path.is_some(),
            },
            command: args.command,
            upstream: args.upstream,
            keys: args.key.into_iter().flat_map(|sources| sources.0).collect(),
            health_path: args.health_path,
            handoff_path,
            handoff_secret_file: args.handoff_secret_file,
            allows_keyless: args.allow_keyless || args.stateless,
            drain_timeout: args.drain_timeout,
            failover: args.failover,
            is_stateless: args.stateless,
            is_witness: args.witness,
            id: args.id,
            node: args.shared,
        })
    }
}

impl ProxyConfig {
    pub fn runs_app(&self) -> bool {
        !self.command.is_empty()
    }

    pub(crate) fn plan(&self) -> Plan {
        Plan {
            runs_app: self.runs_app(),
            has_handoff_path: self.timing.has_handoff_path,
            drain_timeout: self.drain_timeout,
            failover: self.failover,
        }
    }

    /// Returns how long this node's holds must outlast it if it does not say goodbye.
    pub(crate) fn linger(&self) -> Duration {
        let is_sidecar = !self.runs_app() && !self.is_witness;
        self.timing.handoff_delay * u32::from(is_sidecar)
    }

    /// Returns the value of `--key`, in its canonical spelling.
    pub(crate) fn key_sources(&self) -> String {
        let sources = self.keys.iter().map(ToString::to_string);
        sources.collect::<Vec<_>>().join(",")
    }

    /// Returns the defaults for a memory limit of `limit` bytes, as pairs of TOML key and value.
    pub fn defaults_within(limit: u64) -> Vec<(&'static str, u64)> {
        vec![("max_connections", memory::connections_within(limit))]
    }

    /// Validates the settings, without reading any files.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        self.node.check()?;
        let Some(given) = &self.upstream else {
            return Ok(());
        };
        let upstream = given.to_string().replace("localhost:", "127.0.0.1:");
        let is_own = |own: &SocketAddr| {
            upstream.parse().is_ok_and(|upstream: SocketAddr| {
                let is_covered = own.ip().is_unspecified() && upstream.ip().is_loopback();
                upstream.port() == own.port() && (upstream.ip() == own.ip() || is_covered)
            })
        };
        if self.node.listeners().iter().any(|(_, own)| is_own(own)) {
            let reason = "this node listens there itself; the app needs a port of its own";
            return Err(ConfigError::new("upstream", given, reason));
        }
        Ok(())
    }

    /// Rejects a loopback peer address if a seed is on another machine, which could never call it.
    pub(crate) fn check_peer_address(&self) -> Result<(), ConfigError> {
        let (flag, peer) = match &self.node.advertise_peer {
            Some(peer) => ("advertise-peer", peer.clone()),
            None => ("peer-listen", self.node.peer_listen.to_string()),
        };
        // Do not resolve the node's own name, which `/etc/hosts` may map to loopback on this machine.
        let address = peer
            .replace("localhost:", "127.0.0.1:")
            .parse::<SocketAddr>();
        if !address.is_ok_and(|address| address.ip().to_canonical().is_loopback()) {
            return Ok(());
        }
        let Some(seed) = find_in_time(&self.node.seeds, is_remote) else {
            return Ok(());
        };
        let reason = format!(
            "the seed {seed} could not reach this node at a loopback address; use this machine's \
             private address"
        );
        Err(ConfigError::new(flag, &peer, reason))
    }

    /// Returns the node's ID, given the address that the peer port is bound to.
    pub(crate) fn node_id(&self, bound: SocketAddr) -> NodeId {
        let advertised = self.node.advertise_peer.clone();
        let peer = advertised.unwrap_or_else(|| bound.to_string());
        self.id.clone().unwrap_or_else(|| default_id(&peer))
    }
}

/// Returns a seed that passes a blocking test within [`LOOKUP_TIMEOUT`].
fn find_in_time(seeds: &[String], test: fn(&str) -> bool) -> Option<String> {
    let (sender, found) = mpsc::channel();
    for seed in seeds {
        let (seed, sender) = (seed.clone(), sender.clone());
        // A lookup cannot be canceled, so its thread is left to finish.
        let _ = thread::Builder::new().spawn(move || test(&seed).then(|| sender.send(seed)));
    }
    drop(sender);
    found.recv_timeout(LOOKUP_TIMEOUT).ok()
}

/// Returns whether `host:port` resolves, and to no loopback address.
fn is_remote(address: &str) -> bool {
    let addresses = address.to_socket_addrs();
    addresses.is_ok_and(|mut all| all.all(|address| !address.ip().to_canonical().is_loopback()))
}

/// Turns `host:port` into `HOST-PORT`. A long name keeps its start, which identifies the machine.
fn default_id(peer: &str) -> NodeId {
    let (host, port) = peer.rsplit_once(':').expect("the address was validated");
    let is_allowed = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-');
    let host = host.trim_matches(['[', ']']).chars();
    let host = host.map(|c| Some(c).filter(is_allowed).unwrap_or('_'));
    let host: String = host.take(NODE_ID_BYTES_MAX - 1 - port.len()).collect();
    NodeId::new(&format!("{host}-{port}")).expect("its characters and length are valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lookup_that_hangs_neither_blocks_startup_nor_hides_another_seed() {
        let test = |seed: &str| {
            if seed == "hangs" {
                loop {
                    thread::park();
                }
            }
            true
        };
        let seeds = ["hangs", "remote"].map(str::to_owned);
        assert_eq!(find_in_time(&seeds[..1], test), None);
        assert_eq!(find_in_time(&seeds, test).as_deref(), Some("remote"));
    }

    #[test]
    fn any_peer_address_makes_a_valid_id() {
        assert_eq!(default_id("10.0.0.1:7101").as_str(), "10.0.0.1-7101");
        assert_eq!(default_id("[fd00::1]:7101").as_str(), "fd00__1-7101");
        let long = default_id(&format!("pod-7.{}:7101", "a".repeat(100)));
        assert!(long.as_str().starts_with("pod-7.") && long.as_str().ends_with("a-7101"));
    }
}
