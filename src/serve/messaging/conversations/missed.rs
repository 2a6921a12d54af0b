//! Finds the passive rooms whose messages a session has missed.
//!
//! While a session is out of touch with its user's owner, a room can be activated and passivated
//! again. Neither an announcement nor the index reveals that afterward. The session therefore needs
//! a *lookup*, which lists its user's most recent passive rooms and activates those with new
//! messages. The activation delivers the messages.
//!
//! Every lookup queries the archive, and a failover affects many sessions at once. Lookups
//! therefore wait on the session's node, rather than ahead of clients' reads at the database.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use ringpost_base::util::lock::locked;
use ringpost_chat::features::activation::ActivateRoom;
use ringpost_chat::features::passive_list::ListUserRooms;
use ringpost_chat::features::summary::Summary;
use ringpost_common::id::{RoomName, SessionId};

use super::calls::{SHORT_TIMEOUT, deadline_within};
use super::passive::first_page;
use super::workflow::{Round, Workflow};
use crate::subsystem::{Context, SessionHandle};

/// Maximum number of concurrent lookups: half of a node's connections for archive reads.
const WORKERS_MAX: usize = 2;
/// Delay before a failed lookup is retried. It doubles each time, up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// One node's outstanding lookups. Each is retried until it succeeds or its session closes.
#[derive(Debug)]
pub struct MissedRooms<S>(Arc<Mutex<Queue<S>>>);

#[derive(Debug)]
struct Queue<S> {
    /// Keyed by the earliest time to start. Holds at most one entry for each session that has been
    /// open during the last pass through the queue.
    waiting: BTreeMap<(Duration, SessionId), Lookup<S>>,
    /// The time of each session's entry in `waiting`.
    due_at: BTreeMap<SessionId, Duration>,
    workers: usize,
}

/// A request to find the rooms that one session has missed.
#[derive(Debug)]
pub struct Lookup<S> {
    id: SessionId,
    session: Weak<S>,
    since_ms: u64,
    /// The delay after the next failure.
    retry_delay: Duration,
}

impl<S> Default for MissedRooms<S> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Queue {
            waiting: BTreeMap::new(),
            due_at: BTreeMap::new(),
            workers: 0,
        })))
    }
}

impl<S: SessionHandle> MissedRooms<S> {
    /// Queues a lookup. If the session already has one waiting, keeps whichever is due first.
    pub fn push(&self, now: Duration, lookup: Lookup<S>) {
        locked(&self.0).push(now, lookup);
    }

    /// Returns the workers to start, as workflows. Call this on every tick.
    ///
    /// A worker stops at its first failure, so during an outage the tick paces the attempts.
    pub fn start_workers(&self, now: Duration) -> Vec<Workflow> {
        let mut queue = locked(&self.0);
        let due = queue.waiting.keys().take_while(|(at, _)| *at <= now);
        let count = due.take(WORKERS_MAX - queue.workers).count();
        queue.workers += count;
        let start = |_| {
            let worker = Worker(Arc::clone(&self.0));
            Workflow::new(|ctx| worker.next_lookup(ctx))
        };
        (0..count).map(start).collect()
    }

    /// Returns whether no lookup is waiting.
    pub fn is_idle(&self) -> bool {
        locked(&self.0).waiting.is_empty()
    }
}

impl<S> Queue<S> {
    fn push(&mut self, at: Duration, lookup: Lookup<S>) {
        let due_at = self.due_at.entry(lookup.id).or_insert(at);
        if at <= *due_at {
            self.waiting.remove(&(*due_at, lookup.id));
            *due_at = at;
            self.waiting.insert((at, lookup.id), lookup);
        }
    }

    fn retry(&mut self, now: Duration, mut lookup: Lookup<S>) {
        let delay = lookup.retry_delay;
        lookup.retry_delay = (2 * delay).min(RETRY_DELAY_MAX);
        self.push(now + delay, lookup);
    }

    fn pop_due(&mut self, now: Duration) -> Option<Lookup<S>> {
        let first = self.waiting.first_entry()?;
        let lookup = (first.key().0 <= now).then(|| first.remove())?;
        self.due_at.remove(&lookup.id);
        Some(lookup)
    }
}

impl<S: SessionHandle> Lookup<S> {
    /// Creates a lookup for a session that started at `since_ms`, in milliseconds since the Unix
    /// epoch.
    pub fn new(session: &Arc<S>, since_ms: u64) -> Self {
        Self {
            id: session.id(),
            session: Arc::downgrade(session),
            since_ms,
            retry_delay: RETRY_DELAY_MIN,
        }
    }

