//! Client authorization: which rooms and users a client may join, send to and look up.
//!
//! `Access::decide` authorizes a request in these steps:
//!
//! 1. The first rule that matches the room or user selects the [`Source`] of the decision. If no
//!    rule matches, the token decides, so a user whose token grants no permissions can do nothing.
//! 2. The source yields a verdict: allow, reject, or ask the backend. This module builds the
//!    callbacks to the backend and caches their responses, while the server sends them.
//! 3. If the user is a member of the room, the membership allows reading and, with write
//!    permission, sending. Only a `nobody` rule can override that.
//!
//! For example, take a rule for `news:*` with `join = "anyone"` and no `send` key. Every user may
//! join `news:sport`, but sending there takes a token claim such as `"rooms":{"news:*":"w"}`, or a
//! membership with write permission.
//!
//! An anonymous client may only do what a rule allows for `public`, or join a room for which it has
//! a subscription token. Backends and application handlers are not restricted.
//!
//! # Terms
//!
//! - The *subject* is the client that wants to act: its user, claims and membership.
//! - A *grant* is the token permission that an action would need, such as read access to one room.
//! - The *basis* of a subscription is how it came about, such as a client request or a claim.
//! - A *subscriber* is a session that has joined the room. A *member* is a user who belongs to it,
//!   whether or not they are connected.
//! - A *subscription token* is a token, signed by the backend, that admits a client to one room.

mod call;
mod lease;
mod moderation;
mod name;
mod pattern;

use std::cell::OnceCell;
use std::fmt;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::Value;

pub use self::call::parse_call_response;
pub use self::lease::{Basis, Change, Lease, Leased};
pub use self::moderation::{Check, ModerationResponse, ModerationResponseError};

use ringpost_base::config::{millis, parse_duration};
use ringpost_base::util::json::Verbatim;
use ringpost_base::util::map::Map;
use ringpost_chat::Mentions;
use ringpost_chat::{LimitRules, Millis, SendCondition, StreamLimits, WhenFull};
use ringpost_common::config::{InboxConfig, NOTHING_PUBLIC};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_protocol::client::json::objects::{self, CheckedJson};
use ringpost_protocol::client::{Qos, Recipient, SendKind, SendRequest};

use self::name::Restriction;
use super::login::{Claims, Permissions, SessionClaims};

/// The access policy for clients: the rules, plus the settings that take precedence over them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Access {
    /// The rules from the `--access` file, or empty if there is none.
    pub rules: Rules,
    /// Whether `--insecure-users` is set. Users then need no token, and may do anything except
    /// broadcast.
    pub is_open: bool,
    /// Whether `--clients-may-broadcast` is set. No rule or claim can allow sending to everyone.
    pub clients_may_broadcast: bool,
}

/// The client whose action is being authorized.
#[derive(Debug, Clone)]
pub struct Subject<'a> {
    user: &'a UserId,
    claims: Option<&'a SessionClaims>,
    /// The full claims, parsed lazily when a pattern refers to one.
    parsed: OnceCell<Claims>,
    /// The user's permissions as a member of the action's room.
    membership: Option<ringpost_chat::Permissions>,
    /// The pattern of a rule that is taken to match. See [`Rules::readings`].
    assumed: Option<&'a str>,
}

/// An operation that requires permission. `is_subscriber` indicates whether the client's session
/// has joined the room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action<'a> {
    Join(&'a RoomName),
    History {
        room: &'a RoomName,
        is_subscriber: bool,
    },
    RoomPresence {
        room: &'a RoomName,
        is_subscriber: bool,
    },
    SendToRoom {
        room: &'a RoomName,
        is_subscriber: bool,
    },
    UserPresence(&'a UserId),
    SendToUser(&'a UserId),
    SendToEveryone,
}

/// The result of checking an [`Action`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessVerdict {
    Allowed,
    Rejected,
    /// The rules delegate the decision to the backend. The caller must send it a [`Callback`].
    AskBackend,
}

/// A verdict and the reason for it. For a rejection, the `Display` output identifies the rule or
/// claim that would allow the action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decision<'a> {
    pub verdict: AccessVerdict,
    /// The action to use in a callback. Reading history counts as joining, unless the rule has a
    /// `history` key.
    pub action: Action<'a>,
    source: Source,
    /// The first matching rule.
    rule: Option<MatchedRule<'a>>,
    /// Set if the room's name (`$name` or `name#users`) overrode a rule that could admit anyone.
    restriction: Option<Restriction>,
    is_anonymous: bool,
    /// The claim that could allow the action has malformed entries.
    is_claim_malformed: bool,
    /// The session joined through the `channels` or `subs` claim, and the current token no longer
    /// lists the room.
    is_no_longer_claimed: bool,
    membership_effect: MembershipEffect,
}

/// How the user's membership affected a verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MembershipEffect {
    Nothing,
    /// Without the membership, the action would have been rejected or delegated to the backend.
    Allowed,
    /// The member has read-only access.
    Rejected,
}

/// The part of a rule that applies to an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct MatchedRule<'a> {
    /// The rule's `name` pattern.
    name: &'a str,
    /// The applicable key, such as `join` or `send`.
    key: &'static str,
    source: Source,
}

/// The token permission that an action requires, such as `"rooms":{"ticket:42":"r"}`.
struct Grant<'a> {
    is_room: bool,
    name: &'a str,
    is_write: bool,
}

