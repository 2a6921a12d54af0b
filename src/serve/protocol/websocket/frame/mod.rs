//! WebSocket framing (RFC 6455) and compression (RFC 7692), without I/O.
//!
//! [`Decoder`] is a state machine that turns a client's bytes into complete messages. Encoding is
//! stateless, and frames sent to clients are unmasked, so many sessions can queue clones of the
//! same [`Bytes`].
//!
//! A message consists of one or more frames, called *fragments*. For each frame, the decoder:
//!
//! 1. Collects the header, which may be split across reads, and validates it.
//! 2. Unmasks the payload as it arrives, and appends it to the message.
//! 3. Emits an event if the frame has the FIN bit, and otherwise keeps the message for the next
//!    fragment.
//!
//! Control frames (ping, pong and close) are never fragmented, but may arrive between the fragments
//! of a message.

mod deflate;
mod encoder;
mod event;
mod header;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use fastwebsockets::{OpCode, unmask};
use ringpost_common::error::CloseCode;

use self::deflate::{COMPRESSED, deflated_bytes_max};
use self::event::{NOT_UTF8, TOO_LARGE};
use self::header::{FIN, LENGTH, MASK_BYTES, MASKED, OPCODE, RSV, head_size, mask_size};
pub use ringpost_common::error::close_code_is_valid;

pub use self::deflate::{Compressor, Deflate};
#[cfg(test)]
pub use self::encoder::masked;
pub use self::encoder::{
    append_binary, append_text, binary, close, parts, ping, pong, split, text,
};
pub use self::event::{Deflated, Event, Events, FrameLimits, Violation};
pub use self::header::{CLOSE_REASON_BYTES_MAX, CONTROL_BYTES_MAX, HEAD_BYTES_MAX};

/// A strict decoder for the frames from one client. It accepts input in chunks of any size, and
/// holds no heap memory between messages.
#[derive(Debug, Default)]
pub struct Decoder {
    /// Whether the client may send compressed messages.
    accepts_deflate: bool,
    /// The header being read. The first `filled` bytes have arrived so far.
    head: [u8; HEAD_BYTES_MAX + MASK_BYTES],
    filled: u8,
    /// The frame whose payload is being read.
    frame: Option<Frame>,
    /// The incomplete data message, while between two of its fragments. Control frames may be
    /// interleaved at that point.
    data: Option<PartialMessage>,
}

#[derive(Debug)]
struct Frame {
    /// The message or control frame that this frame's payload is appended to.
    message: PartialMessage,
    remaining: usize,
    /// The masking key, rotated so that its first byte applies to the next payload byte.
    mask: [u8; MASK_BYTES],
    fin: bool,
}

/// An incomplete data message or control frame.
#[derive(Debug)]
struct PartialMessage {
    opcode: OpCode,
    is_deflated: bool,
    /// The number of frames so far, including the current one.
    fragments: u32,
    /// The unmasked payload so far.
    bytes: Vec<u8>,
    /// For a text message, the length of the prefix that is known to be valid UTF-8. Up to 3 bytes
    /// of an incomplete character may follow it.
    checked: usize,
}

impl Decoder {
    /// Creates a decoder. Set `accepts_deflate` if compression was negotiated.
    pub fn new(accepts_deflate: bool) -> Self {
        Self {
            accepts_deflate,
            ..Self::default()
        }
    }

    /// Returns `true` if the decoder is not in the middle of a frame or message.
    pub fn is_idle(&self) -> bool {
        self.filled == 0 && self.frame.is_none() && self.data.is_none()
    }

    /// Decodes `input`, unmasking payloads in place.
    ///
    /// An [`Event::Close`] or a [`Violation`] is always the last event, and the decoder must not be
    /// used after it. Violations are reported as early as possible: at the first invalid header, or
    /// the first byte that cannot be valid UTF-8.
    pub fn decode(&mut self, limits: &FrameLimits, input: &mut [u8]) -> Events {
        self.decode_with_first(limits, limits, input)
    }

    /// Like [`Self::decode`], but applies the `first` limits through the end of the first message
    /// in `input`, and the `later` limits after that.
    pub fn decode_with_first(
        &mut self,
        first: &FrameLimits,
        later: &FrameLimits,
        input: &mut [u8],
    ) -> Events {
        let mut events = Vec::new();
        if let Err(violation) = self.read(first, later, input, &mut events) {
            events.push(Err(violation));
        }
        events
    }

