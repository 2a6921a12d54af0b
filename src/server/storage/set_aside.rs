//! Damaged files that are kept for an operator to examine. They contain message text, so they are
//! deleted soon, or by a compaction that an operator requests.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::data_dir;

/// Begins the name of a file that is set aside. The Unix time in seconds and the old name follow.
const PREFIX: &str = "damaged-";
/// Maximum number of files that are set aside. Beyond it the oldest ones are deleted.
const FILES_MAX: usize = 8;

/// The damaged files of a directory that are set aside.
#[derive(Debug, Default)]
pub(super) struct SetAside {
    /// Each file with the Unix time in seconds at which it was set aside, the oldest first.
    files: Vec<(u64, PathBuf)>,
}

impl SetAside {
    /// Finds the files that earlier processes have set aside.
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

    /// Renames a file, if it is there.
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

    /// Deletes the files for whose time `is_due` is true.
    pub fn delete(&mut self, is_due: impl Fn(u64) -> bool) -> io::Result<()> {
        while let Some(place) = self.files.iter().position(|(at, _)| is_due(*at)) {
            data_dir::remove(&self.files[place].1)?;
            self.files.remove(place);
        }
        Ok(())
    }
}
