//! Asks the operating system which threads of a runtime are running, or waiting for a processor. This works only on Linux.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use ringpost_base::util::lock::locked;

/// The running threads of a runtime.
#[derive(Debug, Default)]
pub(crate) struct ThreadActivity {
    /// The directory of each thread in `/proc`, and its processor time at the last look.
    threads: Mutex<BTreeMap<PathBuf, String>>,
}

impl ThreadActivity {
    /// Adds the calling thread.
    pub fn register(&self) {
        locked(&self.threads).extend(own_directory().map(|path| (path, String::new())));
    }

    /// Removes the calling thread.
    pub fn unregister(&self) {
        if let Some(path) = own_directory() {
            locked(&self.threads).remove(&path);
        }
    }

    /// Returns the number of threads that can run, or have run since the last call; `None` if that is unknown.
    pub fn count_active(&self) -> Option<usize> {
        let mut threads = locked(&self.threads);
        let mut active = 0;
        for (directory, before) in threads.iter_mut() {
            let stat = fs::read_to_string(directory.join("stat")).ok()?;
            // After the name come the state, ten other fields, and the user and system time in steps of 10 ms.
            let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
            let can_run = fields.next()? == "R";
            // Most kernels also have the time in nanoseconds.
            let exact = fs::read_to_string(directory.join("schedstat"));
            let time = fields.skip(10).take(2).collect::<String>() + &exact.unwrap_or_default();
            active += usize::from(can_run || time != *before);
            *before = time;
        }
        (!threads.is_empty()).then_some(active)
    }
}

fn own_directory() -> Option<PathBuf> {
    let link = fs::read_link("/proc/thread-self").ok()?;
    Some(Path::new("/proc").join(link))
}
