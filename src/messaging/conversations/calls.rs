//! The calls about conversations, each as a series of rounds.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::error::{ErrorCode, Outcome, Rejection};
use ringpost_base::id::{RoomName, UserId};
use ringpost_chat::{Data, MessageKey, Position, Prefs, Version};
use ringpost_protocol::client::conversation::{
    Conversations, MemberPage, MemberUpdate, MembersQuery, RoomSelection,
};
use ringpost_protocol::link::conversations::{Step, StepAnswer, StepResult};

use super::lists::{self, Chosen};
use crate::auth::access::{Action, Decision, Subject};
use crate::auth::login::SessionClaims;
use crate::subsystem::{Caller, Context};

/// Time for a round whose caller can do without some of the results.
pub(super) const SHORT_TIME: Duration = Duration::from_secs(2);
/// Time after which a list names a room as unavailable although its partition is not known to wait for absent nodes. It outlasts
/// a failover, because the users of a dead node ask for their lists just then.
const SUMMARY_TIME: Duration = Duration::from_secs(5);

const NOT_CONFIRMED: &str = "too few nodes have confirmed the change in time; it may have happened all the same, so repeat the call";

/// Takes the result of a call.
type Done<T> = Caller<Result<T, Rejection>>;

/// A call of a backend or a client about conversations. The last field of each takes the result.
#[derive(Debug)]
pub enum Call {
    /// Adds and removes members of a room. The result is their number, once the room, the indexes of the users and their open
    /// sessions have the change. A refusal for a limit or for memory has changed nothing.
    UpdateMembers(RoomName, MemberUpdate, Done<u64>),
    /// Erases the messages and the members of a room. The result is the number of the messages. A repeat with the same key
    /// erases nothing.
    EraseRoom(RoomName, Option<MessageKey>, Done<u64>),
    /// Ends all memberships of a user, also those that the user's index lacks. A repeat with the same key ends none that has
    /// begun since.
    EraseMemberships(UserId, Option<MessageKey>, Done<()>),
    /// Lists the members of a room. A client has to be one of them; a backend is no [`Asker`].
    ListMembers(RoomName, MembersQuery, Option<Asker>, Done<MemberPage>),
    /// Lists the rooms of a user. A client sees only the last messages that the rules let it read.
    ListRooms(UserId, RoomSelection, Option<Asker>, Done<Conversations>),
    /// Reads the data of a room that has members.
    ReadData(RoomName, Done<Data>),
    /// Reads the settings of a member.
    ReadPrefs(RoomName, UserId, Done<Prefs>),
    /// Moves the read position of a member. The result is the number of its copies.
    MarkRead(RoomName, Option<Position>, Asker, Done<u8>),
}

/// The client that makes a call.
#[derive(Debug)]
pub struct Asker {
    pub(super) user: UserId,
    pub(super) claims: Option<Arc<SessionClaims>>,
}

