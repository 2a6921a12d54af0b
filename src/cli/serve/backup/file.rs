//! Reader and writer for the backup file format, which is specified in `backup.proto`.
//!
//! A file consists of a magic string, a header record, any number of block records, and an end
//! record with the totals. Each record is length-prefixed and followed by a checksum that is seeded
//! with the previous one, so missing or reordered records are detected too.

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
/// The format version that this build writes. It also reads the earlier ones.
const FORMAT: u32 = 2;

/// An error reading a backup file. Only [`Self::Io`] is worth retrying.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("it is not a backup file")]
    NotABackup,
    #[error("it uses format {0}, but this version of Ringpost reads formats 1 to {FORMAT}")]
    Format(u32),
    #[error("it is incomplete: the record at byte {0} is truncated")]
    Truncated(u64),
    #[error("it is damaged in the record at byte {0}")]
    Damaged(u64),
    #[error("the record at byte {0} has {1}")]
    Invalid(u64, WireError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Running totals for the records written or read so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub blocks: u64,
    pub messages: u64,
    /// Rows of all kinds, including tombstones and memberships.
    pub rows: u64,
    /// Rows that are tombstones.
    pub tombstones: u64,
    /// Rows that are memberships.
    pub members: u64,
    /// File size in bytes.
    pub bytes: u64,
}

impl Totals {
    pub fn count(&mut self, block: &Block) {
        self.blocks += 1;
        for saved in &block.0 {
            self.messages += saved.messages.len() as u64;
            self.rows += saved.rows.len() as u64;
            for value in saved.rows.iter().map(|entry| &entry.state.value) {
                if value.is_tombstone() || *value == Value::Leaving {
                    self.tombstones += 1;
                }
                if matches!(value, Value::Member(_)) {
                    self.members += 1;
                }
            }
        }
    }

    fn end(&self, may_lack: bool) -> BackupEnd {
        BackupEnd {
            blocks: self.blocks,
            messages: self.messages,
            rows: self.rows,
            may_lack,
        }
    }
}

/// Writes a backup file. The file is not valid until [`Self::finish`] succeeds.
#[derive(Debug)]
pub struct Writer<W> {
    to: W,
    checksum: u64,
    pub totals: Totals,
}

impl<W: Write> Writer<W> {
    /// Writes the magic string and the header. Its `format` is set here.
    pub fn begin(mut to: W, header: BackupHeader) -> io::Result<Self> {
        to.write_all(MAGIC)?;
        let mut writer = Self {
            to,
            checksum: 0,
            totals: Totals::default(),
        };
        writer.totals.bytes = MAGIC.len() as u64;
        writer.write(Kind::Header(BackupHeader {
            format: FORMAT,
            ..header
        }))?;
        Ok(writer)
    }

    /// Appends a block. Empty blocks are skipped.
    pub fn add(&mut self, block: Block) -> io::Result<()> {
        if block.0.is_empty() {
            return Ok(());
        }
        self.totals.count(&block);
        self.write(Kind::Block(block.into_proto()))
    }

    /// Writes the end record. `may_lack` flags the backup as possibly incomplete.
    pub fn finish(mut self, may_lack: bool) -> io::Result<Totals> {
        self.write(Kind::End(self.totals.end(may_lack)))?;
        Ok(self.totals)
    }

    fn write(&mut self, kind: Kind) -> io::Result<()> {
        let record = BackupRecord { kind: Some(kind) };
        let length = record.encoded_len();
        let prefix = match u32::try_from(length) {
            Ok(prefix) if length <= BLOCK_BYTES_MAX => prefix,
            _ => return Err(io::Error::other("a message is too large")),
        };
        let mut frame = Vec::with_capacity(length + 12);
        frame.extend(prefix.to_le_bytes());
        record
            .encode(&mut frame)
            .expect("writing to a Vec cannot fail");
        self.checksum = xxh3_64_with_seed(&frame, self.checksum);
        frame.extend(self.checksum.to_le_bytes());
        self.totals.bytes += frame.len() as u64;
        self.to.write_all(&frame)
    }
}

/// Reads a backup file one block at a time, verifying checksums along the way.
#[derive(Debug)]
pub struct Reader<R> {
    from: R,
    checksum: u64,
    pub header: BackupHeader,
    pub totals: Totals,
    /// Whether the backup is flagged as possibly incomplete. Only set once the end record is read.
    pub may_lack: bool,
}

impl<R: Read> Reader<R> {
    /// Reads and validates the header.
    pub fn open(mut from: R) -> Result<Self, FileError> {
        let mut magic = Vec::new();
        (&mut from)
            .take(MAGIC.len() as u64)
            .read_to_end(&mut magic)?;
        if magic != MAGIC {
            return Err(FileError::NotABackup);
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
            Kind::Header(header) if (1..=FORMAT).contains(&header.format) => header,
            Kind::Header(header) => return Err(FileError::Format(header.format)),
            Kind::Block(_) | Kind::End(_) => return Err(FileError::NotABackup),
        };
        Ok(reader)
    }

    /// Returns the next block, or `None` once a matching end record proves the file complete.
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
                // Nothing may follow the end record.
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
                Err(FileError::Truncated(at))
            }
            result => Ok(result?),
        };
        let mut prefix = [0; 4];
        let mut checksum = [0; 8];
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

    /// A format 1 file, which all future versions must be able to read.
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
        let tombstone = Versioned::removed(Version(4));
        let tombstone = SavedStream::from_entry(StreamKey::Inbox(bob), Key::Messages, tombstone);
        let messages = SavedStream {
            messages: vec![message],
            rows: Vec::new(),
            ..tombstone.clone()
        };
        vec![Block(vec![messages]), Block(vec![tombstone])]
    }

    fn written() -> Vec<u8> {
        let mut file = Vec::new();
        let mut writer = Writer::begin(&mut file, BackupHeader::default()).unwrap();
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
    fn round_trips_and_reads_format_1() {
        assert_eq!(read(&written()).unwrap(), blocks());
        assert_eq!(read(FORMAT_1).unwrap(), blocks());
    }

    #[test]
    fn rejects_any_changed_missing_or_extra_byte() {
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
    fn reports_an_unsupported_format() {
        let mut file = MAGIC.to_vec();
        let mut writer = Writer::begin(Vec::new(), BackupHeader::default()).unwrap();
        (writer.to, writer.checksum) = (Vec::new(), 0);
        let header = BackupHeader {
            format: 3,
            ..BackupHeader::default()
        };
        writer.write(Kind::Header(header)).unwrap();
        file.extend(writer.to);
        assert!(matches!(read(&file), Err(FileError::Format(3))));
    }
}
