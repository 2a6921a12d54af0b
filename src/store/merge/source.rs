//! One of the copies in a merge, and how it relates to the owner's.

use crate::store::history::Offset;
use crate::store::log::PartitionLog;
use crate::store::version::Version;

/// A copy that is merged into the owner's.
#[derive(Debug, Clone, Copy)]
pub(super) struct Source<'a> {
    pub copy: &'a PartitionLog,
    /// Streams and keyed entries that have not changed after this offset are not new.
    pub since: Offset,
    /// The owner has all operations of the copy's history up to here.
    pub covered: Offset,
    /// The copy's data up to this version is set aside; see [`PartitionLog::outdates`].
    pub outdated: Option<Version>,
    /// The owner's data up to this version is set aside, unless this copy has it.
    pub outdates: Option<Version>,
}
