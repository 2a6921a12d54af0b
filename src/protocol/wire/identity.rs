//! Conversions for the cluster identity in `peer.proto`, which accompanies every gossip packet.

use ringpost_cluster::map::bootstrap::ANCESTORS_MAX;
use ringpost_cluster::map::identity::ClusterIdentity;
use ringpost_cluster::map::{DirectoryId, LOSSES_MAX, MapId};

use super::field::{at_most, number, optional};
use super::{Wire, WireError, proto};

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