impl Asker {
    /// Returns the refusal of the first of these actions that a rule gives to `nobody`. Being a member does not help then.
    fn closed(&self, ctx: &Context<'_>, actions: &[Action<'_>]) -> Option<Rejection> {
        let (access, subject) = (
            ctx.access.load(),
            Subject::new(&self.user, self.claims.as_deref()),
        );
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

/// A call that waits for the results of a round.
#[derive(Debug)]
pub enum Stage {
    /// Each added user gets a place among its rooms. The update has the same deadline.
    Reserving(RoomName, MemberUpdate, Duration, Done<u64>),
    Updating {
        room: RoomName,
        /// The users whose places are reserved.
        reserved: Vec<UserId>,
        removes: bool,
        done: Done<u64>,
    },
    /// The places of a refused call are given back, before the caller learns of it and perhaps needs them for another.
    Releasing(Rejection, Done<u64>),
    ErasingRoom(Done<u64>),
    ErasingMemberships(Done<()>),
    ListingMembers(Done<MemberPage>),
    ReadingIndex(RoomList),
    /// Each of these rooms is summarised without its last message.
    Summarising(RoomList, Vec<RoomName>),
    /// The rooms that were chosen for the page are summarised with theirs.
    Filling(Conversations, Vec<Chosen>, Done<Conversations>),
    ReadingData(Done<Data>),
    ReadingPrefs(Done<Prefs>),
    MarkingRead(Done<u8>),
}

#[derive(Debug)]
pub struct RoomList {
    user: UserId,
    selection: RoomSelection,
    asker: Option<Asker>,
    done: Done<Conversations>,
}

impl Call {
    /// Returns the first round, or `None` if the call is refused at once.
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
            Self::ListMembers(room, query, asker, done) => {
                let presence = Action::RoomPresence {
                    room: &room,
                    is_subscriber: true,
                };
                let actions = [Action::Join(&room), presence];
                if let Some(rejection) =
                    asker.as_ref().and_then(|asker| asker.closed(ctx, &actions))
                {
                    ctx.counters.not_allowed.inc();
                    return end(done, Err(rejection));
                }
                let asker = asker.map(|asker| asker.user);
                (
                    vec![Step::Members { room, asker, query }],
                    Stage::ListingMembers(done),
                )
            }
            Self::ListRooms(user, selection, asker, done) => {
                let list = RoomList {
                    user,
                    selection,
                    asker,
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
            Self::MarkRead(room, position, asker, done) => {
                if let Some(rejection) = asker.closed(ctx, &[Action::Join(&room)]) {
                    ctx.counters.not_allowed.inc();
                    return end(done, Err(rejection));
                }
                let user = asker.user;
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
    /// Takes the results of a round, one for each step. Returns the next round, or `None` if the caller has its result.
    pub fn advance(self, ctx: &Context<'_>, mut results: Vec<StepResult>) -> Option<NextRound> {
        let mut only = || results.pop().expect("each step has a result");
        match self {
            Self::Reserving(room, update, deadline, done) => {
                Some(update_room(ctx, (room, update, deadline), results, done))
            }
            Self::Updating {
                room,
                reserved,
                removes,
                done,
            } => match only() {
                Ok(StepAnswer::Count(members)) => end(done, Ok(members)),
                // The room may have the members, whose places must stay until their indexes are written.
                Err(Outcome::Unknown) if !removes => {
                    end(done, Err(Rejection::new(ErrorCode::Unknown, NOT_CONFIRMED)))
                }
                result @ Err(Outcome::Unknown) => end(done, Err(change_rejected(ctx, &result))),
                result => Some(release(
                    ctx,
                    &room,
                    reserved,
                    change_rejected(ctx, &result),
                    done,
                )),
            },
            Self::Releasing(rejection, done) => end(done, Err(rejection)),
            Self::ErasingRoom(done) => match only() {
                Ok(StepAnswer::Count(messages)) => end(done, Ok(messages)),
                result => end(done, Err(change_rejected(ctx, &result))),
            },
            Self::ErasingMemberships(done) => match only() {
                Ok(_) => end(done, Ok(())),
                result => end(done, Err(change_rejected(ctx, &result))),
            },
            Self::ListingMembers(done) => match only() {
                Ok(StepAnswer::Members(page)) => end(done, Ok(page)),
                Ok(StepAnswer::NotMember) => end(done, Err(not_a_member(ctx))),
                _ => end(done, Err(unanswered("the room's node did not answer"))),
            },
            Self::ReadingIndex(list) => match only() {
                Ok(StepAnswer::Rooms(rooms)) => Some(list.summarize(ctx, rooms)),
                _ => end(list.done, Err(unanswered("the user's node did not answer"))),
            },
            Self::Summarising(list, rooms) => Some(list.choose(ctx, rooms, results)),
            Self::Filling(page, chosen, done) => {
                let page = lists::fill(page, chosen.into_iter().zip(results));
                ctx.counters
                    .rooms_unavailable
                    .inc_by(page.unavailable.len() as u64);
                end(done, Ok(page))
            }
            Self::ReadingData(done) => match only() {
                Ok(StepAnswer::Data(data)) => end(done, Ok(data)),
                result => end(done, Err(read_rejected(&result, "the room has no members"))),
            },
            Self::ReadingPrefs(done) => match only() {
                Ok(StepAnswer::Summary(summary)) => end(done, Ok(summary.prefs)),
                result => end(
                    done,
                    Err(read_rejected(&result, "the user is no member of the room")),
                ),
            },
            Self::MarkingRead(done) => end(done, copies_of_read(ctx, &only())),
        }
    }
}

impl RoomList {
    /// Requests the counts and sort keys of these rooms.
    fn summarize(self, ctx: &Context<'_>, rooms: Vec<RoomName>) -> NextRound {
        let steps = rooms.iter().map(|room| lists::summary(room, &self.user));
        NextRound {
            steps: steps.collect(),
            deadline: deadline_within(ctx, SUMMARY_TIME),
            stage: Stage::Summarising(self, rooms),
        }
    }

    /// Chooses the rooms of the page from the summaries of all, and asks for their last messages.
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
            self.asker
                .as_ref()
                .is_none_or(|asker| asker.closed(ctx, &actions).is_none())
        };
        let (page, chosen) = lists::choose(
            rooms.into_iter().zip(summaries),
            &self.selection,
            shows_last,
        );
        NextRound {
            steps: chosen.iter().map(|room| room.summary(&self.user)).collect(),
            deadline: deadline_within(ctx, SUMMARY_TIME),
            stage: Stage::Filling(page, chosen, self.done),
        }
    }
}

/// Returns the deadline of a round that begins now, and may take at most `time`.
pub(super) fn deadline_within(ctx: &Context<'_>, time: Duration) -> Duration {
    ctx.deadline().min(ctx.now + time)
}

fn end<T>(done: Done<T>, result: Result<T, Rejection>) -> Option<NextRound> {
    done.answer(result);
    None
}

/// Updates the room if each added user has got its place.
fn update_room(
    ctx: &Context<'_>,
    (room, update, deadline): (RoomName, MemberUpdate, Duration),
    results: Vec<StepResult>,
    done: Done<u64>,
) -> NextRound {
    let (mut reserved, mut above, mut rejection) = (Vec::new(), Version::default(), None);
    for (user, result) in update.added().iter().zip(results) {
        if let Ok(StepAnswer::Version(version)) = result {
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
        // A place that is not given back expires.
        deadline: deadline_within(ctx, SHORT_TIME),
        stage: Stage::Releasing(rejection, done),
    }
}

fn copies_of_read(ctx: &Context<'_>, result: &StepResult) -> Result<u8, Rejection> {
    match *result {
        Ok(StepAnswer::Count(copies)) => Ok(u8::try_from(copies).unwrap_or(u8::MAX)),
        Ok(StepAnswer::NotMember) => Err(not_a_member(ctx)),
        Ok(StepAnswer::UnknownPosition) => Err(Rejection::new(
            ErrorCode::BadRequest,
            "the room has no such position",
        )),
        Err(Outcome::Unknown) => Err(ErrorCode::Unknown.into()),
        _ => Err(unanswered(
            "the room's node, or enough nodes for its copies, did not answer",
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
                "the node that owns {user}, or enough nodes for its copies, did not answer; nothing has changed"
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
        _ => unanswered(NOT_CONFIRMED),
    }
}

/// Counts and returns the refusal of a request that only a member may make.
fn not_a_member(ctx: &Context<'_>) -> Rejection {
    ctx.counters.not_allowed.inc();
    Rejection::new(ErrorCode::NotAllowed, "you are not a member of this room")
}

/// Returns the refusal of a call that reads what only members have. `missing` says who is no member.
fn read_rejected(result: &StepResult, missing: &'static str) -> Rejection {
    match result {
        Ok(_) => Rejection::new(ErrorCode::NotFound, missing),
        Err(_) => unanswered("the room's node did not answer"),
    }
}

fn unanswered(message: &'static str) -> Rejection {
    Rejection::new(ErrorCode::Unreachable, message)
}