impl Access {
    /// Authorizes a client request, using the first rule that matches the room or user, or the
    /// token if none does. The user's membership can change the verdict.
    pub fn decide<'a>(&'a self, subject: &Subject<'_>, action: Action<'a>) -> Decision<'a> {
        self.decide_on(Basis::Request, subject, action)
    }

    /// Returns every decision that [`Self::decide`] could make if all of the subject's claims were
    /// known. An action is allowed only if each of them allows it. See [`SessionClaims::partial`].
    pub fn decisions<'a>(&'a self, subject: &Subject<'a>, action: Action<'a>) -> Vec<Decision<'a>> {
        let readings = self.rules.readings(subject, action.grant());
        readings.map(|it| self.decide(&it, action)).collect()
    }

    /// Returns whether a rule bars everyone from joining `room`, including its members.
    pub fn is_closed(&self, subject: &Subject<'_>, room: &RoomName) -> bool {
        self.decide_by_rules(subject, Action::Join(room)).source == Source::Nobody
    }

    /// Returns whether any room could be closed to `user`, or have its history turned off.
    pub fn may_hide_history(&self, user: &UserId) -> bool {
        let hides =
            |rule: &RoomRule| rule.join == Source::Nobody || rule.history == Some(Source::Nobody);
        (!self.is_open || user.is_anonymous()) && self.rules.room.iter().any(hides)
    }

    /// Returns whether a rule hides the room's presence from everyone, including its members.
    pub fn hides_users(&self, subject: &Subject<'_>, room: &RoomName) -> bool {
        let may_hide = |rule: &RoomRule| rule.presence.unwrap_or(rule.join) == Source::Nobody;
        let is_subscriber = true;
        let presence = Action::RoomPresence {
            room,
            is_subscriber,
        };
        // This runs for every recipient of a presence event, so skip pattern matching unless some
        // rule could hide users.
        self.rules.room.iter().any(may_hide)
            && self.decide_by_rules(subject, presence).is_for_nobody()
    }

    /// Returns whether a rule hides the user's online status from everyone, including members of
    /// the user's rooms.
    pub fn hides_user(&self, subject: &Subject<'_>, user: &UserId) -> bool {
        self.decide_by_rules(subject, Action::UserPresence(user))
            .is_for_nobody()
    }

    /// Evaluates the settings, rules and token, ignoring membership.
    fn decide_by_rules<'a>(&'a self, subject: &Subject<'_>, action: Action<'a>) -> Decision<'a> {
        let grant = action.grant();
        let is_anonymous = subject.user.is_anonymous();
        let is_open = self.is_open && !is_anonymous;
        // Rules do not apply to broadcasts, or to users under `--insecure-users`.
        let ruled_grant = grant.as_ref().filter(|_| !is_open);
        let rule = ruled_grant.and_then(|grant| self.rules.matched(subject, &action, grant));
        // Select the source of the decision. Only a broadcast has no grant.
        let source = match &grant {
            None if self.clients_may_broadcast => Source::Anyone,
            None => Source::Nobody,
            Some(_) if is_open => Source::Anyone,
            Some(_) => rule.map_or(Source::Token, |rule| rule.source),
        };
        // A private or user-limited room name overrides any rule that could admit everyone. That
        // includes `backend`: Centrifugo never sends callbacks for such names, so a backend written
        // for it might allow them.
        let may_admit_all = match source {
            Source::Public => true,
            Source::Anyone | Source::Backend => !is_anonymous,
            Source::Members | Source::Token | Source::Nobody => false,
        };
        let room = ruled_grant.filter(|grant| grant.is_room && may_admit_all);
        let restriction = room.and_then(|room| name::restriction(room.name, subject.user));
        // The restriction only guards entry. Once a session has joined, the room behaves like any
        // other.
        let restriction = restriction.filter(|_| !action.is_by_subscriber());
        let source = if restriction.is_some() {
            Source::Token
        } else {
            source
        };
        // If the token decides, look for an entry in its `rooms` or `users` claim that matches the
        // name and has the required permission.
        let permissions = grant
            .as_ref()
            .and_then(|grant| subject.permissions(grant.is_room));
        let is_granted =
            |(permissions, Grant { name, is_write, .. }): (&Permissions, Grant<'_>)| {
                permissions.valid.iter().any(|permission| {
                    let is_sufficient = if is_write {
                        permission.write
                    } else {
                        permission.read
                    };
                    is_sufficient && pattern::matches(&permission.pattern, name, Some(subject))
                })
            };
        let has_permission =
            source == Source::Token && permissions.zip(grant).is_some_and(is_granted);
        // Turn the source into a verdict. The order matters: only `public` admits anonymous
        // clients.
        let verdict = match source {
            Source::Public => AccessVerdict::Allowed,
            _ if is_anonymous => AccessVerdict::Rejected,
            Source::Backend => AccessVerdict::AskBackend,
            Source::Anyone => AccessVerdict::Allowed,
            Source::Members if action.is_by_subscriber() => AccessVerdict::Allowed,
            Source::Token if has_permission => AccessVerdict::Allowed,
            Source::Members | Source::Token | Source::Nobody => AccessVerdict::Rejected,
        };
        // Unless the rule has a `history` key, reading history is authorized as a join.
        let action = match action {
            Action::History { room, .. } if rule.is_none_or(|rule| rule.key == "join") => {
                Action::Join(room)
            }
            action => action,
        };
        Decision {
            verdict,
            action,
            source,
            rule,
            restriction,
            is_anonymous,
            is_claim_malformed: permissions.is_some_and(|permissions| permissions.is_malformed),
            is_no_longer_claimed: false,
            membership_effect: MembershipEffect::Nothing,
        }
    }

    /// Like [`Self::decide`], but for a subscription that may not originate from a client request.
    ///
    /// The `channels` and `subs` claims are token permissions, so they apply wherever the token
    /// decides. A subscription token represents the backend's decision for one room, so only a
    /// `nobody` rule overrides it.
    pub fn decide_on<'a>(
        &'a self,
        basis: Basis,
        subject: &Subject<'_>,
        action: Action<'a>,
    ) -> Decision<'a> {
        let mut decision = self.decide_by_rules(subject, action);
        // Check whether the basis allows the action even if the rules alone do not.
        let is_allowed = match basis {
            Basis::Request | Basis::Membership => false,
            Basis::ChannelClaim => {
                let room = action.grant().map_or("", |grant| grant.name);
                decision.is_no_longer_claimed = !subject
                    .claims
                    .is_some_and(|claims| claims.lists_channel(room));
                decision.source == Source::Token && !decision.is_anonymous
            }
            Basis::SubscriptionToken | Basis::Conversation => decision.source != Source::Nobody,
            Basis::Handler | Basis::Backend => true,
        };
        if decision.is_no_longer_claimed {
            decision.verdict = AccessVerdict::Rejected;
        } else if is_allowed {
            decision.verdict = AccessVerdict::Allowed;
        }
        // Membership allows reading, and also sending if the member has write permission.
        if let Some(permissions) = subject.membership
            && let Some(grant) = action.grant().filter(|grant| grant.is_room)
            && decision.source != Source::Nobody
            && !decision.is_no_longer_claimed
        {
            // The `else` branch handles a read-only member who is trying to send.
            if !grant.is_write || permissions == ringpost_chat::Permissions::ReadWrite {
                if decision.verdict != AccessVerdict::Allowed {
                    decision.verdict = AccessVerdict::Allowed;
                    decision.membership_effect = MembershipEffect::Allowed;
                }
            } else if decision.verdict == AccessVerdict::Rejected || self.rejects_readers(&decision)
            {
                decision.verdict = AccessVerdict::Rejected;
                decision.membership_effect = MembershipEffect::Rejected;
            }
        }
        decision
    }

    /// Returns the condition that the room's owner must verify for a send that `decision` allowed.
    ///
    /// Our view of the membership may be stale. If the verdict relies on it, the owner therefore
    /// checks the membership again.
    ///
    /// `is_member` indicates whether the decision took a membership into account. `may_be_passive`
    /// means that the user may have a membership that the session has not been told about.
    pub fn send_condition(
        &self,
        decision: &Decision<'_>,
        is_member: bool,
        may_be_passive: bool,
    ) -> SendCondition {
        if decision.depends_on_membership() {
            SendCondition::Writer
        } else if is_member && self.rejects_readers(decision) {
            SendCondition::NotReader
        } else if may_be_passive && self.rejects_readers(decision) {
            SendCondition::NotKnownReader
        } else {
            SendCondition::Always
        }
    }

    /// Returns whether a read-only member must be barred from sending, even though a non-member
    /// might be allowed to.
    fn rejects_readers(&self, decision: &Decision<'_>) -> bool {
        self.is_open || decision.source == Source::Members
    }

    /// Returns `false` if the rules list their namespaces and `channel` has the form `NAMESPACE:…`
    /// with an unlisted one. Namespaces apply only to the Centrifugo protocols.
    pub fn knows_channel(&self, channel: &str) -> bool {
        let (Some(known), Some(namespace)) = (&self.rules.namespaces, name::namespace(channel))
        else {
            return true;
        };
        known.iter().any(|known| known == namespace)
    }
}

