//! The data directory and its files, which only the node's user may access: they have messages in
//! plain text.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
#[cfg(unix)]
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

/// Creates the directory with mode 700, or takes the rights of others away from one that exists.
/// Missing parents get the usual mode, because other users may have directories there, too. The new
/// names are on disk afterwards.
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
            // A directory that the node may write, but not list, cannot be opened.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            synced => synced,
        })
}

/// Returns the directories that get a new entry when this one is created.
pub(super) fn parents_of_missing(directory: &Path) -> Vec<&Path> {
    let here = |path| {
        if path == Path::new("") {
            Path::new(".")
        } else {
            path
        }
    };
    let all = directory.ancestors().map(here);
    let missing = all.clone().take_while(|path| !path.exists()).count();
    all.skip(1).take(missing).collect()
}

/// Opens a file for reading and writing. Creates it with mode 600, or takes the rights of others
/// away.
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

/// Replaces a small file by `content` and its checksum, by way of `NAME.new`. After a crash it has
/// the old content or the new one.
pub(super) fn replace(directory: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let next = directory.join(format!("{name}.new"));
    let mut file = open_file(&next)?;
    file.set_len(0)?;
    file.write_all(&[content, &xxh3_64(content).to_le_bytes()].concat())?;
    file.sync_all()?;
    fs::rename(next, directory.join(name))?;
    sync(directory)
}

/// Returns the content of a file that [`replace`] has written, unless its checksum is wrong.
pub(super) fn checked(file: &[u8]) -> Option<&[u8]> {
    let (content, sum) = file.split_last_chunk()?;
    (xxh3_64(content).to_le_bytes() == *sum).then_some(content)
}

/// Deletes a file, if it is there.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Cuts a file to a length, and waits until it is on disk.
pub(crate) fn cut(path: &Path, bytes: u64) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    file.set_len(bytes)?;
    file.sync_all()
}

/// Waits until the names in a directory are on disk. Only Unix has a call for that.
pub(crate) fn sync(directory: &Path) -> io::Result<()> {
    if cfg!(unix) {
        File::open(directory)?.sync_all()?;
    }
    Ok(())
}

/// Returns the bytes that the node may still write to the file system of a directory, if the system
/// says so.
pub(crate) fn free_bytes(directory: &Path) -> Option<u64> {
    #[cfg(unix)]
    if let Ok(space) = rustix::fs::statvfs(directory) {
        return (space.f_blocks > 0).then(|| space.f_bavail.saturating_mul(space.f_frsize));
    }
    None
}

/// Keeps other processes out of a directory until it is dropped, or the process ends.
#[derive(Debug)]
pub(crate) struct Lock(File);

impl Lock {
    /// Locks the directory itself, which needs no space. Fails with `WouldBlock` if another process
    /// has the lock.
    #[cfg(unix)]
    pub fn take(directory: &Path) -> io::Result<Self> {
        let file = File::open(directory)?;
        rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive)?;
        Ok(Self(file))
    }

    /// Opens a file in the directory, and shares it with nobody.
    #[cfg(windows)]
    pub fn take(directory: &Path) -> io::Result<Self> {
        use std::os::windows::fs::OpenOptionsExt as _;
        let mut options = File::options();
        let options = options.write(true).create(true).share_mode(0);
        options.open(directory.join("lock")).map(Self)
    }

    /// Takes the lock again if the directory was deleted, and another one is in its place.
    pub fn renew(&mut self, directory: &Path) -> io::Result<()> {
        #[cfg(unix)]
        {
            let (locked, there) = (self.0.metadata()?, directory.metadata()?);
            if (locked.dev(), locked.ino()) != (there.dev(), there.ino()) {
                *self = Self::take(directory)?;
                restrict(directory);
            }
        }
        Ok(())
    }
}

/// Writes and deletes a file in the directory, or in its nearest parent that exists. Modes alone do
/// not show a file system that is read-only or full.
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

/// Takes all rights away from the group and from others. A failure is only logged: a volume of
/// Kubernetes belongs to root, and the node writes to it as a member of its group.
#[cfg(unix)]
pub(crate) fn restrict(path: &Path) {
    const NOT_OWNER: u32 = 0o077;
    let restricted = path.metadata().and_then(|metadata| {
        let mode = metadata.permissions().mode();
        if mode & NOT_OWNER == 0 {
            return Ok(());
        }
        if metadata.is_dir() && is_shared(path, mode)? {
            return Err(io::Error::other("it is not the node's alone"));
        }
        fs::set_permissions(path, fs::Permissions::from_mode(mode & !NOT_OWNER))
    });
    if let Err(error) = restricted
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "other users keep their access to this path (--data-dir)");
    }
}

/// Other systems have no such modes.
#[cfg(not(unix))]
pub(crate) fn restrict(_: &Path) {}

/// Recognises directories such as `/tmp` and `/var/lib`. Making them private would break other
/// programs.
#[cfg(unix)]
fn is_shared(directory: &Path, mode: u32) -> io::Result<bool> {
    const STICKY: u32 = 0o1000;
    let is_foreign =
        |entry: fs::DirEntry| entry.path().is_dir() && entry.file_name() != "lost+found";
    Ok(mode & STICKY != 0 || fs::read_dir(directory)?.flatten().any(is_foreign))
}
