//! Shows how a load test goes on, and notices when the user interrupts it.

use std::io::{self, IsTerminal as _, Write as _};
use std::pin::pin;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::sleep;

use super::args::BenchArgs;
use crate::cli::signals::{Signal, signals};

/// Watches the phases of one load test.
pub struct Progress {
    started: Instant,
    is_shown: bool,
    signals: UnboundedReceiver<Signal>,
    /// True once a signal has ended a phase.
    pub interrupted: bool,
}

impl Progress {
    /// Starts the clock, and takes over the signals that would end the process.
    pub fn start(args: &BenchArgs) -> Self {
        Self {
            started: Instant::now(),
            is_shown: !args.no_progress && (args.progress || io::stderr().is_terminal()),
            signals: signals(),
            interrupted: false,
        }
    }

    /// Waits for the next interrupt.
    pub async fn signalled(&mut self) {
        self.signals.recv().await;
    }

    /// Waits for the work until the next interrupt, and writes a `line` each second to standard error. The line is
    /// given the time since the last one.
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
                () = sleep(Duration::from_secs(1)), if self.is_shown => {}
            }
            let (seconds, line) = (self.started.elapsed().as_secs(), line(last.elapsed()));
            last = Instant::now();
            // Standard error may be closed.
            let _ = writeln!(io::stderr().lock(), "{seconds:>4}s  {line}");
        }
    }
}
