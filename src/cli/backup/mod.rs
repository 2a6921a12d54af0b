//! `ringpost backup` and `ringpost restore`.
//!
//! Both commands talk to the admin API of a single node, which coordinates with the rest of the
//! cluster. Data is transferred one block at a time, so a backup does not have to fit in memory.

mod file;
mod node;
mod progress;
mod restore;
mod save;

pub use self::restore::restore;
pub use self::save::backup;
