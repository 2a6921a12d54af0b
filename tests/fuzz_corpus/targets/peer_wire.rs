//! Messages of peers.

use std::fmt::Debug;

use bytes::Bytes;
use foca::Codec as _;
use prost::Message;
use ringpost_cluster::membership::Exchange;
use ringpost_protocol::wire::{Batch, GossipCodec, Replies, Requests, Wire, WireError, proto};

/// Input: one byte that selects a type, then a value. A decoded value must not change when it is encoded and decoded
/// again.
pub fn peer_wire(data: &[u8]) {
    let Some((&kind, bytes)) = data.split_first() else {
        return;
    };
    match kind % 6 {
        0 => header(bytes),
        1 => member(bytes),
        2 | 3 => {
            if let Some(Ok(told)) = decode::<proto::MemberList>(bytes).map(Exchange::try_from) {
                let again = Exchange::try_from(proto::MemberList::from(told.clone()));
                let again = again.expect("the exchange is valid again");
                assert_eq!((again.from, again.members), (told.from, told.members));
            }
        }
        4 => same_again(Requests::decode(bytes)),
        _ => same_again(Replies::decode(bytes)),
    }
}

/// Decodes a message from a single buffer, as for a connection.
fn decode<M: Message + Default>(bytes: &[u8]) -> Option<M> {
    M::decode(Bytes::copy_from_slice(bytes)).ok()
}

fn same_again<T: Clone + PartialEq + Debug>(batch: Result<Batch<T>, WireError>)
where
    Batch<T>: Wire<Proto: Message + Default>,
{
    let Ok(batch) = batch else { return };
    let items = batch.items.clone();
    let again = Batch::<T>::decode(&batch.encode_to_vec()).expect("valid bytes");
    assert_eq!(again.items, items);
    assert!(again.rejected.is_empty(), "a valid item was refused");
}

fn header(mut bytes: &[u8]) {
    if let Ok(header) = GossipCodec.decode_header(&mut bytes) {
        let mut again = Vec::new();
        GossipCodec
            .encode_header(&header, &mut again)
            .expect("the buffer can grow");
        assert_eq!(GossipCodec.decode_header(&*again), Ok(header));
    }
}

fn member(mut bytes: &[u8]) {
    if let Ok(record) = GossipCodec.decode_member(&mut bytes) {
        let mut again = Vec::new();
        GossipCodec
            .encode_member(&record, &mut again)
            .expect("the buffer can grow");
        assert_eq!(GossipCodec.decode_member(&*again), Ok(record));
    }
}
