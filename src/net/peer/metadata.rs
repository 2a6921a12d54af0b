//! Accessors for binary gRPC metadata, and the caller that every request carries in it.

use bytes::Bytes;
use prost::Message as _;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};

use crate::wire::proto::Caller;

/// Identifies the calling node. Present in every request.
const CALLER: &str = "caller-bin";

/// Inserts a binary value.
pub fn set(metadata: &mut MetadataMap, key: &'static str, value: &[u8]) {
    metadata.insert_bin(key, BinaryMetadataValue::from_bytes(value));
}

/// Returns a binary value, or `None` if it is missing or not valid base64.
pub fn get(metadata: &MetadataMap, key: &str) -> Option<Bytes> {
    metadata.get_bin(key)?.to_bytes().ok()
}

/// Returns a binary value if it is exactly `N` bytes long.
pub fn get_array<const N: usize>(metadata: &MetadataMap, key: &str) -> Option<[u8; N]> {
    get(metadata, key)?[..].try_into().ok()
}

/// Attaches the caller's identity to a request.
pub fn set_caller(call: &mut MetadataMap, caller: &Caller) {
    set(call, CALLER, &caller.encode_to_vec());
}

/// Returns the identity that the caller claims. It has not been verified yet.
pub fn caller(call: &MetadataMap) -> Option<Caller> {
    Caller::decode(get(call, CALLER)?).ok()
}
