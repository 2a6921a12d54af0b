//! What all listeners and connections share: accepting, TLS, and the budget for connections that are not authenticated yet.

#[cfg(feature = "server")]
pub(crate) mod accept;
#[cfg(feature = "server")]
pub(crate) mod strangers;
pub(crate) mod tls;
