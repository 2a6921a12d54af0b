//! Tracks the local sessions in each room, and reports them to the room's holders.
//!
//! A room's *holders* are the nodes that keep its roster, starting with its owner. Normally we send
//! each holder one small report per join or leave. A session starts in state `Joined`, and becomes
//! `Present` once the owner has *confirmed* it by accepting a report. That lets a later owner tell
//! newcomers from sessions that have already been announced.
//!
//! A holder may be out of date after a reconnect or a failed report, or when the room's holders
//! change. We then bring it up to date:
//!
//! 1. We send a *full report*, which lists every local session in the room, with as many *info*
//!    payloads (the application data in a session's profile) as fit.
//! 2. Each time the holder responds, we send another *part* with more of the remaining info.
//!
//! A full report and its parts form a *chain*. At most one chain is in flight per room and holder.
//!
//! `H` is a session handle.

use std::hash::RandomState;

use ringpost_base::id::NodeId;
use ringpost_base::util::map::{Map, Set};
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, SessionId, UserId};
use ringpost_protocol::client::presence::{ClientEntry, Profile, ProfileFields};
use ringpost_protocol::link::{ClientReport, MemberReport, PresenceState, ReportScope};

/// Maximum size of the info payloads in one report, in bytes, not counting the last client's. This
/// is half of a link batch.
const REPORT_INFO_BYTES: usize = 128 * 1024;

/// The local sessions in one shard's rooms.
#[derive(Debug)]
pub struct LocalClients<H> {
    by_room: Map<RoomName, RoomClients<H>>,
    /// The rooms and holders that need a full report.
    outdated: Set<(RoomName, NodeId)>,
    /// The sequence number of each chain in flight. Responses with any other number are ignored.
    chains: Map<(RoomName, NodeId), u64>,
    last_chain: u64,
}

/// The local sessions in one room. Never empty.
#[derive(Debug)]
struct RoomClients<H> {
    clients: Map<SessionId, Client>,
    users: Map<UserId, User>,
    /// The sessions that are notified when a client joins or leaves.
    watchers: Map<SessionId, H>,
    /// The owner comes first.
    holders: Vec<NodeId>,
}

#[derive(Debug)]
struct Client {
    user: UserId,
    profile: Profile,
    /// Becomes [`PresenceState::Present`] once an owner has confirmed the session.
    state: PresenceState,
}

#[derive(Debug, Default)]
struct User {
    sessions: u32,
    /// Becomes [`PresenceState::Present`] once an owner has confirmed the user.
    state: PresenceState,
}

/// A report to a holder about this node's sessions in a room.
#[derive(Debug, PartialEq, Eq)]
pub struct Report {
    pub id: ReportId,
    pub scope: ReportScope,
    pub members: Vec<MemberReport>,
}

/// Identifies a report when its response reaches [`LocalClients::handle_response`].
#[derive(Debug, PartialEq, Eq)]
pub struct ReportId {
    pub room: RoomName,
    pub holder: NodeId,
    kind: ReportKind,
}

/// Whether a report describes a single session or is part of a chain.
#[derive(Debug, PartialEq, Eq)]
enum ReportKind {
    Session(SessionId),
    Chain {
        number: u64,
        /// Whether this part is the full report, which lists every session.
        is_first: bool,
        /// The sessions whose info has yet to be sent, in reverse order.
        unsent: Vec<SessionId>,
    },
}

/// The sessions that a room's owner has confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Confirmed {
    One(SessionId),
    All,
}

impl<H> Default for LocalClients<H> {
    fn default() -> Self {
        Self {
            by_room: Map::default(),
            outdated: Set::default(),
            chains: Map::default(),
            last_chain: 0,
        }
    }
}

impl<H: Clone> LocalClients<H> {
    /// Returns a session's profile, if the session is in the room.
    pub fn profile(&self, room: &RoomName, id: SessionId) -> Option<&Profile> {
        Some(&self.by_room.get(room)?.clients.get(&id)?.profile)
    }

    /// Returns whether any local session is in the room.
    pub fn is_occupied(&self, room: &RoomName) -> bool {
        self.by_room.contains_key(room)
    }

    /// Returns a room's local client watchers.
    pub fn client_watchers(&self, room: &RoomName) -> impl Iterator<Item = &H> {
        let local = self.by_room.get(room).into_iter();
        local.flat_map(|local| local.watchers.values())
    }

    /// Adds a session to a room, or replaces its profile. Returns the reports to send.
    pub fn put(
        &mut self,
        room: &RoomName,
        client: ClientEntry,
        handle: &H,
        holders: impl FnOnce() -> Vec<NodeId>,
    ) -> Vec<Report> {
        let id = client.session;
        let local = self.by_room.entry(room.clone());
        let local = local.or_insert_with(RoomClients::new);
        let is_changed = local.put(client, handle);
        // This is the room's first local session, so start with a full report to each holder.
        if local.holders.is_empty() {
            self.set_holders(room, holders());
            return self.take_full_reports();
        }
        let member = local.report_of(id, false).filter(|_| is_changed);
        member.map_or_else(Vec::new, |member| local.reports(room, &member))
    }

