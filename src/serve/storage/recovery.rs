//! Startup recovery: replays a data directory and determines whether any data may have been lost.
//! Recovery never modifies the files.
//!
//! 1. Read the manifest, which lists the live files and their lengths.
//! 2. Replay the checkpoints and then the journals, skipping any invalid records.
//! 3. Decide whether acknowledged data may be missing. It may be if a file is damaged, the
//!    directory is a copy, or the machine has restarted and the `complete` marker file is absent.
//!
//! # Terms
//!
//! - A file is *sealed* if the manifest records its length. Only the journal that was still being
//!   appended to is not.
//! - A *torn write* is an incomplete record that a crash left at the end of that journal, beyond
//!   its synced length. It is expected, and does not count as damage.
//! - *Coverage* is how much of a process's acknowledged data the directory holds.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use prost::Message as _;
use ringpost_chat::{JournalRecord, State};
use ringpost_map::Coverage;
use ringpost_protocol::wire::proto::{FileHeader, Manifest};
use ringpost_protocol::wire::{Wire as _, WireError};
use ringpost_replication::Replay;

use super::error::{Unusable, is_disk_fault};
use super::manifest::{self, COMPLETE, FileName, Files, MANIFEST, RESTORED, group_of};
use super::record::{RecordError, RecordReader};

/// The way in which a file is damaged.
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

/// The reason the replicas on disk may be missing messages that the node accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum LossReason {
    #[error("files are damaged")]
    Damage,
    #[error("the directory is a copy or was restored")]
    Restored,
    #[error("the previous process may not have synced all of its changes")]
    Unfinished,
    #[error("the last write is corrupt and may have been acknowledged")]
    LastWrite,
}

impl LossReason {
    /// Returns true if the directory may be a stale copy. Damage counts, because the manifest that
    /// would reveal a copy may be unreadable.
    pub fn may_be_stale(self) -> bool {
        matches!(self, Self::Restored | Self::Damage)
    }
}

/// Everything that recovery found in a directory, other than the replicas themselves.
#[derive(Debug, Default)]
pub(super) struct RecoveredDirectory {
    /// The live files, each with the length it should have from now on.
    pub files: Files,
    /// The journal that was still being appended to, unless it is damaged. It may end in a torn
    /// write.
    pub open_journal: Option<FileName>,
    /// Files left behind by a crash that the manifest does not list.
    pub orphans: Vec<FileName>,
    /// The highest file number in use.
    pub last_number: u64,
    /// The damaged files, by name.
    pub damaged: Vec<(String, Damage)>,
    pub loss: Option<LossReason>,
    /// Set if the directory is a copy that may be older than the original.
    copy: Option<Coverage>,
    /// Whether the machine has been up since the previous process wrote the files, so that they
    /// include what it had not synced.
    is_same_boot: bool,
    /// The checkpoint groups that have changes in a journal.
    pub changed: BTreeSet<usize>,
    /// Whether the files may contain data that has been removed from the replicas.
    pub has_erased: bool,
}

/// Checks the manifest header to verify that the directory belongs to this node and uses the
/// current format.
pub(super) fn check(directory: &Path, own: &FileHeader) -> Result<(), Unusable> {
    read_manifest(directory, own).map(drop)
}

/// Feeds every readable record to `replay`. `own` is the header that this node's files must have,
/// and `boot_id` is the [current one](manifest::boot_id).
pub(super) fn read(
    directory: &Path,
    own: &FileHeader,
    boot_id: Option<&str>,
    replay: &mut Replay<State>,
) -> Result<RecoveredDirectory, Unusable> {
    let manifest = read_manifest(directory, own)?;
    let mut present = BTreeSet::new();
    for entry in fs::read_dir(directory)? {
        present.extend(entry?.file_name().to_str().and_then(FileName::parse));
    }
    let is_complete = directory.join(COMPLETE).exists();
    let mut is_restored = directory.join(RESTORED).exists();
    let mut recovered = RecoveredDirectory::default();
    if is_restored {
        recovered.copy = Some(Coverage::Restored);
    }
    // Decide which files to read.
    let listed = match manifest {
        Ok(listing) => {
            // Only a clean shutdown seals the journal, and a copy taken after one is complete.
            if listing.is_copy && listing.files.values().any(Option::is_none) {
                recovered.copy.get_or_insert(Coverage::Snapshot);
            }
            is_restored |= listing.is_copy;
            recovered.has_erased = listing.is_compacting;
            recovered.is_same_boot = boot_id == Some(listing.boot_id.as_str());
            listing.files
        }
        // The directory is new.
        Err(Damage::Missing) if present.is_empty() && !is_complete => return Ok(recovered),
        Err(damage) => {
            // Without a manifest, read every file that is present.
            recovered.damaged.push((MANIFEST.to_owned(), damage));
            present.iter().map(|name| (*name, None)).collect()
        }
    };
    // New files must not reuse the number of any file, listed or not.
    let numbers = present
        .iter()
        .chain(listed.keys())
        .map(|name| name.number());
    recovered.last_number = numbers.max().unwrap_or(0);
    recovered.orphans = present
        .into_iter()
        .filter(|name| !listed.contains_key(name))
        .collect();
    // Replay the files. Checkpoints sort before journals.
    for (name, bytes) in listed {
        let damage = match open(directory, &name.to_string(), name.number())? {
            Ok(reader) => recovered.read_file(reader, name, bytes, own, replay)?,
            Err(damage) => {
                // The file stays in the live set until checkpoints have replaced it.
                recovered.files.insert(name, Some(bytes.unwrap_or(0)));
                Some(damage)
            }
        };
        recovered
            .damaged
            .extend(damage.map(|damage| (name.to_string(), damage)));
    }
    recovered.has_erased |= replay.is_ahead_of_journal();
    // Report the first reason that applies for why data may be missing.
    if !recovered.damaged.is_empty() {
        replay.mark_damaged();
        recovered.loss = Some(LossReason::Damage);
    } else if is_restored {
        recovered.loss = Some(LossReason::Restored);
    } else if !is_complete && !recovered.is_same_boot {
        recovered.loss = Some(LossReason::Unfinished);
    }
    Ok(recovered)
}

