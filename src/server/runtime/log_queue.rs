//! A queue between the log and its output, which may block, such as a pipe that nobody reads.
//!
//! A separate thread writes the lines. We do not use `tracing-appender`: it bounds lines instead of bytes, does not
//! count failed writes, and prints to standard output when it cannot flush, which blocks if that is the same pipe.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_base::util::lock::locked_ignoring_poison;

/// Most bytes that wait for the writer, beside those that it has taken. Further lines are dropped and counted.
const BYTES_MAX: usize = 512 * 1024;
/// Time that all threads together may wait for the writer in each [`WAIT_PERIOD`]. A thread waits
/// for its line only if the writer was idle, so the wait usually takes microseconds. The purpose
/// is that a line is written before the effects of its event are seen, and before a crash.
const WAIT_BUDGET: Duration = Duration::from_millis(25);
const WAIT_PERIOD: Duration = Duration::from_secs(5);

/// Number of dropped lines. It is global because all nodes of a process share the log.
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Returns the number of lines that this process has dropped, because the output was too slow or has failed.
pub fn dropped_lines() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// A bounded queue of lines. Each call of [`Write::write`] must have whole lines.
#[derive(Debug)]
pub struct LogQueue {
    state: Mutex<State>,
    has_lines: Condvar,
    is_idle: Condvar,
}

#[derive(Debug)]
struct State {
    lines: Vec<u8>,
    /// Some lines are not written yet.
    is_busy: bool,
    period_start: Instant,
    /// The used part of [`WAIT_BUDGET`] in this period.
    waited: Duration,
}

impl LogQueue {
    /// Starts the thread that writes to `output` until the process ends.
    ///
    /// # Errors
    /// The thread cannot be created.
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
        let (writer, thread) = (Arc::clone(&queue), thread::Builder::new());
        thread
            .name("ringpost-log".to_owned())
            .spawn(move || writer.write_to(output))?;
        Ok(queue)
    }

    /// Queues a line with its line break, or drops it if the queue is full.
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
            (state.period_start, state.waited) = (now, Duration::ZERO);
        }
        let budget = WAIT_BUDGET.saturating_sub(state.waited);
        if !budget.is_zero() {
            self.wait_idle(state, budget).waited += now.elapsed();
        }
    }

    /// Waits until all lines are written, at most for this time.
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
            let mut works = true;
            // One write for each line, because a pipe keeps a short write in one piece even if several processes write to it.
            for line in self.take().split_inclusive(|byte| *byte == b'\n') {
                works = output.write_all(line).is_ok();
                DROPPED.fetch_add(u64::from(!works), Ordering::Relaxed);
            }
            let lines = dropped_lines() - reported;
            if works && lines > 0 {
                reported += lines;
                tracing::warn!(
                    lines,
                    "lines of the log were dropped, because it was not read in time"
                );
            }
        }
    }

    /// Waits for lines, and takes all of them.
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
    fn lines_that_nobody_reads_are_dropped_and_counted_and_the_others_stay_in_order() {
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
