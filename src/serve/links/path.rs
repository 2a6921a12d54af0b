//! Opens the connection that carries a link over a given [`Route`], and probes for a better route.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use ringpost_base::id::NodeId;
use ringpost_engine::router::PeerLink;
use ringpost_net::peer::channel::Channel;
use ringpost_net::peer::connection::Connector;
use ringpost_net::peer::keepalive::Activity;
use ringpost_net::peer::subtasks::Subtasks;
use ringpost_net::peer::{MESSAGE_BYTES_MAX, endpoint, metadata};
use ringpost_protocol::wire::proto::RawBytes;
use ringpost_protocol::wire::proto::links_client::LinksClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Status};

use super::Peers;
use super::route::{Route, rank_relays};
use super::tunnel;

/// Timeout for opening a connection and receiving the first response. Opening a tunnel beforehand
/// has its own timeout of the same length.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between probes, and between attempts to find a better route.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The payload of a probe, which the peer echoes. It is larger than a jumbo frame, so probes fail on
/// a path that drops only large packets.
const PROBE: RawBytes = RawBytes {
    data: Bytes::from_static(&[0; 10_000]),
};

/// A connection to a peer over a specific route. It makes progress only while [`Subtasks::run`] is
/// polled on its `subtasks`, and closes when dropped.
pub(super) struct Path {
    pub route: Route,
    /// Connects on first use.
    pub client: LinksClient<Channel>,
    pub subtasks: Subtasks,
    pub activity: Activity,
}

/// Opens [`Path`]s for the link to one peer.
pub(super) struct Paths<'a> {
    pub peers: &'a Arc<Peers>,
    pub link: &'a PeerLink,
}

impl Paths<'_> {
    /// Returns the candidate relays, best first. A candidate is any other member to which this node
    /// has a direct link.
    pub fn relays(&self) -> Vec<NodeId> {
        let topology = self.peers.router.topology();
        let view = &topology.view;
        let peer = self.link.node();
        let links = topology
            .links()
            .filter(|link| link.node() != peer && link.is_direct());
        let members = links.filter_map(|link| view.member(link.node())).collect();
        let ends: Vec<_> = view.me().into_iter().chain(view.member(peer)).collect();
        rank_relays(members, &ends, &mut rand::rng())
    }

    /// Prepares a connection over `route`, opening the tunnel if it is relayed. `tcp_timeout`
    /// applies only to the direct route.
    pub async fn open(&self, route: Route, tcp_timeout: Duration) -> Result<Path, Status> {
        let (mut subtasks, spawner) = Subtasks::new();
        let activity = Activity::default();
        let connector = Connector::new(&self.peers.gate, Some(self.link.node().clone()))
            .for_link(activity.clone());
        let connector = match &route {
            Route::Direct => connector.with_tcp_timeout(tcp_timeout),
            Route::Via(relay) => {
                let relay = self.peers.router.topology().link(relay).cloned();
                let relay = relay.ok_or_else(|| Status::unavailable("the relay has left"))?;
                let opening = tunnel::open(self.peers, &relay, self.link.node(), &spawner);
                connector.through(subtasks.run(with_open_timeout(self.peers, opening)).await?)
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
            activity,
        })
    }

    /// Waits for a working path that is better than the `current` route.
    ///
    /// That is either a direct path that has passed every probe for `hold`, or a path through
    /// another relay if the current relay is draining. Never completes if `current` is direct.
    pub async fn find_better_than(&self, current: &Route, hold: Duration) -> Path {
        let Route::Via(relay) = current else {
            return std::future::pending().await;
        };
        let is_draining = |node: &NodeId| {
            let topology = self.peers.router.topology();
            topology
                .view
                .member(node)
                .is_none_or(|member| member.draining)
        };
        let direct = self.first_working(hold, || Some(Route::Direct));
        let relayed = self.first_working(Duration::ZERO, || {
            if !is_draining(relay) {
                return None;
            }
            let best = self.relays().into_iter().next();
            best.filter(|other| !is_draining(other)).map(Route::Via)
        });
        tokio::select! {
            path = direct => path,
            path = relayed => path,
        }
    }

    /// Probes the routes returned by `next` until one passes every probe for `hold`.
    async fn first_working(&self, hold: Duration, next: impl Fn() -> Option<Route>) -> Path {
        loop {
            sleep(self.peers.gate.slowdown().stretch(PROBE_INTERVAL)).await;
            if let Some(route) = next() {
                match self.open_and_probe(route, hold).await {
                    Ok(path) => return path,
                    Err(error) => {
                        tracing::trace!(error = %ringpost_net::peer::format_status(&error), "a probe failed");
                    }
                }
            }
        }
    }

    /// Sends `payload` to the peer, and waits for the response.
    pub async fn probe(
        &self,
        mut client: LinksClient<Channel>,
        payload: RawBytes,
    ) -> Result<(), Status> {
        let mut call = Request::new(payload);
        metadata::set_caller(call.metadata_mut(), &self.peers.gate.caller());
        // Boxed because the compiler cannot otherwise prove that the future is `Send`.
        client.probe(call).boxed().await.map(drop)
    }

    async fn open_and_probe(&self, route: Route, hold: Duration) -> Result<Path, Status> {
        let mut path = self.open(route, OPEN_TIMEOUT).await?;
        let client = &path.client;
        let probing = async {
            let mut first_response = None;
            loop {
                with_open_timeout(self.peers, self.probe(client.clone(), PROBE)).await?;
                if first_response.get_or_insert_with(Instant::now).elapsed() >= hold {
                    return Ok::<_, Status>(());
                }
                sleep(PROBE_INTERVAL).await;
            }
        };
        path.subtasks.run(probing).await?;
        Ok(path)
    }
}

/// Awaits `call` for at most [`OPEN_TIMEOUT`].
pub(super) async fn with_open_timeout<T>(
    peers: &Peers,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let result = timeout(peers.gate.slowdown().stretch(OPEN_TIMEOUT), call).await;
    result.map_err(|_| Status::deadline_exceeded("the request timed out"))?
}
