//! The client port, on which every path belongs to the app.

use std::sync::Arc;

use hyper::Request;
use hyper::body::Incoming;
use hyper::header::UPGRADE;

use crate::downstream::Exchange;
use crate::error::Error;
use crate::forward::{Forwarder, Reply};
use crate::rules::headers::{Sender, is_last_message, prepare_request};
use crate::rules::key::{self, AmbiguousKey};
use crate::rules::reuse::Origin;

pub async fn handle(
    node: &Arc<Forwarder>,
    request: Request<Incoming>,
    sender: Sender,
    origin: Origin,
    exchange: &mut Exchange<'_>,
) -> Result<Reply, Error> {
    let (mut head, body) = request.into_parts();
    let origin = if is_last_message(head.version, &head.headers) {
        origin.any_connection()
    } else {
        origin
    };
    prepare_request(&mut head, sender).map_err(Error::BadRequest)?;
    // Look for the key in the request as the app will see it.
    let sources = &node.config.keys;
    key::check_path(sources, head.uri.path()).map_err(Error::BadRequest)?;
    let key = key::find(sources, &head.uri, &head.headers);
    let key = key.map_err(|AmbiguousKey| Error::BadRequest("the request has several keys"))?;
    if key.is_none() && head.headers.contains_key(UPGRADE) {
        node.cluster.metrics.counts.keyless_upgrades.inc();
        if !node.config.allows_keyless {
            return Err(Error::Keyless(node.cluster.key_sources.clone()));
        }
    }
    exchange
        .forward(node, head, body, key.as_deref(), origin)
        .await
}