    /// Removes a session from a room. Returns the reports to send.
    pub fn remove(&mut self, room: &RoomName, id: SessionId, state: PresenceState) -> Vec<Report> {
        let Some(local) = self.by_room.get_mut(room) else {
            return Vec::new();
        };
        let member = local.remove(id, state);
        let reports = member.map_or_else(Vec::new, |member| local.reports(room, &member));
        if local.clients.is_empty() {
            self.by_room.swap_remove(room);
        }
        reports
    }

    /// Recomputes the holders of every room.
    pub fn update_holders(&mut self, holders: impl Fn(&RoomName) -> Vec<NodeId>) {
        let rooms: Vec<RoomName> = self.by_room.keys().cloned().collect();
        for room in rooms {
            self.set_holders(&room, holders(&room));
        }
    }

    /// Sets a room's holders. If they have changed, both the old and the new ones need a full
    /// report.
    fn set_holders(&mut self, room: &RoomName, holders: Vec<NodeId>) {
        if let Some(local) = self.by_room.get_mut(room)
            && local.holders != holders
        {
            let former = std::mem::replace(&mut local.holders, holders);
            for node in former.iter().chain(&local.holders) {
                let key = (room.clone(), node.clone());
                self.chains.swap_remove(&key);
                self.outdated.insert(key);
            }
        }
    }

    /// Schedules full reports for `node`, which may have lost all previous reports and may never
    /// respond to those in flight.
    pub fn resend_all_to(&mut self, node: &NodeId) {
        let rooms = self
            .by_room
            .iter()
            .filter(|(_, local)| local.holders.contains(node));
        self.outdated
            .extend(rooms.map(|(room, _)| (room.clone(), node.clone())));
        self.chains.retain(|(_, holder), _| holder != node);
    }

    /// Takes the full reports that are due. If a chain to the same holder is in flight, the new
    /// report waits for that chain's next response.
    pub fn take_full_reports(&mut self) -> Vec<Report> {
        let mut reports = Vec::new();
        for key in std::mem::take(&mut self.outdated) {
            if self.chains.contains_key(&key) {
                self.outdated.insert(key);
            } else {
                self.last_chain += 1;
                self.chains.insert(key.clone(), self.last_chain);
                reports.push(self.full_report(key, self.last_chain));
            }
        }
        reports
    }

    /// Builds the first part of a chain, which lists every session with as much info as fits. A
    /// former holder receives an empty report instead, because it would never learn when the
    /// sessions leave.
    fn full_report(&self, (room, holder): (RoomName, NodeId), number: u64) -> Report {
        let mut unsent = Vec::new();
        let (scope, members) = match self.by_room.get(&room) {
            None => (ReportScope::Full, Vec::new()),
            Some(local) if !local.holders.contains(&holder) => (ReportScope::Released, Vec::new()),
            Some(local) => {
                let has_infos = |client: &Client| client.profile.info_bytes() > 0;
                let with_infos = local.clients.iter().filter(|(_, client)| has_infos(client));
                unsent.extend(with_infos.map(|(id, _)| *id));
                // A join is not announced until its info arrives, so send new sessions first. They
                // sort last, and `take_part` pops from the end.
                unsent.sort_by_cached_key(|id| local.clients[id].state == PresenceState::Joined);
                // List every session, but omit the info of those that do not fit in this part.
                let part = local.take_part(&mut unsent);
                let all = local.clients.iter().filter_map(|(id, client)| {
                    local.report_of(*id, has_infos(client) && !part.contains(id))
                });
                (ReportScope::Full, all.collect())
            }
        };
        let kind = ReportKind::Chain {
            number,
            is_first: true,
            unsent,
        };
        Report {
            id: ReportId { room, holder, kind },
            scope,
            members,
        }
    }

    /// Handles the outcome of a report. Returns the sessions that the owner has thereby confirmed,
    /// and the next part of the chain.
    pub fn handle_response(
        &mut self,
        id: ReportId,
        outcome: Outcome,
    ) -> (Option<Confirmed>, Option<Report>) {
        // Work out which sessions the report covered. `end_chain` takes the chain out of flight,
        // and `next_part` puts it back if there is more to send. If it was not in flight, the
        // response is stale.
        let covered = match id.kind {
            ReportKind::Session(session) => Some(Confirmed::One(session)),
            ReportKind::Chain { is_first, .. } => {
                if !self.end_chain(&id) {
                    return (None, None);
                }
                is_first.then_some(Confirmed::All)
            }
        };
        let local = self.by_room.get_mut(&id.room);
        let at_owner = local.filter(|local| local.holders.first() == Some(&id.holder));
        let mut confirmed = None;
        // The owner must respond with `Done`, which shows that it still owns the room. Other
        // holders only need to receive the report. In any other case, schedule a full report.
        match (outcome, at_owner) {
            (Outcome::Done, Some(local)) => {
                if let Some(who) = covered {
                    local.confirm(who);
                }
                confirmed = covered;
            }
            (Outcome::Done | Outcome::NotOwner, None) => {}
            _ => _ = self.outdated.insert((id.room.clone(), id.holder.clone())),
        }
        (confirmed, self.next_part(id))
    }

