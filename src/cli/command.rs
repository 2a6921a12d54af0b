//! The subcommands of this build.

use clap::Parser;

use super::args::{HealthArgs, LocateArgs, RemoveArgs, StatusArgs};
use super::manual::{CompletionsArgs, ManArgs};

/// A consistent-hash-ring WebSocket cluster with no broker.
///
/// Identical nodes discover each other by gossip, and each computes which node owns each user or
/// room. A client can connect to any node.
#[derive(Debug, Parser)]
#[command(name = "ringpost", version, after_help = after_help())]
pub enum Cli {
    #[cfg(feature = "proxy")]
    Proxy(Box<super::proxy::command::ProxyArgs>),
    #[cfg(feature = "serve")]
    #[command(flatten)]
    Serve(super::serve::command::Command),
    Locate(LocateArgs),
    Status(StatusArgs),
    Health(HealthArgs),
    Remove(RemoveArgs),
    Completions(CompletionsArgs),
    Man(ManArgs),
}

fn after_help() -> String {
    let examples: &[&str] = &[
        #[cfg(feature = "proxy")]
        super::proxy::command::EXAMPLES,
        #[cfg(feature = "serve")]
        super::serve::command::EXAMPLES,
    ];
    format!(
        "Examples:\n{}\n\nExit codes: 0 on success, 1 on failure, 2 if the arguments or \
         configuration are invalid.",
        examples.join("\n\n")
    )
}
