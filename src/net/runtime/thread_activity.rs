//! Reads `/proc` to find out how many of a runtime's threads are running or waiting for a CPU.
//! Available only on Linux.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use ringpost_base::util::lock::locked;

/// Tracks the OS-level activity of a runtime's threads.
#[derive(Debug, Default)]
pub struct ThreadActivity {
    /// Maps each thread's `/proc` directory to its CPU time at the previous check. The times are
    /// only compared, so they are not parsed.
    threads: Mutex<BTreeMap<PathBuf, String>>,
}

impl ThreadActivity {
    /// Starts tracking the calling thread.
    pub fn register(&self) {
        if let Some(path) = current_thread_dir() {
            locked(&self.threads).insert(path, String::new());
        }
    }

    /// Stops tracking the calling thread.
    pub fn unregister(&self) {
        if let Some(path) = current_thread_dir() {
            locked(&self.threads).remove(&path);
        }
    }

    /// Returns the number of threads that are runnable or have run since the previous call, or
    /// `None` if that cannot be determined.
    pub fn count_active(&self) -> Option<usize> {
        let mut threads = locked(&self.threads);
        let mut active = 0;
        for (directory, previous) in threads.iter_mut() {
            let stat = fs::read_to_string(directory.join("stat")).ok()?;
            // The thread name is followed by the state, ten other fields, and then the user and
            // system time in units of 10 ms.
            let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
            let is_runnable = fields.next()? == "R";
            // Most kernels also report the CPU time in nanoseconds.
            let schedstat = fs::read_to_string(directory.join("schedstat"));
            let time = fields.skip(10).take(2).collect::<String>() + &schedstat.unwrap_or_default();
            if is_runnable || time != *previous {
                active += 1;
            }
            *previous = time;
        }
        (!threads.is_empty()).then_some(active)
    }
}

fn current_thread_dir() -> Option<PathBuf> {
    let link = fs::read_link("/proc/thread-self").ok()?;
    Some(Path::new("/proc").join(link))
}
