//! Mutexes, and what a panic under them means.

use std::panic::resume_unwind;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The payload with which [`locked`] unwinds. The supervisor stops the node when any task ends with it.
pub const POISONED: &str = "an earlier panic has left shared state half changed";

/// Locks the state of a node. If a thread panicked while it held the lock, unwinds with [`POISONED`], so that nothing
/// reads, sends or stores that state.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| {
        // A second panic in a destructor would abort the program around the node.
        if std::thread::panicking() {
            return poisoned.into_inner();
        }
        // `resume_unwind` skips the panic hook. The log already has the first panic, and thousands of sessions may follow.
        resume_unwind(Box::new(POISONED))
    })
}

/// Locks a mutex, even if a thread panicked while it held the lock. Only for state that no node depends on.
pub fn locked_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
