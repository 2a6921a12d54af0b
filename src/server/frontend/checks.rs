//! The checks of a request that all endpoints share.

use hyper::header::ORIGIN;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Response};
use ringpost_base::id::{Quoted, UserId};
use ringpost_base::util::lock::locked;
use ringpost_protocol::websocket::handshake::{self, HandshakeError, origin, set_headers};

use super::admitted::Admitted;
use super::response::{Body, preflight, rejected};
use crate::router::Slot;

/// The reason why a node that has not found its cluster serves no client.
pub(super) const STARTING: &str =
    "this node has not found its cluster yet: try another, or again in a second";
const STOPPING: &str = "this node is about to stop: try another";
const OVERLOADED: &str = "this node has more logins than it can handle: try again later";
/// Response headers that a page of another origin may read.
const EXPOSED_HEADERS: &str = "Retry-After, Ringpost-Close-Code";
/// Longest `Origin` in the log, in characters.
const ORIGIN_CHARS_MAX: usize = 128;

impl Admitted {
    /// Refuses a new session while the node starts or stops, or has too many logins.
    pub fn check_serving(&self) -> Result<(), HandshakeError> {
        let router = &self.server.router;
        let why_not = match (router.cluster.is_draining(), router.cluster.has_joined()) {
            (true, _) => STOPPING,
            (_, false) => STARTING,
            _ if router.slots.is_overloaded() => {
                router.counters().requests_shed.inc();
                OVERLOADED
            }
            _ => return Ok(()),
        };
        Err(HandshakeError::new(503, why_not))
    }

    /// Waits for a [`Slot`], which limits how many logins the node works on at a time. An error is the reason why the client
    /// should try again, maybe at another node.
    pub async fn take_slot(&self, user: &UserId) -> Result<Slot, &'static str> {
        let router = &self.server.router;
        let Some(slot) = router.slots.take_for_login(user).await else {
            router.counters().requests_shed.inc();
            return Err(OVERLOADED);
        };
        // The node may have begun to drain during the wait. That drain has listed its sessions already, and would miss this one.
        if router.cluster.is_draining() {
            return Err(STOPPING);
        }
        Ok(slot)
    }

    /// Refuses a request from a web page whose origin is not allowed. Returns the origin, if the request has one.
    pub fn check_origin(&self, headers: &HeaderMap) -> Result<Option<String>, HandshakeError> {
        let topology = self.server.router.topology();
        let urls = topology.view.members.iter().map(|member| &*member.url);
        let allowed = &self.server.allowed_origins;
        let mut checked = origin::allowed(allowed, handshake::host(headers), urls, headers);
        if self.server.config.users.has_logins() && origin::is_cross_site_without_origin(headers) {
            checked = Err(HandshakeError::new(
                403,
                "a page of another origin must name its Origin",
            ));
        }
        checked.inspect_err(|reason| {
            // Browsers do not tell the page's developer why the connection failed, so the log does.
            if let Some(pages) = locked(&self.server.rejected_origins_log).allow() {
                let origin = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
                let origin = Quoted::up_to(ORIGIN_CHARS_MAX, origin.unwrap_or_default());
                tracing::warn!(%origin, %reason, pages, "a page is refused");
            }
        })
    }

    /// Answers a request that a page of another origin may send, and adds the CORS headers.
    /// `answer` runs only if the origin is allowed.
    pub async fn with_cors(
        &self,
        head: &Parts,
        answer: impl Future<Output = Response<Body>>,
    ) -> Response<Body> {
        let origin = match self.check_origin(&head.headers) {
            Ok(origin) => origin,
            Err(foreign) => return rejected(foreign),
        };
        let mut response = answer.await;
        if let Some(origin) = origin {
            set_headers(
                &mut response,
                &[
                    ("access-control-allow-origin", &origin),
                    ("access-control-expose-headers", EXPOSED_HEADERS),
                    ("vary", "Origin"),
                ],
            );
            // A client without a token sends its cookies, since it cannot know whether they count.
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

    /// Tells a browser that a page may use these methods and this header, and the headers of a login.
    pub fn preflight(&self, methods: &str, header: &str) -> Response<Body> {
        let of_login = self.server.config.users.login_header_names();
        let headers: Vec<_> = std::iter::once(header).chain(of_login).collect();
        preflight(methods, &headers.join(", "))
    }

    /// Counts a refused handshake, and logs it.
    pub fn count_rejection(&self, rejection: &HandshakeError) {
        self.server.router.counters().handshakes_refused.inc();
        tracing::debug!(status = rejection.status, reason = %rejection.message, "refused");
    }

    /// Like [`Self::count_rejection`], and returns the response.
    pub fn reject_handshake(&self, rejection: HandshakeError) -> Response<Body> {
        self.count_rejection(&rejection);
        rejected(rejection)
    }
}
