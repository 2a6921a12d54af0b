//! Serves reads from the simulated archive, which is built from the event feed: lookups of messages
//! that a stream has dropped, and history pages.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use ringpost::error::Outcome;
use ringpost::id::StreamKey;
use ringpost_chat::features::events;
use ringpost_chat::{
    ArchivePage, Consumer, Coverage, MessageName, MessageRecord, PageQuery, SenderTombstones,
    Served, Version,
};
use ringpost_server::router::ArchiveRequest;

use super::world::{Pid, World};

fn latest(stream: &StreamKey, count: usize) -> PageQuery {
    PageQuery {
        stream: stream.clone(),
        around: None,
        before: None,
        user: None,
        count,
        bytes_max: usize::MAX,
        visible_from: Version::default(),
        dedupe_ms: 600_000,
    }
}

/// Reads the five-message page around `target` the way a node would. Returns the message IDs newest
/// first, in the same order as `rows`.
fn read_around(
    stream: &StreamKey,
    served: &Served<'_>,
    sent: &SenderTombstones,
    rows: &[MessageRecord],
    target: &MessageRecord,
) -> Vec<String> {
    let query = PageQuery {
        around: Some(MessageName::new(target.message.from(), target.message.id())),
        ..latest(stream, 5)
    };
    let mut page = ArchivePage::new(query, served);
    if page.read_stream(served) != Coverage::Complete {
        if page.unresolved_target().is_some() {
            page.set_target(target);
        }
        page.read_stream(served);
        let (mut later, earlier): (Vec<_>, Vec<_>) = rows
            .iter()
            .cloned()
            .partition(|row| Some(row.sort_key()) > page.rows_after());
        later.reverse();
        page.read_later_rows(served, sent, &later, false);
        page.read_rows(served, sent, &earlier, false);
    }
    let records = page.messages().0.into_iter().rev();
    records
        .map(|record| record.message.id().to_owned())
        .collect()
}

/// Compares the pages around a sample of messages with the full history, and describes the first
/// mismatch.
fn page_around_mismatch(
    stream: &StreamKey,
    served: &Served<'_>,
    sent: &SenderTombstones,
    rows: &[MessageRecord],
) -> Option<String> {
    let all = read_pages(stream, served, sent, rows, 100_000);
    rows.iter().step_by(rows.len() / 8 + 1).find_map(|target| {
        let id = target.message.id();
        let first = all.iter().position(|other| other == id)?.saturating_sub(2);
        let expected = &all[first..all.len().min(first + 5)];
        let found = read_around(stream, served, sent, rows, target);
        (found != expected)
            .then(|| format!("the page of {stream:?} around {id} is {found:?}, not {expected:?}"))
    })
}

/// Pages through a stream, `count` messages at a time. Returns the message IDs newest first, in the
/// same order as `rows`.
fn read_pages(
    stream: &StreamKey,
    served: &Served<'_>,
    sent: &SenderTombstones,
    rows: &[MessageRecord],
    count: usize,
) -> Vec<String> {
    let mut query = latest(stream, count);
    let mut ids = Vec::new();
    loop {
        let mut page = ArchivePage::new(query.clone(), served);
        if page.read_stream(served) != Coverage::Complete {
            for row in rows {
                page.offer(row.position, row);
            }
            page.read_stream(served);
            page.read_rows(served, sent, rows, false);
        }
        let (records, more) = page.messages();
        ids.extend(
            records
                .iter()
                .rev()
                .map(|record| record.message.id().to_owned()),
        );
        if !more || ids.len() > 2 * rows.len() + 10_000 {
            return ids;
        }
        query.before = Some(records[0].position);
    }
}

impl World {
    /// Serves a node's pending lookups for messages that a client wants to change.
    pub fn serve_lookups(&mut self, pid: Pid) {
        let archive = &self.backends[Consumer::Archive as usize];
        let Some(process) = &mut self.machines[pid.machine].process else {
            return;
        };
        while let Ok(request) = process.archive_requests.try_recv() {
            let ArchiveRequest::Lookup(lookup) = request else {
                panic!("no simulated client requests the latest messages");
            };
            let stream = &lookup.stream;
            let id = lookup.target.id();
            let unarchived = process.router.read_served(stream, |served, _| {
                // Include uncommitted messages, as a real node does.
                let mut records = events::unarchived(served.replica, stream, u64::MAX);
                records.find(|record| record.message.id() == id).cloned()
            });
            let row = archive
                .streams
                .get(stream)
                .and_then(|archived| archived.messages.get(id));
            let target = match unarchived {
                Err(_) => Err(Outcome::Busy),
                Ok(Some(record)) => Ok(record),
                Ok(None) if !self.calm && self.now < archive.down_until => {
                    Err(Outcome::Unreachable)
                }
                Ok(None) => row.cloned().ok_or(Outcome::NotFound),
            };
            if target.is_ok() {
                self.chat.record_amendment(stream, id);
            }
            process
                .router
                .complete_lookup(stream, lookup.change, target);
        }
    }

    /// Checks that small pages and pages around a message agree with a single large page, and that
    /// no message appears twice.
    pub fn check_archive_pages(&mut self) {
        for (stream, consumed) in &self.backends[Consumer::Archive as usize].streams {
            let mut rows: Vec<_> = consumed.messages.values().cloned().collect();
            rows.sort_unstable_by_key(|row| Reverse(row.sort_key()));
            for process in self
                .machines
                .iter()
                .filter_map(|machine| machine.process.as_ref())
            {
                let around = process.router.read_served(stream, |served, sent| {
                    page_around_mismatch(stream, served, sent, &rows)
                });
                if let Ok(Some(violation)) = around {
                    return self.ledger.fail(violation);
                }
                let read = process.router.read_served(stream, |served, sent| {
                    [3, 100_000].map(|count| read_pages(stream, served, sent, &rows, count))
                });
                if let Ok([small, large]) = read
                    && (small != large || BTreeSet::from_iter(&large).len() < large.len())
                {
                    let same = small
                        .iter()
                        .zip(&large)
                        .take_while(|(one, other)| one == other)
                        .count();
                    let [last, found, expected] = [
                        large.get(same.wrapping_sub(1)),
                        small.get(same),
                        large.get(same),
                    ]
                    .map(|id| {
                        consumed
                            .messages
                            .get(id?)
                            .map(|record| (id, record.position, record.version))
                    });
                    return self.ledger.fail(format!(
                        "pages of {stream:?} contain {found:?} instead of {expected:?} after {last:?}"
                    ));
                }
            }
        }
    }
}
