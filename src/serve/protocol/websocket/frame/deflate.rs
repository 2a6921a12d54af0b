//! Message compression using permessage-deflate (RFC 7692).
//!
//! *Context takeover*, which lets a message refer to data in earlier messages, is disabled in both
//! directions. Connections therefore hold no compression state, and a single compressed frame can
//! be sent to every recipient of a message.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use fastwebsockets::OpCode;
use ringpost_base::util::lock::locked;
use xxhash_rust::xxh3::xxh3_64;
use zlib_rs::{DeflateFlush, InflateFlush, Status};

use super::encoder::{self, parts};
use super::event::{Deflated, Event, NOT_UTF8, TOO_LARGE, Violation};

/// The RSV1 bit in the first header byte, which marks a message as compressed.
pub(super) const COMPRESSED: u8 = 0x40;
/// Payloads shorter than this many bytes are not compressed. They already fit in one packet, and
/// offer the smallest savings for the CPU time.
const COMPRESS_MIN: usize = 1024;
/// The compression level. On 1-64 KiB of JSON, level 1 takes half the time but produces a third
/// more output, while level 6 takes up to twice the time and produces 5% less.
const LEVEL: i32 = 2;
/// The trailer of a flushed block, which the sender strips and the receiver restores (RFC 7692,
/// section 7.2.1).
pub(super) const TRAILER: [u8; 4] = [0, 0, 0xff, 0xff];
/// Minimum initial size of the output buffer when inflating, in bytes.
const INFLATED_MIN: usize = 1024;
/// The number of blocks that can be inflated before the time limit applies. Typical compressors
/// emit one block per 10 KB or per fragment.
const BLOCKS_UNTIMED: usize = 64;
/// Maximum total size of the cached frames before compression, in bytes.
///
/// A message has to be compressed again if this many bytes of other messages are cached before it
/// reaches a recipient. For scale, one thread compresses about 70 MB per second.
const CACHE_BYTES_MAX: usize = 2 * 1024 * 1024;

thread_local! {
    static DEFLATE: RefCell<zlib_rs::Deflate> =
        RefCell::new(zlib_rs::Deflate::new(LEVEL, false, Deflate::WINDOW_BITS_MAX));
    static INFLATE: RefCell<zlib_rs::Inflate> = RefCell::new(zlib_rs::Inflate::new(false, Deflate::WINDOW_BITS_MAX));
}

/// The compression parameters negotiated with a client. Compression applies in both directions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deflate {
    /// The base-2 logarithm of the client's window size, from 8 to 15.
    pub window_bits: u8,
}

impl Deflate {
    /// The largest allowed value of `window_bits` (RFC 7692, section 7.1.2).
    pub const WINDOW_BITS_MAX: u8 = 15;

    /// Returns `true` if `frame` should be compressed for this client.
    ///
    /// It must be a data frame of at least the minimum size. If the client's window is smaller than
    /// ours, the entire payload must also fit in that window.
    pub fn allows(self, frame: &[u8]) -> bool {
        let (opcode, payload) = parts(frame);
        matches!(opcode, Some(OpCode::Text | OpCode::Binary))
            && payload.len() >= COMPRESS_MIN
            && (self.window_bits == Self::WINDOW_BITS_MAX || payload.len() <= 1 << self.window_bits)
    }
}

/// Compresses frames, caching recent shared ones so that each is compressed only once for all of
/// its recipients.
#[derive(Debug, Default)]
pub struct Compressor(Mutex<VecDeque<CacheEntry>>);

#[derive(Debug)]
struct CacheEntry {
    hash: u64,
    frame: Bytes,
    compressed: CompressedForm,
}

/// The compressed form of a frame, initialized by the first session that needs it. `None` if
/// compression does not make the frame smaller.
type CompressedForm = Arc<OnceLock<Option<Bytes>>>;

impl Compressor {
    /// Compresses a data frame. Returns `None` if the result would not be smaller.
    ///
    /// Set `is_shared` if other sessions may send the same frame, so that the result is cached.
    pub fn compress(&self, frame: &Bytes, is_shared: bool) -> Option<Bytes> {
        match self.cached(frame, is_shared) {
            // Compress outside the lock, so that only sessions waiting for this frame are blocked.
            Some(compressed) => compressed.get_or_init(|| compress(frame)).clone(),
            None => compress(frame),
        }
    }

