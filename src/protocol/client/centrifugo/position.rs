//! The positions that clients and backends give.

use ringpost_chat::{OFFSET_END, Position, Resume};

/// Checks a position. An empty epoch matches any. Returns `None` for an epoch that no node gave out, such as Centrifugo's.
pub fn position_of(epoch: &str, offset: u64) -> Option<Position> {
    match epoch {
        _ if offset >= OFFSET_END => None,
        "" => Some(Position::in_any_epoch(offset)),
        _ => Resume::given(epoch, offset).position(),
    }
}
