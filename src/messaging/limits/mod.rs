//! Limits on what clients may cause: connections, handshakes, requests and work.

pub mod admission;
pub mod anonymous;
pub mod cpu;
pub mod overload;
pub mod pre_auth;
pub mod rate;
pub mod user_work;
pub mod work;
