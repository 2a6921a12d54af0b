//! What identifies a proxy node to its peers, and how their messages are encoded.

use bytes::Bytes;
use ringpost_cluster::ring::Partitions;
use ringpost_net::peer::Mode;
pub use ringpost_net::wire::BoundedCodec;
use serde::{Deserialize, Serialize};

use crate::rules::member::ProcessId;

pub const MODE: Mode = Mode {
    name: "proxy",
    // Covers `Description`, the roster's messages, and the calls in `peers.rs`.
    protocol_version: 2,
    // A partition without state costs nothing to move. With many of them, the ring's load bound
    // rarely applies, which would move keys between nodes that have not changed.
    partitions: Partitions::MAX,
};

/// The generated messages and service.
#[allow(clippy::all, clippy::pedantic, reason = "generated")]
pub mod proto {
    tonic::include_proto!("ringpost.proxy.v1");
}

/// The `data` of a node's `Caller`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Description {
    pub process: ProcessId,
    /// Its `--key`, in the canonical spelling.
    pub key_sources: String,
    pub is_stateless: bool,
}

/// Encodes a message as `MessagePack`. Fields have names, so that later versions can add some.
pub fn encode(message: &impl Serialize) -> Bytes {
    let bytes = rmp_serde::to_vec_named(message);
    bytes.expect("the message is plain data").into()
}
