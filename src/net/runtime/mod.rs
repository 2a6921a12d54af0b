//! Runtime support shared by all of a node's tasks: clocks, randomness, task lifecycle, panic
//! handling and non-blocking logging.

pub mod clock;
pub mod controls;
mod cpu_time;
pub mod local_ports;
pub mod log_queue;
pub mod log_throttle;
pub mod process;
pub mod random;
pub mod supervisor;
pub mod tasks;
pub mod thread_activity;
pub mod threads;
