//! Simulated backends that add and remove members and erase rooms and users. At most one call per
//! membership is in flight at a time.

use std::sync::{Arc, OnceLock};

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use ringpost::error::Rejection;
use ringpost_chat::Data;
use ringpost_messaging::conversations::calls;
use ringpost_messaging::subsystem::Caller;
use ringpost_protocol::client::conversation::{MemberOptions, MemberUpdate};

use super::model::{Change, member_data};
use super::span::Span;
use crate::ledger::{Target, room_name, user_id};
use crate::scenario::{MS, SECOND};
use crate::world::{Event, Pid, World};

/// How often pending calls are polled.
const STEP: u64 = 40 * MS;
/// How long after its node dies a call can still be started by an owner.
const CALL_TTL: u64 = 2 * SECOND + STEP;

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

/// A backend call that may still take effect.
pub struct Call {
    kind: Kind,
    via: Pid,
    /// The last time that the node `via` was seen running.
    seen_at: u64,
    /// The memberships that the call affects, as `(room, user)` pairs.
    pairs: Vec<(usize, usize)>,
    /// Set when the call completes, to whether it succeeded.
    outcome: Arc<OnceLock<bool>>,
}

impl World {
    /// Collects the results of pending calls, and occasionally starts a new one.
    pub fn run_backends(&mut self) {
        for mut call in std::mem::take(&mut self.chat.calls) {
            if self.process(call.via).is_some() {
                call.seen_at = self.now;
            }
            match call.outcome.get() {
                Some(succeeded) => self.end_call(&call, *succeeded),
                None if call.seen_at + CALL_TTL < self.now => self.end_call(&call, false),
                None => self.chat.calls.push(call),
            }
        }
        // Add most members early in the run.
        let chance = if self.now < 3 * SECOND { 0.4 } else { 0.06 };
        self.schedule_lull();
        let chance = if self.is_lull() { 0.006 } else { chance };
        // A membership change makes apps reload their room lists, which would mask missed updates.
        let has_stopped = self.quiet || self.scenario.is_dense && self.calm;
        if !has_stopped && self.rng.random_bool(chance) {
            self.begin_call();
        }
        self.patch_room_data();
        self.after(STEP, Event::Backend);
    }

    fn choose_call(&mut self) -> (Kind, Vec<(usize, usize)>) {
        let rooms = self.chat.rooms.len();
        let users = self.scenario.users;
        let room = self.rng.random_range(0..rooms);
        let user = self.rng.random_range(0..users);
        // Removals and erasures are the hardest calls for a passive room.
        let kinds = if self.is_lull() { 6 } else { 100 };
        let change = match self.rng.random_range(0..kinds) {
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
        let via = process.pid;
        let router = Arc::clone(&process.router);
        self.trace
            .log(format_args!("== backend calls {via:?}: {kind:?}"));
        let outcome = Arc::new(OnceLock::new());
        let span = Span::begin(self.now);
        let reply = Arc::clone(&outcome);
        let reply = move |succeeded| reply.set(succeeded).expect("a call completes once");
        let mut effect = Change::Remove;
        match kind {
            Kind::Update { room, user, change } => {
                effect = change;
                let update = update_for(user, change);
                router.run_workflow(
                    calls::update_members(room_name(room), update, caller(reply)),
                    None,
                );
            }
            Kind::EraseRoom(room) => {
                self.chat.rooms[room].erasures.push(span);
                router.run_workflow(
                    calls::erase_room(room_name(room), None, caller(reply)),
                    None,
                );
            }
            Kind::EraseUser(user) => {
                router.run_workflow(calls::erase_user(user_id(user), None, caller(reply)), None);
            }
        }
        for (room, user) in &pairs {
            let calls = self.chat.rooms[*room].calls.entry(*user);
            calls.or_default().push((effect, span));
        }
        self.chat.calls.push(Call {
            kind,
            via,
            seen_at: self.now,
            pairs,
            outcome,
        });
        self.touch(via);
    }

    fn end_call(&mut self, call: &Call, succeeded: bool) {
        self.trace.log(format_args!(
            "== {:?} completed, success: {succeeded}",
            call.kind
        ));
        for &(room, user) in &call.pairs {
            let index_loss = self.last_loss(Target::User(user));
            let calls = self.chat.rooms[room].calls.entry(user).or_default();
            let ((_, span), earlier) = calls.split_last_mut().expect("the call was recorded");
            // Erasing a user waits only for the rooms listed in the user's index.
            let is_indexed = earlier.last().is_some_and(|(change, addition)| {
                *change != Change::Remove && addition.is_in_effect(span.started_at, index_loss)
            });
            let is_done = is_indexed || !matches!(call.kind, Kind::EraseUser(_));
            span.end(self.now, succeeded && is_done);
            let span = *span;
            if let (Kind::EraseRoom(_), Some(erasure)) =
                (call.kind, self.chat.rooms[room].erasures.last_mut())
            {
                *erasure = span;
            }
        }
    }
}

fn update_for(user: usize, change: Change) -> MemberUpdate {
    let users = vec![user_id(user)];
    let mut options = MemberOptions::default();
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

/// Returns a caller that passes `reply` whether the call succeeded.
fn caller<T>(reply: impl FnOnce(bool) + Send + Sync + 'static) -> Caller<Result<T, Rejection>> {
    Caller::new(|result: Result<T, Rejection>| reply(result.is_ok()))
}
