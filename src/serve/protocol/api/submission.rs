//! Parses the body of `POST /v1/send`, which is a single message or a list of messages.
//!
//! A message addressed to several users is shorthand for a list with one message per user.

use ringpost_base::util::raw_json::RawJson;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::UserId;

use super::{BATCH_MESSAGES_MAX, Fault, bad};
use crate::client::json::{BackendMessage, parse_backend_message};
use crate::client::{self, Qos, Recipient, SendRequest, checked_user};

/// Maximum total size of the per-user copies that [`split`] makes. This is enough for a message at
/// the default size limit addressed to 1,000 users.
pub const COPIES_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The messages in one request. Each one is validated separately.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there is only one per request")]
pub enum Submission<'a> {
    /// A single message. The response is its receipt, with the corresponding HTTP status.
    One(Result<Item<'a>, Rejected>),
    /// A list, with multi-user messages expanded to one item per user. The response is a list of
    /// receipts.
    Many(Vec<Result<Item<'a>, Rejected>>),
}

impl<'a> Submission<'a> {
    /// Returns the messages as a list, however they were submitted.
    pub fn into_items(self) -> Vec<Result<Item<'a>, Rejected>> {
        match self {
            Self::One(item) => vec![item],
            Self::Many(items) => items,
        }
    }
}

/// A valid message and its sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item<'a> {
    pub from: UserId,
    pub send: SendRequest<'a>,
    /// Whether the sender's permissions, moderation and quotas apply.
    pub as_user: bool,
}

impl Item<'_> {
    /// Returns whether this message can join the run that starts with `first`, and so use its send
    /// queue. The parts of an open message cannot, because their sender's queue tracks their gaps.
    pub fn may_follow(&self, first: &Self) -> bool {
        let (send, first_send) = (&self.send, &first.send);
        (send.qos, first_send.qos) == (Qos::AtLeastOnce, Qos::AtLeastOnce)
            && send.to == first_send.to
            && send.meta.condition == first_send.meta.condition
            && (self.from == first.from || !send.meta.kind.is_streaming())
            // A user's own limits must not fail the messages of others.
            && (self.from == first.from || !(self.as_user || first.as_user))
    }
}

/// A rejected message's ID, if it had a valid one, and the reason for the rejection.
pub type Rejected = (Option<String>, Rejection);

/// Parses a request body. `message_bytes_max` limits the JSON size of each message.
///
/// # Errors
/// Fails if the body is not JSON or has too many messages. Other errors are reported per message.
pub fn parse(body: &[u8], message_bytes_max: usize) -> Result<Submission<'_>, Fault> {
    let text = parse_json(body)?.get();
    let mut items = Vec::new();
    if text.starts_with('{') {
        return Ok(match parse_item(text, message_bytes_max) {
            (valid @ Ok(_), Some(users)) => {
                let users = parse_user_list(users)?.into_iter().map(parse_user);
                push_for_users(&mut items, &valid, users)?;
                Submission::Many(items)
            }
            (item, _) => Submission::One(item),
        });
    }
    let Ok(list) = serde_json::from_str::<Vec<RawJson<'_>>>(text) else {
        return Err(bad("the body must be an object or a list of objects"));
    };
    check_count(list.len())?;
    for raw in list {
        match parse_item(raw.get(), message_bytes_max) {
            (item, None) => items.push(item),
            (item, Some(users)) => {
                let users = parse_user_list(users)?.into_iter().map(parse_user);
                push_for_users(&mut items, &item, users)?;
            }
        }
    }
    check_count(items.len())?;
    Ok(Submission::Many(items))
}

/// Splits a body into separate bodies that each hold one message for one recipient, in the same
/// order as [`parse`]. Invalid messages are not expanded.
///
/// # Errors
/// Fails whenever [`parse`] does, and with `too_large` if the per-user copies exceed
/// [`COPIES_BYTES_MAX`].
pub fn split(body: &[u8], message_bytes_max: usize) -> Result<Vec<String>, Fault> {
    parse(body, message_bytes_max)?;
    let whole = parse_json(body)?;
    let list = serde_json::from_str(whole.get()).unwrap_or_else(|_| vec![whole]);
    let mut bodies = Vec::new();
    let mut copied = 0;
    for text in list.into_iter().map(RawJson::get) {
        if let (Ok(_), Some(users)) = parse_item(text, message_bytes_max) {
            // `users` is a subslice of `text`. Locate it by address, because a search could match
            // identical text in the message body.
            let start = users.as_ptr().addr() - text.as_ptr().addr();
            let before = &text[..start];
            let after = &text[start + users.len()..];
            let recipients = parse_user_list(users)?.into_iter();
            copied += recipients.len() * (before.len() + after.len());
            if copied > COPIES_BYTES_MAX {
                let message = format!("the copies for all `users` exceed {COPIES_BYTES_MAX} bytes");
                return Err(Fault::new(ErrorCode::TooLarge, message));
            }
            bodies.extend(recipients.map(|user| format!("{before}[{}]{after}", user.get())));
        } else if text.starts_with('{') {
            bodies.push(text.to_owned());
        } else {
            // A nested list is invalid. Keep it nested so that it does not become a valid body.
            bodies.push(format!("[{text}]"));
        }
    }
    Ok(bodies)
}

