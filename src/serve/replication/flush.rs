//! Holds back a response until its operation has been synced to enough disks, regardless of
//! `--sync`.
//!
//! Deletions need this, because a crash must not resurrect deleted data.

use ringpost_common::error::Outcome;
use ringpost_map::epoch::{Offset, Process};

use crate::message::{Attempt, ReplicaMessage};
use crate::state_machine::{Millis, StateMachine};
use crate::step::{Output, Step};

/// How long to wait for enough disks before reporting an unknown outcome.
const FLUSH_MS: Millis = 5000;

#[derive(Debug)]
struct FlushWaiter<T> {
    offset: Offset,
    to: T,
    since: Millis,
    /// The nodes that were asked to flush, each with its attempt at the time. `None` is the owner.
    requested: Vec<(Option<Process>, Attempt)>,
    /// The nodes that have the operation on disk.
    flushed: Vec<Option<Process>>,
}

impl<T> FlushWaiter<T> {
    fn settle<S: StateMachine>(self, outcome: Outcome) -> Output<S, T> {
        Output::Settled {
            to: self.to,
            replicas: self.flushed.len().max(1),
            outcomes: vec![outcome],
            positions: Vec::new(),
        }
    }
}

/// The requests that are waiting for disks. Each waits at most [`FLUSH_MS`], and blocks no others.
#[derive(Debug)]
pub(super) struct Flushes<T>(Vec<FlushWaiter<T>>);

impl<T> Default for Flushes<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Flushes<T> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Makes `to` wait for the operation at `offset`. Call [`Self::advance`] afterward.
    pub fn add(&mut self, now: Millis, to: T, offset: Offset) {
        self.0.push(FlushWaiter {
            offset,
            to,
            since: now,
            requested: Vec::new(),
            flushed: Vec::new(),
        });
    }

    /// Handles [`ReplicaMessage::Flushed`]. `from` is `None` for the owner itself.
    pub fn flushed(&mut self, from: Option<Process>, attempt: Attempt, offset: Offset) {
        for waiter in self.0.iter_mut().filter(|waiter| waiter.offset == offset) {
            if waiter.requested.contains(&(from, attempt)) && !waiter.flushed.contains(&from) {
                waiter.flushed.push(from);
            }
        }
    }

    /// Stops counting the disk of a node whose replica is being dropped.
    pub fn remove_node(&mut self, node: Process) {
        for waiter in &mut self.0 {
            waiter
                .requested
                .retain(|(requested, _)| *requested != Some(node));
            waiter.flushed.retain(|flushed| *flushed != Some(node));
        }
    }

    /// Sends any outstanding `Flush` messages, and settles the requests that have completed or
    /// timed out. `replicas` returns the followers that store a given offset, with their attempts.
    pub fn advance<S: StateMachine>(
        &mut self,
        step: &mut Step<'_, S, T>,
        committed: Option<Offset>,
        replicas: impl Fn(Offset) -> Vec<(Process, Attempt)>,
    ) {
        for mut waiter in std::mem::take(&mut self.0) {
            let offset = waiter.offset;
            if Some(offset) <= committed && waiter.flushed.len() >= step.min_replicas {
                step.out.push(waiter.settle(Outcome::Done));
                continue;
            }
            if step.now >= waiter.since + FLUSH_MS {
                step.out.push(waiter.settle(Outcome::Unknown));
                continue;
            }
            let replicas = replicas(offset)
                .into_iter()
                .map(|(node, attempt)| (Some(node), attempt));
            for (to, attempt) in replicas.chain([(None, 0)]) {
                // A follower ignores requests from earlier attempts, so ask again after each new
                // one.
                if waiter.requested.contains(&(to, attempt)) {
                    continue;
                }
                waiter.requested.push((to, attempt));
                match to {
                    Some(replica) => step.send(replica, ReplicaMessage::Flush { attempt, offset }),
                    None => step.out.push(Output::Flush {
                        to,
                        attempt,
                        offset,
                    }),
                }
            }
            self.0.push(waiter);
        }
    }

    /// Settles all requests with an unknown outcome, because the owner has stopped or stalled.
    pub fn abandon<S: StateMachine>(self) -> impl Iterator<Item = Output<S, T>> {
        self.0
            .into_iter()
            .map(|waiter| waiter.settle(Outcome::Unknown))
    }
}
