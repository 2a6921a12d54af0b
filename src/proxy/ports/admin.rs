//! The admin port, through which the app sends requests to its other instances.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING, UPGRADE};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};
use percent_encoding::percent_decode_str;
use ringpost_base::util::headers::single;
use ringpost_net::credentials::{ApiKeys, KeyPermissions, Reloadable};
use ringpost_net::listen::browsers::{reject_browsers, reject_foreign_hosts};
use serde_json::{Map, json};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::status;
use crate::downstream::Exchange;
use crate::error::{Cause, Error, full, json};
use crate::error_log::Summary;
use crate::forward::{Forwarder, Reply};
use crate::peers::Offer;
use crate::rules::headers::{Sender, prepare_request};
use crate::rules::member::AppState;
use crate::rules::reuse::{Origin, Usage};
use crate::rules::search::ROUTE_TIMEOUT;
use crate::rules::target::{Refusal, Target};
use crate::rules::view::Member;
use crate::upstream::discard;

/// Maximum body size for `/v1/all`. Unlike other bodies, it is held in memory, so that one slow app
/// does not hold up the others.
const BROADCAST_BYTES_MAX: usize = 1024 * 1024;
const LOG_FILTER_BYTES_MAX: usize = 4096;

pub struct AdminPort {
    /// `None` if authentication is disabled.
    pub api_keys: Option<Arc<Reloadable<ApiKeys>>>,
}

impl AdminPort {
    /// Responds to a request that [`Self::authorize`] has accepted.
    pub async fn handle(
        &self,
        node: &Arc<Forwarder>,
        request: Request<Incoming>,
        sender: Sender,
        exchange: &mut Exchange<'_>,
    ) -> Result<Reply, Error> {
        let uri = request.uri().clone();
        let segments: Vec<_> = uri.path().splitn(4, '/').skip(1).collect();
        match segments[..] {
            ["v1", "keys", tail] => {
                let (key, path) = tail.split_once('/').unwrap_or((tail, ""));
                if key.is_empty() {
                    return Err(Error::BadRequest("the key is empty"));
                }
                let (head, body) = self.readdress(request, path, sender)?;
                let key: Vec<u8> = percent_decode_str(key).collect();
                exchange
                    .forward(node, head, body, Some(&key), Some(Origin::APP))
                    .await
            }
            ["v1", "all", ref path @ ..] => {
                let (head, body) = self.readdress(request, &path.concat(), sender)?;
                Box::pin(broadcast(node, head, body, &exchange.summary)).await
            }
            ["v1", "cluster"] => Ok(status::cluster(node).await.into()),
            ["v1", "cluster", tail] if request.method() == Method::DELETE => {
                let member = tail.strip_prefix("members/").ok_or(Error::NotFound)?;
                let member = percent_decode_str(member).decode_utf8_lossy();
                Ok(Box::pin(status::remove(node, &member)).await?.into())
            }
            ["v1", "log-filter"] if request.method() == Method::PUT => {
                let kind = single(request.headers(), CONTENT_TYPE).unwrap_or_default();
                if !kind.to_ascii_lowercase().starts_with("application/json") {
                    return Err(Error::NotJson);
                }
                let body = read_body(request.into_body(), LOG_FILTER_BYTES_MAX).await?;
                Ok(status::set_log_filter(node, &uri, &body).await?.into())
            }
            ["locate"] => Box::pin(status::locate(node, &uri)).await.map(Into::into),
            ["metrics"] => Ok(status::metrics(node).await.into()),
            _ => Err(Error::NotFound),
        }
    }

    pub fn authorize<B>(
        &self,
        node: &Forwarder,
        request: &Request<B>,
        sender: Sender,
    ) -> Result<(), Error> {
        reject_browsers(request).map_err(Error::Forbidden)?;
        let required = match request.uri().path() {
            "/metrics" => KeyPermissions::Metrics,
            "/v1/cluster" | "/locate" => KeyPermissions::ReadOnly,
            // Only the app knows what one of its requests does, even a GET.
            _ => KeyPermissions::All,
        };
        let authorization = single(request.headers(), AUTHORIZATION).unwrap_or_default();
        let error = match self
            .api_keys
            .as_ref()
            .map(|it| it.load().admit(authorization))
        {
            Some(Some(permissions)) if permissions >= required => return Ok(()),
            Some(Some(_)) => Error::Forbidden("this key is read-only, or for /metrics only"),
            Some(None) => Error::Unauthorized,
            // With TLS, a browser has already checked the host name against the certificate.
            None if sender.is_on_loopback && sender.has_tls => return Ok(()),
            None if sender.is_on_loopback => {
                return reject_foreign_hosts(request).map_err(Error::Forbidden);
            }
            None if node.config.node.insecure_peers || required == KeyPermissions::Metrics => {
                return Ok(());
            }
            None => Error::Forbidden(
                "without --api-keys-file, only /healthz, /readyz and /metrics are served to other \
                 machines; on this one, call 127.0.0.1",
            ),
        };
        node.cluster.shared_metrics.api_unauthorized.inc();
        Err(error)
    }

