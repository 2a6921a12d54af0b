//! Faults and operator mistakes, with real processes, real Raft and real data directories.
//!
//! Two properties are checked from the outside:
//!
//! - **Safety** ([`inboxes`]). Unless an operator has accepted its loss, an accepted message is
//!   either served or reported unavailable. It is served again once the directories are back.
//! - **Liveness** ([`scenario::Scenario::assert_live`]). A healthy majority accepts writes while
//!   the fault lasts, and a node that reports ready can serve.
//!
//! [`seeded`] combines faults at random. The other tests each demonstrate one rule. A failed test
//! keeps its logs and data directories, and prints their path.
#![cfg(target_os = "linux")]

mod directories;
mod identity;
mod inboxes;
mod liveness;
mod scenario;
mod seeded;
