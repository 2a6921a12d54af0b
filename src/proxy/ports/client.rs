//! The client port, on which every path belongs to the app.

use std::sync::{Arc, Mutex};

use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::UPGRADE;
use ringpost_base::id::Quoted;
use ringpost_base::util::lock::locked;
use ringpost_net::runtime::log_throttle::LogThrottle;
use tokio_util::sync::CancellationToken;

use crate::error::Error;
use crate::forward::{Forwarder, Reply};
use crate::rules::headers::{Sender, prepare_request};
use crate::rules::key::{self, AmbiguousKey};
use crate::rules::target::Key;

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
        reset: &CancellationToken,
    ) -> Result<Reply, Error> {
        let (mut head, body) = request.into_parts();
        prepare_request(&mut head, sender).map_err(Error::BadRequest)?;
        // Look for the key in the request as the app will see it.
        let key = key::find(&node.config.keys, &head.uri, &head.headers);
        let key = key.map_err(|AmbiguousKey| Error::BadRequest("the request has several keys"))?;
        let key = key.map(|key| Key::new(&node.cluster.view(), &key));
        if key.is_none() && head.headers.contains_key(UPGRADE) {
            self.report_keyless_upgrade(node, head.uri.path());
        }
        let route = node.route(key).await?;
        node.send(route, Request::from_parts(head, body.boxed()), reset)
            .await
    }

    /// This usually means that `--key` is wrong, which nothing else would reveal on a single node.
    fn report_keyless_upgrade(&self, node: &Forwarder, path: &str) {
        node.metrics.keyless_upgrades.inc();
        if let Some(count) = locked(&self.keyless_log).allow() {
            tracing::warn!(node = %node.config.node.id, path = %Quoted::new(path), count,
                "a WebSocket has no key, so it stays at the node that it arrived at; check --key");
        }
    }
}
