//! What all listeners and connections share: accepting, TLS, and the budget for strangers.

pub(crate) mod accept;
pub(crate) mod strangers;
pub(crate) mod tls;
