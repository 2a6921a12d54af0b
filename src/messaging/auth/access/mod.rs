//! Access control for clients: which rooms and users they may join, send to and look up.
//!
//! The first rule that matches the room or user names the [`Source`] that decides. Without a matching rule the token
//! decides, so a user without rights in the token can do nothing. Backends and handlers of programs may do everything.
//!
//! Membership in a room adds to these rights. Only a rule with `nobody` overrules a membership.
//!
//! An anonymous client may do only what a rule gives to `public`, and join a room for which it has a subscription token.

mod lease;
mod moderation;
mod name;
mod pattern;

use std::cell::OnceCell;
use std::fmt;
use std::time::{Duration, Instant};

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::Value;

pub use self::lease::{Basis, Change, Lease, Leased};
pub use self::moderation::{AnswerError, Check, CheckAnswer};

use ringpost_base::config::{InboxConfig, NOTHING_PUBLIC, millis, parse_duration};
use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_base::util::json::Verbatim;
use ringpost_base::util::map::Map;
use ringpost_chat::Mentions;
use ringpost_chat::{LimitRules, Millis, SendCondition, StreamLimits, WhenFull};
use ringpost_protocol::client::json::objects::{self, CheckedJson};
use ringpost_protocol::client::{Qos, Recipient, SendKind, SendRequest};

use self::name::Restriction;
use super::login::{Claims, Permissions, SessionClaims};

/// Everything that decides what clients may do: the rules, and the settings that take precedence over them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Access {
    /// The rules of `--access`; none without that file.
    pub rules: Rules,
    /// Users need no token (`--insecure-users`). Then users may do everything except send to everyone.
    pub is_open: bool,
    /// Clients may send to everyone (`--clients-may-broadcast`). No rule or claim can allow that.
    pub clients_may_broadcast: bool,
}

/// The client whose action is checked.
#[derive(Debug)]
pub struct Subject<'a> {
    user: &'a UserId,
    claims: Option<&'a SessionClaims>,
    /// All claims, parsed when a pattern uses one.
    parsed: OnceCell<Claims>,
    /// The rights of the user as a member of the action's room.
    membership: Option<ringpost_chat::Permissions>,
}

/// Something that a client needs a right for. `is_subscriber` is true if the client's session has joined the room.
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
    /// The rules leave the decision to the backend. The caller has to send it a [`Question`].
    AskBackend,
}

/// A verdict with its reason. The text of a refusal names the rule or the claim that would allow the action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decision<'a> {
    pub verdict: AccessVerdict,
    /// The action as the backend is asked about it. Reading a history counts as joining, unless the rule has `history`.
    pub action: Action<'a>,
    source: Source,
    /// The first matching rule.
    rule: Option<MatchedRule<'a>>,
    /// Set if the room's name (`$name` or `name#users`) has overruled a rule that would admit everybody.
    restriction: Option<Restriction>,
    is_anonymous: bool,
    /// The claim that could allow the action has malformed entries.
    is_claim_malformed: bool,
    /// The session is in the room because of the claim `channels` or `subs`, and the current token no longer names the room.
    is_no_longer_claimed: bool,
    membership_effect: MembershipEffect,
}

/// How the user's membership has changed a verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MembershipEffect {
    Nothing,
    /// Without the membership the action would be refused, or the backend would be asked.
    Allowed,
    /// The member may only read.
    Rejected,
}

/// What a rule says about an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct MatchedRule<'a> {
    /// The rule's `name`, a pattern.
    name: &'a str,
    /// The key of the rule that applies, such as `join` or `send`.
    key: &'static str,
    source: Source,
}

/// The right that an action needs in the token, such as `"rooms":{"ticket:42":"r"}`.
struct Grant<'a> {
    is_room: bool,
    name: &'a str,
    is_write: bool,
}

