//! Files of checksummed records. `proto/ringpost/disk/v1/files.proto` has their format.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::Path;

use prost::Message;
use ringpost_protocol::wire::proto::FileHeader;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::data_dir;

/// Begins each record. No UTF-8 text has these bytes, so no message can pass for a record.
const MAGIC: [u8; 4] = [0xff, b'R', b'P', 0xfe];
/// Bytes before the content of a record.
const FRAME_BYTES: usize = 20;
/// Size of the buffers for reading and writing.
const BUFFER_BYTES: usize = 256 * 1024;
/// The unit in which a disk fails to read.
const BLOCK_BYTES: usize = 4096;

/// Returns the seed of a record's checksum. It depends on the file's number and the record's
/// position, so a record is invalid anywhere else.
fn seed(number: u64, position: u64, length: [u8; 4]) -> u64 {
    let mut place = [0; 20];
    place[..8].copy_from_slice(&number.to_le_bytes());
    place[8..16].copy_from_slice(&position.to_le_bytes());
    place[16..].copy_from_slice(&length);
    xxh3_64(&place)
}

/// A new file, to which records are appended. It must not be used after an error, because it is
/// unknown what a failed write or sync has left in the file.
#[derive(Debug)]
pub(super) struct RecordWriter {
    file: BufWriter<File>,
    number: u64,
    header: FileHeader,
    bytes: u64,
    synced_bytes: u64,
}

impl RecordWriter {
    /// Creates the file with this number, or empties it, and writes its header.
    pub fn create(path: &Path, number: u64, header: &FileHeader) -> io::Result<Self> {
        let file = data_dir::open_file(path)?;
        file.set_len(0)?;
        let header = FileHeader {
            synced_bytes: Some(0),
            written_bytes: Some(0),
            ..header.clone()
        };
        let mut writer = Self {
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            number,
            header: header.clone(),
            bytes: 0,
            synced_bytes: 0,
        };
        writer.append(&header)?;
        Ok(writer)
    }

    /// Returns the length of the file, with what is not synced yet.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the length up to which the file is on disk.
    pub fn synced_bytes(&self) -> u64 {
        self.synced_bytes
    }

    /// Returns the open file.
    pub fn file(&self) -> &File {
        self.file.get_ref()
    }

    /// Appends a record.
    pub fn append(&mut self, record: &impl Message) -> io::Result<()> {
        self.bytes += self.write(self.bytes, &record.encode_to_vec())?;
        Ok(())
    }

    /// Waits until all records are on disk.
    pub fn sync(&mut self) -> io::Result<()> {
        self.file.flush()?;
        self.file().sync_data()?;
        self.synced_bytes = self.bytes;
        Ok(())
    }

    /// Like [`Self::sync`], and records the length in the header. With that, a reader can tell a
    /// file that has lost its end from a write that was never finished.
    pub fn commit(&mut self) -> io::Result<()> {
        self.header.written_bytes = Some(self.bytes);
        self.write_header()?;
        self.sync()?;
        // Only now may the header call these bytes synced. It needs no sync of its own: a header
        // that lags claims less than the disk has.
        self.header.synced_bytes = Some(self.bytes);
        self.write_header()
    }

    fn write_header(&mut self) -> io::Result<()> {
        // A seek first writes what is in the buffer.
        self.file.seek(SeekFrom::Start(0))?;
        self.write(0, &self.header.encode_to_vec())?;
        self.file.seek(SeekFrom::Start(self.bytes)).map(drop)
    }

    /// Writes a record that is at `position`, and returns its size.
    fn write(&mut self, position: u64, content: &[u8]) -> io::Result<u64> {
        let length = u32::try_from(content.len()).map_err(io::Error::other)?;
        let length = length.to_le_bytes();
        let seed = seed(self.number, position, length);
        let checksum = xxh3_64_with_seed(content, seed).to_le_bytes();
        let check = &seed.to_le_bytes()[..4];
        for bytes in [&MAGIC, &length, check, &checksum, content] {
            self.file.write_all(bytes)?;
        }
        Ok((FRAME_BYTES + content.len()) as u64)
    }
}

