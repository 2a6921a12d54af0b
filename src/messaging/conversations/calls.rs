//! Conversation calls, each implemented as a state machine that advances one round at a time.
//!
//! A *round* is a set of steps that are sent to their owners together. `Call::begin` returns the
//! first round, along with a `Stage` that holds the call's state. When the results arrive,
//! `Stage::advance` either returns the next round or responds to the caller.
//!
//! Most calls need a single round. The exceptions are:
//!
//! - Updating members: `Reserving`, then `Updating`. If either is rejected, `Releasing` frees the
//!   reserved slots.
//! - Listing rooms: `ReadingIndex` (unless the caller named the rooms), `Summarizing`, then
//!   `Filling`. See `lists`.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::error::{ErrorCode, Outcome, Rejection};
use ringpost_base::id::{RoomName, UserId};
use ringpost_chat::{Data, MessageKey, Position, Prefs, Version};
use ringpost_protocol::client::conversation::{
    Conversations, MemberPage, MemberUpdate, MembersQuery, RoomSelection,
};
use ringpost_protocol::link::conversations::{Step, StepOutput, StepResult};

use super::lists::{self, Chosen};
use crate::auth::access::{Action, Decision, Subject};
use crate::auth::login::SessionClaims;
use crate::subsystem::{Caller, Context};

/// Timeout for a round whose caller can tolerate missing results.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout after which a room list reports a room as unavailable, even though its partition is not
/// known to be. It is longer than a failover, because that is exactly when a dead node's users
/// request their lists.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(5);

const NOT_CONFIRMED: &str = "too few nodes confirmed the change in time; it may still have been applied, so retry the request";

/// Receives a call's result.
type Done<T> = Caller<Result<T, Rejection>>;

/// A conversation operation requested by a backend or a client. The last field of each variant
/// receives the result.
#[derive(Debug)]
pub enum Call {
    /// Adds and removes members. Completes with the member count once the room, the users' indexes
    /// and their open sessions all reflect the change. If the call is rejected for a limit or for
    /// lack of memory, nothing has changed.
    UpdateMembers(RoomName, MemberUpdate, Done<u64>),
    /// Erases a room's messages and members. Completes with the number of messages erased. A retry
    /// with the same key erases nothing.
    EraseRoom(RoomName, Option<MessageKey>, Done<u64>),
    /// Ends all of a user's memberships, including any that are missing from the user's index. A
    /// retry with the same key does not affect memberships added since.
    EraseMemberships(UserId, Option<MessageKey>, Done<()>),
    /// Lists a room's members. A client must be a member itself. For a backend, the [`Requester`]
    /// is `None`.
    ListMembers(RoomName, MembersQuery, Option<Requester>, Done<MemberPage>),
    /// Lists a user's rooms. A client sees a room's last message only if the access rules allow it.
    ListRooms(
        UserId,
        RoomSelection,
        Option<Requester>,
        Done<Conversations>,
    ),
    /// Reads the data of a room that has members.
    ReadData(RoomName, Done<Data>),
    /// Reads a member's settings.
    ReadPrefs(RoomName, UserId, Done<Prefs>),
    /// Moves a member's read position. Completes with the number of replicas that have stored it.
    MarkRead(RoomName, Option<Position>, Requester, Done<u8>),
}

/// The client making a call.
#[derive(Debug)]
pub struct Requester {
    pub(super) user: UserId,
    pub(super) claims: Option<Arc<SessionClaims>>,
}

impl Requester {
    /// Returns an error for the first of `actions` that a rule restricts to `nobody`. Membership
    /// does not override such a rule.
    fn blanket_denial(&self, ctx: &Context<'_>, actions: &[Action<'_>]) -> Option<Rejection> {
        let access = ctx.access.load();
        let subject = Subject::new(&self.user, self.claims.as_deref());
        let mut decisions = actions
            .iter()
            .map(|action| access.decide(&subject, *action));
        let decision = decisions.find(Decision::is_for_nobody)?;
        Some(Rejection::new(ErrorCode::NotAllowed, decision.to_string()))
    }
}

/// The steps that a call needs next.
pub struct NextRound {
    pub steps: Vec<Step>,
    pub deadline: Duration,
    pub stage: Stage,
}