impl Access {
    /// Decides about a request by the first rule that matches the room or user, or else
    /// by the token. The user's membership can change the verdict.
    pub fn decide<'a>(&'a self, subject: &Subject<'_>, action: Action<'a>) -> Decision<'a> {
        self.decide_on(Basis::Request, subject, action)
    }

    /// Returns whether a rule lets nobody into a room, not even its members.
    pub fn is_closed(&self, subject: &Subject<'_>, room: &RoomName) -> bool {
        self.decide_by_rules(subject, Action::Join(room)).source == Source::Nobody
    }

    /// Returns whether a rule lets nobody see who is in a room, not even its members.
    pub fn hides_users(&self, subject: &Subject<'_>, room: &RoomName) -> bool {
        let may_hide = |rule: &RoomRule| rule.presence.unwrap_or(rule.join) == Source::Nobody;
        let is_subscriber = true;
        let presence = Action::RoomPresence {
            room,
            is_subscriber,
        };
        // This runs for each recipient of a presence event. So match the patterns only if some rule could hide users.
        self.rules.room.iter().any(may_hide)
            && self.decide_by_rules(subject, presence).is_for_nobody()
    }

    /// Returns whether a rule lets nobody see if this user is online, not even the members of the user's rooms.
    pub fn hides_user(&self, subject: &Subject<'_>, user: &UserId) -> bool {
        self.decide_by_rules(subject, Action::UserPresence(user))
            .is_for_nobody()
    }

    /// Decides by the settings, the rules and the token, without regard to a membership.
    fn decide_by_rules<'a>(&'a self, subject: &Subject<'_>, action: Action<'a>) -> Decision<'a> {
        let (grant, is_anonymous) = (action.grant(), subject.user.is_anonymous());
        let is_open = self.is_open && !is_anonymous;
        let ruled = grant.as_ref().filter(|_| !is_open);
        let rule = ruled.and_then(|grant| self.rules.matched(subject, &action, grant));
        let source = match &grant {
            None if self.clients_may_broadcast => Source::Anyone,
            None => Source::Nobody,
            Some(_) if is_open => Source::Anyone,
            Some(_) => rule.map_or(Source::Token, |rule| rule.source),
        };
        // A private or user-limited name overrules a rule that could admit everybody. That includes `backend`:
        // Centrifugo never asks its backend about such names, so a backend written for it may well allow them.
        let may_admit_all = match source {
            Source::Public => true,
            Source::Anyone | Source::Backend => !is_anonymous,
            Source::Members | Source::Token | Source::Nobody => false,
        };
        let room = ruled.filter(|grant| grant.is_room && may_admit_all);
        let restriction = room.and_then(|room| name::restriction(room.name, subject.user));
        // The restriction guards only the entry. A session that has joined the room is treated as in any other room.
        let restriction = restriction.filter(|_| !action.is_by_subscriber());
        let source = restriction.map_or(source, |_| Source::Token);
        let permissions = grant
            .as_ref()
            .and_then(|grant| subject.permissions(grant.is_room));
        let is_given = |(permissions, Grant { name, is_write, .. }): (&Permissions, Grant<'_>)| {
            permissions.valid.iter().any(|right| {
                let is_enough = if is_write { right.write } else { right.read };
                is_enough && pattern::matches(&right.pattern, name, Some(subject))
            })
        };
        let has_right = source == Source::Token && permissions.zip(grant).is_some_and(is_given);
        let verdict = match source {
            Source::Public => AccessVerdict::Allowed,
            _ if is_anonymous => AccessVerdict::Rejected,
            Source::Backend => AccessVerdict::AskBackend,
            Source::Anyone => AccessVerdict::Allowed,
            Source::Members if action.is_by_subscriber() => AccessVerdict::Allowed,
            Source::Token if has_right => AccessVerdict::Allowed,
            Source::Members | Source::Token | Source::Nobody => AccessVerdict::Rejected,
        };
        // Unless the rule has a key `history`, the backend is asked about a join.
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

    /// Decides like [`Self::decide`], for a subscription that may have another origin than the client's request.
    ///
    /// The claims `channels` and `subs` are a right in the token, so they count where the token decides. A subscription
    /// token is the backend's decision about one room, so only a rule with `nobody` overrules it.
    pub fn decide_on<'a>(
        &'a self,
        basis: Basis,
        subject: &Subject<'_>,
        action: Action<'a>,
    ) -> Decision<'a> {
        let mut decision = self.decide_by_rules(subject, action);
        let is_allowed = match basis {
            Basis::Request | Basis::Membership => false,
            Basis::ChannelClaim => {
                let room = action.grant().map_or("", |grant| grant.name);
                decision.is_no_longer_claimed = !subject
                    .claims
                    .is_some_and(|claims| claims.names_channel(room));
                decision.source == Source::Token && !decision.is_anonymous
            }
            Basis::SubscriptionToken | Basis::Conversation => decision.source != Source::Nobody,
            Basis::Program | Basis::Backend => true,
        };
        if decision.is_no_longer_claimed {
            decision.verdict = AccessVerdict::Rejected;
        } else if is_allowed {
            decision.verdict = AccessVerdict::Allowed;
        }
        // A membership allows reading, and also sending if its rights say so.
        if let Some(permissions) = subject.membership
            && let Some(grant) = action.grant().filter(|grant| grant.is_room)
            && decision.source != Source::Nobody
            && !decision.is_no_longer_claimed
        {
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

    /// Returns the condition that the room's owner has to check for a send that
    /// `decision` has allowed. `is_member` is true if the decision knew of a membership.
    pub fn send_condition(&self, decision: &Decision<'_>, is_member: bool) -> SendCondition {
        if decision.rests_on_membership() {
            SendCondition::Writer
        } else if is_member && self.rejects_readers(decision) {
            SendCondition::NotReader
        } else {
            SendCondition::Always
        }
    }

    /// Returns whether a read-only member must be refused a send, although a user who is no member might be allowed it.
    fn rejects_readers(&self, decision: &Decision<'_>) -> bool {
        self.is_open || decision.source == Source::Members
    }

    /// Returns false for a channel `NAMESPACE:…` whose namespace the rules do not list, if they have such a list. Only
    /// Centrifugo's protocols have namespaces.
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
    pub fn rests_on_membership(&self) -> bool {
        self.membership_effect == MembershipEffect::Allowed
    }

    /// Returns whether a rule has a key for just this action, so that the right to join the room does not imply it.
    pub fn has_own_rule(&self) -> bool {
        self.rule.is_some_and(|rule| rule.key != "join")
    }

    /// Returns whether the rule says `nobody`, which also holds against a membership.
    pub fn is_for_nobody(&self) -> bool {
        self.source == Source::Nobody
    }

    /// Returns whether a rule has turned off what the action asks for, with `history` or `presence` = `"nobody"`.
    pub fn is_turned_off(&self) -> bool {
        self.rule.is_some_and(|rule| {
            rule.source == Source::Nobody && matches!(rule.key, "history" | "presence")
        })
    }
}