impl Decision<'_> {
    /// Returns whether the action is allowed only because the user is a member.
    pub fn depends_on_membership(&self) -> bool {
        self.membership_effect == MembershipEffect::Allowed
    }

    /// Returns whether the rule has a key specifically for this action, so that permission to join
    /// does not imply it.
    pub fn has_own_rule(&self) -> bool {
        self.rule.is_some_and(|rule| rule.key != "join")
    }

    /// Returns whether the rule is `nobody`, which overrides membership.
    pub fn is_for_nobody(&self) -> bool {
        self.source == Source::Nobody
    }

    /// Returns whether the rule disables the feature with `history = "nobody"` or
    /// `presence = "nobody"`.
    pub fn is_turned_off(&self) -> bool {
        self.rule.is_some_and(|rule| {
            rule.source == Source::Nobody && matches!(rule.key, "history" | "presence")
        })
    }
}

impl<'a> Subject<'a> {
    /// Creates a subject. `claims` is `None` for a user without a token.
    pub const fn new(user: &'a UserId, claims: Option<&'a SessionClaims>) -> Self {
        Self {
            user,
            claims,
            parsed: OnceCell::new(),
            membership: None,
            assumed: None,
        }
    }

    /// Sets the subject's permissions as a member of the action's room.
    #[must_use]
    pub fn with_membership(self, membership: Option<ringpost_chat::Permissions>) -> Self {
        Self { membership, ..self }
    }

    /// Returns the value for the `{claim:NAME}` placeholder. Returns `None` if the claim is missing
    /// or unusable, in which case the pattern matches nothing.
    fn claim(&self, name: &str) -> Option<String> {
        let claims = self.claims?;
        match self.parsed.get_or_init(|| claims.to_map()).get(name)? {
            // An empty value would turn `{claim:team}*` into `*`.
            Value::String(text) if !text.is_empty() => Some(text.clone()),
            Value::Number(number) if !number.is_f64() => Some(number.to_string()),
            _ => None,
        }
    }

    fn permissions(&self, is_room: bool) -> Option<&'a Permissions> {
        let SessionClaims { rooms, users, .. } = self.claims?;
        Some(if is_room { rooms } else { users })
    }
}