/// A call that is waiting for a round's results.
#[derive(Debug)]
pub enum Stage {
    /// Reserving a room slot for each added user. The update that follows shares this deadline.
    Reserving(RoomName, MemberUpdate, Duration, Done<u64>),
    Updating {
        room: RoomName,
        /// The users whose slots are reserved.
        reserved: Vec<UserId>,
        removes: bool,
        done: Done<u64>,
    },
    /// Releasing a rejected call's slots. This happens before responding, since the caller may need
    /// them for its next call.
    Releasing(Rejection, Done<u64>),
    ErasingRoom(Done<u64>),
    ErasingMemberships(Done<()>),
    ListingMembers(Done<MemberPage>),
    ReadingIndex(RoomList),
    /// Fetching a summary of each of these rooms, without the last message.
    Summarizing(RoomList, Vec<RoomName>),
    /// Fetching full summaries of the rooms chosen for the page.
    Filling(Conversations, Vec<Chosen>, Done<Conversations>),
    ReadingData(Done<Data>),
    ReadingPrefs(Done<Prefs>),
    MarkingRead(Done<u8>),
}

#[derive(Debug)]
pub struct RoomList {
    user: UserId,
    selection: RoomSelection,
    requester: Option<Requester>,
    done: Done<Conversations>,
}

impl Call {
    /// Returns the first round, or `None` if the call was rejected immediately.
    pub fn begin(self, ctx: &Context<'_>) -> Option<NextRound> {
        let deadline = ctx.deadline();
        let (steps, stage) = match self {
            Self::UpdateMembers(room, update, done) => {
                let reserve = |user: &UserId| Step::Reserve {
                    user: user.clone(),
                    room: room.clone(),
                };
                let steps = update.added().iter().map(reserve).collect();
                (steps, Stage::Reserving(room, update, deadline, done))
            }
            Self::EraseRoom(room, id, done) => {
                (vec![Step::EraseRoom { room, id }], Stage::ErasingRoom(done))
            }
            Self::EraseMemberships(user, id, done) => (
                vec![Step::EraseUser { user, id }],
                Stage::ErasingMemberships(done),
            ),
            Self::ListMembers(room, query, requester, done) => {
                let presence = Action::RoomPresence {
                    room: &room,
                    is_subscriber: true,
                };
                let actions = [Action::Join(&room), presence];
                if let Some(rejection) = requester
                    .as_ref()
                    .and_then(|requester| requester.blanket_denial(ctx, &actions))
                {
                    ctx.counters.not_allowed.inc();
                    return complete(done, Err(rejection));
                }
                let user = requester.map(|requester| requester.user);
                (
                    vec![Step::Members {
                        room,
                        requester: user,
                        query,
                    }],
                    Stage::ListingMembers(done),
                )
            }
            Self::ListRooms(user, selection, requester, done) => {
                let list = RoomList {
                    user,
                    selection,
                    requester,
                    done,
                };
                if let RoomSelection::Named(rooms) = &list.selection {
                    let rooms = rooms.clone();
                    return Some(list.summarize(ctx, rooms));
                }
                let steps = vec![Step::Rooms(list.user.clone())];
                (steps, Stage::ReadingIndex(list))
            }
            Self::ReadData(room, done) => (vec![Step::Data(room)], Stage::ReadingData(done)),
            Self::ReadPrefs(room, user, done) => {
                let step = Step::Summary {
                    room,
                    user,
                    wants_last: false,
                    wants_data: true,
                };
                (vec![step], Stage::ReadingPrefs(done))
            }
            Self::MarkRead(room, position, requester, done) => {
                if let Some(rejection) = requester.blanket_denial(ctx, &[Action::Join(&room)]) {
                    ctx.counters.not_allowed.inc();
                    return complete(done, Err(rejection));
                }
                let user = requester.user;
                (
                    vec![Step::Read {
                        room,
                        user,
                        position,
                    }],
                    Stage::MarkingRead(done),
                )
            }
        };
        Some(NextRound {
            steps,
            deadline,
            stage,
        })
    }
}