impl<'a> Subject<'a> {
    /// `claims` is `None` for a user without a token.
    pub const fn new(user: &'a UserId, claims: Option<&'a SessionClaims>) -> Self {
        Self {
            user,
            claims,
            parsed: OnceCell::new(),
            membership: None,
        }
    }

    /// Returns the subject with its rights as a member of the room that the action is about.
    #[must_use]
    pub fn with_membership(self, membership: Option<ringpost_chat::Permissions>) -> Self {
        Self { membership, ..self }
    }

    /// Returns the value of `{claim:NAME}`. `None` if the claim is missing or unusable; the pattern then matches nothing.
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
    /// Returns the room that the action is about, if any.
    pub const fn room(&self) -> Option<&'a RoomName> {
        match *self {
            Self::Join(room)
            | Self::History { room, .. }
            | Self::RoomPresence { room, .. }
            | Self::SendToRoom { room, .. } => Some(room),
            Self::UserPresence(_) | Self::SendToUser(_) | Self::SendToEveryone => None,
        }
    }

    /// The right that allows the action; `None` if no token can allow it.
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

    /// Returns whether the session has joined the room that the action is about. Always false
    /// for a join: being in a room must not be the reason why a session may stay in it.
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

    /// Returns the refusal for the case that the backend has to decide, and does not answer.
    pub fn unanswered(&self) -> Rejection {
        unanswered(self)
    }

    /// The kind of the action in questions to the backend.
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
        // Users choose room names. If a refusal advised to put the name `*` into the token, that would grant all rooms.
        let is_pattern = self.name.contains(['*', '{']);
        let name = (!is_pattern).then(|| Value::from(self.name).to_string());
        let name = name.as_deref().unwrap_or("…");
        let right = if self.is_write { "w" } else { "r" };
        write!(f, "{:?}:{{{name}:{right:?}}}", self.claim())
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
        match self.membership_effect {
            MembershipEffect::Nothing => {}
            MembershipEffect::Allowed => return f.write_str("the user is a member"),
            MembershipEffect::Rejected => {
                return f.write_str("the user is a member who may only read");
            }
        }
        if self.is_no_longer_claimed {
            return f.write_str("the token no longer names it in \"channels\" or \"subs\"");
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
                (None, _) => "an anonymous client may do only what a rule gives to \"public\"",
            });
        }
        let Some(grant) = action.grant() else {
            return f.write_str("nodes allow it with --clients-may-broadcast");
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

// ---- rules --------------------------------------------------------------------------------------

/// Maximum of [`RoomRule::age`].
const AGE_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Who decides about an action, as a rule names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// All clients, also anonymous ones.
    Public,
    /// All users.
    Anyone,
    /// Members of the room, and users whose session has joined it. Not for joining it.
    Members,
    /// The claims `rooms` and `users` of the token decide.
    #[default]
    Token,
    /// The backend at `--access-url` decides.
    Backend,
    Nobody,
}

