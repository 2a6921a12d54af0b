//! gRPC metadata keys and accessors for the `Links` service. The keys are also documented in
//! `peer.proto`.

use bytes::Bytes;
use prost::Message as _;
use ringpost_protocol::wire::proto::Caller;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};

/// Identifies the calling node. Present in every request.
const CALLER: &str = "caller-bin";
/// In a `Tunnel` request: the ID of the target node.
pub(super) const TARGET: &str = "target-bin";
/// In a `Link` request: the link's random ID, which stays the same when the link moves. The
/// response echoes it if the call continues an earlier one.
pub(super) const LINK_ID: &str = "link-id-bin";
/// In a `Link` response: the key for tickets that redirect to the responding node.
pub(super) const TICKET_KEY: &str = "ticket-key-bin";
/// In a `Link` response: the key that verifies the responding node's session names.
pub(super) const SESSION_KEY: &str = "session-key-bin";

/// Inserts a binary value.
pub(super) fn set(metadata: &mut MetadataMap, key: &'static str, value: &[u8]) {
    metadata.insert_bin(key, BinaryMetadataValue::from_bytes(value));
}

/// Returns a binary value, or `None` if it is missing or not valid base64.
pub(super) fn get(metadata: &MetadataMap, key: &str) -> Option<Bytes> {
    metadata.get_bin(key)?.to_bytes().ok()
}

/// Returns a binary value if it is exactly `N` bytes long.
pub(super) fn get_array<const N: usize>(metadata: &MetadataMap, key: &str) -> Option<[u8; N]> {
    get(metadata, key)?[..].try_into().ok()
}

/// Attaches the caller's identity to a request.
pub(super) fn set_caller(call: &mut MetadataMap, caller: &Caller) {
    set(call, CALLER, &caller.encode_to_vec());
}

/// Returns the identity that the caller claims. It has not been verified yet.
pub(super) fn caller(call: &MetadataMap) -> Option<Caller> {
    Caller::decode(get(call, CALLER)?).ok()
}
