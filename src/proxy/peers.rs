//! Calls to other nodes, over HTTP/1.1 on authenticated [`raw`] connections.
//!
//! A request must never be repeated once an app may have seen it. So a peer first receives an
//! *offer*, which names the target but holds nothing of the request. It accepts only if it serves
//! that target and has connected to its app. The next request on the connection is then the real
//! one. Connections are reused, but never shared, so a stalled client holds up no other.
//!
//! | Call | Response |
//! | --- | --- |
//! | `OFFER /keys/HASH[/REFERRER]`, `OFFER /own`, `OFFER /any` | 204, or a refusal |
//! | `LOCATE /keys/HASH[/REFERRER]`, which no request follows | 204, or a refusal |
//! | `ASK /`, with a question about holds | 200 with its answer, or nil |
//! | `SURVEY /`, with an operator's survey | 200 with a report |
//! | `HANDOFF /`, with a message as JSON in `Handoff`, and any state as its body | 200 with a verdict, or nil |
//!
//! An offer's query is the request's origin, as `[ADDRESS],[CONNECTION]`, unless it is for a stream.
//! Without a connection, it has none. Other bodies are in `MessagePack`.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderName, LOCATION};
use hyper::{Request, Response, StatusCode};
use ringpost_base::config::millis;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::view::PeerId;
use ringpost_net::peer::{PeerGate, raw};
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::capacity::Capacity;
use crate::error::{Body, full, with_sources};
use crate::rules::headers::to_bytes;
use crate::rules::holds::handoff::Message;
use crate::rules::member::ProcessId;
use crate::rules::reuse::{Origin, Usage};
use crate::rules::target::{Key, Refusal, Target};
use crate::rules::view::Member;
use crate::socket::configure_peer;
use crate::upstream::{Pool, Upstream};

/// How long an unused connection to a peer is kept. A new one costs two more round trips and a TLS
/// handshake. The peer closes it after 75 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of idle connections to a peer, once either node is short of descriptors or ports.
const IDLE_WHEN_FULL: usize = 8;
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of new connections in progress to one peer. Further requests wait. A peer evicts
/// unfinished handshakes beyond a few hundred, which a wave of reconnecting clients would exceed.
const DIALS_MAX: usize = 64;
/// Maximum size of a question or an answer. A question can list a million keys twice, at 9 bytes.
const MESSAGE_BYTES_MAX: usize = 32 * 1024 * 1024;
const REMAINING_MS: HeaderName = HeaderName::from_static("remaining-ms");
const HANDOFF: HeaderName = HeaderName::from_static("handoff");
const REASON: HeaderName = HeaderName::from_static("reason");

/// What a peer wants.
#[derive(Debug)]
pub enum Call {
    Offer(Offer),
    /// The second field is the referrer, as in an offer.
    Locate(Key, Option<ProcessId>),
    Ask,
    Survey,
    /// The second field is the `Content-Type` of a state.
    Handoff(Box<Message>, Option<Bytes>),
}

/// What a node needs to know about a request in order to accept it.
#[derive(Debug, Clone, Copy)]
pub struct Offer {
    pub target: Target,
    /// The node that has just refused the request and named this one, if any.
    pub referrer: Option<ProcessId>,
    pub usage: Usage,
}

impl Call {
    fn to_request(&self, body: Bytes) -> Request<Body> {
        let of_key = |Key(hash): Key, referrer: &Option<ProcessId>| {
            // Enough for a query too. Writing to a string cannot fail.
            let mut path = String::with_capacity(128);
            let _ = write!(path, "/keys/{hash}");
            let _ = referrer.map(|ProcessId(referrer)| write!(path, "/{referrer}"));
            path
        };
        let mut request = Request::builder();
        let (method, path) = match self {
            Self::Offer(offer) => {
                let path = match &offer.target {
                    Target::Key(key) => of_key(*key, &offer.referrer),
                    Target::Own => "/own".to_owned(),
                    Target::Any => "/any".to_owned(),
                };
                match offer.usage {
                    Usage::Stream => ("OFFER", path),
                    Usage::Request(origin) => ("OFFER", with_origin(path, origin)),
                }
            }
            Self::Locate(key, referrer) => ("LOCATE", of_key(*key, referrer)),
            Self::Ask => ("ASK", "/".to_owned()),
            Self::Survey => ("SURVEY", "/".to_owned()),
            Self::Handoff(message, content_type) => {
                let json = serde_json::to_vec(message).expect("it is plain data");
                request = request.header(HANDOFF, json);
                if let Some(content_type) = content_type {
                    request = request.header(CONTENT_TYPE, &**content_type);
                }
                ("HANDOFF", "/".to_owned())
            }
        };
        let request = request.method(method).uri(path).body(full(body));
        request.expect("the path and the headers are valid")
    }

