//! Runs a node's tasks in simulated time: one set per connection, and the task that expires
//! permissions.
//!
//! Each node has its own single-threaded Tokio runtime with a paused clock. The runtime makes
//! progress only when the simulation calls it, so pausing a node means not calling it, and crashing
//! a node means dropping it.

use std::sync::Arc;

use ringpost_net::runtime::clock::Clock as _;
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use super::clock::VirtualClock;

/// How many times each call polls all ready tasks. A writer task yields four times before it
/// writes. Any remaining work waits for the next call, as it would on a busy node.
const ROUNDS: usize = 6;

/// One node's runtime.
pub struct Tasks {
    runtime: Runtime,
    /// A clock that matches the runtime's. Runtimes cannot share an origin, because each one rounds
    /// its timers to whole milliseconds since its own start, which would make the run depend on the
    /// real time of that start.
    pub clock: Arc<VirtualClock>,
}

impl Tasks {
    pub fn new(world: &VirtualClock) -> Self {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime without threads or I/O needs no system resources");
        let now = runtime.block_on(async { Instant::now() });
        let clock = Arc::new(world.showing(now.into_std()));
        Self { runtime, clock }
    }

    /// Advances the runtime to the current time, calls `first` inside it, and then lets the tasks
    /// run.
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
