//! The `keys-*` files, which cache the latest keys from each `--jwt-keys` URL. They let a node
//! start while an identity provider is down.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use ringpost_common::metrics::counters::Counters;
use ringpost_engine::token_keys::KeyStore;
use xxhash_rust::xxh3::xxh3_64;

use super::data_dir;

/// A larger file is treated as corrupt. This is several times the largest response accepted from a
/// provider.
const BYTES_MAX: u64 = 2 * 1024 * 1024;

/// The checksummed key files in a data directory that this process has locked.
pub struct KeyFiles {
    directory: PathBuf,
    counters: Arc<Counters>,
}

impl KeyFiles {
    /// Creates the handle without touching the disk.
    pub fn new(directory: &Path, counters: &Arc<Counters>) -> Self {
        Self {
            directory: directory.to_owned(),
            counters: Arc::clone(counters),
        }
    }
}

/// Returns the file name for `url`. It contains only a hash, because the query string may be
/// secret.
fn file_name(url: &str) -> String {
    format!("keys-{:016x}", xxh3_64(url.as_bytes()))
}

impl KeyStore for KeyFiles {
    fn load(&self, url: &str) -> Option<Vec<u8>> {
        let path = self.directory.join(file_name(url));
        if !path.exists() {
            return None;
        }
        let content = data_dir::read(&path, BYTES_MAX);
        if content.is_none() {
            self.counters.disk_errors.inc();
            tracing::error!(path = %path.display(), "the keys in the data directory are unreadable or damaged");
        }
        content
    }

    fn save(&self, url: &str, content: &[u8]) -> bool {
        let written = data_dir::replace(&self.directory, &file_name(url), content);
        if let Err(error) = &written {
            self.counters.disk_errors.inc();
            tracing::error!(%error, "the keys from --jwt-keys cannot be written to the data directory");
        }
        written.is_ok()
    }
}
