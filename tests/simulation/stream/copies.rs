//! Checks that all copies of a partition are equal.

use ringpost_testkit::difference::difference;

use super::world::World;

impl World {
    /// Compares the replicas of all partitions with the copies of their owners.
    pub fn check_copies_are_equal(&mut self) {
        let nodes = self.pids().into_iter();
        let nodes: Vec<_> = nodes
            .filter_map(|pid| Some((pid, &self.process(pid)?.router)))
            .collect();
        let mut wrong = None;
        for (pid, owner) in &nodes {
            for id in owner.partitions() {
                owner.look_at(id, |machine| {
                    let Some(copy) = machine.copy().filter(|_| machine.is_owner()) else {
                        return;
                    };
                    for (other, replica) in nodes.iter().filter(|(other, _)| other != pid) {
                        let difference =
                            replica.look_at(id, |replica| difference(copy, replica.copy()?));
                        if let Some(difference) = difference {
                            wrong.get_or_insert(format!(
                                "{pid:?} and {other:?} have different copies of {id:?}: {difference}"
                            ));
                        }
                    }
                });
            }
        }
        if let Some(wrong) = wrong {
            self.ledger.fail(wrong);
        }
    }
}
