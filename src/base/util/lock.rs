//! Mutex helpers that define how a node handles lock poisoning.

use std::panic::resume_unwind;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The panic payload with which [`locked`] unwinds. The supervisor stops the node if any task exits
/// with it.
pub const POISONED: &str = "an earlier panic left shared state inconsistent";

/// Locks a mutex that protects node state.
///
/// If the mutex is poisoned, this unwinds with [`POISONED`], so that possibly inconsistent state is
/// never read, sent or persisted.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| {
        // Panicking again in a destructor would abort the embedding application.
        if std::thread::panicking() {
            return poisoned.into_inner();
        }
        // `resume_unwind` skips the panic hook. The original panic has already been logged, and
        // thousands of sessions may be about to hit this lock.
        resume_unwind(Box::new(POISONED))
    })
}

/// Locks a mutex even if it is poisoned. Use this only for state that no node depends on.
pub fn locked_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
