//! Encodes client frames and strictly decodes server frames (RFC 6455, section 5.2).

use crate::raw_ws::{self, ClientFrame};

// Opcodes.
pub const CONTINUATION: u8 = 0;
pub const TEXT: u8 = 1;
pub const BINARY: u8 = 2;
pub const CLOSE: u8 = 8;
pub const PING: u8 = 9;
pub const PONG: u8 = 10;

/// A frame received from a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub fin: bool,
    pub opcode: u8,
    pub payload: Vec<u8>,
}

/// Encodes a well-formed, masked client frame.
pub fn encode(fin: bool, opcode: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = ClientFrame::new(opcode, payload);
    frame.fin = fin;
    frame.encode()
}

/// Removes and returns the first frame in the buffer, if it is complete.
///
/// # Panics
/// If the frame is invalid for a server: it is masked, has reserved bits set, or does not use the
/// shortest length encoding.
pub fn decode(bytes: &mut Vec<u8>) -> Option<Frame> {
    let (frame, size) = raw_ws::parse(bytes)?;
    bytes.drain(..size);
    assert!(frame.rsv == 0 && !frame.masked, "invalid {frame:?}");
    let length = frame.payload.len();
    let shortest_header = match length {
        0..126 => 2,
        126..0x1_0000 => 4,
        _ => 10,
    };
    assert_eq!(size - length, shortest_header, "overlong length: {frame:?}");
    let is_valid = frame.opcode < CLOSE || (frame.fin && length < 126);
    assert!(is_valid, "a control frame is fragmented or too long");
    Some(Frame {
        fin: frame.fin,
        opcode: frame.opcode,
        payload: frame.payload,
    })
}
