//! The `map` and `tokens` files, which hold this node's Raft log and the directory's identity.
//!
//! `map` is a file of checksummed records with number 0: a header, followed by the `Saved` records
//! of `consensus/log.rs`. `tokens` contains a [`DirectoryIdentity`], followed by its xxh3 hash as 8
//! little-endian bytes. Those two types are encoded as `MessagePack`. Every write is synced,
//! regardless of `--sync`.
//!
//! # Terms
//!
//! - A *token* is a random number that identifies one process. It is unrelated to client tokens. A
//!   directory stores the tokens of the most recent processes that ran on it.
//! - A token's *coverage* is how much of that process's acknowledged data the directory still
//!   holds. When recovery finds a loss, we lower the coverage by renaming the `tokens` file, for
//!   example to `tokens.partial`, because a rename works even on a full disk.
//! - A *suspect* log is readable, but may be older than what its voter acknowledged.
//! - A directory is *forced out* if the cluster has abandoned it and continued without it.

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::{fs, io};

use prost::Message as _;
use ringpost_common::config::Config;
use ringpost_common::rpc::{self, Payload};
use ringpost_map::{Coverage, DirectoryToken, TOKENS_MAX};
use ringpost_protocol::wire::proto::FileHeader;
use serde::{Deserialize, Serialize};

use super::data_dir;
use super::record::{RecordReader, RecordWriter};
use super::recovery::LossReason;
use super::reserve::{self, RESERVE};

const MAP: &str = "map";
/// The temporary name of a replacement log that is being written.
const NEW_MAP: &str = "map.new";
/// A log that may be missing votes or entries that its voter acknowledged. The node still reads the
/// map from it, but becomes a new voter.
const SUSPECT_MAP: &str = "map.old";
const TOKENS: &str = "tokens";
const NEW_TOKENS: &str = "tokens.new";
/// An empty marker file. An operator can delete it to undo a forced removal.
const FORCED_OUT: &str = "forced-out";
/// [`TOKENS_MAX`] tokens take about 2.2 KB.
const TOKENS_BYTES_MAX: u64 = 4096;
/// The possible names of the `tokens` file. Each name caps the coverage of the tokens inside.
const TOKEN_FILES: [(&str, Coverage); 4] = [
    (TOKENS, Coverage::Complete),
    ("tokens.partial", Coverage::Partial),
    ("tokens.restored", Coverage::Restored),
    ("tokens.snapshot", Coverage::Snapshot),
];

/// Returns a token's coverage after a startup whose recovery found the coverage `found`.
fn lower_coverage(before: Coverage, found: Coverage) -> Coverage {
    // An operator's declaration takes precedence even if the directory was first classified as a
    // snapshot.
    if found == Coverage::Restored {
        found
    } else {
        before.min(found)
    }
}

fn find_tokens(directory: &Path) -> Option<(PathBuf, Coverage)> {
    let files = TOKEN_FILES.map(|(name, coverage)| (directory.join(name), coverage));
    files.into_iter().find(|(path, _)| path.exists())
}

/// Records a data loss by lowering the coverage of the directory's tokens, and marks the Raft log
/// as suspect if it may be stale.
///
/// This must run before the journal is repaired, which removes all other evidence of the loss. It
/// only renames files, so it works on a full disk.
pub(super) fn record_loss(
    directory: &Path,
    loss: Option<LossReason>,
    found: Coverage,
) -> io::Result<()> {
    let rename = |from: &Path, to| {
        fs::rename(from, directory.join(to))?;
        data_dir::sync(directory)
    };
    if loss.is_some_and(LossReason::may_be_stale) && directory.join(MAP).exists() {
        rename(&directory.join(MAP), SUSPECT_MAP)?;
    }
    // If the coverage has dropped, rename the file to the name that stands for the new coverage.
    if let Some((path, before)) = find_tokens(directory) {
        for (name, coverage) in TOKEN_FILES {
            if coverage == lower_coverage(before, found) && coverage != before {
                rename(&path, name)?;
            }
        }
    }
    Ok(())
}

/// The contents of the `tokens` and `forced-out` files.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DirectoryIdentity {
    /// The cluster ID. The Raft log also stores it, so it survives corruption of either file.
    pub cluster: Option<u64>,
    pub tokens: Vec<DirectoryToken>,
    /// Whether the cluster had other members. If so, the node must not bootstrap alone after losing
    /// its log.
    pub has_peers: bool,
    /// Whether the cluster has abandoned this directory and continued without it.
    #[serde(skip)]
    pub is_forced_out: bool,
}

