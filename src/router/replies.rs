//! Where a response leaves the router: to a caller on this node, or back over the connection of a peer.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;

use crate::error::Outcome;
use crate::link::{Answer, Reply};
use crate::subject::{Caller, Response};
use crate::util::lock::locked;

/// Someone outside the router who waits for a response. It may be answered under any lock.
#[derive(Debug)]
pub enum ReplyTo {
    /// The request needs no reply.
    Nobody,
    /// Another node, with the queue for the reply and the number of the request on that connection.
    Peer(Arc<ReplyQueue>, u64),
    /// A task or a client of this node.
    Caller(Caller<Response>),
}

impl ReplyTo {
    /// Sends the response.
    pub fn answer(self, response: Response) {
        match self {
            Self::Nobody => {}
            Self::Peer(replies, seq) => replies.push(seq, response.outcome, response.answer),
            Self::Caller(caller) => caller.answer(response),
        }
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
    pub(crate) fn push(&self, seq: u64, outcome: Outcome, answer: Answer) {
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
