//! `ringpost access`: checks the rights of a user.

use std::path::Path;
use std::process::ExitCode;

use ringpost::id::{ANONYMOUS_PREFIX, UserId};
use ringpost_base::util::json::parse_object;
use ringpost_messaging::auth::access::{Access, AccessVerdict, Action, Rules, Subject};
use ringpost_messaging::auth::login::{SessionClaims, user_of};

use super::args::{AccessAction, AccessArgs};
use super::outcome::Failure;
use super::outcome::{CommandResult, rejected};
use super::output::print;

/// Prints the decision. Exits with 0 if the action is allowed, else with 1.
pub fn run(args: &AccessArgs) -> CommandResult {
    let (is_allowed, reason) = decide(args)?;
    print(&reason);
    Ok(ExitCode::from(u8::from(!is_allowed)))
}

fn decide(args: &AccessArgs) -> Result<(bool, String), Failure> {
    let mut access = Access::default();
    if let Some(file) = &args.rules {
        access.rules = rules(file)?;
    }
    let claims = parse_object(args.claims.as_deref().unwrap_or("{}").as_bytes())
        .map_err(|error| rejected(format!("--claims must be a JSON object: {error}")))?;
    let user =
        user_of(&claims).map_err(|error| rejected(format!("\"sub\" is no user id: {error}")))?;
    let user = user.or_else(|| {
        UserId::new(ANONYMOUS_PREFIX)
            .ok()
            .filter(|_| args.anonymous)
    });
    let user = user.ok_or_else(|| rejected("--claims needs the user as \"sub\""))?;
    let session_claims = SessionClaims::new(&claims);
    let decide = |action| access.decide(&Subject::new(&user, Some(&session_claims)), action);
    let decision = match (args.action, &args.room, &args.to) {
        (AccessAction::Join, None, _) => return Err(rejected("only rooms can be joined")),
        (AccessAction::History, None, _) => {
            return Err(rejected("users read only their own inbox"));
        }
        (AccessAction::Presence, None, Some(to)) => decide(Action::UserPresence(to)),
        (AccessAction::Send, None, Some(to)) => decide(Action::SendToUser(to)),
        (action, Some(room), _) => {
            let act = |is_subscriber| {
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
            let (member, other, join) = (act(true), act(false), decide(Action::Join(room)));
            let is_for_members =
                member.verdict == AccessVerdict::Allowed && other.verdict != AccessVerdict::Allowed;
            // A client that may join would do so first.
            match join.verdict {
                AccessVerdict::Allowed if is_for_members => {
                    return Ok((true, format!("{member}, after joining it")));
                }
                AccessVerdict::AskBackend if is_for_members => {
                    let what = if action == AccessAction::Send {
                        "send"
                    } else {
                        "do that"
                    };
                    return Ok((false, format!("{join}, and members may {what}")));
                }
                _ => other,
            }
        }
        (_, None, None) => return Err(rejected("a room or --to is required")),
    };
    Ok((
        decision.verdict == AccessVerdict::Allowed,
        decision.to_string(),
    ))
}

/// Reads a file of access rules.
pub fn rules(path: &Path) -> Result<Rules, Failure> {
    let text = std::fs::read_to_string(path);
    let text = text.map_err(|error| format!("it cannot be read ({error})"));
    let rules = text.and_then(|text| Rules::parse(&text).map_err(|error| error.to_string()));
    rules.map_err(|reason| rejected(format!("--rules = {}: {reason}", path.display())))
}
