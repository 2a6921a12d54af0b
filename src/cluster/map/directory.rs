//! How the map recognizes a data directory.
//!
//! A node ID says nothing about what is on the node's disk: the volume may not be mounted yet, or
//! may have been replaced by an old copy. So every process writes a random [`Token`] to its
//! directory, and the map stores the token of the last process that joined. A directory without
//! that token is a different one, and the map keeps waiting for the original.

use super::{MapMember, Token};

/// Maximum number of tokens in a data directory. It has more than two only if processes exit before
/// they join.
pub const TOKENS_MAX: usize = 64;

/// Identifies a data directory, or a process without one. The map assigns it on the first join.
/// Unlike a [`super::Holder`], it survives crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirectoryId(pub u64);

/// How much a directory has of the data that one process acknowledged, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coverage {
    /// It was copied while the process was running, so the original may have more.
    Snapshot,
    /// An operator restored it and declared that it replaces the original.
    Restored,
    /// It may have lost data to a crash or to file damage, but no better version of it exists.
    Partial,
    Complete,
}

/// A process that has used a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectoryToken {
    pub token: Token,
    pub coverage: Coverage,
}

/// Returns the tokens of a directory after the process with `token` has started on it.
pub fn tokens_with(inherited: &[DirectoryToken], token: Token) -> Vec<DirectoryToken> {
    let mut tokens = inherited.to_vec();
    if tokens.len() >= TOKENS_MAX {
        // Keep the first token, which is known to have joined, and the newest ones. Those in
        // between probably never joined.
        tokens.drain(1..=tokens.len() + 1 - TOKENS_MAX);
    }
    let coverage = Coverage::Complete;
    tokens.push(DirectoryToken { token, coverage });
    tokens
}

/// The evidence of which directory a process runs on.
#[derive(Debug, Clone, Copy)]
pub struct Provenance<'a> {
    /// The directory's tokens, oldest first, including that of the running process.
    pub tokens: &'a [DirectoryToken],
    /// The tag of the Raft voter whose log is in the directory. A copy gets a new one.
    pub voter_tag: Option<u64>,
}

impl Provenance<'_> {
    /// Returns how much this directory has of a member's data, or `None` if it is empty, stale or
    /// unrelated.
    pub fn coverage(&self, member: &MapMember) -> Option<Coverage> {
        let own = self.tokens.iter().find(|own| own.token == member.token);
        // The token can be missing from the right directory if its file was damaged or unwritable.
        let has_log = self.voter_tag.is_some() && self.voter_tag == member.resources.directory;
        own.map(|own| own.coverage)
            .max(has_log.then_some(Coverage::Partial))
    }

    /// Returns true if this is the member's directory, so that there is no other to wait for.
    pub fn is_directory_of(&self, member: &MapMember) -> bool {
        self.coverage(member) > Some(Coverage::Snapshot)
    }

    /// Returns true if an operator declared that this directory replaces its original, however old
    /// it is.
    pub fn is_restored(&self) -> bool {
        let mut tokens = self.tokens.iter();
        tokens.any(|own| own.coverage == Coverage::Restored)
    }
}

#[cfg(test)]
mod tests;
