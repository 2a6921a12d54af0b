//! `ringpost export`: converts the pages of a backup of conversations to JSON Lines.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};
use std::process::ExitCode;

use ringpost::client::percent_encode;
use ringpost::id::{StreamKey, UserId};
use ringpost_chat::features::import::lines::{member_line, message_line, room_line};
use ringpost_chat::features::room_data::RoomData;
use ringpost_chat::{Data, Key, MembershipRecord, Number, SavedRow, SavedStream, Value, table};

use super::file::Totals;
use super::node::Node;
use super::progress::Progress;
use crate::cli::args::ExportArgs;
use crate::cli::outcome::CommandResult;

/// Exports all conversations, one room, or one user's conversations.
pub async fn export(args: ExportArgs) -> CommandResult {
    let exported = run(&args).await;
    exported.map_err(|error| format!("{error}; the export is incomplete"))?;
    Ok(ExitCode::SUCCESS)
}

async fn run(args: &ExportArgs) -> Result<(), String> {
    let mut node = Node::new(&args.node).map_err(|failure| failure.message)?;
    let one_room = |room: &str| format!("export=true&room={}", percent_encode(room));
    let queries = match (&args.room, &args.user) {
        (Some(room), _) => vec![one_room(room.as_str())],
        (_, Some(user)) => {
            let rooms = rooms_of(&mut node, user).await?;
            rooms.iter().map(|room| one_room(room)).collect()
        }
        (None, None) => vec!["export=true".to_owned()],
    };
    let unwritable = |error: io::Error| format!("standard output cannot be written: {error}");
    let mut output = Output {
        to: BufWriter::new(io::stdout()),
        room: None,
        bytes: 0,
    };
    let mut progress = Progress::new("exported");
    let mut totals = Totals::default();
    for (done, query) in queries.iter().enumerate() {
        let mut after = None;
        loop {
            let page = node.page(query, after.as_deref(), false).await;
            let page = page.map_err(|error| error.to_string())?;
            totals.count(&page.block);
            for saved in page.block.0 {
                output.add(saved).map_err(unwritable)?;
            }
            (totals.bytes, totals.tombstones) = (output.bytes, 0);
            progress.show((100 * done / queries.len()) as u64, totals);
            let Some(next) = page.next else { break };
            after = Some(next);
        }
    }
    output.end_room().map_err(unwritable)?;
    output.to.flush().map_err(unwritable)?;
    totals.bytes = output.bytes;
    progress.show(100, totals);
    Ok(())
}

/// Returns the names of a user's rooms.
async fn rooms_of(node: &mut Node, user: &UserId) -> Result<BTreeSet<String>, String> {
    let mut rooms = BTreeSet::new();
    // A new message moves its room to the first page, where only the second pass finds it.
    for _ in 0..2 {
        let mut after = None;
        loop {
            let page = node.rooms_of(user, after.as_deref()).await;
            let (names, next) = page.map_err(|error| error.to_string())?;
            rooms.extend(names);
            after = next;
            if after.is_none() {
                break;
            }
        }
    }
    Ok(rooms)
}

/// The room that is being written. Its rows arrive before its messages.
#[derive(Debug)]
struct Room {
    stream: StreamKey,
    /// The number of its last message, or `None` if it is not a conversation.
    last: Option<Number>,
    data: Data,
    /// The members that have yet to be written. One with unread messages follows the last message
    /// that it has read, because its timestamp alone may be ambiguous.
    members: Vec<(UserId, MembershipRecord)>,
    /// The timestamp of the last message written, or `None` before the room's first line.
    last_ts: Option<u64>,
    /// The number of the last message written that has one. Silent messages do not.
    written: Number,
}

struct Output<W> {
    to: W,
    room: Option<Room>,
    bytes: u64,
}

impl<W: Write> Output<W> {
    fn add(&mut self, saved: SavedStream) -> io::Result<()> {
        if self
            .room
            .as_ref()
            .is_some_and(|it| it.stream != saved.stream)
        {
            self.end_room()?;
        }
        let room = self.room.get_or_insert_with(|| Room {
            stream: saved.stream,
            last: None,
            data: Data::default(),
            members: Vec::new(),
            last_ts: None,
            written: 0,
        });
        let mut lines = Vec::new();
        if saved.messages.is_empty() {
            for row in saved.rows {
                room.add_row(row);
            }
        }
        for message in &saved.messages {
            // The messages that belong only in the archive predate all read positions.
            let number = if saved.is_archived {
                0
            } else if message.number == 0 {
                room.written + 1
            } else {
                message.number
            };
            room.lines_before(number, &mut lines);
            room.written = room.written.max(message.number);
            lines.push(message_line(room.stream.as_str(), message));
            room.last_ts = Some(message.message.ts_ms);
        }
        self.write(&lines)
    }

    fn end_room(&mut self) -> io::Result<()> {
        let mut lines = Vec::new();
        if let Some(mut room) = self.room.take() {
            room.lines_before(Number::MAX, &mut lines);
        }
        self.write(&lines)
    }

    fn write(&mut self, lines: &[String]) -> io::Result<()> {
        for line in lines {
            self.bytes += line.len() as u64 + 1;
            writeln!(self.to, "{line}")?;
        }
        Ok(())
    }
}

impl Room {
    fn add_row(&mut self, SavedRow { key, state }: SavedRow) {
        match (key, state.value) {
            (Key::Tally, Value::Tally(tally)) => self.last = Some(tally.number),
            (Key::Member(user), Value::Member(member)) => self.members.push((user, member)),
            (key, value) if key == table::key_of::<RoomData>(&()) => {
                self.data = table::decode::<RoomData>(&value).unwrap_or_default();
            }
            _ => {}
        }
    }

    /// Adds the lines that must precede the message with this number.
    fn lines_before(&mut self, number: Number, lines: &mut Vec<String>) {
        let name = self.stream.as_str();
        if let (None, Some(last)) = (self.last_ts, self.last) {
            lines.push(room_line(name, &self.data));
            let caught_up = self.members.extract_if(.., |(_, it)| it.count >= last);
            lines.extend(caught_up.map(|(user, member)| member_line(name, &user, &member, None)));
            self.members
                .sort_by_key(|(user, member)| Reverse((member.count, user.clone())));
        }
        while let Some((user, member)) = self.members.pop_if(|(_, it)| it.count < number) {
            let read = self.last_ts.unwrap_or(0);
            lines.push(member_line(name, &user, &member, Some(read)));
        }
    }
}
