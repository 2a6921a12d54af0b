//! Lets a task persist a small amount of state across restarts without depending on the storage
//! layer.

/// A single file in the data directory. Both methods block, and log and count their own errors.
pub(crate) trait Saved: Send + Sync {
    /// Returns the most recently saved content, if any.
    fn load(&self) -> Option<Vec<u8>>;

    /// Replaces the file's content.
    fn save(&self, content: &[u8]);
}
