//! Self-checking client workloads that keep running while a test disrupts the cluster.

mod conversations;
mod fleet;
mod readers;
mod user;

pub use conversations::{Conversations, Soak, Text};
pub use fleet::{Fleet, Sends};
pub use readers::Readers;