/// The records in the `map` file, up to the first corrupt one. They are not decoded yet.
#[derive(Debug, Default)]
pub struct SavedLog {
    pub records: Vec<Payload>,
    pub condition: Condition,
}

/// Whether a Raft log can be trusted to contain everything its voter acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Condition {
    #[default]
    Intact,
    /// The log may be stale, because the directory was restored or its other files are corrupt.
    Suspect,
    Damaged,
}

/// The `map` and `tokens` files in a data directory that this process has locked.
#[derive(Debug)]
pub struct MapFiles {
    directory: PathBuf,
    header: FileHeader,
    /// `None` until the first [`Self::replace_log`], and after a failed write.
    log: Option<RecordWriter>,
}

impl MapFiles {
    /// Creates the handle without reading anything. Restricts the files' permissions in case they
    /// were copied with looser ones.
    pub fn new(directory: &Path, config: &Config) -> Self {
        let others = [MAP, NEW_MAP, SUSPECT_MAP, NEW_TOKENS, RESERVE];
        for name in TOKEN_FILES.map(|(name, _)| name).into_iter().chain(others) {
            data_dir::restrict(&directory.join(name));
        }
        Self {
            directory: directory.to_owned(),
            header: super::header(config, config.ring_partitions().all().len()),
            log: None,
        }
    }

    /// Reads the directory's identity, which is empty if the file is missing or corrupt.
    ///
    /// `found` is the coverage determined by journal recovery. It is applied here in case
    /// [`record_loss`] could not persist it.
    pub fn read_identity(&self, found: Coverage) -> DirectoryIdentity {
        let read = || {
            let (path, recorded) = find_tokens(&self.directory)?;
            let bytes = data_dir::read(&path, TOKENS_BYTES_MAX)?;
            let mut identity: DirectoryIdentity = rpc::decode(&bytes).ok()?;
            for token in &mut identity.tokens {
                // Cap each token by the file's name and by what this startup found.
                token.coverage = lower_coverage(token.coverage, lower_coverage(recorded, found));
            }
            (identity.tokens.len() <= TOKENS_MAX).then_some(identity)
        };
        DirectoryIdentity {
            is_forced_out: self.directory.join(FORCED_OUT).exists(),
            ..read().unwrap_or_default()
        }
    }

    /// Replaces the directory's identity.
    pub fn write_identity(&self, identity: &DirectoryIdentity) -> io::Result<()> {
        reserve::make_room(
            &self.directory,
            self.header.partitions,
            TOKENS_BYTES_MAX,
            true,
        );
        if identity.is_forced_out {
            data_dir::open_file(&self.directory.join(FORCED_OUT))?;
        }
        data_dir::replace(&self.directory, TOKENS, &rpc::encode(identity))?;
        // The new file records each token's coverage itself, so delete any renamed predecessor.
        TOKEN_FILES[1..]
            .iter()
            .try_for_each(|(name, _)| data_dir::remove(&self.directory.join(name)))
    }

    /// Fails if either file has been deleted, which writes alone would not reveal.
    pub fn check(&self) -> io::Result<()> {
        let mut paths = [MAP, TOKENS]
            .map(|name| self.directory.join(name))
            .into_iter();
        paths.try_for_each(|path| path.metadata().map(drop))
    }

