//! The API over HTTP.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderMap};
use serde::Serialize;

use super::{Admin, Answer, json, set_retry_after};
use crate::error::ErrorCode;
use crate::id::{NodeId, UserId, ZoneName};
use crate::partition::Availability;
use crate::protocol::Receipt;
use crate::protocol::api::order::{Item, Order, Refused, parse};
use crate::protocol::api::user::{IdempotencyKey, Removal};
use crate::protocol::api::{Fault, bad, body_bytes_max, reply};
use crate::ring::view::MemberState;
use crate::util::json::to_vec;
use crate::util::trace::TraceContext;
use crate::websocket::handshake::single;

/// The id of a message, if it is valid, and the receipt.
pub(super) type Outcome = (Option<String>, Receipt);

/// The reply to `GET /v1/cluster`.
#[derive(Serialize)]
struct Cluster<'a> {
    node: &'a str,
    digest: String,
    sessions: u64,
    guests: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    coordinator: Option<&'a str>,
    voters: Vec<&'a str>,
    majority: bool,
    /// The members of the map that are not live.
    absent: Vec<&'a str>,
    partitions: Partitions<'a>,
    members: Vec<Member<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    failed_seeds: Vec<FailedSeed>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// See [`Availability`].
#[derive(Serialize)]
struct Partitions<'a> {
    total: usize,
    unavailable: usize,
    waiting_for: BTreeMap<&'a str, usize>,
    copying: BTreeMap<&'a str, usize>,
}

impl<'a> Partitions<'a> {
    fn new(counts: &'a Availability) -> Self {
        let by_name = |counts: &'a BTreeMap<NodeId, usize>| -> BTreeMap<&'a str, usize> {
            (counts.iter().map(|(node, count)| (node.as_str(), *count))).collect()
        };
        Self {
            total: counts.total,
            unavailable: counts.unavailable,
            waiting_for: by_name(&counts.waiting_for),
            copying: by_name(&counts.copying),
        }
    }
}

#[derive(Serialize)]
struct Member<'a> {
    id: &'a str,
    generation: u64,
    state: &'static str,
    draining: bool,
    url: &'a str,
    peer: &'a str,
    weight: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    zone: Option<&'a str>,
    share: f64,
    under_replicated: u64,
}

#[derive(Serialize)]
struct FailedSeed {
    reason: String,
    seed: String,
}

impl Admin {
    /// `POST /v1/send`: sends one message or a list, and waits for the receipts.
    pub(super) async fn send(&self, request: &Request<()>, body: &mut Incoming) -> Answer {
        check_content_type(request)?;
        let trace = trace_of(request.headers());
        let body = self.body(body).await?;
        Ok(match parse(&body, self.message_bytes_max)? {
            Order::One(item) => {
                let (id, receipt) = self.send_one(item, trace).await;
                let body = reply::receipt(id.as_deref(), &receipt);
                let mut response = json(reply::status(&receipt), body);
                set_retry_after(&mut response, receipt.retry_after());
                response
            }
            Order::Many(items) => json(200, reply::receipts(&self.send_all(items, trace).await)),
        })
    }

    /// Closes the sessions of a user on all nodes, and returns their number.
    pub(super) async fn disconnect(&self, user: &UserId) -> Result<u64, Fault> {
        let message = "a node has not answered; the sessions on all others are closed";
        let closed = self.service.disconnect(user).await;
        closed.map_err(|code| Fault::new(code, message))
    }

    /// Removes stored messages and returns their number.
    pub(super) async fn remove(
        &self,
        removal: &Removal,
        key: Option<&IdempotencyKey>,
    ) -> Result<u64, Fault> {
        let message = "a node has not answered; its messages may still be there, those of all others are removed";
        let removed = self.service.remove(removal, key).await;
        removed.map_err(|code| Fault::new(code, message))
    }

    /// Compacts the data directories of all nodes, and returns the ids of these.
    pub(super) async fn compact(&self) -> Result<Vec<String>, Fault> {
        let message = "a node has not answered, or its disk has failed; all others have compacted their files";
        let nodes = self.service.compact().await;
        let nodes = nodes.map_err(|code| Fault::new(code, message))?;
        Ok(nodes.iter().map(ToString::to_string).collect())
    }

    /// Like [`Self::send_all`], for one message.
    pub(super) async fn send_one(
        &self,
        item: Result<Item<'_>, Refused>,
        trace: Option<TraceContext>,
    ) -> Outcome {
        self.send_all(vec![item], trace).await.swap_remove(0)
    }

    /// Sends the messages of a call that are not refused already, or under overload none. Returns the outcome of each.
    pub(super) async fn send_all(
        &self,
        items: Vec<Result<Item<'_>, Refused>>,
        trace: Option<TraceContext>,
    ) -> Vec<Outcome> {
        let valid = items.iter().flatten().map(|item| (&item.from, &item.send));
        let overload = self.service.admit(valid).err();
        let sent = items.into_iter().map(|item| match (item, &overload) {
            (Ok(item), Some(refusal)) => {
                let refused = (Some(item.send.id.into_owned()), refusal.clone().into());
                self.begin_send(Err(refused), trace)
            }
            (item, _) => self.begin_send(item, trace),
        });
        join_all(sent).await
    }

