//! A snapshot of the roster, with the ring that follows from it.
//!
//! The ring consists of the members that are serving and have a healthy app, unless no app is
//! healthy. A key hashes to a partition, and the ring gives each partition an owner. Nodes with the
//! same view therefore pick the same owner without asking each other. The owner gets the key if no
//! other node [holds](super::holds) it.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringpost_base::config::NodeConfig;
use ringpost_base::id::NodeId;
use ringpost_cluster::ring::{PartitionId, Partitions, Ring, RingNode};

use super::member::{AppState, Link, ProcessId, Profile, Status};

/// What the roster knows at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    pub me: ProcessId,
    /// Includes this node.
    pub members: Vec<(Profile, Link)>,
    /// The removed sidecars whose holds have yet to end.
    pub lingering: BTreeSet<ProcessId>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Member {
    pub process: ProcessId,
    /// Its ID, with a suffix if another member has the same.
    pub name: NodeId,
    pub profile: Profile,
    pub link: Link,
    pub is_in_ring: bool,
}

pub struct View {
    pub me: Arc<Member>,
    /// Sorted by process, and includes this node.
    pub members: Vec<Arc<Member>>,
    pub lingering: BTreeSet<ProcessId>,
    pub partitions: Partitions,
    pub ring: Arc<Ring>,
    /// The member behind each of the ring's nodes.
    ring_members: Vec<Arc<Member>>,
}

impl View {
    /// `ring_of` gets the ring's nodes, sorted by ID. Building a ring takes milliseconds, so it
    /// should reuse one where it can.
    pub fn new(
        snapshot: Snapshot,
        partitions: Partitions,
        ring_of: impl FnOnce(Vec<RingNode>) -> Arc<Ring>,
    ) -> Self {
        let mut all = snapshot.members;
        let is_fit = |it: &Profile| it.status == Status::Serving && it.app.is_healthy();
        let has_fit = all.iter().any(|(profile, _)| is_fit(profile));
        let is_in_ring = |it: &Profile| {
            is_fit(it) || !has_fit && it.status == Status::Serving && it.app == AppState::Down
        };
        // Of several with one ID, the oldest in the ring has its place, which a successor inherits.
        all.sort_by_cached_key(|(it, _)| (!is_in_ring(it), it.generation, it.process()));
        let mut names = BTreeSet::new();
        let member = |(profile, link): (Profile, Link)| {
            let (process, mut name) = (profile.process(), profile.id.clone());
            if !names.insert(name.clone()) {
                name =
                    NodeId::new(&format!("{name:.47}.{process}")).expect("it has 64 bytes at most");
            }
            Arc::new(Member {
                process,
                name,
                is_in_ring: is_in_ring(&profile),
                profile,
                link,
            })
        };
        let mut members: Vec<_> = all.into_iter().map(member).collect();
        members.sort_by_key(|member| member.process);
        let mut ring_members = members.clone();
        ring_members.retain(|member| member.is_in_ring);
        ring_members.sort_by(|a, b| a.name.cmp(&b.name));
        ring_members.dedup_by(|a, b| a.name == b.name);
        let nodes = ring_members.iter().map(|member| RingNode {
            id: member.name.clone(),
            weight: member.profile.weight.clamp(1, NodeConfig::WEIGHT_MAX),
            zone: None,
        });
        let me = members.iter().find(|member| member.process == snapshot.me);
        Self {
            me: Arc::clone(me.expect("a snapshot includes its node")),
            ring: ring_of(nodes.collect()),
            members,
            lingering: snapshot.lingering,
            partitions,
            ring_members,
        }
    }

    pub fn member(&self, process: ProcessId) -> Option<&Arc<Member>> {
        let index = self.members.binary_search_by_key(&process, |it| it.process);
        self.members.get(index.ok()?)
    }

    /// Returns a process's name for the log, even if it is no member.
    pub fn name(&self, process: ProcessId) -> NodeId {
        let unknown = || NodeId::new(&process.to_string()).expect("it has 16 hex digits");
        self.member(process)
            .map_or_else(unknown, |it| it.name.clone())
    }

    pub fn others(&self) -> impl Iterator<Item = &Arc<Member>> {
        self.members
            .iter()
            .filter(|it| it.process != self.me.process)
    }

