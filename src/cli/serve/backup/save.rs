//! `ringpost backup`: streams a cluster's data into a temporary file, and renames it into place
//! once it is complete.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use super::file::{FileError, Reader, Writer};
use super::node::Node;
use super::progress::{Progress, summary};
use crate::cli::outcome::{CommandResult, Failure, rejected};
use crate::cli::output::{print, print_diagnostic};
use crate::cli::serve::args::BackupArgs;
use crate::cli::signals::signals;

/// Maximum number of symbolic links to follow. Matches the limit on Linux.
const LINKS_MAX: usize = 40;

/// Takes a backup. An existing backup at `--to` is only replaced by a finished one, and a backup
/// that contains messages is never replaced by an empty one.
pub async fn backup(args: BackupArgs) -> CommandResult {
    let mut signals = signals();
    tokio::select! {
        outcome = save(&args) => outcome,
        Some((name, _)) = signals.recv() => {
            Err(format!("interrupted by {name}; no backup was written").into())
        }
    }
}

async fn save(args: &BackupArgs) -> CommandResult {
    let mut node = Node::new(&args.node)?;
    let to = args.to.display();
    let id = rand::random();
    let temp = TempFile::create(&args.to, id)
        .map_err(|error| rejected(format!("--to = {to}: {error}")))?;
    let write_error = |error: io::Error| Failure::from(format!("{to} cannot be written: {error}"));
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let created_ms = now.as_millis().try_into().unwrap_or_default();
    let mut writer = Writer::begin(&temp.file, id, created_ms).map_err(write_error)?;
    let mut progress = Progress::new("saved");
    let mut after = None;
    let mut may_lack = false;
    let query = if args.without_archive {
        "archive=false"
    } else {
        "archive=true"
    };
    loop {
        let page = node
            .page(query, after.as_deref(), args.allow_incomplete)
            .await;
        let page = page.map_err(|error| format!("{error}; no backup was written"))?;
        may_lack |= page.may_lack || page.is_restoring;
        writer.add(page.block).map_err(write_error)?;
        progress.show(page.percent.into(), writer.totals);
        let Some(next) = page.next else { break };
        after = Some(next);
    }
    let totals = writer.finish(may_lack).map_err(write_error)?;
    // The cluster may be empty because it lost everything, in which case the previous backup is the
    // only remaining copy of the data.
    if totals.blocks == 0 {
        let read_error = |error| {
            format!(
                "the cluster is empty, and {to} cannot be checked: {error}; no backup was written"
            )
        };
        let messages = messages_in(&temp.target).map_err(read_error)?;
        if messages > 0 {
            return Err(format!(
                "the cluster is empty, but {to} contains {messages} messages; no backup was \
                 written. Restore that file, or delete it if you want an empty backup"
            )
            .into());
        }
    }
    temp.publish().map_err(write_error)?;
    if may_lack {
        print_diagnostic(
            "the backup may be incomplete: some nodes are absent, or a restore is unfinished",
        );
    }
    print(&format!("saved {to}: {}", summary(totals)));
    Ok(ExitCode::SUCCESS)
}

/// Counts the messages in an existing backup. Returns 0 if the file is missing or unrestorable.
fn messages_in(path: &Path) -> Result<u64, FileError> {
    let count = || {
        let mut reader = Reader::open(File::open(path)?)?;
        while reader.next_block()?.is_some() {}
        Ok(reader.totals.messages)
    };
    match count() {
        Err(FileError::Io(error)) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(
            FileError::NotABackup
            | FileError::Truncated(_)
            | FileError::Damaged(_)
            | FileError::Invalid(..),
        ) => Ok(0),
        result @ (Ok(_) | Err(FileError::Io(_) | FileError::Format(_))) => result,
    }
}

/// Checks that `path` is safe to overwrite: it must be missing, empty, or a backup (even a damaged
/// one).
fn check_replaceable(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        // Renaming would replace a device or FIFO instead of writing to it.
        Ok(existing) if !existing.is_file() => Err(io::Error::other("it is not a regular file")),
        Ok(existing) if existing.len() == 0 => Ok(()),
        Ok(_) => match Reader::open(File::open(path)?) {
            Err(FileError::NotABackup) => Err(io::Error::other(
                "it exists and is not a backup; delete it or choose another name",
            )),
            Err(FileError::Io(error)) => Err(error),
            Ok(_)
            | Err(
                FileError::Format(_)
                | FileError::Truncated(_)
                | FileError::Damaged(_)
                | FileError::Invalid(..),
            ) => Ok(()),
        },
    }
}

/// Follows a chain of symbolic links and returns the absolute path at its end. Unlike with
/// [`fs::canonicalize`], that path does not have to exist.
fn follow_links(path: &Path) -> io::Result<PathBuf> {
    let mut path = std::path::absolute(path)?;
    for _ in 0..=LINKS_MAX {
        if !path.is_symlink() {
            return Ok(path);
        }
        let next = fs::read_link(&path)?;
        path.pop();
        path.push(next);
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

/// A temporary file next to the backup's destination. It is deleted on drop unless it was
/// published.
struct TempFile {
    file: File,
    path: PathBuf,
    target: PathBuf,
}

impl TempFile {
    /// Creates the file, readable only by its owner. `id` makes the name unique.
    fn create(target: &Path, id: u64) -> io::Result<Self> {
        check_replaceable(target)?;
        let target = follow_links(target)?;
        let mut path = target.clone().into_os_string();
        path.push(format!(".{id:016x}.partial"));
        let mut options = File::options();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        Ok(Self {
            file: options.write(true).create_new(true).open(&path)?,
            path: path.into(),
            target,
        })
    }

    /// Renames the file into place, syncing both its contents and its directory entry to disk.
    fn publish(self) -> io::Result<()> {
        self.file.sync_all()?;
        // Check again, because the destination may have changed during a long backup.
        check_replaceable(&self.target)?;
        fs::rename(&self.path, &self.target)?;
        match self.target.parent() {
            Some(directory) if cfg!(unix) => File::open(directory)?.sync_all(),
            _ => Ok(()),
        }
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // This fails harmlessly if the file has been renamed.
        let _ = fs::remove_file(&self.path);
    }
}