impl<'a> Action<'a> {
    /// Returns the room that the action targets, if any.
    pub const fn room(&self) -> Option<&'a RoomName> {
        match *self {
            Self::Join(room)
            | Self::History { room, .. }
            | Self::RoomPresence { room, .. }
            | Self::SendToRoom { room, .. } => Some(room),
            Self::UserPresence(_) | Self::SendToUser(_) | Self::SendToEveryone => None,
        }
    }

    /// Returns the token permission that allows the action, or `None` if no token can allow it.
    fn grant(&self) -> Option<Grant<'a>> {
        let (is_room, name) = match *self {
            Self::Join(room)
            | Self::History { room, .. }
            | Self::RoomPresence { room, .. }
            | Self::SendToRoom { room, .. } => (true, room.as_str()),
            Self::UserPresence(user) | Self::SendToUser(user) => (false, user.as_str()),
            Self::SendToEveryone => return None,
        };
        Some(Grant {
            is_room,
            name,
            is_write: self.kind() == "send",
        })
    }

    /// Returns whether the session has joined the target room. Always `false` for a join, because
    /// being in a room must not be what authorizes a session to stay there.
    const fn is_by_subscriber(&self) -> bool {
        match *self {
            Self::History { is_subscriber, .. }
            | Self::RoomPresence { is_subscriber, .. }
            | Self::SendToRoom { is_subscriber, .. } => is_subscriber,
            Self::Join(_) | Self::UserPresence(_) | Self::SendToUser(_) | Self::SendToEveryone => {
                false
            }
        }
    }

    /// Returns the rejection to use when the backend must decide but does not respond.
    pub fn unanswered(&self) -> Rejection {
        unanswered(self)
    }

    /// Returns the value of the `action` field in a callback.
    const fn kind(&self) -> &'static str {
        match self {
            Self::Join(_) => "join",
            Self::History { .. } => "history",
            Self::RoomPresence { .. } | Self::UserPresence(_) => "presence",
            Self::SendToRoom { .. } | Self::SendToUser(_) | Self::SendToEveryone => "send",
        }
    }
}

impl Grant<'_> {
    const fn claim(&self) -> &'static str {
        if self.is_room { "rooms" } else { "users" }
    }
}

impl fmt::Display for Grant<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Users choose room names. If a rejection suggested adding the name `*` to the token,
        // following that advice would grant access to every room.
        let is_pattern = self.name.contains(['*', '{']);
        let name = (!is_pattern).then(|| Value::from(self.name).to_string());
        let name = name.as_deref().unwrap_or("…");
        let permission = if self.is_write { "w" } else { "r" };
        write!(f, "{:?}:{{{name}:{permission:?}}}", self.claim())
    }
}

impl fmt::Display for Action<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Join(room) => write!(f, "join the room {room:?}"),
            Self::History { room, .. } => write!(f, "read the history of the room {room:?}"),
            Self::RoomPresence { room, .. } => write!(f, "see who is in the room {room:?}"),
            Self::SendToRoom { room, .. } => write!(f, "send to the room {room:?}"),
            Self::UserPresence(user) => write!(f, "see whether {user:?} is online"),
            Self::SendToUser(user) => write!(f, "send to {user:?}"),
            Self::SendToEveryone => f.write_str("send to everyone"),
        }
    }
}

impl fmt::Display for Decision<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let action = &self.action;
        let verdict = match self.verdict {
            AccessVerdict::Allowed => "allowed",
            AccessVerdict::Rejected => "not allowed",
            AccessVerdict::AskBackend => "the backend decides whether",
        };
        write!(f, "{verdict} to {action}: ")?;
        // Give the most specific reason that applies: membership, a withdrawn claim, the room's
        // name, anonymity, and finally the rule or token.
        match self.membership_effect {
            MembershipEffect::Nothing => {}
            MembershipEffect::Allowed => return f.write_str("the user is a member"),
            MembershipEffect::Rejected => {
                return f.write_str("the user is a read-only member");
            }
        }
        if self.is_no_longer_claimed {
            return f.write_str("the token no longer lists it in \"channels\" or \"subs\"");
        }
        if let (Some(restriction), AccessVerdict::Rejected) = (self.restriction, self.verdict) {
            write!(f, "{restriction}, so ")?;
        }
        if self.is_anonymous
            && self.verdict == AccessVerdict::Rejected
            && self.source != Source::Nobody
        {
            return f.write_str(match (self.restriction, action) {
                (Some(_), _) => "an anonymous client needs a subscription token",
                (None, Action::SendToEveryone) => "the client is anonymous",
                (None, _) => "an anonymous client may only do what a rule allows for \"public\"",
            });
        }
        let Some(grant) = action.grant() else {
            return f.write_str("this is controlled by --clients-may-broadcast");
        };
        match (self.source, self.verdict, self.rule) {
            (Source::Token, AccessVerdict::Allowed, _) => {
                write!(f, "the token has a match for {grant}")
            }
            (Source::Token, ..) if self.is_claim_malformed => write!(
                f,
                "the token needs {grant}; its claim {:?} is malformed: it must be an object whose values are \"r\", \
                 \"w\" or \"rw\"",
                grant.claim()
            ),
            (Source::Token, ..) => write!(f, "the token needs {grant}"),
            (Source::Members, AccessVerdict::Rejected, _) => {
                f.write_str("only members of the room may do that: join it first")
            }
            (_, _, Some(MatchedRule { name, key, source })) => {
                let source = serde_json::to_string(&source).map_err(|_| fmt::Error)?;
                write!(f, "the rule {name:?} has {key} = {source}")
            }
            (.., None) => f.write_str("--insecure-users is on"),
        }
    }
}

// Rules.

/// Upper bound for [`RoomRule::age`].
const AGE_MAX: Duration = Duration::from_hours(30 * 24);

/// A rule's value for an action: who is allowed, or who makes the decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// All clients, including anonymous ones.
    Public,
    /// All users, but not anonymous clients.
    Anyone,
    /// Room members, and sessions that have joined the room. Not valid for `join`.
    Members,
    /// The token's `rooms` and `users` claims decide.
    #[default]
    Token,
    /// The backend at `--access-url` decides.
    Backend,
    Nobody,
}

/// The parsed rules file. Rules are kept in file order, and the first match wins.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rules {
    /// The allowed channel namespaces. `None` allows any.
    namespaces: Option<Vec<String>>,
    room: Vec<RoomRule>,
    user: Vec<UserRule>,
}

