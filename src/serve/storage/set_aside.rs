//! Damaged files that are kept for an operator to inspect.
//!
//! They contain message bodies, so they are deleted after a short time, or when an operator
//! requests a compaction.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::data_dir;

/// A file that is set aside is renamed to this prefix, followed by the Unix time in seconds and its
/// original name.
const PREFIX: &str = "damaged-";
/// Maximum number of files to keep. Beyond this, the oldest are deleted.
const FILES_MAX: usize = 8;

/// The damaged files that have been set aside in a directory.
#[derive(Debug, Default)]
pub(super) struct SetAside {
    /// Each file and the Unix time in seconds at which it was set aside, oldest first.
    files: Vec<(u64, PathBuf)>,
}

impl SetAside {
    /// Scans for files that earlier processes set aside.
    pub fn find(directory: &Path) -> Self {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let dated = entries.filter_map(|entry| {
            let name = entry.file_name();
            let (time, _) = name.to_str()?.strip_prefix(PREFIX)?.split_once('-')?;
            Some((time.parse().ok()?, entry.path()))
        });
        let mut files: Vec<_> = dated.collect();
        files.sort();
        Self { files }
    }

    /// Sets a file aside by renaming it. Does nothing if the file does not exist.
    pub fn add(&mut self, directory: &Path, name: &str, now_s: u64) -> io::Result<()> {
        let path = directory.join(format!("{PREFIX}{now_s}-{name}"));
        match fs::rename(directory.join(name), &path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            renamed => renamed?,
        }
        self.files.push((now_s, path));
        while self.files.len() > FILES_MAX {
            data_dir::remove(&self.files[0].1)?;
            self.files.remove(0);
        }
        Ok(())
    }

    /// Deletes every file whose timestamp satisfies `is_due`.
    pub fn delete(&mut self, is_due: impl Fn(u64) -> bool) -> io::Result<()> {
        while let Some(index) = self.files.iter().position(|(at, _)| is_due(*at)) {
            data_dir::remove(&self.files[index].1)?;
            self.files.remove(index);
        }
        Ok(())
    }
}
