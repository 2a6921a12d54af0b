//! The responses to backends, in compact JSON.

use bytes::Bytes;
use serde::Serialize;

use super::Fault;
use super::user::{Removal, UserReport, UserSession};
use crate::id::RoomName;
use crate::id::{SessionId, StreamKey, UserId};
use crate::protocol::conversation::{Conversations, MemberPage};
use crate::protocol::json::conversations::{MemberList, RoomList};
use crate::protocol::json::objects::{self, History, ReceiptObject, Roster};
use crate::protocol::page::Messages;
use crate::protocol::reply::Receipt;
use crate::protocol::room::RosterPage;
use crate::store::{EpochId, Offset};
use crate::util::json::{AsText, to_vec};

/// Returns the HTTP status for the receipt of a single message.
pub(crate) fn status(receipt: &Receipt) -> u16 {
    match receipt {
        Receipt::Sent | Receipt::Accepted { .. } => 200,
        Receipt::Failed { code, .. } => code.status(),
    }
}

/// A list of receipts, each as a client gets it.
pub fn receipts(all: &[(Option<String>, Receipt)]) -> Bytes {
    let each = all.iter().map(|(id, receipt)| ReceiptObject {
        id: id.as_deref(),
        status: receipt.into(),
    });
    encoded(&each.collect::<Vec<_>>())
}

/// One receipt, as a client gets it.
pub(crate) fn receipt(id: Option<&str>, receipt: &Receipt) -> Bytes {
    let status = receipt.into();
    encoded(&ReceiptObject { id, status })
}

/// A page of the users in a room.
pub(crate) fn room(room: &RoomName, page: &RosterPage) -> Bytes {
    encoded(&Roster::new(room, page))
}

/// A page of the stored messages of a stream.
pub(crate) fn messages(stream: &StreamKey, page: &Messages) -> Bytes {
    encoded(&History::new(stream, page))
}

/// A page of the members of a room.
pub(crate) fn members(room: &RoomName, page: &MemberPage) -> Bytes {
    encoded(&MemberList::new(room, page))
}

/// A page of the rooms of a user.
pub(crate) fn conversations(page: &Conversations) -> Bytes {
    encoded(&RoomList::from(page))
}

/// Whether a user is a member of a room now.
pub(crate) fn member(room: &RoomName, user: &UserId, member: bool) -> Bytes {
    #[derive(Serialize)]
    struct Membership<'a> {
        room: &'a str,
        user: &'a str,
        member: bool,
    }
    let (room, user) = (room.as_str(), user.as_str());
    encoded(&Membership { room, user, member })
}

/// The number of the members that a room has now.
pub(crate) fn member_count(room: &RoomName, count: u64) -> Bytes {
    #[derive(Serialize)]
    struct Count<'a> {
        room: &'a str,
        count: u64,
    }
    let room = room.as_str();
    encoded(&Count { room, count })
}

/// Encodes an answer that may have messages. Any other serializer would write their bodies as lists of bytes.
pub(crate) fn encoded(object: &impl serde::Serialize) -> Bytes {
    let mut json = Vec::new();
    objects::write(&mut json, object);
    json.into()
}

/// A user, with sessions of the type `S`.
#[derive(Serialize)]
pub(crate) struct UserJson<'a, S> {
    user: &'a str,
    online: bool,
    sessions: Vec<S>,
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<&'a str>,
    successors: Vec<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    inbox: Option<InboxJson>,
}

/// A session, as the owner of its user knows it.
#[derive(Serialize)]
pub(crate) struct SessionJson<'a> {
    node: &'a str,
    session: AsText<SessionId>,
    since: u64,
}

#[derive(Serialize)]
struct InboxJson {
    epoch: AsText<EpochId>,
    offset: Offset,
    acked: Offset,
    waiting: u64,
}

impl<'a> From<&'a UserSession> for SessionJson<'a> {
    fn from(session: &'a UserSession) -> Self {
        Self {
            node: session.node.as_str(),
            session: AsText(session.session),
            since: session.since_ms,
        }
    }
}

impl<'a, S> UserJson<'a, S> {
    /// Describes a user. `preference` names the owner, then its successors.
    pub fn new(
        user: &'a UserId,
        known: &'a UserReport,
        mut preference: impl Iterator<Item = &'a str>,
        describe: impl FnMut(&'a UserSession) -> S,
    ) -> Self {
        Self {
            user: user.as_str(),
            online: !known.sessions.is_empty(),
            sessions: known.sessions.iter().map(describe).collect(),
            owner: preference.next(),
            successors: preference.collect(),
            inbox: known.inbox.map(|inbox| InboxJson {
                epoch: AsText(inbox.position.epoch),
                offset: inbox.position.offset,
                acked: inbox.acked,
                waiting: inbox.waiting,
            }),
        }
    }
}

/// The sessions and the inbox of a user, as its owner knows them. `preference` names the owner, then its successors.
pub fn user<'a>(
    user: &'a UserId,
    known: &'a UserReport,
    preference: impl Iterator<Item = &'a str>,
) -> Bytes {
    to_vec(&UserJson::new(user, known, preference, SessionJson::from)).into()
}

/// The number of a user's sessions that were closed.
pub(crate) fn closed(user: &UserId, closed: u64) -> Bytes {
    #[derive(Serialize)]
    struct Closed<'a> {
        user: &'a str,
        closed: u64,
    }
    let user = user.as_str();
    to_vec(&Closed { user, closed }).into()
}

/// The nodes that have compacted their data directories.
pub(crate) fn compacted(nodes: &[String]) -> Bytes {
    #[derive(Serialize)]
    struct Compacted<'a> {
        nodes: &'a [String],
    }
    to_vec(&Compacted { nodes }).into()
}

/// The number of messages that were removed.
pub(crate) fn removed(removal: &Removal, removed: u64) -> Bytes {
    #[derive(Serialize)]
    #[serde(untagged)]
    enum Removed<'a> {
        OfUser { user: &'a str, removed: u64 },
        OfRoom { room: &'a str, removed: u64 },
    }
    let reply = match removal {
        Removal::AllIn(StreamKey::Inbox(user)) | Removal::SentBy(user) => Removed::OfUser {
            user: user.as_str(),
            removed,
        },
        Removal::AllIn(StreamKey::Room(room)) => Removed::OfRoom {
            room: room.as_str(),
            removed,
        },
    };
    to_vec(&reply).into()
}

/// The body of a response to a call that has failed as a whole.
pub fn error(fault: &Fault) -> Bytes {
    #[derive(Serialize)]
    struct Failed<'a> {
        error: objects::Fault<'a>,
    }
    let error = objects::Fault::new(fault.code, &fault.message).with_retry_after(fault.retry_after);
    encoded(&Failed { error })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{ErrorCode, Refusal};
    use crate::id::NodeId;
    use crate::protocol::api::user::InboxReport;
    use crate::store::Position;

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
        let bad = Receipt::from(Refusal::new(ErrorCode::BadRequest, "no"));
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
                    epoch: EpochId::ZERO,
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
            room(&lobby, &page)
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
            error(&Fault::new(ErrorCode::Unreachable, "why")),
            r#"{"error":{"code":"unreachable","message":"why","retry":true}}"#
        );
    }
}
