//! Tunnels: a third node carries the bytes of a connection between two nodes that cannot reach each other.
//!
//! The relay opens a TCP connection to the target, and copies bytes between it and a gRPC call. TLS and the link inside are
//! those of a direct connection, so the relay can neither read nor forge them without the CA key
//! (which it has with a cluster secret). It reads from one side only what the other side takes, and
//! so holds at most a window of HTTP/2 and a few chunks in each direction.
//!
//! Only a member may open a tunnel, and only to a member that the relay reaches directly. So a tunnel has one hop.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::stream::{BoxStream, Stream, StreamExt as _};
use ringpost_base::id::NodeId;
use ringpost_protocol::link::PeerId;
use ringpost_protocol::wire::proto::RawBytes;
use ringpost_protocol::wire::proto::links_client::LinksClient;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio_util::io::ReaderStream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::channel::Channel;
use super::connection::{Connector, connect_tcp};
use super::subtasks::Spawner;
use super::{PeerGate, endpoint, metadata};
use crate::router::PeerLink;

/// Maximum number of tunnels that a node carries. More are refused, and their callers try other nodes. For scale:
/// if a hundred nodes are in three zones and two zones lose each other, each node of the third one carries 66.
pub(super) const TUNNELS_MAX: usize = 256;
/// Most bytes in one message of a tunnel.
const CHUNK_BYTES: usize = 64 * 1024;
/// Time for the relay's connection to the target, which it has reached a moment ago.
const TARGET_TIMEOUT: Duration = Duration::from_secs(1);

/// The bytes from the target of a tunnel.
pub(super) type ChunkStream = BoxStream<'static, Result<RawBytes, Status>>;

/// Opens a tunnel to `target` at the other end of the link `relay`. The returned stream ends when the tunnel does, and
/// works only while the subtasks of `spawner` run.
pub(super) async fn open(
    gate: &Arc<PeerGate>,
    relay: &PeerLink,
    target: &NodeId,
    spawner: &Spawner,
) -> Result<DuplexStream, Status> {
    let connector = Connector::new(gate, Some(relay.node().clone()));
    let endpoint = endpoint(&relay.address)?.executor(spawner.clone());
    let mut client = LinksClient::new(Channel::new(&endpoint, connector));
    let (near, far) = tokio::io::duplex(CHUNK_BYTES);
    let (reader, writer) = tokio::io::split(far);
    let mut call = Request::new(chunks_of(reader).boxed());
    metadata::set_caller(call.metadata_mut(), &gate.caller());
    let target = target.as_str().as_bytes();
    metadata::set(call.metadata_mut(), metadata::TARGET, target);
    // Boxed, because the compiler cannot prove otherwise that this future is `Send`.
    let chunks = client.tunnel(call).boxed().await?.into_inner();
    spawner.spawn(async move {
        write_chunks(chunks, writer, |_| {}).await;
        // The connection lasts as long as its client.
        drop(client);
    });
    Ok(near)
}

/// Answers the call of `caller` for a tunnel: connects to the target, and copies bytes until either side ends.
pub(super) async fn answer(
    gate: &Arc<PeerGate>,
    caller: &PeerId,
    call: Request<Streaming<RawBytes>>,
    spawner: &Spawner,
) -> Result<Response<ChunkStream>, Status> {
    let target = target_of(gate, caller, call.metadata())?;
    let Ok(permit) = Arc::clone(&gate.tunnels).try_acquire_owned() else {
        let reason = "the relay carries too many tunnels";
        gate.reject(&caller.node, reason);
        return Err(Status::resource_exhausted(reason));
    };
    // Yield, so that this call's connection moves to the network threads first. The new socket then belongs to their runtime.
    tokio::task::yield_now().await;
    let socket = connect_tcp(gate, &target.address, TARGET_TIMEOUT).await;
    let socket = socket.map_err(|error| Status::unavailable(error.to_string()))?;
    let (reader, writer) = socket.into_split();
    let counters = Arc::clone(gate.router.counters());
    // Both directions hold the permit, because either may end first.
    let permit = Arc::new(permit);
    let count = move |chunk: &RawBytes| {
        let _held = &permit;
        counters.tunnel_bytes.inc_by(chunk.data.len() as u64);
    };
    spawner.spawn(write_chunks(call.into_inner(), writer, count.clone()));
    Ok(Response::new(
        chunks_of(reader).inspect(count).map(Ok).boxed(),
    ))
}

/// Returns this node's link to the target that a call names, if the caller may have a tunnel to it.
fn target_of(
    gate: &PeerGate,
    caller: &PeerId,
    call: &MetadataMap,
) -> Result<Arc<PeerLink>, Status> {
    let topology = gate.router.topology();
    // These refusals are not counted: they are usual while a node joins or dies.
    if topology
        .link(&caller.node)
        .is_none_or(|link| link.member != *caller)
    {
        return Err(Status::unavailable("the caller is not a member"));
    }
    let target = metadata::get(call, metadata::TARGET);
    let target = target.and_then(|name| NodeId::new(str::from_utf8(&name).ok()?).ok());
    let target = target.ok_or_else(|| Status::invalid_argument("the call names no target"))?;
    match topology.link(&target) {
        Some(link) if link.is_direct() => Ok(Arc::clone(link)),
        Some(_) => Err(Status::unavailable(
            "the relay has no direct link to the target",
        )),
        None => Err(Status::unavailable("the target is not a member")),
    }
}

/// Returns the bytes of a connection up to its end or its first error. The link inside reports either as broken.
fn chunks_of(reader: impl AsyncRead) -> impl Stream<Item = RawBytes> {
    let reads = ReaderStream::with_capacity(reader, CHUNK_BYTES);
    reads.filter_map(|read| ready(read.ok().map(|data| RawBytes { data })))
}

/// Writes the bytes of a call to a connection until either fails or ends, and then closes the connection.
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
    // Fails only if the connection has ended.
    let _ = writer.shutdown().await;
}
