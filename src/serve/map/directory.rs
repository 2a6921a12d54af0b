//! How the map recognizes a data directory.
//!
//! A node ID says nothing about the contents of the node's disk: the volume may not be mounted yet,
//! or may have been replaced with an old copy. Every process therefore writes a random [`Token`] to
//! its directory, and the map stores the token of the last process that joined. A directory without
//! that token is treated as a different directory, and the map keeps waiting for the original.

use serde::{Deserialize, Serialize};

use super::{MapMember, Token};

/// Maximum number of tokens in a data directory. There are more than two only if processes exit
/// before joining.
pub const TOKENS_MAX: usize = 64;

/// Identifies a data directory, or a diskless process. The map assigns it on the first join. Unlike
/// an [`Incarnation`](super::Incarnation), it survives crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DirectoryId(pub u64);

/// How much of the data acknowledged by a process is present in a directory, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Coverage {
    /// The directory was copied while the process was running, so the original may hold more.
    Snapshot,
    /// An operator restored the directory and declared that it replaces the original.
    Restored,
    /// The directory may have lost data to a crash or file damage, but no better version exists.
    Partial,
    Complete,
}

/// Records that a process has used a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryToken {
    pub token: Token,
    pub coverage: Coverage,
}

/// Returns a directory's tokens after the process identified by `token` starts on it.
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

/// The evidence that identifies the directory a process is running on.
#[derive(Debug, Clone, Copy)]
pub struct Provenance<'a> {
    /// The directory's tokens, oldest first, including the running process's own.
    pub tokens: &'a [DirectoryToken],
    /// The tag of the Raft voter whose log is in the directory. A copied directory is assigned a
    /// new tag.
    pub voter_tag: Option<u64>,
}

impl Provenance<'_> {
    /// Returns how much of `member`'s data this directory holds, or `None` if the directory is
    /// empty, stale or unrelated.
    pub fn coverage(&self, member: &MapMember) -> Option<Coverage> {
        let own = self.tokens.iter().find(|own| own.token == member.token);
        // Even the right directory can lack the token if the token file was damaged or unwritable,
        // so fall back on the voter tag.
        let has_log = self.voter_tag.is_some() && self.voter_tag == member.resources.directory;
        own.map(|own| own.coverage)
            .max(has_log.then_some(Coverage::Partial))
    }

    /// Returns true if this is `member`'s directory, meaning that there is no other to wait for.
    pub fn is_directory_of(&self, member: &MapMember) -> bool {
        self.coverage(member) > Some(Coverage::Snapshot)
    }

    /// Returns true if an operator declared that this directory replaces its original, regardless
    /// of its age.
    pub fn is_restored(&self) -> bool {
        self.tokens
            .iter()
            .any(|own| own.coverage == Coverage::Restored)
    }
}

#[cfg(test)]
mod tests;
