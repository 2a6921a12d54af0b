//! Code shared by the client, admin and peer listeners: the accept loop, and the budget for
//! unauthenticated connections.

pub(crate) mod accept;
pub(crate) mod pre_auth;
