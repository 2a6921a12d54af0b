//! Backends that add and remove members, and erase rooms and users. They make one call about a membership at a time.

use std::sync::{Arc, OnceLock};

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use ringpost::error::Rejection;
use ringpost_chat::Data;
use ringpost_messaging::conversations;
use ringpost_messaging::subsystem::Caller;
use ringpost_protocol::client::conversation::{MemberOptions, MemberUpdate};

use super::fact::Fact;
use super::model::{Change, member_data};
use crate::ledger::Target;
use crate::ledger::room_name;
use crate::ledger::user_id;
use crate::scenario::{MS, SECOND};
use crate::world::{Event, Pid, World};

/// Time between two looks at the calls.
const STEP: u64 = 40 * MS;
/// After this time no owner begins the change of a node that has died.
const VALID: u64 = 2 * SECOND + STEP;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Update {
        room: usize,
        user: usize,
        change: Change,
    },
    EraseRoom(usize),
    EraseUser(usize),
}

/// A call that may still take effect.
pub struct Call {
    kind: Kind,
    via: Pid,
    /// The last time when that node was running.
    seen_at: u64,
    /// The memberships that it is about, as rooms and users.
    pairs: Vec<(usize, usize)>,
    /// Whether the answer was good.
    answer: Arc<OnceLock<bool>>,
}

impl World {
    /// Takes the answers to calls, and perhaps begins one.
    pub fn run_backends(&mut self) {
        for mut call in std::mem::take(&mut self.chat.calls) {
            if self.process(call.via).is_some() {
                call.seen_at = self.now;
            }
            match call.answer.get() {
                Some(is_good) => self.end_call(&call, *is_good),
                None if call.seen_at + VALID < self.now => self.end_call(&call, false),
                None => self.chat.calls.push(call),
            }
        }
        // Most members come at first.
        let chance = if self.now < 3 * SECOND { 0.4 } else { 0.06 };
        // A change of members makes programs ask for their lists, which would hide that they have missed data.
        let has_ended = self.quiet || self.scenario.is_dense && self.calm;
        if !has_ended && self.rng.random_bool(chance) {
            self.begin_call();
        }
        self.patch_room_data();
        self.after(STEP, Event::Backend);
    }

    fn choose_call(&mut self) -> (Kind, Vec<(usize, usize)>) {
        let (rooms, users) = (self.chat.rooms.len(), self.scenario.users);
        let (room, user) = (
            self.rng.random_range(0..rooms),
            self.rng.random_range(0..users),
        );
        let change = match self.rng.random_range(0..100) {
            0 => {
                return (
                    Kind::EraseRoom(room),
                    (0..users).map(|user| (room, user)).collect(),
                );
            }
            1..=2 => {
                return (
                    Kind::EraseUser(user),
                    (0..rooms).map(|room| (room, user)).collect(),
                );
            }
            3..=25 => Change::Remove,
            _ => Change::Add {
                hides_history: (room + user).is_multiple_of(3) && self.rng.random_bool(0.9),
                data: self.rng.random_bool(0.3).then_some(self.now),
            },
        };
        (Kind::Update { room, user, change }, vec![(room, user)])
    }

    fn begin_call(&mut self) {
        let (kind, pairs) = self.choose_call();
        let mut busy = self.chat.calls.iter().flat_map(|call| &call.pairs);
        let is_busy = busy.any(|pair| pairs.contains(pair));
        let via = self.pids().choose(&mut self.rng).copied();
        let process = via.and_then(|pid| self.process(pid));
        let Some(process) = process.filter(|process| process.joined && !process.paused && !is_busy)
        else {
            return;
        };
        let (via, router) = (process.pid, Arc::clone(&process.router));
        self.trace
            .say(format_args!("== {via:?} is called: {kind:?}"));
        let (answer, fact) = (Arc::new(OnceLock::new()), Fact::begin(self.now));
        let reply = Arc::clone(&answer);
        let reply = move |is_good| reply.set(is_good).expect("a call has one answer");
        let mut effect = Change::Remove;
        match kind {
            Kind::Update { room, user, change } => {
                effect = change;
                let update = update_for(user, change);
                router.call_conversations(
                    conversations::Call::UpdateMembers(room_name(room), update, caller(reply)),
                    None,
                );
            }
            Kind::EraseRoom(room) => {
                self.chat.rooms[room].erasures.push(fact);
                router.call_conversations(
                    conversations::Call::EraseRoom(room_name(room), None, caller(reply)),
                    None,
                );
            }
            Kind::EraseUser(user) => {
                router.call_conversations(
                    conversations::Call::EraseMemberships(user_id(user), None, caller(reply)),
                    None,
                );
            }
        }
        for (room, user) in &pairs {
            let calls = self.chat.rooms[*room].calls.entry(*user);
            calls.or_default().push((effect, fact));
        }
        self.chat.calls.push(Call {
            kind,
            via,
            seen_at: self.now,
            pairs,
            answer,
        });
        self.touch(via);
    }

    fn end_call(&mut self, call: &Call, is_good: bool) {
        self.trace
            .say(format_args!("== {:?} has ended: {is_good}", call.kind));
        for &(room, user) in &call.pairs {
            let of_index = self.last_loss(Target::User(user));
            let calls = self.chat.rooms[room].calls.entry(user).or_default();
            let ((_, fact), earlier) = calls.split_last_mut().expect("the call has begun");
            // The answer for a user waits only for the rooms that the index knows.
            let is_indexed = earlier.last().is_some_and(|(change, addition)| {
                *change != Change::Remove && addition.holds(fact.began, of_index)
            });
            let is_done = is_indexed || !matches!(call.kind, Kind::EraseUser(_));
            fact.end(self.now, is_good && is_done);
            let fact = *fact;
            if let (Kind::EraseRoom(_), Some(erasure)) =
                (call.kind, self.chat.rooms[room].erasures.last_mut())
            {
                *erasure = fact;
            }
        }
    }
}

fn update_for(user: usize, change: Change) -> MemberUpdate {
    let (users, mut options) = (vec![user_id(user)], MemberOptions::default());
    let update = match change {
        Change::Add {
            hides_history,
            data,
        } => {
            options.data = data.and_then(|number| Data::parse(&member_data(number).to_string()));
            options.history = Some(!hides_history);
            MemberUpdate::new(users, Vec::new(), options)
        }
        Change::Remove => MemberUpdate::new(Vec::new(), users, options),
    };
    update.expect("one valid user")
}

/// Returns a caller that tells `reply` whether the call has succeeded.
fn caller<T>(reply: impl FnOnce(bool) + Send + Sync + 'static) -> Caller<Result<T, Rejection>> {
    Caller::new(|result: Result<T, Rejection>| reply(result.is_ok()))
}
