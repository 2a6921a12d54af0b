//! What a process submits about itself: it joins the map, and leaves it at the end of a drain.

use std::sync::Arc;

use ringpost_base::id::{Generation, NodeId};

use super::{
    DirectoryToken, Incarnation, Join, MapMember, PartitionMap, Record, Removal, Token, tokens_with,
};

/// The resources of a process that no other process can use at the same time: its address and its
/// data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExclusiveResources {
    /// `host:port` for other nodes.
    pub peer: Arc<str>,
    /// A random number in the data directory, which a process locks. A copy of the directory gets
    /// another one.
    pub directory: Option<u64>,
}

impl ExclusiveResources {
    /// Returns true if a process with these resources proves that an earlier one with the `other`
    /// resources has stopped.
    pub fn excludes(&self, other: &Self) -> bool {
        self.peer == other.peer || (self.directory.is_some() && self.directory == other.directory)
    }
}

/// A process that wants to be a member.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub struct Applicant {
    pub node: NodeId,
    pub process: Generation,
    /// Must be in the data directory before the process joins, or the next process is a new holder.
    pub token: Token,
    /// The tokens that the data directory had at startup, oldest first.
    pub inherited: Vec<DirectoryToken>,
    pub resources: ExclusiveResources,
    pub has_disk: bool,
    pub had_copies: bool,
    /// The process is leaving for good.
    pub is_leaving: bool,
    /// The drain is over, and the process asks to be removed.
    pub has_drained: bool,
}

impl Applicant {
    /// Returns this process as a member of the map, of this generation or an earlier one.
    fn member<'a>(&self, map: &'a PartitionMap) -> Option<&'a MapMember> {
        let member = map.members.get(&self.node);
        member.filter(|member| member.token == self.token)
    }

    /// Returns the holder of this process, if it has joined this generation of the map.
    pub fn incarnation(&self, map: &PartitionMap) -> Option<Incarnation> {
        let member = self.member(map).filter(|member| member.has_joined);
        member.map(|member| member.incarnation)
    }

    /// Returns the record that this process must submit, again and again, until the map shows its
    /// result.
    pub fn next_record(&self, map: &PartitionMap) -> Option<Record> {
        let Some(member) = self.member(map) else {
            // A process that was removed joins again, unless it is about to stop.
            return (!self.is_leaving).then(|| self.join(map));
        };
        if !member.has_joined || member.process < self.process {
            Some(self.join(map))
        } else if self.is_leaving && !member.is_leaving {
            let (node, version) = (self.node.clone(), member.version);
            Some(Record::Leaving { node, version })
        } else if self.has_drained && map.goes_on_without(&self.node) {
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
            had_copies: self.had_copies,
            seen: map.stamp,
        })
    }

    /// Returns the tokens that the data directory should have: each one that the map may have for
    /// this node.
    pub fn tokens(&self) -> Vec<DirectoryToken> {
        tokens_with(&self.inherited, self.token)
    }
}
