//! Reads the file, and checks what does not depend on the cluster.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _};
use std::path::Path;
use std::time::UNIX_EPOCH;

use ringpost_base::config::millis;
use ringpost_chat::features::import::lines::Item;
use ringpost_chat::features::import::{LineError, Survey};

use super::spool::Spool;
use crate::cli::output::print_diagnostic;
use crate::cli::serve::backup::file::Totals;
use crate::cli::serve::backup::progress::Progress;

/// Maximum length of a line, in bytes. It fits the largest open message with every byte escaped.
const LINE_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// Maximum number of lines that a [`Report`] prints.
const REPORTED_MAX: u64 = 20;

pub fn now_ms() -> u64 {
    millis(UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// Counts remarks about a file's lines, and prints the first ones.
#[derive(Debug)]
pub struct Report<'a> {
    name: &'a str,
    pub count: u64,
}

impl<'a> Report<'a> {
    pub fn new(name: &'a str) -> Self {
        Self { name, count: 0 }
    }

    pub fn add(&mut self, line: u64, reason: &str) {
        self.count += 1;
        if self.count <= REPORTED_MAX {
            print_diagnostic(&format!("{}, line {line}: {reason}", self.name));
        }
    }
}

/// A file whose lines are all valid.
#[derive(Debug)]
pub struct Input {
    pub name: String,
    pub survey: Survey,
    pub spool: Spool,
    pub bytes: u64,
}

impl Input {
    /// Reads a file or a pipe. The path `-` stands for standard input.
    pub fn read(path: &Path) -> Result<Self, String> {
        if path == Path::new("-") {
            return Self::copy("standard input".to_owned(), io::stdin().lock(), 0);
        }
        let name = path.display().to_string();
        let file = File::open(path).map_err(|error| unreadable(&name, &error))?;
        let size = file.metadata().map_or(0, |metadata| metadata.len());
        Self::copy(name, BufReader::new(file), size)
    }

    /// `size` is 0 if it is unknown.
    fn copy(name: String, mut from: impl BufRead, size: u64) -> Result<Self, String> {
        let (mut survey, spool) = (Survey::default(), Spool::new()?);
        let (mut progress, mut totals) = (Progress::new("read"), Totals::default());
        let (mut errors, mut line) = (Report::new(&name), Vec::new());
        for number in 1.. {
            line.clear();
            let read = (&mut from)
                .take(LINE_BYTES_MAX)
                .read_until(b'\n', &mut line);
            let bytes = read.map_err(|error| unreadable(&name, &error))? as u64;
            totals.bytes += bytes;
            if bytes == 0 || errors.count == REPORTED_MAX {
                break;
            }
            let entry = match bytes {
                LINE_BYTES_MAX => Err(LineError::Unreadable(
                    "it is too long; the file must be JSON Lines, not a JSON array".to_owned(),
                )),
                _ => survey.add(&line, now_ms()),
            };
            match entry {
                Ok(None) => {}
                Ok(Some(entry)) => {
                    totals.messages += u64::from(matches!(entry.item, Item::Message { .. }));
                    totals.members += u64::from(matches!(entry.item, Item::Member(_)));
                    spool.add(number, &entry)?;
                    let percent = (100 * totals.bytes).checked_div(size);
                    progress.show(percent.unwrap_or(0).min(99), totals);
                }
                Err(LineError::Invalid(reason)) => errors.add(number, &reason),
                Err(LineError::Unreadable(reason)) => {
                    errors.add(number, &reason);
                    break;
                }
            }
        }
        if errors.count > 0 {
            return Err(format!("{name} has errors"));
        }
        spool.finish()?;
        Ok(Self {
            name,
            survey,
            spool,
            bytes: totals.bytes,
        })
    }
}

fn unreadable(name: &str, error: &io::Error) -> String {
    format!("{name} cannot be read: {error}")
}
