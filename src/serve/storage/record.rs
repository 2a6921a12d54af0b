//! Files of checksummed records. The format is specified in `proto/ringpost/disk/v1/files.proto`.
//!
//! A file is a sequence of records, of which the first is a `FileHeader`. Each record starts with a
//! 20-byte *frame*:
//!
//! ```text
//! | magic (4) | length (4) | check (4) | checksum (8) | content (length) |
//! ```
//!
//! `check` is derived from the file number, the record's position and `length`, so a reader can
//! validate the length before it reads the content. `checksum` covers the content. After an invalid
//! record, a reader scans for the next `magic` and continues from there.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::sync::Arc;

use prost::Message;
use ringpost_protocol::wire::proto::FileHeader;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::data_dir;

/// Marks the start of each record. These bytes never occur in UTF-8, so a message cannot be
/// mistaken for a record.
const MAGIC: [u8; 4] = [0xff, b'R', b'P', 0xfe];
/// Size of the frame that precedes a record's content.
const FRAME_BYTES: usize = 20;
/// Size of the read and write buffers.
const BUFFER_BYTES: usize = 256 * 1024;
/// The granularity at which disk reads fail.
const BLOCK_BYTES: usize = 4096;

/// Returns the seed for a record's checksum. It depends on the file number and the record's
/// position, so a misplaced record fails validation.
fn seed(number: u64, position: u64, length: [u8; 4]) -> u64 {
    let mut input = [0; 20];
    input[..8].copy_from_slice(&number.to_le_bytes());
    input[8..16].copy_from_slice(&position.to_le_bytes());
    input[16..].copy_from_slice(&length);
    xxh3_64(&input)
}

/// Appends records to a new file.
///
/// The writer must not be used after an error, because a failed write or sync leaves the file in an
/// unknown state.
#[derive(Debug)]
pub(super) struct RecordWriter {
    file: BufWriter<Arc<File>>,
    number: u64,
    header: FileHeader,
    bytes: u64,
    synced_bytes: u64,
}

impl RecordWriter {
    /// Creates or truncates the file, and writes its header. `number` seeds the checksums.
    pub fn create(path: &Path, number: u64, header: &FileHeader) -> io::Result<Self> {
        let file = data_dir::open_file(path)?;
        file.set_len(0)?;
        let header = FileHeader {
            synced_bytes: Some(0),
            written_bytes: Some(0),
            ..header.clone()
        };
        let mut writer = Self {
            file: BufWriter::with_capacity(BUFFER_BYTES, Arc::new(file)),
            number,
            header: header.clone(),
            bytes: 0,
            synced_bytes: 0,
        };
        writer.append(&header)?;
        Ok(writer)
    }

    /// Returns the file's length, including unsynced data.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the length up to which the file is durable.
    pub fn synced_bytes(&self) -> u64 {
        self.synced_bytes
    }

    /// Returns the underlying file.
    pub fn file(&self) -> &Arc<File> {
        self.file.get_ref()
    }

    /// Appends a record without syncing it.
    pub fn append(&mut self, record: &impl Message) -> io::Result<()> {
        self.append_bytes(&record.encode_to_vec())
    }

    /// Like [`Self::append`], for a record that is already encoded.
    pub fn append_bytes(&mut self, content: &[u8]) -> io::Result<()> {
        self.bytes += self.write(self.bytes, content)?;
        Ok(())
    }

    /// Hands all records to the kernel.
    pub fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }

    /// Flushes and syncs all records to disk.
    pub fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        self.file().sync_data()?;
        self.synced_bytes = self.bytes;
        Ok(())
    }

    /// Like [`Self::sync`], but also records the length in the header, which lets a reader
    /// distinguish a truncated file from a torn write.
    pub fn commit(&mut self) -> io::Result<()> {
        let bytes = self.begin_commit()?;
        self.file().sync_data()?;
        self.end_commit(bytes)
    }

    /// Does the part of [`Self::commit`] that precedes the sync, and returns the file's length.
    /// More records may be appended before [`Self::end_commit`].
    pub fn begin_commit(&mut self) -> io::Result<u64> {
        self.header.written_bytes = Some(self.bytes);
        self.write_header()?;
        Ok(self.bytes)
    }

    /// Records that the first `bytes` have been synced. The update needs no sync of its own,
    /// because a stale header merely understates what is on disk.
    pub fn end_commit(&mut self, bytes: u64) -> io::Result<()> {
        (self.synced_bytes, self.header.synced_bytes) = (bytes, Some(bytes));
        self.write_header()
    }

    fn write_header(&mut self) -> io::Result<()> {
        // Seeking flushes the buffer first.
        self.file.seek(SeekFrom::Start(0))?;
        self.write(0, &self.header.encode_to_vec())?;
        self.file.seek(SeekFrom::Start(self.bytes)).map(drop)
    }

    /// Frames and writes a record at the cursor, which must be at `position`. Returns the number of
    /// bytes written.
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

