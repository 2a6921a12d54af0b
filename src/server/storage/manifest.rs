//! The names of the files in a data directory, and the manifest, which says which of them count.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::path::Path;
use std::time::UNIX_EPOCH;
use std::{fmt, io};

use ringpost_cluster::ring::PartitionId;
use ringpost_protocol::wire::proto::{self, FileHeader};

use super::data_dir;
use super::record::RecordWriter;

/// The name of the manifest.
pub(super) const MANIFEST: &str = "manifest";
/// The name of a manifest while it is written.
const NEW_MANIFEST: &str = "manifest.new";
/// An empty file that exists only while the other files have everything that the node has
/// confirmed. It is a separate file, not a flag in the manifest, because a file can be deleted even
/// on a full disk.
pub(super) const COMPLETE: &str = "complete";
/// The file by which an operator says that the directory was put back to an older state.
pub(super) const RESTORED: &str = "restored";
/// Number of checkpoint files. A compaction needs space for one more, and a lost one costs this
/// fraction of the copies.
pub(super) const GROUPS: usize = 64;

/// Returns the group of partitions that share a checkpoint file with this one.
pub(super) fn group_of(partition: PartitionId) -> usize {
    partition.get() % GROUPS
}

/// A checkpoint or journal file. They sort in the order in which they are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileName {
    Checkpoint { group: usize, number: u64 },
    Journal { number: u64 },
}

impl FileName {
    /// Reads a name. Returns `None` for all other files.
    pub fn parse(text: &str) -> Option<Self> {
        let (kind, number) = text.rsplit_once('-')?;
        let number = number
            .parse()
            .ok()
            .filter(|number| *number < u64::MAX / 2)?;
        let name = match kind.strip_prefix("checkpoint-") {
            Some(group) => Self::Checkpoint {
                group: group.parse().ok().filter(|group| *group < GROUPS)?,
                number,
            },
            None => Self::Journal { number },
        };
        (name.to_string() == text).then_some(name)
    }

    /// Returns the number, which rises with each new file.
    pub fn number(self) -> u64 {
        let (Self::Checkpoint { number, .. } | Self::Journal { number }) = self;
        number
    }

    /// Returns the group of a checkpoint, or `None` for a journal.
    pub fn group(self) -> Option<usize> {
        match self {
            Self::Checkpoint { group, .. } => Some(group),
            Self::Journal { .. } => None,
        }
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Checkpoint { group, number } => write!(f, "checkpoint-{group:02}-{number:08}"),
            Self::Journal { number } => write!(f, "journal-{number:08}"),
        }
    }
}

/// The files that count, each with its length in bytes. The journal that grows has none.
pub(super) type Files = BTreeMap<FileName, Option<u64>>;

/// Replaces the manifest, durably and in one step. The files that it names must be synced.
pub(super) fn write(
    directory: &Path,
    header: &FileHeader,
    files: &Files,
    is_compacting: bool,
) -> io::Result<()> {
    let path = directory.join(NEW_MANIFEST);
    let mut writer = RecordWriter::create(&path, 0, header)?;
    let (inode, born_ns) = identity(&writer.file().metadata()?);
    let file = |(name, bytes): (&FileName, &Option<u64>)| proto::manifest::File {
        name: name.to_string(),
        bytes: *bytes,
    };
    writer.append(&proto::Manifest {
        files: files.iter().map(file).collect(),
        inode,
        born_ns,
        is_compacting,
    })?;
    writer.sync()?;
    // The names of new files must be on disk before a manifest that has them.
    data_dir::sync(directory)?;
    fs::rename(path, directory.join(MANIFEST))?;
    data_dir::sync(directory)
}

/// Returns the files that a manifest names, or `None` if one of the names is invalid.
pub(super) fn files_of(manifest: &proto::Manifest) -> Option<Files> {
    let files = manifest.files.iter();
    files
        .map(|file| Some((FileName::parse(&file.name)?, file.bytes)))
        .collect()
}

/// Returns true if a manifest is in another file than the one that it was written to, which means
/// that the directory was copied.
pub(super) fn is_copy(manifest: &proto::Manifest, file: &Metadata) -> bool {
    let (inode, born_ns) = identity(file);
    let knows_birth = born_ns != 0 && manifest.born_ns != 0;
    inode != manifest.inode || (knows_birth && born_ns != manifest.born_ns)
}

/// Returns the inode of a file and its time of birth, or 0 for what the system does not have. Both
/// change when a file is copied. Unlike the device and the time of the last change, they stay the
/// same when a volume gets another owner or is mounted elsewhere.
fn identity(file: &Metadata) -> (u64, u64) {
    #[cfg(unix)]
    let inode = std::os::unix::fs::MetadataExt::ino(file);
    #[cfg(not(unix))]
    let inode = 0;
    let born = file.created().ok();
    let born = born.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    let born_ns = born.and_then(|since| u64::try_from(since.as_nanos()).ok());
    (inode, born_ns.unwrap_or(0))
}
