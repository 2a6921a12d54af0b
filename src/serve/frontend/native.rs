//! The endpoint for Ringpost's own protocol. It authenticates the client during the handshake, then
//! either opens a session or redirects the client to its user's owner.

use std::sync::Arc;

use hyper::HeaderMap;
use hyper::body::Incoming;
use hyper::header::AUTHORIZATION;
use hyper::http::request::Parts;
use ringpost_base::config::address;
use ringpost_base::id::NodeId;
use ringpost_base::limits::rate::Rate;
use ringpost_base::util::hidden::Hidden;
use ringpost_base::util::lock::locked;
use ringpost_common::config::Redirect;
use ringpost_common::error::{CloseCode, ErrorCode, Rejection};
use ringpost_engine::router::{Recovery, SessionConfig, Slot};
use ringpost_messaging::auth::login::{LoginDetails, Principal};
use ringpost_protocol::client::json::{self, JsonProtocol};
use ringpost_protocol::client::query::Query;
use ringpost_protocol::client::redirect::{self, RedirectMode};
use ringpost_protocol::client::{Close, Event, Reason};
use ringpost_protocol::websocket::handshake::{self, HandshakeError, SUBPROTOCOL_JSON};

use super::admitted::Admitted;
use super::authenticate::Credentials;
use super::checks::STARTING;
use super::driver::NewSession;
use super::endpoint::{AfterUpgrade, Endpoint, EndpointResponse};
use super::response::{HttpResult, JSON, response};

const NO_TICKET: &str = "the user's node has not been reached yet: connect to any node";

/// The `/ws` endpoint, which speaks [`JsonProtocol`].
pub struct Native;

#[async_trait::async_trait]
impl Endpoint for Native {
    fn paths(&self) -> &'static [&'static str] {
        &["/ws"]
    }

    async fn handle(
        &self,
        client: &Arc<Admitted>,
        _: &str,
        head: &Parts,
        _: Incoming,
    ) -> EndpointResponse {
        websocket(client, head)
            .await
            .unwrap_or_else(|rejected| client.reject_handshake(rejected).into())
    }
}

/// The node that should serve a client.
enum Destination {
    Here(SessionConfig, Slot),
    /// The user's owner, and the URL to redirect the client to.
    Elsewhere {
        node: NodeId,
        url: String,
    },
}

/// Handles a WebSocket handshake.
async fn websocket(client: &Admitted, head: &Parts) -> Result<EndpointResponse, HandshakeError> {
    let upgrade = handshake::check_upgrade(head, &[SUBPROTOCOL_JSON])?;
    let query = Query::parse(head.uri.query().unwrap_or_default())?;
    let mode = redirect::mode(query.redirect, &head.headers);
    let destination = match client.check_origin(&head.headers) {
        // Upgrade a disallowed origin in order to report the error only if the client opted in with
        // the `redirect` parameter.
        Err(bad_origin) if query.redirect.is_none() => return Err(bad_origin),
        Err(bad_origin) => Err(bad_origin),
        Ok(_) => destination(client, head, &query, mode).await,
    };
    // Browsers do not expose a failed handshake's HTTP status to scripts, so complete the upgrade
    // and send the rejection as a message.
    let rejects_in_frames = mode == RedirectMode::Frame
        || mode == RedirectMode::Never && redirect::is_browser(&head.headers);
    let next = match destination {
        Ok(Destination::Here(config, slot)) => AfterUpgrade::Session(NewSession {
            config,
            protocol: Box::new(JsonProtocol),
            protocol_name: "ringpost",
            slot,
        }),
        Ok(Destination::Elsewhere { url, .. }) if mode == RedirectMode::Frame => {
            let redirect = Event::Redirect {
                url: Some(url),
                reason: Reason::NotOwner,
                after_ms: None,
            };
            let close = Close::new(CloseCode::Redirect.number(), "not the owner");
            AfterUpgrade::Close(
                [json::encode(&redirect.into()), close.frame()]
                    .concat()
                    .into(),
            )
        }
        Ok(Destination::Elsewhere { node, url }) => {
            let location = redirect::location(&url);
            // The client is moving to another node, so this connection will not be reused.
            let headers = [JSON, ("location", location), ("connection", "close")];
            let body = redirect::redirect_body(&node, &url);
            return Ok(response(307, &headers, body).into());
        }
        // Always send a 503 as an HTTP status, so that a proxy can fail over to another node.
        Err(rejected) if rejected.status == 503 || !rejects_in_frames => return Err(rejected),
        Err(rejected) => {
            client.count_rejection(&rejected);
            let (code, close) = match rejected.final_close_code() {
                Some(close) => (ErrorCode::NotAllowed, close),
                None => (ErrorCode::RateLimited, CloseCode::TryLater),
            };
            let close = Close::new(close.number(), &rejected.message);
            let mut rejection = Rejection::new(code, rejected.message);
            rejection.retry_after = code.retry().then_some(handshake::RETRY_AFTER);
            let error = json::encode(&Event::Error(rejection).into());
            AfterUpgrade::Close([error, close.frame()].concat().into())
        }
    };
    Ok(EndpointResponse::upgrade(client, head, &upgrade, next))
}

