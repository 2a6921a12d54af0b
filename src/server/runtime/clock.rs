//! The time of a node: the system's, or that of a simulation.

use std::cell::Cell;
use std::fmt::Debug;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ringpost_base::config::millis;
use ringpost_messaging::limits::cpu::CpuCounter;

use super::cpu_time;

thread_local! {
    /// The sum of this thread's finished measurements, which enclosing measurements exclude.
    static MEASURED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// A source of time.
pub trait Clock: Debug + Send + Sync {
    /// Returns the monotonic time.
    fn now(&self) -> Instant;

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    fn unix_ms(&self) -> u64;

    /// Returns the wall-clock time in microseconds since the Unix epoch, as exactly as this clock has it.
    fn unix_us(&self) -> u64 {
        self.unix_ms().saturating_mul(1000)
    }

    /// Returns the CPU time of the calling thread, since any origin. By default work takes no time,
    /// which keeps simulations deterministic.
    fn thread_cpu_time(&self) -> Duration {
        Duration::ZERO
    }
}

/// The clocks of the operating system.
#[derive(Debug, Clone, Copy)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn unix_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        since.map_or(0, millis)
    }

    fn unix_us(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        since.map_or(0, |elapsed| {
            u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
        })
    }

    fn thread_cpu_time(&self) -> Duration {
        cpu_time::of_this_thread()
    }
}

/// A clock that knows when its node has started. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct NodeClock {
    source: Arc<dyn Clock>,
    started: Instant,
}

impl NodeClock {
    const AT_START: Duration = Duration::from_secs(100 * 24 * 3600);

    /// Creates the clock of a node that starts now.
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

    /// Returns the time that the pure modules get: the time since the start of the node, plus 100
    /// days. The offset exceeds the age of any message, so subtracting an age never goes below zero.
    pub fn since_start(&self) -> Duration {
        Self::AT_START + self.since(self.started)
    }

    /// Returns the moment at which [`Self::since_start`] has this value.
    pub fn instant_at(&self, since_start: Duration) -> Instant {
        self.started + since_start.saturating_sub(Self::AT_START)
    }

    /// Runs `work`, and adds its CPU time to `payer`. Time that a nested call measures is excluded,
    /// so nothing is charged twice. Blocking and preemption are free.
    pub fn charge<R>(&self, account: Option<&CpuCounter>, work: impl FnOnce() -> R) -> R {
        let Some(account) = account else {
            return work();
        };
        let (result, time) = self.measure(work);
        account.add(time);
        result
    }

    /// Like [`Self::charge`], for each poll of a future. The time between polls is free.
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

    /// Starts a measurement, for a caller whose work needs to borrow the owner of this clock.
    pub fn start_stopwatch(&self) -> Stopwatch {
        Stopwatch {
            cpu_time: self.source.thread_cpu_time(),
            measured: MEASURED.get(),
        }
    }

    /// Returns the CPU time since `start` that no nested measurement has claimed.
    pub fn stop(&self, start: Stopwatch) -> Duration {
        let total = self.source.thread_cpu_time().saturating_sub(start.cpu_time);
        let own = total.saturating_sub(MEASURED.get().saturating_sub(start.measured));
        MEASURED.set(MEASURED.get() + own);
        own
    }

    /// Runs `work`, and returns its CPU time without that of nested measurements.
    pub fn measure<R>(&self, work: impl FnOnce() -> R) -> (R, Duration) {
        let start = self.start_stopwatch();
        let result = work();
        (result, self.stop(start))
    }
}

/// The start of a measurement of CPU time. It must end on the same thread.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stopwatch {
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
