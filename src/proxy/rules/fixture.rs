//! Views for the unit tests.

use ringpost_base::id::{Generation, NodeId};
use ringpost_cluster::ring::view::{Member, View};
use ringpost_cluster::ring::{Partitions, Seed};

use super::mode::AppState;

pub fn id(number: usize) -> NodeId {
    NodeId::new(&format!("n{number}")).unwrap()
}

/// Returns n1's view of n1, n2, … with these apps.
pub fn view(apps: &[AppState]) -> View {
    let member = |(number, app): (usize, &AppState)| Member {
        metadata: (*app).into(),
        ..Member::new(
            id(number),
            Generation(1),
            &format!("n{number}:7101"),
            "ws://127.0.0.1:2",
        )
    };
    let members = (1..).zip(apps).map(member).collect();
    let seed = Seed::for_cluster("ringpost");
    View::new(id(1), seed, Partitions::DEFAULT, members)
}

pub fn healthy(count: usize) -> View {
    view(&vec![AppState::Passing; count])
}

pub fn changed(view: &View, index: usize, change: impl FnOnce(&mut Member)) -> View {
    let mut members = view.members.clone();
    change(&mut members[index]);
    view.with_members(members)
}
