//! The node's clock, which also measures CPU time and charges it to the user who caused the work.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringpost_base::config::millis;
use ringpost_messaging::limits::cpu::CpuCounter;
use ringpost_net::runtime::clock::Clock;

/// An age that no message reaches. Longer retention periods are equivalent to it. It must be less
/// than the time since the Unix epoch, because the journal records when a node's clock read zero.
pub(crate) const MESSAGE_AGE_MAX: Duration = Duration::from_hours(50 * 365 * 24);

thread_local! {
    /// Total CPU time of this thread's completed measurements. An enclosing measurement subtracts
    /// whatever was added while it ran.
    static MEASURED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// A [`Clock`] combined with the node's start time. Cheap to clone.
#[derive(Debug, Clone)]
pub struct NodeClock {
    source: Arc<dyn Clock>,
    started: Instant,
}

impl NodeClock {
    const START_OFFSET: Duration = MESSAGE_AGE_MAX;

    /// Creates a clock for a node that is starting now.
    pub fn start(source: Arc<dyn Clock>) -> Self {
        let started = source.now();
        Self { source, started }
    }

    pub fn now(&self) -> Instant {
        self.source.now()
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    pub fn unix_ms(&self) -> u64 {
        self.source.unix_ms()
    }

    /// Returns the wall-clock time in microseconds since the Unix epoch.
    pub fn unix_us(&self) -> u64 {
        self.source.unix_us()
    }

    pub fn since(&self, then: Instant) -> Duration {
        self.now().saturating_duration_since(then)
    }

    /// Returns the timestamp to pass to the pure state machines: the node's uptime plus 50 years.
    /// The offset exceeds the age of any message, so subtracting an age cannot underflow.
    pub fn since_start(&self) -> Duration {
        Self::START_OFFSET + self.since(self.started)
    }

    /// Converts a [`Self::since_start`] timestamp to an [`Instant`].
    pub fn instant_at(&self, since_start: Duration) -> Instant {
        self.started + since_start.saturating_sub(Self::START_OFFSET)
    }

    /// Sleeps until the node's uptime is the next multiple of `period`, which must be at least a
    /// millisecond.
    ///
    /// Waking a thread costs more than most periodic work does. Tasks that sleep this way share
    /// their wakeups.
    pub async fn sleep_aligned(&self, period: Duration) {
        let period_ms = millis(period);
        let next_ms = (millis(self.since(self.started)) / period_ms + 1) * period_ms;
        let next = self.started + Duration::from_millis(next_ms);
        tokio::time::sleep_until(next.into()).await;
    }

    /// Runs `work` and charges its CPU time to `account`.
    ///
    /// Time claimed by nested measurements is excluded, so nothing is charged twice. Time spent
    /// blocked or preempted is not charged.
    pub fn charge<R>(&self, account: Option<&CpuCounter>, work: impl FnOnce() -> R) -> R {
        let Some(account) = account else {
            return work();
        };
        let (result, time) = self.measure(work);
        account.add(time);
        result
    }

    /// Like [`Self::charge`], but for each poll of a future. Time between polls is not charged.
    pub async fn charge_polls<F: Future>(
        &self,
        account: &CpuCounter,
        mut work: Pin<&mut F>,
    ) -> F::Output {
        poll_fn(|cx| self.charge(Some(account), || work.as_mut().poll(cx))).await
    }

    /// Runs `work` without charging it to an enclosing [`Self::charge`].
    pub fn exempt<R>(&self, work: impl FnOnce() -> R) -> R {
        self.measure(work).0
    }

    /// Starts a measurement that ends with [`Self::stop`]. Use this instead of [`Self::measure`]
    /// when the work needs to borrow the clock's owner.
    pub fn start_stopwatch(&self) -> Stopwatch {
        Stopwatch {
            cpu_time: self.source.thread_cpu_time(),
            measured: MEASURED.get(),
        }
    }

    /// Ends a measurement, and returns the CPU time since `start`, excluding nested measurements.
    pub fn stop(&self, start: Stopwatch) -> Duration {
        let total = self.source.thread_cpu_time().saturating_sub(start.cpu_time);
        let exclusive = total.saturating_sub(MEASURED.get().saturating_sub(start.measured));
        MEASURED.set(MEASURED.get() + exclusive);
        exclusive
    }

    /// Runs `work`, and returns its result and its CPU time, excluding nested measurements.
    pub fn measure<R>(&self, work: impl FnOnce() -> R) -> (R, Duration) {
        let start = self.start_stopwatch();
        let result = work();
        (result, self.stop(start))
    }
}

/// A CPU time measurement in progress. It must be stopped on the thread that started it.
#[derive(Debug, Clone, Copy)]
pub struct Stopwatch {
    cpu_time: Duration,
    measured: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    thread_local! {
        static CPU_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    }

    #[derive(Debug)]
    struct FakeCpu;

    impl Clock for FakeCpu {
        fn now(&self) -> Instant {
            Instant::now()
        }

        fn unix_ms(&self) -> u64 {
            0
        }

        fn thread_cpu_time(&self) -> Duration {
            CPU_TIME.get()
        }
    }

    #[test]
    fn nested_work_is_charged_once_to_its_innermost_account() {
        let clock = NodeClock::start(Arc::new(FakeCpu));
        let compute = |micros| CPU_TIME.set(CPU_TIME.get() + Duration::from_micros(micros));
        let [outer, inner] = [(); 2].map(|()| CpuCounter::default());
        clock.charge(Some(&outer), || {
            compute(1);
            clock.charge(None, || compute(2));
            clock.charge(Some(&inner), || {
                compute(10);
                clock.exempt(|| compute(100));
            });
        });
        assert_eq!((outer.take_us(), inner.take_us()), (3, 10));
    }
}