fn parse_json(body: &[u8]) -> Result<RawJson<'_>, Fault> {
    let text = std::str::from_utf8(body).map_err(|_| bad("the body is not UTF-8"))?;
    serde_json::from_str(text).map_err(|_| bad("the body is not JSON"))
}

/// Parses one message. Also returns the raw JSON of its `users` list, if it has one. That list does
/// not count toward the message size.
fn parse_item(text: &str, message_bytes_max: usize) -> (Result<Item<'_>, Rejected>, Option<&str>) {
    let BackendMessage {
        users,
        as_user,
        message,
    } = parse_backend_message(text);
    let item = match message {
        Err(invalid) => Err((invalid.id, invalid.rejection)),
        Ok((_, send)) if text.len() - users.map_or(0, str::len) > message_bytes_max => {
            Err((Some(send.id.into_owned()), too_large(message_bytes_max)))
        }
        Ok((from, send)) => Ok(Item {
            from,
            send,
            as_user,
        }),
    };
    (item, users)
}

fn parse_user_list(list: &str) -> Result<Vec<RawJson<'_>>, Fault> {
    serde_json::from_str(list).map_err(|_| bad("`users` must be a list"))
}

fn parse_user(raw: RawJson<'_>) -> Result<UserId, Rejection> {
    let name = serde_json::from_str::<String>(raw.get());
    checked_user(&name.map_err(|_| client::bad("each of `users` must be a string"))?)
}

/// Appends a copy of `message` for each of `users`. An invalid message is rejected once per user,
/// so that the receipts for later messages stay at the expected indexes.
///
/// # Errors
/// Fails without appending anything if [`check_count`] fails.
fn push_for_users<'a>(
    items: &mut Vec<Result<Item<'a>, Rejected>>,
    message: &Result<Item<'a>, Rejected>,
    users: impl ExactSizeIterator<Item = Result<UserId, Rejection>>,
) -> Result<(), Fault> {
    check_count(items.len() + users.len())?;
    items.extend(users.map(|user| {
        let mut item = message.clone()?;
        let user = user.map_err(|error| (Some(item.send.id.to_string()), error))?;
        item.send.to = Recipient::from(&user);
        Ok(item)
    }));
    Ok(())
}

/// Checks the number of messages in a request.
///
/// # Errors
/// Fails with `too_large` if `messages` exceeds [`BATCH_MESSAGES_MAX`].
fn check_count(messages: usize) -> Result<(), Fault> {
    if messages > BATCH_MESSAGES_MAX {
        let message = format!(
            "at most {BATCH_MESSAGES_MAX} messages in one request; each of `users` counts as one"
        );
        return Err(Fault::new(ErrorCode::TooLarge, message));
    }
    Ok(())
}

/// Returns the error for a message that exceeds the size limit.
fn too_large(message_bytes_max: usize) -> Rejection {
    let message = format!("a message may have at most {message_bytes_max} bytes");
    Rejection::new(ErrorCode::TooLarge, message)
}

#[cfg(test)]
mod tests {
    use ringpost_common::id::StreamKey;

    use super::*;

