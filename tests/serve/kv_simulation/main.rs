//! Runs the partition simulation on a key-value store, which tests replication without chat.

mod planted_bugs;
mod store;
mod workload;

mod scenarios {
    ringpost_partition_simulation::scenario_tests!(crate::workload::KeyValue);
}

#[test]
fn accepted_messages_survive_faults() {
    ringpost_partition_simulation::run_seeds::<workload::KeyValue>();
}

#[test]
fn every_scenario_has_a_test() {
    let source = include_str!("../partition_simulation/scenarios.rs");
    for definition in source.split("\npub fn ").skip(1) {
        let (name, _) = definition.split_once('<').unwrap();
        let is_listed = source.lines().any(|line| line.trim() == name);
        assert!(is_listed, "add {name} to `scenario_tests`");
    }
}
