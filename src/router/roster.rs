//! Reports the sessions of a room on this node to the room's holders, and takes the reports of other nodes.

use std::sync::Arc;

use super::session::Session;
use super::state::Router;
use super::state::origin::{Origin, SentReport};
use super::state::shard::Shard;
use crate::error::Outcome;
use crate::id::{Generation, NodeId, RoomName, SessionId, StreamKey};
use crate::link::{Extent, MemberReport, PeerId, Request};
use crate::partition::Context;
use crate::protocol::presence::ProfileFields;
use crate::subscriptions::rooms::{Report, Sequel};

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

    /// Tells the holders of a room that a session has joined it, has left it, or has another profile.
    pub(super) fn report_listener(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        room: &RoomName,
        (session, member): (SessionId, &MemberReport),
    ) {
        let known = shard.rooms.by_name.get(room);
        for to in known.map_or_else(Vec::new, |known| known.holders.clone()) {
            let report = Report {
                to,
                room: room.clone(),
                extent: Extent::Changes,
                listeners: vec![member.clone()],
                sequel: Sequel::One(session),
            };
            self.report(shard, ctx, report);
        }
    }

    /// Applies the info of a session's new token to all of its rooms. Returns their number.
    pub(crate) fn renew_session_info(&self, session: &Session) -> usize {
        let rooms = session.room_names();
        for room in &rooms {
            self.change_profile(session, room, |it| it.session_info = session.info());
        }
        rooms.len()
    }

    /// Applies the info of a session's new token for a room.
    pub(crate) fn renew_room_info(
        &self,
        session: &Session,
        room: &RoomName,
        info: Option<Arc<str>>,
    ) {
        session.set_room_info(room, info.clone());
        self.change_profile(session, room, |it| it.room_info = info);
    }

    fn change_profile(
        &self,
        session: &Session,
        room: &RoomName,
        change: impl FnOnce(&mut ProfileFields),
    ) {
        let id = session.id();
        self.with_shard(&StreamKey::Room(room.clone()), |shard, ctx, _| {
            let Some(known) = shard.rooms.by_name.get_mut(room) else {
                return;
            };
            let mut fields = known
                .profile(id)
                .map(|it| (**it).clone())
                .unwrap_or_default();
            change(&mut fields);
            if known.set_profile(id, fields.into())
                && let Some(member) = known.report_of(id)
            {
                self.report_listener(shard, ctx, room, (id, &member));
            }
        });
    }

    /// Sends a full report to each holder that lacks one.
    pub(super) fn send_reports(&self, shard: &mut Shard, ctx: &Context<'_>) {
        for report in shard.rooms.take_reports() {
            self.report(shard, ctx, report);
        }
    }

    /// Sends a report. If it is for this node, the parts that follow are taken at once, too.
    fn report(&self, shard: &mut Shard, ctx: &Context<'_>, mut report: Report) {
        loop {
            let Report {
                to: holder,
                room,
                extent,
                listeners: members,
                sequel,
            } = report;
            let sent = SentReport {
                holder,
                room,
                sequel,
            };
            if sent.holder != self.me {
                return self.report_to_peer(shard, sent, extent, members);
            }
            // This node never outlives its own clients, so its generation does not matter.
            let me = PeerId {
                node: self.me.clone(),
                generation: Generation::default(),
            };
            let outcome = self.take_report(shard, ctx, &me, &sent.room, (extent, &members));
            match (shard.rooms).answered((sent.room, sent.holder), sent.sequel, outcome) {
                Some(next) => report = next,
                None => return,
            }
        }
    }

    fn report_to_peer(
        &self,
        shard: &mut Shard,
        sent: SentReport,
        extent: Extent,
        members: Vec<MemberReport>,
    ) {
        let topology = self.topology.load();
        let key = (sent.room.clone(), sent.holder.clone());
        // Without a connection nothing is sent, because a new one starts with full reports.
        let Some(link) = (topology.link(&sent.holder)).filter(|link| link.is_connected()) else {
            shard.rooms.abandon(&key, &sent.sequel);
            return;
        };
        let request = Request::Members {
            room: sent.room.clone(),
            extent,
            members,
        };
        let origin = Origin::Roster(Box::new(sent));
        if let Err(Some(Origin::Roster(sent))) = link.push(request, Some(origin), self.deadline()) {
            shard.rooms.abandon(&key, &sent.sequel);
            shard.rooms.outdate(&key.0, &key.1);
        }
    }

    /// Handles a holder's answer to a report. The caller holds no shard's lock.
    pub(super) fn report_answered(&self, sent: SentReport, outcome: Outcome) {
        let room = sent.room.clone();
        let one = match sent.sequel {
            Sequel::One(session) => Some(session),
            Sequel::Chain(_) => None,
        };
        self.with_shard(
            &StreamKey::Room(room.clone()),
            |shard, ctx, _| match (shard.rooms).answered(
                (sent.room, sent.holder),
                sent.sequel,
                outcome,
            ) {
                Some(next) => self.report(shard, ctx, next),
                None => _ = self.settle_room(shard, ctx, &room, one),
            },
        );
    }

    /// Applies the report of a node about its sessions in a room. If another node must announce them, returns `NotOwner`.
    pub(super) fn take_report(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        peer: &PeerId,
        room: &RoomName,
        report: (Extent, &[MemberReport]),
    ) -> Outcome {
        let key = StreamKey::Room(room.clone());
        let changes = (shard.rosters).update(ctx.now, (room, ctx.may_serve(&key)), peer, report);
        self.announce(shard, ctx, changes);
        if ctx.is_mine(&key) {
            Outcome::Done
        } else {
            Outcome::NotOwner
        }
    }
}
