//! Connects the kit's conversation workload to the soak's ledger, webhook and archive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::ledger::SharedLedger;
use ringpost_testkit::workload::{Soak, Text};
use ringpost_testkit::{scaled, violations};
use serde_json::{Value, json};

use crate::archive::RoomReader;
use crate::{FEED_TIME, login, webhook};

/// There is one conversation per this many messages per second of steady load, to which their
/// changes add about a tenth.
const RATE_PER_ROOM: usize = 50;
/// `--max-rooms-per-user`. A user has one room at a time, so only leaked room list entries can
/// reach it.
pub const ROOMS_PER_USER: usize = 18;
/// `--passivate-after`. A room is idle for this long only while its driver pauses.
pub const PASSIVATE_AFTER: Duration = Duration::from_secs(1);
/// Polling interval for the archive.
const FEED_POLL: Duration = Duration::from_millis(250);

/// A room as a backend would reconstruct it from webhook events.
#[derive(Default)]
struct Mirror {
    event_ids: BTreeSet<String>,
    /// Each message by ID, with its latest version.
    messages: BTreeMap<String, (u64, Text)>,
}

pub struct Context {
    pub ledger: SharedLedger,
    archive: RoomReader,
    rate: u32,
    /// The mirrors by stream name, until their rooms are audited.
    mirrors: Mutex<BTreeMap<String, Mirror>>,
}

impl Context {
    /// Sizes the workload for a steady load of `rate` messages per second.
    pub fn new(ledger: SharedLedger, archive: RoomReader, rate: u32) -> Self {
        Self {
            ledger,
            archive,
            rate,
            mirrors: Mutex::default(),
        }
    }

    fn mirrors(&self) -> MutexGuard<'_, BTreeMap<String, Mirror>> {
        self.mirrors.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a `message` or `changed` event, following `docs/reference/webhooks.md`.
    pub fn on_webhook_event(&self, event: webhook::Event) {
        let id = event.message_id.expect("a message has an ID");
        let version = event.version.expect("a message has a version");
        let text = (id.clone(), json!(event.body), json!(event.state));
        let mut mirrors = self.mirrors();
        let stream = event.stream.expect("a message has a stream");
        let mirror = mirrors.entry(stream).or_default();
        let is_newest = mirror
            .messages
            .get(&id)
            .is_none_or(|(known_version, known)| {
                text.2 == "deleted" || known.2 != "deleted" && version >= *known_version
            });
        if mirror.event_ids.insert(event.id) && is_newest {
            mirror.messages.insert(id, (version, text));
        }
    }

    /// Returns a stream's messages at the webhook, starting with `first`. Older ones were cleared.
    fn at_webhook(&self, stream: &str, first: Option<&Text>) -> Vec<Text> {
        let mirrors = self.mirrors();
        let Some((mirror, first)) = mirrors.get(stream).zip(first) else {
            return Vec::new();
        };
        let messages = mirror.messages.range(first.0.clone()..);
        messages.map(|(_, (_, text))| text.clone()).collect()
    }
}

impl Soak for Context {
    fn rooms(&self) -> usize {
        (self.rate as usize / RATE_PER_ROOM).max(12)
    }

    fn pause(&self) -> Duration {
        3 * PASSIVATE_AFTER
    }

    fn token(&self, claims: &Value) -> String {
        login::token(claims)
    }

    fn reject(&self, requested_at: Instant, description: &str) {
        self.ledger.lock().reject(requested_at, description);
    }

    /// Faults are no excuse here.
    fn audit(&self, room: &str, messages: &[Text]) {
        let stream = format!("room:{room}");
        let deadline = Instant::now() + scaled(FEED_TIME);
        let copies = loop {
            let copies = [
                (
                    violations::WEBHOOK,
                    self.at_webhook(&stream, messages.first()),
                ),
                (violations::ARCHIVE, self.archive.rows(room)),
            ];
            if copies.iter().all(|(_, found)| found == messages) || Instant::now() > deadline {
                break copies;
            }
            thread::sleep(FEED_POLL);
        };
        self.mirrors().remove(&stream);
        for (kind, found) in copies {
            let mut pairs = (0..=found.len()).map(|index| (found.get(index), messages.get(index)));
            if let Some((found, expected)) = pairs.find(|(found, expected)| found != expected) {
                let example = format!("{room} has {found:?}, not {expected:?}");
                self.ledger.lock().report(kind, example);
            }
        }
    }
}
