//! `ringpost import`: reads a JSON Lines file, has the cluster check all of it, and then imports it.
//!
//! Both passes send the lines room by room, because a room is unreachable until its last line. The
//! cluster recognizes what it already has, so there is no progress to save.

mod input;
mod spool;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use ringpost::id::RoomName;
use ringpost_chat::features::import::{Imported, Order, Portion, Reading, check_repeat, lines};
use ringpost_protocol::api::backup::{RestoreRequest, RestoreStep};

use self::input::{Input, Report, now_ms};
use self::spool::Named;
use super::file::Totals;
use super::node::Node;
use super::progress::{Progress, pluralize, summary};
use crate::cli::outcome::CommandResult;
use crate::cli::output::{print, print_diagnostic};
use crate::cli::serve::args::ImportArgs;

/// A portion ends, and a block is sent, at this many bytes of lines. An owner writes its share of a
/// block in one transaction.
const BLOCK_BYTES: usize = 1024 * 1024;
/// Maximum number of rooms in a block. An owner may have to load each of them.
const BLOCK_ROOMS_MAX: usize = 512;

/// Imports a file. After any failure, running the same command again completes the import.
pub async fn import(args: ImportArgs) -> CommandResult {
    let untouched = |error: String| format!("{error}; nothing was imported");
    let mut node = Node::new(&args.node)?;
    let input = Input::read(&args.file).map_err(untouched)?;
    let (name, rooms) = (&input.name, &input.survey.rooms());
    let pass = |is_check| Pass {
        input: &input,
        rooms,
        is_check,
        replaces: args.replace,
        excluded: BTreeSet::new(),
        totals: Totals::default(),
        rejected: BTreeMap::new(),
        errors: Report::new(name),
        skipped: Report::new(name),
        expired: 0,
        dedupe_ms: 0,
    };

    let mut check = pass(true);
    check.send_all(&mut node).await.map_err(untouched)?;
    check.compare_repeats().map_err(untouched)?;
    if !check.rejected.is_empty() && !args.skip_rejected {
        return Err(format!(
            "{name} has {} in {}, so nothing was imported; correct that, or import only the other \
             rooms with --skip-rejected",
            pluralize(check.errors.count, "rejected line"),
            pluralize(check.rejected.len() as u64, "room"),
        )
        .into());
    }
    for (room, line) in &check.rejected {
        let room = rooms[*room].0;
        print_diagnostic(&format!("skipping the room {room} because of line {line}"));
    }

    let mut write = pass(false);
    write.excluded = check.rejected.into_keys().collect();
    write.send_all(&mut node).await.map_err(|error| {
        format!(
            "{error}; the import is incomplete, and some rooms may be unreachable until \
             you run the command again"
        )
    })?;
    if !write.rejected.is_empty() {
        let count = pluralize(write.rejected.len() as u64, "room");
        return Err(format!("the import is incomplete: {count} changed after the check").into());
    }
    write.print_result();
    Ok(ExitCode::SUCCESS)
}

/// A block that is being filled.
#[derive(Debug, Default)]
struct Block {
    portions: Vec<Portion>,
    /// Each portion's room, and the numbers of its lines.
    places: Vec<(usize, Vec<u64>)>,
    bytes: usize,
}

/// One pass over all rooms, which are known by their indexes in [`Self::rooms`].
struct Pass<'a> {
    input: &'a Input,
    rooms: &'a [(&'a RoomName, Reading)],
    /// Whether the cluster must write nothing.
    is_check: bool,
    replaces: bool,
    /// The rooms not to send.
    excluded: BTreeSet<usize>,
    totals: Totals,
    /// The rooms that have a rejected line, with its number.
    rejected: BTreeMap<usize, u64>,
    errors: Report<'a>,
    skipped: Report<'a>,
    expired: u64,
    /// The longest `--dedupe-window` of the rooms' owners.
    dedupe_ms: u64,
}

