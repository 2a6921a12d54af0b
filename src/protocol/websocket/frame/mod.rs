//! The WebSocket frame layer as a pure state machine: bytes in, whole messages out, and back.
//!
//! RFC 6455, and compression (RFC 7692) for clients that ask for it. Frames to clients have no mask and no state, so many
//! sessions can queue clones of the same [`Bytes`].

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
use ringpost_base::error::CloseCode;

use self::deflate::{COMPRESSED, deflated_bytes_max};
use self::event::{NOT_UTF8, TOO_LARGE};
use self::header::{FIN, LENGTH, MASK_BYTES, MASKED, OPCODE, RSV, head_size};
pub use ringpost_base::error::close_code_is_valid;

pub use self::deflate::{Compressor, Deflate};
#[cfg(test)]
pub use self::encoder::masked;
pub use self::encoder::{append_binary, append_text, binary, close, each, parts, ping, pong, text};
pub use self::event::{Deflated, Event, Events, FrameLimits, Violation};
pub use self::header::{CLOSE_REASON_BYTES_MAX, CONTROL_BYTES_MAX, HEAD_BYTES_MAX};

// ---- decoder ------------------------------------------------------------------------------------

/// A strict decoder for the frames of one client. It accepts the input in pieces of
/// any size, and owns no heap memory between messages.
#[derive(Debug, Default)]
pub struct Decoder {
    /// Messages may be compressed.
    takes_deflated: bool,
    /// The incomplete header, and the number of its bytes so far.
    head: [u8; HEAD_BYTES_MAX + MASK_BYTES],
    filled: u8,
    /// The frame whose payload is being read.
    frame: Option<Frame>,
    /// The unfinished data message, between two of its fragments. Control frames may arrive there.
    data: Option<PartialMessage>,
}

#[derive(Debug)]
struct Frame {
    /// The message or control frame that its payload belongs to.
    message: PartialMessage,
    remaining: usize,
    /// The masking key, rotated to begin with the key byte of the next payload byte.
    mask: [u8; MASK_BYTES],
    fin: bool,
}

/// An unfinished data message or control frame.
#[derive(Debug)]
struct PartialMessage {
    opcode: OpCode,
    is_deflated: bool,
    /// Frames so far, including the current one.
    fragments: u32,
    /// The payload so far, unmasked.
    bytes: Vec<u8>,
    /// Length of the part of a text that is known to be UTF-8. Up to 3 bytes of an incomplete character may follow.
    checked: usize,
}

impl Decoder {
    /// Creates a decoder for the frames that a client sends. `takes_deflated` is true if compression was agreed.
    pub fn of_client(takes_deflated: bool) -> Self {
        Self {
            takes_deflated,
            ..Self::default()
        }
    }

    /// Returns whether no frame or message is incomplete.
    pub fn is_idle(&self) -> bool {
        self.filled == 0 && self.frame.is_none() && self.data.is_none()
    }

    /// Decodes `input`, and unmasks payloads in place. An [`Event::Close`] or a [`Violation`] is the last event, and ends
    /// the use of the decoder. Violations are found at the first wrong header and the first byte that cannot be UTF-8.
    pub fn decode(&mut self, limits: &FrameLimits, input: &mut [u8]) -> Events {
        self.decode_with_first(limits, limits, input)
    }

    /// Like [`Self::decode`], but the limits `first` apply until the first message in `input` has ended, and `later` after it.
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
            let (chunk, rest) = input.split_at_mut(frame.remaining.min(input.len()));
            unmask(chunk, frame.mask);
            frame.remaining -= chunk.len();
            frame.mask.rotate_left(chunk.len() % MASK_BYTES);
            let is_last = frame.fin && frame.remaining == 0;
            input = rest;
            frame
                .message
                .append(chunk, is_last, limits.message_bytes_max)?;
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

