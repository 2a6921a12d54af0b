//! `ringpost restore`: verifies a backup file, checks that the cluster would keep its messages, and
//! then uploads its blocks to a node in order.
//!
//! The cluster records how many blocks it has applied, so an interrupted restore can resume.

use std::fs::File;
use std::io::Seek as _;
use std::process::ExitCode;

use ringpost_chat::features::backup::extent::Extent;
use ringpost_chat::{Key, SavedStream, Skipped};
use ringpost_protocol::api::backup::{Block, RestoreRequest, RestoreStep};

use super::file::{FileError, Reader, Totals};
use super::node::{CallError, Node};
use super::progress::{Progress, summary};
use crate::cli::outcome::{CommandResult, Failure};
use crate::cli::output::{print, print_diagnostic, print_stderr};
use crate::cli::serve::args::RestoreArgs;

/// Maximum number of sender tombstones per block, which keeps such a block within 1 MiB.
const TOMBSTONES_MAX: usize = 2048;
/// Number of extents after which a check is sent.
const EXTENTS_MAX: usize = 4096;

/// Restores a backup. After any failure, running the same command resumes where this one stopped.
pub async fn restore(args: RestoreArgs) -> CommandResult {
    let mut node = Node::new(&args.node)?;
    let from = args.from.display();
    let unusable = |error: FileError| format!("{from} cannot be used: {error}");
    let nothing_restored = |error| format!("{}; nothing was restored", unusable(error));
    let file = File::open(&args.from).map_err(|error| nothing_restored(error.into()))?;
    let (total, tombstones) =
        verify(&file, &mut node, args.accept_loss)
            .await
            .map_err(|error| match error {
                VerifyError::File(error) => nothing_restored(error),
                VerifyError::Call(error) => format!("{error}; nothing was restored"),
            })?;
    // A sender tombstone erases everything that a user has sent, so each new one makes every node
    // scan all of its messages. Restore these first, while there is nothing to scan. Applying them
    // again at their original position in the file has no effect.
    let tombstone_chunks = tombstones.chunks(TOMBSTONES_MAX);
    let tombstone_blocks = tombstone_chunks.len() as u64;
    let blocks = tombstone_blocks + total.blocks;
    let mut reader = Reader::open(&file).map_err(nothing_restored)?;
    let backup = reader.header.id;
    let mut step = async |step| node.restore(RestoreRequest { backup, step }).await;
    let block_step = |number, block| RestoreStep::Block {
        number,
        block,
        accepts_loss: args.accept_loss,
    };

    let mut done = step(RestoreStep::Begin)
        .await
        .map_err(|error| error.to_string())?
        .blocks;
    if done > 0 {
        print_stderr(
            "",
            &format!("resuming an earlier restore after {done} of {blocks} blocks"),
        );
    }
    let mut progress = Progress::new("restored");
    let mut skipped = Skipped::default();
    let mut restored = reader.totals;
    for (number, chunk) in (0..).zip(tombstone_chunks) {
        if number >= done {
            let block = Block(chunk.to_vec());
            let reply = step(block_step(number, block)).await;
            done = reply
                .map_err(|error| interrupted(&error, restored, total))?
                .blocks;
        }
    }
    while let Some(block) = reader.next_block().map_err(unusable)? {
        let number = tombstone_blocks + restored.blocks;
        if number >= done {
            let reply = step(block_step(number, block)).await;
            let reply = reply.map_err(|error| interrupted(&error, restored, total))?;
            done = reply.blocks;
            skipped += reply.skipped;
        }
        restored = reader.totals;
        progress.show(100 * restored.bytes / total.bytes, restored);
    }
    let finished = step(RestoreStep::Finish { blocks }).await;
    finished.map_err(|error| interrupted(&error, restored, total))?;
    progress.show(100, total);
    print(&format!("restored {from}: {}", summary(total)));
    for (count, reason) in [
        (skipped.expired, "exceed the cluster's retention period"),
        (skipped.removed, "were erased"),
        (
            skipped.overtaken,
            "were already acknowledged, in inboxes that now have new messages",
        ),
    ] {
        if count > 0 {
            print(&format!("skipped {count} messages that {reason}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Debug, thiserror::Error)]
enum VerifyError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Call(#[from] CallError),
}

/// Verifies the whole file and, unless `accepts_loss` is set, that the cluster would keep its
/// messages. Rewinds the file, and returns its totals and its sender tombstones.
async fn verify(
    mut file: &File,
    node: &mut Node,
    accepts_loss: bool,
) -> Result<(Totals, Vec<SavedStream>), VerifyError> {
    let bytes = file.metadata().map_err(FileError::from)?.len().max(1);
    let mut reader = Reader::open(file)?;
    let mut progress = Progress::new("verified");
    let mut tombstones = Vec::new();
    let mut extents = Vec::new();
    let backup = reader.header.id;
    let mut check = async |extents| {
        let step = RestoreStep::Check(extents);
        node.restore(RestoreRequest { backup, step }).await
    };
    while let Some(block) = reader.next_block()? {
        for saved in block.0.iter().filter(|_| !accepts_loss) {
            Extent::add(&mut extents, saved);
        }
        if extents.len() > EXTENTS_MAX {
            // The last stream may continue in the next block.
            let finished = extents.drain(..extents.len() - 1).collect();
            check(finished).await?;
        }
        let in_memory = block.0.into_iter().filter(|saved| !saved.is_archived);
        for SavedStream { stream, rows, .. } in in_memory {
            let sent = rows.into_iter().filter(|entry| entry.key == Key::Sent);
            tombstones.extend(
                sent.map(|entry| SavedStream::from_entry(stream.clone(), entry.key, entry.state)),
            );
        }
        progress.show(100 * reader.totals.bytes / bytes, reader.totals);
    }
    if !extents.is_empty() {
        check(extents).await?;
    }
    if reader.may_lack {
        print_diagnostic(
            "the backup was taken with --allow-incomplete, so it may be missing messages",
        );
    }
    let totals = reader.totals;
    progress.show(100, totals);
    file.rewind().map_err(FileError::from)?;
    Ok((totals, tombstones))
}

/// Builds the error for an interrupted restore, saying how much remains and how to resume.
fn interrupted(error: &CallError, restored: Totals, total: Totals) -> Failure {
    let missing = total.messages - restored.messages;
    let messages = total.messages;
    let advice = match error {
        CallError::Full(_) => "do not fit. Raise that setting or add nodes, and run",
        CallError::Other(_) => "were not restored. Run",
    };
    let remaining = format!("up to {missing} of {messages} messages");
    format!("{error}; {remaining} {advice} the same command again to resume").into()
}
