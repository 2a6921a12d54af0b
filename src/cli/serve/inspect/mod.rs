//! The read-only inspection commands: `user`, `room`, `rooms`, `tail` and `config`.
//!
//! Each one calls the admin API and formats the response with [`views`], unless `--json` is set.

mod views;

use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use ringpost_client::http::StreamingBody;
use ringpost_client::percent_encode;
use serde_json::Value;
use tokio::time::timeout;

use super::args::{ConfigArgs, RoomArgs, RoomsArgs, TailArgs, UserArgs};
use super::request::show;
use crate::cli::address::explain;
use crate::cli::outcome::CommandResult;
use crate::cli::output::print_diagnostic;
use crate::cli::request::{authorization, get_admin, parse_json};

/// Maximum number of subscribers, and of members, listed in a room's human-readable output.
const NAMES_MAX: u16 = 50;
/// How long a tail may be silent before it is considered dead. Nodes write every few seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum length of a line in a tail. Nodes send lines shorter than 16 KiB.
const LINE_BYTES_MAX: usize = 1024 * 1024;

/// `ringpost user`: shows a user's sessions, inbox and conversations.
pub async fn user(args: UserArgs) -> CommandResult {
    let path = format!("/v1/users/{}", percent_encode(args.user.as_str()));
    show(&args.query, &path, views::user).await
}

/// `ringpost room`: shows a room's details and, without `--json`, its first page of members.
pub async fn room(RoomArgs { query, room }: RoomArgs) -> CommandResult {
    let room = format!("/v1/rooms/{}", percent_encode(room.as_str()));
    let mut path = format!("{room}?details=true");
    let mut members = Value::Null;
    if !query.json {
        path = format!("{path}&limit={NAMES_MAX}");
        let page = get_admin(&query, &format!("{room}/members?limit={NAMES_MAX}")).await?;
        members = parse_json(&query.server.node(), &page)?;
    }
    show(&query, &path, |room| views::room(room, &members)).await
}

/// `ringpost rooms`: lists the busiest rooms.
pub async fn rooms(args: RoomsArgs) -> CommandResult {
    let prefix = args.prefix.unwrap_or_default();
    let path = format!(
        "/v1/rooms?prefix={}&limit={}",
        percent_encode(&prefix),
        args.limit
    );
    show(&args.query, &path, views::rooms).await
}

/// `ringpost config`: shows the running configuration.
pub async fn config(args: ConfigArgs) -> CommandResult {
    show(&args.query, "/v1/config", views::config).await
}

/// `ringpost tail`: prints one line per event, until the stream ends or standard output is closed.
pub async fn tail(args: TailArgs) -> CommandResult {
    let query = &args.query;
    let node = args.query.server.node();
    let (kind, name) = match (&args.user, &args.room) {
        (Some(user), _) => ("user", user.as_str()),
        (_, Some(room)) => ("room", room.as_str()),
        (None, None) => unreachable!("clap requires one of them"),
    };
    let path = format!(
        "/v1/tail?{kind}={}&bodies={}",
        percent_encode(name),
        args.bodies
    );
    let key = query
        .api_key_file
        .as_deref()
        .map(authorization)
        .transpose()?;
    let mut events = timeout(query.timeout, StreamingBody::get(&node, &path, key))
        .await
        .map_err(|_| format!("no response from {node} within {:?}", query.timeout))?
        .map_err(|error| explain(&error, query.api_key_file.is_some()))?;
    print_diagnostic(&format!("following {kind} {name} on all nodes"));
    let mut buffer = Vec::new();
    while buffer.len() < LINE_BYTES_MAX
        && let Ok(Some(chunk)) = timeout(IDLE_TIMEOUT, events.chunk()).await
    {
        buffer.extend(chunk);
        // A chunk can end mid-line, so only consume up to the last newline.
        let end = buffer.iter().rposition(|byte| *byte == b'\n');
        let lines: Vec<_> = buffer.drain(..end.map_or(0, |end| end + 1)).collect();
        let lines = String::from_utf8_lossy(&lines);
        for event in lines.lines().filter_map(|line| line.strip_prefix("data: ")) {
            let line = if query.json {
                event.to_owned()
            } else {
                views::tail_line(&parse_json(&node, event)?)
            };
            if writeln!(io::stdout(), "{line}").is_err() {
                return Ok(ExitCode::SUCCESS);
            }
        }
    }
    Err(format!("the tail has ended: {node} disconnected or revoked the API key").into())
}
