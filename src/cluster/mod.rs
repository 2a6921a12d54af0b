//! The hash ring, gossip membership and the partition map.

pub mod map;
pub mod membership;
pub mod ring;
