//! The conversation [workflows](super::workflow) that backends and clients can start, and the errors
//! that they report.

use std::sync::Arc;
use std::time::Duration;

use ringpost_chat::Offset;
use ringpost_chat::features::erasure::{EraseRoom, EraseUser};
use ringpost_chat::features::members::{ListMembers, MemberPage, MembersQuery, UpdateMembers};
use ringpost_chat::features::passivation::RequestPassivation;
use ringpost_chat::features::read_positions::MarkRead;
use ringpost_chat::features::room_data::ReadRoomData;
use ringpost_chat::features::room_index::Unindex;
use ringpost_chat::features::room_index::{Release, Reserve};
use ringpost_chat::features::summary::{Summarize, Summary};
use ringpost_chat::{Command, Data, Grant, MessageKey, Position, Prefs, Sequence, Version};
use ringpost_common::error::{ErrorCode, Outcome, Rejection};
use ringpost_common::id::{RoomName, SessionId, UserId};
use ringpost_protocol::client::conversation::MemberUpdate;

use super::workflow::{Round, Workflow};
use crate::auth::access::{Action, Decision, Subject};
use crate::auth::login::SessionClaims;
use crate::subsystem::{Caller, Context};

/// Timeout for a round whose caller can tolerate missing results.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

const NOT_CONFIRMED: &str = "too few nodes confirmed the change in time, or the archive is unavailable; it may still have been applied, so retry the request";

const NO_RESPONSE: &str = "the room's node, or the archive, did not respond";

/// Receives a workflow's result.
pub type Done<T> = Caller<Result<T, Rejection>>;

/// The client making a request.
#[derive(Debug)]
pub struct Requester {
    pub(super) user: UserId,
    pub(super) claims: Option<Arc<SessionClaims>>,
    pub(super) session: Option<SessionId>,
}

impl Requester {
    /// Creates a requester that has no session.
    pub fn new(user: UserId, claims: Option<Arc<SessionClaims>>) -> Self {
        Self {
            user,
            claims,
            session: None,
        }
    }

