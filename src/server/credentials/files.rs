//! Values from files that are read again when they change.
//!
//! The files are polled and their contents compared. A file system watch would miss
//! replaced links (Kubernetes secrets) and changes on network file systems.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use ringpost_base::config::{ConfigError, FileError, read_file};
use ringpost_base::metrics::counters::Counters;
use ringpost_base::metrics::gauges::Gauges;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::runtime::supervisor::propagate_panic;

/// The setting with the rules for clients. When they change, the rights of all sessions are checked again.
pub(super) const RULES: &str = "access";

/// A value that is replaced when its files change. Load it anew for each decision, and do not keep it.
pub(crate) type Reloaded<T> = ArcSwap<T>;
/// The result of [`Files::load`].
pub(super) type Loaded<T> = Result<Arc<Reloaded<T>>, ConfigError>;

/// A setting's file, as it was read at one moment.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct LoadedFile {
    /// The name of the setting.
    pub key: &'static str,
    pub path: PathBuf,
    /// The content, or the reason why the file cannot be read.
    pub content: Result<Vec<u8>, FileError>,
}

impl LoadedFile {
    fn read((key, path): (&'static str, &PathBuf)) -> Self {
        let (path, content) = (path.clone(), read_file(path, 1024 * 1024));
        Self { key, path, content }
    }

    /// Parses the content. The error of `parse` must not quote it, because it may be secret.
    pub fn parse<'a, T, E: ToString>(
        &'a self,
        parse: impl FnOnce(&'a [u8]) -> Result<T, E>,
    ) -> Result<T, ConfigError> {
        let content = self.content.as_ref();
        let content = content.map_err(|error| self.reject(error.to_string()))?;
        parse(content).map_err(|reason| self.reject(reason.to_string()))
    }

    /// Returns an error that names the setting and the path.
    pub fn reject(&self, reason: impl Into<String>) -> ConfigError {
        ConfigError::new(self.key, self.path.display(), reason)
    }
}

/// The files of all values that [`Files::follow`] keeps up to date.
#[derive(Default)]
pub(crate) struct Files(Vec<Followed>);

type Renew = Box<dyn FnMut(&[LoadedFile]) -> Result<(), ConfigError> + Send>;

/// The files behind one value.
struct Followed {
    /// The files with their last contents, so that an invalid file is reported once.
    seen: Vec<LoadedFile>,
    renew: Renew,
    /// The last contents are invalid, and an older value is in use.
    is_stale: bool,
}

impl Files {
    /// Reads the files of a value, each given with the name of its setting, for the first time.
    pub fn load<'a, T: Send + Sync + 'static>(
        &mut self,
        paths: impl IntoIterator<Item = (&'static str, &'a PathBuf)>,
        mut parse: impl FnMut(&[LoadedFile]) -> Result<T, ConfigError> + Send + 'static,
    ) -> Loaded<T> {
        let seen: Vec<_> = paths.into_iter().map(LoadedFile::read).collect();
        let value = Arc::new(ArcSwap::from_pointee(parse(&seen)?));
        let current = Arc::clone(&value);
        self.0.push(Followed {
            seen,
            renew: Box::new(move |files| {
                current.store(Arc::new(parse(files)?));
                Ok(())
            }),
            is_stale: false,
        });
        Ok(value)
    }

    /// Reads the files again whenever they change. A read that blocks for long delays no other files. A change
    /// of `reloads` triggers a check at once. `on_new_rules` runs each time that new access rules are in use.
    pub async fn follow<F: Future<Output = ()>>(
        self,
        counters: &Arc<Counters>,
        gauges: &Arc<Gauges>,
        reloads: watch::Receiver<()>,
        on_new_rules: impl Fn() -> F,
    ) {
        let follow =
            |files: Followed| files.follow(counters, gauges, reloads.clone(), &on_new_rules);
        join_all(self.0.into_iter().map(follow)).await;
    }
}

impl Followed {
    async fn follow<F: Future<Output = ()>>(
        mut self,
        counters: &Arc<Counters>,
        gauges: &Arc<Gauges>,
        mut reloads: watch::Receiver<()>,
        on_new_rules: &impl Fn() -> F,
    ) {
        let are_rules = self.seen.iter().any(|file| file.key == RULES);
        let mut ticks = tokio::time::interval(Duration::from_secs(2));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_requested = tokio::select! {
                _ = ticks.tick() => false,
                Ok(()) = reloads.changed() => true,
            };
            let (counters, gauges) = (Arc::clone(counters), Arc::clone(gauges));
            let checked = tokio::task::spawn_blocking(move || {
                let is_renewed = self.check(&counters, &gauges, is_requested);
                (self, is_renewed)
            });
            let Ok((files, is_renewed)) = propagate_panic(checked.await) else {
                return;
            };
            self = files;
            if is_renewed && are_rules {
                on_new_rules().await;
            }
        }
    }

