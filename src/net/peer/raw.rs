//! Raw connections: authenticated byte streams between two nodes, without gRPC.
//!
//! The caller sends [`PREFACE`] in place of HTTP/2's, and then its `Caller` message, prefixed with
//! its length as two big-endian bytes. The listener closes the connection unless the gate admits
//! that caller. Everything after that is up to the two nodes.

use std::io;
use std::sync::Arc;

use prost::Message as _;
use ringpost_cluster::ring::view::Member;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::PeerGate;
use super::connection::{Connector, PeerStream};
use crate::wire::proto::Caller;

/// As long as the HTTP/2 preface, so that the listener can tell them apart with one read.
pub(super) const PREFACE: &[u8; 24] = b"RINGPOST RAW CONNECTION\n";

/// Opens a raw connection to `peer`. If the peer rejects this node, the first read fails.
pub async fn connect(gate: &Arc<PeerGate>, peer: &Member) -> io::Result<PeerStream> {
    let connector = Connector::new(gate, Some(peer.id.clone()));
    let mut stream = connector.connect(&peer.peer).await?;
    let caller = gate.caller().encode_to_vec();
    let length = u16::try_from(caller.len()).map_err(io::Error::other)?;
    let greeting = [PREFACE.as_slice(), &length.to_be_bytes(), &caller].concat();
    stream.write_all(&greeting).await?;
    Ok(stream)
}

/// Reads the caller that follows the preface, and returns whether the gate admits it.
pub(super) async fn admit(gate: &PeerGate, stream: &mut PeerStream) -> io::Result<bool> {
    let mut caller = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut caller).await?;
    let caller = Caller::decode(caller.as_slice()).ok();
    Ok(gate.check(&stream.info, caller.as_ref(), None).is_ok())
}
