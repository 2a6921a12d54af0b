//! Compression of messages: permessage-deflate (RFC 7692) without context takeover. So connections keep no state, and one
//! compressed frame serves all who get the same message.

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

/// First byte of a header: the message is compressed.
pub(super) const COMPRESSED: u8 = 0x40;
/// Payloads shorter than this many bytes are not compressed. They fit into one
/// packet anyway, and save the least for the processor time.
const COMPRESS_MIN: usize = 1024;
/// Level of compression. On JSON of 1 KiB to 64 KiB, level 1 takes half the time, and its output is a third larger. Level 6
/// takes up to twice the time, and its output is 5 % smaller.
const LEVEL: i32 = 2;
/// The end of a flushed block. Senders leave it out, and readers put it back (RFC 7692, 7.2.1).
pub(super) const TAIL: [u8; 4] = [0, 0, 0xff, 0xff];
/// Minimum space for the first part of an inflated message, in bytes.
const INFLATED_MIN: usize = 1024;
/// Inflating a message with more blocks than this is subject to a time limit. Usual
/// compressors make one block for each 10 KB or each fragment.
const BLOCKS_UNTIMED: usize = 64;
/// Maximum size of the cached frames before compression, in bytes. A message is compressed again for a member
/// who gets it after this many bytes of other messages. For scale, a thread compresses about 70 MB in a second.
const CACHE_BYTES_MAX: usize = 2 * 1024 * 1024;

thread_local! {
    static DEFLATE: RefCell<zlib_rs::Deflate> =
        RefCell::new(zlib_rs::Deflate::new(LEVEL, false, Deflate::WINDOW_BITS_MAX));
    static INFLATE: RefCell<zlib_rs::Inflate> = RefCell::new(zlib_rs::Inflate::new(false, Deflate::WINDOW_BITS_MAX));
}

/// An agreement with a client to compress messages in both directions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deflate {
    /// Size of the client's window as a power of two: 2^8 to 2^15 bytes.
    pub window_bits: u8,
}

impl Deflate {
    /// Largest window, as a power of two (RFC 7692, 7.1.2).
    pub const WINDOW_BITS_MAX: u8 = 15;

    /// Returns whether to compress this frame for the client. It must be a large enough message.
    /// If the client's window is smaller than ours, the whole payload must fit into it.
    pub fn allows(self, frame: &[u8]) -> bool {
        let (opcode, payload) = parts(frame);
        matches!(opcode, Some(OpCode::Text | OpCode::Binary))
            && payload.len() >= COMPRESS_MIN
            && (self.window_bits == Self::WINDOW_BITS_MAX || payload.len() <= 1 << self.window_bits)
    }
}

/// Compresses frames. It caches the latest shared ones, so that a frame is compressed once for all sessions that get it.
#[derive(Debug, Default)]
pub struct Compressor(Mutex<VecDeque<Compressed>>);

#[derive(Debug)]
struct Compressed {
    hash: u64,
    frame: Bytes,
    smaller: CompressedForm,
}

/// The compressed form of a frame, set by the first session that needs it. `None` if it would not be smaller.
type CompressedForm = Arc<OnceLock<Option<Bytes>>>;

impl Compressor {
    /// Returns the compressed form of a message's frame, or `None` if it would not be smaller. It is remembered if other
    /// sessions may get the same frame.
    pub fn compress(&self, frame: &Bytes, is_shared: bool) -> Option<Bytes> {
        match self.cached(frame, is_shared) {
            // Compress outside the lock, so that only sessions that want the same frame have to wait.
            Some(smaller) => smaller.get_or_init(|| compress(frame)).clone(),
            None => compress(frame),
        }
    }

    /// Returns the entry of a frame. Makes one if there is none and the frame is shared.
    fn cached(&self, frame: &Bytes, is_shared: bool) -> Option<CompressedForm> {
        let (hash, mut bytes) = (xxh3_64(frame), frame.len());
        let mut frames = locked(&self.0);
        for known in &*frames {
            if known.hash == hash && known.frame == frame {
                return Some(Arc::clone(&known.smaller));
            }
            bytes += known.frame.len();
        }
        if !is_shared {
            return None;
        }
        let smaller = CompressedForm::default();
        // The newest is first.
        frames.push_front(Compressed {
            hash,
            // A copy, because a frame from another node may be a part of a large buffer.
            frame: Bytes::copy_from_slice(frame),
            smaller: Arc::clone(&smaller),
        });
        while bytes > CACHE_BYTES_MAX && frames.len() > 1 {
            bytes -= frames.pop_back().map_or(0, |oldest| oldest.frame.len());
        }
        Some(smaller)
    }
}

/// Compresses the frame of a message. Returns `None` if it would not become smaller.
fn compress(frame: &[u8]) -> Option<Bytes> {
    let (opcode, payload) = parts(frame);
    let mut bytes = vec![0; payload.len()];
    let compressed = DEFLATE.with_borrow_mut(|deflate| {
        deflate.reset();
        let flushed = deflate.compress(payload, &mut bytes, DeflateFlush::SyncFlush);
        let size = usize::try_from(deflate.total_out()).ok()?;
        // If the output fills the buffer, it may be cut off, and it is not smaller anyway.
        (flushed == Ok(Status::Ok) && size < payload.len()).then_some(size)
    })?;
    let mut smaller = Vec::from(encoder::frame(opcode?, &bytes[..compressed - TAIL.len()]));
    smaller[0] |= COMPRESSED;
    Some(smaller.into())
}

