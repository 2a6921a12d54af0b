//! What an operator can ask of the process that a node runs in.

use std::fmt::Debug;

/// Operator controls implemented by the binary, which loads the configuration and owns the logger.
pub trait ProcessControls: Debug + Send + Sync {
    /// Returns the effective settings without secrets, keyed as in the configuration file, plus the
    /// current `log_filter`.
    fn settings(&self) -> serde_json::Map<String, serde_json::Value>;

    /// Returns whether `filter` is valid for [`Self::set_log_filter`].
    fn is_log_filter(&self, filter: &str) -> bool;

    /// Replaces the log filter. An empty string restores the initial filter. Returns the new
    /// filter, or `None` if `filter` is invalid, in which case nothing changes.
    fn set_log_filter(&self, filter: &str) -> Option<String>;
}
