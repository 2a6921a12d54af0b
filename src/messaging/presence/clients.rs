//! The sessions of this node that have joined rooms, and the reports that tell the holders of each room of them.
//!
//! The node reports each session that comes or goes. A holder gets a *full report* when it becomes or stops being a holder, on
//! each new connection, and after a report has failed. If the infos of the sessions are large, most of them follow the full
//! report, part by part. A full report and these parts are a *chain*. Each holder of a room gets one chain at a time.
//!
//! `H` is the handle of a session.

use std::hash::RandomState;

use ringpost_base::error::Outcome;
use ringpost_base::id::{NodeId, RoomName, SessionId, UserId};
use ringpost_base::util::map::{Map, Set};
use ringpost_protocol::client::presence::{ClientEntry, Profile, ProfileFields};
use ringpost_protocol::link::{ClientReport, Extent, MemberReport, PresenceState};

/// Maximum size of the infos in one report without the last client's, in bytes. It is half a batch of a link.
const REPORT_INFO_BYTES: usize = 128 * 1024;

/// The sessions of this node in the rooms of one shard.
#[derive(Debug)]
pub struct LocalClients<H> {
    by_room: Map<RoomName, RoomClients<H>>,
    /// The holders that need a full report about a room.
    outdated: Set<(RoomName, NodeId)>,
    /// The number of each chain that is under way. Answers with another number are ignored.
    chains: Map<(RoomName, NodeId), u64>,
    chains_begun: u64,
}

/// The sessions of this node in one room. There is at least one.
#[derive(Debug)]
struct RoomClients<H> {
    clients: Map<SessionId, Client>,
    users: Map<UserId, User>,
    followers: Map<SessionId, H>,
    /// The owner first.
    holders: Vec<NodeId>,
}

#[derive(Debug)]
struct Client {
    user: UserId,
    profile: Profile,
    /// [`PresenceState::There`] once an owner knows the session.
    standing: PresenceState,
}

#[derive(Debug, Default)]
struct User {
    sessions: u32,
    /// [`PresenceState::There`] once an owner knows the user.
    standing: PresenceState,
}

/// A report for a holder about the sessions of this node in a room.
#[derive(Debug, PartialEq, Eq)]
pub struct Report {
    pub id: ReportId,
    pub extent: Extent,
    pub members: Vec<MemberReport>,
}

/// What [`LocalClients::answered`] needs to know of a report.
#[derive(Debug, PartialEq, Eq)]
pub struct ReportId {
    pub room: RoomName,
    pub holder: NodeId,
    scope: Scope,
}

#[derive(Debug, PartialEq, Eq)]
enum Scope {
    Session(SessionId),
    Chain {
        number: u64,
        /// This part is the full report, which names all sessions.
        is_first: bool,
        /// The sessions whose infos are still to be sent, from the last to the first.
        unsent: Vec<SessionId>,
    },
}

/// The sessions that the owner of a room has learned of.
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
            chains_begun: 0,
        }
    }
}

impl<H: Clone> LocalClients<H> {
    /// Returns the profile of a session, if it is in the room.
    pub fn profile(&self, room: &RoomName, id: SessionId) -> Option<&Profile> {
        Some(&self.by_room.get(room)?.clients.get(&id)?.profile)
    }

    /// Returns whether any session is in a room.
    pub fn is_occupied(&self, room: &RoomName) -> bool {
        self.by_room.contains_key(room)
    }

    /// Returns the sessions that are told which clients join and leave a room.
    pub fn followers(&self, room: &RoomName) -> impl Iterator<Item = &H> {
        let known = self.by_room.get(room).into_iter();
        known.flat_map(|known| known.followers.values())
    }

    /// Adds a session to a room, or replaces its profile. Returns the reports that this needs.
    pub fn put(
        &mut self,
        room: &RoomName,
        client: ClientEntry,
        handle: &H,
        holders: impl FnOnce() -> Vec<NodeId>,
    ) -> Vec<Report> {
        let id = client.session;
        let known = self.by_room.entry(room.clone());
        let known = known.or_insert_with(RoomClients::new);
        let is_changed = known.put(client, handle);
        if known.holders.is_empty() {
            self.set_holders(room, holders());
            return self.take_full_reports();
        }
        let member = known.report_of(id, false).filter(|_| is_changed);
        member.map_or_else(Vec::new, |member| known.reports(room, &member))
    }

