//! The response to `DELETE /v1/cluster/members/{member}`, which `ringpost remove` polls.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum RemovalState {
    Live,
    Leaving,
    Absent,
    /// The node is not a member.
    Gone,
}

/// The progress of a node removal, and how many partitions depend on the node.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeRemoval {
    /// The node ID.
    pub member: String,
    /// The node's state. `gone` means that it is not a member. With `accept_loss` or `force`, a
    /// running node is reported as `absent` while its previous data directory is missing.
    #[schema(inline)]
    pub state: RemovalState,
    /// The generation of the member's most recent process. Absent if the state is `gone`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generation: Option<u64>,
    /// The number of partitions that have a replica on this member.
    pub replicas: usize,
    /// The number of those partitions that have no in-sync replica on any other member.
    pub only_replicas: usize,
    /// The number of those partitions whose other in-sync replicas are all on absent members.
    pub shared_with_absent: usize,
}
