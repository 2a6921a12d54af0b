//! `ringpost proxy`: validates the configuration, and runs a proxy node.

pub mod command;

use ringpost::RunError;
use ringpost_base::config::ConfigError;
use ringpost_net::credentials::check_certificates;
use ringpost_proxy::{ProxyConfig, ProxyNode};

use self::command::ProxyArgs;
use super::controls::Controls;
use super::outcome::{CommandResult, rejected};
use super::process::{self, Signals, Supervised};
use super::settings::Settings;

/// Validates the configuration and, unless `--check` is set, runs the node until it exits.
pub async fn run(args: ProxyArgs, settings: &Settings) -> CommandResult {
    let signals = Signals::install();
    let config = ProxyConfig::from(args.node);
    let rejection =
        |error: ConfigError| rejected(settings.rejection(error.key, &error.value, &error.reason));
    let id = ProxyNode::check(&config).map_err(rejection)?;
    let node = &config.node;
    if args.process.check {
        check_certificates(node).map_err(rejection)?;
        return process::print_checked(&id, node, settings, node.conflict_warnings());
    }
    // Each client's connection is paired with one to the app or to a peer.
    let sockets = node.connections.connections_max.saturating_mul(2);
    let log = process::prepare(
        node,
        settings,
        args.process.log_format,
        sockets,
        node.conflict_warnings(),
    )?;
    let start = async { ProxyNode::start(config, Controls::new(settings, log)) };
    process::supervise(start, signals, |node| process::announce(node.ready())).await
}

impl Supervised for ProxyNode {
    fn why_not_ready(&self) -> Option<String> {
        self.why_not_ready()
    }

    fn reload(&self) {
        self.reload();
    }

    /// A proxy node stores nothing, so an operator simply stops it.
    async fn dismissed(&self) {
        std::future::pending::<()>().await;
    }

    async fn drain(&self) {
        self.drain().await;
    }

    async fn wait(&self) -> Result<(), RunError> {
        self.wait().await
    }
}
