//! What all tasks share: the clock, random numbers, stopping together, the handling of panics, and a log that does not block.

pub mod clock;
mod cpu_time;
pub mod log_queue;
pub(crate) mod log_throttle;
pub mod random;
#[cfg(feature = "postgres")]
pub(crate) mod saved;
pub(crate) mod supervisor;
pub(crate) mod tasks;
