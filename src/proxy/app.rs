//! Connections to this node's app.
//!
//! Connections are reused as far as [`reuse`](crate::rules::reuse) allows. A request is never
//! repeated once any of it has been written, so one that crosses the app's close of an idle
//! connection fails. The idle timeout makes sure that we normally close first.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::util::lock::locked;
use tokio::net::lookup_host;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::capacity::Capacity;
use crate::config::AppAddress;
use crate::rules::reuse::{Origin, Reuse, Suspension, Usage};
use crate::socket::{Fence, Fenced, Socket, connect_tcp, connect_unix, is_exhaustion};
use crate::upstream::{Pool, Upstream};

/// Timeout for connecting to the app, which only expires if its listen backlog is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often idle connections are checked, which is well within the margin of their timeout.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// How long a connection is reused at most. When another process takes over the app's address, new
/// WebSockets reach it at once, and a steady flow of deliveries must not stay with the old one.
const LIFETIME: Duration = Duration::from_secs(10);
/// The longest that an idle connection is watched during a suspension. An app may announce minutes.
const TRIAL_MAX: Duration = Duration::from_secs(10);

pub struct App {
    pub address: AppAddress,
    /// What its name resolved to at the last check, starting with the address that last worked.
    resolved: Mutex<Arc<[SocketAddr]>>,
    idle: Mutex<(HashMap<Origin, Pool>, Suspension)>,
    /// Notified when the first connection becomes idle.
    has_idle: Notify,
    capacity: Arc<Capacity>,
    fence: Arc<Fence>,
    started_at: Instant,
}

impl App {
    pub fn new(address: AppAddress, capacity: Arc<Capacity>, fence: Arc<Fence>) -> Self {
        Self {
            address,
            resolved: Mutex::default(),
            idle: Mutex::default(),
            has_idle: Notify::new(),
            capacity,
            fence,
            started_at: Instant::now(),
        }
    }

    /// Returns an idle connection if `usage` allows one, and otherwise a new one.
    pub async fn connection(&self, usage: Usage) -> io::Result<Upstream> {
        let is_single_use = {
            let (pools, suspension) = &mut *locked(&self.idle);
            if let Usage::Request(Some(origin)) = usage
                && !suspension.is_active()
                && let Some(pool) = pools.get_mut(&origin)
                && let Some(upstream) = pool.take(|it| self.retire(it, suspension))
                && !suspension.is_active()
            {
                return Ok(upstream);
            }
            suspension.is_active()
                && !(pools.is_empty() && suspension.is_trial_due(self.started_at.elapsed()))
        };
        // This is rare, and would otherwise enlarge every request's future.
        let mut upstream = Box::pin(self.connect()).await?;
        upstream.is_single_use = is_single_use;
        Ok(upstream)
    }

    fn retire(&self, upstream: Upstream, suspension: &mut Suspension) {
        // This needs no throttle, because a suspension lasts for 10 s or more.
        if let Some(cause) = suspension.observe(upstream.retire(), self.started_at.elapsed()) {
            tracing::warn!(app = %self.address, cause, "not reusing connections to the app for now");
        }
    }

    pub async fn connect(&self) -> io::Result<Upstream> {
        let slot = self.capacity.count_outgoing(None);
        let socket = timeout(CONNECT_TIMEOUT, self.open_socket()).await??;
        Upstream::new(Fenced::wrap(socket, &self.fence), slot).await
    }

    async fn open_socket(&self) -> io::Result<Socket> {
        if let AppAddress::Unix(path) = &self.address {
            return connect_unix(path).await;
        }
        if locked(&self.resolved).is_empty() {
            self.resolve().await?;
        }
        let addresses = Arc::clone(&locked(&self.resolved));
        let mut errors = Vec::new();
        for (index, address) in addresses.iter().enumerate() {
            match connect_tcp(*address).await {
                Ok(socket) => {
                    if index > 0 {
                        let rotated = [&addresses[index..], &addresses[..index]].concat();
                        *locked(&self.resolved) = rotated.into();
                    }
                    return Ok(socket);
                }
                Err(error) => errors.push(error),
            }
        }
        // On a machine without IPv6, the second address of `localhost` looks like exhaustion.
        let error = errors.into_iter().min_by_key(is_exhaustion);
        Err(error.unwrap_or_else(|| ErrorKind::NotFound.into()))
    }

    /// Looks up the app's name again. If that fails, requests keep using the known addresses.
    pub async fn resolve(&self) -> io::Result<()> {
        let mut addresses: Vec<SocketAddr> = match self.address {
            AppAddress::Tcp(ref name) => lookup_host(name).await?.collect(),
            // An app that listens on `localhost` may have picked either.
            AppAddress::Loopback(port) => vec![
                (Ipv4Addr::LOCALHOST, port).into(),
                (Ipv6Addr::LOCALHOST, port).into(),
            ],
            AppAddress::Unix(_) => return Ok(()),
        };
        let mut resolved = locked(&self.resolved);
        addresses.sort_by_key(|address| Some(address) != resolved.first());
        *resolved = addresses.into();
        Ok(())
    }

    /// Keeps a connection whose exchange is complete for the next request. If it has closed,
    /// that counts against the app.
    pub fn keep(&self, upstream: Upstream, reuse: Reuse) {
        if upstream.opened_at.elapsed() >= LIFETIME {
            return;
        }
        let mut expires_at = Instant::now() + reuse.idle_timeout;
        let (pools, suspension) = &mut *locked(&self.idle);
        if reuse.origin == Origin::APP && !suspension.is_active() {
            expires_at = expires_at.min(upstream.opened_at + LIFETIME);
        }
        if pools.is_empty() {
            self.has_idle.notify_one();
        }
        let pool = pools.entry(reuse.origin).or_default();
        pool.put(upstream, expires_at);
    }

    /// Closes the idle connection of a client that has gone, unless it is on trial.
    pub fn forget(&self, origin: Origin) {
        let (pools, suspension) = &mut *locked(&self.idle);
        if !suspension.is_active()
            && let Some(mut pool) = pools.remove(&origin)
        {
            pool.expire(Instant::now(), |it| self.retire(it, suspension));
        }
    }

    /// Closes all idle connections but a few for deliveries, because their descriptors or ports are
    /// needed.
    pub fn make_room(&self) {
        let pools = &mut locked(&self.idle).0;
        pools.retain(|origin, _| *origin == Origin::APP);
        pools.shrink_to_fit();
        if let Some(pool) = pools.get_mut(&Origin::APP) {
            pool.limit(self.capacity.spare);
        }
    }

    /// Closes idle connections. Never returns.
    pub async fn expire(&self) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let is_empty = {
                let (pools, suspension) = &mut *locked(&self.idle);
                let now = Instant::now();
                pools.retain(|_, pool| {
                    if suspension.is_active() {
                        pool.expire_by(now + TRIAL_MAX);
                    }
                    pool.expire(now, |it| self.retire(it, suspension));
                    !pool.is_empty()
                });
                pools.shrink_to(2 * pools.len());
                pools.is_empty()
            };
            if is_empty {
                self.has_idle.notified().await;
            }
        }
    }

    /// Returns whether a connection failed because nothing is listening.
    pub fn has_refused(&self, error: &io::Error) -> bool {
        let is_unix = matches!(self.address, AppAddress::Unix(_));
        error.kind() == ErrorKind::ConnectionRefused
            || is_unix && error.kind() == ErrorKind::NotFound
    }
}
