//! Lets a task keep a small state across a restart without depending on the storage layer.

/// One file in the data directory. Its functions block, and log and count their own errors.
pub(crate) trait Saved: Send + Sync {
    /// Returns what was last saved.
    fn load(&self) -> Option<Vec<u8>>;

    /// Replaces what is saved.
    fn save(&self, content: &[u8]);
}
