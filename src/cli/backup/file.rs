//! Writes and reads the file of a backup. `backup.proto` describes its format.

use std::io::{self, Read, Write};

use bytes::Bytes;
use prost::Message as _;
use ringpost_chat::Value;
use ringpost_protocol::api::backup::{BLOCK_BYTES_MAX, Block};
use ringpost_protocol::wire::proto::backup_record::Kind;
use ringpost_protocol::wire::proto::{BackupEnd, BackupHeader, BackupRecord};
use ringpost_protocol::wire::{Wire as _, WireError};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const MAGIC: &[u8; 16] = b"Ringpost backup\n";
/// The format that this program writes, and the highest one that it reads.
const FORMAT: u32 = 1;

/// Why a file cannot be used. A retry can help only after [`Self::Io`].
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("it is not a backup of Ringpost")]
    NoBackup,
    #[error("it has format {0}, and this program reads format {FORMAT}")]
    Format(u32),
    #[error("it is incomplete: it ends within the record at byte {0}")]
    CutOff(u64),
    #[error("it is damaged in the record at byte {0}")]
    Damaged(u64),
    #[error("the record at byte {0} has {1}")]
    Invalid(u64, WireError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// How much of a backup has been written or read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub blocks: u64,
    pub messages: u64,
    /// Keyed entries of all kinds.
    pub keyed: u64,
    /// Those of them that are marks of removal.
    pub marks: u64,
    /// Those of them that are memberships.
    pub members: u64,
    /// Bytes of the file.
    pub bytes: u64,
}

impl Totals {
    fn count(&mut self, block: &Block) {
        self.blocks += 1;
        for saved in &block.0 {
            self.messages += saved.messages.len() as u64;
            self.keyed += saved.keyed.len() as u64;
            for value in saved.keyed.iter().map(|entry| &entry.state.value) {
                self.marks += u64::from(value.is_mark() || *value == Value::Leaving);
                self.members += u64::from(matches!(value, Value::Member(_)));
            }
        }
    }

    fn end(&self, may_lack: bool) -> BackupEnd {
        BackupEnd {
            blocks: self.blocks,
            messages: self.messages,
            keyed: self.keyed,
            may_lack,
        }
    }
}

/// Writes a backup. It is valid only after [`Self::finish`].
#[derive(Debug)]
pub struct Writer<W> {
    to: W,
    checksum: u64,
    pub totals: Totals,
}

impl<W: Write> Writer<W> {
    /// Writes the header. `created_ms` is the time since the Unix epoch.
    pub fn begin(mut to: W, id: u64, created_ms: u64) -> io::Result<Self> {
        to.write_all(MAGIC)?;
        let mut writer = Self {
            to,
            checksum: 0,
            totals: Totals::default(),
        };
        writer.totals.bytes = MAGIC.len() as u64;
        writer.write(Kind::Header(BackupHeader {
            format: FORMAT,
            id,
            created_ms,
        }))?;
        Ok(writer)
    }

    /// Writes a block, unless it is empty.
    pub fn add(&mut self, block: Block) -> io::Result<()> {
        if block.0.is_empty() {
            return Ok(());
        }
        self.totals.count(&block);
        self.write(Kind::Block(block.into_proto()))
    }

    /// Writes the end. `may_lack` records that absent nodes may have had more.
    pub fn finish(mut self, may_lack: bool) -> io::Result<Totals> {
        self.write(Kind::End(self.totals.end(may_lack)))?;
        Ok(self.totals)
    }

    fn write(&mut self, kind: Kind) -> io::Result<()> {
        let record = BackupRecord { kind: Some(kind) };
        let length = record.encoded_len();
        let fitting = u32::try_from(length)
            .ok()
            .filter(|_| length <= BLOCK_BYTES_MAX);
        let fitting = fitting.ok_or_else(|| io::Error::other("a message is too large"))?;
        let mut frame = Vec::with_capacity(length + 12);
        frame.extend(fitting.to_le_bytes());
        record
            .encode(&mut frame)
            .expect("writing to a Vec cannot fail");
        self.checksum = xxh3_64_with_seed(&frame, self.checksum);
        frame.extend(self.checksum.to_le_bytes());
        self.totals.bytes += frame.len() as u64;
        self.to.write_all(&frame)
    }
}

/// Reads and checks a backup, one block at a time.
#[derive(Debug)]
pub struct Reader<R> {
    from: R,
    checksum: u64,
    pub header: BackupHeader,
    pub totals: Totals,
    /// True once the end has said that absent nodes may have had more.
    pub may_lack: bool,
}

impl<R: Read> Reader<R> {
    /// Reads the header.
    pub fn open(mut from: R) -> Result<Self, FileError> {
        let mut magic = Vec::new();
        (&mut from)
            .take(MAGIC.len() as u64)
            .read_to_end(&mut magic)?;
        if magic != MAGIC {
            return Err(FileError::NoBackup);
        }
        let mut reader = Self {
            from,
            checksum: 0,
            header: BackupHeader::default(),
            totals: Totals::default(),
            may_lack: false,
        };
        reader.totals.bytes = MAGIC.len() as u64;
        reader.header = match reader.record()? {
            Kind::Header(header) if header.format == FORMAT => header,
            Kind::Header(header) => return Err(FileError::Format(header.format)),
            Kind::Block(_) | Kind::End(_) => return Err(FileError::NoBackup),
        };
        Ok(reader)
    }

