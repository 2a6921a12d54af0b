//! The request that carries a batch of [commands](ringpost_chat::Command) to their owner.

use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_common::rpc::{Call, Payload, Rpc, checked, safe_integer};
use serde::{Deserialize, Deserializer, Serialize};

/// Maximum number of commands in a batch. The receiver starts all of them without yielding.
pub const BATCH_COMMANDS_MAX: usize = 256;

/// Executes commands for streams that the receiver owns. Replies with a result for each.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RunCommands {
    #[serde(deserialize_with = "bounded_batch")]
    pub commands: Vec<Call>,
    /// The receiver rejects [`Mode::Write`](ringpost_chat::Mode::Write) commands once its own wall
    /// clock has passed this time, in milliseconds since the Unix epoch.
    #[serde(deserialize_with = "safe_integer")]
    pub not_after_ms: u64,
}

/// A command's [`Rpc::Reply`], or the reason why it has none.
pub type CommandResult = Result<Payload, Outcome>;

impl Rpc for RunCommands {
    const NAME: &'static str = "run_commands";
    type Reply = Vec<CommandResult>;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

fn bounded_batch<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Call>, D::Error> {
    checked(deserializer, "batch", |all: &Vec<Call>| {
        all.len() <= BATCH_COMMANDS_MAX && all.iter().all(|call| call.stream.is_some())
    })
}
