//! Conversions for `map.proto`: the partition map and its records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use ringpost_cluster::map::bootstrap::ANCESTORS_MAX;
use ringpost_cluster::map::identity::ClusterIdentity;
use ringpost_cluster::map::{
    AcceptedLoss, Coverage, DirectoryId, DirectoryToken, Entries, Entry, EntryChange,
    EntryChangeKind, EntryChanges, ExclusiveResources, FormerReplica, Incarnation, Join,
    LOSSES_MAX, ListedReplica, MEMBERS_MAX, MapId, MapMember, Owner, PartitionMap, ProposedReplica,
    Record, Removal, Stamp, TOKENS_MAX, Token,
};
use ringpost_cluster::ring::{PartitionId, Partitions};

use super::field::{at_most, ensure, number, optional, required};
use super::proto::map as proto;
use super::proto::map::directory_token::Coverage as WireCoverage;
use super::proto::map::record::remove::Reason;
use super::proto::map::record::{self, Kind};
use super::{Wire, WireError};

/// Longest `host:port`. A name in the DNS has at most 253 bytes.
const PEER_BYTES_MAX: usize = 512;

impl Wire for MapId {
    type Proto = proto::MapId;

    fn into_proto(self) -> Self::Proto {
        let Self { generation, name } = self;
        proto::MapId { generation, name }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let proto::MapId { generation, name } = proto;
        Ok(Self { generation, name })
    }
}

impl Wire for Stamp {
    type Proto = proto::Stamp;

    fn into_proto(self) -> Self::Proto {
        proto::Stamp {
            map: Some(self.map.into_proto()),
            index: self.index,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            map: required(proto.map)?,
            index: number(proto.index)?,
        })
    }
}

impl Wire for ExclusiveResources {
    type Proto = proto::ExclusiveResources;

    fn into_proto(self) -> Self::Proto {
        proto::ExclusiveResources {
            peer: self.peer.to_string(),
            directory: self.directory,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        ensure(proto.peer.len() <= PEER_BYTES_MAX, "address")?;
        Ok(Self {
            peer: proto.peer.into(),
            directory: proto.directory,
        })
    }
}

fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX)
}

impl Wire for (NodeId, MapMember) {
    type Proto = proto::Member;

    fn into_proto(self) -> Self::Proto {
        let (node, member) = self;
        proto::Member {
            node: node.into_proto(),
            process: member.process.0,
            token: member.token.0,
            incarnation: member.incarnation.0,
            directory: member.directory.0,
            resources: Some(member.resources.into_proto()),
            has_disk: member.has_disk,
            had_replicas: member.had_replicas,
            is_leaving: member.is_leaving,
            has_joined: member.has_joined,
            absent_seconds: seconds(member.absent),
            version: member.version,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let member = MapMember {
            process: Generation(number(proto.process)?),
            token: Token(proto.token),
            incarnation: Incarnation(proto.incarnation),
            directory: DirectoryId(proto.directory),
            resources: required(proto.resources)?,
            has_disk: proto.has_disk,
            had_replicas: proto.had_replicas,
            is_leaving: proto.is_leaving,
            has_joined: proto.has_joined,
            absent: Duration::from_secs(proto.absent_seconds.into()),
            version: number(proto.version)?,
        };
        Ok((NodeId::from_proto(proto.node)?, member))
    }
}

impl Wire for PartitionMap {
    type Proto = proto::PartitionMap;

    fn into_proto(self) -> Self::Proto {
        proto::PartitionMap {
            stamp: Some(self.stamp.into_proto()),
            cluster: self.cluster,
            is_established: self.is_established,
            missing: self.missing.into_proto(),
            losses: self.losses.into_proto(),
            members: self.members.into_iter().map(Wire::into_proto).collect(),
            awaits_leases: self.awaits_leases,
            last_removal: self.last_removal,
            entries: self.entries.all.into_proto(),
            last_election: self.entries.last_election,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let listed: Vec<(NodeId, MapMember)> = at_most(MEMBERS_MAX, proto.members)?;
        let count = listed.len();
        let members = BTreeMap::from_iter(listed);
        ensure(members.len() == count, "list of members")?;
        Ok(Self {
            stamp: required(proto.stamp)?,
            cluster: proto.cluster,
            is_established: proto.is_established,
            missing: Vec::from_proto(proto.missing)?,
            losses: at_most(LOSSES_MAX, proto.losses)?,
            members,
            awaits_leases: proto.awaits_leases.map(number).transpose()?,
            last_removal: number(proto.last_removal)?,
            entries: Entries {
                all: at_most(Partitions::DEFAULT.count().into(), proto.entries)?,
                last_election: number(proto.last_election)?,
            },
        })
    }
}

impl Wire for Arc<Entry> {
    type Proto = proto::PartitionEntry;

