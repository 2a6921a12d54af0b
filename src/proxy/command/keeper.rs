//! The keeper, which ends the app if the node dies or outlives its lease, and then starts a new node.

use std::io;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::process::{self, Pid, WaitStatus};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{error, info};

use super::descendants::{Descendants, exit_code};
use super::link::{self, Deadline, Order, Report};
use crate::rules::lifecycle::Ending;
use crate::rules::roster::Memory;

/// How often the app's processes are checked while they are being ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a node has to obey a second signal before it is killed.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest time between the starts of two nodes, in case each one crashes at once.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// Runs nodes with this process's command line, until one stops. Returns the app's exit code.
pub async fn keep(
    peer_port: TcpListener,
    orders: mpsc::UnboundedReceiver<Order>,
) -> io::Result<u8> {
    let mut keeper = Keeper {
        descendants: Descendants::adopt()?,
        peer_port,
        orders,
        origin: Instant::now(),
        is_stopping: false,
        aborted_at: None,
    };
    let mut memory = Memory::default();
    loop {
        let restart_at = Instant::now() + RESTART_INTERVAL;
        let (status, report) = keeper.run_node(&memory).await?;
        let Some(report) = report else {
            // The node has said why it cannot start.
            return Ok(exit_code(status));
        };
        keeper.is_stopping |= report.is_stopping;
        keeper.end_app(&report, restart_at).await;
        if report.has_left {
            return Ok(exit_code(status));
        }
        memory = report.memory;
        if keeper.is_stopping {
            let code = keeper.descendants.family.status.unwrap_or(1);
            // This node only says goodbye for its predecessor.
            keeper.aborted_at = Some(Instant::now());
            keeper.run_node(&memory).await?;
            return Ok(code);
        }
        info!("the app has exited: starting a new node");
    }
}

struct Keeper {
    descendants: Descendants,
    peer_port: TcpListener,
    orders: mpsc::UnboundedReceiver<Order>,
    origin: Instant,
    is_stopping: bool,
    aborted_at: Option<Instant>,
}

impl Keeper {
    fn note(&mut self, order: Order) {
        self.is_stopping |= order != Order::Reload;
        if order == Order::Abort {
            self.aborted_at.get_or_insert_with(Instant::now);
        }
    }

    /// Runs a node until it has exited. Returns its status, and its last report.
    async fn run_node(&mut self, memory: &Memory) -> io::Result<(WaitStatus, Option<Report>)> {
        let ((mut orders, mut reports), stdin) = link::create(&self.peer_port)?;
        let mut arguments = std::env::args_os();
        let node = Command::new(own_program()?)
            .arg0(arguments.next().unwrap_or_default())
            .args(arguments)
            .env(link::VARIABLE, "1")
            .stdin(stdin)
            .spawn()?;
        let node = Pid::from_child(&node);
        orders.send(&(memory, self.is_stopping)).await;
        let (mut report, mut is_open, mut status) = (None::<Report>, true, None);
        let mut is_killed = false;
        loop {
            self.descendants.reap(|pid, it| {
                status = status.or((pid == node.as_raw_pid()).then_some(it));
            });
            if let Some(status) = status.filter(|_| !is_open) {
                if !is_killed && !status.exited() {
                    error!(
                        status = exit_code(status),
                        "the node has died: ending its app"
                    );
                }
                return Ok((status, report));
            }
            let lease_end = report
                .as_ref()
                .and_then(|it| it.lease_end)
                .map(Deadline::to_instant);
            let abort_end = self.aborted_at.map(|at| at + ABORT_TIMEOUT);
            let kill_at = lease_end.into_iter().chain(abort_end).min();
            let kill_at = kill_at.filter(|_| status.is_none() && !is_killed);
            tokio::select! {
                // A keeper that wakes from a pause must read the renewals first.
                biased;
                next = reports.receive(), if is_open => {
                    is_open = next.is_some();
                    report = next.or(report);
                }
                Some(order) = self.orders.recv() => {
                    self.note(order);
                    orders.send(&order).await;
                }
                () = self.descendants.changed() => {}
                () = sleep_until(kill_at.unwrap_or(self.origin)), if kill_at.is_some() => {
                    // That also closes the app's sockets.
                    process::kill_process(node, process::Signal::KILL)?;
                    is_killed = true;
                    if kill_at == lease_end {
                        error!("fenced: ending the app, because the node was paused, cut off from \
                                most of its cluster, or removed");
                    }
                }
            }
        }
    }

    /// Ends what is left of the app, whose sockets have just closed. Unless the keeper is stopping,
    /// also waits until `restart_at`.
    async fn end_app(&mut self, report: &Report, restart_at: Instant) {
        self.descendants.family = report.family.clone();
        let lease_end = report
            .lease_end
            .map_or_else(Instant::now, Deadline::to_instant);
        let closed_at = lease_end
            .min(Instant::now())
            .saturating_duration_since(self.origin);
        let forced = Ending::forced(closed_at, report.failover);
        loop {
            let now = self.origin.elapsed();
            let is_urgent = report.is_expelled || self.aborted_at.is_some();
            let ending = if is_urgent {
                Ending::within(now, Duration::ZERO)
            } else {
                forced
            };
            let has_exited = self.descendants.tend(ending.signal(now));
            if has_exited && (self.is_stopping || Instant::now() >= restart_at) {
                return;
            }
            tokio::select! {
                Some(order) = self.orders.recv() => self.note(order),
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }
}

fn own_program() -> io::Result<PathBuf> {
    // This path still leads to the same version after the file has been replaced.
    let path = PathBuf::from("/proc/self/exe");
    if path.exists() {
        return Ok(path);
    }
    std::env::current_exe()
}