    /// Turns a request into one for `/{path}` of an app.
    fn readdress(
        &self,
        request: Request<Incoming>,
        path: &str,
        sender: Sender,
    ) -> Result<(Parts, Incoming), Error> {
        let (mut head, body) = request.into_parts();
        prepare_request(&mut head, sender).map_err(Error::BadRequest)?;
        let query = head.uri.query().map(|query| format!("?{query}"));
        let uri = format!("/{path}{}", query.unwrap_or_default()).parse();
        head.uri = uri.map_err(|_| Error::BadRequest("the path is invalid"))?;
        if self.api_keys.is_some() {
            head.headers.remove(AUTHORIZATION);
        }
        Ok((head, body))
    }
}

async fn read_body(body: Incoming, bytes_max: usize) -> Result<Bytes, Error> {
    match timeout(ROUTE_TIMEOUT, Limited::new(body, bytes_max).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(Error::TooLarge(bytes_max)),
        _ => Err(Error::BadRequest("the body did not arrive")),
    }
}

/// Passes a request to every app that can have keys, and responds with the status from each.
async fn broadcast(
    node: &Arc<Forwarder>,
    mut head: Parts,
    body: Incoming,
    summary: &Summary,
) -> Result<Reply, Error> {
    if head.headers.contains_key(UPGRADE) {
        return Err(Error::BadRequest("a WebSocket cannot go to all apps"));
    }
    let body = read_body(body, BROADCAST_BYTES_MAX).await?;
    if head.headers.remove(TRANSFER_ENCODING).is_some() {
        head.headers.insert(CONTENT_LENGTH, body.len().into());
    }
    let view = node.cluster.view();
    // A starting node may know only some of the members, and would skip the rest silently.
    let has_stopped = node.cluster.traffic.has_stopped_routing.initialized();
    if !view.me.profile.has_joined() || view.ring.is_empty() || has_stopped {
        return Err(status::not_serving(node));
    }
    let members = view.members.iter();
    let members = members
        .filter(|member| member.profile.has_joined() && member.profile.app != AppState::Absent);
    let statuses = members.map(async |member| {
        let sending = send_to(node, member, head.clone(), body.clone(), summary);
        let late = |_| Err(unreached(member, "its app did not respond within 10 s"));
        let result = timeout(ROUTE_TIMEOUT, sending).await.unwrap_or_else(late);
        let status = result.unwrap_or_else(|error| {
            node.errors.record(summary, &error);
            Some(error.status())
        });
        Some((member.name.to_string(), status?.as_u16().into()))
    });
    let statuses = join_all(statuses.collect::<Vec<_>>()).await;
    let nodes: Map<_, _> = statuses.into_iter().flatten().collect();
    Ok(json(&json!({ "nodes": nodes })).into())
}

fn unreached(member: &Member, reason: impl std::fmt::Display) -> Error {
    Error::Failed("it did not respond", Cause::new(&member.name, reason))
}

/// Makes one attempt to reach a member's app, because waiting for a dead one would delay the
/// response about all the others. Returns `None` if the member is out of the ring and holds nothing.
async fn send_to(
    node: &Arc<Forwarder>,
    member: &Arc<Member>,
    head: Parts,
    body: Bytes,
    summary: &Summary,
) -> Result<Option<StatusCode>, Error> {
    let offer = Offer {
        target: Target::Own,
        referrer: None,
        usage: Usage::DELIVERY,
    };
    let route = match node.offer(member, offer).await {
        Ok(route) => route,
        Err(Refusal::OutOfRing) => return Ok(None),
        Err(refusal) => return Err(unreached(member, refusal)),
    };
    let request = Request::from_parts(head, full(body));
    let reply = node
        .send(route, request, summary, &CancellationToken::new())
        .await?;
    let (head, body) = reply.response.into_parts();
    node.tasks.spawn(timeout(ROUTE_TIMEOUT, discard(body)));
    Ok(Some(head.status))
}
