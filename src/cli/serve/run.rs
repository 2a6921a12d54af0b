//! `ringpost serve`: validates the configuration, and runs a node.

use std::pin::pin;
use std::process::ExitCode;

use ringpost::config::{Config, ConfigError};
use ringpost::{Node, Ready, RunError};
use tracing::{error, info};

use super::access;
use super::args::ServeArgs;
use crate::cli::controls::Controls;
use crate::cli::outcome::{CommandResult, rejected};
use crate::cli::output::flush_log;
use crate::cli::process::{self, Request, Requests, Signals};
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
    supervise(config, signals.listen(), on_start).await
}

/// Starts a node, and runs it until it fails or has drained. `on_start` is called once it is
/// listening.
async fn supervise(
    config: Config,
    mut requests: Requests,
    on_start: impl FnOnce(&Node),
) -> CommandResult {
    let mut starting = pin!(Node::start(config));
    let mut is_reload_due = false;
    let started = loop {
        tokio::select! {
            started = &mut starting => break started,
            request = requests.next() => match request {
                Request::Reload => is_reload_due = true,
                Request::Stop | Request::Abort(_) => return Ok(ExitCode::SUCCESS),
            },
        }
    };
    let node = started.map_err(|error| format!("the node cannot start: {error}"))?;
    on_start(&node);
    if is_reload_due {
        node.reload();
    }
    let why_not_ready = || node.why_not_ready().map(str::to_owned);
    tokio::select! {
        result = node.wait() => return to_command_result(result),
        _ = next_stop(&mut requests, &node) => {}
        () = node.dismissed() => info!("draining because an operator is removing this node"),
        never = process::notify_readiness(why_not_ready) => match never {},
    }
    process::notify_stopping();
    let aborted = async {
        loop {
            if let Request::Abort(exit_code) = next_stop(&mut requests, &node).await {
                return exit_code;
            }
        }
    };
    tokio::select! {
        () = node.drain() => match node.wait().await {
            // A replacement process with the same ID may start during the drain.
            Err(RunError::Replaced { .. }) => Ok(ExitCode::SUCCESS),
            result => to_command_result(result),
        },
        exit_code = aborted => {
            flush_log();
            std::process::exit(exit_code.into())
        }
    }
}

/// Reloads the node's keys, certificates and rules on request, until it is asked to stop.
async fn next_stop(requests: &mut Requests, node: &Node) -> Request {
    loop {
        match requests.next().await {
            Request::Reload => node.reload(),
            stop => return stop,
        }
    }
}

fn to_command_result(result: Result<(), RunError>) -> CommandResult {
    result.map(|()| ExitCode::SUCCESS).map_err(|error| {
        error!(%error, "the node stopped");
        error.to_string().into()
    })
}