    /// Returns `None` if the request is not a valid call.
    pub fn parse<B>(request: &Request<B>) -> Option<Self> {
        let mut segments = request.uri().path().split('/').skip(1);
        let (kind, name) = (segments.next()?, segments.next().unwrap_or_default());
        let referrer = segments
            .next()
            .map(str::parse)
            .transpose()
            .ok()?
            .map(ProcessId);
        let key = || name.parse().ok().map(Key);
        let target = match (request.method().as_str(), kind) {
            ("OFFER", "keys") => Target::Key(key()?),
            ("OFFER", "own") => Target::Own,
            ("OFFER", "any") => Target::Any,
            ("LOCATE", "keys") => return Some(Self::Locate(key()?, referrer)),
            ("ASK", "") => return Some(Self::Ask),
            ("SURVEY", "") => return Some(Self::Survey),
            ("HANDOFF", "") => {
                let headers = request.headers();
                let message = serde_json::from_slice(headers.get(HANDOFF)?.as_bytes()).ok()?;
                let content_type = headers.get(CONTENT_TYPE).map(to_bytes);
                return Some(Self::Handoff(message, content_type));
            }
            _ => return None,
        };
        let usage = match request.uri().query() {
            Some(origin) => Usage::Request(parse_origin(origin)),
            None => Usage::Stream,
        };
        Some(Self::Offer(Offer {
            target,
            referrer,
            usage,
        }))
    }
}

fn with_origin(mut path: String, origin: Option<Origin>) -> String {
    path.push('?');
    let _ = origin
        .and_then(|it| it.address)
        .map(|it| write!(path, "{it}"));
    path.push(',');
    let _ = origin.map(|it| write!(path, "{}", it.connection));
    path
}

fn parse_origin(query: &str) -> Option<Origin> {
    let (address, connection) = query.split_once(',')?;
    Some(Origin {
        connection: connection.parse().ok()?,
        address: address.parse().ok(),
    })
}

/// Returns the response to an offer or a lookup.
pub fn encode_verdict(verdict: Result<(), Refusal>) -> Response<Body> {
    let status = |status| Response::builder().status(status);
    let explain = |code, reason: String| {
        status(code).header(REASON, reason.replace(|c: char| !c.is_ascii_graphic(), " "))
    };
    let response = match verdict {
        Ok(()) => status(StatusCode::NO_CONTENT),
        Err(Refusal::Elsewhere(node)) => {
            status(StatusCode::MISDIRECTED_REQUEST).header(LOCATION, node.0)
        }
        Err(Refusal::Releasing(remaining)) => {
            status(StatusCode::LOCKED).header(REMAINING_MS, millis(remaining) + 1)
        }
        Err(Refusal::NotNow(reason)) => explain(StatusCode::SERVICE_UNAVAILABLE, reason),
        Err(Refusal::Final(reason)) => explain(StatusCode::INSUFFICIENT_STORAGE, reason),
        Err(Refusal::OutOfRing) => status(StatusCode::GONE),
    };
    response
        .body(full(""))
        .expect("the headers are visible ASCII")
}

fn decode_verdict<B>(response: &Response<B>) -> Result<(), Refusal> {
    let header = |name| response.headers().get(name)?.to_str().ok();
    let refusal = match response.status() {
        StatusCode::NO_CONTENT => return Ok(()),
        StatusCode::MISDIRECTED_REQUEST => {
            let node = header(LOCATION).and_then(|id| id.parse().ok());
            node.map(ProcessId).map(Refusal::Elsewhere)
        }
        StatusCode::LOCKED => {
            let remaining_ms = header(REMAINING_MS).and_then(|ms| ms.parse::<u32>().ok());
            remaining_ms.map(|ms| Refusal::Releasing(Duration::from_millis(ms.into())))
        }
        StatusCode::SERVICE_UNAVAILABLE => header(REASON).map(|it| Refusal::NotNow(it.into())),
        StatusCode::INSUFFICIENT_STORAGE => header(REASON).map(|it| Refusal::Final(it.into())),
        StatusCode::GONE => Some(Refusal::OutOfRing),
        _ => None,
    };
    Err(refusal.unwrap_or_else(|| Refusal::NotNow(format!("it returned {}", response.status()))))
}

