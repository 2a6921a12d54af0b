//! The flags of `ringpost bench`, and which combinations are refused.

use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use crate::cli::outcome::{Failure, rejected};
use clap::{Args, ValueEnum};
use ringpost::client::{RootCertificates, Target};
use ringpost::config::parse_duration;
use serde::Serialize;

use crate::cli::address::root_certificates;

/// The least `--size`: enough for the longest numbers in a body.
pub const BODY_BYTES_MIN: usize = 48;

const MESSAGES: &str = "Messages (closed and open)";
const CONNECTIONS: &str = "Connections (idle and storm)";
const OUTPUT: &str = "Output";

/// Put a running cluster under load and measure it.
///
/// closed: each sender has up to --window messages without a receipt; measures throughput. open: messages are sent at a
/// fixed --rate, even if receipts are late, and latency counts from the time when a message was due; measures the
/// latency at that rate. idle: opens --connections and holds them. storm: opens --connections as fast as possible, and
/// closes them.
///
/// With --rooms the receivers are members of rooms, and each message goes to a whole room; with --everyone each message
/// goes to all receivers.
///
/// closed and open compare accepted messages with delivered ones: lost, repeated and reordered messages are counted,
/// and each makes the exit code 1.
#[derive(Debug, Clone, Args)]
#[allow(clippy::struct_excessive_bools, reason = "each is a flag")]
#[command(after_help = "\
Examples:
  ringpost bench --node 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003 --duration 30s
  ringpost bench --node 127.0.0.1:7001 --mode open --rate 10000 --json | jq .latency_us
  ringpost bench --node 127.0.0.1:7001 --rooms 1 --receivers 1000 --senders 10
  ringpost bench --node 127.0.0.1:7001 --mode idle --connections 10000 --duration 60s
  ringpost bench --node 127.0.0.1:7001 --mode storm --connections 5000

Users are named PREFIX-SEED-s0, … (senders), -r0, … (receivers) and -c0, … (connections), rooms
PREFIX-SEED-room0, …. The nodes need --insecure-users, and for --everyone --clients-may-broadcast. They
also need --message-rate 1000000 --message-burst 1000000, because a sender sends more than a client
may; otherwise messages fail with rate_limited. Nodes on other machines limit the connections and
handshakes of one address: see --exempt-networks. Every connection needs a file descriptor
(ulimit -n). Ctrl-C ends the test with a report; a second one does not wait for missing receipts and
deliveries.

Exit codes: 0 it worked and no message was lost, repeated or out of order, 1 otherwise, 2 the command
line was refused.")]
pub struct BenchArgs {
    /// The nodes' client addresses (--listen); sessions begin at them in turn
    #[arg(long, value_name = "URL,…", value_delimiter = ',', required = true)]
    pub node: Vec<Target>,

    /// Root certificates in PEM for wss:// nodes. Default: those of the system
    #[arg(long, value_name = "FILE", value_parser = root_certificates)]
    pub ca: Option<RootCertificates>,

    /// Kind of load
    #[arg(long, value_enum, default_value_t = Mode::Closed)]
    pub mode: Mode,

    /// Number of users who send, each over one connection
    #[arg(long, help_heading = MESSAGES, value_name = "N", default_value = "50")]
    pub senders: NonZeroUsize,

    /// Number of users who receive; each sender writes to up to 16 of them in turn
    #[arg(long, help_heading = MESSAGES, value_name = "N", default_value = "50")]
    pub receivers: NonZeroUsize,

    /// Send to this many rooms instead of single users. The receivers are shared out among them
    #[arg(long, help_heading = MESSAGES, value_name = "N", conflicts_with = "everyone")]
    pub rooms: Option<NonZeroUsize>,

    /// Send to everyone, with --qos 0
    #[arg(long, help_heading = MESSAGES)]
    pub everyone: bool,

    /// Messages that a sender may have without a receipt (closed)
    #[arg(long, help_heading = MESSAGES, value_name = "N", default_value = "16")]
    pub window: NonZeroUsize,

    /// Messages a second, of all senders together (open)
    #[arg(long, help_heading = MESSAGES, value_name = "N", default_value = "10000")]
    pub rate: NonZeroU32,

    /// Number of connections
    #[arg(long, help_heading = CONNECTIONS, value_name = "N", default_value = "5000")]
    pub connections: NonZeroU32,

    /// Connections opened a second (idle)
    #[arg(long, help_heading = CONNECTIONS, value_name = "N", default_value = "1000")]
    pub connect_rate: NonZeroU32,

    /// Handshakes at the same time
    #[arg(long, value_name = "N", default_value = "256")]
    pub connect_concurrency: NonZeroUsize,

