//! Conversions for the cluster identity, which accompanies every gossip packet.

use ringpost_map::bootstrap::ANCESTORS_MAX;
use ringpost_map::identity::ClusterIdentity;
use ringpost_map::{DirectoryId, LOSSES_MAX, MapId};

use ringpost_net::wire::number;

use super::{WireError, proto};

impl From<MapId> for proto::MapId {
    fn from(MapId { generation, name }: MapId) -> Self {
        Self { generation, name }
    }
}

impl From<proto::MapId> for MapId {
    fn from(proto::MapId { generation, name }: proto::MapId) -> Self {
        Self { generation, name }
    }
}

impl From<ClusterIdentity> for proto::ClusterIdentity {
    fn from(value: ClusterIdentity) -> Self {
        Self {
            cluster: value.cluster,
            created_ms: value.created_ms,
            generations: value.generations.into_iter().map(Into::into).collect(),
            is_durable: value.is_durable,
            is_established: value.is_established,
            directory: value.directory.map(|directory| directory.0),
            forced_out: value
                .forced_out
                .iter()
                .map(|directory| directory.0)
                .collect(),
            disowned: value.disowned.map(Into::into),
        }
    }
}

impl TryFrom<proto::ClusterIdentity> for ClusterIdentity {
    type Error = WireError;

    fn try_from(proto: proto::ClusterIdentity) -> Result<Self, WireError> {
        if proto.generations.len() > ANCESTORS_MAX + 1 || proto.forced_out.len() > LOSSES_MAX + 1 {
            return Err(WireError::TooLong);
        }
        Ok(Self {
            cluster: proto.cluster,
            created_ms: number(proto.created_ms)?,
            generations: proto.generations.into_iter().map(Into::into).collect(),
            is_durable: proto.is_durable,
            is_established: proto.is_established,
            directory: proto.directory.map(DirectoryId),
            forced_out: proto.forced_out.into_iter().map(DirectoryId).collect(),
            disowned: proto.disowned.map(Into::into),
        })
    }
}