/// Reads the body of a call or of its response.
pub async fn read_message<T: DeserializeOwned>(body: Incoming) -> io::Result<T> {
    let body = Limited::new(body, MESSAGE_BYTES_MAX).collect().await;
    rmp_serde::from_slice(&body.map_err(io::Error::other)?.to_bytes()).map_err(io::Error::other)
}

/// The connections to other nodes.
pub struct Peers {
    gate: Arc<PeerGate>,
    capacity: Arc<Capacity>,
    by_process: Mutex<HashMap<ProcessId, Peer>>,
}

struct Peer {
    idle: Pool,
    dials: Arc<Semaphore>,
}

impl Peers {
    pub fn new(gate: Arc<PeerGate>, capacity: Arc<Capacity>) -> Self {
        Self {
            gate,
            capacity,
            by_process: Mutex::default(),
        }
    }

    /// Makes an offer or a lookup. If `peer` accepts, returns the connection, on which the request
    /// must follow an offer.
    pub async fn offer(&self, peer: &Member, call: &Call) -> Result<Upstream, Refusal> {
        let (upstream, response) = self.call(peer, call, Bytes::new()).await.map_err(|error| {
            Refusal::NotNow(format!(
                "cannot call it at {}: {}",
                peer.profile.address,
                with_sources(&error)
            ))
        })?;
        if let Err(refusal) = decode_verdict(&response) {
            self.keep(peer.process, upstream);
            if let Refusal::Final(_) = refusal {
                // The peer may be full, and each idle connection takes one of its descriptors.
                self.with(peer.process, |peer| peer.idle.limit(IDLE_WHEN_FULL));
            }
            return Err(refusal);
        }
        Ok(upstream)
    }

    /// Makes a call that has a body, and returns the body of its response.
    pub async fn exchange<T: DeserializeOwned>(
        &self,
        peer: &Member,
        call: &Call,
        body: Bytes,
    ) -> io::Result<T> {
        let (mut upstream, response) = self.call(peer, call, body).await?;
        let reply = upstream.during(read_message(response.into_body())).await?;
        self.keep(peer.process, upstream);
        Ok(reply)
    }

    async fn call(
        &self,
        peer: &Member,
        call: &Call,
        body: Bytes,
    ) -> io::Result<(Upstream, Response<Incoming>)> {
        let (idle, dials) = self.with(peer.process, |peer| {
            (peer.idle.take(drop), Arc::clone(&peer.dials))
        });
        // If the connection has broken since its last use, the peer may still be up.
        if let Some(mut upstream) = idle
            && let Ok(response) = upstream.send(call.to_request(body.clone())).await
        {
            return Ok((upstream, response));
        }
        let slot = self.capacity.count_outgoing(Some(peer.process));
        let _permit = dials.acquire().await;
        let (node, generation) = (peer.profile.id.clone(), peer.profile.generation);
        let connecting = raw::connect(
            &self.gate,
            PeerId { node, generation },
            &peer.profile.address,
        );
        let socket = configure_peer(Box::pin(connecting).await?)?;
        let mut upstream = Upstream::new(socket, slot).await?;
        let response = upstream.send(call.to_request(body)).await;
        let response = response.map_err(|error| io::Error::other(error.into_error()))?;
        Ok((upstream, response))
    }

    /// Keeps a connection for the next call.
    pub fn keep(&self, peer: ProcessId, upstream: Upstream) {
        self.with(peer, |peer| {
            peer.idle.put(upstream, Instant::now() + IDLE_TIMEOUT);
        });
    }

    /// Closes most idle connections, because their descriptors or ports are needed.
    pub fn make_room(&self) {
        for peer in locked(&self.by_process).values_mut() {
            peer.idle.limit(IDLE_WHEN_FULL);
        }
    }

    fn with<R>(&self, id: ProcessId, f: impl FnOnce(&mut Peer) -> R) -> R {
        f(locked(&self.by_process).entry(id).or_insert_with(|| Peer {
            idle: Pool::default(),
            dials: Arc::new(Semaphore::new(DIALS_MAX)),
        }))
    }

    /// Closes idle connections, and forgets the peers that are not in use. Never returns.
    pub async fn expire(&self) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            locked(&self.by_process).retain(|_, peer| {
                peer.idle.expire(Instant::now(), drop);
                !peer.idle.is_empty() || Arc::strong_count(&peer.dials) > 1
            });
        }
    }
}
