//! Makes frames, and takes finished ones apart.

use bytes::Bytes;
use fastwebsockets::OpCode;

use super::header::{CLOSE_REASON_BYTES_MAX, OPCODE, head, head_size};

/// Appends a text message. `write` appends its payload, which must be UTF-8.
pub fn append_text(bytes: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    append(bytes, OpCode::Text, write);
}

/// Like [`append_text`], for a binary frame.
pub fn append_binary(bytes: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    append(bytes, OpCode::Binary, write);
}

fn append(bytes: &mut Vec<u8>, opcode: OpCode, write: impl FnOnce(&mut Vec<u8>)) {
    let start = bytes.len();
    // Reserve a header of 4 bytes, which nearly all messages have. The payload is moved below if the header has another size.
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

/// Splits a buffer of consecutive unmasked frames into the single frames.
pub fn each(mut frames: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let head = head_size(frames.first_chunk::<2>()?);
        let length = frames.get(if head == 2 { 1..2 } else { 2..head })?;
        let length = length
            .iter()
            .fold(0, |all, &byte| all << 8 | usize::from(byte));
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
#[cfg(test)]
pub fn masked(frame: &[u8], key: [u8; 4]) -> Bytes {
    let (head, payload) = frame.split_at(head_size(frame));
    let mut bytes = [head, &key, payload].concat();
    bytes[1] |= 0x80;
    fastwebsockets::unmask(&mut bytes[head.len() + key.len()..], key);
    Bytes::from(bytes)
}

/// A whole message or control frame, without a mask.
pub(super) fn frame(opcode: OpCode, payload: &[u8]) -> Bytes {
    let (head, size) = head(opcode, payload);
    Bytes::from([&head[..size], payload].concat())
}

#[cfg(test)]
mod tests;
