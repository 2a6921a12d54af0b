//! Members and views for the unit tests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use ringpost_cluster::ring::{Partitions, Ring, Seed};

use super::failover::Failover;
use super::member::{AppState, Link, ProcessId, Profile, Status};
use super::view::{Snapshot, View};

/// Returns the profile of n1, n2, ….
pub fn profile(number: usize, app: AppState) -> Profile {
    Profile {
        address: format!("n{number}:7101").into(),
        generation: Generation(number as u64),
        id: NodeId::new(&format!("n{number}")).unwrap(),
        url: "ws://127.0.0.1:2".into(),
        weight: 1,
        failover: Failover(Some(Failover::DEFAULT)),
        linger: Duration::ZERO,
        revision: 0,
        status: Status::Serving,
        app,
    }
}

pub fn process(number: usize) -> ProcessId {
    profile(number, AppState::Passing).process()
}

pub fn healthy(count: usize) -> Vec<AppState> {
    vec![AppState::Passing; count]
}

/// Returns one node's view of n1, n2, … with these apps.
pub fn view(me: usize, apps: &[AppState]) -> View {
    view_of(
        me,
        (1..).zip(apps).map(|(n, app)| profile(n, *app)).collect(),
    )
}

pub fn view_of(me: usize, profiles: Vec<Profile>) -> View {
    let snapshot = Snapshot {
        me: process(me),
        members: profiles.into_iter().map(|it| (it, Link::Up)).collect(),
        lingering: BTreeSet::new(),
    };
    let (seed, partitions) = (Seed::for_cluster("ringpost"), Partitions::DEFAULT);
    View::new(snapshot, partitions, |nodes| {
        Arc::new(Ring::build(seed, partitions, nodes))
    })
}