    /// Returns whether the session is open and does not listen to a room that has had a message or
    /// added its user since the session started.
    fn has_missed(&self, room: &RoomName, summary: &Summary) -> bool {
        let newest = summary.recency.map(|recency| recency.version);
        let is_unaware = |session: Arc<S>| session.member_status(room).grant().is_none();
        newest.unwrap_or_default().max(summary.since).unix_ms() >= self.since_ms
            && self.open_session().is_some_and(is_unaware)
    }

    fn open_session(&self) -> Option<Arc<S>> {
        let session = self.session.upgrade();
        session.filter(|session| !session.is_closing())
    }
}

/// Runs one lookup after another. Counts toward [`WORKERS_MAX`] until it is dropped.
struct Worker<S>(Arc<Mutex<Queue<S>>>);

impl<S: SessionHandle> Worker<S> {
    fn next_lookup(self, ctx: &Context<'_>) -> Option<Round> {
        let (session, lookup) = std::iter::from_fn(|| locked(&self.0).pop_due(ctx.now))
            .find_map(|lookup| Some((lookup.open_session()?, lookup)))?;
        let list = ListUserRooms {
            user: session.user().clone(),
            selection: first_page(),
            is_brief: true,
        };
        // Waiting for an unavailable owner would hold up the other sessions.
        let deadline = |ctx: &Context<'_>| deadline_within(ctx, SHORT_TIMEOUT);
        let round = Round::one(list, deadline(ctx), move |ctx, list| {
            let is_complete = list.as_ref().is_ok_and(|list| !list.is_partial);
            let mut missed = list.unwrap_or_default().passive;
            missed.retain(|(room, summary)| lookup.has_missed(room, summary));
            let commands = missed
                .into_iter()
                .map(|(room, _)| ActivateRoom { room, member: None });
            let round = Round::all(commands, deadline(ctx), move |ctx, results| {
                if is_complete && results.iter().all(Result::is_ok) {
                    return self.next_lookup(ctx);
                }
                locked(&self.0).retry(ctx.now, lookup);
                None
            });
            Some(round.fail_fast())
        });
        Some(round.fail_fast())
    }
}

impl<S> Drop for Worker<S> {
    fn drop(&mut self) {
        locked(&self.0).workers -= 1;
    }
}

#[cfg(test)]
mod tests {
    use ringpost_chat::features::passive_list::UserRooms;
    use ringpost_chat::{Data, Permissions, Position, Prefs, Version};
    use ringpost_common::error::{CloseCode, ErrorCode, Outcome};
    use ringpost_common::id::UserId;
    use ringpost_common::rpc::Payload;
    use ringpost_protocol::link::commands::CommandResult;

    use super::*;
    use crate::subsystem::testing::{TestNode, TestSession};

    const SINCE_MS: u64 = 10_000;

    struct Fixture {
        node: TestNode,
        missed: MissedRooms<TestSession>,
        /// Session `n` belongs to the user `un`.
        sessions: Vec<Arc<TestSession>>,
    }

    impl Fixture {
        /// Queues a lookup for each of `count` sessions.
        fn new(count: u64) -> Self {
            let session = |id| TestSession::new(id, &UserId::new(&format!("u{id}")).unwrap());
            let fixture = Self {
                node: TestNode::among(&["n1"]).with_archive(),
                missed: MissedRooms::default(),
                sessions: (0..count).map(session).collect(),
            };
            fixture.push_all();
            fixture
        }

        fn push_all(&self) {
            for session in &self.sessions {
                self.missed
                    .push(self.node.now, Lookup::new(session, SINCE_MS));
            }
        }

        /// Returns the first round of each new worker.
        fn tick(&self) -> Vec<Round> {
            let workers = self.missed.start_workers(self.node.now).into_iter();
            let rounds = workers.filter_map(|worker| worker.advance(&self.node.ctx()));
            rounds.collect()
        }

        /// Gives all of a round's commands the same result, and returns the next round.
        fn respond(&self, round: Round, result: &CommandResult) -> Option<Round> {
            let results = vec![result.clone(); round.commands.calls.len()];
            round.then.with(results).advance(&self.node.ctx())
        }