    /// Reloads the value if its files have changed, and returns whether a new value is in use. If a file
    /// is unreadable or invalid, the error is logged and counted once, and the old value stays in use as
    /// *stale*. If an operator has asked for the check (`is_requested`), the error is logged again.
    fn check(&mut self, counters: &Counters, gauges: &Gauges, is_requested: bool) -> bool {
        let read = self
            .seen
            .iter()
            .map(|file| LoadedFile::read((file.key, &file.path)));
        let read: Vec<_> = read.collect();
        if read == self.seen && !(is_requested && self.is_stale) {
            return false;
        }
        self.seen = read;
        let renewed = (self.renew)(&self.seen);
        let was_stale = std::mem::replace(&mut self.is_stale, renewed.is_err());
        gauges
            .key_files_unusable
            .replace(was_stale.into(), self.is_stale.into());
        if let Err(error) = &renewed {
            counters.key_reload_errors.inc();
            tracing::error!(%error, "a changed file cannot be used; its old content stays in use");
        } else {
            counters.key_reloads.inc();
            let files = self.seen.iter().map(|file| &file.path);
            tracing::info!(files = ?files.collect::<Vec<_>>(), "changed files are in use");
        }
        renewed.is_ok()
    }
}

/// Why a file with a secret on each line is refused. The message quotes nothing of it. Lines count from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SecretsError {
    #[error("it is not UTF-8 text")]
    NotText,
    #[error("there is no {kind} in it; `openssl rand -hex 32` makes a good one")]
    Empty { kind: &'static str },
    #[error(
        "line {line} has fewer than {chars_min} characters; `openssl rand -hex 32` makes a good {kind}"
    )]
    TooShort {
        line: usize,
        chars_min: usize,
        kind: &'static str,
    },
    #[error(
        "line {line} has characters that an HTTP header cannot contain: only visible ASCII is allowed"
    )]
    NotForHeader { line: usize },
    #[error("line {line} has a space; only `read-only` or `metrics` may follow a key")]
    UnknownMark { line: usize },
}

/// Returns the secrets in a file with one on each line, with their line numbers. White space around secrets and empty
/// lines are ignored. `kind` names a secret in errors, which quote nothing of the file.
pub(super) fn secrets<'a>(
    file: &'a [u8],
    kind: &'static str,
    chars_min: usize,
) -> Result<Vec<(usize, &'a str)>, SecretsError> {
    let text = std::str::from_utf8(file).map_err(|_| SecretsError::NotText)?;
    let lines = (1..).zip(text.lines().map(str::trim));
    let secrets: Vec<_> = lines.filter(|(_, line)| !line.is_empty()).collect();
    if secrets.is_empty() {
        return Err(SecretsError::Empty { kind });
    }
    match secrets
        .iter()
        .find(|(_, secret)| secret.chars().count() < chars_min)
    {
        Some(&(line, _)) => Err(SecretsError::TooShort {
            line,
            chars_min,
            kind,
        }),
        None => Ok(secrets),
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
        let (paths, mut files) = (
            ["a", "b"].map(|name| directory.join(name)),
            Files::default(),
        );
        for path in &paths {
            std::fs::write(path, SECRET).unwrap();
            let count = |file: &[u8]| secrets(file, "secret", 32).map(|all| all.len());
            files
                .load([("secret", path)], move |files| files[0].parse(count))
                .unwrap();
        }
        let (counters, gauges) = (Counters::default(), Gauges::default());
        let steps = [
            (0, SECRET),
            (0, "short"),
            (0, "other"),
            (1, "short"),
            (0, SECRET),
        ];
        let stale = steps.map(|(file, content)| {
            std::fs::write(&paths[file], content).unwrap();
            files.0[file].check(&counters, &gauges, false);
            gauges.key_files_unusable.get()
        });
        std::fs::remove_dir_all(directory).unwrap();
        assert_eq!(stale, [0, 1, 1, 2, 1]);
    }

    #[test]
    fn each_line_is_a_secret_with_a_minimum_length() {
        let two = format!("\n  {SECRET}\r\n\n{SECRET}x\n");
        let longer = format!("{SECRET}x");
        let of = |file| secrets(file, "secret", 32);
        let found = of(two.as_bytes()).unwrap();
        assert_eq!(found, [(2, SECRET), (4, longer.as_str())]);
        let short = format!("{SECRET}\n{}", &SECRET[1..]);
        let rejected = of(short.as_bytes()).unwrap_err().to_string();
        assert!(
            rejected.contains("line 2") && rejected.contains("32"),
            "{rejected}"
        );
        assert!(!rejected.contains(&SECRET[1..]), "{rejected}");
        assert!(of(b"\n \n").unwrap_err().to_string().contains("no secret"));
        assert!(of(b"\xff").is_err());
    }
}
