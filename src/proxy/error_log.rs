//! Counts and logs every error that the node itself responds with.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use hyper::header::HeaderValue;
use hyper::{Method, Uri};
use ringpost_base::id::{NodeId, Quoted};
use ringpost_base::util::lock::locked;
use ringpost_net::runtime::log_throttle::LogThrottle;

use crate::error::Error;
use crate::metrics::Metrics;

/// Beyond this many throttles, all start over. Only years of new node names can add that many.
const THROTTLES_MAX: usize = 1024;
const PATH_CHARS_MAX: usize = 200;

/// What the log says about a request. Its handler fills in whatever it finds out.
#[derive(Debug, Clone, Default)]
pub struct Summary {
    /// `None` if the request could not be parsed.
    pub line: Option<(Method, Uri)>,
    /// The key, percent-encoded.
    pub key: Option<HeaderValue>,
    pub client: Option<IpAddr>,
}

impl Summary {
    /// Returns a copy that does not keep the buffer of the request's connection alive.
    pub fn detached(&self) -> Self {
        let path = |uri: &Uri| uri.path().parse().unwrap_or_default();
        let copy = |key: &HeaderValue| HeaderValue::from_bytes(key.as_bytes()).ok();
        Self {
            line: self
                .line
                .as_ref()
                .map(|(method, uri)| (method.clone(), path(uri))),
            key: self.key.as_ref().and_then(copy),
            client: self.client,
        }
    }
}

/// A kind of error, and the node that it concerns.
type Class = (Discriminant<Error>, Option<NodeId>);

pub struct ErrorLog {
    node: NodeId,
    metrics: Arc<Metrics>,
    /// One per class, so that a flood of bad requests cannot hide a failing app.
    throttles: Mutex<HashMap<Class, LogThrottle>>,
}

impl ErrorLog {
    pub fn new(node: NodeId, metrics: Arc<Metrics>) -> Self {
        let throttles = Mutex::default();
        Self {
            node,
            metrics,
            throttles,
        }
    }

    /// Logs a warning, or a debug line if one of the same class was logged in the last 10 s.
    pub fn record(&self, request: &Summary, error: &Error) {
        match error {
            Error::Unavailable(_) | Error::NodeFull => self.metrics.counts.unavailable.inc(),
            Error::Failed(..) => self.metrics.counts.failed.inc(),
            _ => {}
        }
        let to = error.cause().map(|cause| &cause.node);
        let count = {
            let mut throttles = locked(&self.throttles);
            if throttles.len() >= THROTTLES_MAX {
                throttles.clear();
            }
            let class = (discriminant(error), to.cloned());
            throttles.entry(class).or_default().allow()
        };
        let status = (!matches!(error, Error::Truncated(_))).then(|| error.status().as_u16());
        let line = request.line.as_ref();
        let key = request.key.as_ref().and_then(|key| key.to_str().ok());
        // A level must be a constant.
        macro_rules! log {
            ($level:ident) => {
                tracing::$level!(
                    node = %self.node,
                    status,
                    method = line.map(|(method, _)| display(Quoted::new(method.as_str()))),
                    // The query often holds a token.
                    path = line.map(|(_, uri)| display(Quoted::up_to(PATH_CHARS_MAX, uri.path()))),
                    key = key.map(|key| display(Quoted::new(key))),
                    client = request.client.map(|ip| display(ip.to_canonical())),
                    target_node = to.map(display),
                    cause = error.cause().map_or_else(|| error.to_string(), |it| it.reason.clone()),
                    count,
                    "a request failed"
                )
            };
        }
        if count.is_some() {
            log!(warn);
        } else {
            log!(debug);
        }
    }
}
