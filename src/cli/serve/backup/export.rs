//! `ringpost export`: converts the pages of a backup of conversations to JSON Lines.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::process::ExitCode;

use ringpost::id::{StreamKey, UserId};
use ringpost_chat::features::import::lines::{
    imported_version, member_line, message_line, room_line,
};
use ringpost_chat::features::room_data::RoomData;
use ringpost_chat::{
    Data, Key, MembershipRecord, Number, Receipt, SavedMessage, SavedRow, SavedStream, Value,
    Version, table,
};
use ringpost_client::percent_encode;
use ringpost_protocol::api::backup::Hidden;

use super::file::Totals;
use super::node::Node;
use super::progress::Progress;
use super::viewer::Viewer;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{print_diagnostic, printable};
use crate::cli::serve::args::ExportArgs;

/// The first line of an export.
const HEADER: &str = r#"{"type":"header","version":1}"#;
/// Bounds the memory for [`Room::waiting`]. A longer run of silent messages counts as read.
const WAITING_MAX: usize = 10_000;

/// Exports all conversations, one room, or what one user can see.
pub async fn export(args: ExportArgs) -> CommandResult {
    let exported = run(&args).await;
    let is_found = exported.map_err(|error| format!("{error}; the export is incomplete"))?;
    if !is_found && let Some(room) = &args.room {
        let message =
            format!("there is no room {room}: it has neither members nor stored messages");
        return Err(printable(&message).into());
    }
    Ok(ExitCode::SUCCESS)
}

/// Writes the export. Returns `false`, and writes nothing, if `--room` does not exist.
async fn run(args: &ExportArgs) -> Result<bool, String> {
    let mut node = Node::new(&args.node).map_err(|failure| failure.message)?;
    let rooms = match (&args.room, &args.user) {
        (Some(room), _) => vec![Some(room.as_str().to_owned())],
        (_, Some(user)) => rooms_of(&mut node, user)
            .await?
            .into_iter()
            .map(Some)
            .collect(),
        (None, None) => vec![None],
    };
    #[cfg(unix)]
    make_output_private();
    let unwritable = |error: io::Error| format!("standard output cannot be written: {error}");
    let mut output = Output {
        to: BufWriter::new(io::stdout()),
        room: None,
        bytes: 0,
    };
    let mut progress = Progress::new("exported");
    let mut totals = Totals::default();
    for (done, room) in rooms.iter().enumerate() {
        let query = query_of(room.as_deref(), args.user.as_ref());
        let mut viewer = args.user.as_ref().map(Viewer::new);
        let mut after = None;
        loop {
            let page = node.page(&query, after.as_deref(), false).await;
            let mut page = page.map_err(|error| error.to_string())?;
            if let Some(viewer) = &mut viewer {
                let hidden = page
                    .hidden
                    .ok_or("the node did not apply its access rules")?;
                if after.is_none() {
                    report_hidden(room.as_deref().unwrap_or_default(), hidden);
                }
                if hidden.room {
                    break;
                }
                for saved in &mut page.block.0 {
                    viewer.filter(saved, hidden);
                }
            }
            totals.count(&page.block);
            for saved in page.block.0 {
                output.add(saved).map_err(unwritable)?;
            }
            (totals.bytes, totals.tombstones) = (output.bytes, 0);
            let percent = match room {
                Some(_) => (100 * done / rooms.len()) as u64,
                None => page.percent.min(99).into(),
            };
            progress.show(percent, totals);
            let Some(next) = page.next else { break };
            after = Some(next);
        }
        // Nothing of a room is written before its first visible message.
        if viewer.is_some_and(|viewer| !viewer.is_member()) {
            output.room = None;
        }
        output.end_room().map_err(unwritable)?;
    }
    if args.room.is_some() && output.bytes == 0 {
        return Ok(false);
    }
    output.start().map_err(unwritable)?;
    output.to.flush().map_err(unwritable)?;
    totals.bytes = output.bytes;
    progress.show(100, totals);
    Ok(true)
}

