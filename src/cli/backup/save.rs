//! `ringpost backup`: writes the pages of a node into a file, which gets its name only when it is whole.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use super::file::{FileError, Reader, Writer};
use super::node::Node;
use super::progress::{Progress, summary};
use crate::cli::args::BackupArgs;
use crate::cli::outcome::{CommandResult, Failure, rejected};
use crate::cli::output::{complain, print};
use crate::cli::signals::signals;

/// Maximum length of a chain of symbolic links, as in Linux.
const LINKS_MAX: usize = 40;

/// `ringpost backup`. Leaves an earlier backup at `--to` as it is, unless the new one is whole. An empty backup does not
/// replace one with messages.
pub async fn backup(args: BackupArgs) -> CommandResult {
    let mut signals = signals();
    tokio::select! {
        outcome = save(&args) => outcome,
        Some((name, _)) = signals.recv() => Err(format!("ended by {name}; no backup was written").into()),
    }
}

async fn save(args: &BackupArgs) -> CommandResult {
    let (mut node, to) = (Node::new(&args.node)?, args.to.display());
    let id = rand::random();
    let draft =
        Draft::create(&args.to, id).map_err(|error| rejected(format!("--to = {to}: {error}")))?;
    let unwritten = |error: io::Error| Failure::from(format!("{to} cannot be written: {error}"));
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let created_ms = now.as_millis().try_into().unwrap_or_default();
    let mut writer = Writer::begin(&draft.file, id, created_ms).map_err(unwritten)?;
    let (mut progress, mut after, mut may_lack) = (Progress::new("saved"), None, false);
    loop {
        let page = node.page(after.as_deref(), args.allow_incomplete).await;
        let page = page.map_err(|error| format!("{error}; no backup was written"))?;
        may_lack |= page.may_lack || page.is_restoring;
        writer.add(page.block).map_err(unwritten)?;
        progress.show(page.percent.into(), writer.totals);
        let Some(next) = page.next else { break };
        after = Some(next);
    }
    let totals = writer.finish(may_lack).map_err(unwritten)?;
    // A cluster that has lost everything looks like this, and then the earlier file is all that is left.
    if totals.blocks == 0 {
        let unread = |error| {
            format!(
                "the cluster is empty, and {to} cannot be checked: {error}; no backup was written"
            )
        };
        let messages = messages_in(&draft.target).map_err(unread)?;
        if messages > 0 {
            return Err(format!(
                "the cluster is empty, and {to} has {messages} messages; no backup was written. Restore that file, or \
                 delete it if an empty backup is what you want"
            )
            .into());
        }
    }
    draft.publish().map_err(unwritten)?;
    if may_lack {
        complain(
            "the backup may be incomplete: absent nodes may have more, or a restore is not finished",
        );
    }
    print(&format!("{to} has {}", summary(totals)));
    Ok(ExitCode::SUCCESS)
}

/// Returns the number of messages in an earlier backup: 0 if there is no such file, or no restore would take it.
fn messages_in(path: &Path) -> Result<u64, FileError> {
    let count = || {
        let mut reader = Reader::open(File::open(path)?)?;
        while reader.next_block()?.is_some() {}
        Ok(reader.totals.messages)
    };
    match count() {
        Err(FileError::Io(error)) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(
            FileError::NoBackup
            | FileError::CutOff(_)
            | FileError::Damaged(_)
            | FileError::Invalid(..),
        ) => Ok(0),
        result @ (Ok(_) | Err(FileError::Io(_) | FileError::Format(_))) => result,
    }
}

/// Fails unless a path leads to nothing, to an empty file, or to an earlier backup, which may be damaged.
fn check_replaceable(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        // A rename would replace a device or a FIFO, instead of writing to it.
        Ok(there) if !there.is_file() => Err(io::Error::other("it is not a regular file")),
        Ok(there) if there.len() == 0 => Ok(()),
        Ok(_) => match Reader::open(File::open(path)?) {
            Err(FileError::NoBackup) => Err(io::Error::other(
                "it exists, and is not a backup of Ringpost; delete it, or choose another name",
            )),
            Err(FileError::Io(error)) => Err(error),
            Ok(_)
            | Err(
                FileError::Format(_)
                | FileError::CutOff(_)
                | FileError::Damaged(_)
                | FileError::Invalid(..),
            ) => Ok(()),
        },
    }
}

/// Returns the absolute path at the end of a chain of symbolic links. Unlike [`fs::canonicalize`], it needs no file there.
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
    Err(io::Error::other("it leads through too many symbolic links"))
}

/// A file beside the one that it is to replace. It is removed on drop, unless it was published.
struct Draft {
    file: File,
    path: PathBuf,
    target: PathBuf,
}

impl Draft {
    /// Creates a file that only its owner can read. `id` makes its name unique.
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

    /// Gives the file its name, so that both survive a power failure.
    fn publish(self) -> io::Result<()> {
        self.file.sync_all()?;
        // A backup may take minutes.
        check_replaceable(&self.target)?;
        fs::rename(&self.path, &self.target)?;
        match self.target.parent() {
            Some(directory) if cfg!(unix) => File::open(directory)?.sync_all(),
            _ => Ok(()),
        }
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // After the rename there is no such file.
        let _ = fs::remove_file(&self.path);
    }
}
