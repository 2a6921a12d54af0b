//! Code shared by the client, admin and peer listeners: binding, the accept loop, and the budget for
//! unauthenticated connections.

pub mod accept;
pub mod addresses;
pub mod browsers;
pub mod pre_auth;