fn query_of(room: Option<&str>, user: Option<&UserId>) -> String {
    let parameter = |name, value: Option<&str>| {
        value.map_or_default(|value| format!("&{name}={}", percent_encode(value)))
    };
    let user = parameter("user", user.map(UserId::as_str));
    format!("export=true{}{user}", parameter("room", room))
}

/// Says what the export of a room omits because of the access rules.
fn report_hidden(room: &str, hidden: Hidden) {
    let what = match (hidden.room, hidden.history, hidden.members) {
        (true, ..) => "all",
        (_, true, true) => "the messages and the other members",
        (_, true, false) => "the messages",
        (_, false, true) => "the other members",
        (_, false, false) => return,
    };
    print_diagnostic(&printable(&format!(
        "omitting {what} of {room}, which the access rules hide from the user"
    )));
}

/// Gives a new file on standard output the mode of a backup. The shell has created it with one that
/// usually lets every user read it. Some file systems have no modes, so errors are ignored.
#[cfg(unix)]
fn make_output_private() {
    use std::fs::{File, Permissions};
    use std::os::fd::AsFd as _;
    use std::os::unix::fs::PermissionsExt as _;

    if let Ok(file) = io::stdout().as_fd().try_clone_to_owned().map(File::from)
        && file
            .metadata()
            .is_ok_and(|it| it.is_file() && it.len() == 0)
    {
        _ = file.set_permissions(Permissions::from_mode(0o600));
    }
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

#[derive(Debug)]
struct Member {
    user: UserId,
    record: MembershipRecord,
    receipt: Option<Receipt>,
}

/// The room that is being written. Its rows arrive before its messages.
#[derive(Debug)]
struct Room {
    stream: StreamKey,
    /// The number of its last message, or `None` if it is not a conversation.
    last: Option<Number>,
    data: Data,
    /// The members that wait for the last message that they have read. One with unread messages
    /// must follow that message, because its timestamp alone may be ambiguous.
    members: Vec<Member>,
    /// The members that wait for a message with at least this version. Each must follow its
    /// receipt and its hidden history.
    due: BTreeMap<(Version, UserId), Member>,
    /// For each version before which history is hidden from a member, the one that will hide the
    /// same messages after an import. An import derives versions from timestamps, which are coarser
    /// and come from the clock of the sender's node.
    boundaries: BTreeMap<Version, Version>,
    /// The highest version of the messages written, here and after an import.
    versions: (Version, Version),
    /// The timestamp of the last message written, or `None` before the room's first line.
    last_ts: Option<u64>,
    /// The messages that have yet to be written. A silent message has no number, so it waits for the
    /// next one that has, and counts as read only by the members that have read that one.
    waiting: Vec<SavedMessage>,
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
        let room = self.room.get_or_insert_with(|| Room::new(saved.stream));
        let mut lines = Vec::new();
        if saved.messages.is_empty() {
            for row in saved.rows {
                room.add_row(row);
            }
        }
        for message in saved.messages {
            room.add_message(message, saved.is_archived, &mut lines);
        }
        self.write(&lines)
    }

    fn end_room(&mut self) -> io::Result<()> {
        let lines = self.room.take().map(Room::end);
        self.write(&lines.unwrap_or_default())
    }

    /// Writes the header, unless it has been written.
    fn start(&mut self) -> io::Result<()> {
        if self.bytes == 0 {
            self.bytes = HEADER.len() as u64 + 1;
            writeln!(self.to, "{HEADER}")?;
        }
        Ok(())
    }

    /// Writes lines, after the header if they are the first.
    fn write(&mut self, lines: &[String]) -> io::Result<()> {
        for line in lines {
            self.start()?;
            self.bytes += line.len() as u64 + 1;
            writeln!(self.to, "{line}")?;
        }
        Ok(())
    }
}

impl Room {
    fn new(stream: StreamKey) -> Self {
        Self {
            stream,
            last: None,
            data: Data::default(),
            members: Vec::new(),
            due: BTreeMap::new(),
            boundaries: BTreeMap::new(),
            versions: Default::default(),
            last_ts: None,
            waiting: Vec::new(),
        }
    }

