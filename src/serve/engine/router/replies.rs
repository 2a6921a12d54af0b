//! Destinations for responses that leave the router: a local caller or a peer connection.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use ringpost_base::util::lock::locked;
use ringpost_common::error::Outcome;
use ringpost_common::rpc::{Call, DecodeError, Rpc};
use ringpost_messaging::limits::cpu::CpuCounter;
use ringpost_messaging::subsystem::{Caller, Response};
use ringpost_protocol::link::Reply;

/// Decodes a call to `R`, and returns the response that `handler` produces for it.
pub(super) fn respond_to<R: Rpc>(
    call: &Call,
    handler: impl FnOnce(R) -> Result<R::Reply, Outcome>,
) -> Result<Response, DecodeError> {
    call.decode().map(handler).map(Response::of::<R>)
}

/// A recipient of a response outside the router. It is safe to reply while holding any lock.
#[derive(Debug)]
pub enum ReplyTo {
    /// The request needs no reply.
    Nobody,
    /// Another node.
    Peer {
        replies: Arc<ReplyQueue>,
        /// The request's sequence number on its connection.
        seq: u64,
        /// Accumulates a metered request's CPU time, which is reported in the reply.
        cpu: Option<CpuCounter>,
        /// Whether a `Done` can wait for the next reply or [flush](ReplyQueue::flush).
        may_defer: bool,
    },
    /// A task or client on this node.
    Caller(Caller<Response>),
}

impl ReplyTo {
    /// Sends the response.
    pub fn respond(self, response: Response) {
        match self {
            Self::Nobody => {}
            Self::Peer {
                replies,
                seq,
                cpu,
                may_defer,
            } => {
                let reply = Reply::new(seq, response.outcome, response.body);
                if may_defer && reply.outcome == Outcome::Done {
                    locked(&replies.replies).push((reply, cpu));
                } else {
                    replies.push(reply, cpu);
                }
            }
            Self::Caller(caller) => caller.respond(response),
        }
    }
}

/// The pending replies for one peer connection. While too many are queued, the peer's requests are
/// not read.
#[derive(Debug, Default)]
pub struct ReplyQueue {
    /// Each CPU counter is only read when its reply is taken, because the reply may be queued while
    /// the measurement is still running.
    replies: Mutex<Vec<(Reply, Option<CpuCounter>)>>,
    /// Whether the replies are to be sent now. Otherwise, there are only deferred ones.
    is_due: AtomicBool,
    sender: AtomicWaker,
}

impl ReplyQueue {
    /// Queues a reply, unless its sequence number is 0, which means that none was requested.
    pub fn push(&self, reply: Reply, cpu: Option<CpuCounter>) {
        if reply.seq != 0 {
            locked(&self.replies).push((reply, cpu));
            self.flush();
        }
    }

    /// Has all queued replies sent, including the deferred ones.
    pub fn flush(&self) {
        if self.count() > 0 {
            self.is_due.store(true, Ordering::Release);
            self.sender.wake();
        }
    }

    /// Returns the number of queued replies.
    pub fn count(&self) -> usize {
        locked(&self.replies).len()
    }

    /// Takes all queued replies, unless they are all deferred.
    pub fn take(&self) -> Vec<Reply> {
        if !self.is_due.swap(false, Ordering::AcqRel) {
            return Vec::new();
        }
        let queued = std::mem::take(&mut *locked(&self.replies));
        let with_cpu = |(reply, cpu): (Reply, Option<CpuCounter>)| Reply {
            cpu_us: cpu.map_or(0, |cpu| cpu.take_us()),
            ..reply
        };
        queued.into_iter().map(with_cpu).collect()
    }

    /// Like [`Self::take`], but registers the caller to be woken if there are none.
    pub fn poll_take(&self, cx: &Context<'_>) -> Poll<Vec<Reply>> {
        self.sender.register(cx.waker());
        unless_empty(self.take())
    }
}

/// Returns `Pending` if `items` is empty, and `Ready` otherwise.
pub fn unless_empty<T>(items: Vec<T>) -> Poll<Vec<T>> {
    if items.is_empty() {
        return Poll::Pending;
    }
    Poll::Ready(items)
}
