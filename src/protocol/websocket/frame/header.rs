//! The header of a frame (RFC 6455, 5.2).

use fastwebsockets::{OpCode, Payload};

/// Longest payload of a ping, a pong or a close, in bytes (RFC 6455, 5.5).
pub const CONTROL_BYTES_MAX: usize = 125;
/// Longest reason of a close, in bytes of UTF-8: a control payload without the code.
pub const CLOSE_REASON_BYTES_MAX: usize = CONTROL_BYTES_MAX - 2;
/// Longest header of a frame without a mask: two bytes and a 64-bit length.
pub const HEAD_BYTES_MAX: usize = 2 + 8;

// First byte of a header: the last fragment of a message, the bits of extensions, and the opcode.
pub(super) const FIN: u8 = 0x80;
pub(super) const RSV: u8 = 0x70;
pub(super) const OPCODE: u8 = 0x0f;
// Second byte: the payload is masked, and the length, or 126 for a length in 2 more bytes, or 127 for one in 8.
pub(super) const MASKED: u8 = 0x80;
pub(super) const LENGTH: u8 = 0x7f;
pub(super) const MASK_BYTES: usize = 4;

/// Returns the header of a whole message or control frame without a mask, and its size.
pub(super) fn head(opcode: OpCode, payload: &[u8]) -> ([u8; HEAD_BYTES_MAX], usize) {
    let mut head = [0; HEAD_BYTES_MAX];
    let size = fastwebsockets::Frame::new(true, opcode, None, Payload::Borrowed(payload))
        .fmt_head(&mut head);
    (head, size)
}

/// The size of the header at the start of a frame, without a masking key.
pub(super) fn head_size(frame: &[u8]) -> usize {
    match frame[1] & LENGTH {
        126 => 4,
        127 => HEAD_BYTES_MAX,
        _ => 2,
    }
}
