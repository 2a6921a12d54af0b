//! The process-level concerns of `serve` and `proxy`, which an embedded node leaves to its
//! application: `--check`, logging, signals, the file descriptor limit and systemd notifications.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::process::ExitCode;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{Fuse, LocalBoxFuture};
use ringpost::id::NodeId;
use ringpost_base::config::NodeConfig;
use ringpost_net::listen::addresses::Ready;
use tokio::sync::mpsc;
use tracing::{info, warn};
use tracing_subscriber::filter::LevelFilter;

use super::open_files::raise_open_files;
use super::outcome::{CommandResult, Failure, rejected};
use super::output::{
    LogFilter, LogFormat, log_filter, print, print_in_background, print_stderr, start_log,
};
use super::settings::Settings;
use super::signals::{Signal, reload_signals, signals};
use super::terminal;

fn variable_warnings(settings: &Settings) -> Vec<String> {
    settings.unknown_variables(std::env::vars_os().map(|(name, _)| name))
}

/// Prints the outcome of `--check` for a valid configuration.
pub fn print_checked(
    id: &NodeId,
    config: &NodeConfig,
    settings: &Settings,
    warnings: Vec<String>,
) -> CommandResult {
    log_filter(LevelFilter::INFO).map_err(rejected)?;
    let warnings = warnings.into_iter().chain(variable_warnings(settings));
    for warning in warnings.chain(nonlocal_address_warnings(config)) {
        // Formatted as a comment, so the output is valid TOML even when merged with stdout.
        print_stderr("# warning: ", &warning);
    }
    let toml = settings.to_toml();
    print(&format!(
        "# ok: the configuration for {id} is valid\n{toml}"
    ));
    Ok(ExitCode::SUCCESS)
}

/// Starts the log, raises the open file limit for this many `sockets`, and logs any warnings.
pub fn prepare(
    config: &NodeConfig,
    settings: &Settings,
    format: LogFormat,
    sockets: usize,
    warnings: Vec<String>,
) -> Result<LogFilter, Failure> {
    let log = start_log(LevelFilter::INFO, format).map_err(rejected)?;
    let mut file_limit_warning = raise_open_files(sockets);
    // Skip the warning on a developer's machine, where a node never gets near the default
    // `--max-connections`.
    let is_default = settings.is_default("max_connections");
    let is_local = config.listen.ip().to_canonical().is_loopback();
    if is_default && is_local {
        file_limit_warning = None;
    }
    let warnings = warnings.into_iter().chain(variable_warnings(settings));
    for warning in warnings.chain(file_limit_warning) {
        warn!("{warning}");
    }
    Ok(log)
}

/// Returns a warning for each listen address whose IP does not belong to this machine.
///
/// This is not an error, because the configuration may be meant for another machine. The ports are
/// not probed, because the node may already be running.
fn nonlocal_address_warnings(config: &NodeConfig) -> impl Iterator<Item = String> {
    config
        .listeners()
        .into_iter()
        .filter_map(|(flag, address)| {
            let error = TcpListener::bind((address.ip(), 0)).err()?;
            (error.kind() == ErrorKind::AddrNotAvailable).then(|| {
                format!(
                    "--{flag} = {address}: this machine does not have this address, so the node \
                 cannot start here"
                )
            })
        })
}

/// The signals that a node's process handles. Install them before reading any files: by default,
/// the reload signals would kill a node that is still starting.
pub struct Signals {
    hangup: LocalBoxFuture<'static, ()>,
    reloads: mpsc::Receiver<&'static str>,
}

impl Signals {
    pub fn install() -> Self {
        Self {
            hangup: Box::pin(terminal::hangup()),
            reloads: reload_signals(),
        }
    }

    /// Also handles SIGTERM and SIGINT, which have ended the process until now.
    pub fn listen(self) -> Requests {
        Requests {
            hangup: self.hangup.fuse(),
            reloads: self.reloads,
            stops: signals(),
            stopped_at: None,
            echo_window: Duration::ZERO,
            second_signal: "exit immediately",
        }
    }

