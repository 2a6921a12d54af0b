//! Fuzzes the decoding of peer messages.

use std::fmt::Debug;

use bytes::Bytes;
use foca::Codec as _;
use prost::Message;
use ringpost_cluster::membership::Exchange;
use ringpost_net::wire::{GossipCodec, proto};
use ringpost_protocol::wire::{Batch, Replies, Requests, Wire, WireError};

/// The input is one byte that selects a message type, followed by an encoded value. Any value that
/// decodes must survive a round trip unchanged.
pub fn peer_wire(data: &[u8]) {
    let Some((&kind, bytes)) = data.split_first() else {
        return;
    };
    match kind % 6 {
        0 => header(bytes),
        1 => member(bytes),
        2 | 3 => {
            if let Some(Ok(exchange)) = decode::<proto::MemberList>(bytes).map(Exchange::try_from) {
                let again = Exchange::try_from(proto::MemberList::from(exchange.clone()));
                let again = again.expect("a re-encoded exchange must be valid");
                assert_eq!(
                    (again.from, again.members),
                    (exchange.from, exchange.members)
                );
            }
        }
        4 => assert_round_trips(Requests::decode(bytes)),
        _ => assert_round_trips(Replies::decode(bytes)),
    }
}

/// Decodes a message from a single buffer, as a connection would.
fn decode<M: Message + Default>(bytes: &[u8]) -> Option<M> {
    M::decode(Bytes::copy_from_slice(bytes)).ok()
}

fn assert_round_trips<T: Clone + PartialEq + Debug>(batch: Result<Batch<T>, WireError>)
where
    Batch<T>: Wire<Proto: Message + Default>,
{
    let Ok(batch) = batch else { return };
    let items = batch.items.clone();
    let again = Batch::<T>::decode(&batch.encode_to_vec()).expect("valid bytes");
    assert_eq!(again.items, items);
    assert!(again.rejected.is_empty(), "a valid item was rejected");
}

fn header(mut bytes: &[u8]) {
    if let Ok(header) = GossipCodec.decode_header(&mut bytes) {
        let mut again = Vec::new();
        GossipCodec
            .encode_header(&header, &mut again)
            .expect("writing to a Vec cannot fail");
        assert_eq!(GossipCodec.decode_header(&*again), Ok(header));
    }
}

fn member(mut bytes: &[u8]) {
    if let Ok(record) = GossipCodec.decode_member(&mut bytes) {
        let mut again = Vec::new();
        GossipCodec
            .encode_member(&record, &mut again)
            .expect("writing to a Vec cannot fail");
        assert_eq!(GossipCodec.decode_member(&*again), Ok(record));
    }
}
