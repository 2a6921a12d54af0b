//! Drives the node's [lifecycle](crate::rules::lifecycle): feeds it events, and does what it says.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use ringpost_base::util::lock::locked;
use ringpost_cluster::membership::Input;
use ringpost_net::peer::{self, Command};
use tokio::net::TcpSocket;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::command::link::Report;
use crate::command::{AppProcess, CommandError};
use crate::forward::Forwarder;
use crate::rules::lifecycle::{Action, Event, Load, Signal};
use crate::rules::mode::AppState;

/// How often a stopping node checks what it is waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the log says that an app has yet to exit.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

pub struct Driver {
    pub node: Arc<Forwarder>,
    pub gossip: mpsc::Sender<Command>,
    /// The runtime for the app's checks.
    pub control: Handle,
    pub admin: SocketAddr,
    /// Keeps the app's port free until the app starts.
    pub reserved_port: Option<TcpSocket>,
    /// Closes the client port.
    pub stop_accepting: CancellationToken,
    /// Ends the app's checks.
    pub stop_checking: CancellationToken,
}

impl Driver {
    /// Runs until the node has left. Returns the exit code of its app, or 0 if it has run none.
    pub async fn run(
        mut self,
        events: &mut mpsc::UnboundedReceiver<Event>,
        reports: &watch::Sender<Report>,
    ) -> Result<u8, CommandError> {
        let (node, origin) = (Arc::clone(&self.node), Instant::now());
        let handle = |event| locked(&node.lifecycle).handle(origin.elapsed(), event);
        if !node.config.runs_app() {
            self.check_app();
        }
        let mut joined = pin!(node.cluster.join().fuse());
        let (mut app, mut outcome) = (None::<AppProcess>, Ok(0));
        let (mut last_signal, mut last_exit, mut left_at) = (None, None, origin);
        let mut remind_at = origin;
        loop {
            if let Some(process) = &mut app {
                let signal = locked(&node.lifecycle).signal(origin.elapsed());
                if std::mem::replace(&mut last_signal, signal) != signal {
                    self.log_signal(signal);
                    remind_at = Instant::now() + REMINDER_INTERVAL;
                } else if signal.is_some() && Instant::now() >= remind_at {
                    warn!(node = %node.cluster.me, pid = process.family().command,
                        "stopping: the app has not exited, so its keys are still waiting");
                    remind_at += REMINDER_INTERVAL;
                }
                let exit = process.tend(signal);
                let status = process.family().status;
                if std::mem::replace(&mut last_exit, exit) != exit
                    && let Some(exit) = exit
                {
                    self.log_exit(exit, status, signal.is_some());
                    handle(exit);
                }
                outcome = Ok(status.unwrap_or(0));
            }
            let (action, is_stopping) = {
                let load = self.load();
                let mut lifecycle = locked(&node.lifecycle);
                (
                    lifecycle.poll(origin.elapsed(), load),
                    lifecycle.is_stopping(),
                )
            };
            let family = app.as_ref().map_or_default(|it| it.family().clone());
            let report = Report {
                family,
                is_stopping,
            };
            reports.send_if_modified(|it| std::mem::replace(it, report.clone()) != report);
            match action {
                Some(Action::StartApp) => match self.start_app().await {
                    Ok(process) => app = Some(process),
                    Err(error) => {
                        outcome = Err(error);
                        handle(Event::AppExited);
                    }
                },
                Some(Action::LeaveRing) => self.leave_ring().await,
                Some(Action::Close) => self.close(),
                Some(Action::Goodbye) => {
                    self.announce(Input::Leave).await;
                    left_at = Instant::now();
                }
                Some(Action::StopRouting) => drop(node.cluster.traffic.has_stopped_routing.set(())),
                Some(Action::Exit) => {
                    sleep_until(left_at + peer::FINAL_PACKETS_DELAY).await;
                    return outcome;
                }
                None => tokio::select! {
                    Some(event) = events.recv() => handle(event),
                    () = &mut joined => {
                        handle(Event::Joined);
                        self.serve_once_checked();
                    }
                    Some(()) = OptionFuture::from(app.as_mut().map(AppProcess::changed)) => {}
                    () = sleep(POLL_INTERVAL), if is_stopping => {}
                },
            }
        }
    }

