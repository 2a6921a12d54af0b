//! Determines which permissions a request has, and which it requires.

use hyper::header::AUTHORIZATION;
use hyper::{Method, Request};
use ringpost_common::error::ErrorCode;
use ringpost_net::credentials::KeyPermissions;
use ringpost_net::listen::browsers::OPEN_PATHS;
use ringpost_protocol::api::Fault;
use ringpost_protocol::websocket::handshake::single;

use super::{Admin, centrifugo};

/// The read-only methods of Centrifugo's API. Batches and legacy requests can contain any command,
/// so they count as writes.
const CENTRIFUGO_READS: [&str; 5] = ["presence", "presence_stats", "history", "channels", "info"];

impl Admin {
    /// Returns the permissions granted by the request's API key, or `None` if it has no valid key.
    /// If authentication is disabled, every request has full permissions.
    pub(super) fn request_permissions<B>(&self, request: &Request<B>) -> Option<KeyPermissions> {
        let Some(keys) = self.api_keys.as_ref().map(|keys| keys.load()) else {
            return Some(KeyPermissions::All);
        };
        let bearer = keys.admit(single(request.headers(), AUTHORIZATION).unwrap_or_default());
        let centrifugo_keys = centrifugo::presented_keys(request);
        centrifugo_keys
            .iter()
            .filter_map(|key| keys.permissions_of(key))
            .chain(bearer)
            .max()
    }

    /// Returns `true` if a request needs neither an API key nor TLS. This covers health probes, and
    /// requests that were meant for the client port.
    pub(super) fn is_open<B>(&self, request: &Request<B>) -> bool {
        let path = request.uri().path();
        OPEN_PATHS.contains(&path) || self.client_paths.contains(&path)
    }
}

/// Returns the minimum permissions for a request. Anything that is not known to be a read requires
/// full permissions.
pub(super) fn required<B>(request: &Request<B>) -> KeyPermissions {
    let path = request.uri().path();
    let is_read = if let Some(method) = centrifugo::method_of(path) {
        CENTRIFUGO_READS.contains(&method)
    } else {
        matches!(*request.method(), Method::GET | Method::HEAD)
    };
    match (is_read, path) {
        (true, "/metrics") => KeyPermissions::Metrics,
        (true, _) => KeyPermissions::ReadOnly,
        (false, _) => KeyPermissions::All,
    }
}

/// Builds the error for a request that is not allowed for the given reason.
pub(super) fn forbidden(reason: &'static str) -> Fault {
    Fault::new(ErrorCode::NotAllowed, reason)
}
