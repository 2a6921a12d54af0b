//! `ringpost backup`, `restore`, `export` and `import`.
//!
//! These commands talk to the admin API of a single node, which coordinates with the rest of the
//! cluster. Data is transferred one block at a time, so a backup does not have to fit in memory.

mod export;
mod file;
mod import;
mod node;
mod previous;
mod progress;
mod restore;
mod save;
mod viewer;

pub use self::export::export;
pub use self::import::import;
pub use self::restore::restore;
pub use self::save::backup;
