//! The calls of backends that change members, on the node that was called.
//!
//! Each calls its `done` exactly once, within twice `--request-timeout`, and under no lock.

use crate::error::{ErrorCode, Outcome, Refusal};
use crate::id::{RoomName, UserId};
use crate::link::conversations::{Step, StepAnswer, StepResult};
use crate::protocol::conversation::MemberUpdate;
use crate::router::Router;
use crate::store::{MessageKey, Version};

const NOT_CONFIRMED: &str = "too few nodes have confirmed the change in time; it may have happened all the same, so repeat the call";

impl Router {
    /// Adds and removes members of a room. `done` gets their number once the room, the indexes of the users and their open
    /// sessions have the change. A refusal for a limit or for memory has changed nothing.
    pub fn update_members(
        &self,
        room: RoomName,
        update: MemberUpdate,
        done: impl FnOnce(Result<u64, Refusal>) + Send + 'static,
    ) {
        let deadline = self.round_deadline();
        let reserve = |user: &UserId| Step::Reserve {
            user: user.clone(),
            room: room.clone(),
        };
        let steps = update.added().iter().map(reserve).collect();
        self.begin_round(steps, deadline, move |router, results| {
            let (mut held, mut above, mut refusal) = (Vec::new(), Version::default(), None);
            for (user, result) in update.added().iter().zip(results) {
                if let Ok(StepAnswer::Version(version)) = result {
                    held.push(user.clone());
                    above = above.max(version);
                } else if refusal.is_none() {
                    refusal = Some(router.reservation_refused(user, &result));
                }
            }
            if let Some(refusal) = refusal {
                return router.release(&room, held, refusal, done);
            }
            let removes = !update.removed().is_empty();
            let step = Step::Update {
                room: room.clone(),
                update: Box::new(update),
                above,
            };
            router.begin_step(step, deadline, move |router, result| match result {
                Ok(StepAnswer::Count(members)) => done(Ok(members)),
                // The room may have the members, whose places must stay until their indexes are written.
                Err(Outcome::Unknown) if !removes => {
                    done(Err(Refusal::new(ErrorCode::Unknown, NOT_CONFIRMED)));
                }
                Err(Outcome::Unknown) => done(Err(router.change_refused(&result))),
                _ => router.release(&room, held, router.change_refused(&result), done),
            });
        });
        self.run_jobs();
    }

    /// Erases the messages and the members of a room. `done` gets the number of the messages. A repeat with the same `id`
    /// erases nothing.
    pub fn erase_room(
        &self,
        room: RoomName,
        id: Option<MessageKey>,
        done: impl FnOnce(Result<u64, Refusal>) + Send + 'static,
    ) {
        self.begin_step(
            Step::EraseRoom { room, id },
            self.round_deadline(),
            |router, result| {
                done(match result {
                    Ok(StepAnswer::Count(messages)) => Ok(messages),
                    _ => Err(router.change_refused(&result)),
                });
            },
        );
        self.run_jobs();
    }

    /// Ends all memberships of a user, also those that the user's index lacks. A repeat with the same `id` ends
    /// none that has begun since.
    pub fn erase_memberships(
        &self,
        user: UserId,
        id: Option<MessageKey>,
        done: impl FnOnce(Result<(), Refusal>) + Send + 'static,
    ) {
        self.begin_step(
            Step::EraseUser { user, id },
            self.round_deadline(),
            |router, result| {
                done(match result {
                    Ok(_) => Ok(()),
                    Err(_) => Err(router.change_refused(&result)),
                });
            },
        );
        self.run_jobs();
    }

    /// Gives back the places of a refused call, before the caller learns of it and perhaps needs them for another.
    fn release(
        &self,
        room: &RoomName,
        users: Vec<UserId>,
        refusal: Refusal,
        done: impl FnOnce(Result<u64, Refusal>) + Send + 'static,
    ) {
        let release = |user| Step::Release {
            user,
            room: room.clone(),
        };
        // A place that is not given back expires.
        let steps = users.into_iter().map(release).collect();
        self.begin_round(steps, self.short_deadline(), |_, _| done(Err(refusal)));
    }

    fn reservation_refused(&self, user: &UserId, result: &StepResult) -> Refusal {
        match result {
            Err(Outcome::TooMany) => {
                self.counters.members_over_limit.add();
                let max = self.rooms_per_user_max();
                let message = format!(
                    "{user} is a member of {max} rooms, the most that --max-rooms-per-user allows"
                );
                Refusal::new(ErrorCode::TooLarge, message)
            }
            Err(Outcome::NodeFull) => self.change_refused(result),
            _ => {
                let message = format!(
                    "the node that owns {user}, or enough nodes for its copies, did not answer; nothing has changed"
                );
                Refusal::new(ErrorCode::Unreachable, message)
            }
        }
    }

    fn change_refused(&self, result: &StepResult) -> Refusal {
        match result {
            Err(Outcome::TooMany) => {
                self.counters.members_over_limit.add();
                let max = self.config.streams.room_members_max;
                let message = format!(
                    "the room would have more than {max} members, the most that --max-room-members allows"
                );
                Refusal::new(ErrorCode::TooLarge, message)
            }
            Err(Outcome::NodeFull) => {
                self.counters.members_over_limit.add();
                Refusal::new(
                    ErrorCode::InboxFull,
                    "a node has no memory left; nothing has changed",
                )
            }
            _ => Refusal::new(ErrorCode::Unreachable, NOT_CONFIRMED),
        }
    }
}