    fn read(
        &mut self,
        first: &FrameLimits,
        later: &FrameLimits,
        mut input: &mut [u8],
        events: &mut Events,
    ) -> Result<(), Violation> {
        let mut limits = first;
        while !matches!(events.last(), Some(Ok(Event::Close(_)))) {
            if self.frame.is_none() {
                let consumed = self.read_head(limits, input)?;
                input = &mut input[consumed..];
            }
            let Some(mut frame) = self.frame.take() else {
                break;
            };
            // Consume as much of the frame's payload as has arrived.
            let (chunk, rest) = input.split_at_mut(frame.remaining.min(input.len()));
            unmask(chunk, frame.mask);
            frame.remaining -= chunk.len();
            frame.mask.rotate_left(chunk.len() % MASK_BYTES);
            let is_last = frame.fin && frame.remaining == 0;
            input = rest;
            frame
                .message
                .append(chunk, is_last, limits.message_bytes_max)?;
            // Either the message is complete, or more fragments follow, or the input ended in the
            // middle of this frame.
            if is_last {
                let event = frame.message.event()?;
                if event.is_message() {
                    limits = later;
                }
                events.push(Ok(event));
            } else if frame.remaining == 0 {
                self.data = Some(frame.message);
            } else {
                self.frame = Some(frame);
                break;
            }
        }
        Ok(())
    }

    /// Reads header bytes from `input`, and starts the frame once the header is complete. Returns
    /// the number of bytes consumed.
    fn read_head(&mut self, limits: &FrameLimits, input: &[u8]) -> Result<usize, Violation> {
        if let (0, Some(&head)) = (self.filled, input.first_chunk()) {
            // Fast path: the input is long enough to contain any header.
            self.head = head;
            let mask_at = head_size(&head);
            self.begin_frame(limits, mask_at)?;
            return Ok(mask_at + mask_size(&head));
        }
        // Slow path: collect the header byte by byte. Its size is known after the second byte.
        for (index, &byte) in input.iter().enumerate() {
            self.head[usize::from(self.filled)] = byte;
            self.filled += 1;
            let mask_at = head_size(&self.head);
            let mask_bytes = mask_size(&self.head);
            if self.filled >= 2 && usize::from(self.filled) == mask_at + mask_bytes {
                self.filled = 0;
                self.begin_frame(limits, mask_at)?;
                return Ok(index + 1);
            }
        }
        Ok(input.len())
    }

    /// Validates the complete header and starts its frame. `mask_at` is the offset of the masking
    /// key, just after the length.
    fn begin_frame(&mut self, limits: &FrameLimits, mask_at: usize) -> Result<(), Violation> {
        let [first, second, ..] = self.head;
        let Ok(opcode) = OpCode::try_from(first & OPCODE) else {
            return Err(Violation::protocol("reserved opcode"));
        };
        let is_control = matches!(opcode, OpCode::Close | OpCode::Ping | OpCode::Pong);
        let is_masked = second & MASKED != 0;
        let fin = first & FIN != 0;
        // A length of 126 or 127 means that the real length follows, in big-endian order.
        // `shortest` is the smallest length that may use that encoding.
        let extended_length = self.head[2..mask_at]
            .iter()
            .fold(0, |value, &byte| value << 8 | u64::from(byte));
        let (length, shortest) = match second & LENGTH {
            126 => (extended_length, 126),
            127 => (extended_length, 1 << 16),
            short => (u64::from(short), 0),
        };
        let is_continuation = opcode == OpCode::Continuation;
        let is_deflated = self.accepts_deflate && first & RSV == COMPRESSED;
        // Check the header against the protocol's rules.
        let violation = if first & RSV != 0 && (!is_deflated || is_continuation || is_control) {
            Some("reserved bit set without an extension")
        } else if !is_masked {
            Some("clients must mask frames")
        } else if length < shortest {
            Some("length not in its shortest form")
        } else if length >> 63 != 0 {
            Some("length with the top bit set")
        } else if is_control && !fin {
            Some("fragmented control frame")
        } else if is_control && length > CONTROL_BYTES_MAX as u64 {
            Some("control frame over 125 bytes")
        } else if is_continuation && self.data.is_none() {
            Some("continuation without a message to continue")
        } else if !is_continuation && !is_control && self.data.is_some() {
            Some("new message inside an unfinished one")
        } else {
            None
        };
        if let Some(reason) = violation {
            return Err(Violation::protocol(reason));
        }
        let remaining = usize::try_from(length).map_err(|_| TOO_LARGE)?;
        // A continuation extends the unfinished message. Any other frame starts its own, so a
        // control frame leaves the unfinished message in place.
        let partial = self.data.take_if(|_| is_continuation);
        let mut message = partial.unwrap_or(PartialMessage {
            opcode,
            is_deflated,
            fragments: 0,
            bytes: Vec::new(),
            checked: 0,
        });
        message.fragments += 1;
        // Enforce the limits now, before any of the payload is buffered.
        if !is_control {
            let bytes_max = if message.is_deflated {
                deflated_bytes_max(limits.message_bytes_max)
            } else {
                limits.message_bytes_max
            };
            if remaining > bytes_max.saturating_sub(message.bytes.len()) {
                return Err(TOO_LARGE);
            }
            if message.fragments as usize > limits.fragments_max {
                let reason = "message has too many fragments";
                return Err(Violation::new(CloseCode::TooBig, reason));
            }
        }
        let mut mask = [0; MASK_BYTES];
        mask.copy_from_slice(&self.head[mask_at..mask_at + MASK_BYTES]);
        self.frame = Some(Frame {
            message,
            remaining,
            mask,
            fin,
        });
        Ok(())
    }
}

