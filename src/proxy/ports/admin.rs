//! The admin port, through which the app sends requests to its other instances.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HeaderValue, TRANSFER_ENCODING, UPGRADE};
use hyper::http::request::Parts;
use hyper::{Request, StatusCode};
use percent_encoding::percent_decode_str;
use ringpost_base::util::headers::single;
use ringpost_cluster::ring::view::Member;
use ringpost_net::credentials::{ApiKeys, KeyPermissions, Reloadable};
use ringpost_net::listen::browsers::{reject_browsers, reject_foreign_hosts};
use ringpost_net::peer::Host as _;
use serde_json::{Map, json};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::status;
use crate::error::{Error, full};
use crate::forward::{Forwarder, Reply};
use crate::rules::headers::{FROM, Sender, prepare_request};
use crate::rules::holds::is_counted;
use crate::rules::search::ROUTE_TIMEOUT;
use crate::rules::target::{Key, Refusal, Target};
use crate::upstream::discard;

/// Maximum body size for `/v1/all`. Unlike other bodies, it is held in memory, so that one slow app
/// does not hold up the others.
const BROADCAST_BYTES_MAX: usize = 1024 * 1024;

pub struct AdminPort {
    /// `None` if authentication is disabled.
    pub api_keys: Option<Arc<Reloadable<ApiKeys>>>,
}

impl AdminPort {
    pub async fn handle(
        &self,
        node: &Arc<Forwarder>,
        request: Request<Incoming>,
        sender: Sender,
        reset: &CancellationToken,
    ) -> Result<Reply, Error> {
        self.authorize(node, &request, sender)?;
        let uri = request.uri().clone();
        let segments: Vec<_> = uri.path().splitn(4, '/').skip(1).collect();
        match segments[..] {
            ["v1", "keys", tail] => {
                let (key, path) = tail.split_once('/').unwrap_or((tail, ""));
                if key.is_empty() {
                    return Err(Error::BadRequest("the key is empty"));
                }
                let (head, body) = self.readdress(node, request, path, sender)?;
                let key: Vec<u8> = percent_decode_str(key).collect();
                let key = Key::new(&node.cluster.view(), &key);
                let route = node.route(Some(key)).await?;
                node.send(route, Request::from_parts(head, body.boxed()), reset)
                    .await
            }
            ["v1", "all", ref path @ ..] => {
                let (head, body) = self.readdress(node, request, &path.concat(), sender)?;
                broadcast(node, head, body).await
            }
            ["v1", "cluster"] => Ok(status::cluster(node).into()),
            ["locate"] => status::locate(node, &uri).await.map(Into::into),
            ["metrics"] => Ok(status::metrics(node).await.into()),
            _ => Err(Error::NotFound),
        }
    }

    fn authorize<B>(
        &self,
        node: &Forwarder,
        request: &Request<B>,
        sender: Sender,
    ) -> Result<(), Error> {
        reject_browsers(request).map_err(Error::Forbidden)?;
        let Some(keys) = &self.api_keys else {
            // With TLS, a browser has already checked the host name against the certificate.
            let ip = node.config.node.admin_listen.ip();
            if ip.to_canonical().is_loopback() && !sender.has_tls {
                reject_foreign_hosts(request).map_err(Error::Forbidden)?;
            }
            return Ok(());
        };
        let required = match request.uri().path() {
            "/metrics" => KeyPermissions::Metrics,
            "/v1/cluster" | "/locate" => KeyPermissions::ReadOnly,
            // Only the app knows what one of its requests does, even a GET.
            _ => KeyPermissions::All,
        };
        let authorization = single(request.headers(), AUTHORIZATION).unwrap_or_default();
        let error = match keys.load().admit(authorization) {
            Some(permissions) if permissions >= required => return Ok(()),
            Some(_) => Error::Forbidden("this key is read-only, or for /metrics only"),
            None => Error::Unauthorized,
        };
        node.cluster.counters.api_unauthorized.inc();
        Err(error)
    }

    /// Turns a request into one for `/{path}` of an app, and marks it as coming from this node.
    fn readdress(
        &self,
        node: &Forwarder,
        request: Request<Incoming>,
        path: &str,
        sender: Sender,
    ) -> Result<(Parts, Incoming), Error> {
        let (mut head, body) = request.into_parts();
        prepare_request(&mut head, sender).map_err(Error::BadRequest)?;
        let query = head.uri.query().map(|query| format!("?{query}"));
        let uri = format!("/{path}{}", query.unwrap_or_default()).parse();
        head.uri = uri.map_err(|_| Error::BadRequest("the path is invalid"))?;
        let id = HeaderValue::from_str(node.config.node.id.as_str());
        head.headers
            .insert(FROM, id.expect("a node ID is visible ASCII"));
        if self.api_keys.is_some() {
            head.headers.remove(AUTHORIZATION);
        }
        Ok((head, body))
    }
}

/// Passes a request to every app that can have keys, and responds with the status from each.
async fn broadcast(node: &Arc<Forwarder>, mut head: Parts, body: Incoming) -> Result<Reply, Error> {
    if head.headers.contains_key(UPGRADE) {
        return Err(Error::BadRequest("a WebSocket cannot go to all apps"));
    }
    let body = match timeout(
        ROUTE_TIMEOUT,
        Limited::new(body, BROADCAST_BYTES_MAX).collect(),
    )
    .await
    {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            return Err(Error::TooLarge(BROADCAST_BYTES_MAX));
        }
        _ => return Err(Error::BadRequest("the body did not arrive")),
    };
    head.headers.remove(TRANSFER_ENCODING);
    let view = node.cluster.view();
    // A starting node may know only some of the members, and would skip the rest silently.
    if node.cluster.is_starting() || view.ring.is_empty() {
        node.metrics.unavailable.inc();
        return Err(Error::Unavailable);
    }
    let members = view.members.iter();
    let members = members.filter(|member| is_counted(member) && member.standing.is_serving);
    let statuses = members.map(async |member| {
        let sending = send_to(node, member, head.clone(), body.clone());
        let status = timeout(ROUTE_TIMEOUT, sending).await;
        let status = status.unwrap_or(Some(StatusCode::BAD_GATEWAY))?;
        Some((member.id.to_string(), status.as_u16().into()))
    });
    let statuses = join_all(statuses.collect::<Vec<_>>()).await;
    let nodes = Map::from_iter(statuses.into_iter().flatten());
    Ok(status::json(&json!({ "nodes": nodes })).into())
}

/// Makes one attempt to reach a member's app, because waiting for a dead one would delay the
/// response about all the others. Returns `None` if the member is out of the ring and holds nothing.
async fn send_to(
    node: &Arc<Forwarder>,
    member: &Member,
    head: Parts,
    body: Bytes,
) -> Option<StatusCode> {
    let target = Target::Node(member.id.clone());
    let route = match node.offer(member, target, None).await {
        Ok(route) => route,
        Err(Refusal::OutOfRing) => return None,
        Err(_) => return Some(StatusCode::BAD_GATEWAY),
    };
    let request = Request::from_parts(head, full(body));
    let Ok(reply) = node.send(route, request, &CancellationToken::new()).await else {
        return Some(StatusCode::BAD_GATEWAY);
    };
    let (head, body) = reply.response.into_parts();
    node.tasks.spawn(timeout(ROUTE_TIMEOUT, discard(body)));
    Some(head.status)
}
