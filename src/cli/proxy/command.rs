//! What `proxy` contributes to the command line.

use clap::Args;
use ringpost_proxy::{ProxyConfig, ProxySettings};

use crate::cli::args::{ProcessArgs, without_backticks};
use crate::cli::node_command::NodeCommand;

/// Put your own HTTP or WebSocket server on the ring.
///
/// Run one node beside each instance of your app. All requests with the same key, such as a user or
/// a room, reach the same instance, whichever node they arrive at. When a key moves, its
/// WebSockets are closed with 1012, and the old instance gets --handoff-delay to save it before the
/// new one sees a request.
///
/// Your app can send a request to any key's instance through /v1/keys/KEY/PATH on the admin port,
/// and to all instances through /v1/all/PATH.
///
/// Logs go to standard error. Once the node is listening, it prints its bound addresses to standard
/// output as one line of JSON: {"ready":true,"id":…,"url":…,"peer":…,"admin":…}.
///
/// SIGTERM or SIGINT takes the node out of the ring and hands off its keys, which takes
/// --handoff-delay and at most 10 seconds more. Keep the app running until the node has exited. A
/// second signal stops it immediately. SIGHUP reloads keys and certificates.
#[derive(Debug, Args)]
#[command(
    allow_negative_numbers = true,
    after_help = "\
Every flag can also be set with an environment variable (RINGPOST_UPSTREAM) or with a key in the
--config file (upstream), where lists are arrays.

Examples:
  # Run two nodes on one machine, for instances of an app on ports 3001 and 3002
  S=127.0.0.1:7101,127.0.0.1:7102
  ringpost proxy --upstream 127.0.0.1:3001 --key query:user --seeds $S &
  ringpost proxy --upstream 127.0.0.1:3002 --key query:user --seeds $S --listen 127.0.0.1:7002 \\
                 --peer-listen 127.0.0.1:7102 --admin-listen 127.0.0.1:7202 &
  ringpost status
  ringpost locate --node http://127.0.0.1:7201 alice

Exit codes: 0 after a drain, 1 if the node fails, 2 if the configuration is invalid."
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
    required: &[
        (
            "upstream",
            "give your app's address, such as 127.0.0.1:3000",
        ),
        ("key", "say where a request has its key, such as query:user"),
    ],
    full_help: "ringpost proxy --help",
    shorten_help: std::convert::identity,
    defaults_within: ProxyConfig::defaults_within,
};

/// For `ringpost --help`.
pub const EXAMPLES: &str =
    "  # Put your own WebSocket server on the ring, keyed by the ?user= parameter
  ringpost proxy --upstream 127.0.0.1:3000 --key query:user";
