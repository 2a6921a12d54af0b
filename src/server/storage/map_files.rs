//! The files `map` and `tokens`: this node's Raft log, and the identity of the directory.
//!
//! `proto/ringpost/map/v1/consensus.proto` describes them. Each write is synced, whatever `--sync`
//! says.

use std::path::{Path, PathBuf};
use std::{fs, io};

use prost::Message as _;
use ringpost_base::config::{Config, read_file};
use ringpost_cluster::map::{Coverage, DirectoryToken, TOKENS_MAX};
use ringpost_cluster::ring::Partitions;
use ringpost_protocol::wire::Wire as _;
use ringpost_protocol::wire::field::at_most;
use ringpost_protocol::wire::proto::{FileHeader, map as proto};

use super::data_dir;
use super::record::{RecordReader, RecordWriter};
use super::recovery::LossReason;
use super::reserve::{self, RESERVE};

const MAP: &str = "map";
/// The next content, until it is complete and replaces the file.
const NEW_MAP: &str = "map.new";
/// A log that may lack votes or entries that its voter has acknowledged. The node still reads its
/// map, but becomes a new voter.
const DOUBTED_MAP: &str = "map.old";
const TOKENS: &str = "tokens";
const NEW_TOKENS: &str = "tokens.new";
/// An empty file. An operator deletes it to undo a forced removal.
const FORCED_OUT: &str = "forced-out";
const TOKENS_BYTES_MAX: u64 = 4096;
/// The names that the file `tokens` can have, each with the most that its tokens can cover.
const TOKEN_FILES: [(&str, Coverage); 4] = [
    (TOKENS, Coverage::Complete),
    ("tokens.partial", Coverage::Partial),
    ("tokens.restored", Coverage::Restored),
    ("tokens.snapshot", Coverage::Snapshot),
];

/// Returns the coverage of a token after a startup that has `found` this coverage.
fn lowered(before: Coverage, found: Coverage) -> Coverage {
    // An operator's declaration also applies to a directory that was first taken for a snapshot.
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

/// Records what a directory has lost: lowers the coverage of its tokens, and marks its log as
/// doubted if it may be an old one. This must precede the journal's repair, which removes every
/// other sign of the loss. It only renames files, which works on a full disk.
pub(super) fn note_loss(
    directory: &Path,
    loss: Option<LossReason>,
    found: Coverage,
) -> io::Result<()> {
    let rename = |from: &Path, to| {
        fs::rename(from, directory.join(to))?;
        data_dir::sync(directory)
    };
    if loss.is_some_and(LossReason::may_be_old) && directory.join(MAP).exists() {
        rename(&directory.join(MAP), DOUBTED_MAP)?;
    }
    if let Some((path, before)) = find_tokens(directory) {
        for (name, coverage) in TOKEN_FILES {
            if coverage == lowered(before, found) && coverage != before {
                rename(&path, name)?;
            }
        }
    }
    Ok(())
}

/// The content of the files `tokens` and `forced-out`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct DirectoryIdentity {
    /// The cluster ID. It is also in the log, so it survives damage to either file.
    pub cluster: Option<u64>,
    pub tokens: Vec<DirectoryToken>,
    /// The cluster had other members. If the log is lost, the node must not bootstrap alone.
    pub has_peers: bool,
    /// The cluster has continued without this directory.
    pub is_forced_out: bool,
}

/// The records of the file `map`, up to its first flaw.
#[derive(Debug, Default)]
pub(crate) struct SavedLog {
    pub records: Vec<proto::Saved>,
    pub condition: Condition,
}

/// Whether a log has all that its voter has confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Condition {
    #[default]
    Whole,
    /// The directory was restored, or other files of it are damaged.
    Doubted,
    Damaged,
}

/// The two files of a directory that this process has claimed.
#[derive(Debug)]
pub(crate) struct MapFiles {
    directory: PathBuf,
    header: FileHeader,
    /// `None` before the first [`Self::replace_log`], and after a failure.
    log: Option<RecordWriter>,
}

impl MapFiles {
    /// Makes the files private, in case they were copied with other permissions. Reads nothing yet.
    pub fn new(directory: &Path, config: &Config) -> Self {
        let others = [MAP, NEW_MAP, DOUBTED_MAP, NEW_TOKENS, RESERVE];
        for name in TOKEN_FILES.map(|(name, _)| name).into_iter().chain(others) {
            data_dir::restrict(&directory.join(name));
        }
        Self {
            directory: directory.to_owned(),
            header: super::header(config, Partitions::DEFAULT.all().len()),
            log: None,
        }
    }

    /// Returns the directory's identity, which is blank if the file is missing or damaged. `found`
    /// is the result of the journal's recovery, in case [`note_loss`] could not record it.
    pub fn read_identity(&self, found: Coverage) -> DirectoryIdentity {
        let read = || {
            let (path, noted) = find_tokens(&self.directory)?;
            let bytes = read_file(&path, TOKENS_BYTES_MAX).ok()?;
            let file = proto::Tokens::decode(data_dir::checked(&bytes)?).ok()?;
            let mut tokens: Vec<DirectoryToken> = at_most(TOKENS_MAX, file.tokens).ok()?;
            for token in &mut tokens {
                token.coverage = lowered(token.coverage, lowered(noted, found));
            }
            Some(DirectoryIdentity {
                cluster: file.cluster,
                has_peers: file.has_peers,
                is_forced_out: false,
                tokens,
            })
        };
        DirectoryIdentity {
            is_forced_out: self.directory.join(FORCED_OUT).exists(),
            ..read().unwrap_or_default()
        }
    }

