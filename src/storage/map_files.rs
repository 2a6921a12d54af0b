//! The files `map` and `tokens`: this node's log of the partition map, and the processes whose
//! copies the directory has.
//!
//! `proto/ringpost/map/v1/consensus.proto` describes them. Each write is synced, whatever `--sync`
//! says.

use std::path::{Path, PathBuf};
use std::{fs, io};

use prost::Message as _;

use super::data_dir;
use super::record::{RecordReader, RecordWriter};
use super::recovery::LossReason;
use crate::config::{Config, read_file};
use crate::map::{TOKENS_MAX, Token};
use crate::ring::Partitions;
use crate::wire::Wire as _;
use crate::wire::field::at_most;
use crate::wire::proto::{FileHeader, map as proto};

const MAP: &str = "map";
/// The next content, until it is complete and replaces the file.
const NEW_MAP: &str = "map.new";
/// A log that may lack votes or entries that its voter has acknowledged. The node still reads its
/// map, but becomes a new voter.
const DOUBTED_MAP: &str = "map.old";
const TOKENS: &str = "tokens";
const NEW_TOKENS: &str = "tokens.new";
const TOKENS_BYTES_MAX: u64 = 4096;

/// Records that a directory has had a loss: deletes its tokens, so that the node becomes a new
/// holder, and marks its log as doubted if it may be an old one. This must come before the
/// journal's repair, after which the next process would see no sign of the loss. It only deletes
/// and renames, which works on a full disk.
pub(super) fn note_loss(directory: &Path, loss: Option<LossReason>) -> io::Result<()> {
    // A damaged directory may be a copy, too: the manifest that would show it may be unreadable.
    let may_be_old = matches!(loss, Some(LossReason::Restored | LossReason::Damage));
    let (map, tokens) = (directory.join(MAP), directory.join(TOKENS));
    let doubts_map = may_be_old && map.exists();
    if doubts_map {
        fs::rename(map, directory.join(DOUBTED_MAP))?;
    }
    if doubts_map || tokens.exists() {
        data_dir::remove(&tokens)?;
        data_dir::sync(directory)?;
    }
    Ok(())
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
        for name in [MAP, NEW_MAP, DOUBTED_MAP, TOKENS, NEW_TOKENS] {
            data_dir::restrict(&directory.join(name));
        }
        Self {
            directory: directory.to_owned(),
            header: super::header(config, Partitions::DEFAULT.all().len()),
            log: None,
        }
    }

    /// Returns the tokens, or none if the file is missing or damaged.
    pub fn read_tokens(&self) -> Vec<Token> {
        let read = || {
            let bytes = read_file(&self.directory.join(TOKENS), TOKENS_BYTES_MAX).ok()?;
            let file = proto::Tokens::decode(data_dir::checked(&bytes)?).ok()?;
            at_most(TOKENS_MAX, file.tokens).ok()
        };
        read().unwrap_or_default()
    }

    /// Replaces the tokens. If that fails, tries to delete them: the next process is then a new
    /// holder.
    pub fn write_tokens(&self, tokens: Vec<Token>) -> io::Result<()> {
        let tokens = tokens.into_proto();
        let content = proto::Tokens { tokens }.encode_to_vec();
        data_dir::replace(&self.directory, TOKENS, &content).inspect_err(|_| {
            let _ = data_dir::remove(&self.directory.join(TOKENS));
        })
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
        let mut log = RecordWriter::create(&new, 0, &self.header)?;
        write(&mut log, records)?;
        fs::rename(new, self.directory.join(MAP))?;
        data_dir::remove(&self.directory.join(DOUBTED_MAP))?;
        data_dir::sync(&self.directory)?;
        self.log = Some(log);
        Ok(())
    }

    /// Appends to the log.
    pub fn append(&mut self, records: &[proto::Saved]) -> io::Result<()> {
        let failed = || io::Error::other("an earlier write has failed");
        let mut log = self.log.take().ok_or_else(failed)?;
        write(&mut log, records)?;
        self.log = Some(log);
        Ok(())
    }
}

fn write(log: &mut RecordWriter, records: &[proto::Saved]) -> io::Result<()> {
    records.iter().try_for_each(|record| log.append(record))?;
    log.commit()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;

    /// A directory with a log of three records and one token. It is deleted with this value.
    struct Directory(MapFiles);

    impl Directory {
        fn new() -> Self {
            let name = format!("ringpost-map-{:x}", rand::random::<u64>());
            let path = std::env::temp_dir().join(name);
            fs::create_dir(&path).unwrap();
            let mut files = MapFiles::new(&path, &Config::new(NodeId::new("n1").unwrap()));
            files.replace_log(&records()[..2]).unwrap();
            files.append(&records()[2..]).unwrap();
            files.write_tokens(vec![Token(7)]).unwrap();
            Self(files)
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0.directory);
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
    fn any_loss_costs_the_tokens_and_a_restore_also_the_vote() {
        for (loss, condition) in [
            (LossReason::Unfinished, Condition::Whole),
            (LossReason::Restored, Condition::Doubted),
        ] {
            let Directory(files) = &mut Directory::new();
            assert_eq!(files.read_tokens(), [Token(7)]);
            note_loss(&files.directory, Some(loss)).unwrap();
            let log = files.read_log();
            assert_eq!((log.records, log.condition), (records(), condition));
            assert_eq!(files.read_tokens(), []);
            files.replace_log(&records()).unwrap();
            assert_eq!(files.read_log().condition, Condition::Whole);
        }
    }
}