    fn into_proto(self) -> Self::Proto {
        let entry = Arc::unwrap_or_clone(self);
        proto::PartitionEntry {
            version: entry.version,
            epoch: Some(entry.epoch.into_proto()),
            elected: entry.elected,
            owner: entry.owner.map(Wire::into_proto),
            listed: entry.listed.into_proto(),
            former: entry.former.into_proto(),
            has_history: entry.has_history,
            loss: entry.loss.map(Wire::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self::new(Entry {
            version: number(proto.version)?,
            epoch: required(proto.epoch)?,
            elected: number(proto.elected)?,
            owner: optional(proto.owner)?,
            listed: at_most(MEMBERS_MAX, proto.listed)?,
            former: Vec::from_proto(proto.former)?,
            has_history: proto.has_history,
            loss: optional(proto.loss)?,
        }))
    }
}

impl Wire for Owner {
    type Proto = proto::partition_entry::Owner;

    fn into_proto(self) -> Self::Proto {
        proto::partition_entry::Owner {
            incarnation: self.incarnation.0,
            process: Some(self.process.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            incarnation: Incarnation(proto.incarnation),
            process: required(proto.process)?,
        })
    }
}

impl Wire for ListedReplica {
    type Proto = proto::partition_entry::ListedReplica;

    fn into_proto(self) -> Self::Proto {
        proto::partition_entry::ListedReplica {
            node: self.node.into_proto(),
            directory: self.directory.0,
            incarnation: self.incarnation.0,
            first: self.first,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            node: NodeId::from_proto(proto.node)?,
            directory: DirectoryId(proto.directory),
            incarnation: Incarnation(proto.incarnation),
            first: number(proto.first)?,
        })
    }
}

impl Wire for ProposedReplica {
    type Proto = proto::entry_change::Replica;

    fn into_proto(self) -> Self::Proto {
        proto::entry_change::Replica {
            incarnation: self.incarnation.0,
            first: self.first,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            incarnation: Incarnation(proto.incarnation),
            first: number(proto.first)?,
        })
    }
}

impl Wire for EntryChange {
    type Proto = proto::EntryChange;

    fn into_proto(self) -> Self::Proto {
        use proto::entry_change::{Kind, Replicas};
        proto::EntryChange {
            partition: self.partition.into_proto(),
            epoch: Some(self.epoch.into_proto()),
            version: self.version,
            kind: Some(match self.kind {
                EntryChangeKind::Elect(incarnation) => Kind::Elect(incarnation.0),
                EntryChangeKind::HandOver(incarnation) => Kind::HandOver(incarnation.0),
                EntryChangeKind::SetReplicas(copies) => Kind::SetReplicas(Replicas {
                    all: copies.into_proto(),
                }),
                EntryChangeKind::Rebuilt { is_loss } => Kind::Rebuilt(is_loss),
            }),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        use proto::entry_change::Kind;
        Ok(Self {
            partition: PartitionId::from_proto(proto.partition)?,
            epoch: required(proto.epoch)?,
            version: number(proto.version)?,
            kind: match proto.kind.ok_or(WireError::UnknownKind("entry change"))? {
                Kind::Elect(incarnation) => EntryChangeKind::Elect(Incarnation(incarnation)),
                Kind::HandOver(incarnation) => EntryChangeKind::HandOver(Incarnation(incarnation)),
                Kind::SetReplicas(copies) => {
                    EntryChangeKind::SetReplicas(at_most(MEMBERS_MAX, copies.all)?)
                }
                Kind::Rebuilt(is_loss) => EntryChangeKind::Rebuilt { is_loss },
            },
        })
    }
}

impl Wire for DirectoryToken {
    type Proto = proto::DirectoryToken;

    fn into_proto(self) -> Self::Proto {
        let coverage = match self.coverage {
            Coverage::Snapshot => WireCoverage::Snapshot,
            Coverage::Restored => WireCoverage::Restored,
            Coverage::Partial => WireCoverage::Partial,
            Coverage::Complete => WireCoverage::Complete,
        };
        proto::DirectoryToken {
            token: self.token.0,
            coverage: coverage.into(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let coverage = match proto.coverage() {
            WireCoverage::Snapshot => Coverage::Snapshot,
            WireCoverage::Restored => Coverage::Restored,
            WireCoverage::Partial => Coverage::Partial,
            WireCoverage::Complete => Coverage::Complete,
            WireCoverage::Unspecified => return Err(WireError::UnknownKind("coverage")),
        };
        Ok(Self {
            token: Token(proto.token),
            coverage,
        })
    }
}

impl Wire for FormerReplica {
    type Proto = proto::partition_entry::FormerReplica;

    fn into_proto(self) -> Self::Proto {
        proto::partition_entry::FormerReplica {
            node: self.node.into_proto(),
            directory: self.directory.0,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            node: NodeId::from_proto(proto.node)?,
            directory: DirectoryId(proto.directory),
        })
    }
}

impl Wire for AcceptedLoss {
    type Proto = proto::AcceptedLoss;

    fn into_proto(self) -> Self::Proto {
        proto::AcceptedLoss {
            member: Some((self.node, self.member).into_proto()),
            unix_ms: self.unix_ms,
            partitions: self.partitions as u64,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let (node, member) = required(proto.member)?;
        Ok(Self {
            node,
            member,
            unix_ms: number(proto.unix_ms)?,
            partitions: number(proto.partitions)?,
        })
    }
}

impl Wire for DirectoryId {
    type Proto = u64;