impl Stage {
    /// Handles a round's results, one per step. Returns the next round, or `None` if the call has
    /// completed.
    pub fn advance(self, ctx: &Context<'_>, mut results: Vec<StepResult>) -> Option<NextRound> {
        let mut single_result = || results.pop().expect("each step has a result");
        match self {
            Self::Reserving(room, update, deadline, done) => {
                Some(update_room(ctx, room, update, deadline, results, done))
            }
            Self::Updating {
                room,
                reserved,
                removes,
                done,
            } => match single_result() {
                Ok(StepOutput::Count(members)) => complete(done, Ok(members)),
                // The members may have been added, so their slots must stay reserved until their
                // indexes are written.
                Err(Outcome::Unknown) if !removes => {
                    complete(done, Err(Rejection::new(ErrorCode::Unknown, NOT_CONFIRMED)))
                }
                result @ Err(Outcome::Unknown) => {
                    complete(done, Err(change_rejected(ctx, &result)))
                }
                result => Some(release(
                    ctx,
                    &room,
                    reserved,
                    change_rejected(ctx, &result),
                    done,
                )),
            },
            Self::Releasing(rejection, done) => complete(done, Err(rejection)),
            Self::ErasingRoom(done) => match single_result() {
                Ok(StepOutput::Count(messages)) => complete(done, Ok(messages)),
                result => complete(done, Err(change_rejected(ctx, &result))),
            },
            Self::ErasingMemberships(done) => match single_result() {
                Ok(_) => complete(done, Ok(())),
                result => complete(done, Err(change_rejected(ctx, &result))),
            },
            Self::ListingMembers(done) => match single_result() {
                Ok(StepOutput::Members(page)) => complete(done, Ok(page)),
                Ok(StepOutput::NotMember) => complete(done, Err(not_a_member(ctx))),
                _ => complete(
                    done,
                    Err(unreachable_error("the room's node did not respond")),
                ),
            },
            Self::ReadingIndex(list) => match single_result() {
                Ok(StepOutput::Rooms(rooms)) => Some(list.summarize(ctx, rooms)),
                _ => complete(
                    list.done,
                    Err(unreachable_error("the user's node did not respond")),
                ),
            },
            Self::Summarizing(list, rooms) => Some(list.choose(ctx, rooms, results)),
            Self::Filling(page, chosen, done) => {
                let page = lists::fill(page, chosen.into_iter().zip(results));
                ctx.counters
                    .rooms_unavailable
                    .inc_by(page.unavailable.len() as u64);
                complete(done, Ok(page))
            }
            Self::ReadingData(done) => match single_result() {
                Ok(StepOutput::Data(data)) => complete(done, Ok(data)),
                result => complete(done, Err(read_rejected(&result, "the room has no members"))),
            },
            Self::ReadingPrefs(done) => match single_result() {
                Ok(StepOutput::Summary(summary)) => complete(done, Ok(summary.prefs)),
                result => complete(
                    done,
                    Err(read_rejected(
                        &result,
                        "the user is not a member of the room",
                    )),
                ),
            },
            Self::MarkingRead(done) => complete(done, mark_read_result(ctx, &single_result())),
        }
    }
}

impl RoomList {
    /// Requests the counts and sort keys of these rooms.
    fn summarize(self, ctx: &Context<'_>, rooms: Vec<RoomName>) -> NextRound {
        let steps = rooms.iter().map(|room| lists::summary(room, &self.user));
        NextRound {
            steps: steps.collect(),
            deadline: deadline_within(ctx, SUMMARY_TIMEOUT),
            stage: Stage::Summarizing(self, rooms),
        }
    }

    /// Chooses the page's rooms based on all summaries, and requests their last messages.
    fn choose(
        self,
        ctx: &Context<'_>,
        rooms: Vec<RoomName>,
        summaries: Vec<StepResult>,
    ) -> NextRound {
        let shows_last = |room: &RoomName| {
            let history = Action::History {
                room,
                is_subscriber: true,
            };
            let actions = [Action::Join(room), history];
            self.requester
                .as_ref()
                .is_none_or(|requester| requester.blanket_denial(ctx, &actions).is_none())
        };
        let (page, chosen) = lists::choose(
            rooms.into_iter().zip(summaries),
            &self.selection,
            shows_last,
        );
        NextRound {
            steps: chosen.iter().map(|room| room.summary(&self.user)).collect(),
            deadline: deadline_within(ctx, SUMMARY_TIMEOUT),
            stage: Stage::Filling(page, chosen, self.done),
        }
    }
}

/// Returns the deadline for a round starting now, capped at `time`.
pub(super) fn deadline_within(ctx: &Context<'_>, time: Duration) -> Duration {
    ctx.deadline().min(ctx.now + time)
}

fn complete<T>(done: Done<T>, result: Result<T, Rejection>) -> Option<NextRound> {
    done.respond(result);
    None
}

