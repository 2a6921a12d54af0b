//! Drives the node's [lifecycle](crate::rules::lifecycle): feeds it events, and does what it says.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use ringpost_base::util::lock::locked;
use ringpost_net::runtime::tasks::wait_until;
use tokio::net::TcpSocket;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::command::link::Report;
use crate::command::{AppProcess, CommandError};
use crate::forward::Forwarder;
use crate::membership::replace_if_different;
use crate::rules::lifecycle::{Action, Event, Load, Phase, Signal};
use crate::rules::roster::GOODBYE_TIMEOUT;

/// How often a stopping node checks what it is waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the log says that an app has yet to exit.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

pub struct Driver {
    pub node: Arc<Forwarder>,
    /// The roster's events.
    pub events: mpsc::UnboundedReceiver<Event>,
    pub reports: watch::Sender<Report>,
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

/// The app's processes, and what has been logged about them.
struct Tended {
    process: AppProcess,
    signal: Option<Signal>,
    exit: Option<Event>,
    remind_at: Instant,
}

impl Driver {
    /// Runs until the node has left or has been fenced, and its app has exited. Returns the exit
    /// code of that app, or 0 if the node has run none.
    pub async fn run(
        mut self,
        orders: &mut mpsc::UnboundedReceiver<Event>,
    ) -> Result<u8, CommandError> {
        let node = Arc::clone(&self.node);
        if !node.config.runs_app() && !node.config.is_witness {
            self.check_app();
        }
        let (mut app, mut failure, mut left_at) = (None::<Tended>, None, None);
        loop {
            // A stop that was ordered before the node has joined must keep the app from starting.
            while let Ok(event) = orders.try_recv().or_else(|_| self.events.try_recv()) {
                self.handle(event);
            }
            if let Some(app) = &mut app {
                self.tend(app);
            }
            let (action, phase, is_stopping) = {
                let load = self.load();
                let mut lifecycle = locked(&node.lifecycle);
                let action = lifecycle.poll(self.now(), load);
                (action, lifecycle.phase(), lifecycle.is_stopping())
            };
            replace_if_different(&self.reports, |it| &mut it.is_stopping, is_stopping);
            match action {
                Some(Action::StartApp) => match self.start_app().await {
                    Ok(started) => app = Some(started),
                    Err(error) => {
                        failure = Some(error);
                        self.handle(Event::AppExited);
                    }
                },
                Some(Action::LeaveRing) => {
                    info!(node = %node.cluster.me, keys = node.cluster.holder.count(), "stopping: left the ring");
                    node.membership.with(|roster, _| roster.drain());
                }
                Some(Action::HandOffAll) => {
                    node.cluster.holder.with(|holds, _| holds.hand_off_all());
                    node.cluster.holder.has_steps.notify_one();
                }
                Some(Action::Close) => self.close(),
                Some(Action::Goodbye { has_let_go }) => {
                    node.membership
                        .with(|roster, now| roster.leave(now, has_let_go));
                    left_at = Some(std::time::Instant::now());
                }
                Some(Action::Halt) => node.tasks.stop.cancel(),
                Some(Action::StopRouting) => drop(node.cluster.traffic.has_stopped_routing.set(())),
                Some(Action::Exit) => break,
                None => tokio::select! {
                    Some(event) = orders.recv() => self.handle(event),
                    Some(event) = self.events.recv() => self.handle(event),
                    Some(()) = OptionFuture::from(app.as_mut().map(|it| it.process.changed())) => {}
                    () = sleep(POLL_INTERVAL), if phase > Phase::Serving => {}
                },
            }
        }
        if let Some(left_at) = left_at {
            let has_said_goodbye = || node.membership.with(|roster, _| roster.has_said_goodbye());
            wait_until(left_at + GOODBYE_TIMEOUT, has_said_goodbye).await;
            self.reports.send_modify(|report| report.has_left = true);
        }
        failure.map_or_else(
            || Ok(app.and_then(|it| it.process.family().status).unwrap_or(0)),
            Err,
        )
    }

