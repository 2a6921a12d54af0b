//! Standard output and standard error, either of which may be closed or stand still, and the log.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal as _, Write};
use std::panic::PanicHookInfo;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use clap::ValueEnum;
use ringpost_base::util::span;
use ringpost_server::runtime::log_queue::LogQueue;
use tracing_subscriber::filter::{LevelFilter, ParseError, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Registry, reload};

use super::outcome::Failure;

/// Longest wait for the log at the end of the process, and before a line on standard output.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The target of the log's lines about panics.
const PANIC_TARGET: &str = "ringpost::panic";

/// The target of its lines about changes of its filter.
const FILTER_TARGET: &str = "ringpost::log_filter";

/// The only way to standard error once the log has started.
static LOG: OnceLock<Arc<LogQueue>> = OnceLock::new();

/// Waits until the log is written, unless its reader stands still.
pub fn flush_log() {
    if let Some(log) = LOG.get() {
        log.flush_within(FLUSH_TIMEOUT);
    }
}

/// Like [`print`], after the lines of the log so far, and without waiting for a reader.
pub fn print_in_background(text: String) {
    thread::spawn(move || {
        flush_log();
        print(&text);
    });
}

/// Prints lines to standard output. Ignores a reader that has gone away.
pub fn print(text: &str) {
    let mut out = io::stdout().lock();
    let _ = writeln!(out, "{}", text.trim_end_matches('\n')).and_then(|()| out.flush());
}

/// Prints one sentence to standard error, behind the program's name.
pub fn complain(sentence: &str) {
    complain_as("ringpost: ", sentence);
}

/// Prints one sentence to standard error, behind a word that says what it is.
pub fn complain_as(prefix: &str, sentence: &str) {
    let line = format!("{prefix}{}\n", printable(sentence));
    match LOG.get() {
        Some(log) => log.push(line.as_bytes()),
        None => drop(io::stderr().write_all(line.as_bytes())),
    }
}

/// Replaces control characters and changes of direction, which a terminal would obey.
pub fn printable(text: &str) -> String {
    let turns = |c| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.replace(|c: char| c.is_control() || turns(c), "\u{fffd}")
}

/// Aligns rows, each with as many cells as there are headings, with two spaces between the columns.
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

/// The form of the log on standard error.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum LogFormat {
    /// Lines for people.
    Text,
    /// A JSON object in each line.
    Json,
}

/// Reads levels such as `info,ringpost=debug`. Returns `None` for an empty text.
pub fn parse_filter(levels: &str) -> Result<Option<Targets>, ParseError> {
    let levels = levels.replace(char::is_whitespace, "");
    let levels: Vec<_> = levels.split(',').filter(|part| !part.is_empty()).collect();
    (!levels.is_empty())
        .then(|| levels.join(",").parse())
        .transpose()
}

/// Returns the levels of `RUST_LOG`; without it `level` counts.
pub fn log_filter(level: LevelFilter) -> Result<Targets, Failure> {
    let filter = parse_filter(&std::env::var("RUST_LOG").unwrap_or_default());
    let filter = filter.map_err(|error| format!("RUST_LOG is not a filter: {error}"))?;
    Ok(filter.unwrap_or_else(|| Targets::new().with_default(level)))
}

/// The filter of the running log.
#[derive(Debug)]
pub struct LogFilter {
    handle: reload::Handle<Targets, Registry>,
    first: Targets,
    present: Targets,
}

impl LogFilter {
    /// Returns the present levels as text.
    pub fn levels(&self) -> String {
        self.present.to_string()
    }

    /// Replaces the filter; `None` brings back the first.
    pub fn replace(&mut self, filter: Option<Targets>) {
        self.present = filter.unwrap_or_else(|| self.first.clone());
        let replaced = self.handle.reload(with_essentials(self.present.clone()));
        replaced.expect("the log lives as long as the process");
        tracing::info!(target: FILTER_TARGET, levels = self.levels(), "an operator has changed the filter of the log");
    }
}

/// No filter hides a panic, its own change, or the spans around the lines that it shows.
fn with_essentials(filter: Targets) -> Targets {
    filter
        .with_target(FILTER_TARGET, LevelFilter::INFO)
        .with_targets([PANIC_TARGET, span::TARGET].map(|target| (target, LevelFilter::ERROR)))
}

/// Starts the log on standard error, with the levels of [`log_filter`]. Call [`flush_log`] before the process ends.
pub fn start_log(level: LevelFilter, format: LogFormat) -> Result<LogFilter, Failure> {
    let first = log_filter(level)?;
    let (filter, handle) = reload::Layer::new(with_essentials(first.clone()));
    let filtered = Registry::default().with(filter);
    let queue = LogQueue::start(io::stderr());
    let queue = queue.map_err(|error| format!("the log cannot be started: {error}"))?;
    let log = tracing_subscriber::fmt::layer()
        .with_writer(Arc::clone(LOG.get_or_init(|| queue)))
        .with_ansi(io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none())
        // These errors would go to standard error directly, which may block or panic.
        .log_internal_errors(false);
    match format {
        LogFormat::Text => filtered.with(log).init(),
        LogFormat::Json => filtered.with(log.json()).init(),
    }
    // The default hook writes to standard error directly.
    std::panic::set_hook(Box::new(log_panic));
    let present = first.clone();
    Ok(LogFilter {
        handle,
        first,
        present,
    })
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let (thread, backtrace) = (thread::current(), Backtrace::capture());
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