    /// Looks up the cache entry for `frame`, creating one if the frame is shared.
    fn cached(&self, frame: &Bytes, is_shared: bool) -> Option<CompressedForm> {
        let hash = xxh3_64(frame);
        let mut bytes = frame.len();
        let mut frames = locked(&self.0);
        for entry in &*frames {
            if entry.hash == hash && entry.frame == frame {
                return Some(Arc::clone(&entry.compressed));
            }
            bytes += entry.frame.len();
        }
        if !is_shared {
            return None;
        }
        let compressed = CompressedForm::default();
        // The cache is ordered from newest to oldest.
        frames.push_front(CacheEntry {
            hash,
            // Copy the frame, because one received from a peer may be a slice of a much larger
            // buffer.
            frame: Bytes::copy_from_slice(frame),
            compressed: Arc::clone(&compressed),
        });
        while bytes > CACHE_BYTES_MAX && frames.len() > 1 {
            bytes -= frames.pop_back().map_or(0, |oldest| oldest.frame.len());
        }
        Some(compressed)
    }
}

/// Compresses a data frame. Returns `None` if the result would not be smaller.
fn compress(frame: &[u8]) -> Option<Bytes> {
    let (opcode, payload) = parts(frame);
    let mut bytes = vec![0; payload.len()];
    let compressed_len = DEFLATE.with_borrow_mut(|deflate| {
        deflate.reset();
        let flushed = deflate.compress(payload, &mut bytes, DeflateFlush::SyncFlush);
        let size = usize::try_from(deflate.total_out()).ok()?;
        // Output that fills the buffer may be truncated, and would not be smaller anyway.
        (flushed == Ok(Status::Ok) && size < payload.len()).then_some(size)
    })?;
    let mut compressed = Vec::from(encoder::frame(
        opcode?,
        &bytes[..compressed_len - TRAILER.len()],
    ));
    compressed[0] |= COMPRESSED;
    Some(compressed.into())
}

/// Returns the maximum compressed size of a message of `bytes_max` bytes. Incompressible data grows
/// slightly when deflated.
pub(super) const fn deflated_bytes_max(bytes_max: usize) -> usize {
    bytes_max.saturating_add(bytes_max / 1024 + 64)
}

impl Deflated {
    /// Inflates the message into an [`Event::Text`] or [`Event::Binary`] of at most `bytes_max`
    /// bytes.
    ///
    /// A malicious 64 KB message can consist of 2,600 tiny blocks with large Huffman tables, which
    /// takes 20 ms to inflate. To bound that cost, inflation fails if `is_late` returns `true` at
    /// any point after the first `BLOCKS_UNTIMED` blocks.
    pub fn inflate(
        &self,
        bytes_max: usize,
        is_late: impl Fn() -> bool,
    ) -> Result<Event, Violation> {
        // The output so far is `message[..filled]`. The rest is free space, reused across blocks.
        let mut message = Vec::new();
        let mut filled = 0;
        // Inflates all of `input`, one block at a time, and returns the total output size so far.
        let mut read = |state: &mut zlib_rs::Inflate, mut input: &[u8]| {
            let mut blocks = 0;
            loop {
                if filled > bytes_max {
                    return Err(TOO_LARGE);
                }
                if filled == message.len() {
                    let size = INFLATED_MIN.max(4 * input.len()).max(2 * filled);
                    // Allow one byte over the limit, to detect a message that is too large.
                    message.resize(size.min(bytes_max.saturating_add(1)), 0);
                }
                // The inflater reports only running totals, so subtract to get this call's
                // progress.
                let before = (state.total_in(), state.total_out());
                let status = state.decompress(input, &mut message[filled..], InflateFlush::Block);
                let count = |now: u64, before| usize::try_from(now - before).unwrap_or(usize::MAX);
                input = &input[count(state.total_in(), before.0)..];
                filled += count(state.total_out(), before.1);
                match status {
                    // The buffer is full, so there may be more output. Grow it and continue.
                    _ if filled == message.len() => {}
                    Ok(_) if input.is_empty() => return Ok(filled),
                    // The sender marked a block as final, but more blocks follow.
                    Ok(Status::StreamEnd) => state.reset(false),
                    Ok(Status::Ok) => {}
                    _ => return Err(Violation::protocol("corrupt compressed data")),
                }
                // `InflateFlush::Block` makes `decompress` return after each block.
                blocks += 1;
                if blocks > BLOCKS_UNTIMED && is_late() {
                    return Err(Violation::protocol("decompression took too long"));
                }
            }
        };
        INFLATE.with_borrow_mut(|state| {
            state.reset(false);
            // If the trailer produces any output, the payload ended in the middle of a block.
            if read(state, &self.payload)? < read(state, &TRAILER)? {
                return Err(Violation::protocol("truncated compressed data"));
            }
            Ok(())
        })?;
        message.truncate(filled);
        let message = Bytes::from(message.into_boxed_slice());
        if !self.is_text {
            return Ok(Event::Binary(message));
        }
        std::str::from_utf8(&message).map_err(|_| NOT_UTF8)?;
        Ok(Event::Text(message))
    }
}

#[cfg(test)]
mod tests {
    use ringpost_common::error::CloseCode;

