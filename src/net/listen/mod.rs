//! Code shared by the client, admin and peer listeners: binding, the accept loop, idle connections,
//! and the budget for unauthenticated connections.

pub mod accept;
pub mod addresses;
pub mod browsers;
pub mod idle;
pub mod pre_auth;
