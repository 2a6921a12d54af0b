//! Formats admin API responses for the terminal.
//!
//! Many of the values are controlled by users, so all of them pass through [`printable`].

use std::time::{Duration, UNIX_EPOCH};

use serde_json::Value;

use crate::cli::output::{printable, table};
use crate::cli::request::text;

/// The start of the year 10000 in Unix milliseconds, which RFC 3339 cannot represent.
const TIME_END_MS: u64 = 253_402_300_800_000;

/// Formats the response from `GET /v1/users/{user}`.
pub fn user(user: &Value) -> String {
    let is_online = user["online"] == true;
    let inbox = match user["inbox"]["waiting"].as_u64().unwrap_or_default() {
        0 if user["inbox"].is_null() && !missing_nodes(user).is_empty() => "unknown".to_owned(),
        0 => "no messages waiting".to_owned(),
        count if is_online => format!("{count} waiting for a client to acknowledge"),
        count => format!("{count} waiting until the user connects"),
    };
    let state = if is_online { "online" } else { "offline" };
    let name = cell(&user["user"]);
    let owner = cell(&user["owner"]);
    let sessions = list(&user["sessions"]).map(|session| {
        [
            cell(&session["node"]),
            cell(&session["session"]),
            time(&session["since"]),
            cell(&session["address"]),
            cell(&session["protocol"]),
            cell(&session["queued_bytes"]),
            names(&session["rooms"], &session["room_count"], 5),
            cell(&session["user_agent"]),
        ]
    });
    let page = &user["conversations"];
    let conversations = list(&page["rooms"]).map(|conversation| {
        let [room, permissions, unread] =
            ["room", "permissions", "unread"].map(|field| cell(&conversation[field]));
        [room, permissions, unread, time(&conversation["last"]["ts"])]
    });
    let is_partial = ["next", "unavailable", "partial"]
        .iter()
        .any(|field| !page[field].is_null());
    let title = if is_partial {
        "Conversations (partial list)"
    } else {
        "Conversations"
    };
    let conversations = match page {
        Value::Null => "Conversations: timed out\n".to_owned(),
        _ => section(
            title,
            ["room", "permissions", "unread", "last message"],
            conversations,
        ),
    };
    let columns = [
        "node",
        "session",
        "since",
        "address",
        "protocol",
        "queued",
        "rooms",
        "user agent",
    ];
    [
        format!("user   {name}, {state}\nowner  {owner}\ninbox  {inbox}\n"),
        section("Sessions", columns, sessions),
        conversations,
        recent("Recent rejections and disconnects", user),
        missing_nodes(user),
    ]
    .join("\n")
}

/// Formats the response from `GET /v1/rooms/{room}?details=true`, along with a page of members.
pub fn room(room: &Value, members: &Value) -> String {
    let [name, owner, stored, per_minute] =
        ["room", "owner", "stored", "per_minute"].map(|field| cell(&room[field]));
    let last = time(&room["last_at"]);
    let users = names(&room["users"], &room["count"], usize::MAX);
    let rows = list(&members["members"]).map(|member| {
        let read = format!(
            "{}:{}",
            cell(&member["read"]["epoch"]),
            cell(&member["read"]["offset"])
        );
        [cell(&member["user"]), cell(&member["permissions"]), read]
    });
    let title = match members["next"] {
        Value::Null => "Members".to_owned(),
        _ => format!("Members ({} of {})", rows.len(), cell(&members["count"])),
    };
    [
        format!("room      {name}\nowner     {owner}"),
        format!("messages  {stored} stored, {per_minute} in the last minute"),
        format!("last      {last}\njoined    {users}\n"),
        section(&title, ["user", "permissions", "read position"], rows),
        recent("Recent rejections", room),
        missing_nodes(room),
    ]
    .join("\n")
}

/// Formats the response from `GET /v1/rooms`.
pub fn rooms(response: &Value) -> String {
    let fields = [
        "room",
        "per_minute",
        "users",
        "members",
        "stored",
        "last_at",
        "owner",
    ];
    let row = |room: &Value| {
        fields.map(|field| match field {
            "last_at" => time(&room[field]),
            _ => cell(&room[field]),
        })
    };
    let rows: Vec<_> = list(&response["rooms"]).map(row).collect();
    let columns = [
        "room",
        "last minute",
        "joined",
        "members",
        "stored",
        "last message",
        "owner",
    ];
    let count = format!("{} of {} rooms", rows.len(), cell(&response["total"]));
    [table(columns, &rows), count, missing_nodes(response)].join("\n")
}

