//! File system helpers for the data directory.
//!
//! The directory holds messages in plaintext, so it and its files are accessible only to the node's
//! user.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
#[cfg(unix)]
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::Path;

use ringpost_base::config::read_file;
use xxhash_rust::xxh3::xxh3_64;

/// Creates the directory with mode 700, or removes group and other permissions if it already
/// exists. New directory entries are synced to disk.
///
/// Missing parents are created with the default mode, because other users may keep directories
/// there too.
pub(crate) fn create(directory: &Path) -> io::Result<()> {
    let changed = parents_of_missing(directory);
    if let Some(parent) = directory.parent() {
        fs::create_dir_all(parent)?;
    }
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    builder.mode(0o700);
    builder.recursive(true).create(directory)?;
    restrict(directory);
    changed
        .into_iter()
        .try_for_each(|parent| match sync(parent) {
            // A parent that the node can write to but not list cannot be opened for syncing.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            synced => synced,
        })
}

/// Returns the directories that would gain an entry if `directory` were created.
pub(super) fn parents_of_missing(directory: &Path) -> Vec<&Path> {
    let or_current_dir = |path| {
        if path == Path::new("") {
            Path::new(".")
        } else {
            path
        }
    };
    let all = directory.ancestors().map(or_current_dir);
    let missing = all.clone().take_while(|path| !path.exists()).count();
    all.skip(1).take(missing).collect()
}

/// Opens a file for reading and writing. A new file is created with mode 600, and an existing one
/// loses its group and other permissions.
pub(crate) fn open_file(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    options.mode(0o600);
    let file = options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    restrict(path);
    Ok(file)
}

/// Atomically replaces a small file with `content` followed by its checksum, by writing and
/// renaming `NAME.new`.
pub(super) fn replace(directory: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let next = directory.join(format!("{name}.new"));
    let mut file = open_file(&next)?;
    file.set_len(0)?;
    file.write_all(&[content, &xxh3_64(content).to_le_bytes()].concat())?;
    file.sync_all()?;
    fs::rename(next, directory.join(name))?;
    sync(directory)
}

/// Returns the content of a file written by [`replace`], or `None` if the file is unreadable, is
/// larger than `bytes_max`, or fails its checksum.
pub(super) fn read(path: &Path, bytes_max: u64) -> Option<Vec<u8>> {
    let file = read_file(path, bytes_max).ok()?;
    let (content, sum) = file.split_last_chunk()?;
    (xxh3_64(content).to_le_bytes() == *sum).then(|| content.to_vec())
}

/// Deletes a file if it exists.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Truncates a file to `bytes` and syncs it.
pub(crate) fn truncate(path: &Path, bytes: u64) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    file.set_len(bytes)?;
    file.sync_all()
}

/// Syncs a directory's entries to disk. This is a no-op except on Unix.
pub(crate) fn sync(directory: &Path) -> io::Result<()> {
    if cfg!(unix) {
        File::open(directory)?.sync_all()?;
    }
    Ok(())
}

/// Returns the space available to the node on the directory's file system, if the OS reports it.
pub(crate) fn free_bytes(directory: &Path) -> Option<u64> {
    #[cfg(unix)]
    if let Ok(space) = rustix::fs::statvfs(directory) {
        return (space.f_blocks > 0).then(|| space.f_bavail.saturating_mul(space.f_frsize));
    }
    None
}

/// An exclusive lock on a data directory, held until it is dropped or the process exits.
#[derive(Debug)]
pub(crate) struct Lock(File);

impl Lock {
    /// Locks the directory itself, which works even on a full disk. Fails with `WouldBlock` if
    /// another process holds the lock.
    #[cfg(unix)]
    pub fn acquire(directory: &Path) -> io::Result<Self> {
        let file = File::open(directory)?;
        file.try_lock()?;
        Ok(Self(file))
    }

    /// Locks the directory by opening a file in it with sharing disabled.
    #[cfg(windows)]
    pub fn acquire(directory: &Path) -> io::Result<Self> {
        use std::os::windows::fs::OpenOptionsExt as _;
        let mut options = File::options();
        let options = options.write(true).create(true).share_mode(0);
        options.open(directory.join("lock")).map(Self)
    }

    /// Reacquires the lock if the directory has been deleted and recreated.
    pub fn renew(&mut self, directory: &Path) -> io::Result<()> {
        #[cfg(unix)]
        {
            let locked = self.0.metadata()?;
            let current = directory.metadata()?;
            if (locked.dev(), locked.ino()) != (current.dev(), current.ino()) {
                *self = Self::acquire(directory)?;
                restrict(directory);
            }
        }
        Ok(())
    }
}

/// Creates and deletes a file in the directory, or in its nearest existing ancestor. Permission
/// bits alone would not reveal a read-only or full file system.
pub(crate) fn check_writable(directory: &Path) -> io::Result<()> {
    let mut ancestors = directory.ancestors();
    let nearest = ancestors.find(|path| path.symlink_metadata().is_ok());
    let nearest = nearest.unwrap_or(Path::new("."));
    let probe = nearest.join(format!(".ringpost-check-{:016x}", rand::random::<u64>()));
    let written = File::create_new(&probe).and_then(|mut file| {
        let written = file.write_all(b"\n");
        drop(file);
        fs::remove_file(&probe).and(written)
    });
    written.map_err(|error| {
        let reason = format!("{} cannot be written ({error})", nearest.display());
        io::Error::new(error.kind(), reason)
    })
}

/// Removes all group and other permissions from `path`.
///
/// Failures are only logged, because a Kubernetes volume is typically owned by root, and the node
/// writes to it through group membership.
#[cfg(unix)]
pub(crate) fn restrict(path: &Path) {
    const NOT_OWNER: u32 = 0o077;
    let restricted = path.metadata().and_then(|metadata| {
        let mode = metadata.permissions().mode();
        if mode & NOT_OWNER == 0 {
            return Ok(());
        }
        if metadata.is_dir() && is_shared(path, mode)? {
            return Err(io::Error::other("it appears to be a shared directory"));
        }
        fs::set_permissions(path, fs::Permissions::from_mode(mode & !NOT_OWNER))
    });
    if let Err(error) = restricted
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "other users can still access this path (--data-dir)");
    }
}

/// Does nothing, because only Unix has permission bits.
#[cfg(not(unix))]
pub(crate) fn restrict(_: &Path) {}

/// Returns true for shared directories such as `/tmp` and `/var/lib`. Making them private would
/// break other programs.
#[cfg(unix)]
fn is_shared(directory: &Path, mode: u32) -> io::Result<bool> {
    const STICKY: u32 = 0o1000;
    let is_foreign =
        |entry: fs::DirEntry| entry.path().is_dir() && entry.file_name() != "lost+found";
    Ok(mode & STICKY != 0 || fs::read_dir(directory)?.flatten().any(is_foreign))
}
