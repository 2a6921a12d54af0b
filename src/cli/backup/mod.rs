//! `ringpost backup` and `ringpost restore`.

mod file;
mod node;
mod progress;
mod restore;
mod save;

pub use self::restore::restore;
pub use self::save::backup;