/// Applies the limits, authenticates the client and decides which node should serve it.
async fn destination(
    client: &Admitted,
    head: &Parts,
    query: &Query,
    mode: RedirectMode,
) -> Result<Destination, HandshakeError> {
    client.count_handshake()?;
    let may_redirect = !query.hop && mode != RedirectMode::Never;
    if !may_redirect {
        // Check this before redeeming the ticket, so that the client can reuse it for a retry.
        client.check_serving()?;
    }
    let principal = authenticate(client, &head.headers, query).await?;
    let router = &client.server.router;
    let topology = router.topology();
    let redirects = &router.sessions.redirects;
    let owner = topology.destination(principal.user.as_str());
    // If the client already used the owner's URL, then a load balancer routed it here, and a
    // redirect to that URL could reach any node. `can_redirect_to` detects members that share a URL,
    // but not while the URL is being changed.
    let owner_and_host = owner.zip(handshake::host(&head.headers));
    // An anonymous client has no inbox, so any node can serve it equally well.
    let may_move = mode != RedirectMode::Never
        && !principal.user.is_anonymous()
        && !owner_and_host
            .is_some_and(|(owner, host)| address::matches_host_header(&owner.url, host));
    let raw_query = head.uri.query().unwrap_or_default();
    if may_redirect
        && may_move
        && let Some(owner) = owner
        && redirects.can_redirect_to(&topology.view, &owner.id)
        && topology.is_reachable(&owner.id)
        && let Some(url) =
            redirects.redirect_url(&topology, &principal, owner, &Query::onward(raw_query), 0)
    {
        router.counters().redirects.inc();
        let node = owner.id.clone();
        return Ok(Destination::Elsewhere { node, url });
    }
    // Do not keep a stale topology alive while waiting for a slot.
    drop(topology);
    client.check_serving()?;
    let slot = client
        .take_slot(&principal.user)
        .await
        .map_err(|reason| HandshakeError::new(503, reason))?;
    let config = SessionConfig {
        principal,
        onward: Query::onward_without_position(raw_query).into_boxed_str(),
        resume: query.resume,
        sees_clients: false,
        needs_subscriptions: false,
        may_move,
        room_positions: Vec::new(),
        recovery: Recovery::Partial,
    };
    Ok(Destination::Here(config, slot))
}

/// Authenticates the client from its request headers and query string.
async fn authenticate(
    client: &Admitted,
    headers: &HeaderMap,
    query: &Query,
) -> Result<Principal, HandshakeError> {
    let token = match handshake::token(headers, query.token.as_ref()) {
        Err(error) if query.ticket.is_none() && client.server.tokens.is_some() => {
            client.server.router.counters().unauthorized.inc();
            return Err(HandshakeError::new(401, error));
        }
        token => token.unwrap_or_default(),
    };
    // With no keys configured, no token can be valid, so an `Authorization` header may be intended
    // for the backend's login callback.
    let users = &client.server.config.users;
    let is_for_backend = !users.is_enabled()
        && headers.contains_key(AUTHORIZATION)
        && users
            .login_header_names()
            .any(|name| name.eq_ignore_ascii_case(AUTHORIZATION.as_str()));
    let credentials = Credentials {
        user: query.user.as_ref(),
        ticket: query.ticket.as_ref().map(Hidden::reveal),
        token: token.filter(|_| !is_for_backend),
        headers: &client.login_headers(headers),
        details: LoginDetails::default(),
    };
    Ok(client.authenticate(credentials).await?.principal)
}

/// Handles `/locate`, which returns the user's owner and the URL to connect to.
pub(super) async fn locate(client: &Admitted, head: &Parts) -> HttpResult {
    client.count_handshake()?;
    match head.method.as_str() {
        "OPTIONS" => return Ok(client.preflight("GET", "Authorization")),
        "GET" | "HEAD" => {}
        _ => return Err(HandshakeError::new(405, "only GET is allowed here")),
    }
    let router = &client.server.router;
    let config = &client.server.config;
    let rate = Rate::new(config.limits.locate_rate, config.limits.locate_rate);
    let now = client.server.started.elapsed();
    if !rate.take(&mut locked(&client.server.locate_bucket), now) {
        router.counters().locates_over_rate.inc();
        return Err(HandshakeError::new(429, "too many lookups"));
    }
    let raw_query = head.uri.query().unwrap_or_default();
    let mut query = Query::parse(raw_query)?;
    // Tickets are single-use, and can be redeemed only to open a session.
    query.ticket = None;
    let principal = authenticate(client, &head.headers, &query).await?;
    let user = &principal.user;
    let topology = router.topology();
    let redirects = &router.sessions.redirects;
    let view = &topology.view;
    let owner = topology.destination(user.as_str()).or_else(|| view.me());
    let Some(owner) = owner.filter(|_| router.cluster.has_joined()) else {
        return Err(HandshakeError::new(503, STARTING));
    };
    // A URL has to carry a ticket. If none is returned, the client stays on whichever node it
    // connects to.
    let has_url = principal.fits_in_ticket()
        && !user.is_anonymous()
        && (config.redirect == Redirect::Auto || config.advertise_url.is_some());
    let target = redirects.entry_node_for(owner, view).filter(|_| has_url);
    let url = target.map(|member| {
        let url =
            redirects.redirect_url(&topology, &principal, member, &Query::onward(raw_query), 0);
        url.ok_or_else(|| HandshakeError::new(503, NO_TICKET))
    });
    let digest = view.ring.digest.to_string();
    let body = redirect::locate_body(user, &owner.id, url.transpose()?.as_deref(), &digest);
    Ok(response(200, &[JSON], body))
}
