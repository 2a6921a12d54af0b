//! The client port, on which every path belongs to the app.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use hyper::Request;
use hyper::body::Incoming;
use hyper::header::UPGRADE;

use crate::downstream::Exchange;
use crate::error::Error;
use crate::forward::{Forwarder, Reply};
use crate::rules::headers::{Sender, is_last_message, prepare_request};
use crate::rules::key::{self, AmbiguousKey};
use crate::rules::reuse::Origin;

/// After this many requests of which none had a key, the log suggests that `--key` is wrong.
const KEYLESS_WARNING_COUNT: u32 = 20;

/// Notices a wrong `--key`, which would otherwise split the rooms of an app without WebSockets.
#[derive(Default)]
pub struct KeyWatch {
    /// Counts up to [`KEYLESS_WARNING_COUNT`], to which the first key also sets it.
    requests: AtomicU32,
}

impl KeyWatch {
    fn record(&self, node: &Forwarder, has_key: bool) {
        if self.requests.load(Relaxed) >= KEYLESS_WARNING_COUNT {
            return;
        }
        if has_key {
            self.requests.store(KEYLESS_WARNING_COUNT, Relaxed);
        } else if self.requests.fetch_add(1, Relaxed) + 1 == KEYLESS_WARNING_COUNT {
            tracing::warn!(node = %node.cluster.me, key = node.cluster.key_sources,
                "no request has had a key so far, so each went to the local app; check --key");
        }
    }
}

pub async fn handle(
    keys: &KeyWatch,
    node: &Arc<Forwarder>,
    request: Request<Incoming>,
    sender: Sender,
    origin: Origin,
    exchange: &mut Exchange<'_>,
) -> Result<Reply, Error> {
    let (mut head, body) = request.into_parts();
    let origin = (!is_last_message(head.version, &head.headers)).then_some(origin);
    prepare_request(&mut head, sender).map_err(Error::BadRequest)?;
    // Look for the key in the request as the app will see it.
    let sources = &node.config.keys;
    key::check_path(sources, head.uri.path()).map_err(Error::BadRequest)?;
    let key = key::find(sources, &head.uri, &head.headers);
    let key = key.map_err(|AmbiguousKey| Error::BadRequest("the request has several keys"))?;
    keys.record(node, key.is_some());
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
