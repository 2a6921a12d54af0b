//! The files `keys-*`: the last keys from each URL in `--jwt-keys`, for a node that starts while
//! their provider is away.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use ringpost_base::config::read_file;
use ringpost_base::metrics::counters::Counters;
use xxhash_rust::xxh3::xxh3_64;

use super::data_dir;
use crate::credentials::KeyStore;

/// A larger file is damaged: it is several times the largest answer that a node takes from a
/// provider.
const BYTES_MAX: u64 = 2 * 1024 * 1024;

/// The files in a directory that this process has claimed. Each ends in a checksum.
pub(crate) struct KeyFiles {
    directory: PathBuf,
    counters: Arc<Counters>,
}

impl KeyFiles {
    /// Reads and writes nothing yet.
    pub fn new(directory: &Path, counters: &Arc<Counters>) -> Self {
        Self {
            directory: directory.to_owned(),
            counters: Arc::clone(counters),
        }
    }
}

/// The name has only a hash of the URL, whose query may be secret.
fn name_of(url: &str) -> String {
    format!("keys-{:016x}", xxh3_64(url.as_bytes()))
}

impl KeyStore for KeyFiles {
    fn load(&self, url: &str) -> Option<Vec<u8>> {
        let path = Some(self.directory.join(name_of(url))).filter(|path| path.exists())?;
        let bytes = read_file(&path, BYTES_MAX).unwrap_or_default();
        let content = data_dir::checked(&bytes).map(<[u8]>::to_vec);
        if content.is_none() {
            self.counters.disk_errors.inc();
            tracing::error!(path = %path.display(), "the keys in the data directory are unreadable or damaged");
        }
        content
    }

    fn save(&self, url: &str, content: &[u8]) -> bool {
        let written = data_dir::replace(&self.directory, &name_of(url), content);
        if let Err(error) = &written {
            self.counters.disk_errors.inc();
            tracing::error!(%error, "the keys of --jwt-keys cannot be written to the data directory");
        }
        written.is_ok()
    }
}