impl RecoveredDirectory {
    /// Returns how much of the previous process's data the directory contains.
    pub fn coverage(&self) -> Coverage {
        let is_intact = !self.files.is_empty() && self.loss.is_none();
        self.copy.unwrap_or(if is_intact {
            Coverage::Complete
        } else {
            Coverage::Partial
        })
    }

    /// Replays one file, and returns any damage found. `bytes` is the length listed in the
    /// manifest, or `None` if the file was still being appended to.
    fn read_file(
        &mut self,
        mut reader: RecordReader,
        name: FileName,
        bytes: Option<u64>,
        own: &FileHeader,
        replay: &mut Replay<State>,
    ) -> Result<Option<Damage>, Unusable> {
        let header = read_header(&mut reader, own)?;
        let mut damage = header.is_none().then_some(Damage::Record(0));
        // Only journals keep the lengths in their header up to date. A journal has no group.
        let header = header.filter(|_| name.group().is_none());
        // If neither the manifest nor the header records the synced length, assume that the whole
        // file was synced.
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
                // The outer `Result` covers the record's framing and checksum, and the inner one
                // covers decoding its content.
                Some(Ok(Ok(changes))) => {
                    if name.group().is_none() {
                        self.changed.insert(group_of(changes.partition));
                        self.has_erased |= changes.all.iter().any(|(_, change)| change.may_erase());
                    }
                    replay.apply(changes);
                }
                Some(Ok(Err(error @ WireError::UnknownKind(_)))) => {
                    let file = name.to_string();
                    return Err(Unusable::UnknownContent { file, error });
                }
                Some(Err(error)) if bytes.is_none() && at >= synced => {
                    // An invalid record beyond the synced length is normally a write torn by a
                    // crash, which we never acknowledged. However, the header's synced length is
                    // updated only after the sync, so a power failure can leave it behind. The
                    // record may then have been synced and acknowledged, and corrupted later. A
                    // synced record cannot be truncated, so truncation is harmless, but a corrupt
                    // record within the length that we had written counts as a possible loss. So
                    // does any corrupt record if the machine has stayed up, because a process that
                    // dies can only truncate one.
                    if error == RecordError::Corrupt && (at < written || self.is_same_boot) {
                        self.loss = Some(LossReason::LastWrite);
                    }
                    // The rest of the file may contain part of a message that no replica holds. No
                    // removal would ever erase it, so schedule a compaction.
                    (end, self.has_erased) = (at, true);
                    break;
                }
                Some(Ok(Err(_)) | Err(_)) => damage = damage.or(Some(Damage::Record(at))),
            }
        }
        let found = reader.length();
        // A sealed file must have exactly its listed length. An open journal must reach at least
        // its synced length.
        let expected = bytes.unwrap_or(end.max(synced));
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

/// The decoded manifest.
struct ManifestContent {
    files: Files,
    is_copy: bool,
    is_compacting: bool,
    boot_id: String,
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
        manifest.and_then(|decoded| Some((manifest::listed_files(&decoded)?, decoded)))
    else {
        return Ok(Err(Damage::Record(at)));
    };
    let found = reader.length();
    let expected = reader.position();
    if found != expected {
        return Ok(Err(Damage::Length { found, expected }));
    }
    let is_copy = manifest::is_copy(&manifest, &directory.join(MANIFEST).metadata()?);
    Ok(Ok(ManifestContent {
        files,
        is_copy,
        is_compacting: manifest.is_compacting,
        boot_id: manifest.boot_id,
    }))
}

/// Opens a file for reading. A permission error makes the whole directory unusable, because the
/// file is not damaged and must not be replaced.
fn open(
    directory: &Path,
    file: &str,
    number: u64,
) -> Result<Result<RecordReader, Damage>, Unusable> {
    match RecordReader::open(&directory.join(file), number) {
        Ok(reader) => Ok(Ok(reader)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Err(Damage::Missing)),
        Err(error) if is_disk_fault(&error) => Ok(Err(Damage::Unreadable)),
        Err(error) => {
            let file = file.to_owned();
            Err(Unusable::File { file, error })
        }
    }
}

/// Reads a file's header. Returns `None` if it is damaged, and fails if it does not match this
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
        Err(Unusable::OtherPartitions {
            stored: header.partitions,
            own: own.partitions,
        })
    } else {
        Ok(Some(header))
    }
}