impl Pass<'_> {
    async fn send_all(&mut self, node: &mut Node) -> Result<(), String> {
        let (input, rooms) = (self.input, self.rooms);
        let mut progress = Progress::new(if self.is_check { "checked" } else { "imported" });
        let mut block = Block::default();
        for (index, (room, reading)) in rooms.iter().enumerate() {
            if self.excluded.contains(&index) {
                continue;
            }
            let mut reader = input.spool.in_order(reading.order)?;
            let mut rest = reader.lines(index)?.peekable();
            let (mut previous, mut is_first) = (Imported::default(), true);
            // A check goes on, to report all of the lines that need to be corrected.
            while rest.peek().is_some() && (self.is_check || previous.ignored.is_empty()) {
                let (mut lines, mut numbers) = (String::new(), Vec::new());
                while let Some(line) = rest.next_if(|_| lines.len() < BLOCK_BYTES) {
                    let line = line?;
                    lines.extend([&*reading.explicit(&line.text), "\n"]);
                    numbers.push(line.number);
                    self.totals.messages += u64::from(line.is_message);
                    self.totals.members += u64::from(line.is_member);
                    self.totals.bytes += line.text.len() as u64 + 1;
                }
                block.bytes += lines.len();
                block.places.push((index, numbers));
                block.portions.push(Portion {
                    room: (*room).clone(),
                    lines,
                    digest: previous.digest,
                    is_last: rest.peek().is_none(),
                    replaces: self.replaces && (is_first || self.is_check),
                    pending: previous.pending,
                });
                is_first = false;
                if block.bytes >= BLOCK_BYTES || block.portions.len() >= BLOCK_ROOMS_MAX {
                    previous = self.send(node, std::mem::take(&mut block)).await?;
                    let percent = 100 * self.totals.bytes / input.bytes;
                    progress.show(percent.min(99), self.totals);
                }
            }
        }
        self.send(node, block).await?;
        if !self.is_check && self.rejected.is_empty() {
            progress.show(100, self.totals);
        }
        Ok(())
    }

    /// Sends a block, and returns the result for its last portion.
    async fn send(&mut self, node: &mut Node, block: Block) -> Result<Imported, String> {
        let step = if self.is_check {
            RestoreStep::CheckImport(block.portions)
        } else {
            RestoreStep::Import(block.portions)
        };
        let reply = node.restore(RestoreRequest { backup: 0, step }).await;
        let mut results = reply.map_err(|error| error.to_string())?.imported;
        for (imported, (room, numbers)) in results.iter().zip(block.places) {
            let number = |index: &u32| numbers.get(*index as usize).copied().unwrap_or(0);
            self.expired += u64::from(imported.expired);
            self.dedupe_ms = self.dedupe_ms.max(imported.dedupe_ms.unwrap_or(0));
            for (index, reason) in &imported.ignored {
                self.reject(room, number(index), reason);
            }
            for (index, reason) in imported.skipped.iter().filter(|_| !self.is_check) {
                self.skipped.add(number(index), reason);
            }
        }
        Ok(results.pop().unwrap_or_default())
    }

    fn reject(&mut self, room: usize, line: u64, reason: &str) {
        self.rejected.entry(room).or_insert(line);
        self.errors.add(line, reason);
    }

    /// Compares the lines that share a name, because the cluster checks each portion by itself.
    fn compare_repeats(&mut self) -> Result<(), String> {
        let (spool, rooms) = (&self.input.spool, self.rooms);
        let reported: BTreeSet<_> = self.rejected.keys().copied().collect();
        let item = |line: &Named| {
            let text = spool.text(line.number);
            text.map(|text| lines::parse(&text, now_ms()).map(|(_, item)| item))
        };
        Ok(spool.for_each_repeat(|first, second| {
            let gap_ms = match rooms[first.room].1.order {
                Order::Exported | Order::Written => first.latest_ms.abs_diff(second.latest_ms),
                Order::Sorted | Order::Reversed => first.ts_ms.abs_diff(second.ts_ms),
            };
            if !reported.contains(&first.room)
                && let (Ok(one), Ok(other)) = (item(first)?, item(second)?)
                && let Err(reason) = check_repeat(&one, &other, gap_ms <= self.dedupe_ms)
            {
                let reason = format!("{reason} (line {})", first.number);
                self.reject(second.room, second.number, &reason);
            }
            Ok(())
        })?)
    }

    fn print_result(&self) {
        let name = &self.input.name;
        print(&format!("imported {name}: {}", summary(self.totals)));
        for (count, why) in [
            (self.expired, "older than --archive-age"),
            (self.skipped.count, "erased, removed or changed since"),
        ] {
            if count > 0 {
                print(&format!("skipped {count} of those: {why}"));
            }
        }
        if !self.excluded.is_empty() {
            let count = pluralize(self.excluded.len() as u64, "room");
            print(&format!("skipped {count} with rejected lines"));
        }
        let rooms = self.rooms.iter().enumerate();
        let mut sorted = rooms.filter(|(index, (_, reading))| {
            matches!(reading.order, Order::Sorted | Order::Reversed)
                && !self.excluded.contains(index)
        });
        if let Some((_, (room, _))) = sorted.next() {
            let count = pluralize(1 + sorted.count() as u64, "room");
            print(&format!(
                "sorted {count} by time, starting with {room}: the messages were out of order"
            ));
        }
    }
}
