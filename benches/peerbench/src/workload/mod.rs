//! The workloads. Each ends with the `finished` stage, which reports the ledger's summary.

pub mod app;
mod broadcast;
mod direct;
mod echo;
mod exchange;
mod failover;
mod idle;
mod traffic;

use std::net::SocketAddrV4;
use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::client::Clients;
use crate::error::Error;
use crate::stage;

/// Outstanding messages count as lost if nothing arrives for this long.
const LOST_AFTER: Duration = Duration::from_secs(10);
/// How long to keep watching for duplicates after the last delivery.
const QUIET_TIME: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// One subcommand per workload.
#[derive(clap::Subcommand)]
pub enum Workload {
    /// Send messages between individual users
    Direct(direct::Direct),
    /// Send messages from one user to all the others
    Broadcast(broadcast::Broadcast),
    /// Hold idle connections, and then send one message to each
    Idle(idle::Idle),
    /// Reconnect the users of a killed node, and deliver a stored message to each
    Failover(failover::Failover),
    /// Send messages through a proxy to the echo app
    Echo(echo::Echo),
    /// Send HTTP requests or large messages through a proxy to the echo app
    Exchange(exchange::Exchange),
    /// Run the echo app instead of clients
    App {
        /// Address to listen on
        #[arg(long)]
        listen: SocketAddrV4,
    },
}

impl Workload {
    pub async fn run(self, clients: &Rc<Clients>) -> Result<(), Error> {
        match self {
            Self::Direct(workload) => workload.run(clients).await?,
            Self::Broadcast(workload) => workload.run(clients).await?,
            Self::Idle(workload) => workload.run(clients).await?,
            Self::Failover(workload) => workload.run(clients).await?,
            Self::Echo(workload) => workload.run(clients).await?,
            Self::Exchange(workload) => workload.run(clients).await?,
            Self::App { listen } => return app::serve(listen).await,
        }
        drain(clients, 0).await;
        tokio::time::sleep(QUIET_TIME).await;
        let summary = clients.ledger.borrow().summary();
        // Stay connected, because other generators may still be running.
        Ok(stage::report_and_wait("finished", &summary).await?)
    }
}

/// Waits until at most `limit` deliveries are outstanding, or until they stop arriving.
async fn drain(clients: &Clients, limit: u64) {
    let missing = || clients.ledger.borrow().missing();
    let mut last_progress = Instant::now();
    while missing() > limit && last_progress.elapsed() < LOST_AFTER {
        let before = missing();
        tokio::time::sleep(POLL_INTERVAL).await;
        if missing() < before {
            last_progress = Instant::now();
        }
    }
}
