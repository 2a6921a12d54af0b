//! A bounded log queue that keeps the node running when its log output blocks, for example on a
//! pipe that is not being read.
//!
//! A dedicated thread writes the queued lines. We do not use `tracing-appender`, because it bounds
//! lines instead of bytes, does not count failed writes, and prints to stdout when it cannot flush,
//! which blocks if stdout is the same pipe.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_base::util::lock::locked_ignoring_poison;

/// Maximum number of queued bytes, not counting the batch being written. Lines that do not fit are
/// dropped and counted.
const BYTES_MAX: usize = 512 * 1024;
/// Total time that logging threads may spend waiting for the writer per [`WAIT_PERIOD`].
///
/// Waiting gets a line written before the effects of its event become visible, and before a crash.
/// A thread waits only if the writer was idle, so this usually takes microseconds.
const WAIT_BUDGET: Duration = Duration::from_millis(25);
const WAIT_PERIOD: Duration = Duration::from_secs(5);

/// Number of dropped lines. This is a global because all nodes in a process share one log.
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Returns the number of log lines that this process has dropped because the output was too slow or
/// returned an error.
pub fn dropped_lines() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// A bounded queue of log lines. Each call to [`Write::write`] must pass complete lines.
#[derive(Debug)]
pub struct LogQueue {
    state: Mutex<State>,
    has_lines: Condvar,
    is_idle: Condvar,
}

#[derive(Debug)]
struct State {
    lines: Vec<u8>,
    /// Whether any lines are queued or being written.
    is_busy: bool,
    period_start: Instant,
    /// How much of [`WAIT_BUDGET`] has been spent in the current period.
    waited: Duration,
}

impl LogQueue {
    /// Creates a queue, and spawns a thread that writes it to `output` until the process exits.
    ///
    /// # Errors
    /// Returns an error if the thread cannot be spawned.
    pub fn start(output: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self {
            state: Mutex::new(State {
                lines: Vec::new(),
                is_busy: false,
                period_start: Instant::now(),
                waited: Duration::ZERO,
            }),
            has_lines: Condvar::new(),
            is_idle: Condvar::new(),
        });
        let writer = Arc::clone(&queue);
        thread::Builder::new()
            .name("ringpost-log".to_owned())
            .spawn(move || writer.write_to(output))?;
        Ok(queue)
    }

    /// Queues a newline-terminated line, or drops it if the queue is full.
    pub fn push(&self, line: &[u8]) {
        let mut state = locked_ignoring_poison(&self.state);
        if state.lines.len() + line.len() > BYTES_MAX {
            DROPPED.fetch_add(1, Ordering::Relaxed);
            return;
        }
        state.lines.extend_from_slice(line);
        if std::mem::replace(&mut state.is_busy, true) {
            return;
        }
        self.has_lines.notify_one();
        let now = Instant::now();
        if now.duration_since(state.period_start) >= WAIT_PERIOD {
            state.period_start = now;
            state.waited = Duration::ZERO;
        }
        let budget = WAIT_BUDGET.saturating_sub(state.waited);
        if !budget.is_zero() {
            self.wait_idle(state, budget).waited += now.elapsed();
        }
    }

    /// Blocks until all queued lines have been written, or until `timeout` elapses.
    pub fn flush_within(&self, timeout: Duration) {
        drop(self.wait_idle(locked_ignoring_poison(&self.state), timeout));
    }

    fn wait_idle<'a>(
        &self,
        state: MutexGuard<'a, State>,
        timeout: Duration,
    ) -> MutexGuard<'a, State> {
        let waited = self
            .is_idle
            .wait_timeout_while(state, timeout, |state| state.is_busy);
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    fn write_to(&self, mut output: impl Write) -> ! {
        let mut reported = dropped_lines();
        loop {
            let mut last_write_ok = true;
            // Write each line separately. Short writes to a pipe are atomic, so lines stay intact
            // even if several processes share the pipe.
            for line in self.take().split_inclusive(|byte| *byte == b'\n') {
                last_write_ok = output.write_all(line).is_ok();
                if !last_write_ok {
                    DROPPED.fetch_add(1, Ordering::Relaxed);
                }
            }
            let lines = dropped_lines() - reported;
            if last_write_ok && lines > 0 {
                reported += lines;
                tracing::warn!(
                    lines,
                    "log lines were dropped because the output was not read in time"
                );
            }
        }
    }

    /// Blocks until there are queued lines, then takes all of them.
    fn take(&self) -> Vec<u8> {
        let mut state = locked_ignoring_poison(&self.state);
        if state.lines.is_empty() {
            state.is_busy = false;
            self.is_idle.notify_all();
        }
        let state = self
            .has_lines
            .wait_while(state, |state| state.lines.is_empty());
        std::mem::take(&mut state.unwrap_or_else(PoisonError::into_inner).lines)
    }
}

impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn drops_and_counts_overflow_and_keeps_the_rest_in_order() {
        const LINES: u64 = 4000;
        let (reader, writer) = io::pipe().unwrap();
        let queue = LogQueue::start(writer).unwrap();
        for number in 0..LINES {
            queue.push(format!("{number:01000}\n").as_bytes());
        }
        queue.flush_within(Duration::from_millis(1));
        let kept = LINES - dropped_lines();
        assert!((500..LINES).contains(&kept), "{kept}");
        let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
        let numbers = (0..kept).map(|_| lines.next().unwrap().parse::<u64>().unwrap());
        assert!(numbers.collect::<Vec<_>>().is_sorted());
        queue.push(b"next\n");
        assert_eq!(lines.next().unwrap(), "next");
    }
}