    use super::super::tests::{LIMITS, decode_chunks};
    use super::super::{self as frame, Decoder};
    use super::*;

    fn text(bytes: usize) -> String {
        let words = (0..).map(|number: usize| format!("{} ", number % 97));
        words.take(bytes).collect::<String>()[..bytes].to_owned()
    }

    /// Decodes and inflates a frame as if a client had sent it.
    fn read(frame: &Bytes, bytes_max: usize) -> Result<Event, Violation> {
        let masked = frame::masked(frame, [1, 2, 3, 4]);
        let mut decoder = Decoder::new(true);
        let (mut events, violation) = decode_chunks(&mut decoder, &LIMITS, masked.chunks(97));
        assert_eq!((events.len(), violation), (1, None));
        match events.remove(0) {
            Event::Deflated(message) => message.inflate(bytes_max, || true),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_compressed_message_is_inflated_up_to_the_limit() {
        for bytes in [1024, 5000, 65_536, 500_000] {
            let text = text(bytes);
            let compressed = compress(&frame::text(text.as_bytes())).expect("compressible");
            assert!(compressed.len() < bytes / 2);
            assert_eq!(read(&compressed, bytes), Ok(Event::Text(text.into())));
            let too_large = read(&compressed, bytes - 1).map_err(|violation| violation.code);
            assert_eq!(too_large, Err(CloseCode::TooBig));
        }
    }

    #[test]
    fn accepts_multiple_final_blocks() {
        // "Hello" twice, in separate final blocks, followed by the required empty block.
        let hello = b"\xf3\x48\xcd\xc9\xc9\x07\x00";
        let payload = [&hello[..], hello, b"\x00"].concat().into();
        let deflated = |payload| Deflated {
            is_text: true,
            payload,
        };
        let message = deflated(payload).inflate(10, || false);
        assert_eq!(message, Ok(Event::Text("HelloHello".into())));
        // A stored block that declares 100 bytes but contains only 3.
        let incomplete =
            deflated(Bytes::from_static(b"\x00\x64\x00\x9b\xffabc")).inflate(100, || false);
        assert_eq!(
            incomplete,
            Err(Violation::protocol("truncated compressed data"))
        );
    }

    #[test]
    fn inflating_many_small_blocks_stops_at_the_deadline() {
        // Stored blocks of one byte each.
        let payload = b"\x00\x01\x00\xfe\xffa".repeat(100).into();
        let message = Deflated {
            is_text: true,
            payload,
        };
        let in_time = message.inflate(100, || false);
        assert_eq!(in_time, Ok(Event::Text("a".repeat(100).into())));
        let late = message.inflate(100, || true);
        assert_eq!(
            late,
            Err(Violation::protocol("decompression took too long"))
        );
    }

    #[test]
    fn incompressible_small_and_control_frames_are_not_compressed() {
        let random: Vec<u8> = (0..5000).map(|_| rand::random()).collect();
        assert_eq!(compress(&frame::binary(&random)), None);
        let all = Deflate { window_bits: 15 };
        let small_window = Deflate { window_bits: 10 };
        let frame = |bytes| frame::text(text(bytes).as_bytes());
        assert!(!all.allows(&frame(COMPRESS_MIN - 1)) && all.allows(&frame(COMPRESS_MIN)));
        assert!(small_window.allows(&frame(1024)) && !small_window.allows(&frame(1025)));
        assert!(!all.allows(&frame::ping(b"")));
    }

    fn letters(number: u8) -> Bytes {
        frame::text(&vec![number; 40_000])
    }

    #[test]
    fn shared_frames_are_compressed_once() {
        let compressor = Compressor::default();
        let at = |number, is_shared| {
            let compressed = compressor.compress(&letters(number), is_shared);
            compressed.expect("compressible").as_ptr()
        };
        // Hold on to the frame so that its address is not reused.
        let first = compressor
            .compress(&letters(0), true)
            .expect("compressible");
        for is_shared in [true, false] {
            assert_eq!(at(0, is_shared), first.as_ptr());
        }
        assert_ne!(at(1, false), first.as_ptr());
        assert_eq!(locked(&compressor.0).len(), 1);
        for number in 1..100 {
            at(number, true);
        }
        assert_ne!(at(0, true), first.as_ptr());
        assert_eq!(locked(&compressor.0).len(), CACHE_BYTES_MAX / 40_004);
    }

    #[test]
    fn a_message_larger_than_the_cache_is_cached() {
        let compressor = Compressor::default();
        let large = frame::text(&vec![b'a'; 2 * CACHE_BYTES_MAX]);
        let all = [(); 2].map(|()| compressor.compress(&large, true).expect("compressible"));
        assert_eq!(all[0].as_ptr(), all[1].as_ptr());
    }
}
