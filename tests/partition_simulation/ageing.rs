//! Long histories, in which everything gets old: the owners' sweeps, and the bound on all state at the end.

use ringpost::store::{
    Operation, PartitionLog, Process as Id, Retention, RetentionPolicy, StreamLimits, WhenFull,
};

use super::clients::MessageId;
use super::world::{PARTITIONS, World};

/// Maximum number of epochs in a copy whose past is forgotten: the root and the present one. An announcement has no more.
const EPOCHS_MAX: usize = 2;
/// Maximum number of points in a timeline, with the ages of these histories.
const POINTS_MAX: usize = 24;
/// Maximum length of a state machine's debug text without its budget and journal. It also bounds what no other check can
/// see, such as transfers, waiters and fields that are added later.
const TEXT_MAX: usize = 8000;

impl World {
    /// Drops what is too old from the partitions that a node serves, as its shards do.
    pub fn sweep(&mut self, node: Id) {
        let (now, plan) = (self.now, self.plan);
        let policy = RetentionPolicy {
            ids_ms: plan.ids / 1000,
            floors_ms: plan.age / 1000,
            marks_ms: plan.absence / 1000,
            longest_ms: plan.age / 1000,
            shortest_ms: plan.ids.min(plan.age).min(plan.absence) / 1000,
            node_bytes_max: usize::MAX,
            partitions: PARTITIONS,
        };
        let limits = StreamLimits {
            waiting_max: usize::MAX,
            waiting_bytes_max: usize::MAX,
            read_max: usize::MAX,
            read_bytes_max: usize::MAX,
            age_max_ms: plan.age / 1000,
            ids_max: usize::MAX,
            when_full: WhenFull::Refuse,
        };
        for partition in 0..PARTITIONS {
            let process = self.process(node).expect("running");
            let machine = &process.partitions[partition];
            let may_forget = machine.may_forget(&process.members(now, partition));
            let retention = &mut process.retention[partition];
            let served = machine.served();
            let Some((copy, committed)) = served.filter(|(it, _)| !it.is_empty() || it.has_past())
            else {
                *retention = Retention::default();
                continue;
            };
            if !retention.is_due(now / 1000) {
                continue;
            }
            let sweep =
                retention.sweep(now / 1000, copy, committed, &policy, may_forget, |_| limits);
            let expired = sweep
                .operations
                .iter()
                .filter_map(|operation| match operation {
                    Operation::Drop { stream, through } => {
                        Some(copy.messages(stream).take_while(|it| it.offset <= *through))
                    }
                    _ => None,
                });
            let expired: Vec<MessageId> = expired.flatten().map(MessageId::of).collect();
            if let Some(id) = expired.iter().find(|id| !self.may_have_expired(**id)) {
                return self.fail(format!("expired too early: {id:?}"));
            }
            for operation in sweep.operations {
                self.apply(node, partition, &operation);
            }
        }
    }

    /// Returns whether a message has reached its maximum age.
    pub fn may_have_expired(&self, id: MessageId) -> bool {
        // Nodes count whole milliseconds.
        self.made_at(id) + self.plan.age <= self.now + 1000
    }

    /// Checks that nothing is left of a long history but the keyed entries that have a value.
    pub fn check_nothing_is_left(&mut self) {
        let mut wrong = None;
        for process in self.processes.values() {
            let mut bytes = 0;
            for (partition, machine) in process.partitions.iter().enumerate() {
                let shared =
                    format!("{:?}", process.budget).len() + format!("{:?}", process.journal).len();
                let text = format!("{machine:?}").len().saturating_sub(2 * shared);
                let left = match machine.copy() {
                    _ if machine.all_copies().count() > 1 => Some("a copy set aside"),
                    _ if text > TEXT_MAX => Some("a large state machine"),
                    copy => copy.and_then(what_is_left),
                };
                if let Some(left) = left {
                    let meta = machine.copy().map(|it| (&it.branch, it.snapshot_meta()));
                    wrong = Some(format!(
                        "{left} at the end: p{partition} {:?} {text} {meta:?}",
                        process.id
                    ));
                }
                let entries = machine
                    .all_copies()
                    .flat_map(|copy| copy.keyed_entries(None));
                bytes += entries.map(|entry| entry.size()).sum::<usize>();
            }
            let usage = process.budget.usage();
            if usage.total() != bytes {
                wrong.get_or_insert(format!(
                    "memory is counted at the end: {:?} {usage:?}",
                    process.id
                ));
            }
        }
        if let Some(wrong) = wrong {
            self.fail(wrong);
        }
    }

    /// Ends all processes, and checks that their copies give back all memory that they have counted.
    pub fn check_budgets(&mut self) {
        for process in std::mem::take(&mut self.processes).into_values() {
            drop(process.partitions);
            let usage = process.budget.usage();
            if usage.total() > 0 {
                self.fail(format!(
                    "memory is counted without a copy: {:?} {usage:?}",
                    process.id
                ));
            }
        }
    }
}

/// Names something in a copy that should be forgotten by now.
fn what_is_left(copy: &PartitionLog) -> Option<&'static str> {
    let meta = copy.snapshot_meta();
    let mut entries = copy.keyed_entries(None);
    let all = [
        ("messages", !meta.streams.is_empty()),
        ("ids", !copy.first_ids(1, |_| true).is_empty()),
        ("floors", !meta.floors.is_empty()),
        ("marks", entries.any(|it| it.state.value.is_mark())),
        ("merged branches", !meta.forks.is_empty()),
        ("epochs", copy.history().0.len() > EPOCHS_MAX),
        ("a long timeline", meta.timeline.0.len() > POINTS_MAX),
    ];
    all.into_iter()
        .find(|(_, is_left)| *is_left)
        .map(|(what, _)| what)
}
