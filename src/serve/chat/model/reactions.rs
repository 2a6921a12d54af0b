//! The set of reactions to one message. See [`crate::features::reactions`] for how it is modified.

use std::fmt;
use std::sync::Arc;

use indexmap::IndexMap;
use ringpost_common::error::Outcome;
use ringpost_common::id::UserId;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer as _, Serialize};
use utoipa::ToSchema;

use super::limits::{Author, name_heap_bytes};
use super::version::Version;

pub const REACTION_NAME_BYTES_MAX: usize = 64;
/// Maximum number of distinct reaction names per message.
const NAMES_MAX: usize = 20;
/// Maximum number of reactions per user and message.
const PER_USER_MAX: usize = 5;
/// Maximum number of reactions per message. They are sent as a unit to replicas and the archive.
const TOTAL_MAX: usize = 20_000;
/// Number of users listed for each name in a summary.
const SHOWN_USERS: usize = 20;
/// Memory overhead per name, excluding its text and its users.
const GROUP_BYTES: usize = 320;
/// Memory used per reaction: 57 bytes in the table, plus half of that for spare capacity.
const REACTION_BYTES: usize = 88;

pub fn is_reaction_name(name: &str) -> bool {
    (1..=REACTION_NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
}

/// When a reaction was accepted, and whether a backend sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    /// A tombstone covers the reaction if its version is at least as high.
    pub version: Version,
    /// A reaction sent by a backend on a user's behalf does not count toward the user's quota.
    pub is_from_backend: bool,
}

/// One user's reaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reaction<'a> {
    pub name: &'a str,
    pub user: &'a UserId,
    pub stamp: Stamp,
}

impl Reaction<'_> {
    fn size(&self) -> usize {
        REACTION_BYTES + name_heap_bytes(self.user.as_str())
    }

    /// Returns the account to charge for the reaction, and the amount in bytes. This includes the
    /// overhead of its name, because any reaction may be the first with that name.
    pub(crate) fn charge(&self) -> (Author, usize) {
        let author = if self.stamp.is_from_backend {
            Author::BACKEND
        } else {
            Author::user(self.user.as_str())
        };
        (author, GROUP_BYTES + self.name.len() + self.size())
    }
}

/// The users who reacted to a message with the same reaction.
#[derive(Serialize, ToSchema)]
#[schema(as = Reaction)]
pub struct ReactionSummary<'a> {
    /// The total number of users.
    #[schema(value_type = u64)]
    count: usize,
    /// The first 20 users. In a page fetched by a client, this also includes the client's own user
    /// if they reacted later.
    users: Vec<&'a str>,
}

/// Users grouped by reaction name, with both names and users in insertion order. An empty set does
/// not allocate, and clones are copy-on-write.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reactions(Option<Arc<Groups>>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Groups {
    /// No group is empty.
    by_name: Vec<(Box<str>, Users)>,
    bytes: usize,
}

type Users = IndexMap<UserId, Stamp>;

impl Reactions {
    pub(crate) const NONE: Self = Self(None);

    fn groups(&self) -> &[(Box<str>, Users)] {
        self.0.as_ref().map_or(&[], |groups| &groups.by_name)
    }

    fn users(&self, name: &str) -> Option<&Users> {
        let group = self.groups().iter().find(|(own, _)| **own == *name);
        group.map(|(_, users)| users)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn count(&self) -> usize {
        self.groups().iter().map(|(_, users)| users.len()).sum()
    }

    /// Returns the memory usage, in bytes.
    pub fn size(&self) -> usize {
        self.0.as_ref().map_or(0, |groups| groups.bytes)
    }

    /// Returns all reactions, grouped by name.
    pub fn iter(&self) -> impl Iterator<Item = Reaction<'_>> {
        self.groups().iter().flat_map(|(name, users)| {
            users
                .iter()
                .map(|(user, &stamp)| Reaction { name, user, stamp })
        })
    }

