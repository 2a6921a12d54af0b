//! What all listeners and connections share: accepting, TLS, and the budget for connections that are not authenticated yet.

pub(crate) mod accept;
pub(crate) mod pre_auth;