/// All rules, in the order of the file. The first matching rule counts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rules {
    /// The namespaces that channels may have; `None`: any.
    namespaces: Option<Vec<String>>,
    room: Vec<RoomRule>,
    user: Vec<UserRule>,
}

/// `[[room]]`: access to rooms, and their options. For a missing option, the node's setting applies.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoomRule {
    #[serde(deserialize_with = "name")]
    name: String,
    #[serde(default)]
    join: Source,
    #[serde(default)]
    send: Source,
    /// Decides about reading the history; `None`: as `join`.
    history: Option<Source>,
    /// Decides about listing the members; `None`: as `join`.
    presence: Option<Source>,
    /// Maximum number of read messages that the room stores.
    pub messages: Option<usize>,
    /// Maximum size of all unread messages, in bytes.
    pub bytes: Option<usize>,
    #[serde(default, deserialize_with = "duration")]
    pub age: Option<Duration>,
    /// True if members are told who joins and leaves.
    pub announce: Option<bool>,
    /// Clients of Centrifugo's protocol are told who joins and leaves, even if they have not asked.
    #[serde(default)]
    pub push_join_leave: bool,
    check: Option<Check>,
    /// `Some(false)` exempts transient messages from `check`.
    check_transient: Option<bool>,
}

/// `[[user]]`: access to users, and the options of their inboxes.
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
    /// Clients of Centrifugo's protocol are told when sessions of their user begin and end.
    #[serde(default)]
    push_join_leave: bool,
}

/// Why a file of rules is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RulesError {
    /// The file is not TOML, or has an unknown key or a wrong value. Lines count from 1.
    #[error("line {line}: {message}")]
    Syntax { line: usize, message: String },
    /// The rule with this name cannot work.
    #[error("the rule {name:?}: {reason}")]
    Rule { name: String, reason: String },
    /// No channel can have this entry of `namespaces`.
    #[error(
        "namespaces: {0:?} is no namespace: give the part of a channel before the colon, without a $"
    )]
    Namespace(String),
}

