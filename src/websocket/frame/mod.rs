//! The WebSocket frame layer as a pure state machine: bytes in, whole messages out, and back.
//!
//! RFC 6455, and compression (RFC 7692) for clients that ask for it. Frames to clients have no mask and no state, so many
//! sessions can queue clones of the same [`Bytes`].

mod deflate;
#[cfg(test)]
mod encoder_tests;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use fastwebsockets::{OpCode, Payload, unmask};

use self::deflate::{COMPRESSED, deflated_bytes_max};
use crate::error::CloseCode;

pub use deflate::{Compressor, Deflate, Deflated};

/// Longest payload of a ping, a pong or a close, in bytes (RFC 6455, 5.5).
pub const CONTROL_BYTES_MAX: usize = 125;
/// Longest reason of a close, in bytes of UTF-8: a control payload without the code.
pub const CLOSE_REASON_BYTES_MAX: usize = CONTROL_BYTES_MAX - 2;
/// Longest header of a frame without a mask: two bytes and a 64-bit length.
pub const HEAD_BYTES_MAX: usize = 2 + 8;

// First byte of a header: the last fragment of a message, the bits of extensions, and the opcode.
const FIN: u8 = 0x80;
const RSV: u8 = 0x70;
const OPCODE: u8 = 0x0f;
// Second byte: the payload is masked, and the length, or 126 for a length in 2 more bytes, or 127 for one in 8.
const MASKED: u8 = 0x80;
const LENGTH: u8 = 0x7f;
const MASK_BYTES: usize = 4;

const NOT_UTF8: Violation = Violation::new(CloseCode::InvalidUtf8, "text is not UTF-8");
const TOO_LARGE: Violation = Violation::new(CloseCode::TooBig, "message too large");

/// Bounds of a message. They are an argument of [`Decoder::decode`], so that connections do not store them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameLimits {
    /// Maximum payload of all fragments together, in bytes, without control frames.
    pub message_bytes_max: usize,
    /// Maximum number of frames, at least 1.
    pub fragments_max: usize,
}

/// A complete message or a control frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The bytes are UTF-8.
    Text(Bytes),
    Binary(Bytes),
    /// A message in compressed form, from a client that may send such.
    Deflated(Deflated),
    /// Answer it with a pong of the same payload.
    Ping(Bytes),
    /// An answer to a ping, or unsolicited.
    Pong(Bytes),
    /// The last frame, with its code and reason. Ignore all further bytes of the connection.
    Close(Option<(u16, String)>),
}

/// The client broke the protocol or a limit. The connection must end: the start of the next frame is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Violation {
    /// [`CloseCode::Protocol`], [`CloseCode::InvalidUtf8`] or [`CloseCode::TooBig`].
    pub code: CloseCode,
    /// For the close frame and the log; at most [`CLOSE_REASON_BYTES_MAX`] bytes.
    pub reason: &'static str,
}

/// The messages and control frames in some bytes, in order. Only the last entry can be a violation.
pub type Events = Vec<Result<Event, Violation>>;

impl Event {
    /// Checks a whole message that has arrived without frames, as the decoder would.
    pub fn message(is_text: bool, payload: Bytes, limits: &FrameLimits) -> Result<Self, Violation> {
        if payload.len() > limits.message_bytes_max {
            return Err(TOO_LARGE);
        }
        if !is_text {
            return Ok(Self::Binary(payload));
        }
        std::str::from_utf8(&payload).map_err(|_| NOT_UTF8)?;
        Ok(Self::Text(payload))
    }
}

impl Violation {
    const fn new(code: CloseCode, reason: &'static str) -> Self {
        Self { code, reason }
    }

    const fn protocol(reason: &'static str) -> Self {
        Self::new(CloseCode::Protocol, reason)
    }
}

/// Returns whether a close frame may have this code: one of the IANA registry except those for local use (1005, 1006,
/// 1015) and the undefined 1004, or one of the ranges for libraries and applications.
pub const fn close_code_is_valid(code: u16) -> bool {
    matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999)
}

// ---- decoder ------------------------------------------------------------------------------------

/// A strict decoder of the frames of one client or server, in pieces of any size. Owns no heap memory between messages.
#[derive(Debug, Default)]
pub struct Decoder {
    /// Clients mask all their frames, servers none (RFC 6455, 5.1).
    is_of_server: bool,
    /// Messages may be compressed.
    takes_deflated: bool,
    /// The incomplete header, and the number of its bytes so far.
    head: [u8; HEAD_BYTES_MAX + MASK_BYTES],
    filled: u8,
    frame: Option<Frame>,
    /// The data message between two of its fragments. Control frames may come there.
    data: Option<PartialMessage>,
    /// Frames that have begun. An event may have thousands. The caller takes them.
    pub frames: u32,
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

