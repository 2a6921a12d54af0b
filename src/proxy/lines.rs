//! The gRPC streams on which this node sends its heartbeats.
//!
//! An address normally has one. While a call is unanswered, the next dials anew, because TCP's
//! backoff would double the length of an outage. But if the peer is merely slow, more dialing would
//! slow it further, so a call outlives its round, and its stream is then used again.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};

use ringpost_base::config::address::dialable_host;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::view::PeerId;
use ringpost_net::peer::channel::Channel;
use ringpost_net::peer::connection::Connector;
use ringpost_net::peer::{Failure, FailureKind, Found, PeerGate, endpoint, metadata};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

use crate::rules::failover::Failover;
use crate::rules::member::Address;
use crate::rules::roster::{Answer, Call, Reply};
use crate::wire::encode;
use crate::wire::proto::Frame;
use crate::wire::proto::roster_client::RosterClient;

/// A first answer lists a day's removals, at about 60 bytes each. This is for 50 in every second.
const ANSWER_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The streams to one address.
#[derive(Default)]
struct Slot {
    /// Those without a call in progress, of which the last has answered most recently.
    idle: Mutex<Vec<Line>>,
    /// Locked by the call that others should wait for, if there is one.
    turn: tokio::sync::Mutex<()>,
}

pub struct Lines {
    gate: Arc<PeerGate>,
    failover: Failover,
    slots: Mutex<HashMap<Address, Arc<Slot>>>,
}

struct Line {
    heartbeats: mpsc::Sender<Frame>,
    answers: Streaming<Frame>,
    connector: Connector,
    /// Keeps the connection open.
    _client: RosterClient<Channel>,
}

impl Lines {
    pub fn new(gate: Arc<PeerGate>, failover: Failover) -> Self {
        let slots = Mutex::default();
        Self {
            gate,
            failover,
            slots,
        }
    }

    /// Closes the streams to all addresses but those of these calls, which are sorted by address.
    pub fn retain(&self, calls: &[Call]) {
        locked(&self.slots)
            .retain(|address, _| calls.binary_search_by(|it| it.to.cmp(address)).is_ok());
    }

    /// Sends a heartbeat, and passes its outcome to `on_reply` by the end of the round.
    pub async fn call(&self, call: &Call, on_reply: impl FnOnce(Reply)) {
        let mut exchange = pin!(self.exchange(call));
        if let Ok(result) = timeout(self.failover.round(), &mut exchange).await {
            return on_reply(self.to_reply(call, result));
        }
        let silence = Status::deadline_exceeded("it does not respond");
        on_reply(self.to_reply(call, Err(silence)));
        let _ = timeout(self.failover.round(), exchange).await;
    }

    /// Also tells the seeds what has happened at the call's address.
    fn to_reply(&self, call: &Call, result: Result<(Answer, bool), Status>) -> Reply {
        let result = result.map_err(|status| self.explain(&status));
        if let Ok(address) = call.to.parse() {
            let found = result
                .as_ref()
                .map(|(Answer { from, .. }, is_alias)| Found {
                    peer: PeerId {
                        node: from.id.clone(),
                        generation: from.generation,
                    },
                    is_alias: *is_alias,
                });
            self.gate
                .seeds
                .record(address, &found.map_err(Clone::clone));
        }
        match result {
            Ok((answer, false)) => Reply::Answer(answer),
            Ok((answer, true)) => Reply::Alias(answer),
            Err(Failure { kind, reason }) => match kind {
                FailureKind::Unroutable | FailureKind::Silent => Reply::Silent,
                FailureKind::Refused => Reply::Refused,
                _ => Reply::Rejected(reason),
            },
        }
    }

    fn explain(&self, status: &Status) -> Failure {
        if status.code() != Code::Unimplemented {
            return self.gate.failure(status);
        }
        let reason = "it has no heartbeats, so it is Ringpost 0.6 or no node at all".to_owned();
        let kind = FailureKind::Rejected;
        Failure { kind, reason }
    }

    /// Returns the answer, and whether its sender advertises another address.
    async fn exchange(&self, call: &Call) -> Result<(Answer, bool), Status> {
        let slot = Arc::clone(locked(&self.slots).entry(call.to.clone()).or_default());
        let (patience, started) = (self.failover.beat() / 2, Instant::now());
        let mut idle = locked(&slot.idle).pop();
        if idle.is_none() {
            drop(timeout(patience, slot.turn.lock()).await);
            idle = locked(&slot.idle).pop();
        }
        let _turn = slot.turn.try_lock();
        let frame = Frame {
            data: encode(&call.heartbeat),
        };
        let mut reused = None;
        if let Some(mut line) = idle
            && line.heartbeats.try_send(frame.clone()).is_ok()
        {
            // If the stream has broken since its last use, only a new one tells why.
            reused = line.receive().await.ok().map(|answer| (line, answer));
        }
        let (line, answer) = match reused {
            Some(reused) => reused,
            None => Box::pin(self.dial(&call.to, frame)).await?,
        };
        let advertised = &answer.from.address;
        let is_alias = *advertised != call.to
            && call
                .to
                .parse()
                .ok()
                .is_none_or(|dialed| self.gate.seeds.is_alias(dialed, advertised));
        // A load balancer must get the chance to pick another node.
        let idle = &mut *locked(&slot.idle);
        if started.elapsed() < patience {
            idle.clear();
        }
        idle.extend((!is_alias).then_some(line));
        Ok((answer, is_alias))
    }

    async fn dial(&self, address: &str, first: Frame) -> Result<(Line, Answer), Status> {
        let connector = Connector::new(&self.gate, None);
        let client = RosterClient::new(Channel::new(&endpoint(address)?, connector.clone()));
        let mut client = client.max_decoding_message_size(ANSWER_BYTES_MAX);
        let (heartbeats, queue) = mpsc::channel(1);
        heartbeats.try_send(first).expect("the queue is empty");
        let mut request = Request::new(ReceiverStream::new(queue));
        metadata::set_caller(request.metadata_mut(), &self.gate.caller());
        let mut line = Line {
            heartbeats,
            answers: client.heartbeats(request).await?.into_inner(),
            connector,
            _client: client,
        };
        let answer = line.receive().await?;
        Ok((line, answer))
    }
}

impl Line {
    async fn receive(&mut self) -> Result<Answer, Status> {
        let frame = self.answers.message().await?;
        let frame = frame.ok_or_else(|| Status::unavailable("it has been fenced"))?;
        let answer: Answer = rmp_serde::from_slice(&frame.data).map_err(|error| {
            Status::failed_precondition(format!("its answer is invalid: {error}"))
        })?;
        if !self.connector.is_certified_as(answer.from.id.as_str()) {
            return Err(Status::permission_denied(
                "its certificate does not match its node ID",
            ));
        }
        dialable_host(&answer.from.address).map_err(|error| {
            Status::failed_precondition(format!("its peer address is invalid: {error}"))
        })?;
        Ok(answer)
    }
}
