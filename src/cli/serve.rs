//! `ringpost serve`: one node, from its configuration to its end.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use ringpost::config::ConfigError;
use ringpost::{Config, Node, Ready, RunError};
use tokio::sync::mpsc;
use tracing::{error, info, warn};
use tracing_subscriber::filter::LevelFilter;

use super::access;
use super::args::ServeArgs;
use super::controls::Controls;
use super::open_files::raise_open_files;
use super::outcome::{CommandResult, rejected};
use super::output::{complain_as, flush_log, log_filter, print, print_in_background, start_log};
use super::settings::{Settings, misspelt};
use super::signals::{reload_signals, signals};
use super::terminal;

/// Checks the configuration, and runs the node until it ends unless only the check was asked for.
pub async fn run(args: ServeArgs, settings: &Settings) -> CommandResult {
    // Before any file is read, so that these signals do not end a node that is starting.
    let hangup = terminal::hangup();
    let reloads = reload_signals();
    let config = args.node;
    let rejection =
        |error: ConfigError| rejected(settings.rejection(error.key, &error.value, &error.reason));
    Node::check(&config).map_err(rejection)?;
    let misspelt = misspelt(std::env::vars_os().map(|(name, _)| name));
    if args.check {
        Node::check_environment(&config).map_err(rejection)?;
        log_filter(LevelFilter::INFO).map_err(rejected)?;
        let rules = config
            .access
            .rules
            .iter()
            .filter_map(|file| access::rules(file).ok());
        let of_rules = rules.flat_map(|rules| rules.warnings(config.users.anonymous));
        let of_urls = Node::check_key_urls(&config).await.map_err(rejection)?;
        let warnings = config.warnings().into_iter().chain(misspelt).chain(of_urls);
        for warning in warnings.chain(of_rules).chain(foreign_addresses(&config)) {
            // Like the output on standard output, this is TOML.
            complain_as("# warning: ", &warning);
        }
        let (id, toml) = (&config.id, settings.to_toml());
        print(&format!("# ok: {id} can start with this\n{toml}"));
        return Ok(ExitCode::SUCCESS);
    }
    let log = start_log(LevelFilter::INFO, args.log_format).map_err(rejected)?;
    let connections = config.limits.connections_max;
    let files = raise_open_files(connections);
    // A node on a developer's machine never needs the default of --max-connections.
    let is_default = settings.is_default("max_connections");
    let is_local = config.listen.ip().to_canonical().is_loopback();
    let files = files.filter(|_| !is_default || !is_local);
    let warnings = config.contradictions().into_iter().chain(misspelt);
    for warning in warnings.chain(files) {
        warn!("{warning}");
    }
    run_node(config, Controls::new(settings, log), reloads, hangup).await
}

/// Returns a warning for each listener whose IP address this machine does not have. That is no error, because the
/// settings may be for another machine. Ports are not tried: the node may be running.
fn foreign_addresses(config: &Config) -> impl Iterator<Item = String> {
    let listeners = [
        ("listen", config.listen),
        ("peer-listen", config.peer_listen),
        ("admin-listen", config.admin_listen),
    ];
    listeners.into_iter().filter_map(|(flag, address)| {
        let error = TcpListener::bind((address.ip(), 0)).err()?;
        (error.kind() == ErrorKind::AddrNotAvailable).then(|| {
            format!("--{flag} = {address}: this machine does not have this address, so the node cannot start here")
        })
    })
}

async fn run_node(
    config: Config,
    controls: Controls,
    mut reloads: mpsc::Receiver<&'static str>,
    hangup: impl Future<Output = ()>,
) -> CommandResult {
    let mut hangup = pin!(hangup);
    let mut signals = signals();
    let started = tokio::select! {
        started = Node::start(config) => started,
        _ = signals.recv() => return Ok(ExitCode::SUCCESS),
        () = &mut hangup => return Ok(ExitCode::SUCCESS),
    };
    let node = started.map_err(|error| format!("the node cannot start: {error}"))?;
    node.offer_controls(controls);
    announce(node.ready());
    let has_had_signal = tokio::select! {
        ended = node.wait() => return outcome(ended),
        Some((signal, _)) = signals.recv() => {
            info!(signal, "draining; a second signal exits at once");
            true
        }
        () = hangup => {
            info!("draining, because the terminal was closed");
            false
        }
        () = node.dismissed() => {
            info!("draining, because an operator removes this node");
            false
        }
        never = notify_readiness(&node) => match never {},
        never = reload_on(&mut reloads, &node) => match never {},
    };
    notify_systemd("STOPPING=1\nSTATUS=draining");
    let second_signal = async {
        // A supervisor that scales down may stop a node that is being removed, and a logout may send
        // SIGTERM after the hangup. Neither must cut the drain short.
        if !has_had_signal {
            signals.recv().await;
        }
        signals.recv().await
    };
    tokio::select! {
        () = node.drain() => match node.wait().await {
            // The next process of this node may start during the drain.
            Err(RunError::Replaced { .. }) => Ok(ExitCode::SUCCESS),
            ended => outcome(ended),
        },
        never = reload_on(&mut reloads, &node) => match never {},
        Some((signal, exit_code)) = second_signal => {
            warn!(signal, "exiting without having drained");
            flush_log();
            std::process::exit(exit_code)
        }
    }
}

fn outcome(ended: Result<(), RunError>) -> CommandResult {
    ended.map(|()| ExitCode::SUCCESS).map_err(|error| {
        error!(%error, "the node has ended");
        error.to_string().into()
    })
}

/// Makes the node read its files at each signal. Never returns.
async fn reload_on(signals: &mut mpsc::Receiver<&'static str>, node: &Node) -> Infallible {
    while let Some(signal) = signals.recv().await {
        info!(
            signal,
            "reading keys, secrets, certificates and rules again; other settings need a restart"
        );
        node.reload();
    }
    std::future::pending().await
}

/// Prints the addresses of the listeners, once they are bound. They are visible ASCII, which JSON quotes as Rust does.
fn announce(ready: &Ready) {
    let (id, url, peer, admin) = (&ready.id, &ready.url, &ready.peer, &ready.admin);
    print_in_background(format!(
        r#"{{"ready":true,"id":"{id}","url":{url:?},"peer":{peer:?},"admin":{admin:?}}}"#
    ));
}

/// Tells systemd why the node is not ready, and then that it is. Never returns.
async fn notify_readiness(node: &Node) -> Infallible {
    let mut reported = None;
    while let Some(why) = node.why_not_ready() {
        if reported.replace(why) != Some(why) {
            notify_systemd(&format!("STATUS={why}"));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    notify_systemd("READY=1\nSTATUS=ready");
    std::future::pending().await
}

/// Does nothing unless systemd has started the node with `Type=notify`.
fn notify_systemd(state: &str) {
    #[cfg(unix)]
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Custom(state)]) {
        warn!(%error, "the state of the node cannot be reported to systemd");
    }
}