    /// Returns the next part of a chain, once the previous part has had its response.
    fn next_part(&mut self, mut id: ReportId) -> Option<Report> {
        let ReportKind::Chain {
            number,
            is_first,
            unsent,
        } = &mut id.kind
        else {
            return None;
        };
        let key = (id.room.clone(), id.holder.clone());
        // If another full report is due, its chain resends all info anyway.
        if unsent.is_empty() || self.outdated.contains(&key) {
            return None;
        }
        let local = self.by_room.get(&id.room)?;
        let part = local.take_part(unsent).into_iter();
        *is_first = false;
        self.chains.insert(key, *number);
        Some(Report {
            id,
            scope: ReportScope::Changes,
            members: part.filter_map(|id| local.report_of(id, false)).collect(),
        })
    }

    /// Ends the chain that a report belongs to. Returns whether the chain was in flight.
    pub fn end_chain(&mut self, id: &ReportId) -> bool {
        let ReportKind::Chain { number, .. } = id.kind else {
            return false;
        };
        let key = (id.room.clone(), id.holder.clone());
        self.chains.get(&key) == Some(&number) && self.chains.swap_remove(&key).is_some()
    }
}

impl<H: Clone> RoomClients<H> {
    fn new() -> Self {
        // Many rooms have a single session, but a map would allocate room for three.
        Self {
            clients: Map::with_capacity_and_hasher(1, RandomState::new()),
            users: Map::with_capacity_and_hasher(1, RandomState::new()),
            watchers: Map::default(),
            holders: Vec::new(),
        }
    }

    /// Adds a session, or replaces its profile. Returns whether anything changed.
    fn put(&mut self, entry: ClientEntry, handle: &H) -> bool {
        let id = entry.session;
        let user = entry.user;
        let profile = entry.profile;
        if profile.follows {
            self.watchers.insert(id, handle.clone());
        } else {
            self.watchers.swap_remove(&id);
        }
        if let Some(client) = self.clients.get_mut(&id) {
            let before = std::mem::replace(&mut client.profile, profile);
            return before != client.profile;
        }
        self.users.entry(user.clone()).or_default().sessions += 1;
        let state = PresenceState::Joined;
        let client = Client {
            user,
            profile,
            state,
        };
        self.clients.insert(id, client);
        true
    }

    /// Removes a session, and returns the entry that reports its departure.
    fn remove(&mut self, id: SessionId, state: PresenceState) -> Option<MemberReport> {
        let Client { user, .. } = self.clients.swap_remove(&id)?;
        self.watchers.swap_remove(&id);
        let user_state = self.users.get_mut(&user)?;
        user_state.sessions -= 1;
        let remaining_state = (user_state.sessions > 0).then_some(user_state.state);
        if remaining_state.is_none() {
            self.users.swap_remove(&user);
        }
        Some(MemberReport {
            user,
            state: remaining_state.unwrap_or(state),
            client: ClientReport {
                session: id,
                state,
                profile: None,
                infos_follow: false,
            },
        })
    }

    fn confirm(&mut self, who: Confirmed) {
        let confirm = |client: &mut Client| {
            client.state = PresenceState::Present;
            if let Some(user) = self.users.get_mut(&client.user) {
                user.state = PresenceState::Present;
            }
        };
        match who {
            Confirmed::All => self.clients.values_mut().for_each(confirm),
            Confirmed::One(id) => self.clients.get_mut(&id).into_iter().for_each(confirm),
        }
    }

    fn report_of(&self, id: SessionId, infos_follow: bool) -> Option<MemberReport> {
        let client = self.clients.get(&id)?;
        let profile = if infos_follow {
            client.profile.with_info_from(&ProfileFields::default())
        } else {
            client.profile.clone()
        };
        Some(MemberReport {
            user: client.user.clone(),
            state: self.users.get(&client.user)?.state,
            client: ClientReport {
                session: id,
                state: client.state,
                profile: Some(profile),
                infos_follow,
            },
        })
    }

    /// Returns one single-session report per holder.
    fn reports(&self, room: &RoomName, member: &MemberReport) -> Vec<Report> {
        let report = |holder: &NodeId| Report {
            id: ReportId {
                room: room.clone(),
                holder: holder.clone(),
                kind: ReportKind::Session(member.client.session),
            },
            scope: ReportScope::Changes,
            members: vec![member.clone()],
        };
        self.holders.iter().map(report).collect()
    }

    /// Pops sessions from `unsent` until their info fills a report.
    fn take_part(&self, unsent: &mut Vec<SessionId>) -> Set<SessionId> {
        let mut part = Set::default();
        let mut bytes = 0;
        while bytes < REPORT_INFO_BYTES
            && let Some(id) = unsent.pop()
        {
            let client = self.clients.get(&id);
            bytes += client.map_or(0, |client| client.profile.info_bytes());
            part.insert(id);
        }
        part
    }
}

#[cfg(test)]
mod tests;
