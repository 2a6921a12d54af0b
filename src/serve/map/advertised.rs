//! What the nodes of `serve` tell each other through gossip, beyond what every node does.

use ringpost_cluster::ring::view::{Member, Metadata};
use ringpost_common::config::Config;

/// How a member stores its replicas.
///
/// In a member's [`Metadata::data`], the first byte is `replicas`. The second is the discriminant of
/// `disk`, or 0. Further bytes are ignored, so that a later release can add some.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Storage {
    /// The node's `--replicas`. The cluster uses the highest value among the live members.
    pub replicas: u8,
    /// `None` if the node has no data directory.
    pub disk: Option<DiskState>,
}

impl Storage {
    /// Returns the storage of a node without a data directory.
    pub const fn in_memory(replicas: u8) -> Self {
        let disk = None;
        Self { replicas, disk }
    }

    /// Reads what a member advertises. A value that is missing or out of bounds is replaced with
    /// one that the member could have sent.
    pub fn of(member: &Member) -> Self {
        let byte = |index: usize| member.metadata.data.get(index).copied().unwrap_or(0);
        Self {
            replicas: byte(0).clamp(1, Config::REPLICAS_MAX),
            disk: match byte(1) {
                0 => None,
                1 => Some(DiskState::Working),
                3 => Some(DiskState::Rejecting),
                _ => Some(DiskState::Failed),
            },
        }
    }
}

impl From<Storage> for Metadata {
    fn from(Storage { replicas, disk }: Storage) -> Self {
        Self {
            is_fit: disk != Some(DiskState::Rejecting),
            // The stable members must be able to hold all replicas.
            stable_min: replicas,
            data: [replicas, disk.map_or(0, |state| state as u8)].into(),
        }
    }
}

/// Whether a member can write to its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskState {
    Working = 1,
    /// Writes to the Raft log are failing. The node keeps its replicas.
    Failed = 2,
    /// Writes to the journal are failing. The node holds no replicas and only serves sessions.
    Rejecting = 3,
}

/// What a member is about to do, which determines what happens to its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    Stay,
    /// Draining, and expected to return. Its replicas stay in sync while its clients move.
    RestartSoon,
    /// Like `RestartSoon`, but its clients have moved, so temporary replicas take over.
    RestartNow,
    /// Draining, and other nodes take over its replicas permanently.
    Leave,
    /// Unstable, so temporary replicas take over as if it were down.
    Excluded,
}

impl Intent {
    /// Returns what a node is about to do. For one that is down, this is its last announced intent.
    pub fn of(member: &Member) -> Self {
        match (member.draining, member.restarts, member.leaving) {
            (false, ..) => Self::Stay,
            (true, true, false) => Self::RestartSoon,
            (true, true, true) => Self::RestartNow,
            (true, false, _) => Self::Leave,
        }
    }

    /// Returns true if the member is draining but expected to return.
    pub fn is_restart(self) -> bool {
        matches!(self, Self::RestartSoon | Self::RestartNow)
    }

    /// Returns true if commits should no longer wait for the member.
    pub fn yields_to_temp_replicas(self) -> bool {
        matches!(self, Self::RestartNow | Self::Excluded)
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::{Generation, NodeId};

    use super::*;

    fn read(data: &[u8]) -> Storage {
        let mut member = Member::new(NodeId::new("n1").unwrap(), Generation(1), "", "");
        member.metadata.data = data.into();
        Storage::of(&member)
    }

    #[test]
    fn the_encoding_is_pinned() {
        use DiskState::{Failed, Rejecting, Working};
        for (code, disk) in (0..).zip([None, Some(Working), Some(Failed), Some(Rejecting)]) {
            let storage = Storage { replicas: 3, disk };
            assert_eq!(*Metadata::from(storage).data, [3, code]);
            assert_eq!(read(&[3, code]), storage);
            assert_eq!(read(&[3, code, 7]), storage);
        }
    }

    #[test]
    fn a_member_cannot_raise_the_replica_count_beyond_its_bound() {
        assert_eq!(read(&[200]), Storage::in_memory(Config::REPLICAS_MAX));
        assert_eq!(read(&[]), Storage::in_memory(1));
    }
}
