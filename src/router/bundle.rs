//! Messages that arrive from a client together. Those to the same recipient are sent together, so they are routed and
//! queued once for all, and not one by one. Messages with `qos` 0 travel as frames that follow each other.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::messages::{Sender, random_id};
use super::peers::Origin;
use super::{Dispatch, Session};
use crate::id::StreamKey;
use crate::link::{Envelope, Source};
use crate::partition::Message;
use crate::protocol::Send;

/// A bundle with so many bytes of frames is sent. An estimate: about what one write to a client takes.
const FULL_BYTES: usize = 16 * 1024;

/// Messages of one session that were read and are not sent yet. They are sent at the end of the session's turn.
#[derive(Debug, Default)]
pub struct Bundles {
    unkept: Vec<Bundle>,
    /// Kept messages, by recipient. Empty while `unkept` is not, because messages to one recipient stay in order.
    kept: Vec<(StreamKey, Vec<Message>)>,
}

/// Messages with `qos` 0 to one recipient.
#[derive(Debug)]
struct Bundle {
    /// The envelope, without its frames.
    envelope: Envelope,
    frames: Vec<u8>,
    /// The time at which the first message was read. `None` if the messages have no receipts.
    taken: Option<Instant>,
    /// The client's ids of the messages. Empty if they have no receipts.
    ids: Vec<Box<str>>,
    /// Number of the messages.
    count: u64,
    /// The id of the first message for the recipient, if it came without one. The next ones count up.
    first_id: u64,
}

impl Dispatch {
    /// Adds a kept message to those for the same recipient.
    pub(super) fn bundle_kept(
        &self,
        session: &Arc<Session>,
        to: &StreamKey,
        send: &Send<'_>,
        bundles: &mut Bundles,
    ) {
        if !bundles.unkept.is_empty() {
            self.send_bundles(session, bundles);
        }
        let message = self.kept(session.user(), send);
        match bundles.kept.iter_mut().find(|(known, _)| known == to) {
            Some((_, messages)) => messages.push(message),
            None => bundles.kept.push((to.clone(), vec![message])),
        }
    }

    /// Adds a message with `qos` 0 to those for the same recipient.
    pub(super) fn bundle_unkept(
        &self,
        session: &Arc<Session>,
        to: &StreamKey,
        send: &Send<'_>,
        bundles: &mut Bundles,
    ) {
        let has_receipt = !send.id.is_empty();
        let except = (!send.echo).then(|| session.id());
        let differs = |it: &Bundle| {
            it.ids.is_empty() == has_receipt
                || it.envelope.to == *to && it.envelope.except != except
        };
        if !bundles.kept.is_empty() || bundles.unkept.iter().any(differs) {
            // Messages to one recipient stay in order.
            self.send_bundles(session, bundles);
        }
        let known = bundles.unkept.iter().position(|it| it.envelope.to == *to);
        let place = known.unwrap_or_else(|| {
            bundles.unkept.push(Bundle {
                envelope: Envelope {
                    to: to.clone(),
                    frames: Bytes::new(),
                    body_bytes: 0,
                    except,
                    hops: 0,
                    to_guests: false,
                    trace: None,
                },
                frames: Vec::new(),
                taken: has_receipt.then(|| self.clock.now()),
                ids: Vec::new(),
                count: 0,
                first_id: random_id(),
            });
            bundles.unkept.len() - 1
        });
        let bundle = &mut bundles.unkept[place];
        let (id, body) = (&*send.id, send.body);
        let mut number = itoa::Buffer::new();
        let shown = if id.is_empty() {
            number.format(bundle.first_id + bundle.count)
        } else {
            bundle.ids.push(id.into());
            id
        };
        let message = self.unkept(session.user(), Some(to), shown, body);
        bundle.frames.reserve(message.frame_bytes());
        message.append_frame(&mut bundle.frames);
        bundle.count += 1;
        bundle.envelope.body_bytes += body.len();
        if bundle.frames.len() >= FULL_BYTES {
            self.send_bundles(session, bundles);
        }
    }

    /// Sends the messages that wait.
    pub fn send_bundles(&self, session: &Arc<Session>, bundles: &mut Bundles) {
        for (to, messages) in std::mem::take(&mut bundles.kept) {
            let lane = (to, Source::Session(session.id()));
            let sender = || Sender::Session(Arc::clone(session));
            self.send_in_lane(lane, messages.into_iter().map(|it| (sender(), it)), None);
        }
        for bundle in std::mem::take(&mut bundles.unkept) {
            self.route_bundle(session, bundle);
        }
    }

    /// Sends a bundle towards its recipient.
    fn route_bundle(&self, session: &Arc<Session>, mut bundle: Bundle) {
        self.count_received(bundle.count, bundle.envelope.body_bytes);
        bundle.frames.shrink_to_fit();
        bundle.envelope.frames = bundle.frames.into();
        let origin = bundle.taken.map(|taken| Origin::Session {
            session: Arc::clone(session),
            ids: bundle.ids,
            taken,
        });
        self.route(bundle.envelope, origin);
    }
}
