//! Asks the [door](super::state::door) about the messages of sessions and backends, and hands out [slots](super::state::slots).

use super::session::Session;
use super::state::Router;
use super::state::slots::Slots;
use crate::id::StreamKey;
use crate::limits::{overload, work};
use crate::protocol::SendRequest;

impl Router {
    /// Returns whether a session's message has to be refused because of overload. The caller asks before it does any work for
    /// the message.
    pub fn is_overloaded_for(&self, session: &Session, send: &SendRequest<'_>) -> bool {
        self.door.is_limited() && {
            let recent_work = session.budget.recent_work(self.clock.since_start());
            let message = (send.to.key(), send.qos);
            !(self.door).admits(&self.topology.load(), recent_work, [message])
        }
    }

    /// Counts and refuses a session's message because of overload.
    pub fn shed(&self, session: &Session, send: &SendRequest<'_>) {
        self.counters.requests_shed.add();
        session.fail_send(send, overload::refusal());
    }

    /// Returns whether there is room for the messages of a backend's call, each with its stream. A call is refused as a whole, so
    /// that its messages stay in order when it is repeated, and so that a long list does not fill a backlog against itself.
    pub(crate) fn admits_call<'a>(
        &self,
        messages: impl Iterator<Item = (Option<&'a StreamKey>, &'a SendRequest<'a>)> + Clone,
    ) -> bool {
        let costs = (messages.clone()).map(|(_, send)| work::of_message(send.body.len()));
        let cost = costs.fold(0, u32::saturating_add);
        let recent_work = self.door.charge_backends(cost, self.clock.since_start());
        let messages = messages.map(|(to, send)| (to, send.qos));
        !self.door.is_limited() || (self.door).admits(&self.topology.load(), recent_work, messages)
    }

    /// Returns the slots of logins, lists and pages.
    pub(crate) fn slots(&self) -> &Slots {
        &self.slots
    }

    /// Adjusts the limits of the backlogs, and ends the slots whose time is over.
    pub(super) fn tick_overload(&self) {
        let (topology, now) = (self.topology.load_full(), self.clock.since_start());
        self.door.adjust(&topology, now);
        self.slots.expire(now, || {
            topology.availability().unavailable == 0
                && topology.links().all(|link| link.is_connected())
        });
    }

    /// Watches the present runtime for overload by transient messages. Never returns.
    pub(crate) async fn keep_probing(&self) {
        self.door.keep_probing(&self.clock).await;
    }
}
