//! Room naming conventions inherited from Centrifugo channels: private rooms, user-limited rooms
//! and namespaces.
//!
//! The restrictions apply to every protocol, so a client cannot bypass them by switching protocols.

use ringpost_common::id::UserId;

/// Prefix of a private room's name.
const PRIVATE: char = '$';
/// Separates the namespace from the rest of the name.
const NAMESPACE_END: char = ':';
/// Introduces the list of allowed users. At the start of a channel name, it denotes an inbox
/// instead.
const USERS: char = '#';

/// Why a room's name overrides an `anyone`, `public` or `backend` rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Restriction {
    #[error("a room whose name begins with $ is private")]
    Private,
    #[error("the room is limited to the users listed after the # in its name")]
    OtherUsers,
}

/// Returns the restriction that keeps `user` out of `room`, if any. `$name` is private, and
/// `name#alice,bob` is limited to the users listed after the last `#`.
///
/// A name that starts with `#`, such as `#general`, is unrestricted. In the Centrifugo protocol
/// such a channel is an inbox, so these conventions do not apply to it.
pub fn restriction(room: &str, user: &UserId) -> Option<Restriction> {
    if room.starts_with(PRIVATE) {
        return Some(Restriction::Private);
    }
    let (_, users) = room
        .rsplit_once(USERS)
        .filter(|_| !room.starts_with(USERS))?;
    let is_listed = users.split(',').any(|listed| listed == user.as_str());
    (!is_listed).then_some(Restriction::OtherUsers)
}

/// Returns whether `room` is private, or limited to the users that its name lists.
pub fn is_restricted(room: &str) -> bool {
    room.starts_with(PRIVATE) || room.contains(USERS) && !room.starts_with(USERS)
}

/// Returns a private room's name without the leading `$`, or `None` if the room is not private.
pub fn strip_private_prefix(room: &str) -> Option<&str> {
    room.strip_prefix(PRIVATE)
}

/// Returns a channel's namespace, such as `chat` for both `chat:1` and `$chat:1`. An inbox channel
/// (`#USER`) never has one, even if the user ID contains a colon.
pub fn namespace(channel: &str) -> Option<&str> {
    let name = strip_private_prefix(channel).unwrap_or(channel);
    let (namespace, _) = name.split_once(NAMESPACE_END)?;
    (!namespace.is_empty() && !channel.starts_with(USERS)).then_some(namespace)
}

/// Returns whether `name` is a valid namespace.
pub fn is_namespace(name: &str) -> bool {
    is_clean(name) && namespace(&format!("{name}{NAMESPACE_END}")) == Some(name)
}

/// Returns whether a name in the rules file is not empty, and has neither whitespace around it nor
/// control characters.
pub fn is_clean(name: &str) -> bool {
    !name.is_empty() && name.trim() == name && !name.contains(char::is_control)
}
