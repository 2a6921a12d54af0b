//! Values that are loaded from files, and reloaded when those files change.
//!
//! Changes are detected by polling the files and comparing their contents. A file system watcher
//! would miss replaced symlinks (as used for Kubernetes secrets) and changes on network file
//! systems.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use ringpost_base::config::{ConfigError, FileError, read_file};
use ringpost_base::metrics::shared::SharedMetrics;
use ringpost_base::util::key_file;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::runtime::supervisor::propagate_panic;

/// A value that is replaced when its files change. Load it for each use instead of holding on to
/// it.
pub type Reloadable<T> = ArcSwap<T>;
/// The result of [`Files::load`].
pub type Loaded<T> = Result<Arc<Reloadable<T>>, ConfigError>;

/// A snapshot of a setting's file.
#[derive(Clone, PartialEq, Eq)]
pub struct LoadedFile {
    /// The name of the setting.
    pub key: &'static str,
    pub path: PathBuf,
    /// The file's contents, or the error from reading it.
    pub content: Result<Vec<u8>, FileError>,
}

impl LoadedFile {
    /// Reads the file at `path`, for the setting named `key`.
    pub fn read((key, path): (&'static str, &PathBuf)) -> Self {
        let (path, content) = (path.clone(), read_file(path, key_file::BYTES_MAX));
        Self { key, path, content }
    }

    /// Parses the contents. Errors from `parse` must not include them, because they may be secret.
    pub fn parse<'a, T, E: ToString>(
        &'a self,
        parse: impl FnOnce(&'a [u8]) -> Result<T, E>,
    ) -> Result<T, ConfigError> {
        let content = self.content.as_ref();
        let content = content.map_err(|error| self.reject(error.to_string()))?;
        parse(content).map_err(|reason| self.reject(reason.to_string()))
    }

    /// Returns an error that identifies the setting and the path.
    pub fn reject(&self, reason: impl Into<String>) -> ConfigError {
        ConfigError::new(self.key, self.path.display(), reason)
    }
}

/// The registry of files that [`Files::follow`] polls for changes.
#[derive(Default)]
pub struct Files(Vec<FileGroup>);

type Reload = Box<dyn FnMut(&[LoadedFile]) -> Result<(), ConfigError> + Send>;

/// The files from which one value is built.
struct FileGroup {
    /// The most recently read contents, kept so that an invalid file is reported only once.
    seen: Vec<LoadedFile>,
    reload: Reload,
    /// Whether the latest contents are invalid, so that an older value is still in use.
    is_stale: bool,
}

impl Files {
    /// Loads a value for the first time, and registers its files for reloading. Each path is paired
    /// with the name of its setting.
    pub fn load<'a, T: Send + Sync + 'static>(
        &mut self,
        paths: impl IntoIterator<Item = (&'static str, &'a PathBuf)>,
        mut parse: impl FnMut(&[LoadedFile]) -> Result<T, ConfigError> + Send + 'static,
    ) -> Loaded<T> {
        let seen: Vec<_> = paths.into_iter().map(LoadedFile::read).collect();
        let value = Arc::new(ArcSwap::from_pointee(parse(&seen)?));
        let current = Arc::clone(&value);
        self.0.push(FileGroup {
            seen,
            reload: Box::new(move |files| {
                current.store(Arc::new(parse(files)?));
                Ok(())
            }),
            is_stale: false,
        });
        Ok(value)
    }

    /// Polls the files and reloads the values that change. Each value is polled independently, so a
    /// blocked read does not delay the others.
    ///
    /// A notification on `reloads` triggers an immediate check. `on_reload` runs whenever a new
    /// value takes effect, with the name of its first setting.
    pub async fn follow<F: Future<Output = ()>>(
        self,
        metrics: &Arc<SharedMetrics>,
        reloads: watch::Receiver<()>,
        on_reload: impl Fn(&'static str) -> F,
    ) {
        let follow = |files: FileGroup| files.follow(metrics, reloads.clone(), &on_reload);
        join_all(self.0.into_iter().map(follow)).await;
    }
}

impl FileGroup {
    async fn follow<F: Future<Output = ()>>(
        mut self,
        metrics: &Arc<SharedMetrics>,
        mut reloads: watch::Receiver<()>,
        on_reload: &impl Fn(&'static str) -> F,
    ) {
        let mut ticks = tokio::time::interval(Duration::from_secs(2));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_requested = tokio::select! {
                _ = ticks.tick() => false,
                Ok(()) = reloads.changed() => true,
            };
            let metrics = Arc::clone(metrics);
            // Reading files blocks, so move the group to a blocking thread and take it back after.
            let checked = tokio::task::spawn_blocking(move || {
                let is_reloaded = self.check(&metrics, is_requested);
                (self, is_reloaded)
            });
            let Ok((files, is_reloaded)) = propagate_panic(checked.await) else {
                return;
            };
            self = files;
            if is_reloaded && let Some(file) = self.seen.first() {
                on_reload(file.key).await;
            }
        }
    }

    /// Reloads the value if its files have changed. Returns whether a new value is in use.
    ///
    /// If a file is unreadable or invalid, the error is logged and counted once, and the old value
    /// stays in use as *stale*. The error is logged again if an operator requested the check
    /// (`is_requested`).
    fn check(&mut self, metrics: &SharedMetrics, is_requested: bool) -> bool {
        let read = self
            .seen
            .iter()
            .map(|file| LoadedFile::read((file.key, &file.path)))
            .collect::<Vec<_>>();
        if read == self.seen && !(is_requested && self.is_stale) {
            return false;
        }
        self.seen = read;
        let result = (self.reload)(&self.seen);
        let was_stale = std::mem::replace(&mut self.is_stale, result.is_err());
        metrics
            .key_files_unusable
            .replace(was_stale.into(), self.is_stale.into());
        if let Err(error) = &result {
            metrics.key_reload_errors.inc();
            tracing::error!(%error, "a changed file cannot be used; its old content stays in use");
        } else {
            metrics.key_reloads.inc();
            let files = self.seen.iter().map(|file| &file.path);
            tracing::info!(files = ?files.collect::<Vec<_>>(), "changed files are in use");
        }
        result.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "0123456789abcdef0123456789abcdef";

    #[test]
    fn keys_count_as_stale_until_they_are_loaded_again() {
        let directory = std::env::temp_dir().join(format!("ringpost-stale-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let paths = ["a", "b"].map(|name| directory.join(name));
        let mut files = Files::default();
        for path in &paths {
            std::fs::write(path, SECRET).unwrap();
            let parse = |file: &[u8]| key_file::secret(file)?.at_least(32);
            files
                .load([("secret", path)], move |files| files[0].parse(parse))
                .unwrap();
        }
        let metrics = SharedMetrics::default();
        let steps = [
            (0, SECRET),
            (0, "short"),
            (0, "other"),
            (1, "short"),
            (0, SECRET),
        ];
        let stale = steps.map(|(file, content)| {
            std::fs::write(&paths[file], content).unwrap();
            files.0[file].check(&metrics, false);
            metrics.key_files_unusable.get()
        });
        std::fs::remove_dir_all(directory).unwrap();
        assert_eq!(stale, [0, 1, 1, 2, 1]);
    }
}