    pub(crate) fn of<'a>(&'a self, user: &'a UserId) -> impl Iterator<Item = Reaction<'a>> {
        self.groups().iter().filter_map(move |(name, users)| {
            let stamp = *users.get(user)?;
            Some(Reaction { name, user, stamp })
        })
    }

    /// Returns how many users would have the reaction `name` after `user` adds or removes it, or
    /// `None` if that would have no effect.
    ///
    /// # Errors
    ///
    /// [`Outcome::TooManyReactions`] if adding it would exceed a limit.
    pub(crate) fn count_after(
        &self,
        name: &str,
        user: &UserId,
        is_on: bool,
    ) -> Result<Option<usize>, Outcome> {
        let users = self.users(name);
        let count = users.map_or(0, Users::len);
        if users.is_some_and(|users| users.contains_key(user)) == is_on {
            return Ok(None);
        }
        if !is_on {
            return Ok(Some(count - 1));
        }
        if (count == 0 && self.groups().len() >= NAMES_MAX)
            || self.of(user).count() >= PER_USER_MAX
            || self.count() >= TOTAL_MAX
        {
            return Err(Outcome::TooManyReactions);
        }
        Ok(Some(count + 1))
    }

    /// Adds a reaction unless the user already has it. This does not check limits.
    pub(crate) fn insert(&mut self, reaction: Reaction<'_>) {
        let Groups { by_name, bytes } = Arc::make_mut(self.0.get_or_insert_default());
        let known = by_name
            .iter()
            .position(|(name, _)| **name == *reaction.name);
        let index = known.unwrap_or_else(|| {
            *bytes += GROUP_BYTES + reaction.name.len();
            by_name.reserve_exact(1);
            by_name.push((reaction.name.into(), Users::with_capacity(1)));
            by_name.len() - 1
        });
        by_name[index]
            .1
            .entry(reaction.user.clone())
            .or_insert_with(|| {
                *bytes += reaction.size();
                reaction.stamp
            });
    }

    pub(crate) fn remove(&mut self, name: &str, user: &UserId) {
        let Some(groups) = &mut self.0 else { return };
        let Groups { by_name, bytes } = Arc::make_mut(groups);
        let Some(index) = by_name.iter().position(|(own, _)| **own == *name) else {
            return;
        };
        let users = &mut by_name[index].1;
        if let Some(stamp) = users.shift_remove(user) {
            *bytes -= Reaction { name, user, stamp }.size();
        }
        if users.is_empty() {
            *bytes -= GROUP_BYTES + name.len();
            by_name.remove(index);
        } else if users.len() < users.capacity() / 4 {
            users.shrink_to_fit();
        }
        self.0.take_if(|groups| groups.by_name.is_empty());
    }

    /// Returns a copy without the reactions that match `should_remove`.
    #[must_use]
    pub fn without(&self, should_remove: impl Fn(&Reaction<'_>) -> bool) -> Self {
        if !self.iter().any(|reaction| should_remove(&reaction)) {
            return self.clone();
        }
        self.iter()
            .filter(|reaction| !should_remove(reaction))
            .collect()
    }

    /// Returns the JSON to send to a reader. For each name, it lists the first [`SHOWN_USERS`]
    /// users, plus `reader` if it reacted later. The string is empty if there are no reactions.
    pub(crate) fn summary(&self, reader: Option<&UserId>) -> String {
        self.json(SHOWN_USERS, reader)
    }

    /// Like [`Self::summary`], but lists all users.
    pub fn to_json(&self) -> String {
        self.json(usize::MAX, None)
    }

    /// Parses the output of [`Self::to_json`]. `version_of` supplies the version of each user's
    /// reactions. Returns `None` if a name or user is invalid, or a limit is exceeded.
    pub fn from_json(json: &str, version_of: impl Fn(&str) -> Option<Version>) -> Option<Self> {
        let mut reader = serde_json::Deserializer::from_str(json);
        let groups = reader.deserialize_map(GroupsInOrder).ok()?;
        let mut reactions = Self::default();
        for (name, StoredGroup { users }) in &groups {
            for user in users {
                let stamp = Stamp {
                    version: version_of(user)?,
                    is_from_backend: false,
                };
                let user = &UserId::new(user).ok()?;
                let is_valid =
                    is_reaction_name(name) && reactions.count_after(name, user, true).is_ok();
                if !is_valid {
                    return None;
                }
                reactions.insert(Reaction { name, user, stamp });
            }
        }
        Some(reactions)
    }

    fn json(&self, shown: usize, reader: Option<&UserId>) -> String {
        if self.is_empty() {
            return String::new();
        }
        let groups = self.groups().iter().map(|(name, users)| {
            let later = reader.filter(|reader| users.get_index_of(*reader) >= Some(shown));
            let listed = users.keys().take(shown).chain(later);
            let count = users.len();
            let users = listed.map(UserId::as_str).collect();
            (name, ReactionSummary { count, users })
        });
        let mut json = Vec::new();
        serde::Serializer::collect_map(&mut serde_json::Serializer::new(&mut json), groups)
            .expect("strings and numbers serialize to JSON");
        String::from_utf8(json).expect("JSON is UTF-8")
    }
}

#[derive(Deserialize)]
struct StoredGroup {
    users: Vec<String>,
}

/// Deserializes a JSON object in key order, which serde's built-in maps would not preserve.
struct GroupsInOrder;

impl<'de> Visitor<'de> for GroupsInOrder {
    type Value = Vec<(String, StoredGroup)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map from reaction names to users")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect()
    }
}