    fn add_row(
        &mut self,
        SavedRow {
            key,
            state,
            receipt,
        }: SavedRow,
    ) {
        match (key, state.value) {
            // A portion whose messages a user cannot see still has the tally that preceded them.
            (Key::Tally, Value::Tally(tally)) => self.last = self.last.max(Some(tally.number)),
            (Key::Member(user), Value::Member(record)) => self.add_member(Member {
                user,
                record,
                receipt,
            }),
            (key, value) if key == table::key_of::<RoomData>(&()) => {
                self.data = table::decode::<RoomData>(&value).unwrap_or_default();
            }
            _ => {}
        }
    }

    fn add_member(&mut self, member: Member) {
        let since = member.record.since;
        if member.record.hides_history {
            let added = Version::at_ms(since.unix_ms());
            self.boundaries.insert(since, added);
        }
        self.members.push(member);
    }

    fn add_message(&mut self, saved: SavedMessage, is_archived: bool, lines: &mut Vec<String>) {
        // The messages that belong only in the archive predate all read positions.
        let number = if is_archived { 0 } else { saved.number };
        self.waiting.push(saved);
        if is_archived || number > 0 || self.waiting.len() > WAITING_MAX {
            self.write_waiting(number, lines);
        }
    }

    /// Adds the lines of the waiting messages, as if they all had this number.
    fn write_waiting(&mut self, number: Number, lines: &mut Vec<String>) {
        for saved in std::mem::take(&mut self.waiting) {
            let ts_ms = saved.message.ts_ms;
            let imported = imported_version(Version::at_ms(ts_ms), self.versions.1);
            self.advance(saved.version, imported);
            self.lines_before(number, lines);
            lines.push(message_line(self.stream.as_str(), &saved));
            self.last_ts = Some(ts_ms);
        }
    }

    /// Returns the remaining lines.
    fn end(mut self) -> Vec<String> {
        let mut lines = Vec::new();
        self.write_waiting(Number::MAX, &mut lines);
        self.advance(Version(u64::MAX), Version(u64::MAX));
        self.lines_before(Number::MAX, &mut lines);
        lines
    }

    /// Places the boundaries that lie between the last message and one with these versions.
    fn advance(&mut self, version: Version, imported: Version) {
        let (last, last_imported) = self.versions;
        let later = self.boundaries.range_mut(last.next()..);
        for (_, boundary) in later.take_while(|(since, _)| **since <= version) {
            *boundary = (*boundary).clamp(last_imported.next(), imported);
        }
        self.versions = (last.max(version), imported);
    }

    /// Adds the lines that must precede the message with this number.
    fn lines_before(&mut self, number: Number, lines: &mut Vec<String>) {
        let last = self.last.unwrap_or(0);
        if self.last_ts.is_none() && self.last.is_some() {
            lines.push(room_line(self.stream.as_str(), &self.data));
            let is_caught_up = |Member {
                                    record, receipt, ..
                                }: &mut Member| {
                record.count >= last && !record.hides_history && receipt.is_none()
            };
            let caught_up: Vec<_> = self.members.extract_if(.., is_caught_up).collect();
            lines.extend(caught_up.into_iter().map(|member| self.line_of(member)));
            self.members.sort_by_key(|it| Reverse(it.record.count));
        }
        while let Some(member) = self.members.pop_if(|it| it.record.count.min(last) < number) {
            let receipt = member.receipt.as_ref();
            let after = receipt.map_or_default(|it| it.version.next());
            let version = after.max(member.record.visible_from());
            self.due.insert((version, member.user.clone()), member);
        }
        while let Some(first) = self
            .due
            .first_entry()
            .filter(|it| it.key().0 <= self.versions.0)
        {
            let member = first.remove();
            lines.push(self.line_of(member));
        }
    }

