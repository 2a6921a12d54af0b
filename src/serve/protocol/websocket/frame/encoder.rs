//! Builds frames, and splits already encoded frames into their parts.

use bytes::Bytes;
use fastwebsockets::OpCode;

use super::header::{CLOSE_REASON_BYTES_MAX, OPCODE, head, head_size};

/// Appends a text frame to `bytes`. `write` must append the payload, which must be UTF-8.
pub fn append_text(bytes: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    append(bytes, OpCode::Text, write);
}

/// Like [`append_text`], but for a binary frame.
pub fn append_binary(bytes: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    append(bytes, OpCode::Binary, write);
}

fn append(bytes: &mut Vec<u8>, opcode: OpCode, write: impl FnOnce(&mut Vec<u8>)) {
    let start = bytes.len();
    // The payload length is not known yet, so reserve the 4-byte header that nearly all messages
    // need. If that guess is wrong, the payload is shifted below.
    bytes.extend_from_slice(&[0; 4]);
    write(bytes);
    let payload = start + 4..bytes.len();
    let (head, size) = head(opcode, &bytes[payload.clone()]);
    if size != 4 {
        let end = start + size + payload.len();
        bytes.resize(end.max(payload.end), 0);
        bytes.copy_within(payload, start + size);
        bytes.truncate(end);
    }
    bytes[start..start + size].copy_from_slice(&head[..size]);
}

/// Iterates over the frames in a buffer of consecutive unmasked frames.
pub fn split(mut frames: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let head = head_size(frames.first_chunk::<2>()?);
        let length = frames.get(if head == 2 { 1..2 } else { 2..head })?;
        let length = length
            .iter()
            .fold(0, |value, &byte| value << 8 | usize::from(byte));
        let (frame, rest) = frames.split_at_checked(head.checked_add(length)?)?;
        frames = rest;
        Some(frame)
    })
}

/// Encodes a text frame. The payload must be UTF-8.
pub fn text(payload: &[u8]) -> Bytes {
    frame(OpCode::Text, payload)
}

/// Encodes a binary frame.
pub fn binary(payload: &[u8]) -> Bytes {
    frame(OpCode::Binary, payload)
}

/// Encodes a Ping frame. The payload must be at most 125 bytes.
pub fn ping(payload: &[u8]) -> Bytes {
    frame(OpCode::Ping, payload)
}

/// Encodes a Pong frame. The payload must be that of the corresponding Ping.
pub fn pong(payload: &[u8]) -> Bytes {
    frame(OpCode::Pong, payload)
}

/// Encodes a Close frame. The reason is truncated to [`CLOSE_REASON_BYTES_MAX`] bytes at a
/// character boundary, and is omitted if there is no code.
pub fn close(code: Option<u16>, reason: &str) -> Bytes {
    let Some(code) = code else {
        return frame(OpCode::Close, b"");
    };
    let end = reason.floor_char_boundary(CLOSE_REASON_BYTES_MAX);
    let payload = [&code.to_be_bytes(), &reason.as_bytes()[..end]].concat();
    frame(OpCode::Close, &payload)
}

/// Returns the opcode and payload of an unmasked frame.
pub fn parts(frame: &[u8]) -> (Option<OpCode>, &[u8]) {
    let opcode = OpCode::try_from(frame[0] & OPCODE).ok();
    (opcode, &frame[head_size(frame)..])
}

/// Masks a frame with `key`, as a client would. A real client must use a fresh, unpredictable key
/// for each frame (RFC 6455, section 5.3).
#[cfg(test)]
pub fn masked(frame: &[u8], key: [u8; 4]) -> Bytes {
    let (head, payload) = frame.split_at(head_size(frame));
    let mut bytes = [head, &key, payload].concat();
    bytes[1] |= 0x80;
    fastwebsockets::unmask(&mut bytes[head.len() + key.len()..], key);
    Bytes::from(bytes)
}

/// Encodes a single unmasked frame with the FIN bit set.
pub(super) fn frame(opcode: OpCode, payload: &[u8]) -> Bytes {
    let (head, size) = head(opcode, payload);
    Bytes::from([&head[..size], payload].concat())
}

#[cfg(test)]
mod tests;
