//! Client authentication ([`login`]) and authorization ([`access`]).

pub mod access;
pub mod login;
