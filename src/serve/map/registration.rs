//! The records that a process submits about itself: joining the map at startup, and leaving it at
//! the end of a drain.

use std::sync::Arc;

use ringpost_base::id::{Generation, NodeId};
use serde::{Deserialize, Serialize};

use super::{
    DirectoryToken, Incarnation, Join, MapMember, PartitionMap, Record, Removal, Token, tokens_with,
};

/// Maximum length of a `host:port` address. A DNS name has at most 253 bytes.
const PEER_BYTES_MAX: usize = 512;

/// Resources that only one process can hold at a time: a peer address and a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExclusiveResources {
    /// The peer address, as `host:port`.
    pub peer: Arc<str>,
    /// A random number stored in the data directory, which the process locks. A copied directory is
    /// assigned a new number.
    pub directory: Option<u64>,
}

impl ExclusiveResources {
    /// Returns true if holding these resources proves that an earlier process, which held `other`,
    /// has stopped.
    pub fn excludes(&self, other: &Self) -> bool {
        self.peer == other.peer || (self.directory.is_some() && self.directory == other.directory)
    }

    /// Returns true if a decoded value is within bounds.
    pub(super) fn is_valid(&self) -> bool {
        self.peer.len() <= PEER_BYTES_MAX
    }
}

/// The desired membership state of one process. [`Self::next_record`] reconciles the map with it.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub struct Registration {
    pub node: NodeId,
    pub process: Generation,
    /// Must be written to the data directory before joining. Otherwise the next process on that
    /// directory becomes a new incarnation.
    pub token: Token,
    /// The tokens found in the data directory at startup, oldest first.
    pub inherited: Vec<DirectoryToken>,
    pub resources: ExclusiveResources,
    pub has_disk: bool,
    pub had_replicas: bool,
    /// Whether the process is leaving the cluster permanently.
    pub is_leaving: bool,
    /// Whether the drain has finished, so that the process can be removed.
    pub has_drained: bool,
}

impl Registration {
    /// Returns this process's member record, which may date from an earlier generation of the map.
    fn member<'a>(&self, map: &'a PartitionMap) -> Option<&'a MapMember> {
        let member = map.members.get(&self.node);
        member.filter(|member| member.token == self.token)
    }

    /// Returns this process's incarnation, or `None` if it has not joined this generation of the
    /// map.
    pub fn incarnation(&self, map: &PartitionMap) -> Option<Incarnation> {
        let member = self.member(map).filter(|member| member.has_joined);
        member.map(|member| member.incarnation)
    }

    /// Returns the next record to submit, or `None` if there is nothing to do. Records can be lost,
    /// so the caller must retry until the map reflects the change.
    pub fn next_record(&self, map: &PartitionMap) -> Option<Record> {
        let Some(member) = self.member(map) else {
            // A process that was removed rejoins, unless it is shutting down.
            return (!self.is_leaving).then(|| self.join(map));
        };
        if !member.has_joined || member.process < self.process {
            Some(self.join(map))
        } else if self.is_leaving && !member.is_leaving {
            let node = self.node.clone();
            let version = member.version;
            Some(Record::Leaving { node, version })
        } else if self.has_drained && map.continues_without(&self.node) {
            map.removal(&self.node, Removal::Drained)
        } else {
            None
        }
    }

    fn join(&self, map: &PartitionMap) -> Record {
        Record::Join(Join {
            node: self.node.clone(),
            process: self.process,
            token: self.token,
            inherited: self.inherited.clone(),
            resources: self.resources.clone(),
            has_disk: self.has_disk,
            had_replicas: self.had_replicas,
            seen: map.stamp,
        })
    }

    /// Returns the tokens to store in the data directory. They include every token that the map
    /// might currently hold for this node.
    pub fn tokens(&self) -> Vec<DirectoryToken> {
        tokens_with(&self.inherited, self.token)
    }
}
