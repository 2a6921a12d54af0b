//! Encodes receipts and errors for backends as compact JSON.

use bytes::Bytes;
use serde::Serialize;
use utoipa::ToSchema;

use super::Fault;
use crate::client::Receipt;
use crate::client::json::objects;
use crate::client::json::receipts::AnyReceipt;

/// Returns the HTTP status that corresponds to a single message's receipt.
pub fn status(receipt: &Receipt) -> u16 {
    match receipt {
        Receipt::Sent | Receipt::Accepted { .. } => 200,
        Receipt::Failed { code, .. } => code.status(),
    }
}

/// Encodes a list of receipts in the same format as the client protocol.
pub fn receipts(all: &[(Option<String>, Receipt)]) -> Bytes {
    let entries = all
        .iter()
        .map(|(id, receipt)| AnyReceipt::new(id.as_deref(), receipt));
    encoded(&entries.collect::<Vec<_>>())
}

/// Encodes a response that may contain messages. A regular serializer would write their bodies as
/// byte arrays instead of embedding them as JSON.
pub fn encoded(object: &impl serde::Serialize) -> Bytes {
    let mut json = Vec::new();
    objects::write(&mut json, object);
    json.into()
}

/// The response body when an entire request fails.
#[derive(Serialize, ToSchema)]
#[schema(as = Fault)]
pub struct ErrorBody<'a> {
    /// The reason the request failed.
    error: objects::ErrorFields<'a>,
}

/// Encodes the response body for a request that failed entirely.
pub fn error(fault: &Fault) -> Bytes {
    let error =
        objects::ErrorFields::new(fault.code, &fault.message).with_retry_after(fault.retry_after);
    encoded(&ErrorBody { error })
}

#[cfg(test)]
mod tests {
    use ringpost_common::error::{ErrorCode, Rejection};
    use ringpost_common::id::{RoomName, UserId};

    use super::*;
    use crate::client::json::objects::Roster;
    use crate::client::room::RosterPage;

    fn bob() -> UserId {
        UserId::new("b\"ob").unwrap()
    }

    #[test]
    fn encodes_receipts_in_order_in_the_client_format() {
        let accepted = Receipt::Accepted {
            replicas: 2,
            duplicate: true,
        };
        let offline = Receipt::from(ErrorCode::Offline);
        let bad = Receipt::from(Rejection::new(ErrorCode::BadRequest, "no"));
        let id = |id: &str| Some(id.to_owned());
        let all = [
            (id("a"), accepted),
            (id("b"), Receipt::Sent),
            (id("c"), offline),
            (None, bad),
        ];
        assert_eq!(
            receipts(&all),
            concat!(
                r#"[{"type":"receipt","id":"a","status":"accepted","replicas":2,"duplicate":true},"#,
                r#"{"type":"receipt","id":"b","status":"sent"},"#,
                r#"{"type":"receipt","id":"c","status":"failed","error":{"code":"offline","message":"the user has no session","retry":true}},"#,
                r#"{"type":"receipt","status":"failed","error":{"code":"bad_request","message":"no","retry":false}}]"#,
            )
        );
        assert_eq!(receipts(&[]), "[]");
        assert_eq!(
            all.map(|(_, receipt)| status(&receipt)),
            [200, 200, 404, 400]
        );
    }

    #[test]
    fn a_roster_page_includes_the_next_cursor() {
        let lobby = RoomName::new("lobby").unwrap();
        let page = |more| {
            let page = RosterPage {
                count: 7,
                users: vec![UserId::new("alice").unwrap(), bob()],
                more,
            };
            encoded(&Roster::new(&lobby, &page))
        };
        assert_eq!(
            page(true),
            r#"{"room":"lobby","count":7,"users":["alice","b\"ob"],"next":"b\"ob"}"#
        );
        let last = r#"{"room":"lobby","count":7,"users":["alice","b\"ob"]}"#;
        assert_eq!(page(false), last);
    }

    #[test]
    fn errors_include_the_retry_flag() {
        assert_eq!(
            error(&Fault::new(ErrorCode::Unreachable, "why")),
            r#"{"error":{"code":"unreachable","message":"why","retry":true}}"#
        );
    }
}