/// Formats the response from `GET /v1/config`.
pub fn config(response: &Value) -> String {
    let own = fields(&response["settings"]).map(|(key, value)| [key.clone(), cell(value)]);
    let others = fields(&response["others"]).flat_map(|(node, settings)| {
        fields(settings).map(|(key, value)| [key.clone(), node.clone(), cell(value)])
    });
    let mut others: Vec<_> = others.collect();
    others.sort();
    let title = format!("Settings on {}", cell(&response["node"]));
    [
        section(&title, ["setting", "value"], own),
        section(
            "Differences on other nodes",
            ["setting", "node", "value"],
            others,
        ),
        missing_nodes(response),
    ]
    .join("\n")
}

/// Formats one event from `GET /v1/tail`.
pub fn tail_line(event: &Value) -> String {
    let [time, node, kind, details] = event_row(event);
    format!("{time}  {node}  {kind:12}  {details}")
}

fn event_row(event: &Value) -> [String; 4] {
    // For an event on the sender's own session, `user` would just duplicate `from`.
    let is_sender = event["user"] == event["from"] && event["event"] != "delivered";
    let (user, session) = if is_sender {
        (&Value::Null, &Value::Null)
    } else {
        (&event["user"], &event["session"])
    };
    let parts = [
        ("id=", &event["id"]),
        ("from=", &event["from"]),
        ("to=", &event["to"]["user"]),
        ("room=", &event["to"]["room"]),
        ("user=", user),
        ("session=", session),
        ("position=", &event["position"]),
        ("count=", &event["count"]),
        ("code=", &event["code"]),
        ("code=", &event["close_code"]),
    ];
    let texts = [("- ", &event["detail"]), ("body=", &event["body"])];
    let is_present = |(_, value): &&(&str, &Value)| !value.is_null();
    let parts = parts
        .iter()
        .filter(is_present)
        .map(|(name, value)| format!("{name}{}", quoted(value)));
    let texts = texts
        .iter()
        .filter(is_present)
        .map(|(name, value)| format!("{name}{}", cell(value)));
    let parts: Vec<_> = parts.chain(texts).collect();
    [
        time(&event["at"]),
        cell(&event["node"]),
        cell(&event["event"]),
        parts.join(" "),
    ]
}

fn recent(title: &str, response: &Value) -> String {
    section(
        title,
        ["time", "node", "event", "details"],
        list(&response["recent"]).map(event_row),
    )
}

/// Returns a notice about the nodes that did not respond, or an empty string if all did.
fn missing_nodes(response: &Value) -> String {
    if list(&response["missing"]).len() == 0 {
        return String::new();
    }
    let nodes = names(&response["missing"], &Value::Null, usize::MAX);
    format!("Results are incomplete: no response from {nodes} (down or slow)")
}

fn section<const N: usize>(
    title: &str,
    columns: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    match &*Vec::from_iter(rows) {
        [] => format!("{title}: none\n"),
        rows => format!("{title}:\n{}", table(columns, rows)),
    }
}

/// Formats up to `max` names, followed by how many of the `total` were omitted.
fn names(all: &Value, total: &Value, max: usize) -> String {
    let shown: Vec<_> = list(all).take(max).map(cell).collect();
    match total
        .as_u64()
        .unwrap_or_default()
        .saturating_sub(shown.len() as u64)
    {
        _ if shown.is_empty() => "-".to_owned(),
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

fn time(unix_ms: &Value) -> String {
    match unix_ms.as_u64() {
        Some(ms @ 1..TIME_END_MS) => {
            humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
        }
        _ => "-".to_owned(),
    }
}

/// Formats the value of a `key=value` pair, quoting it if it could be mistaken for several pairs.
fn quoted(value: &Value) -> String {
    match cell(value) {
        text if text.contains(|c: char| c.is_whitespace() || "=\"".contains(c)) => {
            format!("{text:?}")
        }
        text => text,
    }
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        _ => printable(&text(value)),
    }
}

fn list(value: &Value) -> std::slice::Iter<'_, Value> {
    value.as_array().map_or_default(|items| items.iter())
}

fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tail_lines_neutralize_terminal_control_characters() {
        let event = json!({"at": 1500, "node": "n1", "event": "rejected", "user": "eve", "from": "eve",
            "to": {"room": "lobby"}, "id": "\u{1b}[2J\u{202e} to=bob", "code": "not_allowed", "detail": "denied"});
        assert_eq!(
            tail_line(&event),
            "1970-01-01T00:00:01.500Z  n1  rejected      id=\"\u{fffd}[2J\u{fffd} to=bob\" from=eve room=lobby code=not_allowed - denied"
        );
    }
}
