//! The runtimes of a node, each on threads of its own.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::runtime;
use tokio_util::sync::CancellationToken;

use super::thread_activity::ThreadActivity;

/// A runtime beside the program's. Unlike Tokio's own type, it may be dropped in async code.
#[derive(Debug)]
pub(super) struct Threads {
    pub handle: runtime::Handle,
    /// Ends all tasks at their next await.
    pub end: CancellationToken,
    pub activity: Arc<ThreadActivity>,
    /// The thread that owns the runtime. `None` only during the drop.
    pub owner: Option<JoinHandle<()>>,
}

impl Threads {
    /// Starts the network threads, the control threads, the one for gossip,
    /// and the one for the partition map. All of them end with `halt`.
    pub fn start(network: usize, halt: &CancellationToken) -> io::Result<[Self; 4]> {
        let processors = thread::available_parallelism().map_or(1, usize::from);
        let network = Self::named("ringpost-net", network, halt)?;
        let control = Self::named("ringpost-ctl", processors, halt)?;
        let gossip = Self::named("ringpost-gossip", 1, halt)?;
        Ok([
            network,
            control,
            gossip,
            Self::named("ringpost-map", 1, halt)?,
        ])
    }

    fn named(name: &str, count: usize, halt: &CancellationToken) -> io::Result<Self> {
        let mut builder = match count {
            // For one thread, this scheduler takes about a tenth less processor time than the one for several.
            1 => runtime::Builder::new_current_thread(),
            _ => runtime::Builder::new_multi_thread(),
        };
        builder.worker_threads(count).thread_name(name);
        let activity = Arc::<ThreadActivity>::default();
        let [starts, stops, of_owner] = [(); 3].map(|()| Arc::clone(&activity));
        builder.on_thread_start(move || starts.register());
        builder.on_thread_stop(move || stops.unregister());
        let runtime = builder.enable_all().build()?;
        let (handle, end) = (runtime.handle().clone(), halt.child_token());
        let ended = end.clone();
        let owner = thread::Builder::new().name(name.to_owned());
        let owner = Some(owner.spawn(move || {
            of_owner.register();
            runtime.block_on(ended.cancelled());
            // Tasks end at their next await.
            runtime.shutdown_timeout(Duration::from_secs(1));
        })?);
        Ok(Self {
            handle,
            end,
            activity,
            owner,
        })
    }
}

impl Drop for Threads {
    /// Ends all tasks at their next await. Outside of async code, waits until their sockets are closed.
    fn drop(&mut self) {
        self.end.cancel();
        if let Some(owner) = self.owner.take()
            && runtime::Handle::try_current().is_err()
        {
            // The owner can only panic if a task does, and the log has that panic.
            let _ = owner.join();
        }
    }
}
