//! The file `archive`: how much each node has written to the archive. With it, a node that starts
//! can notice that the database went back to an older state while the node was down.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use ringpost_base::config::read_file;
use ringpost_base::metrics::counters::Counters;
use ringpost_base::util::lock::locked;

use super::data_dir;
use crate::runtime::log_throttle::LogThrottle;
use crate::runtime::saved::Saved;

const NAME: &str = "archive";
/// A larger file is damaged: it has about 150 bytes for each of a few hundred writers.
const BYTES_MAX: u64 = 1024 * 1024;

/// The file in a directory that this process has claimed. It ends in a checksum.
pub(crate) struct ArchiveFile {
    directory: PathBuf,
    counters: Arc<Counters>,
    errors: Mutex<LogThrottle>,
}

impl ArchiveFile {
    /// Reads and writes nothing yet.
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
        let path = Some(self.directory.join(NAME)).filter(|path| path.exists())?;
        let bytes = read_file(&path, BYTES_MAX).unwrap_or_default();
        let content = data_dir::checked(&bytes).map(<[u8]>::to_vec);
        if content.is_none() {
            self.counters.disk_errors.inc();
            tracing::error!(path = %path.display(), "the counts of the archive in the data directory are unreadable or damaged");
        }
        content
    }

    fn save(&self, content: &[u8]) {
        if let Err(error) = data_dir::replace(&self.directory, NAME, content) {
            self.counters.disk_errors.inc();
            if let Some(times) = locked(&self.errors).allow() {
                tracing::error!(%error, times, "the counts of the archive cannot be written to the data directory");
            }
        }
    }
}