    /// Returns the next block, or `None` at an end that proves the file to be whole.
    pub fn next_block(&mut self) -> Result<Option<Block>, FileError> {
        let at = self.totals.bytes;
        match self.record()? {
            Kind::Block(block) => {
                let block =
                    Block::from_proto(block).map_err(|error| FileError::Invalid(at, error))?;
                self.totals.count(&block);
                Ok(Some(block))
            }
            Kind::End(end) if end == self.totals.end(end.may_lack) => {
                self.may_lack = end.may_lack;
                match self.from.read(&mut [0])? {
                    0 => Ok(None),
                    _ => Err(FileError::Damaged(self.totals.bytes)),
                }
            }
            Kind::End(_) | Kind::Header(_) => Err(FileError::Damaged(at)),
        }
    }

    fn record(&mut self) -> Result<Kind, FileError> {
        let at = self.totals.bytes;
        let mut fill = |bytes: &mut [u8]| match self.from.read_exact(bytes) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(FileError::CutOff(at))
            }
            result => Ok(result?),
        };
        let (mut prefix, mut checksum) = ([0; 4], [0; 8]);
        fill(&mut prefix)?;
        let length = u32::from_le_bytes(prefix) as usize;
        if length > BLOCK_BYTES_MAX {
            return Err(FileError::Damaged(at));
        }
        let mut frame = prefix.to_vec();
        frame.resize(prefix.len() + length, 0);
        fill(&mut frame[prefix.len()..])?;
        fill(&mut checksum)?;
        self.checksum = xxh3_64_with_seed(&frame, self.checksum);
        if self.checksum.to_le_bytes() != checksum {
            return Err(FileError::Damaged(at));
        }
        self.totals.bytes += (frame.len() + checksum.len()) as u64;
        let record = BackupRecord::decode(Bytes::from(frame).slice(prefix.len()..));
        let record = record.map_err(|error| FileError::Invalid(at, error.into()))?;
        record
            .kind
            .ok_or(FileError::Invalid(at, WireError::UnknownKind("record")))
    }
}

#[cfg(test)]
mod tests {
    use ringpost::id::{StreamKey, UserId};
    use ringpost_chat::{Key, Message, SavedMessage, SavedStream, Version, Versioned};

    use super::*;

    /// A file of format 1. Every later version of the program must read it.
    const FORMAT_1: &[u8] = include_bytes!("format-1.backup");

    fn blocks() -> Vec<Block> {
        let bob = UserId::new("bob").unwrap();
        let message = SavedMessage {
            reactions: ringpost_chat::Reactions::default(),
            number: 0,
            message: Message::new(&bob, "m1", "[1]", 5, true),
            version: Version(6),
            accepted_ms: 7,
            is_acked: true,
        };
        let mark = Versioned::removed(Version(4));
        let mark = SavedStream::of_entry(StreamKey::Inbox(bob), Key::Messages, mark);
        let messages = SavedStream {
            messages: vec![message],
            keyed: Vec::new(),
            ..mark.clone()
        };
        vec![Block(vec![messages]), Block(vec![mark])]
    }

    fn written() -> Vec<u8> {
        let mut file = Vec::new();
        let mut writer = Writer::begin(&mut file, 1, 2).unwrap();
        for block in blocks() {
            writer.add(block).unwrap();
        }
        assert_eq!(writer.finish(false).unwrap().bytes, file.len() as u64);
        file
    }

    fn read(file: &[u8]) -> Result<Vec<Block>, FileError> {
        let mut reader = Reader::open(file)?;
        std::iter::from_fn(|| reader.next_block().transpose()).collect()
    }

    #[test]
    fn a_file_is_read_as_it_was_written_also_by_a_later_version() {
        assert_eq!(read(&written()).unwrap(), blocks());
        assert_eq!(read(FORMAT_1).unwrap(), blocks());
    }

    #[test]
    fn a_file_with_any_changed_missing_or_added_byte_is_rejected() {
        let file = written();
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(read(&changed).is_err(), "changed at {at}");
            assert!(read(&file[..at]).is_err(), "cut at {at}");
        }
        assert!(read(&[&file[..], &[0]].concat()).is_err());
    }

    #[test]
    fn a_later_format_is_named() {
        let mut file = MAGIC.to_vec();
        let mut writer = Writer::begin(Vec::new(), 0, 0).unwrap();
        (writer.to, writer.checksum) = (Vec::new(), 0);
        let header = BackupHeader {
            format: 2,
            ..BackupHeader::default()
        };
        writer.write(Kind::Header(header)).unwrap();
        file.extend(writer.to);
        assert!(matches!(read(&file), Err(FileError::Format(2))));
    }
}
