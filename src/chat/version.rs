//! Versions, which order changes made by different owners.

use ringpost_base::rpc::safe_integer;
use serde::{Deserialize, Serialize};

/// A reading of a hybrid logical clock (Kulkarni et al., *Logical Physical Clocks*, 2014), packed
/// into one number: microseconds since the Unix epoch, and one more than the version before where
/// the clock has not moved on.
///
/// A change that an owner makes has a higher version than everything in its replica, whatever its
/// clock says. Changes that their owners could not both see, such as those in a backup or in
/// different partitions, are ordered by the clocks.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Version(#[serde(deserialize_with = "safe_integer")] pub u64);

impl Version {
    /// Returns the first version of a millisecond since the Unix epoch.
    pub const fn at_ms(unix_ms: u64) -> Self {
        Self(unix_ms.saturating_mul(1000))
    }

    /// Returns the millisecond since the Unix epoch that the version stands for.
    pub const fn unix_ms(self) -> u64 {
        self.0 / 1000
    }

    /// Returns true if the two versions are less than so many milliseconds apart, or equal.
    pub fn is_within(self, ms: u64, other: Self) -> bool {
        self.0.abs_diff(other.0) < Self::at_ms(ms).0.max(1)
    }

    /// Returns the lowest version after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}
