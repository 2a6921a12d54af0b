//! Stateright models of the protocol in `docs/internals/replication.md`.
//!
//! The model checker visits every state that a small cluster can reach, under every ordering of
//! events, and checks the invariants in each state. The models have no clocks: anything that a
//! timeout can trigger may happen at any moment. The results therefore hold for arbitrary pauses
//! and false suspicions.
//!
//! Each model also has *planted bugs*, each of which omits one rule. Their tests show that the rule
//! is necessary and that the checks can fail. Run them with `--nocapture` to print a
//! counterexample.

#![cfg(test)]

mod bootstrap;
mod check;
mod in_sync;
mod set;
