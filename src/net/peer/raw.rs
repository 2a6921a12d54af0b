//! Raw connections: authenticated byte streams between two nodes, without gRPC.
//!
//! The caller sends [`PREFACE`] in place of HTTP/2's, the generation of the process that it wants
//! to reach (8 bytes), and its own `Caller` message, prefixed with its length (2 bytes). Numbers
//! are big-endian. The listener closes the connection unless it is that process and the gate admits
//! the caller, so a successor never serves a call that was meant for its predecessor. Everything
//! after that is up to the two nodes.

use std::io;
use std::sync::Arc;

use prost::Message as _;
use ringpost_base::id::Generation;
use ringpost_cluster::ring::view::PeerId;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::PeerGate;
use super::connection::{Connector, PeerStream};
use crate::wire::proto::Caller;

/// As long as the HTTP/2 preface, so that the listener can tell them apart with one read.
pub(super) const PREFACE: &[u8; 24] = b"RINGPOST RAW CONNECTION\n";

/// Opens a raw connection to `peer`. If the peer rejects this node, or another process now has its
/// address, the first read fails.
pub async fn connect(gate: &Arc<PeerGate>, peer: PeerId, address: &str) -> io::Result<PeerStream> {
    let connector = Connector::new(gate, Some(peer.node));
    let mut stream = connector.connect(address).await?;
    let caller = gate.caller().encode_to_vec();
    let length = u16::try_from(caller.len()).map_err(io::Error::other)?;
    let generation = peer.generation.0.to_be_bytes();
    let greeting = [
        PREFACE.as_slice(),
        &generation,
        &length.to_be_bytes(),
        &caller,
    ]
    .concat();
    stream.write_all(&greeting).await?;
    Ok(stream)
}

/// Reads the rest of the greeting, and returns the caller if the connection may be served.
pub(super) async fn admit(gate: &PeerGate, stream: &mut PeerStream) -> io::Result<Option<Caller>> {
    let generation = Generation(stream.read_u64().await?);
    let mut caller = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut caller).await?;
    let caller = Caller::decode(caller.as_slice()).ok();
    let is_admitted = gate.check(&stream.info, caller.as_ref(), None).is_ok();
    Ok(caller.filter(|_| is_admitted && generation == gate.host.generation()))
}