impl<'a> FromIterator<Reaction<'a>> for Reactions {
    fn from_iter<I: IntoIterator<Item = Reaction<'a>>>(all: I) -> Self {
        let mut reactions = Self::default();
        all.into_iter()
            .for_each(|reaction| reactions.insert(reaction));
        reactions
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn user(number: usize) -> UserId {
        UserId::new(&format!("u{number}")).unwrap()
    }

    fn with(all: impl Iterator<Item = (String, usize)>) -> Reactions {
        let stamp = Stamp {
            version: Version(1),
            is_from_backend: false,
        };
        let all: Vec<_> = all.map(|(name, number)| (name, user(number))).collect();
        all.iter()
            .map(|(name, user)| Reaction { name, user, stamp })
            .collect()
    }

    #[test]
    fn summary_lists_the_first_users_and_the_reader() {
        let reactions = with((0..30).map(|number| ("👍".to_owned(), number)));
        let shown = |reader| {
            let json: Value =
                serde_json::from_str(&reactions.summary(Some(&user(reader)))).unwrap();
            let users = json["👍"]["users"].as_array().unwrap();
            json!([json["👍"]["count"], users.len(), users.last()])
        };
        assert_eq!(shown(19), json!([30, 20, "u19"]));
        assert_eq!(shown(20), json!([30, 21, "u20"]));
        assert_eq!(shown(99), json!([30, 20, "u19"]));
    }

    #[test]
    fn limits_apply_to_adding_but_not_to_removing() {
        let reactions = with((0..NAMES_MAX).map(|name| (name.to_string(), name / PER_USER_MAX)));
        let count = |name, number, is_on| reactions.count_after(name, &user(number), is_on);
        assert_eq!(count("new", 9, true), Err(Outcome::TooManyReactions));
        assert_eq!(count("5", 0, true), Err(Outcome::TooManyReactions));
        assert_eq!(count("5", 9, true), Ok(Some(2)));
        assert_eq!(count("0", 0, true), Ok(None));
        assert_eq!(count("0", 0, false), Ok(Some(0)));
        assert_eq!(count("new", 0, false), Ok(None));
    }

    #[test]
    fn removed_reactions_leave_no_state() {
        let mut reactions = with((0..9).map(|number| ((number % 2).to_string(), number)));
        let odd = with((1..9).step_by(2).map(|number| ("1".to_owned(), number)));
        (0..9).for_each(|number| reactions.remove("0", &user(number)));
        assert_eq!(reactions, odd);
        (0..9).for_each(|number| reactions.remove("1", &user(number)));
        assert_eq!(reactions, Reactions::default());
    }
}
