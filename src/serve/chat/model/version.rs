//! Versions, which order changes made by different owners.

use ringpost_common::rpc::safe_integer;
use serde::{Deserialize, Serialize};

/// A hybrid logical clock timestamp (Kulkarni et al., *Logical Physical Clocks*, 2014), packed into
/// one number. It is the time in microseconds since the Unix epoch, or the previous version plus
/// one if the clock has not advanced past that.
///
/// An owner gives each change a higher version than anything in its replica, regardless of its
/// clock. Changes that were not visible to each other's owners, such as those in a backup or in
/// different partitions, are ordered by wall-clock time.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Version(#[serde(deserialize_with = "safe_integer")] pub u64);

impl Version {
    /// Returns the lowest version for a time in ms since the Unix epoch.
    pub const fn at_ms(unix_ms: u64) -> Self {
        Self(unix_ms.saturating_mul(1000))
    }

    /// Returns the version's time in ms since the Unix epoch.
    pub const fn unix_ms(self) -> u64 {
        self.0 / 1000
    }

    /// Returns whether the versions are equal or less than `ms` milliseconds apart.
    pub fn is_within(self, ms: u64, other: Self) -> bool {
        self.0.abs_diff(other.0) < Self::at_ms(ms).0.max(1)
    }

    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}