    fn now(&self) -> Duration {
        self.node.membership.origin.elapsed()
    }

    fn handle(&self, event: Event) {
        locked(&self.node.lifecycle).handle(self.now(), event);
    }

    fn load(&self) -> Load {
        let (cluster, delay) = (&self.node.cluster, self.node.config.timing.handoff_delay);
        // An app that has let go of every key has nothing left to save.
        let has_let_go = self.node.handoff.is_some() && cluster.holder.count() == 0;
        let is_keyless_settled = cluster
            .traffic
            .is_keyless_settled(delay * u32::from(!has_let_go));
        cluster.holder.with(|holds, now| Load {
            has_busy_keys: holds.has_busy_keys(),
            is_handing_off: holds.is_handing_off(),
            is_settled: holds.is_settled(now) && is_keyless_settled,
            is_idle: cluster.traffic.all.is_empty(),
        })
    }

    async fn start_app(&mut self) -> Result<Tended, CommandError> {
        self.reserved_port = None;
        let Forwarder {
            config,
            app,
            handoff,
            ..
        } = &*self.node;
        let secret = handoff.as_ref().map(|it| it.secret.as_str());
        let process = AppProcess::start(config, app, self.admin, secret).await?;
        info!(node = %self.node.cluster.me, app = %app.address, pid = process.family().command,
            "started the app, and waiting for it to answer");
        self.check_app();
        Ok(Tended {
            process,
            signal: None,
            exit: None,
            remind_at: Instant::now(),
        })
    }

    /// Starts to check the app, and to announce its state.
    fn check_app(&self) {
        let node = Arc::clone(&self.node);
        let checking = async move {
            let announce = |state| node.membership.with(|roster, _| roster.set_app(state));
            let app = (&node.app, node.handoff.as_ref());
            node.health
                .watch(&node.cluster, &node.config, app, announce)
                .await;
        };
        let (_guard, stop) = (self.control.enter(), self.stop_checking.clone());
        self.node
            .tasks
            .spawn_essential_until(stop, "health", checking);
    }

    fn close(&self) {
        let cluster = &self.node.cluster;
        self.stop_accepting.cancel();
        self.stop_checking.cancel();
        let _ = cluster.traffic.closed_at.set(Instant::now());
        cluster.holder.with(|holds, _| holds.close());
        let keys = cluster.holder.count();
        if self.node.handoff.is_some() && keys > 0 {
            warn!(node = %cluster.me, keys,
                "stopping: keys were not handed off, and keep only what the app saves");
        }
        info!(node = %cluster.me, "stopping: closing all connections");
    }

    /// Sends the signals that are due, and tells the lifecycle and the keeper about any exit.
    fn tend(&self, app: &mut Tended) {
        let node = &self.node.cluster.me;
        let signal = locked(&self.node.lifecycle).signal(self.now());
        let exit = app.process.tend(signal);
        let family = app.process.family();
        replace_if_different(&self.reports, |it| &mut it.family, family.clone());
        let is_new = std::mem::replace(&mut app.signal, signal) != signal;
        if is_new || Instant::now() >= app.remind_at {
            app.remind_at = Instant::now() + REMINDER_INTERVAL;
            match signal {
                None => {}
                Some(_) if !is_new => warn!(%node, pid = family.command,
                    "stopping: the app has not exited, so its keys are still waiting"),
                Some(Signal::Terminate) => {
                    info!(%node, "stopping: sent SIGTERM to the app, whose keys move once it has exited");
                }
                Some(Signal::Kill) => error!(%node, "stopping: sent SIGKILL to the app"),
            }
        }
        if std::mem::replace(&mut app.exit, exit) != exit
            && let Some(exit) = exit
        {
            let status = family.status;
            match (exit, signal) {
                (Event::AppExited, Some(_)) => info!(%node, status, "the app has exited"),
                (Event::AppExited, None) => error!(%node, status, "the app has exited by itself"),
                (_, Some(_)) => {}
                (_, None) => error!(%node, status,
                    "the command has exited, but left processes behind; it must stay in the foreground"),
            }
            self.handle(exit);
        }
    }
}
