//! Flags for `ringpost bench`, and their validation.

use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use crate::cli::outcome::{Failure, rejected};
use clap::{Args, ValueEnum};
use ringpost_base::config::parse_duration;
use ringpost_client::{RootCertificates, Target};
use serde::Serialize;

use crate::cli::address::root_certificates;

/// The minimum `--size`, which leaves room for the largest metadata in a message body.
pub const BODY_BYTES_MIN: usize = 48;

const MESSAGES: &str = "Messages (closed and open)";
const CONNECTIONS: &str = "Connections (idle and storm)";
const OUTPUT: &str = "Output";

/// Run a load test against a cluster.
///
/// The closed mode measures throughput: each sender keeps up to --window messages in flight. The
/// open mode measures latency at a fixed --rate: messages are sent on schedule even if receipts are
/// late, and latency is counted from the scheduled send time. Both modes check for lost, duplicated
/// and reordered messages, and exit with code 1 if they find any.
///
/// Messages go to individual users by default. With --rooms, receivers join rooms and each message
/// goes to a whole room. With --everyone, each message goes to all receivers.
///
/// The idle mode opens --connections and holds them. The storm mode opens them as fast as possible,
/// and then closes them.
#[derive(Debug, Clone, Args)]
#[allow(clippy::struct_excessive_bools, reason = "each is a flag")]
#[command(after_help = "\
Examples:
  ringpost bench --node 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003 --duration 30s
  ringpost bench --node 127.0.0.1:7001 --mode open --rate 10000 --json | jq .latency_us
  ringpost bench --node 127.0.0.1:7001 --rooms 1 --receivers 1000 --senders 10
  ringpost bench --node 127.0.0.1:7001 --mode idle --connections 10000 --duration 60s
  ringpost bench --node 127.0.0.1:7001 --mode storm --connections 5000

Start the nodes with --insecure-users --message-rate 1000000 --message-burst 1000000. With the
default limits, sends fail with rate_limited. Using --everyone also needs --clients-may-broadcast.
Remote nodes limit connections and handshakes per IP address; see --exempt-networks. Each
connection uses a file descriptor (ulimit -n).

Generated names start with PREFIX-SEED-, followed by sN for senders, rN for receivers, cN for idle
and storm connections, and roomN for rooms.

Press Ctrl-C to stop early and print the report. Press it again to skip waiting for outstanding
receipts and deliveries.

Exit codes: 0 on success, 1 if the test failed or any message was lost, duplicated or reordered,
2 if the arguments are invalid.")]
pub struct BenchArgs {
    /// Client addresses of the nodes (their --listen). Connections are distributed round-robin
    #[arg(long, value_name = "URL,…", value_delimiter = ',', required = true)]
    pub node: Vec<Target>,

    /// PEM file with the CA certificates for verifying wss:// nodes. Default: the system trust
    /// store
    #[arg(long, value_name = "FILE", value_parser = root_certificates)]
    pub ca: Option<RootCertificates>,

    /// Type of load to generate
    #[arg(long, value_enum, default_value_t = Mode::Closed)]
    pub mode: Mode,

    /// Number of senders, each with its own connection
    #[arg(long, help_heading = MESSAGES, value_name = "N", default_value = "50")]
    pub senders: NonZeroUsize,

    /// Number of receivers. Each sender cycles through up to 16 of them
    #[arg(long, help_heading = MESSAGES, value_name = "N", default_value = "50")]
    pub receivers: NonZeroUsize,

    /// Send to this many rooms instead of individual users. Receivers are divided among the rooms
    #[arg(long, help_heading = MESSAGES, value_name = "N", conflicts_with = "everyone")]
    pub rooms: Option<NonZeroUsize>,

    /// Broadcast each message to all users. Requires --qos 0
    #[arg(long, help_heading = MESSAGES)]
    pub everyone: bool,

    /// Maximum messages in flight per sender (closed mode)
    #[arg(long, help_heading = MESSAGES, value_name = "N", default_value = "16")]
    pub window: NonZeroUsize,

    /// Total messages per second across all senders (open mode)
    #[arg(long, help_heading = MESSAGES, value_name = "N", default_value = "10000")]
    pub rate: NonZeroU32,

    /// Number of connections to open
    #[arg(long, help_heading = CONNECTIONS, value_name = "N", default_value = "5000")]
    pub connections: NonZeroU32,

    /// New connections per second (idle mode)
    #[arg(long, help_heading = CONNECTIONS, value_name = "N", default_value = "1000")]
    pub connect_rate: NonZeroU32,

    /// Maximum number of concurrent handshakes
    #[arg(long, value_name = "N", default_value = "256")]
    pub connect_concurrency: NonZeroUsize,