    fn into_proto(self) -> u64 {
        self.0
    }

    fn from_proto(proto: u64) -> Result<Self, WireError> {
        Ok(Self(proto))
    }
}

impl Wire for ClusterIdentity {
    type Proto = proto::ClusterIdentity;

    fn into_proto(self) -> Self::Proto {
        proto::ClusterIdentity {
            cluster: self.cluster,
            created_ms: self.created_ms,
            generations: self.generations.into_proto(),
            is_durable: self.is_durable,
            is_established: self.is_established,
            directory: self.directory.map(|directory| directory.0),
            forced_out: self.forced_out.into_proto(),
            disowned: self.disowned.map(Wire::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            cluster: proto.cluster,
            created_ms: number(proto.created_ms)?,
            generations: at_most(ANCESTORS_MAX + 1, proto.generations)?,
            is_durable: proto.is_durable,
            is_established: proto.is_established,
            directory: proto.directory.map(DirectoryId),
            forced_out: at_most(LOSSES_MAX + 1, proto.forced_out)?,
            disowned: optional(proto.disowned)?,
        })
    }
}

impl Wire for Join {
    type Proto = record::Join;

    fn into_proto(self) -> Self::Proto {
        record::Join {
            node: self.node.into_proto(),
            process: self.process.0,
            token: self.token.0,
            inherited: self.inherited.into_proto(),
            resources: Some(self.resources.into_proto()),
            has_disk: self.has_disk,
            had_replicas: self.had_replicas,
            seen: Some(self.seen.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            node: NodeId::from_proto(proto.node)?,
            process: Generation(number(proto.process)?),
            token: Token(proto.token),
            inherited: at_most(TOKENS_MAX, proto.inherited)?,
            resources: required(proto.resources)?,
            has_disk: proto.has_disk,
            had_replicas: proto.had_replicas,
            seen: required(proto.seen)?,
        })
    }
}

impl Wire for Removal {
    type Proto = i32;

    fn into_proto(self) -> i32 {
        i32::from(match self {
            Self::Drained => Reason::Drained,
            Self::Absent => Reason::Absent,
            Self::Operator => Reason::Operator,
        })
    }

    fn from_proto(proto: i32) -> Result<Self, WireError> {
        match Reason::try_from(proto) {
            Ok(Reason::Drained) => Ok(Self::Drained),
            Ok(Reason::Absent) => Ok(Self::Absent),
            Ok(Reason::Operator) => Ok(Self::Operator),
            Ok(Reason::Unspecified) | Err(_) => Err(WireError::UnknownKind("removal")),
        }
    }
}

impl Wire for Record {
    type Proto = proto::Record;

    fn into_proto(self) -> Self::Proto {
        let kind = match self {
            Self::Join(join) => Kind::Join(join.into_proto()),
            Self::Leaving { node, version } => Kind::Leaving(record::Leaving {
                node: node.into_proto(),
                version,
            }),
            Self::Remove {
                node,
                version,
                reason,
            } => Kind::Remove(record::Remove {
                node: node.into_proto(),
                version,
                reason: reason.into_proto(),
            }),
            Self::Absence {
                node,
                version,
                absent,
            } => Kind::Absence(record::Absence {
                node: node.into_proto(),
                version,
                absent_seconds: seconds(absent),
            }),
            Self::AcceptLoss {
                node,
                version,
                unix_ms,
            } => Kind::AcceptLoss(record::AcceptLoss {
                node: node.into_proto(),
                version,
                unix_ms,
            }),
            Self::Established => Kind::Established(super::proto::Empty {}),
            Self::LeasesOver { index } => Kind::LeasesOver(index),
            Self::Entries(changes) => Kind::Entries(record::Entries {
                unix_us: changes.unix_us,
                all: changes.all.into_proto(),
            }),
        };
        proto::Record { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match proto.kind.ok_or(WireError::UnknownKind("record"))? {
            Kind::Join(join) => Self::Join(Join::from_proto(join)?),
            Kind::Leaving(leaving) => Self::Leaving {
                node: NodeId::from_proto(leaving.node)?,
                version: number(leaving.version)?,
            },
            Kind::Remove(remove) => Self::Remove {
                node: NodeId::from_proto(remove.node)?,
                version: number(remove.version)?,
                reason: Removal::from_proto(remove.reason)?,
            },
            Kind::Absence(absence) => Self::Absence {
                node: NodeId::from_proto(absence.node)?,
                version: number(absence.version)?,
                absent: Duration::from_secs(absence.absent_seconds.into()),
            },
            Kind::Entries(changes) => Self::Entries(EntryChanges {
                unix_us: changes.unix_us,
                all: at_most(Partitions::DEFAULT.count().into(), changes.all)?,
            }),
            Kind::AcceptLoss(loss) => Self::AcceptLoss {
                node: NodeId::from_proto(loss.node)?,
                version: number(loss.version)?,
                unix_ms: number(loss.unix_ms)?,
            },
            Kind::Established(_) => Self::Established,
            Kind::LeasesOver(index) => Self::LeasesOver {
                index: number(index)?,
            },
        })
    }
}
