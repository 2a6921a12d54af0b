//! `ringpost import`: reads a JSON Lines file twice, and sends it to a node in blocks.
//!
//! The first pass changes nothing. It parses every line, and notes where each room's lines are. The
//! second pass sends them room by room, because a room is unreachable until its last line. The
//! cluster recognizes what it already has, so there is no progress to save.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::process::ExitCode;
use std::time::UNIX_EPOCH;

use ringpost::id::RoomName;
use ringpost_chat::features::import::Portion;
use ringpost_chat::features::import::lines::{self, Item};
use ringpost_protocol::api::backup::{RestoreRequest, RestoreStep};

use super::file::Totals;
use super::node::Node;
use super::progress::{Progress, summary};
use crate::cli::outcome::CommandResult;
use crate::cli::output::{print, print_diagnostic};
use crate::cli::serve::args::ImportArgs;

/// Target size of a block's lines, in bytes. An owner writes its share in one transaction.
const BLOCK_BYTES: usize = 1024 * 1024;
/// Maximum number of rooms in a block. An owner may have to load each of them.
const BLOCK_ROOMS_MAX: usize = 512;
/// Maximum length of a line, in bytes.
const LINE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The first pass stops after this many errors.
const ERRORS_MAX: u64 = 20;

/// Imports a file. After any failure, running the same command again completes the import.
pub async fn import(args: ImportArgs) -> CommandResult {
    let name = &args.file.display().to_string();
    let file = File::open(&args.file).map_err(|error| unreadable(name, &error))?;
    let metadata = file.metadata().map_err(|error| unreadable(name, &error))?;
    if !metadata.is_file() {
        return Err(format!("{name} is not a regular file, so it cannot be read twice").into());
    }
    let mut import = Import {
        node: Node::new(&args.node)?,
        name,
        file,
        bytes: metadata.len().max(1),
        replaces: args.replace,
        ignored: 0,
        expired: 0,
    };
    let index = import
        .check()
        .map_err(|error| format!("{error}; nothing was imported"))?;
    let totals = import.send_all(&index).await.map_err(|error| {
        format!(
            "{error}; the import is incomplete, and some rooms may be unreachable until \
             you run the command again"
        )
    })?;
    let verb = if import.ignored == 0 {
        "imported"
    } else {
        "processed"
    };
    print(&format!("{verb} {name}: {}", summary(totals)));
    if import.expired > 0 {
        print(&format!(
            "skipped {} of those: older than --archive-age",
            import.expired
        ));
    }
    match import.ignored {
        0 => Ok(ExitCode::SUCCESS),
        count => Err(format!("ignored {count} of the lines in {name}").into()),
    }
}

fn unreadable(name: &str, error: &io::Error) -> String {
    format!("{name} cannot be read: {error}")
}

/// Consecutive lines of one room, of at most a quarter of a block unless it is a single line.
#[derive(Debug)]
struct Run {
    /// An index into [`Index::rooms`].
    room: usize,
    bytes: Range<u64>,
    /// The lines' numbers, counting from 1.
    lines: Range<u64>,
    messages: u32,
    members: u32,
}

/// Where each room's lines are.
#[derive(Debug, Default)]
struct Index {
    /// In the order of their first lines.
    rooms: Vec<RoomName>,
    places: HashMap<RoomName, usize>,
    runs: Vec<Run>,
}

impl Index {
    fn add(&mut self, name: RoomName, item: &Item, line: u64, bytes: Range<u64>) {
        let room = *self.places.entry(name).or_insert_with_key(|name| {
            self.rooms.push(name.clone());
            self.rooms.len() - 1
        });
        let is_continued = |run: &mut Run| {
            (run.room, run.lines.end) == (room, line)
                && bytes.end - run.bytes.start <= BLOCK_BYTES as u64 / 4
        };
        let mut run = self.runs.pop_if(is_continued).unwrap_or(Run {
            room,
            bytes: bytes.clone(),
            lines: line..line,
            messages: 0,
            members: 0,
        });
        (run.bytes.end, run.lines.end) = (bytes.end, line + 1);
        run.messages += u32::from(matches!(item, Item::Message { .. }));
        run.members += u32::from(matches!(item, Item::Member(_)));
        self.runs.push(run);
    }
}

/// A block that is being filled.
#[derive(Debug, Default)]
struct Block {
    portions: Vec<Portion>,
    /// The numbers of each portion's lines.
    lines: Vec<Vec<u64>>,
    bytes: usize,
}

struct Import<'a> {
    node: Node,
    name: &'a str,
    file: File,
    /// The size of the file.
    bytes: u64,
    replaces: bool,
    ignored: u64,
    expired: u64,
}