    /// Returns the line of a member that follows the messages written so far.
    fn line_of(&self, member: Member) -> String {
        let Member {
            user,
            mut record,
            receipt,
        } = member;
        // A reader's receipt is its place in the file.
        let has_later =
            record.count < self.last.unwrap_or(0) || record.is_reader && receipt.is_some();
        let read = has_later.then(|| self.last_ts.unwrap_or(0));
        let receipt = receipt.filter(|_| !record.is_reader).map(|it| it.name);
        record.since = *self.boundaries.get(&record.since).unwrap_or(&record.since);
        member_line(self.stream.as_str(), &user, &record, read, receipt.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use ringpost::id::RoomName;
    use ringpost_chat::features::import::lines::{Item, parse};
    use ringpost_chat::{MemberDetails, Permissions};
    use serde_json::{Value as Json, json};

    use super::*;

    const BASE_MS: u64 = 1_700_000_000_000;

    fn version(us: u64) -> Version {
        Version(Version::at_ms(BASE_MS).0 + us)
    }

    /// Exports a room with one member, who was added at 5,500 µs and has read up to the number
    /// `count`. A message is given by its timestamp in ms, its version in µs, and its number. Times
    /// are relative to [`BASE_MS`]. Returns the member's line.
    fn member(hides_history: bool, count: Number, messages: &[(u64, u64, Number)]) -> Json {
        let mut room = Room::new(StreamKey::Room(RoomName::new("r").unwrap()));
        room.last = Some(messages.last().map_or(0, |(.., number)| *number));
        let record = MembershipRecord {
            permissions: Permissions::default(),
            hides_history,
            since: version(5500),
            read: 0,
            count,
            has_read: false,
            is_reader: true,
            is_pending: false,
            notice: 0,
            details: MemberDetails::default().into(),
        };
        room.add_member(Member {
            user: UserId::new("bob").unwrap(),
            record,
            receipt: None,
        });

        let mut lines = Vec::new();
        for &(ms, us, number) in messages {
            let line = json!({"type": "message", "room": "r", "from": "ann", "id": "m",
                "ts": BASE_MS + ms, "body": 1});
            let Ok((_, Item::Message { mut saved, .. })) = parse(&line.to_string(), 2 * BASE_MS)
            else {
                panic!("not a message");
            };
            (saved.version, saved.number) = (version(us), number);
            room.add_message(saved, false, &mut lines);
        }
        lines.extend(room.end());
        let line = lines.iter().find(|line| line.contains("bob"));
        serde_json::from_str(line.unwrap()).unwrap()
    }

    #[test]
    fn hidden_history_ends_at_the_same_message_after_an_import() {
        for (count, messages, expected_us) in [
            (0, &[][..], 5000),
            (1, &[(4, 4100, 1), (6, 6100, 2)], 5000),
            (1, &[(5, 5100, 1)], 5001),
            (2, &[(5, 5100, 1), (5, 5200, 2), (5, 5600, 3)], 5002),
            (0, &[(5, 5100, 1), (5, 5200, 2), (5, 5600, 3)], 5002),
            (1, &[(5, 5100, 1), (5, 5200, 0), (5, 5600, 2)], 5002),
            // The second message was in flight while the member was added.
            (1, &[(2, 2100, 1), (3, 5600, 2)], 3000),
            // The sender's clock is ahead.
            (1, &[(8, 5100, 1), (9, 6100, 2)], 8001),
        ] {
            let line = member(true, count, messages);
            let field = |name: &str| line[name].as_u64().unwrap_or(0);
            let since = Version::at_ms(field("added_ts")).0 + field("added_after");
            assert_eq!(Version(since), version(expected_us), "{messages:?}");
        }
    }

    #[test]
    fn a_silent_message_is_unread_if_the_next_message_is() {
        // The messages with the numbers 2 to 4 have been erased.
        let messages = [(6, 6000, 1), (7, 7000, 0), (8, 8000, 5)];
        for count in [1, 3] {
            assert_eq!(member(false, count, &messages)["read"], BASE_MS + 6);
        }
    }
}
