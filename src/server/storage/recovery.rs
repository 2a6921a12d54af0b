//! Reads a data directory when a node starts, and finds out what is missing. It changes no content.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use prost::Message as _;
use ringpost_chat::{JournalRecord, Replay};
use ringpost_cluster::map::Coverage;
use ringpost_protocol::wire::proto::{FileHeader, Manifest};
use ringpost_protocol::wire::{Wire as _, WireError};

use super::error::{Unusable, is_fault_of_disk};
use super::manifest::{self, COMPLETE, FileName, Files, MANIFEST, RESTORED, group_of};
use super::record::{Flaw, RecordReader};

/// What is wrong with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Damage {
    #[error("it is missing")]
    Missing,
    #[error("it cannot be read")]
    Unreadable,
    #[error("it has no valid record at byte {0}")]
    Record(u64),
    #[error("it has {found} bytes instead of {expected}")]
    Length { found: u64, expected: u64 },
}

/// Why the copies on disk may lack messages that the node has accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum LossReason {
    #[error("files are damaged")]
    Damage,
    #[error("the directory is a copy, or was restored")]
    Restored,
    #[error("the last process has not written everything")]
    Unfinished,
    #[error("the last write is garbled, and may have been confirmed")]
    LastWrite,
}

impl LossReason {
    /// Returns true if the directory may be an old copy. Damage can hide that, because the manifest
    /// that would show it may be unreadable.
    pub fn may_be_old(self) -> bool {
        matches!(self, Self::Restored | Self::Damage)
    }
}

/// What a directory has, apart from the copies.
#[derive(Debug, Default)]
pub(super) struct RecoveredDirectory {
    /// The files that count, each with the length that it should have from now on.
    pub files: Files,
    /// The journal that was still growing, if it is not damaged. It may end with a write that was
    /// never finished.
    pub open_journal: Option<FileName>,
    /// Files that a crash has left behind, and that do not count.
    pub orphans: Vec<FileName>,
    /// The highest number of any file.
    pub last_number: u64,
    /// The names of damaged files.
    pub damaged: Vec<(String, Damage)>,
    pub loss: Option<LossReason>,
    /// Set if the directory is a copy that may be older than its original.
    copy: Option<Coverage>,
    /// The groups of partitions that have changes in a journal.
    pub changed: BTreeSet<usize>,
    /// True if the files may have content that is gone from the copies.
    pub has_erased: bool,
}

/// Checks that a directory is this node's and in this format, as far as its manifest says.
pub(super) fn check(directory: &Path, own: &FileHeader) -> Result<(), Unusable> {
    read_manifest(directory, own).map(drop)
}

/// Gives `replay` all records that can be read. `own` is the header of this node's files.
pub(super) fn read(
    directory: &Path,
    own: &FileHeader,
    replay: &mut Replay,
) -> Result<RecoveredDirectory, Unusable> {
    let manifest = read_manifest(directory, own)?;
    let mut present = BTreeSet::new();
    for entry in fs::read_dir(directory)? {
        present.extend(entry?.file_name().to_str().and_then(FileName::parse));
    }
    let is_complete = directory.join(COMPLETE).exists();
    let mut is_restored = directory.join(RESTORED).exists();
    let mut found = RecoveredDirectory::default();
    if is_restored {
        found.copy = Some(Coverage::Restored);
    }
    let listed = match manifest {
        Ok(listing) => {
            // Only a clean stop seals the journal, and a copy taken after that has everything.
            if listing.is_copy && listing.files.values().any(Option::is_none) {
                found.copy.get_or_insert(Coverage::Snapshot);
            }
            is_restored |= listing.is_copy;
            found.has_erased = listing.is_compacting;
            listing.files
        }
        Err(Damage::Missing) if present.is_empty() && !is_complete => return Ok(found),
        Err(damage) => {
            found.damaged.push((MANIFEST.to_owned(), damage));
            present.iter().map(|name| (*name, None)).collect()
        }
    };
    let numbers = present
        .iter()
        .chain(listed.keys())
        .map(|name| name.number());
    found.last_number = numbers.max().unwrap_or(0);
    found.orphans = present
        .into_iter()
        .filter(|name| !listed.contains_key(name))
        .collect();
    for (name, bytes) in listed {
        let damage = match open(directory, &name.to_string(), name.number())? {
            Ok(reader) => found.read_file(reader, name, bytes, own, replay)?,
            Err(damage) => {
                // The file stays on the list until checkpoints have replaced it.
                found.files.insert(name, Some(bytes.unwrap_or(0)));
                Some(damage)
            }
        };
        found
            .damaged
            .extend(damage.map(|damage| (name.to_string(), damage)));
    }
    found.has_erased |= replay.is_ahead_of_journal();
    if !found.damaged.is_empty() {
        replay.mark_damaged();
        found.loss = Some(LossReason::Damage);
    } else if is_restored {
        found.loss = Some(LossReason::Restored);
    } else if !is_complete {
        found.loss = Some(LossReason::Unfinished);
    }
    Ok(found)
}

impl RecoveredDirectory {
    /// Returns how much of the last process's data the directory has.
    pub fn coverage(&self) -> Coverage {
        let is_intact = !self.files.is_empty() && self.loss.is_none();
        self.copy.unwrap_or(if is_intact {
            Coverage::Complete
        } else {
            Coverage::Partial
        })
    }