/// Why there is no valid record at some position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flaw {
    /// The file ends within the record.
    CutOff,
    /// The bytes are wrong, or cannot be read.
    Garbled,
}

/// Reads the records of a file, and finds the next one after a flaw. It copes with any bytes, and
/// with errors of the disk.
#[derive(Debug)]
pub(super) struct RecordReader {
    file: File,
    number: u64,
    length: u64,
    position: u64,
    /// The bytes of the file from `buffered_at` on.
    buffer: Vec<u8>,
    buffered_at: u64,
}

impl RecordReader {
    /// Opens the file with this number.
    pub fn open(path: &Path, number: u64) -> io::Result<Self> {
        let file = File::open(path)?;
        Ok(Self {
            length: file.metadata()?.len(),
            file,
            number,
            position: 0,
            buffer: Vec::new(),
            buffered_at: 0,
        })
    }

    /// Returns the length of the file.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the position of the next record.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns the content of the next record, or `None` at the end of the file.
    pub fn next_record(&mut self) -> Option<Result<&[u8], Flaw>> {
        let at = self.position;
        if at >= self.length {
            return None;
        }
        Some(match self.check(at) {
            Ok(length) => {
                self.position += (FRAME_BYTES + length) as u64;
                Ok(self.read(at + FRAME_BYTES as u64, length))
            }
            Err(flaw) => {
                self.position = self.find_magic(at + 1);
                Err(flaw)
            }
        })
    }

    /// Checks the record at a position, and returns the length of its content.
    fn check(&mut self, at: u64) -> Result<usize, Flaw> {
        let frame: [u8; FRAME_BYTES] = self
            .read(at, FRAME_BYTES)
            .try_into()
            .map_err(|_| Flaw::CutOff)?;
        let length = [frame[4], frame[5], frame[6], frame[7]];
        let seed = seed(self.number, at, length);
        if frame[..4] != MAGIC || frame[8..12] != seed.to_le_bytes()[..4] {
            return Err(Flaw::Garbled);
        }
        let length = u32::from_le_bytes(length) as usize;
        let content = self.read(at + FRAME_BYTES as u64, length);
        if content.len() < length {
            Err(Flaw::CutOff)
        } else if frame[12..] == xxh3_64_with_seed(content, seed).to_le_bytes() {
            Ok(length)
        } else {
            Err(Flaw::Garbled)
        }
    }

    /// Returns the next position at which a record may begin, or the end of the file.
    fn find_magic(&mut self, mut from: u64) -> u64 {
        loop {
            let bytes = self.read(from, BLOCK_BYTES);
            match memchr::memmem::find(bytes, &MAGIC) {
                Some(found) => return from + found as u64,
                None if bytes.len() < BLOCK_BYTES => return self.length,
                // The blocks overlap, so that a magic number across their border is found.
                None => from += (BLOCK_BYTES - MAGIC.len()) as u64,
            }
        }
    }

    /// Returns bytes of the file; fewer at its end. Blocks that cannot be read come as zeros, which
    /// no checksum accepts.
    fn read(&mut self, at: u64, count: usize) -> &[u8] {
        let left = usize::try_from(self.length.saturating_sub(at)).unwrap_or(usize::MAX);
        let count = count.min(left);
        let buffered_end = self.buffered_at + self.buffer.len() as u64;
        if at < self.buffered_at || at + count as u64 > buffered_end {
            self.buffer.resize(count.max(BUFFER_BYTES).min(left), 0);
            self.buffered_at = at;
            if read_at(&self.file, at, &mut self.buffer).is_err() {
                let places = (at..).step_by(BLOCK_BYTES);
                for (at, block) in places.zip(self.buffer.chunks_mut(BLOCK_BYTES)) {
                    read_at(&self.file, at, block).unwrap_or_else(|_| block.fill(0));
                }
            }
        }
        let start = usize::try_from(at - self.buffered_at).expect("the place is in the buffer");
        &self.buffer[start..start + count]
    }
}

fn read_at(mut file: &File, at: u64, buffer: &mut [u8]) -> io::Result<()> {
    file.seek(SeekFrom::Start(at))?;
    file.read_exact(buffer)
}