impl PartialMessage {
    fn is_text(&self) -> bool {
        self.opcode == OpCode::Text && !self.is_deflated
    }

    /// Appends unmasked payload bytes.
    ///
    /// The buffer grows with the bytes actually received rather than the length in the header,
    /// because declaring a huge length costs an attacker nothing. Text is validated incrementally,
    /// and only the last chunk has to end on a character boundary.
    fn append(&mut self, chunk: &[u8], is_last: bool, bytes_max: usize) -> Result<(), Violation> {
        let length = self.bytes.len();
        if self.bytes.capacity() - length < chunk.len() {
            // Double the buffer up to the message size limit, unless this is the last chunk.
            let growth = length.min(bytes_max.saturating_sub(length));
            let growth = if is_last { 0 } else { growth };
            self.bytes.reserve_exact(growth.max(chunk.len()));
        }
        self.bytes.extend_from_slice(chunk);
        if self.is_text() {
            self.checked += match std::str::from_utf8(&self.bytes[self.checked..]) {
                Ok(valid) => valid.len(),
                Err(error) if error.error_len().is_none() && !is_last => error.valid_up_to(),
                Err(_) => return Err(NOT_UTF8),
            };
        }
        Ok(())
    }

    fn event(self) -> Result<Event, Violation> {
        if self.is_deflated {
            let is_text = self.opcode == OpCode::Text;
            let payload = self.bytes.into();
            return Ok(Event::Deflated(Deflated { is_text, payload }));
        }
        // Release spare capacity, because a message may be retained for a long time.
        let payload = Bytes::from(self.bytes.into_boxed_slice());
        Ok(match self.opcode {
            OpCode::Text => Event::Text(payload),
            OpCode::Ping => Event::Ping(payload),
            OpCode::Pong => Event::Pong(payload),
            OpCode::Close => return close_event(&payload),
            OpCode::Binary | OpCode::Continuation => Event::Binary(payload),
        })
    }
}

fn close_event(payload: &[u8]) -> Result<Event, Violation> {
    let Some((code, reason)) = payload.split_first_chunk::<2>() else {
        return match payload {
            [] => Ok(Event::Close(None)),
            _ => Err(Violation::protocol("close frame with a truncated code")),
        };
    };
    let code = u16::from_be_bytes(*code);
    if !close_code_is_valid(code) {
        return Err(Violation::protocol("invalid close code"));
    }
    let reason = std::str::from_utf8(reason)
        .map_err(|_| Violation::new(CloseCode::InvalidUtf8, "close reason is not UTF-8"))?;
    Ok(Event::Close(Some((code, reason.to_owned()))))
}
