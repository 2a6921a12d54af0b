//! The `archive` file, which records how many events each node has written to the archive. It lets
//! a restarting node detect that the database was rolled back while the node was down.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use ringpost_base::metrics::counters::Counters;
use ringpost_base::util::lock::locked;

use super::data_dir;
use crate::runtime::log_throttle::LogThrottle;
use crate::runtime::saved::Saved;

const NAME: &str = "archive";
/// A larger file is treated as corrupt. Each of a few hundred writers takes about 150 bytes.
const BYTES_MAX: u64 = 1024 * 1024;

/// The checksummed `archive` file in a data directory that this process has locked.
pub(crate) struct ArchiveFile {
    directory: PathBuf,
    counters: Arc<Counters>,
    errors: Mutex<LogThrottle>,
}

impl ArchiveFile {
    /// Creates the handle without touching the disk.
    pub fn new(directory: PathBuf, counters: Arc<Counters>) -> Self {
        Self {
            directory,
            counters,
            errors: Mutex::default(),
        }
    }
}

impl Saved for ArchiveFile {
    fn load(&self) -> Option<Vec<u8>> {
        let path = self.directory.join(NAME);
        if !path.exists() {
            return None;
        }
        let content = data_dir::read(&path, BYTES_MAX);
        if content.is_none() {
            self.counters.disk_errors.inc();
            tracing::error!(path = %path.display(), "the archive counts in the data directory are unreadable or damaged");
        }
        content
    }

    fn save(&self, content: &[u8]) {
        if let Err(error) = data_dir::replace(&self.directory, NAME, content) {
            self.counters.disk_errors.inc();
            if let Some(times) = locked(&self.errors).allow() {
                tracing::error!(%error, times, "the archive counts cannot be written to the data directory");
            }
        }
    }
}
