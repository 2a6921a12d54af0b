//! Decides whether a new backup may replace the file at its destination.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use ringpost_protocol::wire::proto::BackupHeader;

use super::file::{FileError, Reader};

/// What is known of a new backup so far.
#[derive(Debug, Default)]
pub struct Successor {
    pub header: BackupHeader,
    /// When its cluster was bootstrapped, in ms since the Unix epoch, or 0 if that is unknown.
    pub cluster_created_ms: u64,
    /// The IDs of the backups that have been restored into its cluster.
    pub restored: Vec<u64>,
    /// Whether it is finished, and has no data.
    pub is_empty: bool,
    pub may_lack: bool,
}

/// What becomes of the file at the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Replaced,
    /// It is the backup with this ID, which does not say whose it is. It gets another name, so that
    /// a scheduled job neither fails after an upgrade nor destroys another cluster's backup.
    SetAside(u64),
}

/// Why the file must stay.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error("it exists and is not a backup")]
    NotABackup,
    #[error("it may be a backup of another cluster, and cannot be checked: {0}")]
    Unreadable(#[from] FileError),
    #[error("the cluster is empty, but the file contains {0} messages")]
    EmptyCluster(u64),
    #[error("it is a backup of another cluster")]
    OtherCluster,
    #[error("it includes the archive, and this backup does not")]
    HasArchive,
    #[error("it is complete, and this backup may not be")]
    Complete,
}

/// Opens the backup at `path`. Returns `None` if the file is missing or empty.
pub fn open(path: &Path) -> Result<Option<Reader<File>>, Refusal> {
    let file = match fs::metadata(path) {
        Ok(existing) if existing.len() == 0 => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        _ => File::open(path).map_err(FileError::from)?,
    };
    match Reader::open(file) {
        Err(FileError::NotABackup) => Err(Refusal::NotABackup),
        reader => Ok(Some(reader?)),
    }
}

/// Checks that nothing is lost if `new` takes the place of the file at `path`.
pub fn fate(path: &Path, new: &Successor) -> Result<Fate, Refusal> {
    let Some(mut reader) = open(path)? else {
        return Ok(Fate::Replaced);
    };
    if matches!(reader.next_block(), Ok(None)) {
        return Ok(Fate::Replaced);
    }
    // Only these rare cases are worth reading the whole file. A damaged one cannot be restored.
    if (new.is_empty || new.may_lack) && is_intact(&mut reader)? {
        // A cluster keeps its ID if it loses all of its data.
        if new.is_empty && reader.totals.messages > 0 {
            return Err(Refusal::EmptyCluster(reader.totals.messages));
        }
        if new.may_lack && !reader.may_lack {
            return Err(Refusal::Complete);
        }
    }
    compare(&reader.header, new)
}

/// Reads the rest of a backup, and returns whether it can be restored.
fn is_intact(reader: &mut Reader<File>) -> Result<bool, FileError> {
    loop {
        match reader.next_block() {
            Ok(Some(_)) => {}
            Err(error @ FileError::Io(_)) => return Err(error),
            end => return Ok(end.is_ok()),
        }
    }
}

fn compare(old: &BackupHeader, new: &Successor) -> Result<Fate, Refusal> {
    let is_same = old.cluster.is_some_and(|id| id != 0) && old.cluster == new.header.cluster;
    if is_same || new.restored.contains(&old.id) {
        if old.has_archive && !new.header.has_archive {
            return Err(Refusal::HasArchive);
        }
        return Ok(Fate::Replaced);
    }
    match old.cluster {
        None if new.cluster_created_ms <= old.created_ms => Ok(Fate::SetAside(old.id)),
        _ => Err(Refusal::OtherCluster),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_replaced_only_by_its_own_cluster_or_one_restored_from_it() {
        let header = |cluster| BackupHeader {
            id: 7,
            created_ms: 100,
            cluster,
            ..BackupHeader::default()
        };
        for (old, cluster, cluster_created_ms, restored, expected) in [
            (Some(1), 1, 50, vec![], Some(Fate::Replaced)),
            (Some(1), 2, 50, vec![], None),
            (Some(1), 2, 150, vec![6], None),
            (Some(1), 2, 150, vec![6, 7], Some(Fate::Replaced)),
            // Two nodes that belong to no cluster have nothing in common.
            (Some(0), 0, 0, vec![], None),
            (None, 1, 50, vec![], Some(Fate::SetAside(7))),
            (None, 1, 150, vec![], None),
            (None, 1, 150, vec![7], Some(Fate::Replaced)),
        ] {
            let new = Successor {
                header: header(Some(cluster)),
                cluster_created_ms,
                restored,
                ..Successor::default()
            };
            let fate = compare(&header(old), &new).ok();
            assert_eq!(fate, expected, "{old:?} {new:?}");
        }
    }
}
