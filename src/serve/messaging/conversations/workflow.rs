//! Workflows, which combine [`Command`]s into the operations that clients and backends request.
//!
//! A workflow runs on the node that received the request, as a sequence of *rounds*. A round sends
//! commands of one type to their owners, retries each until it has a definite result or the round's
//! deadline passes, and then hands the results to a closure that returns the next round.

use std::fmt;
use std::time::Duration;

use ringpost_chat::{Command, Mode};
use ringpost_common::error::Outcome;
use ringpost_common::rpc::Call;
use ringpost_protocol::link::commands::CommandResult;

use crate::subsystem::Context;

/// Takes the results so far, and returns the next round, if any.
type Step<T> = Box<dyn FnOnce(&Context<'_>, T) -> Option<Round> + Send + Sync>;

/// The next step of a workflow. It needs no shared state, so the router runs it without a lock.
pub struct Workflow(Step<()>);

impl Workflow {
    /// Creates a workflow. `start` returns its first round, or `None` if it has already finished.
    pub fn new(start: impl FnOnce(&Context<'_>) -> Option<Round> + Send + Sync + 'static) -> Self {
        Self(Box::new(|ctx, ()| start(ctx)))
    }

    /// Returns the next round, or `None` if the workflow has finished.
    pub fn advance(self, ctx: &Context<'_>) -> Option<Round> {
        self.0(ctx, ())
    }

    /// Applies [`Round::fail_fast`] to the first round.
    pub(super) fn fail_fast(self) -> Self {
        Self::new(|ctx| self.advance(ctx).map(Round::fail_fast))
    }
}

impl fmt::Debug for Workflow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Workflow")
    }
}

/// Commands of one type, and how to send them.
#[derive(Debug)]
pub struct Commands {
    pub(super) calls: Vec<Call>,
    pub(super) mode: Mode,
    pub(super) deadline: Duration,
    /// Do not retry after an owner has reported that its partition is unavailable until absent
    /// nodes return.
    pub(super) fails_fast: bool,
}

impl Commands {
    pub(super) fn new<C: Command>(
        commands: impl IntoIterator<Item = C>,
        deadline: Duration,
    ) -> Self {
        Self {
            calls: commands.into_iter().map(Call::new).collect(),
            mode: C::MODE,
            deadline,
            fails_fast: false,
        }
    }
}

/// Commands that are sent together, and the rest of their workflow.
#[derive(Debug)]
pub struct Round {
    pub(super) commands: Commands,
    pub(super) then: Continue,
}

/// Resumes a workflow with a round's results.
pub(super) struct Continue(Step<Vec<CommandResult>>);

impl Continue {
    pub fn with(self, results: Vec<CommandResult>) -> Workflow {
        Workflow::new(move |ctx| self.0(ctx, results))
    }
}

impl fmt::Debug for Continue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Continue")
    }
}

impl Round {
    /// Creates a round. `then` receives one result per command, in order. A command that timed out
    /// has [`Outcome::Unknown`] if it may have been executed, and [`Outcome::Unreachable`]
    /// otherwise.
    pub fn all<C: Command>(
        commands: impl IntoIterator<Item = C>,
        deadline: Duration,
        then: impl FnOnce(&Context<'_>, Vec<Result<C::Reply, Outcome>>) -> Option<Self>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        let decode = |result: CommandResult| result?.into_value().map_err(|_| Outcome::Unknown);
        Self {
            commands: Commands::new(commands, deadline),
            then: Continue(Box::new(move |ctx, results| {
                then(ctx, results.into_iter().map(decode).collect())
            })),
        }
    }

    /// Like [`Self::all`], for a single command.
    pub fn one<C: Command>(
        command: C,
        deadline: Duration,
        then: impl FnOnce(&Context<'_>, Result<C::Reply, Outcome>) -> Option<Self>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self::all([command], deadline, |ctx, mut results| {
            then(ctx, results.pop().expect("each command has a result"))
        })
    }

    /// Makes the round give up on a command whose partition is known to be unavailable, instead of
    /// retrying it until the deadline.
    #[must_use]
    pub fn fail_fast(mut self) -> Self {
        self.commands.fails_fast = true;
        self
    }
}
