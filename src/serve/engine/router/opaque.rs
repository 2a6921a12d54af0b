//! Keeps the core's types out of the compiler's proofs that a future is `Send`.
//!
//! Nearly every future in a node holds an `Arc<Router>`. To prove that it is `Send`, rustc visits
//! every type that the router can reach, and it does not reuse the result between functions with
//! different bounds (rust-lang/rust#87012). With the whole core in reach, that was almost half of
//! the time that it took to compile a node.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;

/// A boxed `T` that is proven to be `Send` and `Sync` only once, where it is created. Each access
/// costs an indirect call.
pub struct Opaque<T>(Box<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> Opaque<T> {
    pub fn new(value: T) -> Self {
        Self(Box::new(value))
    }
}

impl<T: Default + Send + Sync + 'static> Default for Opaque<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T> Deref for Opaque<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}

impl<T: fmt::Debug> fmt::Debug for Opaque<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}