    fn one(text: &str) -> Result<Item<'_>, Rejected> {
        match parse(text.as_bytes(), 1000) {
            Ok(Submission::One(item)) => item,
            other => panic!("{text}: {other:?}"),
        }
    }

    fn rejected(text: &str) -> (Option<String>, ErrorCode) {
        let (id, fault) = one(text).unwrap_err();
        (id, fault.code)
    }

    #[test]
    fn parses_a_send_request_with_a_sender() {
        let text = r#" {"from":"shop","to":{"user":"bob"},"id":"o1","body": {"a": 1.0 } ,"qos":0}
        "#;
        let item = one(text).unwrap();
        assert_eq!(item.from.as_str(), "shop");
        assert_eq!(
            (item.send.to.key().map(StreamKey::as_str), &*item.send.id),
            (Some("bob"), "o1")
        );
        assert_eq!(item.send.body, r#"{"a": 1.0 }"#);
        assert_eq!(item.send.qos, Qos::AtMostOnce);
        let default = one(r#"{"from":"s","to":{"user":"b"},"id":"1","body":null,"notify":true}"#);
        let send = default.unwrap().send;
        assert_eq!((send.qos, send.notify), (Qos::AtLeastOnce, true));
    }

    #[test]
    fn errors_include_the_message_id() {
        let id = || Some("1".to_owned());
        for (text, expected) in [
            (
                r#"{"to":{"user":"b"},"id":"1","body":1}"#,
                (id(), ErrorCode::BadRequest),
            ),
            (
                r#"{"from":7,"to":{"user":"b"},"id":"1","body":1}"#,
                (id(), ErrorCode::BadRequest),
            ),
            (
                r#"{"from":"","to":{"user":"b"},"id":"1","body":1}"#,
                (id(), ErrorCode::BadRequest),
            ),
            (
                r#"{"from":"a","from":"b","to":{"user":"b"},"id":"1","body":1}"#,
                (id(), ErrorCode::BadRequest),
            ),
            (
                r#"{"from":"a","to":{"user":"b"},"id":"1"}"#,
                (id(), ErrorCode::BadRequest),
            ),
            (
                r#"{"from":"a","to":{"user":"b"},"to":{"user":"c"},"id":"1","body":1}"#,
                (id(), ErrorCode::BadRequest),
            ),
            (
                r#"{"from":"a","to":"everyone","id":"1","body":1,"qos":1}"#,
                (id(), ErrorCode::BadRequest),
            ),
            (
                r#"{"from":"a","to":{"user":"b"},"body":1}"#,
                (None, ErrorCode::BadRequest),
            ),
            (r"{}", (None, ErrorCode::BadRequest)),
        ] {
            assert_eq!(rejected(text), expected, "{text}");
        }
    }

    #[test]
    fn errors_name_the_unknown_field() {
        for (fields, name) in [
            (r#""to":{"user":"b"},"ttl":5"#, "ttl"),
            (r#""to":{"user":"b"},"Qos":null"#, "Qos"),
            (r#""to":{"user":"b"},"type":"join""#, "`type`"),
            (r#""to":{"user":"b","session":"1"}"#, "session"),
            (r#""to":{"room":"r","except":["b"]}"#, "except"),
            (r#""to":{"room":"r","users":["b"]}"#, "`users`"),
            (r#""to":{"users":"b"}"#, "`users`"),
            (r#""to":{"users":["b"],"users":["c"]}"#, "`users`"),
            (r#""to":{"users":["b"]},"ttl":5"#, "ttl"),
        ] {
            let text = format!(r#"{{"from":"a","id":"1","body":{{"ttl":1}},{fields}}}"#);
            let (id, rejection) = one(&text).unwrap_err();
            let fault = Fault::from(rejection);
            assert_eq!((id.as_deref(), fault.status), (Some("1"), 400), "{text}");
            assert!(fault.message.contains(name), "{text}: {fault:?}");
        }
        let all = r#"{"type":"send","from":"a","to":{"user":"b"},"id":"1","body":1,"qos":1,"notify":true,"echo":true}"#;
        assert!(one(all).is_ok());
    }

    fn to(recipient: &str) -> String {
        format!(r#"{{"from":"a","to":{recipient},"id":"1","body":1,"notify":true}}"#)
    }

    #[test]
    fn expands_a_multi_user_message_to_a_list() {
        let short = to(r#"{"users":["b","","c"]}"#);
        let long = [r#"{"user":"b"}"#, r#"{"user":""}"#, r#"{"user":"c"}"#].map(to);
        let long = long.join(",");
        let list = format!("[{long}]");
        assert_eq!(parse(short.as_bytes(), 1000), parse(list.as_bytes(), 1000));
        let short = format!("[7,{short},8]");
        let long = format!("[7,{long},8]");
        assert_eq!(parse(short.as_bytes(), 1000), parse(long.as_bytes(), 1000));
        let nobody = to(r#"{"users":[]}"#);
        assert_eq!(
            parse(nobody.as_bytes(), 1000),
            Ok(Submission::Many(Vec::new()))
        );
    }

    #[test]
    fn split_yields_one_message_per_body() {
        let several = r#"{"body":["b","","c"],"from":"a","id":"1","to":{"users":["b","","c"]}}"#;
        let one = to(r#"{"room":"r"}"#);
        let list = format!(" [{one}, 7, {several}, [{one}], {{}}] ");
        for body in [several, &one, &list, "[]"] {
            let parts = split(body.as_bytes(), 1000).unwrap();
            let parts = parts
                .iter()
                .map(|part| parse(part.as_bytes(), 1000).unwrap().into_items());
            let whole = parse(body.as_bytes(), 1000).unwrap().into_items();
            assert!(parts.eq(whole.chunks(1)), "{body}");
        }
        assert!(split(b"7", 1000).is_err());
        let padded = to(&format!(
            r#"{{"users":{:?}}}{}"#,
            ["b"; 1000],
            " ".repeat(70_000)
        ));
        assert_eq!(split(padded.as_bytes(), 100_000).unwrap_err().status, 413);
    }

    #[test]
    fn an_invalid_message_in_a_list_is_rejected_for_each_of_its_users() {
        let list = format!("[{}]", to(r#"{"users":["b","c"]},"ttl":5"#));
        let Ok(Submission::Many(items)) = parse(list.as_bytes(), 1000) else {
            panic!("not a list");
        };
        assert!(matches!(items[..], [Err(_), Err(_)]), "{items:?}");
    }

    #[test]
    fn users_count_toward_the_batch_limit_but_not_the_message_size() {
        let users = |count| to(&format!(r#"{{"users":{:?}}}"#, vec!["bob"; count]));
        let valid = |text: String| match parse(text.as_bytes(), 100) {
            Ok(Submission::Many(items)) => Ok(items.iter().flatten().count()),
            Ok(one) => panic!("{one:?}"),
            Err(fault) => Err(fault.status),
        };
        assert_eq!(valid(users(1000)), Ok(1000));
        assert_eq!(valid(users(1001)), Err(413));
        assert_eq!(valid(format!("[{},{}]", users(600), users(400))), Ok(1000));
        assert_eq!(valid(format!("[{},{}]", users(600), users(401))), Err(413));
        assert_eq!(valid(format!("[{},7]", users(1000))), Err(413));
    }

    #[test]
    fn a_message_is_too_large_only_above_the_limit() {
        let text = |bytes: usize| {
            let empty = r#"{"from":"a","to":{"user":"b"},"id":"1","body":""}"#;
            empty.replace(r#""""#, &format!("\"{}\"", "x".repeat(bytes - empty.len())))
        };
        assert!(one(&text(1000)).is_ok());
        let too_large = (Some("1".to_owned()), ErrorCode::TooLarge);
        assert_eq!(rejected(&text(1001)), too_large);
    }

    #[test]
    fn each_message_in_a_list_is_parsed_separately() {
        let text = r#"[{"from":"a","to":{"user":"b"},"id":"1","body":1}, 7, {"id":"3"}, []]"#;
        let Ok(Submission::Many(items)) = parse(text.as_bytes(), 1000) else {
            panic!("not a list");
        };
        assert!(items[0].is_ok());
        let rejected = items[1..].iter().map(|item| {
            let (id, fault) = item.as_ref().unwrap_err();
            (id.as_deref(), fault.code)
        });
        let bad = ErrorCode::BadRequest;
        let rejected: Vec<_> = rejected.collect();
        assert_eq!(rejected, [(None, bad), (Some("3"), bad), (None, bad)]);
        assert_eq!(parse(b"[]", 1000), Ok(Submission::Many(Vec::new())));
    }

    #[test]
    fn rejects_oversized_lists_and_invalid_json_entirely() {
        let list = |count: usize| format!("[{}]", vec!["1"; count].join(","));
        assert!(parse(list(BATCH_MESSAGES_MAX).as_bytes(), 1000).is_ok());
        let longer = list(BATCH_MESSAGES_MAX + 1);
        let fault = parse(longer.as_bytes(), 1000).unwrap_err();
        assert_eq!((fault.status, fault.code), (413, ErrorCode::TooLarge));
        for body in [
            &b""[..],
            b"{",
            b"\"x\"",
            b"7",
            b"null",
            b"{} {}",
            b"\xff",
            b"[1,]",
        ] {
            let fault = parse(body, 1000).unwrap_err();
            assert_eq!(fault.status, 400, "{body:?}");
        }
    }
}
