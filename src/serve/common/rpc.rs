//! Typed requests between nodes.
//!
//! A request is a struct that implements [`Rpc`], which names its reply type. That struct is the
//! request's only declaration: serde encodes it as [MessagePack](https://msgpack.org) inside the
//! peer protocol's `Call` message. Messages on the hot path, such as appends, replication and
//! deliveries, have protobuf schemas instead.
//!
//! # Compatibility
//!
//! Fields and variants are encoded by name, and unknown fields are ignored. A type can therefore
//! gain a field marked `#[serde(default)]` without breaking a rolling upgrade, but renaming a field
//! or variant changes the protocol.
//!
//! # Validation
//!
//! Decoding must reject any value that could make the receiver panic. IDs and positions validate
//! themselves. Use [`safe_integer`] for other numbers that take part in arithmetic. The partition
//! map's types instead have `is_valid` methods, which are called on the whole decoded message.

use std::any::Any;
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::id::StreamKey;

/// Maximum nesting depth of an encoded value, which bounds the decoder's stack.
const DEPTH_MAX: usize = 32;
/// Maximum length of a list that has no tighter bound of its own.
pub const LIST_MAX: usize = 1 << 24;

/// A value that can be sent to another node or written to disk. Implemented for every type that
/// meets the bounds.
pub trait Portable:
    Serialize + DeserializeOwned + Clone + fmt::Debug + Send + Sync + 'static
{
}

impl<T> Portable for T where
    T: Serialize + DeserializeOwned + Clone + fmt::Debug + Send + Sync + 'static
{
}

/// A request from one node to another, or to itself.
pub trait Rpc: Portable {
    /// Identifies the request type on the wire. Must be unique, and must never change.
    const NAME: &'static str;

    /// The response to a successful request.
    type Reply: Portable;

    /// Returns the inbox or room that the request is about, or `None` if it is about the receiving
    /// node as a whole.
    fn stream(&self) -> Option<StreamKey>;
}

/// An [`Rpc`] whose type has been erased, so that links and queues can carry any request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The request's [`Rpc::NAME`].
    pub name: Cow<'static, str>,
    /// The request's [`Rpc::stream`], which lets a node route the call without decoding it.
    pub stream: Option<StreamKey>,
    pub request: Payload,
}

impl Call {
    pub fn new<R: Rpc>(request: R) -> Self {
        Self {
            name: R::NAME.into(),
            stream: request.stream(),
            request: Payload::new(request),
        }
    }

    /// Recovers the typed request.
    ///
    /// # Errors
    ///
    /// Fails if the call is not a valid `R`, or was routed by a stream other than its own.
    pub fn decode<R: Rpc>(&self) -> Result<R, DecodeError> {
        let request = self.request.decode::<R>()?;
        let is_consistent = self.name == R::NAME && self.stream == request.stream();
        is_consistent.then_some(request).ok_or(DecodeError)
    }
}

/// Validates a payload as one particular type, and returns the decoded value.
pub type Decoder = fn(&Payload) -> Result<Payload, DecodeError>;

/// An [`Rpc`] implementation as a value.
#[derive(Debug, Clone, Copy)]
pub struct RpcType {
    pub name: &'static str,
    pub decode_request: Decoder,
    pub decode_reply: Decoder,
}

impl RpcType {
    pub const fn of<R: Rpc>() -> Self {
        Self {
            name: R::NAME,
            decode_request: validate::<R>,
            decode_reply: validate::<R::Reply>,
        }
    }
}

fn validate<T: Portable>(payload: &Payload) -> Result<Payload, DecodeError> {
    payload.decode::<T>().map(Payload::new)
}

/// A payload does not contain a valid value of the expected type. Retrying will not help.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a malformed or invalid payload")]
pub struct DecodeError;

/// A [`Portable`] value whose type has been erased. Cloning it is cheap.
///
/// A payload is encoded only when it leaves the process, so a request to the local node costs no
/// serialization.
#[derive(Clone)]
pub struct Payload(Repr);

#[derive(Clone)]
enum Repr {
    Value(Arc<dyn Erased>),
    Encoded(Arc<[u8]>),
}

trait Erased: Any + fmt::Debug + Send + Sync {
    fn encode(&self) -> Vec<u8>;
}