    /// Removes a session from a room. Returns the reports that this needs.
    pub fn remove(
        &mut self,
        room: &RoomName,
        id: SessionId,
        standing: PresenceState,
    ) -> Vec<Report> {
        let Some(known) = self.by_room.get_mut(room) else {
            return Vec::new();
        };
        let member = known.remove(id, standing);
        let reports = member.map_or_else(Vec::new, |member| known.reports(room, &member));
        if known.clients.is_empty() {
            self.by_room.swap_remove(room);
        }
        reports
    }

    /// Gives each room the holders that it has now.
    pub fn update_holders(&mut self, holders: impl Fn(&RoomName) -> Vec<NodeId>) {
        let rooms: Vec<RoomName> = self.by_room.keys().cloned().collect();
        for room in rooms {
            self.set_holders(&room, holders(&room));
        }
    }

    /// After a change of a room's holders, the former and the new ones need full reports.
    fn set_holders(&mut self, room: &RoomName, holders: Vec<NodeId>) {
        if let Some(known) = self.by_room.get_mut(room)
            && known.holders != holders
        {
            let former = std::mem::replace(&mut known.holders, holders);
            for node in former.iter().chain(&known.holders) {
                let key = (room.clone(), node.clone());
                self.chains.swap_remove(&key);
                self.outdated.insert(key);
            }
        }
    }

    /// Records that a node may have forgotten all reports, and may never answer those that are under way.
    pub fn forgotten_by(&mut self, node: &NodeId) {
        let rooms = self.by_room.iter();
        let rooms = rooms.filter(|(_, known)| known.holders.contains(node));
        self.outdated
            .extend(rooms.map(|(room, _)| (room.clone(), node.clone())));
        self.chains.retain(|(_, holder), _| holder != node);
    }

    /// Takes the full reports that are due. One for a holder that is getting a chain waits for that chain's next answer.
    pub fn take_full_reports(&mut self) -> Vec<Report> {
        let mut reports = Vec::new();
        for key in std::mem::take(&mut self.outdated) {
            if self.chains.contains_key(&key) {
                self.outdated.insert(key);
            } else {
                self.chains_begun += 1;
                self.chains.insert(key.clone(), self.chains_begun);
                reports.push(self.full_report(key, self.chains_begun));
            }
        }
        reports
    }

    /// Returns the first part of a chain: all sessions, with the infos that fit. A node that is no holder any more gets an
    /// empty report, because it would not hear when the sessions leave.
    fn full_report(&self, (room, holder): (RoomName, NodeId), number: u64) -> Report {
        let mut unsent = Vec::new();
        let (extent, members) = match self.by_room.get(&room) {
            None => (Extent::Whole, Vec::new()),
            Some(known) if !known.holders.contains(&holder) => (Extent::Released, Vec::new()),
            Some(known) => {
                let has_infos = |client: &Client| client.profile.info_bytes() > 0;
                let with_infos = known.clients.iter().filter(|(_, client)| has_infos(client));
                unsent.extend(with_infos.map(|(id, _)| *id));
                // A join is announced only with its infos, so these go first.
                unsent.sort_by_cached_key(|id| known.clients[id].standing == PresenceState::Came);
                let part = known.take_part(&mut unsent);
                let all = known.clients.iter().filter_map(|(id, client)| {
                    known.report_of(*id, has_infos(client) && !part.contains(id))
                });
                (Extent::Whole, all.collect())
            }
        };
        let scope = Scope::Chain {
            number,
            is_first: true,
            unsent,
        };
        Report {
            id: ReportId {
                room,
                holder,
                scope,
            },
            extent,
            members,
        }
    }

    /// Handles the outcome of a report. Returns the sessions that the owner knows by it, and the next part of its chain.
    pub fn answered(
        &mut self,
        id: ReportId,
        outcome: Outcome,
    ) -> (Option<Confirmed>, Option<Report>) {
        let about = match id.scope {
            Scope::Session(session) => Some(Confirmed::One(session)),
            Scope::Chain { .. } if !self.abandon(&id) => return (None, None),
            Scope::Chain { is_first, .. } => is_first.then_some(Confirmed::All),
        };
        let known = self.by_room.get_mut(&id.room);
        let at_owner = known.filter(|known| known.holders.first() == Some(&id.holder));
        let mut confirmed = None;
        // The owner has to confirm that it is the owner. A replica only needs the report.
        match (outcome, at_owner) {
            (Outcome::Done, Some(known)) => confirmed = about.inspect(|who| known.confirm(*who)),
            (Outcome::Done | Outcome::NotOwner, None) => {}
            _ => _ = self.outdated.insert((id.room.clone(), id.holder.clone())),
        }
        (confirmed, self.next_part(id))
    }

