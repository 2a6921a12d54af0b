//! What `proxy` contributes to the command line.

use clap::Args;
use ringpost_proxy::{ProxyConfig, ProxySettings};

use crate::cli::args::{ProcessArgs, without_backticks};
use crate::cli::node_command::NodeCommand;

/// Put your own HTTP or WebSocket server on the ring.
///
/// Run each instance of your app as the command of a node. All requests with the same key, such as a
/// user or a room, reach the same instance, whichever node they arrive at. A key moves only once its
/// old instance has let go of it, which by default means that the app has exited.
///
/// The app gets the port to listen on in PORT, and the node's admin URL in RINGPOST_ADMIN_URL. It
/// must have a single worker, and save on SIGTERM as it would alone.
///
/// Your app can send a request to any key's instance through /v1/keys/KEY/PATH on the admin port,
/// and to all instances through /v1/all/PATH.
///
/// Logs go to standard error. Once the node is listening, it prints its bound addresses to standard
/// output as one line of JSON: {"ready":true,"id":…,"url":…,"peer":…,"admin":…}.
///
/// SIGTERM or SIGINT takes the node out of the ring. After --drain-timeout, it closes its WebSockets
/// with 1001, waits for --handoff-delay, sends SIGTERM to the app, and exits when the app has. With
/// --handoff-path, it first moves its keys one by one. A second signal kills the app. SIGHUP reloads keys and certificates.
// Backticks would appear verbatim in the help output.
#[allow(clippy::doc_markdown)]
#[derive(Debug, Args)]
#[command(
    allow_negative_numbers = true,
    after_help = "\
Every flag can also be set with an environment variable (RINGPOST_DRAIN_TIMEOUT) or with a key in
the --config file (drain_timeout), where lists are arrays.

Examples:
  # Run two instances of an app on one machine
  S=127.0.0.1:7101,127.0.0.1:7102
  ringpost proxy --key query:user --seeds $S -- node server.js &
  ringpost proxy --key query:user --seeds $S --listen 127.0.0.1:7002 \\
                 --peer-listen 127.0.0.1:7102 --admin-listen 127.0.0.1:7202 -- node server.js &
  ringpost status
  ringpost locate --node http://127.0.0.1:7201 alice

Exit codes: the app's, or 0 if it died of the node's SIGTERM; 1 if the node fails; 2 if the
configuration is invalid."
)]
#[command(mut_args(without_backticks))]
pub struct ProxyArgs {
    #[command(flatten)]
    pub node: ProxySettings,

    #[command(flatten)]
    pub process: ProcessArgs,
}

pub const NODE_COMMAND: NodeCommand = NodeCommand {
    name: "proxy",
    required: &[("key", "say where a request has its key, such as query:user")],
    full_help: "ringpost proxy --help",
    // Only the gossip of `serve` has a suspicion timeout.
    shorten_help: |command| command.mut_arg("suspicion_timeout", |arg| arg.hide(true)),
    defaults_within: ProxyConfig::defaults_within,
};

/// For `ringpost --help`.
pub const EXAMPLES: &str =
    "  # Put your own WebSocket server on the ring, keyed by the ?user= parameter
  ringpost proxy --key query:user -- node server.js";
