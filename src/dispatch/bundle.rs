//! Messages that arrive from a client together. Those to the same recipient are sent together, so they are routed and
//! queued once for all, and not one by one. Messages with `qos` 0 travel as frames that follow each other.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::messages::{Sender, random_id};
use super::peers::Origin;
use super::{Dispatch, Session};
use crate::core::link::{Envelope, Source};
use crate::core::partition::Message;
use crate::core::protocol::{Send, Shape, Template};
use crate::id::StreamKey;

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
pub(super) struct Bundle {
    /// The envelope, without its frames.
    envelope: Envelope,
    frames: Vec<u8>,
    /// The shape of the first message.
    shape: Shape<'static>,
    /// The time at which the first message was read. `None` if the messages have no receipts.
    taken: Option<Instant>,
    /// The first message in `frames`.
    template: Template,
    /// The client's ids of the messages. Empty if they have no receipts.
    ids: Vec<Box<str>>,
    /// Number of the messages.
    count: u64,
    /// The id of the first message for the recipient, if it came without one. The next ones count up.
    first_id: u64,
}

impl Bundles {
    /// If a request differs from an earlier `send` only in the id and the body, returns these and the place of the bundle.
    pub fn similar<'a>(&self, text: &'a str) -> Option<(usize, (&'a str, &'a str))> {
        let mut all = self.unkept.iter().enumerate();
        all.find_map(|(place, it)| Some((place, it.shape.read(text)?)))
    }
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
        if let Some(place) = bundles.unkept.iter().position(|it| it.envelope.to == *to) {
            return self.add_to_bundle(session, place, (&send.id, send.body), bundles);
        }
        let mut bundle = self.bundle(session, to, send);
        bundle.shape = send.shape.clone().into_owned();
        bundles.unkept.push(bundle);
        if send.body.len() >= FULL_BYTES {
            self.send_bundles(session, bundles);
        }
    }

    /// Returns a bundle with one message. Its shape is empty, so no other request is similar.
    pub(super) fn bundle(&self, session: &Session, to: &StreamKey, send: &Send<'_>) -> Bundle {
        let (first_id, mut number) = (random_id(), itoa::Buffer::new());
        let (mut ids, mut shown, has_receipt) = (Vec::new(), &*send.id, !send.id.is_empty());
        if has_receipt {
            ids.push(shown.into());
        } else {
            shown = number.format(first_id);
        }
        let message = self.unkept(session.user(), Some(to), shown, send.body);
        let mut frames = Vec::with_capacity(message.frame_bytes());
        Bundle {
            envelope: Envelope {
                to: to.clone(),
                frames: Bytes::new(),
                body_bytes: send.body.len(),
                except: (!send.echo).then(|| session.id()),
                hops: 0,
                to_guests: false,
                trace: None,
            },
            template: message.append_frame(&mut frames),
            frames,
            shape: Shape::default(),
            taken: has_receipt.then(|| self.clock.now()),
            ids,
            count: 1,
            first_id,
        }
    }

    /// Adds a message to a bundle, without a check of rights. `id` is empty if the sender wants no receipt.
    pub fn add_to_bundle(
        &self,
        session: &Arc<Session>,
        place: usize,
        (id, body): (&str, &str),
        bundles: &mut Bundles,
    ) {
        let bundle = &mut bundles.unkept[place];
        let mut number = itoa::Buffer::new();
        let shown = if id.is_empty() {
            number.format(bundle.first_id + bundle.count)
        } else {
            bundle.ids.push(id.into());
            id
        };
        (bundle.template).append_frame(shown, body, &mut bundle.frames);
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
    pub(super) fn route_bundle(&self, session: &Arc<Session>, mut bundle: Bundle) {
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