/// A `[[room]]` rule, which sets permissions and options for matching rooms. Unset options fall
/// back to the node's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoomRule {
    #[serde(deserialize_with = "name")]
    name: String,
    #[serde(default)]
    join: Source,
    #[serde(default)]
    send: Source,
    /// Who may read the history. Defaults to `join`.
    history: Option<Source>,
    /// Who may see the room's presence. Defaults to `join`.
    presence: Option<Source>,
    /// Maximum number of messages that the room retains as history.
    pub messages: Option<usize>,
    /// Maximum total size of the room's history, in bytes.
    pub bytes: Option<usize>,
    #[serde(default, deserialize_with = "duration")]
    pub age: Option<Duration>,
    /// Whether members are notified of joins and leaves.
    pub announce: Option<bool>,
    /// Whether Centrifugo clients receive join and leave events without requesting them.
    #[serde(default)]
    pub push_join_leave: bool,
    check: Option<Check>,
    /// `Some(false)` exempts transient messages from `check`.
    check_transient: Option<bool>,
}

impl RoomRule {
    /// Returns the effective values of `join`, `send`, `history` and `presence`.
    fn sources(&self) -> [Source; 4] {
        let history = self.history.unwrap_or(self.join);
        let presence = self.presence.unwrap_or(self.join);
        [self.join, self.send, history, presence]
    }
}

/// A `[[user]]` rule, which sets permissions for matching users and options for their inboxes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct UserRule {
    #[serde(deserialize_with = "name")]
    name: String,
    #[serde(default)]
    send: Source,
    #[serde(default)]
    presence: Source,
    when_full: Option<WhenFull>,
    check: Option<Check>,
    /// `Some(false)` exempts transient messages from `check`.
    check_transient: Option<bool>,
    /// Whether Centrifugo clients are notified when their user's sessions start and end.
    #[serde(default)]
    push_join_leave: bool,
}

/// An error in a rules file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RulesError {
    /// The file is not valid TOML, or has an unknown key or invalid value. Line numbers start at 1.
    #[error("line {line}: {message}")]
    Syntax { line: usize, message: String },
    /// The named rule is invalid.
    #[error("the rule {name:?}: {reason}")]
    Rule { name: String, reason: String },
    /// An entry in `namespaces` is not a valid namespace.
    #[error(
        "namespaces: {0:?} is not a namespace: use the part of a channel name before the colon, without a $ or stray spaces"
    )]
    Namespace(String),
}

impl Rules {
    /// Parses and validates a rules file.
    pub fn parse(text: &str) -> Result<Self, RulesError> {
        let rules: Self = toml::from_str(text).map_err(|error| {
            let at = error.span().map_or(0, |span| span.start);
            let line = text.get(..at).unwrap_or_default().matches('\n').count() + 1;
            let message = error.message().to_owned();
            RulesError::Syntax { line, message }
        })?;
        let reject = |name: &str, reason: &str| {
            let name = name.to_owned();
            let reason = reason.to_owned();
            Err(RulesError::Rule { name, reason })
        };
        // The syntax is valid. Now check the constraints that deserialization cannot express.
        if let Some(invalid) = rules
            .namespaces
            .iter()
            .flatten()
            .find(|namespace| !name::is_namespace(namespace))
        {
            return Err(RulesError::Namespace(invalid.clone()));
        }
        for rule in &rules.room {
            let reject = |reason: &str| reject(&rule.name, reason);
            if rule.join == Source::Members {
                return reject(
                    "join cannot be \"members\", which is for send, history and presence",
                );
            }
            let bytes_max = InboxConfig::BYTES_MAX;
            if rule.bytes.is_some_and(|bytes| bytes > bytes_max) {
                return reject(&format!("bytes must be at most {bytes_max}"));
            }
            if rule.age.is_some_and(|age| age.is_zero() || age > AGE_MAX) {
                return reject("age must be 1ms to 30d");
            }
        }
        let rooms = rules
            .room
            .iter()
            .map(|rule| (&rule.name, rule.check, rule.check_transient));
        let users = rules
            .user
            .iter()
            .map(|rule| (&rule.name, rule.check, rule.check_transient));
        for (name, check, check_transient) in rooms.chain(users) {
            if check != Some(Check::Backend) && check_transient.is_some() {
                return reject(name, "check_transient needs check = \"backend\"");
            }
        }
        for rule in &rules.user {
            if [rule.send, rule.presence].contains(&Source::Members) {
                return reject(&rule.name, "\"members\" is for rooms");
            }
        }
        rules.check_own_rooms()?;
        Ok(rules)
    }

    /// Rejects a room rule with a placeholder if everyone that it does not match falls through to a
    /// broader rule that lets them in, as with `home:{user}` followed by an open `*`.
    ///
    /// A later rule for exactly the same rooms, such as `home:*`, may be open: it states what the
    /// others are meant to be able to do.
    fn check_own_rooms(&self) -> Result<(), RulesError> {
        for (at, own) in self.room.iter().enumerate() {
            let Some(all) = pattern::widen(&own.name).filter(|all| !name::is_restricted(all))
            else {
                continue;
            };
            // A `*` in `all` is literal here, so only a rule for all of these rooms matches it.
            let fallback = self.room[at + 1..]
                .iter()
                .find(|rule| !rule.name.contains('{') && pattern::matches(&rule.name, &all, None));
            let Some(broader) = fallback.filter(|rule| !pattern::matches(&all, &rule.name, None))
            else {
                continue;
            };
            let mut sources = own.sources().into_iter().zip(broader.sources());
            if sources.any(|(owner, others)| {
                owner != Source::Nobody && matches!(others, Source::Anyone | Source::Public)
            }) {
                let name = own.name.clone();
                let reason = format!(
                    "the later rule {:?} opens these rooms to all other users; add a [[room]] rule \
                     with name = {all:?} between the two, which needs no other keys to keep them out",
                    broader.name
                );
                return Err(RulesError::Rule { name, reason });
            }
        }
        Ok(())
    }

