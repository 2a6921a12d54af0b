//! The signature by which a backend recognises the requests of a node.

use std::fmt::Write as _;

use ring::hmac;

/// The header field that has the signature of a request.
pub const HEADER: &str = "ringpost-signature";

/// Returns the value of [`HEADER`], in the format that Stripe uses: the time in Unix seconds, and the HMAC-SHA256 of the
/// time, a dot and the body. The time is signed to prevent replays.
pub fn header(secret: &[u8], unix_seconds: u64, body: &[u8]) -> String {
    let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret));
    mac.update(format!("{unix_seconds}.").as_bytes());
    mac.update(body);
    let mut value = format!("t={unix_seconds},v1=");
    for byte in mac.sign().as_ref() {
        let _ = write!(value, "{byte:02x}");
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_matches_that_of_openssl() {
        // printf '1732350000.{"events":[]}' | openssl dgst -sha256 -hmac whsec
        assert_eq!(
            header(b"whsec", 1_732_350_000, br#"{"events":[]}"#),
            "t=1732350000,v1=115c3fd2a1943e0566d12beb8e4af15a888d2a0a8b1b909621fea89081f2a680"
        );
    }
}
