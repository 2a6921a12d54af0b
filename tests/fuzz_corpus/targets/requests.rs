//! Fuzzes the parsing of client requests.

use ringpost_protocol::client::json::{encode, parse};
use ringpost_protocol::client::{
    Event, InvalidRequest, Outgoing, PAGE_MESSAGES_MAX, Qos, REQUEST_ID_BYTES_MAX, Recipient,
    Reply, Request, RequestLimits, SendRequest, check_body,
};
use ringpost_protocol::websocket::frame;

const LIMITS: RequestLimits = RequestLimits {
    presence_users_max: 5,
    rooms_max: 5,
};

/// Maximum length of an error message, which must not quote long client input.
const ERROR_BYTES_MAX: usize = 300;

/// The input is a text message.
pub fn json_request(data: &[u8]) {
    if let Ok(text) = std::str::from_utf8(data) {
        match parse(text, &LIMITS) {
            Ok(request) => check_request(&request),
            Err(rejection) => check_rejection(&rejection),
        }
    }
}

fn check_request(request: &Request<'_>) {
    match request {
        Request::Send(send) => check_send(send),
        Request::Join(join) => {
            check_id(&join.id);
            assert!((1..=LIMITS.rooms_max).contains(&join.rooms.len()));
            assert!(!join.single || join.rooms.len() == 1);
        }
        Request::History { id, page, .. } => {
            check_id(id);
            assert!(page.limit <= PAGE_MESSAGES_MAX);
        }
        Request::Presence { id, users, .. } => {
            check_id(id);
            assert!(users.len() <= LIMITS.presence_users_max);
        }
        Request::Call(call) => {
            check_id(&call.id);
            assert_eq!(check_body(&call.body), Ok(&*call.body));
        }
        Request::JoinClaimed(_)
        | Request::JoinWithToken { .. }
        | Request::RenewRoomToken { .. } => {
            panic!("this protocol has no room tokens");
        }
        other => other.id().into_iter().for_each(check_id),
    }
}

/// Checks the invariants of a successfully parsed client or backend message.
pub fn check_send(send: &SendRequest<'_>) {
    let has_no_id = send.id.is_empty() && send.qos == Qos::AtMostOnce;
    if !has_no_id {
        check_id(&send.id);
    }
    assert_eq!(
        check_body(&send.body),
        Ok(&*send.body),
        "the body has changed"
    );
    assert!(serde_json::from_str::<&serde_json::value::RawValue>(&send.body).is_ok());
    let stored = send.qos == Qos::AtLeastOnce;
    assert!(!(stored && send.to == Recipient::Everyone));
    assert!(stored || !send.notify);
}

fn check_rejection(invalid: &InvalidRequest) {
    if let Some(id) = &invalid.id {
        check_id(id);
    }
    let rejection = invalid.rejection.clone();
    let message = &rejection.message;
    assert!(message.len() <= ERROR_BYTES_MAX, "{message}");
    let reply = encode(&match &invalid.id {
        Some(id) => Reply::Failed {
            id: id.into(),
            rejection,
        }
        .into(),
        None => Outgoing::from(Event::Error(rejection)),
    });
    let (_, json) = frame::parts(&reply);
    assert!(serde_json::from_slice::<serde_json::Value>(json).is_ok());
}

fn check_id(id: &str) {
    assert!((1..=REQUEST_ID_BYTES_MAX).contains(&id.len()));
}
