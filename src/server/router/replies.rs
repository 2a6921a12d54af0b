//! Where a response leaves the router: to a caller on this node, or back over the connection of a peer.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use ringpost_base::util::lock::locked;
use ringpost_messaging::limits::cpu::CpuCounter;
use ringpost_messaging::subsystem::{Caller, Response};
use ringpost_protocol::link::Reply;

/// Someone outside the router who waits for a response. It may be answered under any lock.
#[derive(Debug)]
pub enum ReplyTo {
    /// The request needs no reply.
    Nobody,
    /// Another node.
    Peer {
        replies: Arc<ReplyQueue>,
        /// The number of the request on its connection.
        seq: u64,
        /// Collects the CPU time of a metered request, which the reply reports.
        cpu: Option<CpuCounter>,
    },
    /// A task or a client of this node.
    Caller(Caller<Response>),
}

impl ReplyTo {
    /// Sends the response.
    pub fn answer(self, response: Response) {
        match self {
            Self::Nobody => {}
            Self::Peer { replies, seq, cpu } => {
                replies.push(Reply::new(seq, response.outcome, response.answer), cpu);
            }
            Self::Caller(caller) => caller.answer(response),
        }
    }
}

/// The answers to one connection of a peer. While too many wait, the peer's requests are not read.
#[derive(Debug, Default)]
pub struct ReplyQueue {
    /// A counter is read only when its reply is taken, because a reply may be queued from within
    /// the measurement.
    replies: Mutex<Vec<(Reply, Option<CpuCounter>)>>,
    sender: AtomicWaker,
}

impl ReplyQueue {
    /// Queues an answer. Requests with number 0 need none.
    pub(crate) fn push(&self, reply: Reply, cpu: Option<CpuCounter>) {
        if reply.seq != 0 {
            locked(&self.replies).push((reply, cpu));
            self.sender.wake();
        }
    }

    /// Returns the number of answers that wait.
    pub(crate) fn len(&self) -> usize {
        locked(&self.replies).len()
    }

    /// Takes all answers that wait.
    pub fn take(&self) -> Vec<Reply> {
        let queued = std::mem::take(&mut *locked(&self.replies));
        let with_cpu = |(reply, cpu): (Reply, Option<CpuCounter>)| Reply {
            cpu_us: cpu.map_or(0, |cpu| cpu.take_us()),
            ..reply
        };
        queued.into_iter().map(with_cpu).collect()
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
