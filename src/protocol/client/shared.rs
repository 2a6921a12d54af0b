//! Values that many clients get, and that are encoded once for all clients with the same format.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

/// A value with its encodings. A clone copies neither.
pub struct Shared<T>(Arc<Inner<T>>);

struct Inner<T> {
    value: T,
    encodings: OnceLock<Encoding>,
}

/// An entry in a linked list that only grows. The list has one entry for each format among the recipients, so nearly always one.
struct Encoding {
    format: &'static str,
    bytes: Bytes,
    next: OnceLock<Box<Self>>,
}

impl<T> Shared<T> {
    /// Wraps a value that is not encoded yet.
    pub fn new(value: T) -> Self {
        let encodings = OnceLock::new();
        Self(Arc::new(Inner { value, encodings }))
    }

    /// Returns the value in a format. Only the first caller with this format runs `encode`, so the result must depend on
    /// nothing but the value and the format. The name of a format must be unique among all protocols.
    pub fn encoded(&self, format: &'static str, encode: impl Fn(&T) -> Bytes) -> Bytes {
        let Inner { value, encodings } = &*self.0;
        if Arc::strong_count(&self.0) == 1 && encodings.get().is_none() {
            // There is no other recipient, so do not cache. Bytes that are not shared also stay out of the compressor's cache.
            return encode(value);
        }
        let new = || Encoding {
            format,
            // Drop the spare capacity, because a slow recipient can keep these bytes for long.
            bytes: Vec::from(encode(value)).into_boxed_slice().into(),
            next: OnceLock::new(),
        };
        let mut known = encodings.get_or_init(new);
        while known.format != format {
            known = known.next.get_or_init(|| Box::new(new()));
        }
        known.bytes.clone()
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
    fn a_value_is_encoded_once_for_each_format() {
        let calls = Cell::new(0);
        let recipients = vec![Shared::new(7); 9];
        // Each recipient drops its clone, so the last one is the only owner.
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
    fn a_value_with_one_recipient_keeps_no_encoding() {
        let shared = Shared::new(7);
        assert!(shared.encoded("a", |_| vec![7].into()).is_unique());
    }
}
