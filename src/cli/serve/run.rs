//! `ringpost serve`: validates the configuration, and runs a node.

use ringpost::config::ConfigError;
use ringpost::{Node, Ready, RunError};

use super::access;
use super::args::ServeArgs;
use crate::cli::controls::Controls;
use crate::cli::outcome::{CommandResult, rejected};
use crate::cli::process::{self, Signals, Supervised};
use crate::cli::settings::Settings;

/// Validates the configuration and, unless `--check` is set, runs the node until it exits.
/// `announce` is called once the node is listening.
pub async fn run(
    args: ServeArgs,
    settings: &Settings,
    announce: impl FnOnce(&Ready),
) -> CommandResult {
    let signals = Signals::install();
    let config = args.node;
    let rejection =
        |error: ConfigError| rejected(settings.rejection(error.key, &error.value, &error.reason));
    Node::check(&config).map_err(rejection)?;
    if args.process.check {
        Node::check_environment(&config).map_err(rejection)?;
        let mut warnings = config.warnings();
        warnings.extend(Node::check_key_urls(&config).await.map_err(rejection)?);
        let rules = config
            .access
            .rules
            .iter()
            .filter_map(|file| access::rules(file).ok());
        warnings.extend(rules.flat_map(|rules| rules.warnings(config.users.anonymous)));
        return process::print_checked(&config.id, &config, settings, warnings);
    }
    let sockets = config.connections.connections_max;
    let log = process::prepare(
        &config,
        settings,
        args.process.log_format,
        sockets,
        config.conflict_warnings(),
    )?;
    let on_start = |node: &Node| {
        node.offer_controls(Controls::new(settings, log));
        announce(node.ready());
    };
    process::supervise(Node::start(config), signals, on_start).await
}

impl Supervised for Node {
    fn why_not_ready(&self) -> Option<String> {
        self.why_not_ready().map(str::to_owned)
    }

    fn reload(&self) {
        self.reload();
    }

    async fn dismissed(&self) {
        self.dismissed().await;
    }

    async fn drain(&self) {
        self.drain().await;
    }

    async fn wait(&self) -> Result<(), RunError> {
        self.wait().await
    }
}
