//! The gRPC codec for calls between nodes: prost's codec, with a limit on how much memory decoding
//! may allocate.
//!
//! prost decodes an entire list before the conversion can check its length, and an empty two-byte
//! item can occupy a hundred times that in memory. The codec therefore counts a message's top-level
//! fields before decoding it. Nested lists are bounded only by the message size.

use std::marker::PhantomData;

use bytes::{Buf as _, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic_prost::ProstEncoder;

use super::WireError;

/// Maximum number of fields in a message, counting each list item as a field. This far exceeds the
/// size of any batch or member list, and takes about 10 MiB when decoded.
const FIELDS_MAX: usize = 1 << 16;

/// Encodes `T` and decodes `U`. `build.rs` configures the generated clients and servers to use it.
#[derive(Debug)]
pub struct BoundedCodec<T, U>(PhantomData<fn(T) -> U>);

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for BoundedCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(tonic::codec::BufferSettings::default())
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<T, U: Message + Default> Decoder for BoundedCodec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let message = decode_bounded(buffer.copy_to_bytes(buffer.remaining()));
        let message = message.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Some(message))
    }
}

fn decode_bounded<U: Message + Default>(bytes: Bytes) -> Result<U, WireError> {
    let mut rest = &bytes[..];
    let mut fields = 0;
    while !rest.is_empty() {
        fields += 1;
        if fields > FIELDS_MAX {
            return Err(WireError::TooLong);
        }
        let (tag, kind) = decode_key(&mut rest)?;
        skip_field(kind, tag, &mut rest, DecodeContext::default())?;
    }
    Ok(U::decode(bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::proto::MemberList;

    fn empty_members(count: usize) -> Result<usize, WireError> {
        let list = decode_bounded::<MemberList>([0x22, 0].repeat(count).into());
        list.map(|list| list.members.len())
    }

    #[test]
    fn rejects_messages_with_too_many_items() {
        assert_eq!(empty_members(FIELDS_MAX), Ok(FIELDS_MAX));
        assert_eq!(empty_members(FIELDS_MAX + 1), Err(WireError::TooLong));
    }

    #[test]
    fn rejects_truncated_messages() {
        let list = decode_bounded::<MemberList>(Bytes::from_static(&[0x0a, 5, 0]));
        assert_eq!(list, Err(WireError::Malformed));
    }
}