impl Import<'_> {
    /// Parses every line, and returns the runs sorted by room.
    fn check(&self) -> Result<Index, String> {
        let name = self.name;
        let now_ms = ringpost_base::config::millis(UNIX_EPOCH.elapsed().unwrap_or_default());
        let mut file = BufReader::new(&self.file);
        let mut progress = Progress::new("checked");
        let (mut index, mut totals) = (Index::default(), Totals::default());
        let (mut line, mut number, mut errors) = (Vec::new(), 0, 0);
        while errors < ERRORS_MAX {
            line.clear();
            let read = (&mut file)
                .take(LINE_BYTES_MAX)
                .read_until(b'\n', &mut line);
            let bytes = read.map_err(|error| unreadable(name, &error))? as u64;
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
            match text.and_then(|text| lines::parse(text, now_ms)) {
                Ok((room, item)) => {
                    totals.messages += u64::from(matches!(item, Item::Message { .. }));
                    totals.members += u64::from(matches!(item, Item::Member(_)));
                    index.add(room, &item, number, totals.bytes - bytes..totals.bytes);
                }
                Err(reason) => {
                    errors += 1;
                    self.report(number, &reason);
                }
            }
            progress.show((100 * totals.bytes / self.bytes).min(99), totals);
        }
        if errors > 0 {
            return Err(format!("{name} has errors"));
        }
        progress.show(100, totals);
        index.runs.sort_by_key(|run| run.room);
        Ok(index)
    }

    async fn send_all(&mut self, index: &Index) -> Result<Totals, String> {
        let mut progress = Progress::new("imported");
        let (mut block, mut totals) = (Block::default(), Totals::default());
        for runs in index.runs.chunk_by(|one, next| one.room == next.room) {
            // Only its first messages show whether a room's members belong to the room that the
            // cluster has under that name, so they should share a block.
            let bytes = runs.iter().map(|run| run.bytes.end - run.bytes.start);
            if block.bytes > BLOCK_BYTES / 2
                && bytes.sum::<u64>() > (BLOCK_BYTES - block.bytes) as u64
            {
                self.send(std::mem::take(&mut block)).await?;
            }
            let mut rest = runs.iter().peekable();
            let (mut digest, mut replaces) = (0, self.replaces);
            while rest.peek().is_some() {
                let (mut lines, mut numbers) = (String::new(), Vec::new());
                while let Some(run) = rest.next_if(|_| block.bytes + lines.len() < BLOCK_BYTES) {
                    self.read(run, &mut lines)
                        .map_err(|error| unreadable(self.name, &error))?;
                    numbers.extend(run.lines.clone());
                    totals.messages += u64::from(run.messages);
                    totals.members += u64::from(run.members);
                    totals.bytes += run.bytes.end - run.bytes.start;
                }
                block.bytes += lines.len();
                block.lines.push(numbers);
                block.portions.push(Portion {
                    room: index.rooms[runs[0].room].clone(),
                    lines,
                    digest,
                    is_last: rest.peek().is_none(),
                    replaces: std::mem::take(&mut replaces),
                });
                if block.bytes >= BLOCK_BYTES || block.portions.len() >= BLOCK_ROOMS_MAX {
                    digest = self.send(std::mem::take(&mut block)).await?;
                    progress.show((100 * totals.bytes / self.bytes).min(99), totals);
                }
            }
        }
        self.send(block).await?;
        progress.show(100, totals);
        Ok(totals)
    }

    fn read(&mut self, run: &Run, lines: &mut String) -> io::Result<()> {
        let size = usize::try_from(run.bytes.end - run.bytes.start).map_err(io::Error::other)?;
        let mut bytes = vec![0; size];
        self.file.seek(SeekFrom::Start(run.bytes.start))?;
        self.file.read_exact(&mut bytes)?;
        lines.push_str(std::str::from_utf8(bytes.trim_ascii_end()).map_err(io::Error::other)?);
        lines.push('\n');
        Ok(())
    }

    /// Imports a block, and returns the digest of its last portion.
    async fn send(&mut self, block: Block) -> Result<u64, String> {
        let step = RestoreStep::Import(block.portions);
        let reply = self.node.restore(RestoreRequest { backup: 0, step }).await;
        let results = reply.map_err(|error| error.to_string())?.imported;
        for (imported, numbers) in results.iter().zip(block.lines) {
            self.expired += u64::from(imported.expired);
            for (index, reason) in &imported.ignored {
                self.ignored += 1;
                let number = numbers.get(*index as usize).copied();
                self.report(number.unwrap_or_default(), reason);
            }
        }
        Ok(results.last().map_or(0, |imported| imported.digest))
    }

    fn report(&self, line: u64, reason: &str) {
        print_diagnostic(&format!("{}, line {line}: {reason}", self.name));
    }
}