/// The reason there is no valid record at a position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordError {
    /// The file ends in the middle of the record.
    Truncated,
    /// The bytes fail validation or cannot be read.
    Corrupt,
}

/// Reads a file's records, resynchronizing at the next record after an invalid one. It tolerates
/// arbitrary bytes and I/O errors.
#[derive(Debug)]
pub(super) struct RecordReader {
    file: File,
    number: u64,
    length: u64,
    position: u64,
    /// The file's contents starting at `buffered_at`.
    buffer: Vec<u8>,
    buffered_at: u64,
}

impl RecordReader {
    /// Opens a file. `number` must match the one it was created with.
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

    /// Returns the file's length.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the position of the next record.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns the content of the next record, or `None` at the end of the file.
    pub fn next_record(&mut self) -> Option<Result<&[u8], RecordError>> {
        let at = self.position;
        if at >= self.length {
            return None;
        }
        Some(match self.check(at) {
            Ok(length) => {
                self.position += (FRAME_BYTES + length) as u64;
                Ok(self.read(at + FRAME_BYTES as u64, length))
            }
            Err(error) => {
                self.position = self.find_magic(at + 1);
                Err(error)
            }
        })
    }

    /// Validates the record at `at`, and returns its content length.
    fn check(&mut self, at: u64) -> Result<usize, RecordError> {
        let frame: [u8; FRAME_BYTES] = self
            .read(at, FRAME_BYTES)
            .try_into()
            .map_err(|_| RecordError::Truncated)?;
        let length = [frame[4], frame[5], frame[6], frame[7]];
        let seed = seed(self.number, at, length);
        if frame[..4] != MAGIC || frame[8..12] != seed.to_le_bytes()[..4] {
            return Err(RecordError::Corrupt);
        }
        let length = u32::from_le_bytes(length) as usize;
        let content = self.read(at + FRAME_BYTES as u64, length);
        if content.len() < length {
            Err(RecordError::Truncated)
        } else if frame[12..] == xxh3_64_with_seed(content, seed).to_le_bytes() {
            Ok(length)
        } else {
            Err(RecordError::Corrupt)
        }
    }

    /// Returns the next position at which a record may start, or the end of the file.
    fn find_magic(&mut self, mut from: u64) -> u64 {
        loop {
            let bytes = self.read(from, BLOCK_BYTES);
            match memchr::memmem::find(bytes, &MAGIC) {
                Some(found) => return from + found as u64,
                None if bytes.len() < BLOCK_BYTES => return self.length,
                // Overlap the blocks, so that a magic number that spans two of them is still found.
                None => from += (BLOCK_BYTES - MAGIC.len()) as u64,
            }
        }
    }

    /// Returns `count` bytes starting at `at`, or fewer at the end of the file. Unreadable blocks
    /// are returned as zeros, which fail validation.
    fn read(&mut self, at: u64, count: usize) -> &[u8] {
        let remaining = usize::try_from(self.length.saturating_sub(at)).unwrap_or(usize::MAX);
        let count = count.min(remaining);
        let buffered_end = self.buffered_at + self.buffer.len() as u64;
        // Refill the buffer unless it already covers the range.
        if at < self.buffered_at || at + count as u64 > buffered_end {
            self.buffer
                .resize(count.max(BUFFER_BYTES).min(remaining), 0);
            self.buffered_at = at;
            if read_at(&self.file, at, &mut self.buffer).is_err() {
                // Retry block by block, so that one bad block does not cost us the rest.
                let offsets = (at..).step_by(BLOCK_BYTES);
                for (at, block) in offsets.zip(self.buffer.chunks_mut(BLOCK_BYTES)) {
                    read_at(&self.file, at, block).unwrap_or_else(|_| block.fill(0));
                }
            }
        }
        let start =
            usize::try_from(at - self.buffered_at).expect("the position is within the buffer");
        &self.buffer[start..start + count]
    }
}

fn read_at(mut file: &File, at: u64, buffer: &mut [u8]) -> io::Result<()> {
    file.seek(SeekFrom::Start(at))?;
    file.read_exact(buffer)
}