    /// Returns a warning for each rule whose options are shadowed by an earlier rule. If the node
    /// accepts anonymous clients (`has_anonymous`), also warns when no rule allows them anything.
    pub fn warnings(&self, has_anonymous: bool) -> Vec<String> {
        // Pair each rule's name with whether the rule sets any option that can be shadowed.
        let rooms = self.room.iter().map(|rule| {
            let has_limits = rule.messages.or(rule.bytes).is_some() || rule.age.is_some();
            (
                &*rule.name,
                has_limits || rule.announce.is_some() || rule.push_join_leave,
            )
        });
        let users = self.user.iter().map(|rule| {
            (
                &*rule.name,
                rule.when_full.is_some() || rule.push_join_leave,
            )
        });
        let mut warnings = shadowed_options("rooms", &rooms.collect::<Vec<_>>(), covers_room);
        warnings.extend(shadowed_options(
            "users",
            &users.collect::<Vec<_>>(),
            pattern::matches,
        ));
        if has_anonymous && !self.sources().any(|source| source == Source::Public) {
            warnings.push(NOTHING_PUBLIC.to_owned());
        }
        warnings
    }

    /// Returns the rule that sets a room's options. Options are the same for all sessions, so
    /// placeholders act as wildcards.
    pub fn options_of(&self, room: &str) -> Option<&RoomRule> {
        self.room
            .iter()
            .find(|rule| covers_room(&rule.name, room, None))
    }

    /// Returns the rule that sets a user's options. Options are the same for all senders, so
    /// placeholders act as wildcards.
    fn user_options(&self, user: &str) -> Option<&UserRule> {
        self.user
            .iter()
            .find(|rule| pattern::matches(&rule.name, user, None))
    }

    /// Returns the `when_full` option for a user's inbox.
    pub fn when_full(&self, user: &str) -> WhenFull {
        let rule = self.user_options(user);
        rule.and_then(|rule| rule.when_full).unwrap_or_default()
    }

    /// Returns the `push_join_leave` option for a user.
    pub fn pushes_join_leave(&self, user: &str) -> bool {
        self.user_options(user)
            .is_some_and(|rule| rule.push_join_leave)
    }

    /// Returns whether a client's messages to `to` with the given `qos` require a moderation
    /// callback.
    ///
    /// Rules without a `check` key are skipped. Of the others, two can require a callback: the
    /// first match with placeholders treated as wildcards, and the first match for this client.
    /// Both apply, so that an exemption with a placeholder covers only the clients that it matches.
    /// A broadcast reaches every user, so it is moderated if any user rule requires it.
    pub fn is_moderated(&self, subject: &Subject<'_>, to: &Recipient, qos: Qos) -> bool {
        let applies = |check: Option<Check>, check_transient: Option<bool>| {
            check == Some(Check::Backend)
                && (qos == Qos::AtLeastOnce || check_transient != Some(false))
        };
        let applies_to_user = |rule: &UserRule| applies(rule.check, rule.check_transient);
        let is_checked = |subject: Option<&Subject<'_>>| match to {
            Recipient::Stream(StreamKey::Inbox(user)) => self
                .user
                .iter()
                .filter(|rule| rule.check.is_some())
                .find(|rule| pattern::matches(&rule.name, user.as_str(), subject))
                .is_some_and(applies_to_user),
            Recipient::Stream(StreamKey::Room(room)) => self
                .room
                .iter()
                .filter(|rule| rule.check.is_some())
                .find(|rule| covers_room(&rule.name, room.as_str(), subject))
                .is_some_and(|rule| applies(rule.check, rule.check_transient)),
            Recipient::Everyone => self.user.iter().any(applies_to_user),
        };
        let target = to.key().map(|key| Grant {
            is_room: key.is_room(),
            name: key.as_str(),
            is_write: true,
        });
        let mut readings = self.readings(subject, target);
        is_checked(None) || readings.any(|reading| is_checked(Some(&reading)))
    }

    /// Returns `subject`. If its claims are partial, also returns one subject for each rule that
    /// could match `target` with the unknown claims, and for which that rule does match.
    fn readings<'a>(
        &'a self,
        subject: &Subject<'a>,
        target: Option<Grant<'a>>,
    ) -> impl Iterator<Item = Subject<'a>> {
        let is_partial = subject.claims.is_some_and(|claims| claims.is_partial);
        let possible = target
            .filter(|_| is_partial)
            .map(|Grant { is_room, name, .. }| {
                let rooms = self.room.iter().map(|rule| (true, &*rule.name));
                let rules = rooms.chain(self.user.iter().map(|rule| (false, &*rule.name)));
                let public = name::strip_private_prefix(name).filter(|_| is_room);
                let could_match = move |rule| {
                    let mut names = [name].into_iter().chain(public);
                    names.any(|name| pattern::could_match(rule, name, subject))
                };
                let possible =
                    rules.filter(move |&(kind, rule)| kind == is_room && could_match(rule));
                possible.map(|(_, rule)| Some(rule))
            });
        let assumptions = [None].into_iter().chain(possible.into_iter().flatten());
        assumptions.map(|assumed| Subject {
            assumed,
            ..subject.clone()
        })
    }

    /// Returns whether any rule enables moderation with `check`.
    pub fn has_checks(&self) -> bool {
        let backend = Some(Check::Backend);
        self.room.iter().any(|rule| rule.check == backend)
            || self.user.iter().any(|rule| rule.check == backend)
    }

    /// Finds the first matching rule, and returns the part that applies to `action`.
    fn matched(
        &self,
        subject: &Subject<'_>,
        action: &Action<'_>,
        grant: &Grant<'_>,
    ) -> Option<MatchedRule<'_>> {
        let key = action.kind();
        if !grant.is_room {
            let matches = |rule: &str| pattern::matches(rule, grant.name, Some(subject));
            let rule = self.user.iter().find(|rule| matches(&rule.name))?;
            let source = if grant.is_write {
                rule.send
            } else {
                rule.presence
            };
            let name = &rule.name;
            return Some(MatchedRule { name, key, source });
        }
        let rule = self
            .room
            .iter()
            .find(|rule| covers_room(&rule.name, grant.name, Some(subject)))?;
        // Use the rule's key for this action, and fall back to `join` if it has none.
        let own = match action {
            Action::History { .. } => rule.history,
            Action::RoomPresence { .. } => rule.presence,
            _ => grant.is_write.then_some(rule.send),
        };
        let (key, source) = own.map_or(("join", rule.join), |source| (key, source));
        let name = &rule.name;
        Some(MatchedRule { name, key, source })
    }

    /// Returns whether any rule requires an authorization or moderation callback.
    pub fn needs_backend(&self) -> bool {
        self.has_checks() || self.sources().any(|source| source == Source::Backend)
    }

    /// Returns every source that appears in a rule.
    fn sources(&self) -> impl Iterator<Item = Source> {
        let rooms = self.room.iter().flat_map(RoomRule::sources);
        let users = self.user.iter().flat_map(|rule| [rule.send, rule.presence]);
        rooms.chain(users)
    }
}