impl Rules {
    /// Parses the file.
    pub fn parse(text: &str) -> Result<Self, RulesError> {
        let rules: Self = toml::from_str(text).map_err(|error| {
            let at = error.span().map_or(0, |span| span.start);
            let line = text.get(..at).unwrap_or_default().matches('\n').count() + 1;
            let message = error.message().to_owned();
            RulesError::Syntax { line, message }
        })?;
        let reject = |name: &str, reason: &str| {
            let (name, reason) = (name.to_owned(), reason.to_owned());
            Err(RulesError::Rule { name, reason })
        };
        if let Some(wrong) = rules
            .namespaces
            .iter()
            .flatten()
            .find(|namespace| !name::is_namespace(namespace))
        {
            return Err(RulesError::Namespace(wrong.clone()));
        }
        for rule in &rules.room {
            let reject = |reason: &str| reject(&rule.name, reason);
            if rule.join == Source::Members {
                return reject(
                    "join cannot be \"members\", which is for send, history and presence",
                );
            }
            let most = InboxConfig::BYTES_MAX;
            if rule.bytes.is_some_and(|bytes| bytes > most) {
                return reject(&format!("bytes must be at most {most}"));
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
            if check.is_none() && check_transient.is_some() {
                return reject(name, "check_transient needs check = \"backend\"");
            }
        }
        for rule in &rules.user {
            if [rule.send, rule.presence].contains(&Source::Members) {
                return reject(&rule.name, "\"members\" is for rooms");
            }
        }
        Ok(rules)
    }

    /// Returns a warning for each rule whose options have no effect, because an earlier rule matches all its rooms or
    /// users. If the node accepts anonymous clients (`has_anonymous`), also warns if no rule allows them anything.
    pub fn warnings(&self, has_anonymous: bool) -> Vec<String> {
        let rooms = self.room.iter().map(|rule| {
            let has_limits = rule.messages.or(rule.bytes).is_some() || rule.age.is_some();
            (
                &*rule.name,
                has_limits
                    || rule.announce.is_some()
                    || rule.push_join_leave
                    || rule.check.is_some(),
            )
        });
        let users = self.user.iter();
        let users = users.map(|rule| {
            (
                &*rule.name,
                rule.when_full.is_some() || rule.push_join_leave || rule.check.is_some(),
            )
        });
        let mut warnings = hidden_options("rooms", &rooms.collect::<Vec<_>>(), covers_room);
        warnings.extend(hidden_options(
            "users",
            &users.collect::<Vec<_>>(),
            pattern::matches,
        ));
        if has_anonymous && !self.sources().any(|source| source == Source::Public) {
            warnings.push(NOTHING_PUBLIC.to_owned());
        }
        warnings
    }

    /// The options of a room. They are the same for all sessions, so placeholders match any text.
    pub fn options_of(&self, room: &str) -> Option<&RoomRule> {
        let mut rules = self.room.iter();
        rules.find(|rule| covers_room(&rule.name, room, None))
    }

    /// The options of a user. They are the same for all senders, so placeholders match any text.
    fn options_of_user(&self, user: &str) -> Option<&UserRule> {
        let mut rules = self.user.iter();
        rules.find(|rule| pattern::matches(&rule.name, user, None))
    }

    /// The option `when_full` of a user's inbox.
    pub fn when_full(&self, user: &str) -> WhenFull {
        let rule = self.options_of_user(user);
        rule.and_then(|rule| rule.when_full).unwrap_or_default()
    }

    /// The option `push_join_leave` of a user.
    pub fn pushes_join_leave(&self, user: &str) -> bool {
        self.options_of_user(user)
            .is_some_and(|rule| rule.push_join_leave)
    }

    /// Returns whether the backend checks the messages that a client sends with this `qos`.
    ///
    /// Two rules can ask for that: the first match with placeholders as wildcards, and the first match
    /// for this client. Both count, so that a placeholder in an earlier rule cannot turn a check off.
    /// A message to everyone reaches each user, so it is checked if any rule for users asks for that.
    pub fn is_moderated(&self, subject: &Subject<'_>, to: &Recipient, qos: Qos) -> bool {
        let applies = |check: Option<Check>, check_transient: Option<bool>| {
            check.is_some() && (qos == Qos::AtLeastOnce || check_transient != Some(false))
        };
        let of_user = |rule: &UserRule| applies(rule.check, rule.check_transient);
        let is_checked = |subject| match to {
            Recipient::Stream(StreamKey::Inbox(user)) => self
                .user
                .iter()
                .find(|rule| pattern::matches(&rule.name, user.as_str(), subject))
                .is_some_and(of_user),
            Recipient::Stream(StreamKey::Room(room)) => self
                .room
                .iter()
                .find(|rule| covers_room(&rule.name, room.as_str(), subject))
                .is_some_and(|rule| applies(rule.check, rule.check_transient)),
            Recipient::Everyone => self.user.iter().any(of_user),
        };
        is_checked(None) || is_checked(Some(subject))
    }

    /// Returns whether any rule has `check`.
    pub fn has_checks(&self) -> bool {
        self.room.iter().any(|rule| rule.check.is_some())
            || self.user.iter().any(|rule| rule.check.is_some())
    }

    /// Returns what the first matching rule says about an action.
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
        let mut rules = self.room.iter();
        let rule = rules.find(|rule| covers_room(&rule.name, grant.name, Some(subject)))?;
        let own = match action {
            Action::History { .. } => rule.history,
            Action::RoomPresence { .. } => rule.presence,
            _ => grant.is_write.then_some(rule.send),
        };
        let (key, source) = own.map_or(("join", rule.join), |source| (key, source));
        let name = &rule.name;
        Some(MatchedRule { name, key, source })
    }

