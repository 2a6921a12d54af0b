//! Where the answer to a request goes: to a task of this node, or back over the connection of a peer.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use tokio::sync::oneshot;

use crate::error::Outcome;
use crate::link::{Answer, Reply};
use crate::util::lock::locked;

/// Where the answer to a request goes.
#[derive(Debug)]
pub enum ReplyTo {
    Task(oneshot::Sender<(Outcome, Answer)>),
    /// Another node, with the queue for the answer and the number of the request on that connection.
    Peer(Arc<ReplyQueue>, u64),
    Callback(Callback),
}

impl ReplyTo {
    /// Sends the answer.
    pub fn answer(self, outcome: Outcome, answer: Answer) {
        match self {
            // A task may have stopped waiting.
            Self::Task(reply_to) => drop(reply_to.send((outcome, answer))),
            Self::Peer(replies, seq) => replies.push(seq, outcome, answer),
            Self::Callback(callback) => callback.call(outcome, answer),
        }
    }
}

/// A function that takes an answer. It may be called under the lock of a shard.
pub struct Callback(Box<dyn FnOnce(Outcome, Answer) + Send + Sync>);

impl Callback {
    /// Wraps the function.
    pub fn new(handle: impl FnOnce(Outcome, Answer) + Send + 'static) -> Self {
        // The lock is never taken. It lets the parts of a request share their receiver.
        let handle = Mutex::new(handle);
        Self(Box::new(move |outcome, answer| {
            handle.into_inner().unwrap_or_else(PoisonError::into_inner)(outcome, answer);
        }))
    }

    /// Calls the function.
    pub fn call(self, outcome: Outcome, answer: Answer) {
        self.0(outcome, answer);
    }
}

impl fmt::Debug for Callback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Callback")
    }
}

/// The answers to one connection of a peer. While too many wait, the peer's requests are not read.
#[derive(Debug, Default)]
pub struct ReplyQueue {
    replies: Mutex<Vec<Reply>>,
    sender: AtomicWaker,
}

impl ReplyQueue {
    /// Queues an answer. Requests with number 0 need none.
    pub fn push(&self, seq: u64, outcome: Outcome, answer: Answer) {
        if seq != 0 {
            locked(&self.replies).push(Reply {
                seq,
                outcome,
                answer,
            });
            self.sender.wake();
        }
    }

    /// Returns the number of answers that wait.
    pub(crate) fn len(&self) -> usize {
        locked(&self.replies).len()
    }

    /// Takes all answers that wait.
    pub fn take(&self) -> Vec<Reply> {
        std::mem::take(&mut *locked(&self.replies))
    }

    /// Like [`Self::take`]. If there are none, wakes the caller when there are some.
    pub fn poll_take(&self, cx: &Context<'_>) -> Poll<Vec<Reply>> {
        self.sender.register(cx.waker());
        unless_empty(self.take())
    }
}

/// Returns the items as ready, unless there are none.
pub fn unless_empty<T>(items: Vec<T>) -> Poll<Vec<T>> {
    if items.is_empty() {
        return Poll::Pending;
    }
    Poll::Ready(items)
}
