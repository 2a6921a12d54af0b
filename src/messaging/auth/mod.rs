//! Who a client is ([`login`]), and what it may do ([`access`]).

pub mod access;
pub mod login;
