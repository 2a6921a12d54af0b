//! A short pause after the `connect` reply, which lets the SDK send the application's `subscribe`
//! commands before any messages arrive.
//!
//! An application may subscribe to a conversation explicitly, with its own position. Until that
//! `subscribe` gets its reply, some SDKs route the conversation's messages to the application's
//! subscription, and the reply then delivers them a second time. To avoid these duplicates, the
//! node pings the client and holds all output until the pong, which the SDK sends after its
//! `subscribe` commands.

use std::time::{Duration, Instant};

use ringpost_protocol::client::Outgoing;

/// Maximum time to wait for the pong.
const TIME_MAX: Duration = Duration::from_secs(1);
/// The pause ends early once more than this many bytes are held.
const BYTES_MAX: usize = 1024 * 1024;

/// The output held during the pause.
#[derive(Debug)]
pub(super) struct Pause {
    held: Vec<Outgoing>,
    bytes: usize,
    /// `None` once the pause has expired. The next outgoing item then flushes the held output.
    until: Option<Instant>,
}

impl Pause {
    /// Starts a pause.
    pub fn new(now: Instant) -> Self {
        Self {
            held: Vec::new(),
            bytes: 0,
            until: Some(now + TIME_MAX),
        }
    }

    /// Holds `outgoing` until the pause ends. Returns `false`, without holding it, if the pause
    /// should end now.
    pub fn hold(&mut self, outgoing: &Outgoing) -> bool {
        self.bytes += outgoing.size();
        let is_last = matches!(outgoing, Outgoing::Close(_));
        let continues = self.until.is_some() && self.bytes <= BYTES_MAX && !is_last;
        if continues {
            self.held.push(outgoing.clone());
        }
        continues
    }

    /// Records the pong. Nothing can be written while a command is being decoded, so this only
    /// moves the deadline up to `now`.
    pub fn on_pong(&mut self, now: Instant) {
        self.until = self.until.map(|_| now);
    }

    /// Returns when [`Self::on_deadline`] should next be called.
    pub fn deadline(&self) -> Option<Instant> {
        self.until
    }

    /// Returns whether a ping should be sent now. Sending it ends the pause.
    pub fn on_deadline(&mut self, now: Instant) -> bool {
        self.until.take_if(|until| now >= *until).is_some()
    }

    /// Ends the pause, and returns the held output.
    pub fn into_held(self) -> Vec<Outgoing> {
        self.held
    }
}
