//! Reports the users of a room on this node to the room's holders, and takes the reports of other nodes.

use std::vec;

use super::session::Session;
use super::state::Router;
use super::state::origin::{Origin, SentReport};
use super::state::shard::Shard;
use crate::error::Outcome;
use crate::id::{NodeId, RoomName, SessionId, StreamKey, UserId};
use crate::link::{Request, Standing};
use crate::partition::Context;
use crate::subscriptions::rooms::Report;

impl Router {
    /// Returns the nodes that know the users of a room, the owner first.
    pub(super) fn holders(&self, ctx: &Context<'_>, room: &RoomName) -> Vec<NodeId> {
        let holders = ctx.holders(room.as_str()).map(|member| member.id.clone());
        let holders: Vec<NodeId> = holders.collect();
        if holders.is_empty() {
            // A node that is not on a ring yet serves every room.
            return vec![self.me.clone()];
        }
        holders
    }

    /// Tells the holders of a room that a user's first session here has joined, or the last one has left.
    pub(super) fn report_user(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        room: &RoomName,
        (session, standing): (&Session, Standing),
    ) {
        let known = shard.rooms.by_name.get(room);
        for to in known.map_or_else(Vec::new, |known| known.holders.clone()) {
            let (room, users) = (room.clone(), vec![(session.user().clone(), standing)]);
            let who = (session.id(), session.user().clone());
            self.report(shard, ctx, Report { to, room, users }, Some(who));
        }
    }

    /// Sends a full report to each holder that lacks one.
    pub(super) fn send_reports(&self, shard: &mut Shard, ctx: &Context<'_>) {
        for report in shard.rooms.take_reports() {
            self.report(shard, ctx, report, None);
        }
    }

    /// Sends a report about the user of one session, or a full one.
    fn report(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        Report { to, room, users }: Report,
        who: Option<(SessionId, UserId)>,
    ) {
        let whole = who.is_none();
        if to == self.me {
            let outcome = self.take_members(shard, ctx, &to, &room, (whole, &users));
            return reported(shard, &to, &room, who.as_ref(), outcome);
        }
        let topology = self.topology.load();
        // Without a connection nothing is sent, because a new one starts with full reports.
        if let Some(link) = topology.link(&to).filter(|link| link.is_connected()) {
            let (holder, name) = (to.clone(), room.clone());
            let origin = Origin::Roster(Box::new(SentReport {
                holder,
                room: name,
                who,
            }));
            let name = room.clone();
            let request = Request::Members { room, whole, users };
            if link.push(request, Some(origin), self.deadline()).is_err() {
                shard.rooms.outdate(&name, &to);
            }
        }
    }

    /// Handles a holder's answer to a report. The caller holds no shard's lock.
    pub(super) fn report_answered(&self, report: SentReport, outcome: Outcome) {
        let SentReport { holder, room, who } = report;
        self.with_shard(&StreamKey::Room(room.clone()), |shard, ctx, _| {
            reported(shard, &holder, &room, who.as_ref(), outcome);
            self.settle_room(shard, ctx, &room, who.map(|it| it.0));
        });
    }

    /// Applies the report of a node about its users in a room. If another node must announce them, returns `NotOwner`.
    pub(super) fn take_members(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        node: &NodeId,
        room: &RoomName,
        report: (bool, &[(UserId, Standing)]),
    ) -> Outcome {
        let changes = shard.rosters.update(ctx.now, room, node, report);
        self.announce(shard, ctx, changes);
        if ctx.is_mine(&StreamKey::Room(room.clone())) {
            Outcome::Done
        } else {
            Outcome::NotOwner
        }
    }
}

/// Handles the outcome of a report. The owner has to confirm that it is the owner; a replica only needs the report.
fn reported(
    shard: &mut Shard,
    by: &NodeId,
    room: &RoomName,
    who: Option<&(SessionId, UserId)>,
    outcome: Outcome,
) {
    let known = shard.rooms.by_name.get_mut(room);
    match (outcome, known.filter(|it| it.holders.first() == Some(by))) {
        (Outcome::Done, Some(known)) => known.mark_reported(who.map(|(_, user)| user)),
        (Outcome::Done | Outcome::NotOwner, None) => {}
        _ => shard.rooms.outdate(room, by),
    }
}