    fn load(&self) -> Load {
        let (cluster, delay) = (&self.node.cluster, self.node.config.timing.handoff_delay);
        let is_keyless_settled = cluster.traffic.is_keyless_settled(delay);
        cluster.holder.with(|holds, now| Load {
            has_busy_keys: holds.has_busy_keys(),
            is_settled: holds.is_settled(now) && is_keyless_settled,
            is_idle: cluster.traffic.all.is_empty(),
        })
    }

    async fn announce(&self, input: Input) {
        // Fails only if the node has stopped.
        let _ = self.gossip.send(Command::Input(input)).await;
    }

    async fn start_app(&mut self) -> Result<AppProcess, CommandError> {
        self.reserved_port = None;
        let Forwarder { config, app, .. } = &*self.node;
        let process = AppProcess::start(config, app, self.admin).await?;
        info!(node = %self.node.cluster.me, app = %app.address, pid = process.family().command,
            "started the app, and waiting for it to answer");
        self.check_app();
        Ok(process)
    }

    /// Starts to check the app, and to gossip its state.
    fn check_app(&self) {
        let (node, gossip) = (Arc::clone(&self.node), self.gossip.clone());
        let checking = async move {
            let mut states = node.health.state.subscribe();
            let advertising = async {
                while states.changed().await.is_ok() {
                    let state = states.borrow().unwrap_or(AppState::Down);
                    let _ = gossip
                        .send(Command::Input(Input::Advertise(state.into())))
                        .await;
                }
            };
            let (cluster, config) = (&node.cluster, &node.config);
            let watching = node
                .health
                .watch(&cluster.me, config, &node.app, &cluster.holder);
            tokio::join!(advertising, watching);
        };
        let (_guard, stop) = (self.control.enter(), self.stop_checking.clone());
        self.node
            .tasks
            .spawn_essential_until(stop, "health", checking);
    }

    /// Announces that the node serves: once its command answers, or a sidecar's app has been checked.
    fn serve_once_checked(&self) {
        let (node, gossip) = (Arc::clone(&self.node), self.gossip.clone());
        self.node.tasks.spawn(async move {
            let is_checked = |it: &Option<AppState>| {
                it.is_some_and(|it| it == AppState::Passing || !node.config.runs_app())
            };
            let _ = node.health.state.subscribe().wait_for(is_checked).await;
            let _ = gossip.send(Command::Input(Input::Serve)).await;
        });
    }

    async fn leave_ring(&self) {
        let cluster = &self.node.cluster;
        info!(node = %cluster.me, keys = cluster.holder.count(), "stopping: left the ring");
        let drain = Input::Drain {
            is_leaving: false,
            restarts: false,
        };
        self.announce(drain).await;
    }

    fn close(&self) {
        let cluster = &self.node.cluster;
        self.stop_accepting.cancel();
        self.stop_checking.cancel();
        let _ = cluster.traffic.closed_at.set(Instant::now());
        cluster.holder.with(|holds, _| holds.close());
        info!(node = %cluster.me, "stopping: closing all connections");
    }

    fn log_signal(&self, signal: Option<Signal>) {
        let node = &self.node.cluster.me;
        match signal {
            Some(Signal::Terminate) => {
                info!(%node, "stopping: sent SIGTERM to the app, whose keys move once it has exited");
            }
            Some(Signal::Kill) => error!(%node, "stopping: sent SIGKILL to the app"),
            None => {}
        }
    }

    fn log_exit(&self, exit: Event, status: Option<u8>, was_signaled: bool) {
        let node = &self.node.cluster.me;
        match (exit, was_signaled) {
            (Event::AppExited, true) => info!(%node, status, "the app has exited"),
            (Event::AppExited, false) => error!(%node, status, "the app has exited by itself"),
            (_, true) => {}
            (_, false) => error!(%node, status,
                "the command has exited, but left processes behind; it must stay in the foreground"),
        }
    }
}
