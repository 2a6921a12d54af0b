//! `ringpost access`: evaluates access rules for a user, without contacting a node.

use std::path::Path;
use std::process::ExitCode;

use ringpost::id::{ANONYMOUS_PREFIX, UserId};
use ringpost_base::util::json::parse_object;
use ringpost_messaging::auth::access::{Access, AccessVerdict, Action, Rules, Subject};
use ringpost_messaging::auth::login::{SessionClaims, user_of};

use super::args::{AccessAction, AccessArgs};
use crate::cli::outcome::Failure;
use crate::cli::outcome::{CommandResult, rejected};
use crate::cli::output::print;

/// Prints the decision and its reason. Exits with 0 if the action is allowed, and 1 otherwise.
pub fn run(args: &AccessArgs) -> CommandResult {
    let (is_allowed, reason) = decide(args)?;
    print(&reason);
    if is_allowed {
        Ok(ExitCode::SUCCESS)
    } else {
        Ok(ExitCode::FAILURE)
    }
}

/// Returns whether the action is allowed, along with an explanation.
fn decide(args: &AccessArgs) -> Result<(bool, String), Failure> {
    let mut access = Access::default();
    if let Some(file) = &args.rules {
        access.rules = rules(file)?;
    }
    let claims = parse_object(args.claims.as_deref().unwrap_or("{}").as_bytes())
        .map_err(|error| rejected(format!("--claims must be a JSON object: {error}")))?;
    let mut user = user_of(&claims)
        .map_err(|error| rejected(format!("\"sub\" is not a valid user ID: {error}")))?;
    if user.is_none() && args.anonymous {
        user = UserId::new(ANONYMOUS_PREFIX).ok();
    }
    let user = user.ok_or_else(|| rejected("--claims must contain the user ID as \"sub\""))?;
    let session_claims = SessionClaims::new(&claims);
    let decide = |action| access.decide(&Subject::new(&user, Some(&session_claims)), action);
    let decision = match (args.action, &args.room, &args.to) {
        (AccessAction::Join, None, _) => return Err(rejected("only rooms can be joined")),
        (AccessAction::History, None, _) => {
            return Err(rejected("users can only read their own inbox"));
        }
        (AccessAction::Presence, None, Some(to)) => decide(Action::UserPresence(to)),
        (AccessAction::Send, None, Some(to)) => decide(Action::SendToUser(to)),
        (action, Some(room), _) => {
            let decide_in_room = |is_subscriber| {
                decide(match action {
                    AccessAction::Join => Action::Join(room),
                    AccessAction::Send => Action::SendToRoom {
                        room,
                        is_subscriber,
                    },
                    AccessAction::History => Action::History {
                        room,
                        is_subscriber,
                    },
                    AccessAction::Presence => Action::RoomPresence {
                        room,
                        is_subscriber,
                    },
                })
            };
            let as_subscriber = decide_in_room(true);
            let as_outsider = decide_in_room(false);
            let join = decide(Action::Join(room));
            let requires_join = as_subscriber.verdict == AccessVerdict::Allowed
                && as_outsider.verdict != AccessVerdict::Allowed;
            // If the action requires joining the room, the outcome depends on the permission to
            // join, because a real client would join first.
            match join.verdict {
                AccessVerdict::Allowed if requires_join => {
                    return Ok((true, format!("{as_subscriber}, after joining it")));
                }
                AccessVerdict::AskBackend if requires_join => {
                    let what = if action == AccessAction::Send {
                        "send"
                    } else {
                        "do that"
                    };
                    return Ok((false, format!("{join}, and members may {what}")));
                }
                _ => as_outsider,
            }
        }
        (_, None, None) => return Err(rejected("a room or --to is required")),
    };
    Ok((
        decision.verdict == AccessVerdict::Allowed,
        decision.to_string(),
    ))
}

/// Reads and parses an access rules file.
pub fn rules(path: &Path) -> Result<Rules, Failure> {
    std::fs::read_to_string(path)
        .map_err(|error| format!("it cannot be read ({error})"))
        .and_then(|text| Rules::parse(&text).map_err(|error| error.to_string()))
        .map_err(|reason| rejected(format!("--rules = {}: {reason}", path.display())))
}
