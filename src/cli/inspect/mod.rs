//! `ringpost user`, `room`, `rooms`, `tail` and `config`: look into a running cluster.

mod views;

use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use ringpost::client::encoded;
use ringpost::client::http::Streamed;
use serde_json::Value;
use tokio::time::timeout;

use super::address::explain;
use super::args::{ConfigArgs, RoomArgs, RoomsArgs, TailArgs, UserArgs};
use super::ask::{ask_admin, authorization, parsed, show};
use super::outcome::CommandResult;
use super::output::complain;

/// Number of a room's users, and of its members, that are shown to people.
const NAMES_MAX: u16 = 50;
/// A tail ends after this time without a byte. A node writes every few seconds.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Maximum length of a line of a tail. Those of a node have less than 16 KiB.
const LINE_BYTES_MAX: usize = 1024 * 1024;

/// `ringpost user`.
pub async fn user(args: UserArgs) -> CommandResult {
    let path = format!("/v1/users/{}", encoded(args.user.as_str()));
    show(&args.query, &path, views::user).await
}

/// `ringpost room`.
pub async fn room(RoomArgs { query, room }: RoomArgs) -> CommandResult {
    let room = format!("/v1/rooms/{}", encoded(room.as_str()));
    let (mut path, mut members) = (format!("{room}?details=true"), Value::Null);
    if !query.json {
        path = format!("{path}&limit={NAMES_MAX}");
        let page = ask_admin(&query, &format!("{room}/members?limit={NAMES_MAX}")).await?;
        members = parsed(&query.server.node(), &page)?;
    }
    show(&query, &path, |room| views::room(room, &members)).await
}

/// `ringpost rooms`.
pub async fn rooms(args: RoomsArgs) -> CommandResult {
    let prefix = args.prefix.unwrap_or_default();
    let path = format!("/v1/rooms?prefix={}&limit={}", encoded(&prefix), args.limit);
    show(&args.query, &path, views::rooms).await
}

/// `ringpost config`.
pub async fn config(args: ConfigArgs) -> CommandResult {
    show(&args.query, "/v1/config", views::config).await
}

/// `ringpost tail`: prints a line for each event, until the node or the output goes away.
pub async fn tail(args: TailArgs) -> CommandResult {
    let (query, node) = (&args.query, args.query.server.node());
    let (kind, name) = match (&args.user, &args.room) {
        (Some(user), _) => ("user", user.as_str()),
        (_, Some(room)) => ("room", room.as_str()),
        (None, None) => unreachable!("clap requires one of them"),
    };
    let path = format!("/v1/tail?{kind}={}&bodies={}", encoded(name), args.bodies);
    let key = query
        .api_key_file
        .as_deref()
        .map(authorization)
        .transpose()?;
    let opened = timeout(query.timeout, Streamed::get(&node, &path, key)).await;
    let opened = opened.map_err(|_| format!("no answer of {node} within {:?}", query.timeout))?;
    let mut events = opened.map_err(|error| explain(&error, query.api_key_file.is_some()))?;
    complain(&format!("following {kind} {name} on all nodes"));
    let mut unread = Vec::new();
    while unread.len() < LINE_BYTES_MAX
        && let Ok(Some(chunk)) = timeout(SILENCE_MAX, events.chunk()).await
    {
        unread.extend(chunk);
        let end = unread.iter().rposition(|byte| *byte == b'\n');
        let lines: Vec<_> = unread.drain(..end.map_or(0, |end| end + 1)).collect();
        let lines = String::from_utf8_lossy(&lines);
        for event in lines.lines().filter_map(|line| line.strip_prefix("data: ")) {
            let line = if query.json {
                event.to_owned()
            } else {
                views::tail_line(&parsed(&node, event)?)
            };
            if writeln!(io::stdout(), "{line}").is_err() {
                return Ok(ExitCode::SUCCESS);
            }
        }
    }
    Err(format!("the tail has ended: {node} has gone, or no longer takes the key").into())
}