    /// Like [`Self::listen`], for a process in which a second signal kills an app.
    #[cfg(feature = "proxy")]
    pub fn listen_for_app(self) -> Requests {
        Requests {
            // npm and `timeout` forward a Ctrl-C that the terminal has already sent to us.
            echo_window: Duration::from_millis(250),
            second_signal: "kill the app, which loses what it has not saved",
            ..self.listen()
        }
    }
}

/// What a signal asks of a node.
#[derive(Debug, Clone, Copy)]
pub enum Request {
    Stop,
    /// Stop at once. The field is the exit code that a shell would report.
    Abort(u8),
    Reload,
}

pub struct Requests {
    hangup: Fuse<LocalBoxFuture<'static, ()>>,
    reloads: mpsc::Receiver<&'static str>,
    stops: mpsc::UnboundedReceiver<Signal>,
    /// Only a second signal aborts, even if the node is already stopping for another reason. A
    /// supervisor may stop a node that is being removed, and a logout sends SIGTERM after the hangup.
    stopped_at: Option<Instant>,
    /// How soon after the first signal another counts as the same.
    echo_window: Duration,
    /// What a second signal does, for the log.
    second_signal: &'static str,
}

impl Requests {
    /// Waits for the next signal, and logs it. It is cancel safe.
    pub async fn next(&mut self) -> Request {
        tokio::select! {
            Some((signal, exit_code)) = self.stops.recv() => {
                if self.stopped_at.is_some_and(|at| at.elapsed() >= self.echo_window) {
                    warn!(signal, "exiting before the drain has finished");
                    return Request::Abort(exit_code);
                }
                if self.stopped_at.is_none() {
                    self.stopped_at = Some(Instant::now());
                    info!(signal, "draining; send a second signal to {}", self.second_signal);
                }
                Request::Stop
            }
            () = &mut self.hangup => {
                info!("draining because the terminal was closed");
                Request::Stop
            }
            Some(signal) = self.reloads.recv() => {
                info!(signal,
                    "reloading keys, secrets, certificates and rules; other settings require a restart");
                Request::Reload
            }
        }
    }
}

/// Prints the ready line with the bound addresses. They are printable ASCII, so `Debug` formatting
/// yields valid JSON strings.
pub fn announce(ready: &Ready) -> JoinHandle<()> {
    let id = &ready.id;
    let url = &ready.url;
    let peer = &ready.peer;
    let admin = &ready.admin;
    print_in_background(format!(
        r#"{{"ready":true,"id":"{id}","url":{url:?},"peer":{peer:?},"admin":{admin:?}}}"#
    ))
}

/// Like [`announce`], but waits for the line to be printed, unless standard output is blocked.
#[cfg(feature = "proxy")]
pub async fn announce_and_wait(ready: &Ready) {
    let (printing, deadline) = (announce(ready), Instant::now() + Duration::from_secs(1));
    while !printing.is_finished() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Reports to systemd what the node is waiting for, and then that it is ready. Never returns.
pub async fn notify_readiness(why_not_ready: impl Fn() -> Option<String>) -> Infallible {
    let is_supervised = std::env::var_os("NOTIFY_SOCKET").is_some();
    let mut reported = None;
    while is_supervised && let Some(reason) = why_not_ready() {
        if reported.as_ref() != Some(&reason) {
            notify_systemd(&format!("STATUS={reason}"));
            reported = Some(reason);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    notify_systemd("READY=1\nSTATUS=ready");
    std::future::pending().await
}

pub fn notify_stopping() {
    notify_systemd("STOPPING=1\nSTATUS=draining");
}

/// Sends a state update to systemd. Does nothing unless the service has `Type=notify`.
fn notify_systemd(state: &str) {
    #[cfg(unix)]
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Custom(state)]) {
        warn!(%error, "failed to notify systemd");
    }
}
