//! Checks that all replicas of a partition are identical.

use ringpost_testkit::difference::difference;

use super::world::World;

impl World {
    pub fn check_replicas_are_equal(&mut self) {
        if let Some(violation) = self.replica_difference() {
            self.ledger.fail(violation);
        }
    }

    /// Compares every follower's replica with the owner's, and describes the first difference.
    pub fn replica_difference(&self) -> Option<String> {
        let nodes: Vec<_> = self
            .pids()
            .into_iter()
            .filter_map(|pid| Some((pid, &self.process(pid)?.router)))
            .collect();
        let mut violation = None;
        for (pid, owner) in &nodes {
            for id in owner.partitions() {
                owner.inspect_partition(id, |machine| {
                    let Some(replica) = machine.replica().filter(|_| machine.is_owner()) else {
                        return;
                    };
                    for (other, follower) in nodes.iter().filter(|(other, _)| other != pid) {
                        let difference =
                            follower.inspect_partition(id, |partition| difference(replica, partition.replica()?));
                        if let Some(difference) = difference {
                            violation.get_or_insert(format!(
                                "{pid:?} and {other:?} have different replicas of {id:?}: {difference}"
                            ));
                        }
                    }
                });
            }
        }
        violation
    }
}
