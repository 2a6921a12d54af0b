//! Tracks the age of a partition's operations, counting only time during which it had an owner.

use ringpost_replication::{Millis, Offset};

/// Adjacent points are at most 1/4 of their age apart, unless they were added at longer intervals.
const PRECISION: Millis = 4;

/// The operations up to `offset` are at least `age_ms` old.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgePoint {
    pub age_ms: Millis,
    pub offset: Offset,
}

/// A mapping from ages to offsets, with the oldest point first.
///
/// Only operations advance the ages, so all replicas agree on them, they survive restarts and owner
/// changes, and they do not depend on any wall clock. Older points are sparser, as in an
/// exponential histogram (Datar et al., 2002): a month in ten-minute steps needs fewer than 60
/// points.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timeline(pub Vec<AgePoint>);

impl Timeline {
    /// Adds `by_ms` to all ages, and adds a point for the operations up to `offset`. Only the most
    /// recent of the points older than `longest_ms` is kept.
    pub(crate) fn advance(&mut self, by_ms: Millis, longest_ms: Millis, offset: Offset) {
        let points = &mut self.0;
        for point in points.iter_mut() {
            point.age_ms = point.age_ms.saturating_add(by_ms);
        }
        points.push(AgePoint { age_ms: 0, offset });
        let older = points.partition_point(|point| point.age_ms >= longest_ms);
        points.drain(..older.saturating_sub(1));
        // Remove each point whose neighbors are close enough to each other.
        let mut index = 1;
        while let Some([before, _, after]) = points.get(index - 1..index + 2) {
            if before.age_ms.saturating_sub(after.age_ms) <= after.age_ms / PRECISION {
                points.remove(index);
            } else {
                index += 1;
            }
        }
    }

    /// Returns the offset of the last operation that is known to be at least `age_ms` old.
    pub fn older_than(&self, age_ms: Millis) -> Option<Offset> {
        let old = self.0.iter().take_while(|point| point.age_ms >= age_ms);
        old.last().map(|point| point.offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_underestimated_by_at_most_a_quarter() {
        const MONTH: u64 = 30 * 24 * 6;
        let mut timeline = Timeline::default();
        // The operation at offset n was applied at time n.
        for now in 1..=5 * MONTH {
            timeline.advance(1, MONTH, now);
            assert!(timeline.0.len() < 60, "{} points", timeline.0.len());
            for age in [1, 7, 144, MONTH] {
                let found = now - timeline.older_than(age).unwrap_or(0);
                assert!(found >= age.min(now), "{found} for {age} at {now}");
                assert!(found <= age + age / 4 + 1, "{found} for {age} at {now}");
            }
        }
    }
}
