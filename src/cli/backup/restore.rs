//! `ringpost restore`: checks a whole file, and then gives its blocks to a node, one after the other.

use std::fs::File;
use std::io::Seek as _;
use std::process::ExitCode;

use ringpost_chat::{Key, SavedStream, Skipped};
use ringpost_protocol::api::backup::{Block, RestoreRequest, RestoreStep};

use super::file::{FileError, Reader, Totals};
use super::node::{CallError, Node};
use super::progress::{Progress, summary};
use crate::cli::args::RestoreArgs;
use crate::cli::outcome::{CommandResult, Failure};
use crate::cli::output::{complain, complain_as, print};

/// Maximum number of marks about senders in one block. They take up to 1 MiB.
const MARKS_MAX: usize = 2048;

/// `ringpost restore`. After any failure the same command goes on where this one has ended.
pub async fn restore(args: RestoreArgs) -> CommandResult {
    let (mut node, from) = (Node::new(&args.node)?, args.from.display());
    let unusable = |error: FileError| format!("{from} cannot be used: {error}");
    let unchanged = |error| format!("{}; nothing was restored", unusable(error));
    let file = File::open(&args.from).map_err(|error| unchanged(error.into()))?;
    let (all, marks) = verify(&file).map_err(unchanged)?;
    // For each new mark about a sender every node searches all its messages, so these go first, while there are none.
    // They change nothing when they come again at their places in the file.
    let first = marks.chunks(MARKS_MAX);
    let ahead = first.len() as u64;
    let blocks = ahead + all.blocks;
    let mut reader = Reader::open(&file).map_err(unchanged)?;
    let backup = reader.header.id;
    let mut step = async |step| node.restore(RestoreRequest { backup, step }).await;

    let begun = step(RestoreStep::Begin).await;
    let mut done = begun.map_err(|error| error.to_string())?.blocks;
    if done > 0 {
        complain_as(
            "",
            &format!("an earlier restore has done {done} of {blocks} blocks"),
        );
    }
    let (mut progress, mut skipped) = (Progress::new("restored"), Skipped::default());
    let mut restored = reader.totals;
    for (number, some) in (0..).zip(first) {
        if number >= done {
            let block = Block(some.to_vec());
            let reply = step(RestoreStep::Block { number, block }).await;
            done = reply
                .map_err(|error| stopped(&error, restored, all))?
                .blocks;
        }
    }
    while let Some(block) = reader.next_block().map_err(unusable)? {
        let number = ahead + restored.blocks;
        if number >= done {
            let reply = step(RestoreStep::Block { number, block }).await;
            let reply = reply.map_err(|error| stopped(&error, restored, all))?;
            done = reply.blocks;
            skipped += reply.skipped;
        }
        restored = reader.totals;
        progress.show(100 * restored.bytes / all.bytes, restored);
    }
    let finished = step(RestoreStep::Finish { blocks }).await;
    finished.map_err(|error| stopped(&error, restored, all))?;
    progress.show(100, all);
    print(&format!("{from} is restored: {}", summary(all)));
    for (count, why) in [
        (skipped.expired, "are older than the cluster keeps messages"),
        (skipped.removed, "have been removed"),
        (
            skipped.overtaken,
            "were acknowledged, and their inboxes have new messages",
        ),
    ] {
        if count > 0 {
            print(&format!("left out: {count} messages that {why}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads a whole file, and goes back to its beginning. Returns how much it has, and its marks about senders.
fn verify(mut file: &File) -> Result<(Totals, Vec<SavedStream>), FileError> {
    let bytes = file.metadata()?.len().max(1);
    let (mut reader, mut progress) = (Reader::open(file)?, Progress::new("checked"));
    let mut marks = Vec::new();
    while let Some(block) = reader.next_block()? {
        for SavedStream { stream, keyed, .. } in block.0 {
            let sent = keyed.into_iter().filter(|entry| entry.key == Key::Sent);
            marks.extend(
                sent.map(|entry| SavedStream::of_entry(stream.clone(), entry.key, entry.state)),
            );
        }
        progress.show(100 * reader.totals.bytes / bytes, reader.totals);
    }
    if reader.may_lack {
        complain("the backup was made with --allow-incomplete: it may lack messages");
    }
    let totals = reader.totals;
    progress.show(100, totals);
    file.rewind()?;
    Ok((totals, marks))
}

/// Says how much is missing after a failure, and how to go on.
fn stopped(error: &CallError, restored: Totals, all: Totals) -> Failure {
    let (missing, messages) = (all.messages - restored.messages, all.messages);
    let advice = match error {
        CallError::Full(_) => "do not fit. Add nodes or memory, and run",
        CallError::Other(_) => "are not restored. Run",
    };
    format!("{error}; up to {missing} of {messages} messages {advice} the same command again: it goes on").into()
}