    /// Returns the part of a chain that follows an answered one.
    fn next_part(&mut self, mut id: ReportId) -> Option<Report> {
        let Scope::Chain {
            number,
            is_first,
            unsent,
        } = &mut id.scope
        else {
            return None;
        };
        let key = (id.room.clone(), id.holder.clone());
        // The next chain has all infos again.
        if unsent.is_empty() || self.outdated.contains(&key) {
            return None;
        }
        let known = self.by_room.get(&id.room)?;
        let part = known.take_part(unsent).into_iter();
        *is_first = false;
        self.chains.insert(key, *number);
        Some(Report {
            id,
            extent: Extent::Changes,
            members: part.filter_map(|id| known.report_of(id, false)).collect(),
        })
    }

    /// Ends the chain of a report. Returns whether it was under way.
    pub fn abandon(&mut self, id: &ReportId) -> bool {
        let key = (id.room.clone(), id.holder.clone());
        matches!(id.scope, Scope::Chain { number, .. } if self.chains.get(&key) == Some(&number))
            && self.chains.swap_remove(&key).is_some()
    }
}

impl<H: Clone> RoomClients<H> {
    fn new() -> Self {
        // Many rooms have one session, and a map would allocate three places.
        Self {
            clients: Map::with_capacity_and_hasher(1, RandomState::new()),
            users: Map::with_capacity_and_hasher(1, RandomState::new()),
            followers: Map::default(),
            holders: Vec::new(),
        }
    }

    /// Adds a session, or replaces its profile. Returns whether that is a change.
    fn put(&mut self, entry: ClientEntry, handle: &H) -> bool {
        let (id, user, profile) = (entry.session, entry.user, entry.profile);
        if profile.follows {
            self.followers.insert(id, handle.clone());
        } else {
            self.followers.swap_remove(&id);
        }
        if let Some(client) = self.clients.get_mut(&id) {
            let before = std::mem::replace(&mut client.profile, profile);
            return before != client.profile;
        }
        self.users.entry(user.clone()).or_default().sessions += 1;
        let standing = PresenceState::Came;
        let client = Client {
            user,
            profile,
            standing,
        };
        self.clients.insert(id, client);
        true
    }

    /// Removes a session, and returns the report of that.
    fn remove(&mut self, id: SessionId, standing: PresenceState) -> Option<MemberReport> {
        let Client { user, .. } = self.clients.swap_remove(&id)?;
        self.followers.swap_remove(&id);
        let of_user = self.users.get_mut(&user)?;
        of_user.sessions -= 1;
        let stays = (of_user.sessions > 0).then_some(of_user.standing);
        if stays.is_none() {
            self.users.swap_remove(&user);
        }
        Some(MemberReport {
            user,
            standing: stays.unwrap_or(standing),
            client: ClientReport {
                session: id,
                standing,
                profile: None,
                infos_follow: false,
            },
        })
    }

    fn confirm(&mut self, who: Confirmed) {
        let confirm = |client: &mut Client| {
            client.standing = PresenceState::There;
            if let Some(user) = self.users.get_mut(&client.user) {
                user.standing = PresenceState::There;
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
            client.profile.with_infos_of(&ProfileFields::default())
        } else {
            client.profile.clone()
        };
        Some(MemberReport {
            user: client.user.clone(),
            standing: self.users.get(&client.user)?.standing,
            client: ClientReport {
                session: id,
                standing: client.standing,
                profile: Some(profile),
                infos_follow,
            },
        })
    }

    /// Returns a report about one session for each holder.
    fn reports(&self, room: &RoomName, member: &MemberReport) -> Vec<Report> {
        let report = |holder: &NodeId| Report {
            id: ReportId {
                room: room.clone(),
                holder: holder.clone(),
                scope: Scope::Session(member.client.session),
            },
            extent: Extent::Changes,
            members: vec![member.clone()],
        };
        self.holders.iter().map(report).collect()
    }

    /// Takes sessions from the end of `unsent` until their infos fill a report.
    fn take_part(&self, unsent: &mut Vec<SessionId>) -> Set<SessionId> {
        let (mut part, mut bytes) = (Set::default(), 0);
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