    /// Timeout for each handshake, including redirects
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub connect_timeout: Duration,

    /// How long to measure. In idle mode, how long to hold the connections; in storm mode, the time
    /// limit for opening them
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub duration: Duration,

    /// How long to send before measuring starts
    #[arg(long, help_heading = MESSAGES, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    pub warmup: Duration,

    /// Maximum time to wait for receipts and deliveries after the last send
    #[arg(long, help_heading = MESSAGES, value_name = "TIME", default_value = "5s", value_parser = parse_duration)]
    pub grace: Duration,

    /// Message body size
    #[arg(long, help_heading = MESSAGES, value_name = "BYTES", default_value_t = 128,
          value_parser = clap::value_parser!(u32).range(BODY_BYTES_MIN as i64..=1 << 24))]
    pub size: u32,

    /// 1 for stored messages (at least once), 0 for transient messages (at most once)
    #[arg(long, help_heading = MESSAGES, value_name = "0|1", default_value_t = 1,
          value_parser = clap::value_parser!(u8).range(0..=1))]
    pub qos: u8,

    /// Prefix for generated user and room names: 1-64 characters from A-Z a-z 0-9 . _ -
    #[arg(long, value_name = "TEXT", default_value = "bench")]
    pub user_prefix: String,

    /// Number included in generated names, which determines the nodes that own them. Default:
    /// random
    #[arg(long, value_name = "N", default_value_t = rand::random(), hide_default_value = true)]
    pub seed: u32,

    /// Print the report as JSON instead of a table
    #[arg(long, help_heading = OUTPUT)]
    pub json: bool,

    /// Print progress to standard error every second. Default: on if standard error is a terminal
    #[arg(long, help_heading = OUTPUT, overrides_with = "no_progress")]
    pub progress: bool,

    /// Do not print progress
    #[arg(long, help_heading = OUTPUT, overrides_with = "progress")]
    pub no_progress: bool,

    /// Allow testing nodes on other machines
    #[arg(long)]
    pub yes: bool,
}

/// The type of load to generate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Send as fast as receipts arrive
    Closed,
    /// Send at a fixed rate
    Open,
    /// Hold idle connections
    Idle,
    /// Open connections as fast as possible
    Storm,
}

impl BenchArgs {
    /// Returns the peak number of connections that the test opens.
    pub fn connections_max(&self) -> usize {
        match self.mode {
            Mode::Closed | Mode::Open => self.senders.get() + self.receivers.get(),
            Mode::Idle | Mode::Storm => self.connections.get() as usize,
        }
    }

    /// Generates a user or room name. Runs with different seeds never share a name.
    pub fn name(&self, kind: &str, number: usize) -> String {
        format!("{}-{}-{kind}{number}", self.user_prefix, self.seed)
    }

    /// Validates the constraints that clap cannot express.
    pub fn check(&self) -> Result<(), Failure> {
        if self.everyone && self.qos > 0 {
            return Err(rejected(
                "--everyone requires --qos 0, because broadcasts are not stored",
            ));
        }
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if !(1..=64).contains(&self.user_prefix.len()) || !self.user_prefix.bytes().all(is_allowed)
        {
            return Err(rejected(
                "--user-prefix must be 1-64 characters from A-Z a-z 0-9 . _ -",
            ));
        }
        if self.duration.is_zero() || self.connect_timeout.is_zero() {
            return Err(rejected(
                "--duration and --connect-timeout must be greater than 0",
            ));
        }
        match self.node.iter().find(|node| !node.is_loopback()) {
            Some(node) if !self.yes => Err(rejected(format!(
                "{node} is not on this machine, and a load test could take it down; pass --yes \
                 to proceed"
            ))),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        args: BenchArgs,
    }

    fn parse_args(line: &str) -> BenchArgs {
        let words = ["bench"].into_iter().chain(line.split_whitespace());
        TestCli::try_parse_from(words).unwrap().args
    }

    #[test]
    fn remote_nodes_require_the_yes_flag() {
        assert_eq!(parse_args("--node 127.0.0.1:1,[::1]:2").check(), Ok(()));
        let error = parse_args("--node 127.0.0.1:1,10.0.0.1:2").check();
        assert!(error.unwrap_err().message.contains("10.0.0.1:2"));
        assert_eq!(parse_args("--node 10.0.0.1:2 --yes").check(), Ok(()));
    }

    #[test]
    fn broadcasts_require_qos_0() {
        assert!(parse_args("--node 127.0.0.1:1 --everyone").check().is_err());
        let args = parse_args("--node 127.0.0.1:1 --everyone --qos 0");
        assert_eq!(args.check(), Ok(()));
    }
}