impl<T: Portable> Erased for T {
    fn encode(&self) -> Vec<u8> {
        encode(self)
    }
}

impl Payload {
    pub fn new<T: Portable>(value: T) -> Self {
        Self(Repr::Value(Arc::new(value)))
    }

    /// Wraps the output of [`Self::to_bytes`]. The bytes are validated by [`Self::decode`].
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self(Repr::Encoded(bytes.into()))
    }

    /// Returns the encoded value.
    pub fn to_bytes(&self) -> Cow<'_, [u8]> {
        match &self.0 {
            Repr::Value(value) => value.encode().into(),
            Repr::Encoded(bytes) => Cow::Borrowed(bytes),
        }
    }

    /// Encodes the value in place, so that it is not encoded again, and returns its size in bytes.
    pub fn encode(&mut self) -> usize {
        if let Repr::Value(value) = &self.0 {
            self.0 = Repr::Encoded(value.encode().into());
        }
        self.to_bytes().len()
    }

    /// Borrows the value, if the payload was created from a `T` in this process.
    pub fn downcast_ref<T: Portable>(&self) -> Option<&T> {
        match &self.0 {
            Repr::Value(value) => (&**value as &dyn Any).downcast_ref(),
            Repr::Encoded(_) => None,
        }
    }

    /// Recovers the value.
    ///
    /// # Errors
    ///
    /// Fails if the payload does not contain a valid `T`.
    pub fn decode<T: Portable>(&self) -> Result<T, DecodeError> {
        let Repr::Encoded(bytes) = &self.0 else {
            return self.downcast_ref().cloned().ok_or(DecodeError);
        };
        decode(bytes)
    }

    /// Like [`Self::decode`], but moves a local value out instead of cloning it.
    ///
    /// # Errors
    ///
    /// Fails if the payload does not contain a valid `T`.
    pub fn into_value<T: Portable>(self) -> Result<T, DecodeError> {
        let Repr::Value(value) = self.0 else {
            return self.decode();
        };
        let value: Arc<dyn Any + Send + Sync> = value;
        let value = value.downcast().map_err(|_| DecodeError)?;
        Ok(Arc::unwrap_or_clone(value))
    }
}

/// Encodes a value with named fields.
///
/// # Panics
///
/// Panics if the value's `Serialize` implementation fails, which a derived one never does.
pub fn encode<T: Portable>(value: &T) -> Vec<u8> {
    rmp_serde::to_vec_named(value).expect("portable values always serialize")
}

/// Decodes the output of [`encode`] or [`Payload::to_bytes`].
///
/// # Errors
///
/// Fails if the bytes are not a valid `T`.
pub fn decode<T: Portable>(bytes: &[u8]) -> Result<T, DecodeError> {
    let mut decoder = rmp_serde::Deserializer::from_read_ref(bytes);
    decoder.set_max_depth(DEPTH_MAX);
    T::deserialize(&mut decoder).map_err(|_| DecodeError)
}

/// Payloads are compared by their encoding.
impl Ord for Payload {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.to_bytes().cmp(&other.to_bytes())
    }
}

impl PartialOrd for Payload {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Payload {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Payload {}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Repr::Value(value) => value.fmt(f),
            Repr::Encoded(bytes) => write!(f, "<{} bytes>", bytes.len()),
        }
    }
}

impl Serialize for Payload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.to_bytes())
    }
}

impl<'de> Deserialize<'de> for Payload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(Self::from_bytes)
    }
}

/// Encodes a bulk field with its structs as arrays, which omits their field names. For use with
/// `#[serde(with)]`.
///
/// The order of those structs' fields is therefore part of the format. A struct can gain a last
/// field marked `#[serde(default)]`, but an older node rejects a value that contains it.
pub mod compact {
    use serde::{Deserialize, Deserializer, Serializer, de, ser};

    use super::{Portable, decode};

    /// # Errors
    ///
    /// Fails if the serializer does.
    pub fn serialize<T: Portable, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(&rmp_serde::to_vec(value).map_err(ser::Error::custom)?)
    }

    /// # Errors
    ///
    /// Fails if the field does not contain a valid `T`.
    pub fn deserialize<'de, T: Portable, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
        decode(<&[u8]>::deserialize(from)?).map_err(de::Error::custom)
    }
}

