//! Request checks shared by all endpoints: readiness, login slots, hosts, origins and CORS.

use hyper::header::{HOST, ORIGIN};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Response};
use ringpost_base::id::Quoted;
use ringpost_base::util::lock::locked;
use ringpost_common::id::UserId;
use ringpost_engine::router::Slot;
use ringpost_net::listen::browsers;
use ringpost_protocol::websocket::handshake::{self, HandshakeError, origin, set_headers};

use super::admitted::Admitted;
use super::response::{Body, preflight, rejected};

/// The error message for clients while the node is still joining its cluster.
pub(super) const STARTING: &str =
    "this node has not found its cluster yet: try another node, or retry in a second";
const STOPPING: &str = "this node is about to stop: try another node";
const OVERLOADED: &str = "this node has more logins than it can handle: try again later";
/// Response headers that cross-origin scripts are allowed to read.
const EXPOSED_HEADERS: &str = "Retry-After, Ringpost-Close-Code";
/// Maximum length of a logged `Origin`, in characters.
const ORIGIN_CHARS_MAX: usize = 128;

impl Admitted {
    /// Rejects new sessions while the node is starting, draining or overloaded with logins.
    pub fn check_serving(&self) -> Result<(), HandshakeError> {
        let router = &self.server.router;
        let reason = match (router.cluster.is_draining(), router.cluster.has_joined()) {
            (true, _) => STOPPING,
            (_, false) => STARTING,
            _ if router.slots.is_overloaded() => {
                router.counters().requests_shed.inc();
                OVERLOADED
            }
            _ => return Ok(()),
        };
        Err(HandshakeError::new(503, reason))
    }

    /// Waits for a [`Slot`], which limits the number of concurrent logins. On failure, returns a
    /// message that asks the client to retry, possibly on another node.
    pub async fn take_slot(&self, user: &UserId) -> Result<Slot, &'static str> {
        let router = &self.server.router;
        let Some(slot) = router.slots.take_for_login(user).await else {
            router.counters().requests_shed.inc();
            return Err(OVERLOADED);
        };
        // A drain may have started during the wait. It has already collected its list of sessions,
        // and would miss this one.
        if router.cluster.is_draining() {
            return Err(STOPPING);
        }
        Ok(slot)
    }

    /// Rejects a `Host` that is not this node's, if only the loopback address keeps strangers from
    /// acting as any user.
    ///
    /// A website can point its own domain at that address (DNS rebinding). Its requests are then
    /// same-origin, so they pass [`Self::check_origin`]. With TLS, the certificate prevents that.
    pub fn check_host(&self, headers: &HeaderMap) -> Result<(), HandshakeError> {
        let server = &self.server;
        let config = &server.config;
        let is_exposed = (config.insecure_users || config.insecure_optional_tokens)
            && config.listen.ip().to_canonical().is_loopback()
            && server.tls.is_none();
        let name_of = |authority: &str| Some(origin::host_and_port(authority)?.0);
        let advertised = config.advertise_url.as_deref();
        let is_configured = |name: String| {
            let mut allowed = server.allowed_origins.iter();
            allowed.any(|entry| entry.matches_host(&name))
                || advertised.and_then(|url| name_of(url.split('/').nth(2)?)) == Some(name)
        };
        let is_own =
            |host: &str| browsers::is_local(host) || name_of(host).is_some_and(is_configured);
        // A browser always sends exactly one. Any other number is an invalid handshake.
        let has_one = headers.get_all(HOST).iter().count() == 1;
        if is_exposed && has_one && !handshake::host(headers).is_some_and(is_own) {
            let message = "this node trusts ?user=, so the Host header must be localhost, an IP \
                           address, or a host in --advertise-url or --allowed-origins";
            return Err(HandshakeError::new(403, message));
        }
        Ok(())
    }

    /// Rejects a request from a disallowed origin. Otherwise returns the request's origin, if any.
    pub fn check_origin(&self, headers: &HeaderMap) -> Result<Option<String>, HandshakeError> {
        let topology = self.server.router.topology();
        let urls = topology.view.members.iter().map(|member| &*member.url);
        let allowed = &self.server.allowed_origins;
        let mut checked = origin::allowed(allowed, handshake::host(headers), urls, headers);
        if self.server.config.users.has_logins() && origin::is_cross_site_without_origin(headers) {
            checked = Err(HandshakeError::new(
                403,
                "a cross-site request must include an Origin header",
            ));
        }
        checked.inspect_err(|reason| {
            // Browsers hide the reason for a failed connection from developers, so log it.
            if let Some(pages) = locked(&self.server.rejected_origins_log).allow() {
                let origin = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
                let origin = Quoted::up_to(ORIGIN_CHARS_MAX, origin.unwrap_or_default());
                tracing::warn!(%origin, %reason, pages, "rejected a cross-origin request");
            }
        })
    }

    /// Checks the request's origin, then awaits `respond` and adds CORS headers to its response.
    /// `respond` is not polled if the origin is rejected.
    pub async fn with_cors(
        &self,
        head: &Parts,
        respond: impl Future<Output = Response<Body>>,
    ) -> Response<Body> {
        let origin = match self.check_origin(&head.headers) {
            Ok(origin) => origin,
            Err(error) => return rejected(error),
        };
        let mut response = respond.await;
        if let Some(origin) = origin {
            set_headers(
                &mut response,
                &[
                    ("access-control-allow-origin", &origin),
                    ("access-control-expose-headers", EXPOSED_HEADERS),
                    ("vary", "Origin"),
                ],
            );
            // A client without a token always sends its cookies, because it cannot know whether the
            // node uses them.
            let users = &self.server.config.users;
            if users.anonymous || users.has_logins() {
                set_headers(
                    &mut response,
                    &[("access-control-allow-credentials", "true")],
                );
            }
        }
        response
    }

    /// Returns a CORS preflight response that allows `methods`, `header` and the login headers.
    pub fn preflight(&self, methods: &str, header: &str) -> Response<Body> {
        let login_headers = self.server.config.users.login_header_names();
        let headers: Vec<_> = std::iter::once(header).chain(login_headers).collect();
        preflight(methods, &headers.join(", "))
    }

    /// Counts and logs a rejected handshake.
    pub fn count_rejection(&self, rejection: &HandshakeError) {
        self.server.router.counters().handshakes_rejected.inc();
        tracing::debug!(status = rejection.status, reason = %rejection.message, "rejected a handshake");
    }

    /// Like [`Self::count_rejection`], but also builds the error response.
    pub fn reject_handshake(&self, rejection: HandshakeError) -> Response<Body> {
        self.count_rejection(&rejection);
        rejected(rejection)
    }
}
