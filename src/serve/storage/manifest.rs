//! File naming in the data directory, and the manifest that lists the *live* files.
//!
//! Checkpoints and journals that the manifest does not list are leftovers, which recovery ignores.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::path::Path;
use std::time::UNIX_EPOCH;
use std::{fmt, io};

use ringpost_cluster::ring::PartitionId;
use ringpost_protocol::wire::proto::{self, FileHeader};

use super::data_dir;
use super::record::RecordWriter;

pub(super) const MANIFEST: &str = "manifest";
/// The temporary name of a manifest that is being written.
const NEW_MANIFEST: &str = "manifest.new";
/// An empty marker file that exists only while everything that the node has acknowledged is synced.
/// It is a file instead of a flag in the manifest because a file can be deleted even on a full
/// disk.
pub(super) const COMPLETE: &str = "complete";
/// A marker file that an operator creates to declare that the directory was restored to an older
/// state.
pub(super) const RESTORED: &str = "restored";
/// Number of checkpoint files. A compaction needs space for one extra file, and losing a file loses
/// `1 / GROUPS` of the replicas.
pub(super) const GROUPS: usize = 64;

/// Returns the checkpoint group that a partition belongs to. Each group is stored in one file.
pub(super) fn group_of(partition: PartitionId) -> usize {
    partition.get() % GROUPS
}

/// The name of a checkpoint or journal file. Names sort in the order in which recovery reads them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileName {
    Checkpoint { group: usize, number: u64 },
    Journal { number: u64 },
}

impl FileName {
    /// Parses a file name. Returns `None` if it is not a checkpoint or journal.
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

    /// Returns the file's sequence number, which increases with every new file.
    pub fn number(self) -> u64 {
        let (Self::Checkpoint { number, .. } | Self::Journal { number }) = self;
        number
    }

    /// Returns a checkpoint's group, or `None` for a journal.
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

/// The live files and their lengths in bytes. The length is `None` for the journal that is still
/// being appended to.
pub(super) type Files = BTreeMap<FileName, Option<u64>>;

/// Atomically and durably replaces the manifest. The listed files must already be synced.
pub(super) fn write(
    directory: &Path,
    header: &FileHeader,
    files: &Files,
    is_compacting: bool,
    boot_id: Option<&str>,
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
        boot_id: boot_id.unwrap_or_default().to_owned(),
    })?;
    writer.sync()?;
    // The directory entries of new files must be durable before the manifest that lists them.
    data_dir::sync(directory)?;
    fs::rename(path, directory.join(MANIFEST))?;
    data_dir::sync(directory)
}

/// Returns the ID that the kernel chose when the machine started, if it provides one. Writes that
/// are not synced yet last as long as this ID does.
pub(super) fn boot_id() -> Option<String> {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim().to_owned()).filter(|id| !id.is_empty())
}

/// Returns the files listed in a manifest, or `None` if any name is invalid.
pub(super) fn listed_files(manifest: &proto::Manifest) -> Option<Files> {
    manifest
        .files
        .iter()
        .map(|file| Some((FileName::parse(&file.name)?, file.bytes)))
        .collect()
}

/// Returns true if the manifest is no longer in the file it was written to, which means that the
/// directory was copied.
pub(super) fn is_copy(manifest: &proto::Manifest, file: &Metadata) -> bool {
    let (inode, born_ns) = identity(file);
    let has_creation_times = born_ns != 0 && manifest.born_ns != 0;
    inode != manifest.inode || (has_creation_times && born_ns != manifest.born_ns)
}

/// Returns a file's inode and creation time, using 0 for any value that the system does not
/// provide.
///
/// Both change when a file is copied. Unlike the device ID and change time, they are unaffected
/// when a volume changes owner or is mounted elsewhere.
fn identity(file: &Metadata) -> (u64, u64) {
    #[cfg(unix)]
    let inode = std::os::unix::fs::MetadataExt::ino(file);
    #[cfg(not(unix))]
    let inode = 0;
    let created_at = file.created().ok();
    let created_at = created_at.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    let born_ns = created_at.and_then(|since| u64::try_from(since.as_nanos()).ok());
    (inode, born_ns.unwrap_or(0))
}
