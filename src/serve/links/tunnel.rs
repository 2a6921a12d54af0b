//! Tunnels, through which a third node relays a connection between two nodes that cannot reach each
//! other.
//!
//! The relay opens a TCP connection to the target, and copies bytes between that connection and a
//! `Tunnel` RPC. TLS and the link run end to end inside the tunnel, so the relay cannot read or
//! forge traffic without the CA key (which it does have if the cluster uses a shared secret). The
//! relay reads from one side only as fast as the other side accepts data, so it buffers at most one
//! HTTP/2 window and a few chunks in each direction.
//!
//! Only a member may open a tunnel, and only to a member that the relay can reach directly. A
//! tunnel therefore never has more than one relay.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::stream::{BoxStream, Stream, StreamExt as _};
use ringpost_base::id::NodeId;
use ringpost_engine::router::PeerLink;
use ringpost_net::peer::channel::Channel;
use ringpost_net::peer::connection::{Connector, connect_tcp};
use ringpost_net::peer::keepalive::{Activity, enable_tcp_keepalive};
use ringpost_net::peer::subtasks::Spawner;
use ringpost_net::peer::{endpoint, metadata};
use ringpost_protocol::link::PeerId;
use ringpost_protocol::wire::proto::RawBytes;
use ringpost_protocol::wire::proto::links_client::LinksClient;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio_util::io::ReaderStream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::Peers;

// Metadata keys, which `peer.proto` also documents.
/// In a `Tunnel` request: the ID of the target node.
const TARGET: &str = "target-bin";

/// Maximum number of tunnels that a node relays. Further requests are rejected, and their callers
/// try other relays.
///
/// For scale: if 100 nodes are spread over three zones and two of the zones lose contact, each node
/// in the third zone relays 66 tunnels.
pub(super) const TUNNELS_MAX: usize = 256;
/// Maximum number of bytes per tunnel message.
const CHUNK_BYTES: usize = 64 * 1024;
/// Timeout for the relay's connection to the target, which was reachable a moment ago.
const TARGET_TIMEOUT: Duration = Duration::from_secs(1);

/// The stream of bytes coming from a tunnel's target.
pub(super) type ChunkStream = BoxStream<'static, Result<RawBytes, Status>>;

/// Opens a tunnel to `target`, relayed by the peer of the `relay` link.
///
/// The returned stream closes when the tunnel does, and makes progress only while `spawner`'s
/// subtasks are running.
pub(super) async fn open(
    peers: &Arc<Peers>,
    relay: &PeerLink,
    target: &NodeId,
    spawner: &Spawner,
) -> Result<DuplexStream, Status> {
    // The link inside the tunnel tracks its own activity.
    let connector =
        Connector::new(&peers.gate, Some(relay.node().clone())).for_link(Activity::default());
    let endpoint = endpoint(&relay.address)?.executor(spawner.clone());
    let mut client = LinksClient::new(Channel::new(&endpoint, connector));
    let (near, far) = tokio::io::duplex(CHUNK_BYTES);
    let (reader, writer) = tokio::io::split(far);
    let mut call = Request::new(read_chunks(reader).boxed());
    metadata::set_caller(call.metadata_mut(), &peers.gate.caller());
    let target = target.as_str().as_bytes();
    metadata::set(call.metadata_mut(), TARGET, target);
    // Boxed because the compiler cannot otherwise prove that the future is `Send`.
    let chunks = client.tunnel(call).boxed().await?.into_inner();
    spawner.spawn(async move {
        write_chunks(chunks, writer, |_| {}).await;
        // Keep the client alive until here, because dropping it closes the connection.
        drop(client);
    });
    Ok(near)
}

/// Accepts a tunnel request from `caller`: connects to the target, then copies bytes until either
/// side closes.
pub(super) async fn accept(
    peers: &Arc<Peers>,
    caller: &PeerId,
    call: Request<Streaming<RawBytes>>,
    spawner: &Spawner,
) -> Result<Response<ChunkStream>, Status> {
    let target = target_link(peers, caller, call.metadata())?;
    let Ok(permit) = Arc::clone(&peers.tunnels).try_acquire_owned() else {
        let reason = "the relay has too many tunnels";
        peers.gate.reject(&caller.node, reason);
        return Err(Status::resource_exhausted(reason));
    };
    // Yield so that this RPC's connection moves to the network threads first. The new socket is
    // then registered with their runtime.
    tokio::task::yield_now().await;
    let socket = connect_tcp(&peers.gate, &target.address, TARGET_TIMEOUT).await;
    let socket = socket.and_then(|socket| enable_tcp_keepalive(&socket).map(|()| socket));
    let socket = socket.map_err(|error| Status::unavailable(error.to_string()))?;
    let (reader, writer) = socket.into_split();
    let counters = Arc::clone(peers.router.counters());
    // Both directions hold the permit, because either may finish first.
    let permit = Arc::new(permit);
    let count = move |chunk: &RawBytes| {
        let _held = &permit;
        counters.tunnel_bytes.inc_by(chunk.data.len() as u64);
    };
    spawner.spawn(write_chunks(call.into_inner(), writer, count.clone()));
    Ok(Response::new(
        read_chunks(reader).inspect(count).map(Ok).boxed(),
    ))
}

/// Returns this node's link to the requested target, provided that the caller may open a tunnel to
/// it.
fn target_link(
    peers: &Peers,
    caller: &PeerId,
    call: &MetadataMap,
) -> Result<Arc<PeerLink>, Status> {
    let topology = peers.router.topology();
    // These rejections are not counted, because they are normal while a node is joining or failing.
    if topology
        .link(&caller.node)
        .is_none_or(|link| link.member != *caller)
    {
        return Err(Status::unavailable("the caller is not a member"));
    }
    let target = metadata::get(call, TARGET);
    let target = target.and_then(|name| NodeId::new(str::from_utf8(&name).ok()?).ok());
    let target = target.ok_or_else(|| Status::invalid_argument("the request has no target"))?;
    match topology.link(&target) {
        Some(link) if link.is_direct() => Ok(Arc::clone(link)),
        Some(_) => Err(Status::unavailable(
            "the relay has no direct link to the target",
        )),
        None => Err(Status::unavailable("the target is not a member")),
    }
}

/// Streams chunks from `reader` until EOF or the first error. The tunneled link treats both as a
/// broken connection.
fn read_chunks(reader: impl AsyncRead) -> impl Stream<Item = RawBytes> {
    let reads = ReaderStream::with_capacity(reader, CHUNK_BYTES);
    reads.filter_map(|read| ready(read.ok().map(|data| RawBytes { data })))
}

/// Copies an RPC's chunks to `writer` until either side fails or closes, then shuts `writer` down.
async fn write_chunks(
    mut chunks: Streaming<RawBytes>,
    mut writer: impl AsyncWrite + Unpin,
    count: impl Fn(&RawBytes),
) {
    while let Ok(Some(chunk)) = chunks.message().await
        && writer.write_all(&chunk.data).await.is_ok()
    {
        count(&chunk);
    }
    // Fails only if the connection has already closed.
    let _ = writer.shutdown().await;
}
