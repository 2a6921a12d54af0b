//! Which calls an API key allows.

use hyper::header::AUTHORIZATION;
use hyper::{Method, Request};
use ringpost_protocol::websocket::handshake::single;

use super::{Admin, centrifugo, grpc};
use crate::credentials::KeyPermissions;

/// Probes, which need no key: they reveal nothing about the cluster.
pub(super) const OPEN_PATHS: [&str; 2] = ["/healthz", "/readyz"];
/// The methods of Centrifugo's API that change nothing. A batch and the old form may have any command.
const CENTRIFUGO_READS: [&str; 5] = ["presence", "presence_stats", "history", "channels", "info"];

impl Admin {
    /// Returns the rights of a request: all if the node has no keys, and `None` without a valid key.
    pub(super) fn permissions_of<B>(&self, request: &Request<B>) -> Option<KeyPermissions> {
        let Some(keys) = self.api_keys.as_ref().map(|keys| keys.load()) else {
            return Some(KeyPermissions::All);
        };
        let bearer = keys.admit(single(request.headers(), AUTHORIZATION).unwrap_or_default());
        let others = centrifugo::keys_of(request);
        others
            .iter()
            .filter_map(|key| keys.permissions_of(key))
            .chain(bearer)
            .max()
    }

    /// Returns true if a request needs neither a key nor TLS: probes, and requests that were meant for the client address.
    pub(super) fn is_open<B>(&self, request: &Request<B>) -> bool {
        let path = request.uri().path();
        if grpc::is_grpc(request) {
            // The health check reveals nothing about the cluster, and ends at once.
            path == "/grpc.health.v1.Health/Check"
        } else {
            OPEN_PATHS.contains(&path) || self.client_paths.contains(&path)
        }
    }
}

/// Returns the least rights that allow a request. A call that is not known to be a read needs all.
pub(super) fn needed<B>(request: &Request<B>) -> KeyPermissions {
    let path = request.uri().path();
    let is_read = if grpc::is_grpc(request) {
        path.starts_with("/grpc.health.")
    } else if let Some(method) = centrifugo::method_of(path) {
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
