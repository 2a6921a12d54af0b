//! Follows the frame boundaries in one direction of a WebSocket (RFC 6455, section 5.2).
//!
//! Nothing is validated, unmasked or buffered. The client and the app judge each other's frames.

const OPCODE_BITS: u8 = 0x0f;
const OPCODE_CLOSE: u8 = 0x08;
const FINAL_BIT: u8 = 0x80;
const MASK_BIT: u8 = 0x80;
/// What a client gets from a server that restarts. Some clients never reconnect after 1012.
const GOING_AWAY: u16 = 1001;
/// Lets the app tell our close from that of a client that has left.
const SERVICE_RESTART: u16 = 1012;

/// The position in a stream of frames.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Frames {
    /// The incomplete header, up to the masking key.
    header: [u8; 10],
    header_len: usize,
    /// The number of masking key and payload bytes that the current frame still has.
    remaining: u64,
    has_close: bool,
}

impl Frames {
    /// Moves past the next bytes of the stream.
    pub fn advance(&mut self, mut bytes: &[u8]) {
        while let [first, rest @ ..] = bytes {
            if self.remaining == 0 {
                self.push_header_byte(*first);
                bytes = rest;
            } else {
                let skipped = bytes.len().min(self.safe_read_len());
                self.remaining -= skipped as u64;
                bytes = &bytes[skipped..];
            }
        }
    }

    fn push_header_byte(&mut self, byte: u8) {
        self.header[self.header_len] = byte;
        self.header_len += 1;
        let [first, second, extended @ ..] = &self.header[..self.header_len] else {
            return;
        };
        let payload_len = match (second & !MASK_BIT, extended.len()) {
            (126, 2) | (127, 8) => extended
                .iter()
                .fold(0, |len, byte| len << 8 | u64::from(*byte)),
            (126 | 127, _) => return,
            (len, _) => u64::from(len),
        };
        let key_len = if second & MASK_BIT == 0 { 0 } else { 4 };
        self.remaining = payload_len.saturating_add(key_len);
        self.has_close |= first & OPCODE_BITS == OPCODE_CLOSE;
        self.header_len = 0;
    }

    /// Returns whether another frame could be inserted here. A control frame may also interrupt a
    /// fragmented message.
    pub fn is_at_boundary(&self) -> bool {
        self.header_len == 0 && self.remaining == 0
    }

    /// Returns whether the stream has ended with a complete Close frame.
    pub fn has_closed(&self) -> bool {
        self.has_close && self.is_at_boundary()
    }

    /// Returns a number of bytes, at least 1, that can be read without passing the next boundary.
    pub fn safe_read_len(&self) -> usize {
        usize::try_from(self.remaining).unwrap_or(usize::MAX).max(1)
    }
}

/// Encodes our Close frame: for a server if there is a masking key, and otherwise for a client.
pub fn close_frame(key: Option<[u8; 4]>) -> Vec<u8> {
    let first = FINAL_BIT | OPCODE_CLOSE;
    let [high, low] = key.map_or(GOING_AWAY, |_| SERVICE_RESTART).to_be_bytes();
    match key {
        None => vec![first, 2, high, low],
        Some(key) => [
            &[first, MASK_BIT | 2],
            &key[..],
            &[high ^ key[0], low ^ key[1]],
        ]
        .concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Frames with each length encoding, masked and unmasked, and with payloads that look like
    /// Close frames.
    fn samples() -> Vec<Vec<u8>> {
        let frame = |header: &[u8], len| [header, &vec![0x88; len]].concat();
        vec![
            frame(&[0x81, 0], 0),
            frame(&[0x01, 0x80], 4),
            frame(&[0x80, 125], 125),
            frame(&[0x82, 126, 1, 0], 256),
            frame(&[0xc2, 0x80 | 127, 0, 0, 0, 0, 0, 1, 0, 0], 4 + 65_536),
            close_frame(Some([1, 2, 3, 4])),
        ]
    }

    #[test]
    fn a_boundary_is_found_after_each_frame_and_nowhere_else() {
        let mut frames = Frames::default();
        for byte in samples()
            .iter()
            .flat_map(|frame| frame.iter().zip((0..frame.len()).rev()))
        {
            let (byte, bytes_left) = byte;
            assert!(!frames.has_closed() && frames.safe_read_len() <= bytes_left + 1);
            frames.advance(&[*byte]);
            assert_eq!(frames.is_at_boundary(), bytes_left == 0);
        }
        assert!(frames.has_closed());
    }

    #[test]
    fn the_size_of_reads_does_not_matter() {
        let stream = samples().concat();
        for size in [2, 3, 7, 1000, stream.len()] {
            let mut frames = Frames::default();
            stream.chunks(size).for_each(|chunk| frames.advance(chunk));
            assert!(frames.has_closed(), "{size}");
        }
    }
}
