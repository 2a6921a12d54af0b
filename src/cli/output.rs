//! Terminal output and logging.
//!
//! Standard output and standard error may be closed or blocked at any time, and neither may crash
//! or stall a node. Write errors are therefore ignored, and the log goes through a [`LogQueue`].

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal as _, Write};
use std::panic::PanicHookInfo;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use clap::ValueEnum;
use ringpost_net::runtime::log_queue::LogQueue;
use tracing_subscriber::filter::{LevelFilter, ParseError, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Registry, reload};

use super::outcome::Failure;

/// Maximum time to wait for the log to flush, both at exit and before a background print.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The log target for panics.
const PANIC_TARGET: &str = "ringpost::panic";

/// The log target for changes to the log filter.
const FILTER_TARGET: &str = "ringpost::log_filter";

/// Once logging has started, everything written to standard error goes through this queue.
static LOG: OnceLock<Arc<LogQueue>> = OnceLock::new();

/// Flushes the log, waiting at most [`FLUSH_TIMEOUT`] in case standard error is blocked.
pub fn flush_log() {
    if let Some(log) = LOG.get() {
        log.flush_within(FLUSH_TIMEOUT);
    }
}

/// Like [`print`], but never blocks the caller. Pending log lines are flushed first.
pub fn print_in_background(text: String) -> thread::JoinHandle<()> {
    thread::spawn(move || {
        flush_log();
        print(&text);
    })
}

/// Prints `text` to standard output, ending with a single newline. Ignores a closed pipe.
pub fn print(text: &str) {
    let mut out = io::stdout().lock();
    let _ = writeln!(out, "{}", text.trim_end_matches('\n')).and_then(|()| out.flush());
}

/// Prints a one-line message to standard error, prefixed with the binary's name.
pub fn print_diagnostic(message: &str) {
    print_stderr("ringpost: ", message);
}

/// Prints a one-line message to standard error with a custom prefix.
pub fn print_stderr(prefix: &str, message: &str) {
    let line = format!("{prefix}{}\n", printable(message));
    match LOG.get() {
        Some(log) => log.push(line.as_bytes()),
        None => drop(io::stderr().write_all(line.as_bytes())),
    }
}

/// Replaces control characters and bidirectional overrides, so that untrusted text cannot
/// manipulate the terminal.
pub fn printable(text: &str) -> String {
    let is_bidi_control = |c| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.replace(|c: char| c.is_control() || is_bidi_control(c), "\u{fffd}")
}

/// Formats a table with uppercase headings and left-aligned columns, two spaces apart.
pub fn table<const N: usize>(headings: [&str; N], rows: &[[String; N]]) -> String {
    let headings = headings.map(str::to_uppercase);
    let lines = || std::iter::once(&headings).chain(rows);
    let width = |column: usize| lines().map(|line| line[column].chars().count()).max();
    let widths: [_; N] = std::array::from_fn(|column| width(column).unwrap_or_default());
    let line = |line: &[String; N]| {
        let cells = widths.iter().zip(line);
        let cells = cells.map(|(&width, cell)| format!("{:width$}  ", printable(cell)));
        cells.collect::<String>().trim_end().to_owned() + "\n"
    };
    lines().map(line).collect()
}

/// The format of the log on standard error.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON object per line.
    Json,
}

/// Parses a log filter such as `info,ringpost=debug`. Returns `None` if it is empty.
pub fn parse_filter(levels: &str) -> Result<Option<Targets>, ParseError> {
    let levels = levels.replace(char::is_whitespace, "");
    let levels: Vec<_> = levels.split(',').filter(|part| !part.is_empty()).collect();
    (!levels.is_empty())
        .then(|| levels.join(",").parse())
        .transpose()
}

/// Returns the filter from `RUST_LOG`, falling back to `level` if that is unset or empty.
pub fn log_filter(level: LevelFilter) -> Result<Targets, Failure> {
    let filter = parse_filter(&std::env::var("RUST_LOG").unwrap_or_default());
    let filter = filter.map_err(|error| format!("RUST_LOG is not a valid filter: {error}"))?;
    Ok(filter.unwrap_or_else(|| Targets::new().with_default(level)))
}

/// A handle for changing the log filter at runtime.
#[derive(Debug)]
pub struct LogFilter {
    handle: reload::Handle<Targets, Registry>,
    initial: Targets,
    current: Targets,
}

impl LogFilter {
    /// Returns the current filter in `RUST_LOG` syntax.
    pub fn levels(&self) -> String {
        self.current.to_string()
    }

    /// Replaces the filter. `None` restores the one that the process started with.
    pub fn replace(&mut self, filter: Option<Targets>) {
        self.current = filter.unwrap_or_else(|| self.initial.clone());
        let replaced = self.handle.reload(with_essentials(self.current.clone()));
        replaced.expect("the subscriber is never dropped");
        let levels = self.levels();
        tracing::info!(target: FILTER_TARGET, levels, "an operator changed the log filter");
    }
}

/// Extends a filter so that it cannot hide panics, filter changes, or the spans that give other
/// lines their context.
fn with_essentials(filter: Targets) -> Targets {
    let targets = [
        PANIC_TARGET,
        #[cfg(feature = "serve")]
        ringpost_common::util::span::TARGET,
    ];
    filter
        .with_target(FILTER_TARGET, LevelFilter::INFO)
        .with_targets(targets.map(|target| (target, LevelFilter::ERROR)))
}

/// Starts logging to standard error, filtered by [`log_filter`]. Call [`flush_log`] before the
/// process exits.
pub fn start_log(level: LevelFilter, format: LogFormat) -> Result<LogFilter, Failure> {
    let initial = log_filter(level)?;
    let (filter, handle) = reload::Layer::new(with_essentials(initial.clone()));
    let filtered = Registry::default().with(filter);
    let queue = LogQueue::start(io::stderr());
    let queue = queue.map_err(|error| format!("failed to start logging: {error}"))?;
    let log = tracing_subscriber::fmt::layer()
        .with_writer(Arc::clone(LOG.get_or_init(|| queue)))
        .with_ansi(io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none())
        // Internal errors would bypass the queue, and a direct write may block or panic.
        .log_internal_errors(false);
    match format {
        LogFormat::Text => filtered.with(log).init(),
        LogFormat::Json => filtered.with(log.json()).init(),
    }
    // The default hook would bypass the queue too.
    std::panic::set_hook(Box::new(log_panic));
    let current = initial.clone();
    Ok(LogFilter {
        handle,
        initial,
        current,
    })
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let backtrace = Backtrace::capture();
    let has_backtrace = backtrace.status() == BacktraceStatus::Captured;
    let backtrace = has_backtrace.then(|| tracing::field::display(&backtrace));
    let message = panic.to_string().replace(char::is_control, " ");
    tracing::error!(target: PANIC_TARGET, thread = thread.name(), backtrace, "{message}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [
            ["Zoë".to_owned(), "1".to_owned()],
            ["b\n".to_owned(), "22".to_owned()],
        ];
        assert_eq!(
            table(["user", "n"], &rows),
            "USER  N\nZoë   1\nb\u{fffd}    22\n"
        );
    }
}
