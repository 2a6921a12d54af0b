//! How far a change must have come before it is confirmed.

use std::ops::{Index, IndexMut};

use ringpost_common::config::DiskSync;

/// How far a change has come on its way to the disk. Each level implies the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Durability {
    /// The kernel has the change, so it survives the death of the process.
    Written,
    /// The disk has the change, so it also survives a power failure.
    Synced,
}

impl Durability {
    /// Returns the level that a replica with a disk must reach before it confirms an operation.
    pub fn required(sync: DiskSync, is_only_replica: bool) -> Self {
        match sync {
            DiskSync::Always => Self::Synced,
            DiskSync::Auto if is_only_replica => Self::Synced,
            DiskSync::Auto | DiskSync::Within(_) => Self::Written,
        }
    }
}

/// One value for each level of [`Durability`].
#[derive(Debug, Default)]
pub struct ByDurability<T>([T; 2]);

impl<T> Index<Durability> for ByDurability<T> {
    type Output = T;

    fn index(&self, level: Durability) -> &T {
        &self.0[level as usize]
    }
}

impl<T> IndexMut<Durability> for ByDurability<T> {
    fn index_mut(&mut self, level: Durability) -> &mut T {
        &mut self.0[level as usize]
    }
}
