//! Why a call to a peer has failed.

use std::error::Error as _;
use std::io::{self, ErrorKind};

use tonic::{Code, Status};

/// Peer-supplied text is truncated to this many characters before it is logged.
pub const REASON_CHARS_MAX: usize = 300;
/// The status code for a call that is rejected because of clock skew.
pub(super) const CLOCKS_DIFFER: Code = Code::OutOfRange;

/// How far a call has come. Later variants tell the operator more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureKind {
    /// This machine has no route or address for that family.
    Unroutable,
    /// Nothing has responded.
    Silent,
    /// Nothing listens there, or a firewall says so.
    Refused,
    /// Something listens there, but is no peer of this node. It may have another secret.
    Handshake,
    /// A node has rejected this one as a member.
    Rejected,
    /// A node has rejected this one, because their clocks differ.
    ClocksDiffer,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub kind: FailureKind,
    /// For the operator. Text from the peer is truncated here, and escaped by the logger.
    pub reason: String,
}

impl Failure {
    /// `is_plaintext` is true if TLS between nodes is disabled on this node.
    pub fn new(status: &Status, is_plaintext: bool) -> Self {
        let message: String = status.message().chars().take(REASON_CHARS_MAX).collect();
        let is_connected = !matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
        let causes = std::iter::successors(status.source(), |&cause| cause.source());
        let error = causes
            .filter_map(|it| it.downcast_ref::<io::Error>())
            .last();
        let kind = match (status.code(), error.map(io::Error::kind)) {
            (CLOCKS_DIFFER, _) => FailureKind::ClocksDiffer,
            _ if is_rejection(status) => FailureKind::Rejected,
            _ if is_connected => FailureKind::Handshake,
            (_, Some(ErrorKind::ConnectionRefused)) => FailureKind::Refused,
            (_, Some(ErrorKind::AddrNotAvailable | ErrorKind::NetworkUnreachable)) => {
                FailureKind::Unroutable
            }
            (_, Some(ErrorKind::NotFound)) => FailureKind::Silent,
            // The operating system reports an unreachable address, and our own errors a handshake.
            _ if error.is_some_and(|error| error.get_ref().is_some()) => FailureKind::Handshake,
            _ => FailureKind::Silent,
        };
        let reason = if kind >= FailureKind::Rejected {
            format!("it rejected this node: {message}")
        } else if is_connected && is_plaintext {
            "it is not a plaintext peer port: either the address is not a --peer-listen address, or \
             that node has a cluster secret (--cluster-secret-file) or certificates and this one \
             has none"
                .to_owned()
        } else {
            message
        };
        Self { kind, reason }
    }
}

/// Returns true if the peer was reached but rejected this node as a member.
pub fn is_rejection(status: &Status) -> bool {
    let codes = [
        Code::AlreadyExists,
        Code::FailedPrecondition,
        Code::PermissionDenied,
        CLOCKS_DIFFER,
    ];
    codes.contains(&status.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_settings_when_the_response_is_not_from_a_node() {
        let refused = Failure::new(&Status::unavailable("refused"), true);
        assert_eq!(refused.reason, "refused");
        for status in [
            Status::unknown("h2 protocol error: http2 error"),
            Status::unknown("transport error"),
            Status::unimplemented("status 404"),
        ] {
            let Failure { kind, reason } = Failure::new(&status, true);
            assert_eq!(kind, FailureKind::Handshake);
            assert!(reason.contains("--peer-listen"), "{reason}");
            assert!(reason.contains("--cluster-secret-file"), "{reason}");
            let with_tls = Failure::new(&status, false).reason;
            assert!(!with_tls.contains("--peer-listen"), "{with_tls}");
        }
    }
}