/// Returns the round that updates the room if every added user got a slot, or else the round that
/// releases the slots.
fn update_room(
    ctx: &Context<'_>,
    room: RoomName,
    update: MemberUpdate,
    deadline: Duration,
    results: Vec<StepResult>,
    done: Done<u64>,
) -> NextRound {
    let mut reserved = Vec::new();
    let mut above = Version::default();
    let mut rejection = None;
    for (user, result) in update.added().iter().zip(results) {
        if let Ok(StepOutput::Version(version)) = result {
            reserved.push(user.clone());
            above = above.max(version);
        } else if rejection.is_none() {
            rejection = Some(reservation_rejected(ctx, user, &result));
        }
    }
    if let Some(rejection) = rejection {
        return release(ctx, &room, reserved, rejection, done);
    }
    let removes = !update.removed().is_empty();
    let step = Step::Update {
        room: room.clone(),
        update: Box::new(update),
        above,
    };
    NextRound {
        steps: vec![step],
        deadline,
        stage: Stage::Updating {
            room,
            reserved,
            removes,
            done,
        },
    }
}

fn release(
    ctx: &Context<'_>,
    room: &RoomName,
    users: Vec<UserId>,
    rejection: Rejection,
    done: Done<u64>,
) -> NextRound {
    let release = |user| Step::Release {
        user,
        room: room.clone(),
    };
    NextRound {
        steps: users.into_iter().map(release).collect(),
        // A slot that is not released expires on its own.
        deadline: deadline_within(ctx, SHORT_TIMEOUT),
        stage: Stage::Releasing(rejection, done),
    }
}

fn mark_read_result(ctx: &Context<'_>, result: &StepResult) -> Result<u8, Rejection> {
    match *result {
        Ok(StepOutput::Count(copies)) => Ok(u8::try_from(copies).unwrap_or(u8::MAX)),
        Ok(StepOutput::NotMember) => Err(not_a_member(ctx)),
        Ok(StepOutput::UnknownPosition) => Err(Rejection::new(
            ErrorCode::BadRequest,
            "the room has no such position",
        )),
        Err(Outcome::Unknown) => Err(ErrorCode::Unknown.into()),
        _ => Err(unreachable_error(
            "the room's owner did not respond, or too few of its replicas did",
        )),
    }
}

fn reservation_rejected(ctx: &Context<'_>, user: &UserId, result: &StepResult) -> Rejection {
    match result {
        Err(Outcome::TooMany) => {
            ctx.counters.members_over_limit.inc();
            let max = ctx.settings.room.per_user_max;
            let message = format!(
                "{user} is a member of {max} rooms, the most that --max-rooms-per-user allows"
            );
            Rejection::new(ErrorCode::TooLarge, message)
        }
        Err(Outcome::NodeFull) => change_rejected(ctx, result),
        _ => {
            let message = format!(
                "the node that owns {user} did not respond, or too few replicas did; nothing has changed"
            );
            Rejection::new(ErrorCode::Unreachable, message)
        }
    }
}

fn change_rejected(ctx: &Context<'_>, result: &StepResult) -> Rejection {
    match result {
        Err(Outcome::TooMany) => {
            ctx.counters.members_over_limit.inc();
            let max = ctx.config.room_members_max;
            let message = format!(
                "the room would have more than {max} members, the most that --max-room-members allows"
            );
            Rejection::new(ErrorCode::TooLarge, message)
        }
        Err(Outcome::NodeFull) => {
            ctx.counters.members_over_limit.inc();
            Rejection::new(
                ErrorCode::InboxFull,
                "a node has no memory left; nothing has changed",
            )
        }
        _ => unreachable_error(NOT_CONFIRMED),
    }
}

/// Returns the error for a members-only request from a non-member, and counts it.
fn not_a_member(ctx: &Context<'_>) -> Rejection {
    ctx.counters.not_allowed.inc();
    Rejection::new(ErrorCode::NotAllowed, "you are not a member of this room")
}

/// Returns the error for a failed read of member data. `missing` is the message to use if the
/// membership does not exist.
fn read_rejected(result: &StepResult, missing: &'static str) -> Rejection {
    match result {
        Ok(_) => Rejection::new(ErrorCode::NotFound, missing),
        Err(_) => unreachable_error("the room's node did not respond"),
    }
}

fn unreachable_error(message: &'static str) -> Rejection {
    Rejection::new(ErrorCode::Unreachable, message)
}
