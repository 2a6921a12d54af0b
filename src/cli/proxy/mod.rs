//! `ringpost proxy`: validates the configuration, and runs a node or its keeper.

pub mod command;

use std::convert::Infallible;
use std::process::ExitCode;
use std::sync::Arc;

use ringpost_base::config::ConfigError;
use ringpost_net::credentials::check_certificates;
use ringpost_proxy::command::link::{self, Order, Report};
use ringpost_proxy::command::{check_program, keeper};
use ringpost_proxy::rules::lifecycle::Event;
use ringpost_proxy::rules::roster::Memory;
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
        process::print_checked(&id, node, settings, warnings(&config, settings))
    } else if config.runs_app() && !link::has_keeper() {
        run_keeper(&config, signals.listen_for_app(), format).await
    } else {
        run_node(config, signals.listen(), settings, format).await
    }
}

fn warnings(config: &ProxyConfig, settings: &Settings) -> Vec<String> {
    const UNUSED: &str = "--suspicion-timeout has no effect on a proxy node; see --failover";
    let mut warnings = config.node.conflict_warnings();
    warnings.extend((!settings.is_default("suspicion_timeout")).then(|| UNUSED.to_owned()));
    warnings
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
    let log = process::prepare(
        &config.node,
        settings,
        format,
        sockets,
        warnings(&config, settings),
    )?;
    let controls = Arc::new(Controls::new(settings, log));
    let (events, received) = mpsc::unbounded_channel();
    let mut process = Process {
        events,
        received,
        reports: watch::Sender::default(),
        keeper: None,
    };
    let (peer_port, mut memory) = if config.runs_app() {
        let ((reporter, mut orders), peer_port) = link::accept().map_err(cannot_start)?;
        let first = orders.receive().await;
        let (memory, is_stopping) = first.ok_or_else(|| cannot_start("its keeper has died"))?;
        if is_stopping {
            let _ = process.events.send(Event::Stop);
        }
        process.keeper = Some((reporter, orders));
        (peer_port, memory)
    } else {
        (
            ProxyNode::bind_peer_port(&config).map_err(cannot_start)?,
            Memory::default(),
        )
    };
    loop {
        let controls = Arc::clone(&controls);
        let node = ProxyNode::start(
            config.clone(),
            (&peer_port, memory),
            &process.reports,
            controls,
        );
        let code = process
            .run(&node.map_err(cannot_start)?, &mut requests)
            .await?;
        // A keeper replaces a node that was fenced. Without an app to end, this process can do that.
        let report = process.reports.borrow().clone();
        if report.is_stopping || config.runs_app() {
            return Ok(code);
        }
        memory = report.memory;
    }
}

/// Connects a node to the signals and the keeper of its process.
struct Process {
    events: mpsc::UnboundedSender<Event>,
    received: mpsc::UnboundedReceiver<Event>,
    reports: watch::Sender<Report>,
    keeper: Option<link::End>,
}

impl Process {
    async fn run(&mut self, node: &ProxyNode, requests: &mut Requests) -> CommandResult {
        // The ready line must precede anything that the app prints.
        process::announce_and_wait(node.ready()).await;
        // The receiver outlives every sender.
        let send = |event| _ = self.events.send(event);
        let obey = |order| match order {
            Order::Stop => {
                process::notify_stopping();
                send(Event::Stop);
            }
            Order::Abort => send(Event::Abort),
            Order::Reload => node.reload(),
        };
        let (has_keeper, mut abort_code) = (self.keeper.is_some(), None);
        let signaled = async {
            loop {
                obey(match requests.next().await {
                    Request::Abort(code) if !has_keeper => {
                        abort_code = Some(code);
                        Order::Abort
                    }
                    // The keeper counts the signals, of which `pkill` sends one to each of us.
                    Request::Stop | Request::Abort(_) => Order::Stop,
                    Request::Reload => Order::Reload,
                });
            }
        };
        let (mut reporter, orders) = self.keeper.take().unzip();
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
        let mut latest = self.reports.subscribe();
        let reporting = async {
            while let Some(reporter) = &mut reporter {
                let report = latest.borrow_and_update().clone();
                reporter.send(&report).await;
                let _ = latest.changed().await;
            }
            std::future::pending::<Infallible>().await
        };
        let outcome = tokio::select! {
            biased;
            never = reporting => match never {},
            never = signaled => never,
            never = ordered => match never {},
            outcome = node.run(&mut self.received) => outcome,
            never = process::notify_readiness(|| node.why_not_ready()) => match never {},
        };
        if let Some(reporter) = &mut reporter {
            let report = self.reports.borrow().clone();
            reporter.send(&report).await;
        }
        let code = outcome.map_err(|error| {
            error!(%error, "the node stopped");
            error.to_string()
        })?;
        Ok(ExitCode::from(abort_code.unwrap_or(code)))
    }
}