        /// Completes a lookup, and returns the worker's next one.
        fn complete(&self, round: Round, list: UserRooms) -> Option<Round> {
            let activation = self.respond(round, &Ok(Payload::new(list))).unwrap();
            self.respond(activation, &Ok(Payload::new(())))
        }
    }

    fn listed_user(round: &Round) -> String {
        let list: ListUserRooms = round.commands.calls[0].decode().unwrap();
        list.user.as_str().to_owned()
    }

    /// Returns a list with one room from before the sessions started, and one from after.
    fn old_and_new() -> UserRooms {
        let room = |name, ms| {
            let summary = Summary {
                permissions: Permissions::ReadWrite,
                unread: 1,
                mentions: 0,
                data: Data::default(),
                prefs: Prefs::default(),
                data_bytes: 0,
                data_digest: 0,
                read: Position::default(),
                top: Position::default(),
                since: Version::default(),
                recency: Some(Version::at_ms(ms).into()),
                last_bytes: 0,
                last: None,
            };
            (RoomName::new(name).unwrap(), summary)
        };
        UserRooms {
            passive: vec![room("new", SINCE_MS), room("old", SINCE_MS - 1)],
            ..UserRooms::default()
        }
    }

    #[test]
    fn a_backlog_is_served_two_at_a_time_without_waiting_for_ticks() {
        let fixture = Fixture::new(5);
        let [slow, fast] = fixture.tick().try_into().unwrap();
        assert!(fixture.tick().is_empty());
        let mut served = vec![listed_user(&slow)];
        let mut next = Some(fast);
        while let Some(round) = next {
            served.push(listed_user(&round));
            next = fixture.complete(round, UserRooms::default());
        }
        assert_eq!(served, ["u0", "u1", "u2", "u3", "u4"]);
        assert!(fixture.missed.is_idle());

        // One worker has stopped, and the other is still running.
        fixture.push_all();
        assert_eq!(fixture.tick().len(), 1);
    }

    #[test]
    fn a_lookup_activates_only_rooms_with_new_messages() {
        let fixture = Fixture::new(1);
        let list = Ok(Payload::new(old_and_new()));
        let activation = fixture.respond(fixture.tick().remove(0), &list).unwrap();
        let [call] = activation.commands.calls.try_into().unwrap();
        assert_eq!(call.decode::<ActivateRoom>().unwrap().room.as_str(), "new");
    }

    #[test]
    fn every_kind_of_failure_is_retried_after_a_growing_delay() {
        let partial = UserRooms {
            is_partial: true,
            ..UserRooms::default()
        };
        let mut fixture = Fixture::new(1);
        for (list, delay_secs) in [
            (Err(Outcome::Unreachable), 2),
            (Ok(Payload::new(partial)), 4),
            (Ok(Payload::new(old_and_new())), 8),
        ] {
            let activation = fixture.respond(fixture.tick().remove(0), &list).unwrap();
            let next = fixture.respond(activation, &Err(Outcome::Unreachable));
            assert!(next.is_none());
            fixture.node.now += Duration::from_secs(delay_secs - 1);
            assert!(fixture.tick().is_empty());
            fixture.node.now += Duration::from_secs(1);
        }
        fixture.complete(fixture.tick().remove(0), old_and_new());
        assert!(fixture.missed.is_idle());
    }

    #[test]
    fn a_new_lookup_replaces_one_that_is_waiting_to_be_retried() {
        let fixture = Fixture::new(1);
        let failure = Err(Outcome::Unreachable);
        let activation = fixture.respond(fixture.tick().remove(0), &failure).unwrap();
        fixture.respond(activation, &failure);
        assert!(fixture.tick().is_empty());
        fixture.push_all();
        assert_eq!(fixture.tick().len(), 1);
        assert!(fixture.missed.is_idle());
    }

    #[test]
    fn a_session_has_one_waiting_lookup_and_none_once_it_has_closed() {
        let mut fixture = Fixture::new(3);
        fixture.node.now += Duration::from_secs(1);
        fixture.push_all();
        drop(fixture.sessions.remove(0));
        fixture.sessions[0].reject(ErrorCode::RateLimited, "", CloseCode::TryLater);
        let [round] = fixture.tick().try_into().unwrap();
        assert_eq!(listed_user(&round), "u2");
        assert!(fixture.missed.is_idle());

        // A running lookup may have read the list before the session registered again.
        fixture.push_all();
        assert!(fixture.complete(round, UserRooms::default()).is_some());
    }
}
