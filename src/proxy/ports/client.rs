//! The client port, on which every path belongs to the app.

use std::sync::{Arc, Mutex};

use hyper::Request;
use hyper::body::Incoming;
use hyper::header::UPGRADE;
use ringpost_base::id::Quoted;
use ringpost_base::util::lock::locked;
use ringpost_net::runtime::log_throttle::LogThrottle;

use crate::downstream::Exchange;
use crate::error::Error;
use crate::forward::{Forwarder, Reply};
use crate::rules::headers::{Sender, is_last_message, prepare_request};
use crate::rules::key::{self, AmbiguousKey};
use crate::rules::reuse::Origin;

#[derive(Default)]
pub struct ClientPort {
    keyless_log: Mutex<LogThrottle>,
}

impl ClientPort {
    pub async fn handle(
        &self,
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
        let key = key::find(&node.config.keys, &head.uri, &head.headers);
        let key = key.map_err(|AmbiguousKey| Error::BadRequest("the request has several keys"))?;
        if key.is_none() && head.headers.contains_key(UPGRADE) {
            self.report_keyless_upgrade(node, head.uri.path());
        }
        exchange
            .forward(node, head, body, key.as_deref(), origin)
            .await
    }

    /// This usually means that `--key` is wrong, which nothing else would reveal on a single node.
    fn report_keyless_upgrade(&self, node: &Forwarder, path: &str) {
        node.cluster.metrics.counts.keyless_upgrades.inc();
        if let Some(count) = locked(&self.keyless_log).allow() {
            tracing::warn!(node = %node.cluster.me, path = %Quoted::new(path), count,
                "a WebSocket has no key, so it stays at the node that it arrived at; check --key");
        }
    }
}