    /// Returns an error for the first of `actions` that a rule restricts to `nobody`. Membership
    /// does not override such a rule.
    pub(super) fn blanket_denial(
        &self,
        ctx: &Context<'_>,
        actions: &[Action<'_>],
    ) -> Option<Rejection> {
        let access = ctx.access.load();
        let subject = Subject::new(&self.user, self.claims.as_deref());
        let mut decisions = actions
            .iter()
            .flat_map(|action| access.decisions(&subject, *action));
        let decision = decisions.find(Decision::is_for_nobody)?;
        Some(Rejection::new(ErrorCode::NotAllowed, decision.to_string()))
    }
}

/// Returns the workflow that runs a single command. `reject` converts a failure into an error for
/// the caller, and is [`rejection`] unless the command needs errors of its own.
pub fn run<C: Command>(
    command: C,
    reject: fn(&Context<'_>, Outcome) -> Rejection,
    done: Done<C::Reply>,
) -> Workflow {
    Workflow::new(move |ctx| {
        Some(Round::one(command, ctx.deadline(), move |ctx, result| {
            complete(done, result.map_err(|outcome| reject(ctx, outcome)))
        }))
    })
}

/// Like [`run`], but first rejects a client for whom `deny` returns an error.
fn run_for<C: Command>(
    requester: Option<Requester>,
    deny: impl FnOnce(&Context<'_>, &Requester) -> Option<Rejection> + Send + Sync + 'static,
    command: C,
    reject: fn(&Context<'_>, Outcome) -> Rejection,
    done: Done<C::Reply>,
) -> Workflow {
    Workflow::new(move |ctx| {
        if let Some(denial) = requester.and_then(|requester| deny(ctx, &requester)) {
            ctx.counters.not_allowed.inc();
            return complete(done, Err(denial));
        }
        run(command, reject, done).advance(ctx)
    })
}

/// Adds and removes members. Completes with the member count once the room, the users' indexes and
/// their open sessions all reflect the change. If the update is rejected for a limit or for lack of
/// memory, nothing has changed.
///
/// The first round reserves a room slot for each added user, and the second updates the room. If
/// either is rejected, a third releases the slots.
pub fn update_members(room: RoomName, update: MemberUpdate, done: Done<u64>) -> Workflow {
    Workflow::new(move |ctx| {
        let deadline = ctx.deadline();
        let reserve = |user: &UserId| Reserve {
            user: user.clone(),
            room: room.clone(),
        };
        let reservations: Vec<_> = update.added().iter().map(reserve).collect();
        Some(Round::all(reservations, deadline, move |ctx, results| {
            let mut reserved = Vec::new();
            let mut above = Version::default();
            let mut rejection = None;
            for (user, result) in update.added().iter().zip(results) {
                match result {
                    Ok(version) => {
                        reserved.push(user.clone());
                        above = above.max(version);
                    }
                    Err(outcome) => {
                        _ = rejection
                            .get_or_insert_with(|| reservation_rejected(ctx, user, outcome));
                    }
                }
            }
            if let Some(rejection) = rejection {
                return Some(release(ctx, &room, reserved, rejection, done));
            }
            let options = update.options();
            let grant = Grant {
                permissions: options.permissions,
                hides_history: options.history.map(|shows| !shows),
                data: options.data.clone(),
            };
            let remove = update.removed().to_vec();
            Some(update_room(
                UpdateMembers {
                    room,
                    add: reserved,
                    grant,
                    remove,
                    above,
                },
                deadline,
                done,
            ))
        }))
    })
}

fn update_room(update: UpdateMembers, deadline: Duration, done: Done<u64>) -> Round {
    Round::one(update.clone(), deadline, move |ctx, result| match result {
        Ok(members) => complete(done, Ok(members)),
        // The members may have been added, so their slots must stay reserved until their indexes
        // are written.
        Err(Outcome::Unknown) if update.remove.is_empty() => {
            complete(done, Err(Rejection::new(ErrorCode::Unknown, NOT_CONFIRMED)))
        }
        Err(Outcome::Unknown) => complete(done, Err(unreachable_error(NOT_CONFIRMED))),
        Err(outcome) => Some(release(
            ctx,
            &update.room,
            update.add,
            change_rejected(ctx, outcome),
            done,
        )),
    })
}

/// Releases a rejected update's slots. This precedes the response, because the caller may need the
/// slots for its next request.
fn release(
    ctx: &Context<'_>,
    room: &RoomName,
    users: Vec<UserId>,
    rejection: Rejection,
    done: Done<u64>,
) -> Round {
    let releases = users.into_iter().map(|user| Release {
        user,
        room: room.clone(),
    });
    // A slot that is not released expires on its own.
    Round::all(releases, deadline_within(ctx, SHORT_TIMEOUT), |_, _| {
        complete(done, Err(rejection))
    })
}

/// Erases a room's messages and members. Completes with the number of messages erased.
pub fn erase_room(room: RoomName, id: Option<MessageKey>, done: Done<u64>) -> Workflow {
    run(EraseRoom { room, id }, change_rejected, done)
}

/// Ends all of a user's memberships, including any that are missing from the user's index, and
/// deletes the user's tables.
pub fn erase_user(user: UserId, id: Option<MessageKey>, done: Done<()>) -> Workflow {
    run(EraseUser { user, id }, change_rejected, done)
}

/// Lists a room's members. A client must be a member itself. For a backend, `requester` is `None`.
pub fn list_members(
    room: RoomName,
    query: MembersQuery,
    requester: Option<Requester>,
    done: Done<MemberPage>,
) -> Workflow {
    let command = ListMembers {
        room: room.clone(),
        requester: requester.as_ref().map(|requester| requester.user.clone()),
        query,
    };
    let deny = move |ctx: &Context<'_>, requester: &Requester| {
        let presence = Action::RoomPresence {
            room: &room,
            is_subscriber: true,
        };
        requester.blanket_denial(ctx, &[Action::Join(&room), presence])
    };
    let reject = |ctx: &Context<'_>, outcome| match outcome {
        Outcome::NoMember => rejection(ctx, outcome),
        _ => unreachable_error(NO_RESPONSE),
    };
    run_for(requester, deny, command, reject, done).fail_fast()
}

/// Reads the data of a room that has members.
pub fn read_data(room: RoomName, done: Done<Data>) -> Workflow {
    run(
        ReadRoomData { room },
        |_, outcome| read_rejected(outcome, "the room is not a conversation"),
        done,
    )
}

/// Reads a member's settings.
pub fn read_prefs(room: RoomName, user: UserId, done: Done<Prefs>) -> Workflow {
    let command = Summarize {
        room,
        user,
        wants_last: false,
        wants_data: true,
    };
    let done =
        Caller::new(|result: Result<Summary, _>| done.respond(result.map(|room| room.prefs)));
    let reject =
        |_: &Context<'_>, outcome| read_rejected(outcome, "the user is not a member of the room");
    run(command, reject, done).fail_fast()
}

/// Moves a member's read position. Completes with the number of replicas that have stored it.
pub fn mark_read(
    room: RoomName,
    position: Option<Position>,
    requester: Requester,
    done: Done<u8>,
) -> Workflow {
    let command = MarkRead {
        room: room.clone(),
        user: requester.user.clone(),
        position,
    };
    let deny = move |ctx: &Context<'_>, requester: &Requester| {
        requester.blanket_denial(ctx, &[Action::Join(&room)])
    };
    let reject = |ctx: &Context<'_>, outcome| match outcome {
        Outcome::NotFound => Rejection::new(ErrorCode::BadRequest, "the room has no such position"),
        Outcome::NoMember | Outcome::Unknown => rejection(ctx, outcome),
        _ => unreachable_error("the room's owner did not respond, or too few of its replicas did"),
    };
    run_for(Some(requester), deny, command, reject, done)
}

