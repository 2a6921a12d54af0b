//! Progress output and Ctrl-C handling for load tests.

use std::io::{self, IsTerminal as _, Write as _};
use std::pin::pin;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::sleep;

use super::args::BenchArgs;
use crate::cli::signals::{Signal, signals};

/// Runs the phases of a load test, printing progress and watching for interrupts.
pub struct Progress {
    started: Instant,
    is_enabled: bool,
    signals: UnboundedReceiver<Signal>,
    /// Whether a signal has cut a phase short.
    pub interrupted: bool,
}

impl Progress {
    /// Starts the clock and installs the SIGINT and SIGTERM handlers.
    pub fn start(args: &BenchArgs) -> Self {
        Self {
            started: Instant::now(),
            is_enabled: !args.no_progress && (args.progress || io::stderr().is_terminal()),
            signals: signals(),
            interrupted: false,
        }
    }

    /// Waits for the next interrupt.
    pub async fn signalled(&mut self) {
        self.signals.recv().await;
    }

    /// Runs `work` until it completes or is interrupted, printing progress to standard error every
    /// second. `line` formats the progress, given the time since the previous line.
    pub async fn during(&mut self, work: impl Future, mut line: impl FnMut(Duration) -> String) {
        let mut work = pin!(work);
        let mut last = Instant::now();
        loop {
            tokio::select! {
                _ = &mut work => return,
                _ = self.signals.recv() => {
                    self.interrupted = true;
                    return;
                }
                () = sleep(Duration::from_secs(1)), if self.is_enabled => {}
            }
            let seconds = self.started.elapsed().as_secs();
            let line = line(last.elapsed());
            last = Instant::now();
            // Standard error may be closed.
            let _ = writeln!(io::stderr().lock(), "{seconds:>4}s  {line}");
        }
    }
}
