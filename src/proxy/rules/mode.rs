//! How a proxy node takes part in gossip, and what it advertises there.

use ringpost_cluster::membership::Policy;
use ringpost_cluster::ring::Partitions;
use ringpost_cluster::ring::view::{Member, Metadata};
use ringpost_net::peer::Mode;

pub const MODE: Mode = Mode {
    name: "proxy",
    // Covers `AppState`, the `--key` that a node describes itself with, and the calls in `peers.rs`.
    protocol_version: 1,
    // A partition without state costs nothing to move. With many of them, the ring's load bound
    // rarely applies, which would move keys between nodes that have not changed.
    partitions: Partitions::MAX,
};

pub const POLICY: Policy = Policy {
    // A proxy has no data to protect from churn, so only its app's health takes it off the ring.
    reports_instability: false,
    // Two nodes with one ID that are each other's only seed would otherwise both serve every key.
    yields_before_joining: true,
    // Replacing a stopping node would void its holds in mid-handoff.
    waits_for_draining: true,
};

/// The health of the app behind a proxy node.
///
/// Its discriminant is the first byte of a member's [`Metadata::data`]. Further bytes are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppState {
    /// It passed its last check.
    Passing = 1,
    /// It failed its last check, but has not been failing for long.
    Failing = 2,
    /// It has not passed a check yet, or has failed for too long. The node is off the ring, unless
    /// every app is down.
    Down = 3,
}

impl AppState {
    /// Reads what a member advertises. An unknown state counts as down.
    pub fn of(member: &Member) -> Self {
        match member.metadata.data.first() {
            Some(1) => Self::Passing,
            Some(2) => Self::Failing,
            _ => Self::Down,
        }
    }
}

impl From<AppState> for Metadata {
    fn from(state: AppState) -> Self {
        Self {
            is_fit: state != AppState::Down,
            data: [state as u8].into(),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixture::view;

    #[test]
    fn the_encoding_of_an_apps_state_is_pinned() {
        let states = [AppState::Passing, AppState::Failing, AppState::Down];
        for ((member, state), code) in view(&states).members.iter().zip(states).zip(1..) {
            assert_eq!(*member.metadata.data, [code]);
            assert_eq!(AppState::of(member), state);
        }
    }
}