    /// Time limit of one handshake, redirects included
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub connect_timeout: Duration,

    /// Length of the measured time; idle: time for which connections are held; storm: time limit for opening new ones
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub duration: Duration,

    /// Time of sending before the measured time
    #[arg(long, help_heading = MESSAGES, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    pub warmup: Duration,

    /// Longest wait for receipts and deliveries after the last send
    #[arg(long, help_heading = MESSAGES, value_name = "TIME", default_value = "5s", value_parser = parse_duration)]
    pub grace: Duration,

    /// Size of a message's body
    #[arg(long, help_heading = MESSAGES, value_name = "BYTES", default_value_t = 128,
          value_parser = clap::value_parser!(u32).range(BODY_BYTES_MIN as i64..=1 << 24))]
    pub size: u32,

    /// 1: kept until acknowledged; 0: at most once
    #[arg(long, help_heading = MESSAGES, value_name = "0|1", default_value_t = 1,
          value_parser = clap::value_parser!(u8).range(0..=1))]
    pub qos: u8,

    /// Beginning of all users' names: 1 to 64 of A-Z a-z 0-9 . _ -
    #[arg(long, value_name = "TEXT", default_value = "bench")]
    pub user_prefix: String,

    /// Part of the users' names, and so decides which nodes own them. Default: random
    #[arg(long, value_name = "N", default_value_t = rand::random(), hide_default_value = true)]
    pub seed: u32,

    /// Print one JSON object instead of a table
    #[arg(long, help_heading = OUTPUT)]
    pub json: bool,

    /// Print a line a second to standard error. Default: if that is a terminal
    #[arg(long, help_heading = OUTPUT, overrides_with = "no_progress")]
    pub progress: bool,

    /// Print no line a second
    #[arg(long, help_heading = OUTPUT, overrides_with = "progress")]
    pub no_progress: bool,

    /// Also load nodes that are not on this machine
    #[arg(long)]
    pub yes: bool,
}

/// The kind of load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Messages as fast as receipts allow
    Closed,
    /// Messages at a fixed rate
    Open,
    /// Connections that do nothing
    Idle,
    /// Connections that come all at once
    Storm,
}

impl BenchArgs {
    /// Returns the most connections that the test has open at once.
    pub fn connections_max(&self) -> usize {
        match self.mode {
            Mode::Closed | Mode::Open => self.senders.get() + self.receivers.get(),
            Mode::Idle | Mode::Storm => self.connections.get() as usize,
        }
    }

    /// Returns the name of a user or room. Runs with different seeds share no names.
    pub fn name(&self, kind: &str, number: usize) -> String {
        format!("{}-{}-{kind}{number}", self.user_prefix, self.seed)
    }

    /// Checks combinations of flags.
    pub fn check(&self) -> Result<(), Failure> {
        if self.everyone && self.qos > 0 {
            return Err(rejected(
                "--everyone needs --qos 0: messages to everyone are not kept",
            ));
        }
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if !(1..=64).contains(&self.user_prefix.len()) || !self.user_prefix.bytes().all(is_plain) {
            return Err(rejected(
                "--user-prefix must be 1 to 64 of A-Z a-z 0-9 . _ -",
            ));
        }
        if self.duration.is_zero() || self.connect_timeout.is_zero() {
            return Err(rejected(
                "--duration and --connect-timeout must be longer than 0",
            ));
        }
        match self.node.iter().find(|node| !node.is_loopback()) {
            Some(node) if !self.yes => Err(rejected(format!(
                "{node} is not on this machine, and a load test can put it out of service; --yes allows it"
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
    struct Line {
        #[command(flatten)]
        args: BenchArgs,
    }

    fn parsed(line: &str) -> BenchArgs {
        let words = ["bench"].into_iter().chain(line.split_whitespace());
        Line::try_parse_from(words).unwrap().args
    }

    #[test]
    fn nodes_on_other_machines_need_a_flag() {
        assert_eq!(parsed("--node 127.0.0.1:1,[::1]:2").check(), Ok(()));
        let error = parsed("--node 127.0.0.1:1,10.0.0.1:2").check();
        assert!(error.unwrap_err().sentence.contains("10.0.0.1:2"));
        assert_eq!(parsed("--node 10.0.0.1:2 --yes").check(), Ok(()));
    }

    #[test]
    fn messages_to_everyone_need_qos_0() {
        assert!(parsed("--node 127.0.0.1:1 --everyone").check().is_err());
        let args = parsed("--node 127.0.0.1:1 --everyone --qos 0");
        assert_eq!(args.check(), Ok(()));
    }
}