/// Returns true if all the numbers are within the bound of [`safe_integer`].
pub fn are_safe(numbers: &[u64]) -> bool {
    numbers.iter().all(|number| *number < 1 << 53)
}

/// Deserializes an integer below 2^53, so that sums cannot overflow and JSON represents it exactly.
/// For use with `#[serde(deserialize_with)]`.
///
/// # Errors
///
/// Fails for any other value.
pub fn safe_integer<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    checked(deserializer, "number", |value| are_safe(&[*value]))
}

/// Like [`safe_integer`], for an optional field.
///
/// # Errors
///
/// Fails if the value is present and out of bounds.
pub fn optional_safe_integer<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u64>, D::Error> {
    Ok(Option::deserialize(deserializer)?.map(|SafeInteger(value)| value))
}

/// A [`safe_integer`] as a type, for a reply that is a single number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SafeInteger(#[serde(deserialize_with = "safe_integer")] pub u64);

/// Deserializes a list of at most [`LIST_MAX`] items. For use with `#[serde(deserialize_with)]`.
///
/// # Errors
///
/// Fails if the list is longer, or an item is invalid.
pub fn bounded_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    checked(deserializer, "list length", |list: &Vec<T>| {
        list.len() <= LIST_MAX
    })
}

/// Deserializes a value and validates it. `what` names the value in the error.
///
/// # Errors
///
/// Fails if the value is malformed, or `is_valid` returns `false`.
pub fn checked<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
    what: &str,
    is_valid: impl FnOnce(&T) -> bool,
) -> Result<T, D::Error> {
    let value = T::deserialize(deserializer)?;
    is_valid(&value)
        .then_some(value)
        .ok_or_else(|| invalid(what))
}

/// Returns the error for a value that is well formed but violates an invariant.
pub fn invalid<E: serde::de::Error>(what: &str) -> E {
    E::custom(format_args!("invalid {what}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{RoomName, UserId};

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Greet {
        user: UserId,
        #[serde(default, deserialize_with = "safe_integer")]
        times: u64,
    }

    impl Rpc for Greet {
        const NAME: &'static str = "greet";
        type Reply = ();

        fn stream(&self) -> Option<StreamKey> {
            Some((&self.user).into())
        }
    }

    fn greet(times: u64) -> Greet {
        let user = UserId::new("ann").expect("a valid ID");
        Greet { user, times }
    }

    fn over_the_wire<T: Portable>(value: impl Portable) -> Result<T, DecodeError> {
        Payload::from_bytes(&Payload::new(value).to_bytes()).decode()
    }

    #[test]
    fn a_call_decodes_to_the_same_request_locally_and_remotely() {
        let local = Call::new(greet(2));
        let remote: Call = over_the_wire(local.clone()).expect("a valid call");
        assert_eq!(local, remote);
        assert_eq!(local.decode(), Ok(greet(2)));
        assert_eq!(remote.decode(), Ok(greet(2)));
    }

    #[test]
    fn a_call_that_was_routed_by_another_stream_is_rejected() {
        let room = RoomName::new("lobby").expect("a valid name");
        let call = Call {
            stream: Some(StreamKey::Room(room)),
            ..Call::new(greet(2))
        };
        assert_eq!(call.decode::<Greet>(), Err(DecodeError));
    }

    #[test]
    fn unknown_fields_are_ignored_and_missing_fields_get_their_default() {
        let request = serde_json::json!({"user": "ann", "added_later": [1, 2]});
        assert_eq!(over_the_wire(request), Ok(greet(0)));
    }

    #[test]
    fn invalid_ids_huge_numbers_and_deep_nesting_are_rejected() {
        let deep = (0..DEPTH_MAX).fold(serde_json::json!(1), |inner, _| serde_json::json!([inner]));
        for request in [
            serde_json::json!({"user": "a\nb"}),
            serde_json::json!({"user": "ann", "times": 1_u64 << 53}),
            serde_json::json!({"user": "ann", "added_later": deep}),
        ] {
            assert_eq!(over_the_wire::<Greet>(request), Err(DecodeError));
        }
    }
}
