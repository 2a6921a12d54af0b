//! The metadata of the calls of the service `Links`. `peer.proto` describes it, too.

use bytes::Bytes;
use prost::Message as _;
use ringpost_protocol::wire::proto::Caller;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};

/// In every call: the calling node.
const CALLER: &str = "caller-bin";
/// In the call of a tunnel: the id of the node at its other end.
pub(super) const TARGET: &str = "target-bin";
/// In the call of a link: random bytes, equal in calls that continue each other. In the answer: the call continues one.
pub(super) const LINK_ID: &str = "link-id-bin";
/// In the answer to a link: the key of tickets for the called node.
pub(super) const TICKET_KEY: &str = "ticket-key-bin";
/// In the answer to a link: the key that verifies the names of the called node's sessions.
pub(super) const SESSION_KEY: &str = "session-key-bin";

/// Sets a value.
pub(super) fn set(metadata: &mut MetadataMap, key: &'static str, value: &[u8]) {
    metadata.insert_bin(key, BinaryMetadataValue::from_bytes(value));
}

/// Returns a value, unless it is absent or not base64.
pub(super) fn get(metadata: &MetadataMap, key: &str) -> Option<Bytes> {
    metadata.get_bin(key)?.to_bytes().ok()
}

/// Returns a value if it has exactly `N` bytes.
pub(super) fn get_array<const N: usize>(metadata: &MetadataMap, key: &str) -> Option<[u8; N]> {
    get(metadata, key)?[..].try_into().ok()
}

/// Names the caller in a call.
pub(super) fn set_caller(call: &mut MetadataMap, caller: &Caller) {
    set(call, CALLER, &caller.encode_to_vec());
}

/// Returns the node that a call names as its caller.
pub(super) fn caller(call: &MetadataMap) -> Option<Caller> {
    Caller::decode(get(call, CALLER)?).ok()
}
