//! The flags of the commands that work with any kind of node.
//!
//! Doc comments in this module become `--help` text and man pages.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::StyledStr;
use clap::{Arg, Args};
use ringpost_base::config::parse_duration;

use super::address::{AdminAddress, ClientAddress};
use super::output::LogFormat;

const CONFIGURATION: &str = "Configuration";

// The flags shared by the commands that run a node. A doc comment would replace their own.
#[derive(Debug, Args)]
pub struct ProcessArgs {
    /// Format of the log on standard error: text or json. Default: text
    ///
    /// Use RUST_LOG to set log levels. The default level is info.
    // Backticks would appear verbatim in the help output.
    #[allow(clippy::doc_markdown)]
    #[arg(long, env = "RINGPOST_LOG_FORMAT", value_name = "FORM", help_heading = "Log", value_enum,
          default_value_t = LogFormat::Text, hide_default_value = true, hide_possible_values = true)]
    pub log_format: LogFormat,

    /// Path to a TOML configuration file. Flags and environment variables take precedence. Default:
    /// none
    #[arg(long, env = "RINGPOST_CONFIG", value_name = "FILE", help_heading = CONFIGURATION)]
    pub config: Option<PathBuf>,

    /// Validate the configuration, print it as TOML with the source of each value, and exit
    #[arg(long, help_heading = CONFIGURATION)]
    pub check: bool,
}

/// Strips Markdown backticks from a setting's help, which is also its API documentation.
pub fn without_backticks(arg: Arg) -> Arg {
    let plain = |text: &StyledStr| text.to_string().replace('`', "");
    let help = arg.get_help().map_or_default(plain);
    let long_help = arg.get_long_help().map_or_else(|| help.clone(), plain);
    arg.help(help).long_help(long_help)
}

/// Show which node owns a user.
///
/// Prints each user's owner and the URL that the user's clients should connect to. All nodes return
/// the same result once they agree on the cluster's membership.
///
/// For a node of `ringpost proxy`, pass its admin address as --node, and keys as the users.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost locate --node http://127.0.0.1:7001 alice bob

Exit codes: 0 if all users were located, 1 otherwise.")]
pub struct LocateArgs {
    #[command(flatten)]
    pub server: ClientAddress,

    /// File whose first line is an API key. Required if a proxy node has --api-keys-file
    #[arg(long, value_name = "FILE")]
    pub api_key_file: Option<PathBuf>,

    /// Print one line of JSON per user instead of a table
    #[arg(long)]
    pub json: bool,

    /// Timeout for each request
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub timeout: Duration,

    /// User IDs to look up
    #[arg(value_name = "USER", required = true)]
    pub users: Vec<String>,
}

/// Show the cluster status as seen by one node.
///
/// Lists each member's ID, state, drain status, generation, weight, share of users, client URL,
/// peer address and zone. Below the table are the ring digest (identical on all nodes that agree),
/// the session count, the coordinator and voters, absent members, partitions that are unavailable
/// or being copied, and any warnings.
///
/// If the cluster is waiting for an operator, the output also shows the safe action, the
/// destructive alternative, and what that alternative would lose.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost status --node http://127.0.0.1:7201
  ringpost status --node http://127.0.0.1:7201 --json | jq '.members[] | select(.state != \"alive\")'

Exit codes: 0 on success, 1 if the request failed.")]
pub struct StatusArgs {
    #[command(flatten)]
    pub query: AdminQuery,
}

/// Remove a node from the cluster.
///
/// For `ringpost proxy`, give the peer address of a node whose machine is gone for good. Its keys
/// then stop waiting for it, and so does a node that is starting. If its app were still running,
/// those keys would be on two instances, so the command refuses a node that answers.
///
/// For `ringpost serve`, a live member transfers its clients and replicas to the other nodes, and then exits. For an
/// absent member, the command first reports what would be lost. It prints progress until the
/// removal is complete.
///
/// A removed node that is restarted joins as a new member. After --accept-loss or --force, it
/// cannot rejoin until its data directory is emptied.
#[derive(Debug, Args)]
#[command(
    args_override_self = true,
    after_help = "\
Examples:
  # Stop waiting for a proxy node whose machine is gone
  ringpost remove --node http://127.0.0.1:7201 10.0.0.3:7101

  # Remove one node of `serve`
  ringpost remove --node http://127.0.0.1:7201 n3

  # Restore the quorum after n2 and n3 were permanently lost
  ringpost remove --node http://127.0.0.1:7201 --force n2 n3

Exit codes: 0 on success, 1 if the removal was rejected or did not complete."
)]
pub struct RemoveArgs {
    #[command(flatten)]
    pub query: AdminQuery,

    /// Abandon an absent member, or a running member's missing data directory, even if it holds the
    /// only in-sync replicas of some partitions
    #[arg(long)]
    pub accept_loss: bool,

    /// Like --accept-loss, but works without a quorum. Make sure that the absent nodes have
    /// stopped: if they are only unreachable, the cluster never receives the writes that they
    /// accept
    #[arg(long)]
    pub force: bool,

    /// Also remove members whose ID is NAME with a higher trailing number, one at a time. Waits for
    /// each to stop, but does not stop it. Succeeds if no member matches. Use this after scaling
    /// down on Kubernetes
    #[arg(long, conflicts_with = "force")]
    pub and_higher: bool,

    /// ID of the node to remove, or a proxy node's peer address. For `serve`, you can list several
    /// only with --accept-loss or --force
    #[arg(value_name = "NAME", required = true)]
    pub members: Vec<String>,
}

/// Flags shared by the commands that query the admin API.
#[derive(Debug, Args)]
pub struct AdminQuery {
    #[command(flatten)]
    pub server: AdminAddress,

    /// File whose first line is an API key. Required if the node has --api-keys-file
    #[arg(long, env = "RINGPOST_API_KEY_FILE", value_name = "FILE")]
    pub api_key_file: Option<PathBuf>,

    /// Print the raw JSON response
    #[arg(long)]
    pub json: bool,

    /// Request timeout
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// Check whether a node is live or ready.
///
/// Requests /healthz from the admin port, or /readyz with --ready, and prints the response. It
/// needs no API key, and plain HTTP works even if the node has --admin-tls-cert. Use it for health
/// checks where curl is not available, such as in the container image.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Check that the node on the default ports is up
  ringpost health

  # Check that another node is ready for traffic
  ringpost health --ready --node http://127.0.0.1:7202

Exit codes: 0 if the check passed, 1 if it failed or the node did not respond.")]
pub struct HealthArgs {
    #[command(flatten)]
    pub server: AdminAddress,

    /// Check readiness instead of liveness: the node has joined its cluster, has taken over the
    /// users that it owns, and is not draining
    #[arg(long)]
    pub ready: bool,

    /// Request timeout
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    pub timeout: Duration,
}
