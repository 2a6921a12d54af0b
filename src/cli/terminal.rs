//! Detects when a node's terminal is closed.
//!
//! SIGHUP means both "the terminal hung up" and "reload". It is treated as a hangup only if the
//! process has lost its controlling terminal. The npm launcher in
//! `deploy/packaging/npm/launcher.js` applies the same rule.

#[cfg(unix)]
pub use unix::hangup;

/// Never completes. On other platforms, closing the console terminates the process.
#[cfg(not(unix))]
pub fn hangup() -> impl Future<Output = ()> {
    std::future::pending()
}

#[cfg(unix)]
mod unix {
    use std::fs::{self, File};
    use std::io::{self, IsTerminal as _};
    use std::time::Duration;

    use rustix::io::Errno;
    use tokio::signal::unix::{SignalKind, signal};

    const CONTROLLING_TERMINAL: &str = "/dev/tty";
    /// Some editors send SIGHUP before closing the terminal, so poll for 3 s after each signal.
    const CHECKS: u32 = 30;
    const CHECK_INTERVAL: Duration = Duration::from_millis(100);

    /// Returns a future that completes when the terminal is closed. It never completes if the
    /// process has no terminal, runs under `nohup`, or has been disowned by its shell.
    ///
    /// Call this before installing any other SIGHUP handler, which would make `nohup` undetectable.
    pub fn hangup() -> impl Future<Output = ()> {
        let is_attached = File::open(CONTROLLING_TERMINAL).is_ok() && !is_under_nohup();
        let mut signals = is_attached.then(|| signal(SignalKind::hangup()));
        async move {
            while let Some(Ok(signals)) = &mut signals
                && signals.recv().await.is_some()
            {
                for _ in 0..CHECKS {
                    if is_terminal_closed() {
                        return;
                    }
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            }
            std::future::pending::<()>().await;
        }
    }

    fn is_terminal_closed() -> bool {
        // Other errors, such as running out of file descriptors, must not stop the node.
        File::open(CONTROLLING_TERMINAL).is_err_and(|error| {
            matches!(Errno::from_io_error(&error), Some(Errno::NXIO | Errno::IO))
        })
    }

    /// Detects `nohup`, which ignores SIGHUP and redirects output. Safe code can only see ignored
    /// signals on Linux, so other platforms check for the redirection.
    fn is_under_nohup() -> bool {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        match ignored.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok()) {
            // SIGHUP is signal 1, the lowest bit.
            Some(mask) => mask & 1 != 0,
            None => !io::stdout().is_terminal() && !io::stderr().is_terminal(),
        }
    }
}
