//! The message body format. Bodies are alphanumeric, so no protocol has to escape them.

/// A numeric user ID.
pub type User = u32;

/// The recipient of a broadcast.
pub const EVERYONE: User = User::MAX;

/// Body size in bytes.
const SIZE: usize = 128;
/// Length of the prefix that uniquely identifies a message: kind, sender, recipient and sequence
/// number.
const ID_SIZE: usize = 25;
/// Length of the ID plus the timestamp.
const HEADER_SIZE: usize = ID_SIZE + 16;

/// The decoded contents of a body.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Payload {
    /// Whether this is a probe, which tests a route before the measurement and is allowed to be
    /// lost.
    pub probe: bool,
    pub from: User,
    pub to: User,
    /// Starts at 0 for each `(from, to)` pair.
    pub sequence: u32,
    /// The scheduled send time, on the ledger's clock.
    pub due_us: u64,
}

/// An encoded [`Payload`].
pub struct Body(pub [u8; SIZE]);

impl Body {
    /// Returns a unique message ID, for systems that deduplicate.
    pub fn id(&self) -> &[u8] {
        &self.0[..ID_SIZE]
    }
}

impl Payload {
    /// Encodes the payload. The padding letter varies between messages, so that a body spliced from
    /// two messages is detected.
    pub fn encode(&self) -> Body {
        let mut bytes = [self.filler(); SIZE];
        bytes[0] = if self.probe { b'P' } else { b'M' };
        write_hex(&mut bytes[1..9], self.from.into());
        write_hex(&mut bytes[9..17], self.to.into());
        write_hex(&mut bytes[17..ID_SIZE], self.sequence.into());
        write_hex(&mut bytes[ID_SIZE..HEADER_SIZE], self.due_us);
        Body(bytes)
    }

    /// Decodes a body, or returns `None` if it is corrupt.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(bytes).ok()?;
        let payload = Self {
            probe: text.starts_with('P'),
            from: u32::from_str_radix(text.get(1..9)?, 16).ok()?,
            to: u32::from_str_radix(text.get(9..17)?, 16).ok()?,
            sequence: u32::from_str_radix(text.get(17..ID_SIZE)?, 16).ok()?,
            due_us: u64::from_str_radix(text.get(ID_SIZE..HEADER_SIZE)?, 16).ok()?,
        };
        (payload.encode().0 == bytes).then_some(payload)
    }

    fn filler(&self) -> u8 {
        b'A' + (self.sequence.wrapping_add(self.from) % 26) as u8
    }
}

fn write_hex(digits: &mut [u8], mut value: u64) {
    for digit in digits.iter_mut().rev() {
        *digit = b"0123456789abcdef"[(value & 15) as usize];
        value >>= 4;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_body_decodes_to_its_payload() {
        let payload = Payload {
            probe: false,
            from: 3,
            to: EVERYONE,
            sequence: 70_000,
            due_us: 1 << 40,
        };
        let Body(bytes) = payload.encode();
        assert_eq!(Payload::decode(&bytes), Some(payload));
        for at in 0..SIZE {
            let mut damaged = bytes;
            damaged[at] ^= 1;
            assert_ne!(Payload::decode(&damaged), Some(payload), "byte {at}");
            assert_eq!(Payload::decode(&bytes[..at]), None, "{at} bytes");
        }
    }
}
