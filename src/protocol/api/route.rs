//! The routes of the admin address.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

use super::{Fault, bad, room_name, user_id};
use crate::error::ErrorCode;
use crate::id::{Shown, StreamKey, UserId};
use crate::protocol::conversation::{ENTRIES_MAX, NOT_A_CURSOR, RoomCursor, RoomsQuery};
use crate::protocol::{PAGE_MESSAGES_MAX, Page};
use crate::store::{OFFSET_END, Resume, is_epoch};

/// Maximum number of users in one response.
pub const ROOM_USERS_MAX: u32 = 1000;

const PATHS: [(&str, &str); 23] = [
    ("/v1/send", "POST"),
    ("/v1/users/{user}", READ_OR_DELETE),
    ("/v1/users/{user}/rooms", READ),
    ("/v1/users/{user}/sessions", "DELETE"),
    ("/v1/users/{user}/messages", READ_OR_DELETE),
    ("/v1/users/{user}/sent", "DELETE"),
    ("/v1/rooms", READ),
    ("/v1/rooms/{room}", READ_OR_DELETE),
    ("/v1/rooms/{room}/members", "GET, HEAD, PATCH"),
    ("/v1/rooms/{room}/members/{user}", "PUT, DELETE"),
    ("/v1/rooms/{room}/messages", READ_OR_DELETE),
    ("/v1/compact", "POST"),
    ("/v1/backup", READ),
    ("/v1/restore", "POST"),
    ("/v1/cluster", READ),
    ("/v1/cluster/members/{member}", "DELETE"),
    ("/v1/tail", READ),
    ("/v1/stats", READ),
    ("/v1/config", READ),
    ("/v1/log-filter", "PUT"),
    ("/healthz", READ),
    ("/readyz", READ),
    ("/metrics", READ),
];

const READ: &str = "GET, HEAD";
const READ_OR_DELETE: &str = "GET, HEAD, DELETE";

/// The names that stand for the `{…}` of a pattern, in order. Those that the pattern does not have are empty.
pub type Names<'a> = [Cow<'a, str>; 2];

/// Finds the pattern of a path, and the names in it.
///
/// # Errors
/// 404 for an unknown path, 405 for a wrong method, 400 for a name that is not UTF-8.
pub fn route<'a>(method: &str, path: &'a str) -> Result<(&'static str, Names<'a>), Fault> {
    let mut paths = PATHS.into_iter();
    let known = paths.find_map(|(pattern, allow)| Some((pattern, allow, matches(pattern, path)?)));
    let Some((pattern, allow, [first, second])) = known else {
        let paths = PATHS.map(|(pattern, _)| pattern).join(", ");
        let message = format!("unknown path; the paths are {paths}");
        return Err(Fault::with_status(404, ErrorCode::BadRequest, message));
    };
    if !allow.split(", ").any(|allowed| allowed == method) {
        let message = format!("{pattern} takes {allow}");
        let mut fault = Fault::with_status(405, ErrorCode::BadRequest, message);
        fault.allow = Some(allow);
        return Err(fault);
    }
    Ok((pattern, [decoded(first)?, decoded(second)?]))
}

/// The segments of a path that stand for the `{…}` of a pattern; see [`Names`]. Returns `None` if the path does not match.
fn matches<'a>(pattern: &str, path: &'a str) -> Option<[&'a str; 2]> {
    let (mut names, mut segments) = ([""; 2], path.split('/'));
    let mut free = names.iter_mut();
    for expected in pattern.split('/') {
        let segment = segments.next()?;
        if expected.starts_with('{') {
            *free.next()? = segment;
        } else if expected != segment {
            return None;
        }
    }
    segments.next().is_none().then_some(names)
}

/// Checks that a query has only parameters of this call, each once and with a value. A parameter that is ignored could
/// turn the removal of one message into the removal of all.
///
/// # Errors
/// 400, with the name of the parameter.
pub fn check_query(method: &str, pattern: &str, query: &str) -> Result<(), Fault> {
    let known: &[&str] = match (method, pattern) {
        ("GET" | "HEAD", "/v1/rooms/{room}/members" | "/v1/users/{user}/rooms") => {
            &["after", "limit"]
        }
        ("GET" | "HEAD", "/v1/users/{user}/messages" | "/v1/rooms/{room}/messages") => {
            &["before", "since", "limit"]
        }
        ("GET" | "HEAD", "/v1/backup") => &["after"],
        ("GET" | "HEAD", "/v1/users/{user}") => &["details"],
        ("GET" | "HEAD", "/v1/rooms/{room}") => &["after", "limit", "details"],
        ("GET" | "HEAD", "/v1/rooms") => &["prefix", "limit"],
        ("GET" | "HEAD", "/v1/tail") => &["user", "room", "bodies"],
        ("GET" | "HEAD", "/v1/stats") => &["since"],
        ("PUT", "/v1/log-filter") => &["node"],
        ("DELETE", "/v1/cluster/members/{member}") => &["dry_run", "accept_loss", "force"],
        _ => &[],
    };
    let mut given = Vec::new();
    for part in query.split('&').filter(|part| !part.is_empty()) {
        let name = part.split_once('=').map_or(part, |(name, _)| name);
        if !known.contains(&name) {
            let takes = match known {
                [] => "none".to_owned(),
                names => names.join(", "),
            };
            let name = Shown::new(name);
            return Err(bad(format!(
                "unknown parameter {name}; {method} {pattern} takes {takes}"
            )));
        }
        if name == part || given.contains(&name) {
            return Err(bad(format!("`{name}` must be given once, with a value")));
        }
        given.push(name);
    }
    Ok(())
}

