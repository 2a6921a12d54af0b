//! `ringpost backup`: streams a cluster's data into a temporary file, and renames it into place
//! once it is complete.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::UNIX_EPOCH;

use ringpost_base::config::millis;
use ringpost_protocol::wire::proto::BackupHeader;

use super::file::Writer;
use super::node::{CallError, Node};
use super::previous::{self, Fate, Successor};
use super::progress::{Progress, summary};
use crate::cli::outcome::{CommandResult, Failure, rejected};
use crate::cli::output::{print, print_diagnostic};
use crate::cli::serve::args::BackupArgs;
use crate::cli::signals::signals;

/// Maximum number of symbolic links to follow. Matches the limit on Linux.
const LINKS_MAX: usize = 40;

/// Takes a backup. The file at `--to` is only replaced by a finished one, and only if
/// [`previous::fate`] or `--replace` allows that.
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
    let advice = "choose another file, or pass --replace";
    if !args.replace {
        previous::open(&temp.target)
            .map_err(|why| rejected(format!("--to = {to}: {why}; {advice}")))?;
    }
    let check = |new: &Successor| {
        if args.replace {
            return Ok(Fate::Replaced);
        }
        previous::fate(&temp.target, new).map_err(|why| {
            format!("{to} was kept, because {why}; no backup was written. Restore it, {advice}")
        })
    };
    let write_error = |error: io::Error| Failure::from(format!("{to} cannot be written: {error}"));
    let call_error = |error: CallError| format!("{error}; no backup was written");

    let query = format!("archive={}", !args.without_archive);
    let created_ms = millis(UNIX_EPOCH.elapsed().unwrap_or_default());
    let first = node.page(&query, None, args.allow_incomplete).await;
    let mut page = first.map_err(call_error)?;
    let cluster = node.cluster().await.map_err(call_error)?;
    let mut new = Successor {
        header: BackupHeader {
            id,
            created_ms,
            cluster: Some(cluster.id),
            has_archive: cluster.has_archive && !args.without_archive,
            ..BackupHeader::default()
        },
        cluster_created_ms: page.cluster_created_ms,
        restored: std::mem::take(&mut page.restored),
        is_empty: page.next.is_none() && page.block.0.is_empty(),
        may_lack: page.may_lack || page.is_restoring,
    };
    check(&new)?;

    let mut writer = Writer::begin(&temp.file, new.header).map_err(write_error)?;
    let mut progress = Progress::new("saved");
    loop {
        new.may_lack |= page.may_lack || page.is_restoring;
        writer.add(page.block).map_err(write_error)?;
        progress.show(page.percent.into(), writer.totals);
        let Some(after) = page.next else { break };
        let next = node.page(&query, Some(&after), args.allow_incomplete).await;
        page = next.map_err(call_error)?;
    }
    let totals = writer.finish(new.may_lack).map_err(write_error)?;
    temp.file.sync_all().map_err(write_error)?;
    // A node that restarts without its data answers the remaining pages with nothing.
    if node.cluster().await.map_err(call_error)? != cluster {
        let changed = "the node has joined another cluster; no backup was written";
        return Err(changed.to_owned().into());
    }
    // Check again, because the destination may have changed too.
    new.is_empty = totals.blocks == 0;
    if let Fate::SetAside(id) = check(&new)? {
        let kept = temp.set_target_aside(id).map_err(write_error)?;
        print_diagnostic(&format!(
            "the previous backup does not name its cluster, so it was kept as {}; delete it if it \
             is this cluster's",
            kept.display()
        ));
    }
    temp.publish().map_err(write_error)?;
    if new.may_lack {
        print_diagnostic(
            "the backup may be incomplete: some nodes are absent, or a restore is unfinished",
        );
    }
    print(&format!("saved {to}: {}", summary(totals)));
    Ok(ExitCode::SUCCESS)
}

/// Checks that `path` is missing or a regular file. Renaming would replace a device or a FIFO
/// instead of writing to it.
fn check_regular(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(existing) if !existing.is_file() => Err(io::Error::other("it is not a regular file")),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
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
        check_regular(target)?;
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

    /// Renames the backup at the destination after its ID, and returns the new path.
    fn set_target_aside(&self, id: u64) -> io::Result<PathBuf> {
        let path = self.target.with_added_extension(format!("{id:016x}"));
        fs::rename(&self.target, &path)?;
        Ok(path)
    }

    /// Renames the synced file into place, and syncs its directory entry.
    fn publish(self) -> io::Result<()> {
        check_regular(&self.target)?;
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
