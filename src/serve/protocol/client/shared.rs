//! Caching of encoded values, so that a message sent to many clients is encoded only once per
//! format.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

/// A reference-counted value that caches its encodings. Cloning is cheap.
pub struct Shared<T>(Arc<Inner<T>>);

struct Inner<T> {
    value: T,
    encodings: OnceLock<Encoding>,
}

/// A node in an append-only linked list with one entry per format. Recipients nearly always share a
/// format, so the list rarely has a second entry.
struct Encoding {
    format: &'static str,
    bytes: Bytes,
    next: OnceLock<Box<Self>>,
}

impl<T> Shared<T> {
    /// Wraps a value that has not been encoded yet.
    pub fn new(value: T) -> Self {
        let encodings = OnceLock::new();
        Self(Arc::new(Inner { value, encodings }))
    }

    /// Returns the value encoded in `format`, calling `encode` only if it is not already cached.
    ///
    /// The result of `encode` must depend only on the value and the format, and `format` must be
    /// unique across all protocols.
    pub fn encoded(&self, format: &'static str, encode: impl Fn(&T) -> Bytes) -> Bytes {
        let Inner { value, encodings } = &*self.0;
        if Arc::strong_count(&self.0) == 1 && encodings.get().is_none() {
            // With no other recipient, there is nothing to gain from caching. Returning unshared
            // bytes also keeps them out of the compressor's cache.
            return encode(value);
        }
        let new = || Encoding {
            format,
            // Release spare capacity, because a slow recipient can hold on to these bytes for a
            // long time.
            bytes: Vec::from(encode(value)).into_boxed_slice().into(),
            next: OnceLock::new(),
        };
        let mut entry = encodings.get_or_init(new);
        while entry.format != format {
            entry = entry.next.get_or_init(|| Box::new(new()));
        }
        entry.bytes.clone()
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: PartialEq> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl<T: Eq> Eq for Shared<T> {}

impl<T: fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn encodes_once_per_format() {
        let calls = Cell::new(0);
        let recipients = vec![Shared::new(7); 9];
        // Each recipient drops its clone, which leaves the last one as the sole owner.
        for (shared, format) in recipients.into_iter().zip(["a", "b", "c"].iter().cycle()) {
            let bytes = shared.encoded(format, |value| {
                calls.set(calls.get() + 1);
                format!("{format}{value}").into()
            });
            assert_eq!(bytes, format!("{format}7"));
        }
        assert_eq!(calls.get(), 3);
    }

    #[test]
    fn does_not_cache_for_a_single_recipient() {
        let shared = Shared::new(7);
        assert!(shared.encoded("a", |_| vec![7].into()).is_unique());
    }
}