/// Reads the query for a page of a room's users: the last user of the page before, and the size of the page.
pub fn page_of(query: &str) -> Result<(Option<UserId>, u32), Fault> {
    let (mut after, mut limit) = (None, ROOM_USERS_MAX);
    for part in query.split('&') {
        match part.split_once('=') {
            Some(("after", user)) => after = Some(user_id(&decoded(&user.replace('+', " "))?)?),
            Some(("limit", number)) => limit = limit_of(number, 1, ROOM_USERS_MAX)?,
            _ => {}
        }
    }
    Ok((after, limit))
}

/// Reads the query for a page of a user's rooms.
pub(crate) fn rooms_of(query: &str) -> Result<RoomsQuery, Fault> {
    let mut page = RoomsQuery::default();
    for part in query.split('&') {
        match part.split_once('=') {
            Some(("after", text)) => {
                let after = RoomCursor::parse(&decoded(text)?);
                page.after = Some(after.ok_or_else(|| bad(NOT_A_CURSOR))?);
            }
            Some(("limit", number)) => page.limit = limit_of(number, 1, ENTRIES_MAX)?,
            _ => {}
        }
    }
    Ok(page)
}

/// Reads the query for a page of stored messages: `before` or `since`, each as `EPOCH:OFFSET`, and `limit`.
pub(crate) fn messages_of(query: &str) -> Result<Page, Fault> {
    let (mut page, mut is_given) = (Page::default(), false);
    for part in query.split('&') {
        match part.split_once('=') {
            Some((name @ ("before" | "since"), at)) => {
                let at = decoded(at)?;
                let parts = at.split_once(':');
                let at = parts.and_then(|(epoch, offset)| position(epoch, offset.parse().ok()?));
                let at = at.ok_or_else(|| bad(format!("`{name}` must be EPOCH:OFFSET")))?;
                if std::mem::replace(&mut is_given, true) {
                    return Err(bad("`before` excludes `since`"));
                }
                page.at = at.position();
                page.is_latest = name == "before";
            }
            Some(("limit", number)) => page.limit = limit_of(number, 0, PAGE_MESSAGES_MAX)?,
            _ => {}
        }
    }
    Ok(page)
}

/// Reads the query for a list of rooms: the beginning of their names, and their maximum number.
pub(crate) fn ranking_of(query: &str) -> Result<(String, u16), Fault> {
    let prefix = parameter(query, "prefix")?.unwrap_or_default();
    if !prefix.is_empty() {
        room_name(&prefix)?;
    }
    let limit = parameter(query, "limit")?.map_or(Ok(100), |it| limit_of(&it, 1, 1000))?;
    Ok((prefix, u16::try_from(limit).unwrap_or(u16::MAX)))
}

/// Reads the user or the room that a query names.
pub(crate) fn subject_of(query: &str) -> Result<StreamKey, Fault> {
    match (parameter(query, "user")?, parameter(query, "room")?) {
        (Some(user), None) => user_id(&user).map(StreamKey::Inbox),
        (None, Some(room)) => room_name(&room).map(StreamKey::Room),
        _ => Err(bad("give either `user` or `room`")),
    }
}

/// Reads `since` as a time in milliseconds since the Unix epoch; 0 without it.
pub(crate) fn since_of(query: &str) -> Result<u64, Fault> {
    let since = parameter(query, "since")?.map_or(Some(0), |it| it.parse().ok());
    (since.filter(|it| *it < OFFSET_END))
        .ok_or_else(|| bad("`since` must be milliseconds since the Unix epoch"))
}

/// Reads a parameter that is true or false.
pub(crate) fn switch(query: &str, name: &str) -> Result<Option<bool>, Fault> {
    match parameter(query, name)?.as_deref() {
        None => Ok(None),
        Some("true" | "1") => Ok(Some(true)),
        Some("false" | "0") => Ok(Some(false)),
        Some(_) => Err(bad(format!("`{name}` must be true or false"))),
    }
}

/// Returns the decoded value of a parameter.
pub(crate) fn parameter(query: &str, name: &str) -> Result<Option<String>, Fault> {
    let value = (query.split('&')).find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
    (value.map(|it| decoded(&it.replace('+', " ")).map(Cow::into_owned))).transpose()
}

fn limit_of(number: &str, least: u32, most: u32) -> Result<u32, Fault> {
    let number = number.parse().ok();
    let number = number.filter(|number| (least..=most).contains(number));
    number.ok_or_else(|| bad(format!("`limit` must be {least} to {most}")))
}

