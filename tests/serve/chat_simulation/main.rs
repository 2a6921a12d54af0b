//! Runs the partition simulation on the chat state, which covers its snapshots, retention, resume
//! logic and versions. See [`ringpost_partition_simulation`] for the faults and the invariants.
//!
//! ```sh
//! RINGPOST_SIM_RUNS=10000 cargo test --profile simulation --test chat_simulation
//! RINGPOST_SIM_SEED=7 cargo test --test chat_simulation -- --nocapture
//! ```

mod model;
mod workload;

mod scenarios {
    ringpost_partition_simulation::scenario_tests!(crate::workload::Chat);
}

#[test]
fn accepted_messages_survive_faults() {
    ringpost_partition_simulation::run_seeds::<workload::Chat>();
}