impl LimitRules for Rules {
    fn limits(&self, key: &StreamKey, mut limits: StreamLimits) -> StreamLimits {
        match key {
            StreamKey::Inbox(user) => limits.when_full = self.when_full(user.as_str()),
            StreamKey::Room(room) => {
                if let Some(options) = self.options_of(room.as_str()) {
                    limits.read_max = options.messages.unwrap_or(limits.read_max);
                    limits.read_bytes_max = options.bytes.unwrap_or(limits.read_bytes_max);
                    limits.age_max_ms = options.age.map_or(limits.age_max_ms, millis);
                }
            }
        }
        limits
    }

    fn longest_age_ms(&self) -> Millis {
        let ages = self.room.iter().filter_map(|rule| rule.age);
        ages.max().map_or(0, millis)
    }
}

/// Returns whether a rule's pattern matches a room, either by its full name or, for a private room,
/// by its name without the `$`. Token patterns, in contrast, must match the full name, because they
/// grant access to private rooms.
fn covers_room(rule: &str, room: &str, subject: Option<&Subject<'_>>) -> bool {
    let matches = |name| pattern::matches(rule, name, subject);
    matches(room) || name::strip_private_prefix(room).is_some_and(matches)
}

/// Returns a warning for each rule whose options are shadowed by an earlier rule. Each entry in
/// `rules` is a rule's name and whether the rule has options.
fn shadowed_options(
    kind: &str,
    rules: &[(&str, bool)],
    covers: fn(&str, &str, Option<&Subject<'_>>) -> bool,
) -> Vec<String> {
    let hidden = |(at, &(name, has_options)): (usize, &(&str, bool))| {
        // Any `*` in this name is treated literally, so only a `*` or placeholder in the earlier
        // rule can match it.
        let mut earlier = rules[..at].iter().map(|(name, _)| name);
        let first = earlier.find(|first| covers(first, name, None))?;
        has_options.then(|| {
            format!(
                "the options of the rule {name:?} have no effect: the rule {first:?} comes first and matches \
                 the same {kind} (for options, placeholders match any text)"
            )
        })
    };
    rules.iter().enumerate().filter_map(hidden).collect()
}

fn name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let text = String::deserialize(deserializer)?;
    pattern::check(&text).map_err(de::Error::custom)?;
    Ok(text)
}

fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    parse_duration(&text).map(Some).map_err(de::Error::custom)
}

// Callbacks.

/// Maximum number of cached responses, and of invalidated users. Each takes about 100 bytes. The
/// cache is cleared when it fills up.
const CACHE_ENTRIES_MAX: usize = 100_000;

/// A request to the backend at `--access-url`. Identical authorization callbacks share a cached
/// response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Callback {
    pub user: UserId,
    /// The JSON request body.
    pub body: Bytes,
    /// A description of the action, for use in error messages.
    action: String,
}

/// The backend's response to an authorization callback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct AuthorizationResponse {
    pub allow: bool,
    /// How long the decision is valid and may be cached, in milliseconds.
    #[serde(default)]
    for_ms: u64,
}

/// The JSON body of a callback.
#[derive(Serialize)]
struct CallbackJson<'a> {
    action: &'a str,
    user: &'a str,
    #[serde(flatten)]
    object: Option<TargetJson<'a>>,
    claims: CheckedJson<'a>,
}

/// The fields that describe a callback's target.
#[derive(Serialize)]
#[serde(untagged)]
enum TargetJson<'a> {
    Room {
        room: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        data: Option<Verbatim<'a>>,
    },
    User {
        to: &'a str,
    },
    Call {
        session: String,
        method: &'a str,
        body: Verbatim<'a>,
    },
    Message {
        to: RecipientJson<'a>,
        id: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        target: Option<&'a str>,
        /// For a reaction, the author of the target message.
        #[serde(skip_serializing_if = "Option::is_none")]
        author: Option<&'a str>,
        /// The reaction's name. It is repeated in `body`, so that a word filter works without
        /// special handling for reactions.
        #[serde(skip_serializing_if = "Option::is_none")]
        reaction: Option<Verbatim<'a>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        mentions: Option<Mentions<'a>>,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        silent: bool,
        /// 0 for a transient message.
        #[serde(skip_serializing_if = "Option::is_none")]
        qos: Option<u8>,
        body: Verbatim<'a>,
    },
}

