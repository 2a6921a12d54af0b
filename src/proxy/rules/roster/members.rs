//! Adds and removes members, and tracks what is known about each.

use std::time::Duration;

use super::{Entry, Notice, Proof, Removal, Roster, State};
use crate::rules::member::{Address, Link, ProcessId, Profile};

#[derive(Debug)]
pub struct Member {
    pub profile: Profile,
    pub added_at: Duration,
    /// When the last heartbeat that it has answered was sent.
    pub heard_at: Duration,
    /// When its last heartbeat arrived, and when this node last acknowledged one.
    pub called_at: Duration,
    pub acknowledged_at: Duration,
    /// See [`Entry::listing`].
    pub listing: Option<Address>,
    pub link: Link,
    /// Whether another member has the same address, and it is not known yet which is the later.
    has_rival: bool,
}

impl Member {
    /// Returns whether the profile is news.
    pub fn update(&mut self, profile: &Profile) -> bool {
        let is_newer = profile.revision > self.profile.revision;
        if is_newer {
            self.profile = profile.clone();
        }
        is_newer
    }

    pub fn removal(&self) -> Removal {
        Removal {
            process: self.profile.process(),
            age: Duration::ZERO,
            linger: self.profile.linger,
        }
    }
}

pub fn entry(profile: &Profile, listing: Option<Address>) -> Entry {
    Entry {
        process: profile.process(),
        address: profile.address.clone(),
        has_joined: profile.has_joined(),
        linger: profile.linger,
        listing,
    }
}

impl Roster {
    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> {
        let members = self.members.values();
        members.map(|member| entry(&member.profile, member.listing.clone()))
    }

    pub(super) fn digest(&self) -> u64 {
        self.members
            .keys()
            .fold(self.process.0, |digest, it| digest ^ it.0)
    }

    pub(super) fn update_links(&mut self, now: Duration) {
        let failover = self.me.failover;
        for member in self.members.values_mut() {
            let link = match now.saturating_sub(member.heard_at) {
                silence if silence < failover.acknowledgment() => Link::Up,
                silence if silence < failover.lease() => Link::Late,
                _ if now < member.called_at + failover.lease() => Link::Unreachable,
                _ => Link::Silent,
            };
            self.has_changed |= std::mem::replace(&mut member.link, link) != link;
        }
    }

    /// Adds or updates a process that has answered a heartbeat at its own address.
    pub(super) fn admit(
        &mut self,
        now: Duration,
        sent_at: Duration,
        profile: &Profile,
    ) -> &mut Member {
        let process = profile.process();
        // Whoever had answered there before this call was sent is an earlier process. Until one
        // of two processes at an address is removed, each of their answers is a candidate.
        if self.members.get(&process).is_none_or(|it| it.has_rival) {
            let rivals = self
                .members
                .iter()
                .filter(|(other, it)| **other != process && it.profile.address == profile.address);
            let (earlier, undecided): (Vec<_>, Vec<_>) =
                rivals.partition(|(_, it)| it.added_at < sent_at);
            let has_rival = !undecided.is_empty();
            for removal in earlier
                .iter()
                .map(|(_, it)| it.removal())
                .collect::<Vec<_>>()
            {
                self.remove(now, removal, Proof::Successor);
            }
            self.add(now, profile);
            let members = self.members.values_mut();
            for member in members.filter(|it| it.profile.address == profile.address) {
                member.has_rival = has_rival;
            }
        }
        let member = self.members.get_mut(&process).expect("it was added");
        member.heard_at = member.heard_at.max(sent_at);
        self.has_changed |=
            member.update(profile) | (std::mem::replace(&mut member.link, Link::Up) != Link::Up);
        member
    }

    fn add(&mut self, now: Duration, profile: &Profile) {
        if self.members.contains_key(&profile.process()) {
            return;
        }
        if let (State::Serving { renewed_at }, true) = (&mut self.state, self.members.is_empty()) {
            // It has needed no lease so far.
            *renewed_at = now;
        }
        let member = Member {
            profile: profile.clone(),
            added_at: now,
            heard_at: Duration::ZERO,
            called_at: now,
            acknowledged_at: now,
            listing: Some(profile.address.clone()).filter(|it| self.seeds.lists(it)),
            link: Link::Up,
            has_rival: false,
        };
        self.members.insert(profile.process(), member);
        self.leads.remove(&profile.address);
        self.notices.push_back(Notice::Added(profile.clone()));
        self.has_changed = true;
    }

    pub(super) fn remove(&mut self, now: Duration, removal: Removal, proof: Proof) {
        if removal.process == self.process {
            return self.fence(now, Notice::Expelled);
        }
        if !self.removals.insert(now, removal) {
            return;
        }
        self.is_eager |= !matches!(proof, Proof::Hearsay | Proof::Goodbye);
        self.has_changed = true;
        self.leads
            .retain(|_, (_, expected)| *expected != removal.process);
        if let Some(member) = self.members.remove(&removal.process) {
            self.departures.push_back(now);
            self.notices
                .push_back(Notice::Removed(member.profile, proof));
        }
    }

    pub(super) fn forget(&mut self, process: ProcessId) {
        let member = self.members.remove(&process).expect("it is a member");
        self.notices.push_back(Notice::Forgotten(member.profile));
        self.has_changed = true;
    }
}