    /// Creates a decoder for the frames that a server sends, which are not masked.
    pub fn of_server() -> Self {
        Self {
            is_of_server: true,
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
        let mut events = Vec::new();
        if let Err(violation) = self.read(limits, input, &mut events) {
            events.push(Err(violation));
        }
        events
    }

    fn read(
        &mut self,
        limits: &FrameLimits,
        mut input: &mut [u8],
        events: &mut Events,
    ) -> Result<(), Violation> {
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
            (frame.message).append(chunk, is_last, limits.message_bytes_max)?;
            if is_last {
                events.push(Ok(frame.message.event()?));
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
            // The header is complete, whatever its size is.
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
        let long = (self.head[2..mask_at].iter()).fold(0, |all, &byte| all << 8 | u64::from(byte));
        let (length, shortest) = match second & LENGTH {
            126 => (long, 126),
            127 => (long, 1 << 16),
            short => (u64::from(short), 0),
        };
        let goes_on = opcode == OpCode::Continuation;
        let is_deflated = self.takes_deflated && first & RSV == COMPRESSED;
        let broken = if first & RSV != 0 && (!is_deflated || goes_on || is_control) {
            Some("reserved bit set without an extension")
        } else if is_masked == self.is_of_server {
            Some("clients must mask frames, and servers must not")
        } else if length < shortest {
            Some("length not in its shortest form")
        } else if length >> 63 != 0 {
            Some("length with the top bit set")
        } else if is_control && !fin {
            Some("fragmented control frame")
        } else if is_control && length > CONTROL_BYTES_MAX as u64 {
            Some("control frame over 125 bytes")
        } else if goes_on && self.data.is_none() {
            Some("continuation without a message to continue")
        } else if !goes_on && !is_control && self.data.is_some() {
            Some("new message inside an unfinished one")
        } else {
            None
        };
        if let Some(reason) = broken {
            return Err(Violation::protocol(reason));
        }
        let remaining = usize::try_from(length).map_err(|_| TOO_LARGE)?;
        let begun = self.data.take_if(|_| goes_on);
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
        if is_masked {
            mask.copy_from_slice(&self.head[mask_at..mask_at + MASK_BYTES]);
        }
        self.frame = Some(Frame {
            message,
            remaining,
            mask,
            fin,
        });
        self.frames = self.frames.saturating_add(1);
        Ok(())
    }
}

impl PartialMessage {
    fn is_text(&self) -> bool {
        self.opcode == OpCode::Text && !self.is_deflated
    }

    /// Appends unmasked bytes. The buffer grows with them and not with the length in a header, which would cost the
    /// sender nothing. Text is checked at once; only the last chunk must end with a whole character.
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

// ---- encoder ------------------------------------------------------------------------------------

/// Appends a text message. `write` appends its payload, which must be UTF-8.
pub fn append_text(bytes: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = bytes.len();
    // Nearly all headers of messages have this size.
    bytes.extend_from_slice(&[0; 4]);
    write(bytes);
    let payload = start + 4..bytes.len();
    let (head, size) = head(OpCode::Text, &bytes[payload.clone()]);
    if size != 4 {
        let end = start + size + payload.len();
        bytes.resize(end.max(payload.end), 0);
        bytes.copy_within(payload, start + size);
        bytes.truncate(end);
    }
    bytes[start..start + size].copy_from_slice(&head[..size]);
}

/// Divides frames without masks that follow each other.
pub fn each(mut frames: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let head = head_size(frames.first_chunk::<2>()?);
        let length = frames.get(if head == 2 { 1..2 } else { 2..head })?;
        let length = (length.iter()).fold(0, |all, &byte| all << 8 | usize::from(byte));
        let (frame, rest) = frames.split_at_checked(head.checked_add(length)?)?;
        frames = rest;
        Some(frame)
    })
}

/// A text message. The payload must be UTF-8.
pub fn text(payload: &[u8]) -> Bytes {
    frame(OpCode::Text, payload)
}

/// A binary message.
pub fn binary(payload: &[u8]) -> Bytes {
    frame(OpCode::Binary, payload)
}

/// A ping, with a payload of at most 125 bytes.
pub fn ping(payload: &[u8]) -> Bytes {
    frame(OpCode::Ping, payload)
}

/// A pong, with the payload of the ping that it answers.
pub fn pong(payload: &[u8]) -> Bytes {
    frame(OpCode::Pong, payload)
}

/// A close. The reason is cut to [`CLOSE_REASON_BYTES_MAX`] between two characters, and omitted without a code.
pub fn close(code: Option<u16>, reason: &str) -> Bytes {
    let Some(code) = code else {
        return frame(OpCode::Close, b"");
    };
    let mut end = reason.len().min(CLOSE_REASON_BYTES_MAX);
    while !reason.is_char_boundary(end) {
        end -= 1;
    }
    let payload = [&code.to_be_bytes(), &reason.as_bytes()[..end]].concat();
    frame(OpCode::Close, &payload)
}

/// The opcode and the payload of a frame without a mask.
pub fn parts(frame: &[u8]) -> (Option<OpCode>, &[u8]) {
    let opcode = OpCode::try_from(frame[0] & OPCODE).ok();
    (opcode, &frame[head_size(frame)..])
}

/// The frame of a client, masked with this key. Each frame needs a new, unpredictable key (RFC 6455, 5.3).
pub fn masked(frame: &[u8], key: [u8; 4]) -> Bytes {
    let (head, payload) = frame.split_at(head_size(frame));
    let mut bytes = [head, &key, payload].concat();
    bytes[1] |= 0x80;
    unmask(&mut bytes[head.len() + key.len()..], key);
    Bytes::from(bytes)
}

fn frame(opcode: OpCode, payload: &[u8]) -> Bytes {
    let (head, size) = head(opcode, payload);
    Bytes::from([&head[..size], payload].concat())
}

fn head(opcode: OpCode, payload: &[u8]) -> ([u8; HEAD_BYTES_MAX], usize) {
    let mut head = [0; HEAD_BYTES_MAX];
    let size = fastwebsockets::Frame::new(true, opcode, None, Payload::Borrowed(payload))
        .fmt_head(&mut head);
    (head, size)
}

/// The size of the header at the start of a frame, without a masking key.
fn head_size(frame: &[u8]) -> usize {
    match frame[1] & LENGTH {
        126 => 4,
        127 => HEAD_BYTES_MAX,
        _ => 2,
    }
}