    /// Replaces the directory's identity.
    pub fn write_identity(&self, identity: DirectoryIdentity) -> io::Result<()> {
        let file = proto::Tokens {
            tokens: identity.tokens.into_proto(),
            cluster: identity.cluster,
            has_peers: identity.has_peers,
        };
        reserve::make_room(&self.directory, TOKENS_BYTES_MAX, true);
        if identity.is_forced_out {
            data_dir::open_file(&self.directory.join(FORCED_OUT))?;
        }
        data_dir::replace(&self.directory, TOKENS, &file.encode_to_vec())?;
        let mut outdated = TOKEN_FILES[1..].iter();
        outdated.try_for_each(|(name, _)| data_dir::remove(&self.directory.join(name)))
    }

    /// Fails if one of the files was deleted. Writes to a deleted file would still succeed.
    pub fn check(&self) -> io::Result<()> {
        let mut paths = [MAP, TOKENS]
            .map(|name| self.directory.join(name))
            .into_iter();
        paths.try_for_each(|path| path.metadata().map(drop))
    }

    /// Reads the log. It has no records if there is no file.
    pub fn read_log(&self) -> SavedLog {
        let mut records = Vec::new();
        for (name, condition) in [(MAP, Condition::Whole), (DOUBTED_MAP, Condition::Doubted)] {
            let is_whole = match RecordReader::open(&self.directory.join(name), 0) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(_) => false,
                Ok(reader) => self.read_records(reader, &mut records).is_some(),
            };
            let condition = if is_whole {
                condition
            } else {
                Condition::Damaged
            };
            return SavedLog { records, condition };
        }
        SavedLog::default()
    }

    /// Reads the records into `records`. Returns `None` if something is missing that was synced. A
    /// flaw after the synced length is only a write that was never finished.
    fn read_records(
        &self,
        mut reader: RecordReader,
        records: &mut Vec<proto::Saved>,
    ) -> Option<()> {
        let header = FileHeader::decode(reader.next_record()?.ok()?).ok()?;
        let (own, synced) = (&self.header, header.synced_bytes?);
        let is_own = header.format == own.format && header.cluster == own.cluster;
        (is_own && header.node == own.node).then_some(())?;
        loop {
            let at = reader.position();
            match reader.next_record() {
                Some(Ok(record)) => records.push(proto::Saved::decode(record).ok()?),
                Some(Err(_)) | None => return (at >= synced && !records.is_empty()).then_some(()),
            }
        }
    }

    /// Replaces the log. After a crash the file has the old content or the new one.
    pub fn replace_log(&mut self, records: &[proto::Saved]) -> io::Result<()> {
        self.log = None;
        let new = self.directory.join(NEW_MAP);
        reserve::make_room(&self.directory, size(records), true);
        let mut log = RecordWriter::create(&new, 0, &self.header)?;
        write(&mut log, records)?;
        fs::rename(new, self.directory.join(MAP))?;
        data_dir::remove(&self.directory.join(DOUBTED_MAP))?;
        data_dir::sync(&self.directory)?;
        reserve::refill(&self.directory);
        self.log = Some(log);
        Ok(())
    }

    /// Appends to the log.
    pub fn append(&mut self, records: &[proto::Saved]) -> io::Result<()> {
        let failed = || io::Error::other("an earlier write has failed");
        let mut log = self.log.take().ok_or_else(failed)?;
        reserve::make_room(&self.directory, size(records), false);
        write(&mut log, records)?;
        self.check()?;
        self.log = Some(log);
        Ok(())
    }
}

fn size(records: &[proto::Saved]) -> u64 {
    records
        .iter()
        .map(|record| record.encoded_len() as u64)
        .sum()
}

fn write(log: &mut RecordWriter, records: &[proto::Saved]) -> io::Result<()> {
    records.iter().try_for_each(|record| log.append(record))?;
    log.commit()
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::NodeId;
    use ringpost_cluster::map::Token;

    use super::*;

    /// A directory with a log of three records and one token. It is deleted with this value.
    struct Directory(MapFiles);

    impl Directory {
        fn new() -> Self {
            let name = format!("ringpost-map-{:x}", rand::random::<u64>());
            let path = std::env::temp_dir().join(name);
            fs::create_dir(&path).unwrap();
            let mut files = MapFiles::new(&path, &Config::new(NodeId::new("n1").unwrap()));
            files.write_identity(identity(Coverage::Complete)).unwrap();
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

    fn records() -> Vec<proto::Saved> {
        let kinds = (1..=3).map(|index| Some(proto::saved::Kind::Truncate(index)));
        kinds.map(|kind| proto::Saved { kind }).collect()
    }

    #[test]
    fn a_torn_write_is_dropped_and_any_other_flaw_is_damage() {
        let Directory(files) = &Directory::new();
        let path = files.directory.join(MAP);
        let bytes = fs::read(&path).unwrap();
        fs::write(&path, [&bytes[..], &bytes[..9]].concat()).unwrap();
        let torn = files.read_log();
        assert_eq!(
            (torn.records, torn.condition),
            (records(), Condition::Whole)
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
    fn a_loss_is_remembered_across_a_later_clean_start() {
        for (loss, coverage, condition) in [
            (LossReason::Unfinished, Coverage::Partial, Condition::Whole),
            (LossReason::Restored, Coverage::Snapshot, Condition::Doubted),
        ] {
            let Directory(files) = &mut Directory::new();
            note_loss(&files.directory, Some(loss), coverage).unwrap();
            note_loss(&files.directory, None, Coverage::Complete).unwrap();
            let log = files.read_log();
            assert_eq!((log.records, log.condition), (records(), condition));
            assert_eq!(files.read_identity(Coverage::Complete), identity(coverage));
            files.replace_log(&records()).unwrap();
            assert_eq!(files.read_log().condition, Condition::Whole);
        }
    }
}
