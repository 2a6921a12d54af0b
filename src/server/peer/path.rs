//! The connection that carries a link, on one [`Route`], and the search for a better one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use ringpost_base::id::NodeId;
use ringpost_protocol::wire::proto::RawBytes;
use ringpost_protocol::wire::proto::links_client::LinksClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Status};

use super::channel::Channel;
use super::connection::Connector;
use super::route::{Route, rank_relays};
use super::subtasks::Subtasks;
use super::{MESSAGE_BYTES_MAX, PeerGate, endpoint, metadata, tunnel};
use crate::router::PeerLink;

/// Maximum time to open a connection and get the first answer on it. Opening a tunnel may take the same time again.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two probes, and between two searches for a better route.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The payload of a probe and of its answer. It is larger than a jumbo frame, so
/// probes fail on a path that loses only large packets.
pub(super) const PROBE: RawBytes = RawBytes {
    data: Bytes::from_static(&[0; 10_000]),
};

/// A connection to a peer. It makes progress only inside [`Subtasks::run`] of its `subtasks`, and ends when it is dropped.
pub(super) struct Path {
    pub route: Route,
    /// Connects at the first call.
    pub client: LinksClient<Channel>,
    pub subtasks: Subtasks,
}

/// Makes the connections for the link to one peer.
pub(super) struct Paths<'a> {
    pub gate: &'a Arc<PeerGate>,
    pub link: &'a PeerLink,
}

impl Paths<'_> {
    /// Returns the members that could relay the link, the best first: those to which this node has a direct link.
    pub fn relays(&self) -> Vec<NodeId> {
        let topology = self.gate.router.topology();
        let (view, peer) = (&topology.view, self.link.node());
        let links = topology
            .links()
            .filter(|link| link.node() != peer && link.is_direct());
        let members = links.filter_map(|link| view.member(link.node())).collect();
        let ends: Vec<_> = view.me().into_iter().chain(view.member(peer)).collect();
        rank_relays(members, &ends, &mut rand::rng())
    }

    /// Prepares a connection on a route, and opens its tunnel if it has one. `tcp_timeout` is for a direct route.
    pub async fn open(&self, route: Route, tcp_timeout: Duration) -> Result<Path, Status> {
        let (mut subtasks, spawner) = Subtasks::new();
        let connector = Connector::new(self.gate, Some(self.link.node().clone()));
        let connector = match &route {
            Route::Direct => connector.with_tcp_timeout(tcp_timeout),
            Route::Via(relay) => {
                let relay = self.gate.router.topology().link(relay).cloned();
                let relay = relay.ok_or_else(|| Status::unavailable("the relay has left"))?;
                let opening = tunnel::open(self.gate, &relay, self.link.node(), &spawner);
                connector.through(subtasks.run(in_time(opening)).await?)
            }
        };
        let endpoint = endpoint(&self.link.address)?.executor(spawner);
        let client = LinksClient::new(Channel::new(&endpoint, connector))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Ok(Path {
            route,
            client,
            subtasks,
        })
    }

    /// Waits for a working connection that is better than the route `present`: a direct one that has answered all probes
    /// for the time `hold`, or one through another relay if the present relay drains. Never returns if `present` is direct.
    pub async fn better_than(&self, present: &Route, hold: Duration) -> Path {
        let Route::Via(relay) = present else {
            return std::future::pending().await;
        };
        let is_draining = |node: &NodeId| {
            let topology = self.gate.router.topology();
            topology
                .view
                .member(node)
                .is_none_or(|member| member.draining)
        };
        let direct = self.first_that_works(hold, || Some(Route::Direct));
        let relayed = self.first_that_works(Duration::ZERO, || {
            let other = is_draining(relay).then(|| self.relays().into_iter().next());
            other?.filter(|other| !is_draining(other)).map(Route::Via)
        });
        tokio::select! {
            path = direct => path,
            path = relayed => path,
        }
    }

    /// Tries the routes that `next` returns, until one has answered all probes for the time `hold`.
    async fn first_that_works(&self, hold: Duration, next: impl Fn() -> Option<Route>) -> Path {
        loop {
            sleep(PROBE_INTERVAL).await;
            if let Some(route) = next() {
                match self.probed(route, hold).await {
                    Ok(path) => return path,
                    Err(error) => {
                        tracing::trace!(error = %super::short(&error), "a probe has failed");
                    }
                }
            }
        }
    }

    async fn probed(&self, route: Route, hold: Duration) -> Result<Path, Status> {
        let mut path = self.open(route, OPEN_TIMEOUT).await?;
        let client = &mut path.client;
        let probing = async {
            let mut first_answer = None;
            loop {
                let mut call = Request::new(PROBE);
                metadata::set_caller(call.metadata_mut(), &self.gate.caller());
                in_time(client.probe(call).boxed()).await?;
                if first_answer.get_or_insert_with(Instant::now).elapsed() >= hold {
                    return Ok::<_, Status>(());
                }
                sleep(PROBE_INTERVAL).await;
            }
        };
        path.subtasks.run(probing).await?;
        Ok(path)
    }
}

/// Waits for the answer to a call, at most for [`OPEN_TIMEOUT`].
pub(super) async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let answer = timeout(OPEN_TIMEOUT, call).await;
    answer.map_err(|_| Status::deadline_exceeded("no answer to the call"))?
}
