//! Validation of stream positions supplied by Centrifugo clients and backends.

use ringpost_chat::{OFFSET_END, Position, Resume};

/// Parses a position. An empty epoch matches any epoch.
///
/// Returns `None` if the offset is out of range, or if the epoch was not issued by a Ringpost node
/// (for example, because it came from Centrifugo).
pub fn parse_position(epoch: &str, offset: u64) -> Option<Position> {
    match epoch {
        _ if offset >= OFFSET_END => None,
        "" => Some(Position::in_any_epoch(offset)),
        _ => Resume::given(epoch, offset).position(),
    }
}