/// Deletes a passive room from its members' indexes. An entry that this leaves behind activates the
/// room at its user's next login, and is deleted when the room is passivated again.
pub fn unindex(
    room: RoomName,
    members: Vec<UserId>,
    passivated_at: Offset,
    sequence: Sequence,
) -> Workflow {
    Workflow::new(move |ctx| {
        let commands = members.into_iter().map(|user| Unindex {
            user,
            room: room.clone(),
            passivated_at,
            sequence,
        });
        Some(Round::all(commands, ctx.deadline(), |_, _| None))
    })
}

/// Asks the owners of these rooms to passivate them.
pub fn request_passivation(rooms: Vec<RoomName>) -> Workflow {
    Workflow::new(move |ctx| {
        let commands = rooms.into_iter().map(|room| RequestPassivation { room });
        Some(Round::all(
            commands,
            deadline_within(ctx, SHORT_TIMEOUT),
            |_, _| None,
        ))
    })
}

/// Returns the deadline for a round starting now, capped at `time`.
pub(super) fn deadline_within(ctx: &Context<'_>, time: Duration) -> Duration {
    ctx.deadline().min(ctx.now + time)
}

pub(super) fn complete<T>(done: Done<T>, result: Result<T, Rejection>) -> Option<Round> {
    done.respond(result);
    None
}

/// Returns the standard error for a command that has failed with `outcome`, and counts it.
pub fn rejection(ctx: &Context<'_>, outcome: Outcome) -> Rejection {
    let counters = ctx.counters;
    let (counter, code, message) = match outcome {
        Outcome::NoMember => (
            &counters.not_allowed,
            ErrorCode::NotAllowed,
            "you are not a member of this room",
        ),
        Outcome::NotAllowed => (
            &counters.not_allowed,
            ErrorCode::NotAllowed,
            "you are not allowed to do that",
        ),
        Outcome::NotFound => (
            &counters.changes_rejected,
            ErrorCode::NotFound,
            "no such item",
        ),
        Outcome::TooMany => (
            &counters.changes_rejected,
            ErrorCode::TooLarge,
            "the maximum number of items has been reached",
        ),
        Outcome::TooLarge | Outcome::DataTooLarge => (
            &counters.changes_rejected,
            ErrorCode::TooLarge,
            "the item is too large",
        ),
        Outcome::OverNodeQuota => (
            &counters.messages_over_quota,
            ErrorCode::InboxFull,
            "your share of the node's memory is full",
        ),
        Outcome::NodeFull => (
            &counters.members_over_limit,
            ErrorCode::InboxFull,
            "a node has no memory left; nothing has changed",
        ),
        Outcome::Unknown => return ErrorCode::Unknown.into(),
        _ => return unreachable_error("the owner did not respond, or too few of its replicas did"),
    };
    counter.inc();
    Rejection::new(code, message)
}

fn reservation_rejected(ctx: &Context<'_>, user: &UserId, outcome: Outcome) -> Rejection {
    match outcome {
        Outcome::TooMany => {
            ctx.counters.members_over_limit.inc();
            let max = ctx.settings.room.per_user_max;
            let message = format!(
                "{user} is a member of {max} rooms, the most that --max-rooms-per-user allows"
            );
            Rejection::new(ErrorCode::TooLarge, message)
        }
        Outcome::NodeFull => rejection(ctx, outcome),
        _ => {
            let message = format!(
                "the node that owns {user} did not respond, or too few replicas did; nothing has changed"
            );
            Rejection::new(ErrorCode::Unreachable, message)
        }
    }
}

fn change_rejected(ctx: &Context<'_>, outcome: Outcome) -> Rejection {
    match outcome {
        Outcome::TooMany => {
            ctx.counters.members_over_limit.inc();
            let max = ctx.config.room_members_max;
            let message = format!(
                "the room would have more than {max} members, the most that --max-room-members allows"
            );
            Rejection::new(ErrorCode::TooLarge, message)
        }
        Outcome::NodeFull => rejection(ctx, outcome),
        _ => unreachable_error(NOT_CONFIRMED),
    }
}

/// Returns the error for a failed read of member data. `missing` is the message to use if the
/// membership does not exist.
fn read_rejected(outcome: Outcome, missing: &'static str) -> Rejection {
    match outcome {
        Outcome::NoMember => Rejection::new(ErrorCode::NotFound, missing),
        _ => unreachable_error(NO_RESPONSE),
    }
}

pub(super) fn unreachable_error(message: &'static str) -> Rejection {
    Rejection::new(ErrorCode::Unreachable, message)
}
