//! The Tokio runtimes that a node owns.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::runtime;
use tokio_util::sync::CancellationToken;

use super::thread_activity::ThreadActivity;

/// A Tokio runtime on dedicated threads, separate from the application's. Unlike a
/// [`runtime::Runtime`], it can be dropped from async code.
#[derive(Debug)]
pub struct Threads {
    pub handle: runtime::Handle,
    /// Cancel this token to shut down the runtime. Tasks are dropped at their next await point.
    pub end: CancellationToken,
    pub activity: Arc<ThreadActivity>,
    /// The thread that owns the runtime. `None` only while dropping.
    pub owner: Option<JoinHandle<()>>,
}

impl Threads {
    /// Starts a runtime with `count` threads, which shuts down when `halt` is canceled.
    pub fn start(name: &str, count: usize, halt: &CancellationToken) -> io::Result<Self> {
        let mut builder = match count {
            // With a single thread, this scheduler uses about 10% less CPU than the multi-threaded
            // one.
            1 => runtime::Builder::new_current_thread(),
            _ => runtime::Builder::new_multi_thread(),
        };
        builder.worker_threads(count).thread_name(name);
        let activity = Arc::<ThreadActivity>::default();
        let [on_start, on_stop, on_owner] = [(); 3].map(|()| Arc::clone(&activity));
        builder.on_thread_start(move || on_start.register());
        builder.on_thread_stop(move || on_stop.unregister());
        let runtime = builder.enable_all().build()?;
        let handle = runtime.handle().clone();
        let end = halt.child_token();
        let ended = end.clone();
        let owner = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || {
                on_owner.register();
                runtime.block_on(ended.cancelled());
                // Tasks are dropped at their next await point.
                runtime.shutdown_timeout(Duration::from_secs(1));
            })?;
        Ok(Self {
            handle,
            end,
            activity,
            owner: Some(owner),
        })
    }
}

impl Drop for Threads {
    /// Shuts down the runtime. Outside of async code, this also blocks until the runtime's sockets
    /// are closed.
    fn drop(&mut self) {
        self.end.cancel();
        if let Some(owner) = self.owner.take()
            && runtime::Handle::try_current().is_err()
        {
            // The owner thread panics only if a task does, and that panic has already been logged.
            let _ = owner.join();
        }
    }
}
