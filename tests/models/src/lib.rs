//! Models of the rules in `docs/concepts/replication.md`. A model checker visits every state that a small cluster can reach under
//! these rules, with any order of events, and checks the promises in each state.
//!
//! The models have no clocks: whatever a timeout may cause can happen at any moment. So what holds here holds for any pause
//! and any wrong suspicion. Each model also has *planted bugs*, which each leave out one rule. Their tests show that the rule is
//! needed, and that the checks can fail. With `--nocapture` they print a sequence of events that goes wrong.

#![cfg(test)]

mod bootstrap;
mod check;
mod in_sync;
mod set;