/// Returns the maximum size of a compressed message that inflates to `bytes_max`
/// bytes. Data that cannot be compressed grows a little.
pub(super) const fn deflated_bytes_max(bytes_max: usize) -> usize {
    bytes_max.saturating_add(bytes_max / 1024 + 64)
}

impl Deflated {
    /// Inflates the message to at most `bytes_max` bytes. Returns [`Event::Text`] or [`Event::Binary`].
    ///
    /// A hostile message of 64 KB can consist of 2,600 small blocks with large tables, and take 20
    /// ms. So after [`BLOCKS_UNTIMED`] blocks, inflating fails as soon as `is_late` returns true.
    pub fn inflate(
        &self,
        bytes_max: usize,
        is_late: impl Fn() -> bool,
    ) -> Result<Event, Violation> {
        // The message is in the first `filled` bytes. The rest is free space, which all blocks share.
        let (mut message, mut filled) = (Vec::new(), 0);
        let mut read = |state: &mut zlib_rs::Inflate, mut input: &[u8]| {
            let mut blocks = 0;
            loop {
                if filled > bytes_max {
                    return Err(TOO_LARGE);
                }
                if filled == message.len() {
                    let size = INFLATED_MIN.max(4 * input.len()).max(2 * filled);
                    // Allow one byte more than the limit: if it gets filled, the message is too large.
                    message.resize(size.min(bytes_max.saturating_add(1)), 0);
                }
                let before = (state.total_in(), state.total_out());
                let status = state.decompress(input, &mut message[filled..], InflateFlush::Block);
                let count = |now: u64, before| usize::try_from(now - before).unwrap_or(usize::MAX);
                input = &input[count(state.total_in(), before.0)..];
                filled += count(state.total_out(), before.1);
                match status {
                    _ if filled == message.len() => {}
                    Ok(_) if input.is_empty() => return Ok(filled),
                    // The sender has marked a block as the last one, and others follow.
                    Ok(Status::StreamEnd) => state.reset(false),
                    Ok(Status::Ok) => {}
                    _ => return Err(Violation::protocol("damaged compression")),
                }
                // Inflating pauses at the end of each block.
                blocks += 1;
                if blocks > BLOCKS_UNTIMED && is_late() {
                    return Err(Violation::protocol("compression takes too long"));
                }
            }
        };
        INFLATE.with_borrow_mut(|state| {
            state.reset(false);
            // The tail must add no output. If it does, the payload ended in the middle of a block.
            if read(state, &self.payload)? < read(state, &TAIL)? {
                return Err(Violation::protocol("incomplete compression"));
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
    use ringpost_base::error::CloseCode;

    use super::super::tests::{LIMITS, decode_pieces};
    use super::super::{self as frame, Decoder};
    use super::*;

    fn text(bytes: usize) -> String {
        let words = (0..).map(|number: usize| format!("{} ", number % 97));
        words.take(bytes).collect::<String>()[..bytes].to_owned()
    }

    /// Decodes a frame as if a client had sent it.
    fn read(frame: &Bytes, bytes_max: usize) -> Result<Event, Violation> {
        let masked = frame::masked(frame, [1, 2, 3, 4]);
        let mut decoder = Decoder::of_client(true);
        let (mut events, violation) = decode_pieces(&mut decoder, &LIMITS, masked.chunks(97));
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
    fn a_sender_may_mark_blocks_as_final() {
        // "Hello" twice, in separate final blocks, followed by the required empty block.
        let hello = b"\xf3\x48\xcd\xc9\xc9\x07\x00";
        let payload = [&hello[..], hello, b"\x00"].concat().into();
        let deflated = |payload| Deflated {
            is_text: true,
            payload,
        };
        let message = deflated(payload).inflate(10, || false);
        assert_eq!(message, Ok(Event::Text("HelloHello".into())));
        // A stored block that announces 100 bytes and has 3.
        let incomplete =
            deflated(Bytes::from_static(b"\x00\x64\x00\x9b\xffabc")).inflate(100, || false);
        assert_eq!(
            incomplete,
            Err(Violation::protocol("incomplete compression"))
        );
    }

    #[test]
    fn inflating_many_small_blocks_stops_at_the_deadline() {
        // Stored blocks with one byte each.
        let payload = b"\x00\x01\x00\xfe\xffa".repeat(100).into();
        let message = Deflated {
            is_text: true,
            payload,
        };
        let whole = message.inflate(100, || false);
        assert_eq!(whole, Ok(Event::Text("a".repeat(100).into())));
        let late = message.inflate(100, || true);
        assert_eq!(late, Err(Violation::protocol("compression takes too long")));
    }

    #[test]
    fn incompressible_small_and_control_frames_are_not_compressed() {
        let random: Vec<u8> = (0..5000).map(|_| rand::random()).collect();
        assert_eq!(compress(&frame::binary(&random)), None);
        let all = Deflate { window_bits: 15 };
        let little = Deflate { window_bits: 10 };
        let frame = |bytes| frame::text(text(bytes).as_bytes());
        assert!(!all.allows(&frame(COMPRESS_MIN - 1)) && all.allows(&frame(COMPRESS_MIN)));
        assert!(little.allows(&frame(1024)) && !little.allows(&frame(1025)));
        assert!(!all.allows(&frame::ping(b"")));
    }

    fn letters(number: u8) -> Bytes {
        frame::text(&vec![number; 40_000])
    }

    #[test]
    fn a_message_to_many_readers_is_compressed_once() {
        let compressor = Compressor::default();
        let at = |number, is_shared| {
            let smaller = compressor.compress(&letters(number), is_shared);
            smaller.expect("compressible").as_ptr()
        };
        // Keep the frame, so that its address is not reused.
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