pub fn position(epoch: &str, offset: u64) -> Option<Resume> {
    (is_epoch(epoch) && offset < OFFSET_END).then(|| Resume::given(epoch, offset))
}

fn decoded(text: &str) -> Result<Cow<'_, str>, Fault> {
    let name = percent_decode_str(text).decode_utf8();
    name.map_err(|_| bad("the name in the path or the query is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(method: &str, path: &str) -> u16 {
        route(method, path).unwrap_err().status
    }

    #[test]
    fn each_path_has_a_pattern_and_may_contain_a_name() {
        for (method, path, pattern, name) in [
            ("POST", "/v1/send", "/v1/send", ""),
            ("GET", "/v1/users/bob", "/v1/users/{user}", "bob"),
            ("HEAD", "/v1/users/bob", "/v1/users/{user}", "bob"),
            (
                "DELETE",
                "/v1/users/bob/sent",
                "/v1/users/{user}/sent",
                "bob",
            ),
            ("GET", "/v1/rooms/lob%20by", "/v1/rooms/{room}", "lob by"),
            (
                "DELETE",
                "/v1/rooms/bob/messages",
                "/v1/rooms/{room}/messages",
                "bob",
            ),
            ("HEAD", "/readyz", "/readyz", ""),
        ] {
            let found = route(method, path);
            assert_eq!(
                found,
                Ok((pattern, [name.into(), "".into()])),
                "{method} {path}"
            );
        }
        let (_, names) = route("PUT", "/v1/rooms/a%2Fb/members/members").unwrap();
        assert_eq!(names, ["a/b", "members"]);
    }

    #[test]
    fn the_users_of_a_room_are_requested_in_pages() {
        let page =
            |after: Option<&str>, limit| Ok((after.map(|user| UserId::new(user).unwrap()), limit));
        for (text, expected) in [
            ("", page(None, 1000)),
            ("limit=7", page(None, 7)),
            ("after=b%26b&limit=1", page(Some("b&b"), 1)),
            ("after=b+b", page(Some("b b"), 1000)),
        ] {
            assert_eq!(page_of(text), expected, "{text}");
        }
        for wrong in ["limit=0", "limit=1001", "limit=x", "after=", "after=%ff"] {
            assert_eq!(page_of(wrong).unwrap_err().status, 400, "{wrong}");
        }
    }

    #[test]
    fn a_query_has_only_parameters_of_its_call_and_each_once() {
        let messages = "/v1/rooms/{room}/messages";
        for query in ["", "&", "limit=1", "since=0:0&limit=1&"] {
            assert_eq!(check_query("GET", messages, query), Ok(()), "{query}");
        }
        for query in ["id=1", "after=b", "x", "=1", "limit", "limit=1&limit=1"] {
            assert!(check_query("HEAD", messages, query).is_err(), "{query}");
        }
        let fault = check_query("DELETE", messages, "limit=1").unwrap_err();
        let message = "unknown parameter \"limit\"; DELETE /v1/rooms/{room}/messages takes none";
        assert_eq!((fault.status, &*fault.message), (400, message));
    }

    #[test]
    fn a_page_of_messages_has_one_position() {
        assert!(messages_of("since=0:0&limit=5").is_ok());
        let wrong = messages_of("since=0:0&before=0:0").unwrap_err();
        assert_eq!(wrong.status, 400);
    }

    #[test]
    fn a_path_may_contain_any_percent_encoded_user() {
        for (segment, name) in [
            ("a%2Fb", "a/b"),
            ("a+b", "a+b"),
            ("%F0%9F%A6%80", "🦀"),
            ("sessions", "sessions"),
            ("%", "%"),
        ] {
            let path = format!("/v1/users/{segment}");
            let (_, [found, _]) = route("GET", &path).unwrap();
            assert_eq!(user_id(&found).unwrap().as_str(), name, "{segment}");
        }
        assert_eq!(status("GET", "/v1/users/%ff"), 400);
        for name in ["", "\n", &"u".repeat(257)] {
            assert_eq!(user_id(name).unwrap_err().status, 400, "{name}");
        }
    }

    #[test]
    fn unknown_paths_and_methods_are_refused_with_the_allowed_methods() {
        for path in [
            "/",
            "/v1",
            "/v1/send/",
            "/v1/users",
            "/v1/users/bob/x",
            "/V1/send",
        ] {
            assert_eq!(status("GET", path), 404, "{path}");
        }
        for (method, path, allow) in [
            ("GET", "/v1/send", "POST"),
            ("POST", "/v1/users/bob", "GET, HEAD, DELETE"),
            ("GET", "/v1/users/bob/sessions", "DELETE"),
            ("POST", "/metrics", "GET, HEAD"),
            ("get", "/healthz", "GET, HEAD"),
        ] {
            let fault = route(method, path).unwrap_err();
            assert_eq!((fault.status, fault.allow), (405, Some(allow)), "{path}");
        }
    }
}
