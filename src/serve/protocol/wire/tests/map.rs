//! Tests for the encoding of the partition map and its records.

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::Partitions;
use ringpost_common::rpc::{decode, encode};
use ringpost_map::{PartitionMap, Record};

use crate::wire::examples::map::{map_records, partition_map};

fn is_accepted(bytes: &[u8]) -> bool {
    decode::<PartitionMap>(bytes).is_ok_and(|map| map.is_valid())
}

#[test]
fn partition_map_and_records_round_trip() {
    assert!(partition_map().is_valid());
    assert_eq!(decode(&encode(&partition_map())), Ok(partition_map()));
    for record in map_records() {
        assert!(record.is_valid());
        assert_eq!(decode::<Record>(&encode(&record)), Ok(record));
    }
}

#[test]
fn a_partition_map_with_an_invalid_member_is_rejected() {
    let mut map = partition_map();
    let mut member = map.missing[0].1.clone();
    let node = NodeId::new("n2").unwrap();
    map.members.insert(node.clone(), member.clone());
    let bytes = encode(&map);
    assert!(is_accepted(&bytes));
    // A duplicate member, an invalid node ID, and two missing fields.
    for (from, to) in [
        ("n2", "n1"),
        ("n2", "n "),
        ("resources", "RESOURCES"),
        ("stamp", "STAMP"),
    ] {
        let at = bytes
            .windows(from.len())
            .position(|text| text == from.as_bytes());
        let mut bytes = bytes.clone();
        bytes[at.unwrap()..][..to.len()].copy_from_slice(to.as_bytes());
        assert!(!is_accepted(&bytes), "{to}");
    }
    member.version = u64::MAX;
    map.members.insert(node, member);
    assert!(!is_accepted(&encode(&map)));
}

/// The Raft log's disk reserve assumes that a snapshot takes about 128 bytes per partition.
#[test]
fn a_full_partition_map_is_compact() {
    let mut map = partition_map();
    map.entries.all = vec![map.entries.all[0].clone(); Partitions::MAX.count().into()];
    let bytes = encode(&map);
    assert!(
        bytes.len() < 64 * map.entries.all.len(),
        "{} bytes",
        bytes.len()
    );
    assert!(is_accepted(&bytes));
    map.entries.all.push(map.entries.all[0].clone());
    assert!(!is_accepted(&encode(&map)));
}
