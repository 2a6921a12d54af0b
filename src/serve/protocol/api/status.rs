//! Maps a [`Fault`] to an HTTP response.

use std::time::Duration;

use axum::response::{IntoResponse, Response};

use super::{Fault, reply};
use crate::websocket::handshake::{error_headers, set_headers};

impl IntoResponse for Fault {
    fn into_response(self) -> Response {
        let mut response = Response::builder()
            .status(self.status)
            .header("content-type", "application/json")
            .header("cache-control", "no-store")
            .body(reply::error(&self).into())
            .expect("the status and the headers are valid");
        set_headers(&mut response, error_headers(self.status));
        set_retry_after(&mut response, self.retry_after);
        response
    }
}

/// Overrides the default `Retry-After` of one second with `wait`, rounded up to whole seconds.
pub fn set_retry_after(response: &mut Response, wait: Option<Duration>) {
    if let Some(wait) = wait {
        let seconds = wait.as_nanos().div_ceil(1_000_000_000).to_string();
        set_headers(response, &[("retry-after", &seconds)]);
    }
}

#[cfg(test)]
mod tests {
    use ringpost_common::error::ErrorCode;

    use super::*;

    #[test]
    fn rounds_retry_after_up_to_whole_seconds() {
        let mut fault = Fault::from(ErrorCode::RateLimited);
        assert_eq!(fault.clone().into_response().headers()["retry-after"], "1");
        fault.retry_after = Some(Duration::from_millis(2001));
        assert_eq!(fault.clone().into_response().headers()["retry-after"], "3");
        let body = reply::error(&fault);
        assert!(body.ends_with(br#""retry":true,"retry_after_ms":2001}}"#));
    }
}
