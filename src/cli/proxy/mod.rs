//! `ringpost proxy`: validates the configuration, and runs a node or its keeper.

pub mod command;

use std::convert::Infallible;
use std::process::ExitCode;

use ringpost_base::config::ConfigError;
use ringpost_net::credentials::check_certificates;
use ringpost_proxy::command::link::{self, Order, Report};
use ringpost_proxy::command::{check_program, keeper};
use ringpost_proxy::rules::lifecycle::Event;
use ringpost_proxy::{ProxyConfig, ProxyNode};
use tokio::sync::{mpsc, watch};
use tracing::{error, warn};
use tracing_subscriber::filter::LevelFilter;

use self::command::ProxyArgs;
use super::controls::Controls;
use super::outcome::{CommandResult, Failure, rejected};
use super::output::{LogFormat, start_log};
use super::process::{self, Request, Requests, Signals};
use super::settings::Settings;

/// Validates the configuration and, unless `--check` is set, runs until the node has stopped.
pub async fn run(args: ProxyArgs, settings: &Settings) -> CommandResult {
    link::leave_terminal();
    let signals = Signals::install();
    let rejection =
        |error: ConfigError| rejected(settings.rejection(error.key, &error.value, &error.reason));
    let config = ProxyConfig::try_from(args.node).map_err(rejection)?;
    let id = ProxyNode::check(&config).map_err(rejection)?;
    check_program(&config).map_err(rejected)?;
    if let Some(file) = &args.process.config
        && config.runs_app()
        && !file.is_file()
    {
        let reason = "with a command, it must be a regular file, because each node reads it again";
        return Err(rejection(ConfigError::new(
            "config",
            file.display(),
            reason,
        )));
    }
    let (node, format) = (&config.node, args.process.log_format);
    if args.process.check {
        check_certificates(node).map_err(rejection)?;
        process::print_checked(&id, node, settings, node.conflict_warnings())
    } else if config.runs_app() && !link::has_keeper() {
        run_keeper(&config, signals.listen_for_app(), format).await
    } else {
        run_node(config, signals.listen(), settings, format).await
    }
}

fn cannot_start(error: impl std::fmt::Display) -> Failure {
    format!("the node cannot start: {error}").into()
}

async fn run_keeper(
    config: &ProxyConfig,
    mut requests: Requests,
    format: LogFormat,
) -> CommandResult {
    start_log(LevelFilter::INFO, format).map_err(rejected)?;
    let peer_port = ProxyNode::bind_peer_port(config).map_err(cannot_start)?;
    let (orders, received) = mpsc::unbounded_channel();
    let ordering = async {
        loop {
            let _ = orders.send(match requests.next().await {
                Request::Stop => Order::Stop,
                Request::Abort(_) => Order::Abort,
                Request::Reload => Order::Reload,
            });
        }
    };
    tokio::select! {
        code = keeper::keep(peer_port, received) => Ok(code.map_err(cannot_start)?.into()),
        code = ordering => code,
    }
}

async fn run_node(
    config: ProxyConfig,
    mut requests: Requests,
    settings: &Settings,
    format: LogFormat,
) -> CommandResult {
    // Each client's connection is paired with one to the app or to a peer.
    let sockets = config.node.connections.connections_max.saturating_mul(2);
    let warnings = config.node.conflict_warnings();
    let log = process::prepare(&config.node, settings, format, sockets, warnings)?;
    let (keeper, peer_port) = if config.runs_app() {
        let (keeper, peer_port) = link::accept().map_err(cannot_start)?;
        (Some(keeper), peer_port)
    } else {
        (
            None,
            ProxyNode::bind_peer_port(&config).map_err(cannot_start)?,
        )
    };
    let is_sidecar = keeper.is_none();
    let node = ProxyNode::start(config, &peer_port, Controls::new(settings, log));
    let node = node.map_err(cannot_start)?;
    process::announce(node.ready());

    let (events, mut received) = mpsc::unbounded_channel();
    // The receiver outlives every sender.
    let send = |event| _ = events.send(event);
    let obey = |order| match order {
        Order::Stop => {
            process::notify_stopping();
            send(Event::Stop);
        }
        Order::Abort => send(Event::Abort),
        Order::Reload => node.reload(),
    };
    let mut abort_code = None;
    let signaled = async {
        loop {
            obey(match requests.next().await {
                Request::Abort(code) if is_sidecar => {
                    abort_code = Some(code);
                    Order::Abort
                }
                // The keeper counts the signals, of which `pkill` sends one to each of us.
                Request::Stop | Request::Abort(_) => Order::Stop,
                Request::Reload => Order::Reload,
            });
        }
    };
    let (mut reporter, orders) = keeper.unzip();
    let ordered = async {
        if let Some(mut orders) = orders {
            while let Some(order) = orders.receive().await {
                obey(order);
            }
            warn!("the keeper has died: ending the app");
            send(Event::KeeperLost);
        }
        std::future::pending::<Infallible>().await
    };
    let (reports, mut latest) = watch::channel(Report::default());
    let reporting = async {
        while let Some(reporter) = &mut reporter {
            let report = latest.borrow_and_update().clone();
            reporter.send(&report).await;
            let _ = latest.changed().await;
        }
        std::future::pending::<Infallible>().await
    };
    let outcome = tokio::select! {
        outcome = node.run(&mut received, &reports) => outcome,
        never = signaled => never,
        never = ordered => match never {},
        never = reporting => match never {},
        never = process::notify_readiness(|| node.why_not_ready()) => match never {},
    };
    if let Some(reporter) = &mut reporter {
        let report = reports.borrow().clone();
        reporter.send(&report).await;
    }
    let code = outcome.map_err(|error| {
        error!(%error, "the node stopped");
        error.to_string()
    })?;
    Ok(ExitCode::from(abort_code.unwrap_or(code)))
}
