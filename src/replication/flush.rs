//! Holds back a response until its operation has been synced to enough disks, regardless of
//! `--sync`.
//!
//! Removals need this, because a crash must not resurrect removed data.

use ringpost_base::error::Outcome;
use ringpost_chat::{Millis, Offset, Process};

use super::message::{Attempt, ReplicaMessage};
use super::step::{Output, Step};

/// Time after which the outcome is unknown, because too few disks have answered.
const FLUSH_MS: Millis = 5000;

#[derive(Debug)]
struct FlushWaiter<T> {
    offset: Offset,
    to: T,
    since: Millis,
    /// The nodes that were asked, each with the attempt under which it follows. `None` is the
    /// owner.
    requested: Vec<(Option<Process>, Attempt)>,
    /// The nodes that have the operation on disk.
    flushed: Vec<Option<Process>>,
}

impl<T> FlushWaiter<T> {
    fn settle(self, outcome: Outcome) -> Output<T> {
        Output::Settled {
            to: self.to,
            copies: self.flushed.len().max(1),
            outcomes: vec![outcome],
            positions: Vec::new(),
        }
    }
}

/// The requests that wait for disks. Each waits for at most [`FLUSH_MS`], and delays no message.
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

    /// Lets `to` wait for the operation at `offset`. [`Self::advance`] has to follow.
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

    /// Stops counting the disk of a node whose replica the owner removes.
    pub fn remove_node(&mut self, node: Process) {
        for waiter in &mut self.0 {
            waiter
                .requested
                .retain(|(requested, _)| *requested != Some(node));
            waiter.flushed.retain(|flushed| *flushed != Some(node));
        }
    }

    /// Sends `Flush` to the nodes that have not got it yet, and answers the requests that are done
    /// or have timed out. `replicas` returns the followers that get the operation at an offset,
    /// with their attempts.
    pub fn advance(
        &mut self,
        step: &mut Step<'_, T>,
        committed: Option<Offset>,
        replicas: impl Fn(Offset) -> Vec<(Process, Attempt)>,
    ) {
        for mut waiter in std::mem::take(&mut self.0) {
            let offset = waiter.offset;
            if Some(offset) <= committed && waiter.flushed.len() >= step.min_copies {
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
                // A follower with a new attempt is asked again, because it ignores requests of the
                // old one.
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

    /// Ends all waits with an unknown outcome, because the owner stops.
    pub fn abandon(self) -> impl Iterator<Item = Output<T>> {
        self.0
            .into_iter()
            .map(|waiter| waiter.settle(Outcome::Unknown))
    }
}