    /// Sends a message at once, unless it is already refused. The future waits for the receipt.
    fn begin_send(
        &self,
        item: Result<Item<'_>, Refused>,
        trace: Option<TraceContext>,
    ) -> impl Future<Output = Outcome> + use<> {
        let sent = item.map(|Item { from, send }| {
            let id = send.id.clone().into_owned();
            (id, self.service.send(&from, &send, trace))
        });
        async move {
            match sent {
                Ok((id, receipt)) => {
                    let receipt = receipt.await.unwrap_or_else(|_| ErrorCode::Unknown.into());
                    (Some(id), receipt.receipt)
                }
                Err((
                    id,
                    Fault {
                        code,
                        message,
                        retry_after,
                        ..
                    },
                )) => {
                    let message = message.into();
                    (
                        id,
                        Receipt::Failed {
                            code,
                            message,
                            retry_after,
                        },
                    )
                }
            }
        }
    }

    /// `GET /v1/cluster`: the members as this node sees them.
    pub(super) fn cluster(&self) -> Vec<u8> {
        let router = &self.router;
        let topology = router.topology();
        let members = topology.view.members.iter().map(|member| Member {
            id: member.id.as_str(),
            generation: member.generation.0,
            state: match member.state {
                MemberState::Alive => "alive",
                MemberState::Suspect => "suspect",
                MemberState::Down => "down",
            },
            draining: member.draining,
            url: &member.url,
            peer: &member.peer,
            weight: member.weight,
            zone: member.zone.as_ref().map(ZoneName::as_str),
            share: topology.view.share(&member.id),
            under_replicated: router.under_replicated_at(&member.id),
        });
        let failed_seeds = self
            .readiness
            .failed_seeds()
            .list()
            .map(|(seed, failure)| FailedSeed {
                reason: failure.reason.clone(),
                seed: seed.to_owned(),
            })
            .collect();
        let (sessions, guests) = (router.stats().session_count(), router.stats().guest_count());
        let uneven_zones = topology.view.uneven_zones();
        let unsteady = topology.view.members.iter().filter_map(|member| {
            let reason = member.unsteady.filter(|_| member.takes_copies())?.name();
            let effect = if topology.view.stands_aside(member) {
                "gets its partitions back when it has been steady"
            } else {
                "keeps its partitions, because too few other nodes are steady"
            };
            Some(format!("{} is {reason}, and {effect}", member.id))
        });
        let warnings = uneven_zones.iter().map(ToString::to_string).chain(unsteady);
        let standing = &topology.standing;
        let absent = standing.map.members.keys().filter(|node| {
            let seen = topology.view.member(node);
            seen.is_none_or(|seen| seen.state == MemberState::Down)
        });
        to_vec(&Cluster {
            node: topology.view.me.as_str(),
            digest: topology.view.ring.digest.to_string(),
            sessions,
            guests,
            coordinator: standing.coordinator.as_ref().map(NodeId::as_str),
            voters: standing.voters.iter().map(NodeId::as_str).collect(),
            majority: router.cluster.has_majority(),
            absent: absent.map(NodeId::as_str).collect(),
            partitions: Partitions::new(topology.availability()),
            members: members.collect(),
            failed_seeds,
            warnings: warnings.collect(),
        })
    }

    /// Reads the body of a request, within bounds of size and time.
    pub(super) async fn body(&self, body: &mut Incoming) -> Result<Bytes, Fault> {
        Self::body_up_to(body, body_bytes_max(self.message_bytes_max)).await
    }

    /// Like [`Self::body`], with another bound of its size.
    pub(super) async fn body_up_to(body: &mut Incoming, bytes_max: usize) -> Result<Bytes, Fault> {
        let body = Limited::new(body, bytes_max).collect();
        match tokio::time::timeout(Duration::from_secs(30), body).await {
            Ok(Ok(body)) => Ok(body.to_bytes()),
            Ok(Err(error)) if error.is::<LengthLimitError>() => {
                let message = format!("a request may have {bytes_max} bytes");
                Err(Fault::new(ErrorCode::TooLarge, message))
            }
            Ok(Err(_)) => Err(bad("the body is incomplete")),
            Err(_) => {
                let message = "the body did not come in time";
                Err(Fault::with_status(408, ErrorCode::BadRequest, message))
            }
        }
    }
}

/// Returns the header `traceparent`, if there is exactly one and it is valid.
pub(super) fn trace_of(headers: &HeaderMap) -> Option<TraceContext> {
    TraceContext::parse(single(headers, "traceparent")?)
}

/// Returns the header `Idempotency-Key`. One that cannot be used is refused, because its caller relies on it.
pub(super) fn idempotency_key_of<B>(request: &Request<B>) -> Result<Option<IdempotencyKey>, Fault> {
    const NAME: &str = "idempotency-key";
    let headers = request.headers();
    let key = || IdempotencyKey::new(single(headers, NAME).unwrap_or_default());
    headers.contains_key(NAME).then(key).transpose()
}

/// Refuses a request whose body may not be JSON, with 415.
pub(super) fn check_content_type<B>(request: &Request<B>) -> Result<(), Fault> {
    if !is_json(request) {
        let message = "the body must be JSON, with the Content-Type application/json";
        return Err(Fault::with_status(415, ErrorCode::BadRequest, message));
    }
    Ok(())
}

/// Returns true if the body may be JSON. Programs that name no type, or always the type of forms, are accepted. Browsers
/// must name JSON: other sites can send forms without asking.
fn is_json<B>(request: &Request<B>) -> bool {
    let Some(kind) = request.headers().get(CONTENT_TYPE) else {
        return true;
    };
    let kind = kind.to_str().unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim();
    let is = |name: &str| kind.eq_ignore_ascii_case(name);
    let is_of_page = request.headers().contains_key("sec-fetch-site");
    is("application/json") || is("application/x-www-form-urlencoded") && !is_of_page
}