    /// Reads the Raft log. A missing file yields an empty log.
    pub fn read_log(&self) -> SavedLog {
        let mut records = Vec::new();
        for (name, condition) in [(MAP, Condition::Intact), (SUSPECT_MAP, Condition::Suspect)] {
            let is_intact = match RecordReader::open(&self.directory.join(name), 0) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(_) => false,
                Ok(reader) => self.read_records(reader, &mut records).is_some(),
            };
            let condition = if is_intact {
                condition
            } else {
                Condition::Damaged
            };
            return SavedLog { records, condition };
        }
        SavedLog::default()
    }

    /// Appends the log's records to `records`. Returns `None` if any synced data is missing. An
    /// invalid record beyond the synced length is just a torn write.
    fn read_records(&self, mut reader: RecordReader, records: &mut Vec<Payload>) -> Option<()> {
        let header = FileHeader::decode(reader.next_record()?.ok()?).ok()?;
        let own = &self.header;
        let synced = header.synced_bytes?;
        let is_own = header.format == own.format && header.cluster == own.cluster;
        if !is_own || header.node != own.node || header.partitions != own.partitions {
            return None;
        }
        loop {
            let at = reader.position();
            match reader.next_record() {
                Some(Ok(record)) => records.push(Payload::from_bytes(record)),
                Some(Err(_)) | None => return (at >= synced && !records.is_empty()).then_some(()),
            }
        }
    }

    /// Atomically replaces the log with `records`.
    pub fn replace_log(&mut self, records: &[Payload]) -> io::Result<()> {
        self.log = None;
        let new = self.directory.join(NEW_MAP);
        let records: Vec<_> = records.iter().map(Payload::to_bytes).collect();
        reserve::make_room(
            &self.directory,
            self.header.partitions,
            size(&records),
            true,
        );
        let mut log = RecordWriter::create(&new, 0, &self.header)?;
        write(&mut log, &records)?;
        fs::rename(new, self.directory.join(MAP))?;
        data_dir::remove(&self.directory.join(SUSPECT_MAP))?;
        data_dir::sync(&self.directory)?;
        reserve::refill(&self.directory, self.header.partitions);
        self.log = Some(log);
        Ok(())
    }

    /// Appends `records` to the log and syncs it. After a failure, the log must be replaced before
    /// it can be appended to again.
    pub fn append(&mut self, records: &[Payload]) -> io::Result<()> {
        let failed = || io::Error::other("an earlier write failed");
        let mut log = self.log.take().ok_or_else(failed)?;
        let records: Vec<_> = records.iter().map(Payload::to_bytes).collect();
        reserve::make_room(
            &self.directory,
            self.header.partitions,
            size(&records),
            false,
        );
        write(&mut log, &records)?;
        self.check()?;
        self.log = Some(log);
        Ok(())
    }
}

fn size(records: &[Cow<'_, [u8]>]) -> u64 {
    records.iter().map(|record| record.len() as u64).sum()
}

fn write(log: &mut RecordWriter, records: &[Cow<'_, [u8]>]) -> io::Result<()> {
    records
        .iter()
        .try_for_each(|record| log.append_bytes(record))?;
    log.commit()
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::NodeId;
    use ringpost_map::Token;

    use super::*;

    /// A temporary directory with one token and a log of three records. It is deleted on drop.
    struct Directory(MapFiles);

    impl Directory {
        fn new() -> Self {
            let name = format!("ringpost-map-{:x}", rand::random::<u64>());
            let path = std::env::temp_dir().join(name);
            fs::create_dir(&path).unwrap();
            let mut files = MapFiles::new(&path, &Config::new(NodeId::new("n1").unwrap()));
            files.write_identity(&identity(Coverage::Complete)).unwrap();
            files.replace_log(&records()[..2]).unwrap();
            files.append(&records()[2..]).unwrap();
            Self(files)
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0.directory);
        }
    }

    fn identity(coverage: Coverage) -> DirectoryIdentity {
        let token = Token(7);
        DirectoryIdentity {
            cluster: Some(1),
            has_peers: true,
            is_forced_out: true,
            tokens: vec![DirectoryToken { token, coverage }],
        }
    }

    fn records() -> Vec<Payload> {
        (1..=3_u64).map(Payload::new).collect()
    }

    #[test]
    fn ignores_a_torn_write_but_reports_other_corruption() {
        let Directory(files) = &Directory::new();
        let path = files.directory.join(MAP);
        let bytes = fs::read(&path).unwrap();
        fs::write(&path, [&bytes[..], &bytes[..9]].concat()).unwrap();
        let torn = files.read_log();
        assert_eq!(
            (torn.records, torn.condition),
            (records(), Condition::Intact)
        );
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            for damaged in [&flipped[..], &bytes[..at]] {
                fs::write(&path, damaged).unwrap();
                let log = files.read_log();
                assert_eq!(log.condition, Condition::Damaged, "at {at}");
                assert!(records().starts_with(&log.records));
            }
        }
    }

    #[test]
    fn remembers_a_loss_across_a_clean_restart() {
        for (loss, coverage, condition) in [
            (LossReason::Unfinished, Coverage::Partial, Condition::Intact),
            (LossReason::Restored, Coverage::Snapshot, Condition::Suspect),
        ] {
            let Directory(files) = &mut Directory::new();
            record_loss(&files.directory, Some(loss), coverage).unwrap();
            record_loss(&files.directory, None, Coverage::Complete).unwrap();
            let log = files.read_log();
            assert_eq!((log.records, log.condition), (records(), condition));
            assert_eq!(files.read_identity(Coverage::Complete), identity(coverage));
            files.replace_log(&records()).unwrap();
            assert_eq!(files.read_log().condition, Condition::Intact);
        }
    }
}
