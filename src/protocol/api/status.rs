//! Maps a [`Fault`] to an HTTP response or a gRPC status.

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use ringpost_base::error::ErrorCode;
use tonic::{Code, Status};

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

impl From<Fault> for Status {
    fn from(fault: Fault) -> Self {
        let code = match fault.code {
            ErrorCode::BadRequest | ErrorCode::IdReused => Code::InvalidArgument,
            ErrorCode::Unsupported => Code::Unimplemented,
            ErrorCode::Offline | ErrorCode::NotFound => Code::NotFound,
            ErrorCode::Closed => Code::FailedPrecondition,
            ErrorCode::Unreachable => Code::Unavailable,
            ErrorCode::Unknown => Code::DeadlineExceeded,
            ErrorCode::InboxFull | ErrorCode::TooLarge | ErrorCode::RateLimited => {
                Code::ResourceExhausted
            }
            ErrorCode::NotAllowed => Code::PermissionDenied,
        };
        Self::new(code, fault.message)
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