    /// Returns whether the backend decides about some action or message.
    pub fn ask_the_backend(&self) -> bool {
        self.has_checks() || self.sources().any(|source| source == Source::Backend)
    }

    /// Returns every source that any rule names.
    fn sources(&self) -> impl Iterator<Item = Source> {
        let rooms = self.room.iter();
        let rooms = rooms.flat_map(|rule| {
            [rule.join, rule.send]
                .into_iter()
                .chain(rule.history)
                .chain(rule.presence)
        });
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

/// Returns whether a rule's pattern matches a room: its whole name, or a private room's name without the
/// `$`. The patterns of a token must match the whole name, because they grant access to a private room.
fn covers_room(rule: &str, room: &str, subject: Option<&Subject<'_>>) -> bool {
    let matches = |name| pattern::matches(rule, name, subject);
    matches(room) || name::of_private(room).is_some_and(matches)
}

/// Returns a warning for each rule whose options an earlier rule hides. `rules` has the name of each rule, and whether the
/// rule has options.
fn hidden_options(
    subjects: &str,
    rules: &[(&str, bool)],
    covers: fn(&str, &str, Option<&Subject<'_>>) -> bool,
) -> Vec<String> {
    let hidden = |(at, &(name, has_options)): (usize, &(&str, bool))| {
        // A `*` in this name is a plain character, which only a `*` or placeholder of the earlier rule matches.
        let mut earlier = rules[..at].iter().map(|(name, _)| name);
        let first = earlier.find(|first| covers(first, name, None))?;
        has_options.then(|| {
            format!(
                "the options of the rule {name:?} have no effect: the rule {first:?} comes first and matches \
                 the same {subjects} (for options, placeholders match any text)"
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

// ---- questions to the backend -------------------------------------------------------------------

/// Maximum number of cached answers and of users whose answers were dropped, about 100 bytes each. A full cache is emptied.
const ANSWERS_MAX: usize = 100_000;

/// A request to the backend at `--access-url`. Equal questions share an answer while it is cached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    pub user: UserId,
    /// The body of the request, in JSON.
    pub body: Bytes,
    /// The action in words, for the refusal.
    action: String,
}

/// The backend's answer to a [`Question`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct Answer {
    pub allow: bool,
    /// Time for which the answer may be cached, in milliseconds.
    #[serde(default)]
    for_ms: u64,
}

/// A question as the backend gets it.
#[derive(Serialize)]
struct QuestionJson<'a> {
    action: &'a str,
    user: &'a str,
    #[serde(flatten)]
    object: Option<ObjectJson<'a>>,
    claims: CheckedJson<'a>,
}

/// What an action is about.
#[derive(Serialize)]
#[serde(untagged)]
enum ObjectJson<'a> {
    Room {
        room: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        data: Option<Verbatim<'a>>,
    },
    User {
        to: &'a str,
    },
    Call {
        method: &'a str,
        body: Verbatim<'a>,
    },
    Message {
        to: RecipientJson<'a>,
        id: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        target: Option<&'a str>,
        /// For a reaction: the sender of its target.
        #[serde(skip_serializing_if = "Option::is_none")]
        author: Option<&'a str>,
        /// The name of a reaction. It is the body, too, so that a filter of words need not know reactions.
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

/// The recipient of a message, as in a `send`.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum RecipientJson<'a> {
    User(&'a str),
    Room(&'a str),
    Everyone,
}

impl Question {
    /// Asks whether `subject` may do `action`.
    pub fn new(subject: &Subject<'_>, action: &Action<'_>) -> Self {
        Self::with_data(subject, action, None)
    }

    /// Like [`Self::new`], with a JSON value that the client has sent along for a room.
    pub fn with_data(subject: &Subject<'_>, action: &Action<'_>, data: Option<&str>) -> Self {
        let object = action.grant().map(|grant| {
            if grant.is_room {
                ObjectJson::Room {
                    room: grant.name,
                    data: data.map(Verbatim),
                }
            } else {
                ObjectJson::User { to: grant.name }
            }
        });
        Self::about(subject, action.kind(), object, action.to_string())
    }

    /// Asks the backend to carry out a call. `argument` is JSON.
    pub fn call(subject: &Subject<'_>, method: &str, argument: &str) -> Self {
        let body = Verbatim(argument);
        let object = Some(ObjectJson::Call { method, body });
        Self::about(subject, "call", object, "call a method".to_owned())
    }

    /// Asks the backend to check a message, an edit or a reaction. It answers with a [`CheckAnswer`].
    pub fn check(subject: &Subject<'_>, send: &SendRequest<'_>) -> Self {
        let author = match &send.meta.kind {
            SendKind::React { author, .. } => {
                Some(author.as_ref().unwrap_or(subject.user).as_str())
            }
            _ => None,
        };
        let message = ObjectJson::Message {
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
        Self::about(
            subject,
            "check",
            Some(message),
            "send this message".to_owned(),
        )
    }

    fn about(
        subject: &Subject<'_>,
        kind: &str,
        object: Option<ObjectJson<'_>>,
        action: String,
    ) -> Self {
        let body = QuestionJson {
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

    /// Returns the error for the client if the backend refuses the action.
    pub fn rejected(&self) -> Rejection {
        let message = format!("not allowed to {}: the backend refuses it", self.action);
        Rejection::new(ErrorCode::NotAllowed, message)
    }

    /// Returns the error for the client if the backend gives no valid answer in time.
    pub fn unanswered(&self) -> Rejection {
        unanswered(&self.action)
    }

    fn digest(&self) -> [u8; 32] {
        let hash = digest(&SHA256, &self.body);
        hash.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

fn unanswered(action: &dyn fmt::Display) -> Rejection {
    let message = format!("cannot check whether you may {action}: the backend does not answer");
    Rejection::new(ErrorCode::Unreachable, message)
}

/// An answer of the backend, with the times at which it was asked for and at which it arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Answered {
    pub answer: Answer,
    pub asked_at: Instant,
    pub answered_at: Instant,
}

impl Answered {
    fn term(&self) -> Duration {
        Duration::from_millis(self.answer.for_ms)
    }

    /// Returns the lease for what the answer allows, or `None` if it refuses.
    pub fn lease(&self, now: Instant) -> Option<Lease> {
        self.answer
            .allow
            .then(|| Lease::of_answer(self.answered_at, self.term(), now))
    }

    /// Returns whether the answer is recent enough to renew a lease.
    pub fn is_fresh(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.answered_at) < lease::renewal_delay(self.term())
    }
}

/// The cache of the backend's answers.
#[derive(Debug, Default)]
pub struct Answers {
    by_digest: Map<[u8; 32], Answered>,
    /// For each of these users, answers to questions that were asked up to this time are invalid.
    /// Comparing the time of the question also invalidates answers that are still on their way.
    forgotten: Map<UserId, Instant>,
    /// The same for all users. It is set when `forgotten` is full and gets cleared.
    all_forgotten: Option<Instant>,
}

impl Answers {
    /// The cached answer to a question, if it has not expired.
    pub fn get(&self, now: Instant, question: &Question) -> Option<Answered> {
        let cached = self.by_digest.get(&question.digest())?;
        let forgotten = self.forgotten.get(&question.user).copied();
        let is_valid = Some(cached.asked_at) > forgotten.max(self.all_forgotten)
            && now.saturating_duration_since(cached.answered_at) < cached.term();
        is_valid.then_some(*cached)
    }

    /// Caches an answer for its `for_ms`. It replaces an earlier answer even if it has no `for_ms`.
    pub fn keep(&mut self, question: &Question, answered: Answered) {
        let digest = question.digest();
        match self.by_digest.get_mut(&digest) {
            // Answers can arrive out of order. The one to the later question wins.
            Some(cached) if cached.asked_at <= answered.asked_at => *cached = answered,
            None if !answered.term().is_zero() => {
                if self.by_digest.len() >= ANSWERS_MAX {
                    self.by_digest.clear();
                }
                self.by_digest.insert(digest, answered);
            }
            Some(_) | None => {}
        }
    }

    /// Invalidates the answers to all questions about a user that were asked up to now.
    pub fn forget(&mut self, now: Instant, user: &UserId) {
        if self.forgotten.len() >= ANSWERS_MAX {
            *self = Self::default();
            self.all_forgotten = Some(now);
        }
        self.forgotten.insert(user.clone(), now);
    }
}

#[cfg(test)]
mod question_tests;
#[cfg(test)]
mod tests;