/// A message's recipient, in the same format as in a `send` request.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum RecipientJson<'a> {
    User(&'a str),
    Room(&'a str),
    Everyone,
}

impl Callback {
    /// Creates an authorization callback for `subject` and `action`.
    pub fn new(subject: &Subject<'_>, action: &Action<'_>) -> Self {
        Self::with_data(subject, action, None)
    }

    /// Like [`Self::new`], but includes the JSON `data` that the client supplied for the room.
    pub fn with_data(subject: &Subject<'_>, action: &Action<'_>, data: Option<&str>) -> Self {
        let object = action.grant().map(|grant| {
            if grant.is_room {
                TargetJson::Room {
                    room: grant.name,
                    data: data.map(Verbatim),
                }
            } else {
                TargetJson::User { to: grant.name }
            }
        });
        Self::build(subject, action.kind(), object, action.to_string())
    }

    /// Creates a callback that invokes a method on the backend. `argument` must be JSON.
    pub fn call(subject: &Subject<'_>, session: SessionId, method: &str, argument: &str) -> Self {
        let object = Some(TargetJson::Call {
            session: session.to_string(),
            method,
            body: Verbatim(argument),
        });
        Self::build(subject, "call", object, "call a method".to_owned())
    }

    /// Creates a moderation callback for a message, edit or reaction. The backend returns a
    /// [`ModerationResponse`].
    pub fn check(subject: &Subject<'_>, send: &SendRequest<'_>) -> Self {
        let author = match &send.meta.kind {
            SendKind::React { author, .. } => {
                Some(author.as_ref().unwrap_or(subject.user).as_str())
            }
            _ => None,
        };
        let message = TargetJson::Message {
            author,
            reaction: author.map(|_| Verbatim(&send.body)),
            mentions: send.meta.view().mentions,
            silent: send.meta.is_silent,
            to: match send.to.key() {
                Some(StreamKey::Inbox(user)) => RecipientJson::User(user.as_str()),
                Some(StreamKey::Room(room)) => RecipientJson::Room(room.as_str()),
                None => RecipientJson::Everyone,
            },
            id: &send.id,
            target: match &send.meta.kind {
                SendKind::Edit { target } | SendKind::React { target, .. } => Some(target),
                _ => None,
            },
            qos: (send.qos == Qos::AtMostOnce).then_some(0),
            body: Verbatim(&send.body),
        };
        Self::build(
            subject,
            "check",
            Some(message),
            "send this message".to_owned(),
        )
    }

    fn build(
        subject: &Subject<'_>,
        kind: &str,
        object: Option<TargetJson<'_>>,
        action: String,
    ) -> Self {
        let body = CallbackJson {
            action: kind,
            user: subject.user.as_str(),
            object,
            claims: CheckedJson(subject.claims.map_or("{}", |claims| &claims.json)),
        };
        let mut json = Vec::new();
        objects::write(&mut json, &body);
        Self {
            user: subject.user.clone(),
            body: json.into(),
            action,
        }
    }

    /// Returns the client's error for when the backend denies the action.
    pub fn rejected(&self) -> Rejection {
        let message = format!("not allowed to {}: the backend denied it", self.action);
        Rejection::new(ErrorCode::NotAllowed, message)
    }

    /// Returns the client's error for when the backend does not send a valid response in time.
    pub fn unanswered(&self) -> Rejection {
        unanswered(&self.action)
    }

    fn digest(&self) -> [u8; 32] {
        let hash = digest(&SHA256, &self.body);
        hash.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

fn unanswered(action: &dyn fmt::Display) -> Rejection {
    let message = format!("cannot check whether you may {action}: the backend did not respond");
    Rejection::new(ErrorCode::Unreachable, message)
}

/// An authorization response, with the times at which it was requested and received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimedResponse {
    pub response: AuthorizationResponse,
    pub requested_at: Instant,
    pub received_at: Instant,
}

impl TimedResponse {
    fn term(&self) -> Duration {
        Duration::from_millis(self.response.for_ms)
    }

    /// Returns the lease that the response grants, or `None` if it is a denial.
    pub fn lease(&self, now: Instant) -> Option<Lease> {
        self.response
            .allow
            .then(|| Lease::from_approval(self.received_at, self.term(), now))
    }

    /// Returns whether the response is recent enough to renew a lease.
    pub fn is_fresh(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.received_at) < lease::renewal_delay(self.term())
    }
}

/// A cache of authorization responses, keyed by the SHA-256 digest of the callback body.
#[derive(Debug, Default)]
pub struct ResponseCache {
    by_digest: Map<[u8; 32], TimedResponse>,
    /// For each user, responses to callbacks sent at or before this time are invalid. Using the
    /// request time also invalidates responses that are still in flight.
    invalidated_at: Map<UserId, Instant>,
    /// The same cutoff for all users. Set when `invalidated_at` fills up and is cleared.
    all_invalidated_at: Option<Instant>,
}

impl ResponseCache {
    /// Returns the cached response to a callback, unless it has expired or been invalidated.
    pub fn get(&self, now: Instant, callback: &Callback) -> Option<TimedResponse> {
        let cached = self.by_digest.get(&callback.digest())?;
        let invalidated_at = self.invalidated_at.get(&callback.user).copied();
        // The callback must have been sent after both cutoffs. `None` compares less than any time,
        // so a missing cutoff always passes.
        let is_valid = Some(cached.requested_at) > invalidated_at.max(self.all_invalidated_at)
            && now.saturating_duration_since(cached.received_at) < cached.term();
        is_valid.then_some(*cached)
    }

    /// Caches a response for its `for_ms`. It replaces an earlier response even if it has no
    /// `for_ms` itself.
    pub fn insert(&mut self, callback: &Callback, timed: TimedResponse) {
        let digest = callback.digest();
        match self.by_digest.get_mut(&digest) {
            // Responses can arrive out of order. The response to the later request wins.
            Some(cached) if cached.requested_at <= timed.requested_at => *cached = timed,
            None if !timed.term().is_zero() => {
                if self.by_digest.len() >= CACHE_ENTRIES_MAX {
                    self.by_digest.clear();
                }
                self.by_digest.insert(digest, timed);
            }
            Some(_) | None => {}
        }
    }

    /// Invalidates the responses to all callbacks sent so far for `user`.
    pub fn invalidate(&mut self, now: Instant, user: &UserId) {
        if self.invalidated_at.len() >= CACHE_ENTRIES_MAX {
            *self = Self::default();
            self.all_invalidated_at = Some(now);
        }
        self.invalidated_at.insert(user.clone(), now);
    }
}

#[cfg(test)]
mod callback_tests;
#[cfg(test)]
mod tests;
