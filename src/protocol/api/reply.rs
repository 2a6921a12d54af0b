//! The responses to backends, in compact JSON.

use bytes::Bytes;

use crate::error::ErrorCode;
use crate::id::{StreamKey, UserId};
use crate::link::{Removal, UserReport, UserSession};
use crate::protocol::{Object, Receipt};

pub(crate) fn status(receipt: &Receipt) -> u16 {
    match receipt {
        Receipt::Sent | Receipt::Accepted { .. } => 200,
        Receipt::Failed { code, .. } => code.status(),
    }
}

/// A list of receipts, each as a client gets it.
pub fn receipts(all: &[(Option<String>, Receipt)]) -> Bytes {
    let all = all.iter();
    let each = all.map(|(id, receipt)| receipt.json(id.as_deref()));
    let list = each.collect::<Vec<_>>().join(&b',');
    [b"[", &*list, b"]"].concat().into()
}

/// The sessions and the inbox of a user. `preference` names the owner, then its successors.
pub fn user<'a>(
    user: &UserId,
    known: &UserReport,
    mut preference: impl Iterator<Item = &'a str>,
) -> Bytes {
    let session = |session: &UserSession| {
        Object::empty()
            .text("node", session.node.as_str())
            .text("session", &session.session.to_string())
            .field("since", session.since_ms)
            .end()
    };
    let object = Object::empty()
        .text("user", user.as_str())
        .field("online", !known.sessions.is_empty())
        .list("sessions", known.sessions.iter().map(session))
        .maybe("owner", preference.next())
        .field("successors", preference.collect::<Vec<_>>());
    let object = match known.inbox {
        None => object,
        Some(inbox) => object.object("inbox", |it| {
            it.position(Some(inbox.position))
                .field("acked", inbox.acked)
                .field("waiting", inbox.waiting)
        }),
    };
    object.end().into()
}

pub(crate) fn closed(user: &UserId, closed: u64) -> Bytes {
    let object = Object::empty().text("user", user.as_str());
    object.field("closed", closed).end().into()
}

pub(crate) fn removed(removal: &Removal, removed: u64) -> Bytes {
    let (kind, name) = match removal {
        Removal::AllIn(StreamKey::Inbox(user)) | Removal::SentBy(user) => ("user", user.as_str()),
        Removal::AllIn(StreamKey::Room(room)) => ("room", room.as_str()),
    };
    let object = Object::empty().text(kind, name);
    object.field("removed", removed).end().into()
}

pub fn error(code: ErrorCode, message: &str) -> Bytes {
    let object = Object::empty().object("error", |error| error.fault(code, message));
    object.end().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{NodeId, RoomName, SessionId};
    use crate::link::InboxReport;
    use crate::store::{Ballot, Position};
    use crate::subscriptions::roster::RosterPage;

    fn bob() -> UserId {
        UserId::new("b\"ob").unwrap()
    }

    #[test]
    fn receipts_have_the_same_form_as_for_clients_and_keep_their_order() {
        let accepted = Receipt::Accepted {
            copies: 2,
            duplicate: true,
        };
        let offline = Receipt::from(ErrorCode::Offline);
        let bad = Receipt::Failed {
            code: ErrorCode::BadRequest,
            message: "no".into(),
        };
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
                r#"[{"type":"receipt","id":"a","status":"accepted","copies":2,"duplicate":true},"#,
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
    fn a_user_report_has_sessions_an_owner_and_an_inbox() {
        let session = UserSession {
            node: NodeId::new("n1").unwrap(),
            session: SessionId(31),
            since_ms: 1_732_350_000_123,
        };
        let online = UserReport {
            sessions: vec![session],
            inbox: Some(InboxReport {
                position: Position {
                    epoch: Ballot::ZERO,
                    offset: 9,
                },
                acked: 7,
                waiting: 2,
            }),
        };
        assert_eq!(
            user(&bob(), &online, ["n2", "n1"].into_iter()),
            r#"{"user":"b\"ob","online":true,"sessions":[{"node":"n1","session":"000000000000001f","since":1732350000123}],"owner":"n2","successors":["n1"],"inbox":{"epoch":"0","offset":9,"acked":7,"waiting":2}}"#
        );
        let offline = r#"{"user":"b\"ob","online":false,"sessions":[],"successors":[]}"#;
        let nobody = user(&bob(), &UserReport::default(), [].into_iter());
        assert_eq!(nobody, offline);
        assert_eq!(closed(&bob(), 3), r#"{"user":"b\"ob","closed":3}"#);
        let sent = Removal::SentBy(bob());
        assert_eq!(removed(&sent, 3), r#"{"user":"b\"ob","removed":3}"#);
    }

    #[test]
    fn a_room_report_has_some_users_and_the_start_of_the_next_page() {
        let lobby = RoomName::new("lobby").unwrap();
        let page = |more| {
            let page = RosterPage {
                count: 7,
                users: vec![UserId::new("alice").unwrap(), bob()],
                more,
            };
            Bytes::from(Object::empty().members(&lobby, &page).end())
        };
        assert_eq!(
            page(true),
            r#"{"room":"lobby","count":7,"users":["alice","b\"ob"],"next":"b\"ob"}"#
        );
        let last = r#"{"room":"lobby","count":7,"users":["alice","b\"ob"]}"#;
        assert_eq!(page(false), last);
    }

    #[test]
    fn an_error_tells_whether_to_retry() {
        assert_eq!(
            error(ErrorCode::Unreachable, "why"),
            r#"{"error":{"code":"unreachable","message":"why","retry":true}}"#
        );
    }
}
