//! The gRPC channel for outgoing requests to a peer.

use std::task::{Context, Poll};

use futures_util::TryFutureExt as _;
use futures_util::future::MapOk;
use http_body_util::BodyExt as _;
use hyper::{Request, Response};
use tonic::body::Body;
use tonic::transport::channel::ResponseFuture;
use tonic::transport::{self, Endpoint};
use tower_service::Service;

use super::connection::Connector;

/// tonic 0.14 panics if a response has this header or trailer and its value is not valid base64.
/// Ringpost never sets it.
const STATUS_DETAILS: &str = "grpc-status-details-bin";

/// Wraps tonic's channel to strip [`STATUS_DETAILS`] from every response, so that a peer cannot
/// make this node panic.
#[derive(Clone)]
pub struct Channel(transport::Channel);

impl Channel {
    /// Creates a channel that connects on first use and reconnects after an error.
    pub fn new(endpoint: &Endpoint, connector: Connector) -> Self {
        Self(endpoint.connect_with_connector_lazy(connector))
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = MapOk<ResponseFuture, fn(Response<Body>) -> Response<Body>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.0.call(request).map_ok(without_status_details)
    }
}

fn without_status_details(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().remove(STATUS_DETAILS);
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                trailers.remove(STATUS_DETAILS);
            }
            frame
        }))
    })
}
