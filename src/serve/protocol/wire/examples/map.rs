//! Test fixtures for the partition map and every kind of map record.

use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use ringpost_chat::{EpochId, Process};
use ringpost_cluster::ring::PartitionId;
use ringpost_map::{
    Coverage, DirectoryId, DirectoryToken, Entry, EntryChange, EntryChangeKind, EntryChanges,
    ExclusiveResources, FormerReplica, Incarnation, Join, ListedReplica, Owner, PartitionMap,
    ProposedReplica, Record, Removal, Token,
};

fn node() -> NodeId {
    NodeId::new("n1").unwrap()
}

fn join() -> Record {
    Record::Join(Join {
        node: node(),
        process: Generation(1_798_000_000_000),
        token: Token(u64::MAX),
        inherited: [
            Coverage::Snapshot,
            Coverage::Restored,
            Coverage::Partial,
            Coverage::Complete,
        ]
        .map(|coverage| DirectoryToken {
            token: Token(5),
            coverage,
        })
        .into(),
        resources: ExclusiveResources {
            peer: "host:7101".into(),
            directory: Some(9),
        },
        has_disk: true,
        had_replicas: true,
        seen: PartitionMap::initial(7).stamp,
    })
}

fn entry() -> Entry {
    let incarnation = Incarnation(u64::MAX);
    Entry {
        version: 300,
        epoch: EpochId::numbered(4),
        elected: 200,
        owner: Some(Owner {
            incarnation,
            process: Process::new(&node(), Generation(9)),
        }),
        listed: vec![ListedReplica {
            node: node(),
            incarnation,
            directory: DirectoryId(8),
            first: 513,
        }],
        former: vec![FormerReplica {
            node: node(),
            directory: DirectoryId(10),
        }],
        has_history: true,
        loss: Some(EpochId::numbered(2)),
    }
}

fn entry_changes() -> Vec<EntryChange> {
    let incarnation = Incarnation(7);
    let kinds = [
        EntryChangeKind::Elect(incarnation),
        EntryChangeKind::HandOver(incarnation),
        EntryChangeKind::SetReplicas(vec![ProposedReplica {
            incarnation,
            first: 513,
        }]),
        EntryChangeKind::Rebuilt { is_loss: true },
    ];
    kinds
        .map(|kind| entry().change(PartitionId(3), kind))
        .into()
}

pub(crate) fn map_records() -> Vec<Record> {
    let removals = [Removal::Drained, Removal::Absent, Removal::Operator];
    let removals = removals.map(|reason| Record::Remove {
        node: node(),
        version: 300,
        reason,
    });
    let others = [
        join(),
        Record::Leaving {
            node: node(),
            version: 1,
        },
        Record::Absence {
            node: node(),
            version: 2,
            absent: Duration::from_secs(30),
        },
        Record::LeasesOver { index: 301 },
        Record::AcceptLoss {
            node: node(),
            version: 300,
            unix_ms: 302,
        },
        Record::Established,
        Record::Entries(EntryChanges {
            unix_us: 1_798_000_000_000_000,
            all: entry_changes(),
        }),
    ];
    others.into_iter().chain(removals).collect()
}

pub(crate) fn partition_map() -> PartitionMap {
    let mut map = PartitionMap::initial(7);
    for record in map_records() {
        map.apply(&record);
    }
    let member = map.members[&node()].clone();
    map.missing.push((node(), member.clone()));
    map.losses.push(ringpost_map::AcceptedLoss {
        node: node(),
        member,
        unix_ms: 302,
        partitions: 11,
    });
    (map.awaits_leases, map.last_removal) = (Some(4), 5);
    (map.entries.all, map.entries.last_election) = (vec![entry().into()], 200);
    map
}
