//! What all listeners and connections share: accepting, TLS, and the budget for strangers.

#[cfg(feature = "server")]
pub(crate) mod accept;
#[cfg(feature = "server")]
pub(crate) mod strangers;
pub(crate) mod tls;
