//! Runs the tasks of a node in simulated time: those of its connections, and the one that ends rights.
//!
//! Each node has a Tokio runtime of its own, with one thread and a paused clock. It runs only while the simulation calls it, so a
//! node that stands still is one that is not called, and a crash drops the runtime.

use std::sync::Arc;

use ringpost_server::runtime::clock::Clock as _;
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use super::clock::VirtualClock;

/// Rounds of all ready tasks in one run. A writer lets four pass before it writes. What is left waits for the next run, as on a
/// busy node.
const ROUNDS: usize = 6;

/// The runtime of one node.
pub struct Tasks {
    runtime: Runtime,
    /// Agrees with the runtime's clock. Runtimes cannot share an origin, because each rounds its timers to whole milliseconds
    /// since its own start, and so the real time of that start would change the run.
    pub clock: Arc<VirtualClock>,
}

impl Tasks {
    pub fn new(world: &VirtualClock) -> Self {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime without threads and sockets needs nothing of the system");
        let now = runtime.block_on(async { Instant::now() });
        let clock = Arc::new(world.showing(now.into_std()));
        Self { runtime, clock }
    }

    /// Brings the runtime to the present time, calls `first` inside it, and lets the tasks run.
    pub fn run<T>(&self, first: impl FnOnce() -> T) -> T {
        self.runtime.block_on(async {
            tokio::time::advance(Instant::from_std(self.clock.now()) - Instant::now()).await;
            let result = first();
            for _ in 0..ROUNDS {
                tokio::task::yield_now().await;
            }
            result
        })
    }
}
