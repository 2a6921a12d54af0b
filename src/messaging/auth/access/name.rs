//! The meaning that a room's name has by the conventions of Centrifugo's channels: private rooms, rooms for listed users,
//! and namespaces. The restrictions hold for all protocols, so that a client cannot evade them by choosing another protocol.

use ringpost_base::id::UserId;

/// Begins the name of a private room.
const PRIVATE: char = '$';
/// Ends the namespace.
const NAMESPACE_END: char = ':';
/// Begins the list of users. At the start of a channel it names an inbox instead.
const USERS: char = '#';

/// Why the values `anyone`, `public` and `backend` of a rule do not open a room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Restriction {
    #[error("a room whose name begins with $ is private")]
    Private,
    #[error("the room is for the users behind the # in its name")]
    OtherUsers,
}

/// Returns what keeps a user out of a room: `$name` is private, and `name#alice,bob` is for the users behind the last `#`.
///
/// A name that begins with `#`, such as `#general`, is not restricted. In
/// Centrifugo's protocol such a channel is an inbox, so its conventions do not apply.
pub fn restriction(room: &str, user: &UserId) -> Option<Restriction> {
    if room.starts_with(PRIVATE) {
        return Some(Restriction::Private);
    }
    let (_, users) = room
        .rsplit_once(USERS)
        .filter(|_| !room.starts_with(USERS))?;
    let is_named = users.split(',').any(|listed| listed == user.as_str());
    (!is_named).then_some(Restriction::OtherUsers)
}

/// Returns the name of a private room without its `$`, or `None` for another room.
pub fn of_private(room: &str) -> Option<&str> {
    room.strip_prefix(PRIVATE)
}

/// Returns the namespace of a channel, such as `chat` of `chat:1` and of `$chat:1`. The inbox `#USER` has none, whatever
/// the user's id is.
pub fn namespace(channel: &str) -> Option<&str> {
    let name = of_private(channel).unwrap_or(channel);
    let (namespace, _) = name.split_once(NAMESPACE_END)?;
    (!namespace.is_empty() && !channel.starts_with(USERS)).then_some(namespace)
}

/// Returns whether a channel can have this namespace.
pub fn is_namespace(name: &str) -> bool {
    namespace(&format!("{name}{NAMESPACE_END}")) == Some(name)
}