    /// Reads a file that should have so many bytes, or was still growing. Returns its first damage.
    fn read_file(
        &mut self,
        mut reader: RecordReader,
        name: FileName,
        bytes: Option<u64>,
        own: &FileHeader,
        replay: &mut Replay,
    ) -> Result<Option<Damage>, Unusable> {
        let header = read_header(&mut reader, own)?;
        let mut damage = header.is_none().then_some(Damage::Record(0));
        let header = header.filter(|_| name.group().is_none());
        // If neither the manifest nor the header says how far the file was synced, assume that all
        // of it was.
        let synced = bytes.or(header.as_ref().and_then(|header| header.synced_bytes));
        let synced = synced.unwrap_or(reader.length());
        let written = header.and_then(|header| header.written_bytes).unwrap_or(0);
        let mut end = reader.length();
        loop {
            let at = reader.position();
            match reader
                .next_record()
                .map(|content| content.map(JournalRecord::decode))
            {
                None => break,
                Some(Ok(Ok(changes))) => {
                    if name.group().is_none() {
                        self.changed.insert(group_of(changes.partition));
                        self.has_erased |= changes.all.iter().any(|(_, change)| change.may_erase());
                    }
                    replay.repeat(changes);
                }
                Some(Ok(Err(error @ WireError::UnknownKind(_)))) => {
                    let file = name.to_string();
                    return Err(Unusable::UnknownContent { file, error });
                }
                Some(Err(flaw)) if bytes.is_none() && at >= synced => {
                    // A flaw after the synced length is normally a write that a crash has
                    // interrupted. But the write may also have been synced and confirmed just
                    // before a power failure, and damaged afterwards. The two cases look alike,
                    // except that a synced record cannot be cut off. So a garbled one counts as a
                    // possible loss.
                    if flaw == Flaw::Garbled && at < written {
                        self.loss = Some(LossReason::LastWrite);
                    }
                    // The rest of the file may have a part of a message that no copy has, so no
                    // removal would ever erase it. A compaction does.
                    (end, self.has_erased) = (at, true);
                    break;
                }
                Some(Ok(Err(_)) | Err(_)) => _ = damage.get_or_insert(Damage::Record(at)),
            }
        }
        let (found, expected) = (reader.length(), bytes.unwrap_or(end.max(synced)));
        if end != expected {
            damage = Some(Damage::Length { found, expected });
        }
        self.files.insert(name, Some(expected));
        if bytes.is_none() && damage.is_none() {
            self.open_journal = Some(name);
        }
        Ok(damage)
    }
}

/// What the manifest says.
struct ManifestContent {
    files: Files,
    is_copy: bool,
    is_compacting: bool,
}

fn read_manifest(
    directory: &Path,
    own: &FileHeader,
) -> Result<Result<ManifestContent, Damage>, Unusable> {
    let mut reader = match open(directory, MANIFEST, 0)? {
        Ok(reader) => reader,
        Err(damage) => return Ok(Err(damage)),
    };
    if read_header(&mut reader, own)?.is_none() {
        return Ok(Err(Damage::Record(0)));
    }
    let at = reader.position();
    let manifest = reader.next_record().and_then(Result::ok);
    let manifest = manifest.and_then(|content| Manifest::decode(content).ok());
    let Some((files, manifest)) =
        manifest.and_then(|decoded| Some((manifest::files_of(&decoded)?, decoded)))
    else {
        return Ok(Err(Damage::Record(at)));
    };
    let (found, expected) = (reader.length(), reader.position());
    if found != expected {
        return Ok(Err(Damage::Length { found, expected }));
    }
    let is_copy = manifest::is_copy(&manifest, &directory.join(MANIFEST).metadata()?);
    Ok(Ok(ManifestContent {
        files,
        is_copy,
        is_compacting: manifest.is_compacting,
    }))
}

/// Opens a file. If the node lacks the right to open it, the whole directory is unusable: the file
/// is not damaged, and must not be replaced.
fn open(
    directory: &Path,
    file: &str,
    number: u64,
) -> Result<Result<RecordReader, Damage>, Unusable> {
    match RecordReader::open(&directory.join(file), number) {
        Ok(reader) => Ok(Ok(reader)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Err(Damage::Missing)),
        Err(error) if is_fault_of_disk(&error) => Ok(Err(Damage::Unreadable)),
        Err(error) => {
            let file = file.to_owned();
            Err(Unusable::File { file, error })
        }
    }
}

/// Reads the first record of a file. Returns `None` if it is damaged, and fails if it is not this
/// node's.
fn read_header(
    reader: &mut RecordReader,
    own: &FileHeader,
) -> Result<Option<FileHeader>, Unusable> {
    let content = reader.next_record().and_then(Result::ok);
    let Some(header) = content.and_then(|content| FileHeader::decode(content).ok()) else {
        return Ok(None);
    };
    if header.format != own.format {
        Err(Unusable::OtherFormat(header.format))
    } else if header.cluster != own.cluster {
        Err(Unusable::OtherCluster(header.cluster))
    } else if header.node != own.node {
        Err(Unusable::OtherNode(header.node))
    } else if header.partitions != own.partitions {
        Err(Unusable::OtherPartitions(header.partitions))
    } else {
        Ok(Some(header))
    }
}
