//! The frame header (RFC 6455, section 5.2).

use fastwebsockets::{OpCode, Payload};

/// Maximum payload of a control frame, in bytes (RFC 6455, section 5.5).
pub const CONTROL_BYTES_MAX: usize = 125;
/// Maximum length of a close reason in bytes: a control frame's payload minus the 2-byte code.
pub const CLOSE_REASON_BYTES_MAX: usize = CONTROL_BYTES_MAX - 2;
/// Maximum size of an unmasked header: two bytes plus a 64-bit length.
pub const HEAD_BYTES_MAX: usize = 2 + 8;

// The first header byte holds the final-fragment flag, the extension bits and the opcode.
pub(super) const FIN: u8 = 0x80;
pub(super) const RSV: u8 = 0x70;
pub(super) const OPCODE: u8 = 0x0f;
// The second byte holds the mask flag and the payload length. A length of 126 or 127 means that the
// real length follows in 2 or 8 bytes.
pub(super) const MASKED: u8 = 0x80;
pub(super) const LENGTH: u8 = 0x7f;
pub(super) const MASK_BYTES: usize = 4;

/// Encodes an unmasked header with the FIN bit set. Returns a buffer and the number of bytes used.
pub(super) fn head(opcode: OpCode, payload: &[u8]) -> ([u8; HEAD_BYTES_MAX], usize) {
    let mut head = [0; HEAD_BYTES_MAX];
    let size = fastwebsockets::Frame::new(true, opcode, None, Payload::Borrowed(payload))
        .fmt_head(&mut head);
    (head, size)
}

/// Returns the size of the header at the start of `frame`, excluding the masking key.
pub(super) fn head_size(frame: &[u8]) -> usize {
    match frame[1] & LENGTH {
        126 => 4,
        127 => HEAD_BYTES_MAX,
        _ => 2,
    }
}

/// Returns the size of the masking key in the header at the start of `frame`.
pub(super) fn mask_size(frame: &[u8]) -> usize {
    if frame[1] & MASKED == 0 {
        0
    } else {
        MASK_BYTES
    }
}
