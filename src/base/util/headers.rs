//! HTTP header helpers.

use hyper::HeaderMap;
use hyper::header::AsHeaderName;

/// Returns a header's trimmed value, if the header appears exactly once.
pub fn single(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?.to_str().ok()?;
    values.next().is_none().then_some(value.trim())
}
