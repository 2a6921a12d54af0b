//! What all listeners and connections share: accepting, TLS, and the budget for connections that are not authenticated yet.

#[cfg(feature = "server")]
pub(crate) mod accept;
#[cfg(feature = "server")]
pub(crate) mod pre_auth;
pub(crate) mod tls;
