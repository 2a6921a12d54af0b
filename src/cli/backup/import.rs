//! `ringpost import`: reads a JSON Lines file twice, and sends it to a node in blocks.
//!
//! The first pass changes nothing. It parses every line, and has the cluster check each room's
//! first message, so that no member is added to a room that turns out to be another conversation.
//! The second pass imports. The cluster recognizes what it already has, so there is no progress to
//! save.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use ringpost::id::{RoomName, StreamKey};
use ringpost_chat::{Key, SAVED_BYTES, SavedStream, Skipped};
use ringpost_protocol::api::backup::{Block, RestoreRequest, RestoreStep};
use xxhash_rust::xxh3::xxh3_64;

use super::file::Totals;
use super::lines::{self, Item};
use super::node::Node;
use super::progress::{Progress, summary};
use crate::cli::args::ImportArgs;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{print, print_diagnostic};

/// Target size of a block, as [`SavedStream::size`] measures it.
const BLOCK_BYTES: usize = 1024 * 1024;
/// Maximum length of a line, in bytes.
const LINE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// A larger message gets a portion of its own, so that a rejection of its size names its line.
const SMALL_MESSAGE_BYTES: usize = 1024;
/// The first pass stops after this many errors.
const ERRORS_MAX: u64 = 20;

/// Imports a file. After any failure, running the same command again completes the import.
pub async fn import(args: ImportArgs) -> CommandResult {
    let name = args.file.display().to_string();
    let unreadable = |error: io::Error| format!("{name} cannot be read: {error}");
    let file = File::open(&args.file).map_err(unreadable)?;
    let metadata = file.metadata().map_err(unreadable)?;
    if !metadata.is_file() {
        return Err(format!("{name} is not a regular file, so it cannot be read twice").into());
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let mut import = Import {
        node: Node::new(&args.node)?,
        name: &name,
        file: BufReader::new(file),
        bytes: metadata.len().max(1),
        now_ms: ringpost::config::millis(now.unwrap_or_default()),
        pending: PendingBlock::default(),
        errors: 0,
        skipped: Skipped::default(),
    };
    let checked = import.run(Pass::Check).await;
    checked.map_err(|error| format!("{error}; nothing was imported"))?;
    let totals = import.run(Pass::Import).await.map_err(|error| {
        format!("{error}; the import is incomplete. It is safe to run the command again")
    })?;
    print(&format!("imported {name}: {}", summary(totals)));
    for (count, reason) in [
        (import.skipped.removed, "erased"),
        (import.skipped.expired, "older than --archive-age"),
    ] {
        if count > 0 {
            print(&format!("skipped {count} of those: {reason}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pass {
    Check,
    Import,
}

struct Import<'a> {
    node: Node,
    name: &'a str,
    file: BufReader<File>,
    /// The size of the file.
    bytes: u64,
    now_ms: u64,
    pending: PendingBlock,
    errors: u64,
    skipped: Skipped,
}

impl Import<'_> {
    async fn run(&mut self, pass: Pass) -> Result<Totals, String> {
        let name = self.name;
        let unreadable = |error: io::Error| format!("{name} cannot be read: {error}");
        self.file.rewind().map_err(unreadable)?;
        let (mut progress, errors_max) = match pass {
            Pass::Check => (Progress::new("checked"), ERRORS_MAX),
            Pass::Import => (Progress::new("imported"), 1),
        };
        let mut seen = SeenRooms::new();
        let mut totals = Totals::default();
        let mut line = Vec::new();
        let mut number = 0;
        while self.errors < errors_max {
            line.clear();
            let mut limited = (&mut self.file).take(LINE_BYTES_MAX);
            let bytes = limited.read_until(b'\n', &mut line).map_err(unreadable)? as u64;
            number += 1;
            totals.bytes += bytes;
            match bytes {
                0 => break,
                LINE_BYTES_MAX => return Err(format!("{name}, line {number}: it is too long")),
                _ if line.trim_ascii().is_empty() => continue,
                _ => {}
            }
            let text = std::str::from_utf8(line.trim_ascii_end());
            let text = text.map_err(|_| "it is not UTF-8".to_owned());
            let text = text.map(|text| text.trim_start_matches('\u{feff}'));
            match text.and_then(|text| lines::parse(text, self.now_ms)) {
                Ok((room, item)) => {
                    count(&mut totals, &item);
                    let is_message = matches!(item, Item::Message(_));
                    if pass == Pass::Import || is_message && seen.insert(&room) {
                        self.pending.add(number, room, item);
                    }
                }
                Err(reason) => self.report(number, &reason),
            }
            if self.pending.bytes >= BLOCK_BYTES {
                self.send(pass).await?;
            }
            if self.pending.bytes == 0 || pass == Pass::Check {
                progress.show((100 * totals.bytes / self.bytes).min(99), totals);
            }
        }
        self.send(pass).await?;
        if self.errors > 0 {
            return Err(format!("{name} has errors"));
        }
        progress.show(100, totals);
        Ok(totals)
    }

    async fn send(&mut self, pass: Pass) -> Result<(), String> {
        let PendingBlock { block, lines, .. } = std::mem::take(&mut self.pending);
        let step = match pass {
            Pass::Check => RestoreStep::CheckImport(block),
            Pass::Import => RestoreStep::Import(block),
        };
        let reply = self.node.restore(RestoreRequest { backup: 0, step }).await;
        let reply = reply.map_err(|error| error.to_string())?;
        if pass == Pass::Import {
            self.skipped += reply.skipped;
        }
        for (index, reason) in reply.rejected {
            let line = lines.get(index as usize).copied().unwrap_or_default();
            self.report(line, &reason);
        }
        Ok(())
    }

    fn report(&mut self, line: u64, reason: &str) {
        self.errors += 1;
        if self.errors <= ERRORS_MAX {
            print_diagnostic(&format!("{}, line {line}: {reason}", self.name));
        }
    }
}

fn count(totals: &mut Totals, item: &Item) {
    match item {
        Item::Message(_) => totals.messages += 1,
        Item::Rows(rows) => {
            let members = rows.iter().filter(|row| matches!(row.key, Key::Member(_)));
            totals.members += members.count() as u64;
        }
    }
}

/// A block that is being filled. Each room's lines stay in order.
#[derive(Debug, Default)]
struct PendingBlock {
    block: Block,
    /// The number of each portion's first line.
    lines: Vec<u64>,
    /// The index and size of each room's last portion, if it can take more messages.
    open: HashMap<RoomName, (usize, usize)>,
    bytes: usize,
}

impl PendingBlock {
    fn add(&mut self, line: u64, room: RoomName, item: Item) {
        let (messages, rows) = match item {
            Item::Message(message) => (vec![message], Vec::new()),
            Item::Rows(rows) => (Vec::new(), rows),
        };
        let mut saved = SavedStream {
            stream: StreamKey::Room(room.clone()),
            messages,
            rows,
            is_archived: false,
        };
        let size = saved.size();
        self.bytes += size;
        let is_small_message = saved.rows.is_empty() && size <= SMALL_MESSAGE_BYTES;
        let open = self.open.remove(&room).filter(|_| is_small_message);
        let (index, bytes) = if let Some((index, bytes)) = open {
            self.block.0[index].messages.append(&mut saved.messages);
            (index, bytes + size)
        } else {
            self.block.0.push(saved);
            self.lines.push(line);
            (self.lines.len() - 1, size)
        };
        if is_small_message && bytes < SAVED_BYTES {
            self.open.insert(room, (index, bytes));
        }
    }
}

/// The rooms that have had a message line, as a bitmap of their hashes. Among a million rooms, one
/// in 500 collides with an earlier one and goes unchecked. The second pass still rejects its
/// messages, unless all that the room has were imported too.
struct SeenRooms(Vec<u8>);

impl SeenRooms {
    /// Pages that are never written use no memory.
    const BYTES: usize = 32 * 1024 * 1024;

    fn new() -> Self {
        Self(vec![0; Self::BYTES])
    }

    /// Returns `true` if the room is new.
    fn insert(&mut self, room: &RoomName) -> bool {
        let [a, b, c, d, bit, ..] = xxh3_64(room.as_str().as_bytes()).to_le_bytes();
        let byte = &mut self.0[u32::from_le_bytes([a, b, c, d]) as usize % Self::BYTES];
        let before = *byte;
        *byte |= 1 << (bit % 8);
        *byte != before
    }
}