    /// Adds bytes to the header, and begins its frame when it is complete. Returns the number of consumed bytes.
    fn read_head(&mut self, limits: &FrameLimits, input: &[u8]) -> Result<usize, Violation> {
        if let (0, Some(&head)) = (self.filled, input.first_chunk()) {
            // Fast path: the input is at least as long as the longest header.
            self.head = head;
            let mask_at = head_size(&head);
            self.begin_frame(limits, mask_at)?;
            return Ok(mask_at + usize::from(head[1] & MASKED != 0) * MASK_BYTES);
        }
        for (index, &byte) in input.iter().enumerate() {
            self.head[usize::from(self.filled)] = byte;
            self.filled += 1;
            let mask_at = head_size(&self.head);
            let mask_bytes = usize::from(self.head[1] & MASKED != 0) * MASK_BYTES;
            if self.filled >= 2 && usize::from(self.filled) == mask_at + mask_bytes {
                self.filled = 0;
                self.begin_frame(limits, mask_at)?;
                return Ok(index + 1);
            }
        }
        Ok(input.len())
    }

    /// Checks the complete header and begins its frame. `mask_at` is the end of the length, where the mask begins.
    fn begin_frame(&mut self, limits: &FrameLimits, mask_at: usize) -> Result<(), Violation> {
        let [first, second, ..] = self.head;
        let Ok(opcode) = OpCode::try_from(first & OPCODE) else {
            return Err(Violation::protocol("reserved opcode"));
        };
        let is_control = matches!(opcode, OpCode::Close | OpCode::Ping | OpCode::Pong);
        let is_masked = second & MASKED != 0;
        let fin = first & FIN != 0;
        let long = self.head[2..mask_at]
            .iter()
            .fold(0, |all, &byte| all << 8 | u64::from(byte));
        let (length, shortest) = match second & LENGTH {
            126 => (long, 126),
            127 => (long, 1 << 16),
            short => (u64::from(short), 0),
        };
        let is_continuation = opcode == OpCode::Continuation;
        let is_deflated = self.takes_deflated && first & RSV == COMPRESSED;
        let broken = if first & RSV != 0 && (!is_deflated || is_continuation || is_control) {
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
        if let Some(reason) = broken {
            return Err(Violation::protocol(reason));
        }
        let remaining = usize::try_from(length).map_err(|_| TOO_LARGE)?;
        let begun = self.data.take_if(|_| is_continuation);
        let mut message = begun.unwrap_or(PartialMessage {
            opcode,
            is_deflated,
            fragments: 0,
            bytes: Vec::new(),
            checked: 0,
        });
        message.fragments += 1;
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
                let reason = "message of too many fragments";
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

    /// Appends unmasked bytes. The buffer grows with the bytes that arrive, not with the length in the header: announcing a
    /// huge length costs an attacker nothing. Text is validated at once; only the last chunk must end with a whole character.
    fn append(&mut self, chunk: &[u8], is_last: bool, bytes_max: usize) -> Result<(), Violation> {
        let length = self.bytes.len();
        if self.bytes.capacity() - length < chunk.len() {
            // Doubles the buffer, up to the size of the longest message.
            let more = length.min(bytes_max.saturating_sub(length));
            let more = if is_last { 0 } else { more };
            self.bytes.reserve_exact(more.max(chunk.len()));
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
            let (is_text, payload) = (self.opcode == OpCode::Text, self.bytes.into());
            return Ok(Event::Deflated(Deflated { is_text, payload }));
        }
        // A message may be kept for long, so it gets no spare memory.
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
            _ => Err(Violation::protocol("close with half a code")),
        };
    };
    let code = u16::from_be_bytes(*code);
    if !close_code_is_valid(code) {
        return Err(Violation::protocol("close code that may not be sent"));
    }
    let reason = std::str::from_utf8(reason)
        .map_err(|_| Violation::new(CloseCode::InvalidUtf8, "close reason is not UTF-8"))?;
    Ok(Event::Close(Some((code, reason.to_owned()))))
}
