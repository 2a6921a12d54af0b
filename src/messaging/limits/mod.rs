//! Limits on what clients may cause: connections, handshakes, requests and work.

pub(crate) mod admission;
pub(crate) mod anonymous;
pub(crate) mod cpu;
pub(crate) mod overload;
pub(crate) mod pre_auth;
pub(crate) mod rate;
pub(crate) mod user_work;
pub(crate) mod work;
