//! Which calls an API key allows.

use hyper::header::AUTHORIZATION;
use hyper::{Method, Request};

use super::{Admin, centrifugo, grpc};
use crate::credentials::KeyRights;
use crate::websocket::handshake::single;

/// The methods of Centrifugo's API that change nothing. A batch and the old form may have any command.
const CENTRIFUGO_READS: [&str; 5] = ["presence", "presence_stats", "history", "channels", "info"];

impl Admin {
    /// Returns the rights of a request: all if the node has no keys, and `None` without a valid key.
    pub(super) fn rights_of<B>(&self, request: &Request<B>) -> Option<KeyRights> {
        let Some(keys) = self.api_keys.as_ref().map(|it| it.load()) else {
            return Some(KeyRights::All);
        };
        let bearer = keys.admit(single(request.headers(), AUTHORIZATION).unwrap_or_default());
        let others = centrifugo::keys_of(request);
        (others
            .iter()
            .filter_map(|it| keys.rights_of(it))
            .chain(bearer))
        .max()
    }
}

/// Returns the least rights that allow a request. A call that is not known to be a read needs all.
pub(super) fn needed<B>(request: &Request<B>) -> KeyRights {
    let path = request.uri().path();
    let is_read = if grpc::is_grpc(request) {
        path.starts_with("/grpc.health.")
    } else if let Some(method) = centrifugo::method_of(path) {
        CENTRIFUGO_READS.contains(&method)
    } else {
        matches!(*request.method(), Method::GET | Method::HEAD)
    };
    match (is_read, path) {
        (true, "/metrics") => KeyRights::Metrics,
        (true, _) => KeyRights::ReadOnly,
        (false, _) => KeyRights::All,
    }
}