    /// Returns a partition's owner, or `None` if the ring is empty.
    pub fn owner(&self, partition: PartitionId) -> Option<&Arc<Member>> {
        Some(&self.ring_members[usize::from(self.ring.owner(partition)?)])
    }

    pub fn owns(&self, partition: PartitionId) -> bool {
        self.owner(partition)
            .is_some_and(|it| it.process == self.me.process)
    }

    /// Returns the members to try, in order, for a request without a key.
    pub fn any_members(&self) -> Vec<&Arc<Member>> {
        // Each node has its own order of fallbacks, which spreads their load.
        let partition = self.ring.partition(self.me.name.as_str().as_bytes());
        let preferred = self.ring.preference(partition).iter();
        let mut members: Vec<_> = preferred
            .map(|it| &self.ring_members[usize::from(*it)])
            .collect();
        members.retain(|other| other.process != self.me.process);
        if self.me.is_in_ring {
            members.insert(0, &self.me);
        } else if self.me.profile.app == AppState::Down {
            members.push(&self.me);
        }
        members
    }

    /// Returns the fraction of all keys that a member should own, from 0 to 1.
    pub fn share(&self, member: &Member) -> f64 {
        let index = self
            .ring_members
            .iter()
            .position(|it| it.process == member.process);
        index.map_or(0.0, |index| self.ring.share(index))
    }

    /// Returns whether a process has been removed, or calls to it get no answers.
    pub fn is_unreachable(&self, process: ProcessId) -> bool {
        self.member(process)
            .is_none_or(|it| it.link >= Link::Unreachable)
    }

    /// Returns whether nothing has arrived from a member for a long time.
    pub fn is_silent(&self, process: ProcessId) -> bool {
        self.member(process)
            .is_some_and(|it| it.link == Link::Silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixture::{healthy, profile, view, view_of};
    use crate::rules::member::AppState::{Absent, Down, Failing, Passing, Starting};

    fn names<'a>(members: impl IntoIterator<Item = &'a Arc<Member>>) -> Vec<&'a str> {
        members.into_iter().map(|it| it.name.as_str()).collect()
    }

    #[test]
    fn a_fourth_node_owns_a_quarter_of_the_partitions_and_no_other_changes_owners() {
        let (three, four) = (view(1, &healthy(3)), view(1, &healthy(4)));
        let owners =
            |partition| [&three, &four].map(|it| it.owner(partition).unwrap().name.as_str());
        let changes = three.partitions.all().map(owners);
        let changes: Vec<_> = changes.filter(|[before, after]| before != after).collect();
        assert!((220..290).contains(&changes.len()), "{}", changes.len());
        assert!(changes.iter().all(|[_, after]| *after == "n4"));
    }

    #[test]
    fn a_node_whose_app_is_down_leaves_the_ring_unless_all_apps_are() {
        assert_eq!(
            names(&view(1, &[Down, Failing, Passing]).ring_members),
            ["n2", "n3"]
        );
        assert_eq!(
            names(&view(1, &[Down, Down, Starting, Absent]).ring_members),
            ["n1", "n2"]
        );
    }

    #[test]
    fn a_request_without_a_key_prefers_the_local_app_while_it_is_in_the_ring() {
        assert_eq!(
            names(view(1, &[Failing, Passing, Down]).any_members()),
            ["n1", "n2"]
        );
        assert_eq!(
            names(view(1, &[Down, Passing, Down]).any_members()),
            ["n2", "n1"]
        );
        assert_eq!(names(view(1, &[Absent, Passing]).any_members()), ["n2"]);
    }

    #[test]
    fn two_members_with_one_id_both_own_keys_and_the_later_one_inherits_the_place() {
        let (mut old, mut new) = (profile(1, Passing), profile(2, Passing));
        new.id = old.id.clone();
        let both = view_of(1, vec![old.clone(), new.clone()]);
        assert!(both.members.iter().all(|member| both.share(member) > 0.4));
        old.status = Status::Draining;
        let replaced = view_of(2, vec![old, new]);
        assert_eq!(replaced.me.name.as_str(), "n1");
    }
}
