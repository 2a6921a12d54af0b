//! The ledger of one conversation: what happens next, what the cluster must show, and what may reach whom. It has no socket
//! and no clock.
//!
//! A room has one action at a time, which is repeated until it succeeds, so its state is always known. The number of an
//! action, its *step*, is part of the id of its request, and the text that it writes. So each text tells when it was written.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use rand::seq::IteratorRandom as _;
use ringpost::client::MessageState;

use crate::ledger::{User, Violations};

/// An owner cancels an open message after 60 s without an append. It certainly has not before the start of this range,
/// and it must have by the end.
pub const CANCEL_TIME: Range<Duration> = Duration::from_secs(58)..Duration::from_secs(70);
/// Members that a room keeps until it is erased.
const MEMBERS_MIN: usize = 2;

/// The number of an action in its room. A message is known by the step that has sent it.
pub type Step = usize;

/// Who sends a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author {
    /// A member, on its own connection.
    User(User),
    /// The backend, in the name of a user that is no member.
    Assistant,
}

/// What is done to a room.
#[derive(Debug, Clone, Copy)]
pub enum Action {
    Add(User),
    Remove(User),
    Send(User),
    /// The member reads up to one of the latest messages.
    Read(User),
    Edit {
        author: Author,
        target: Step,
    },
    Delete {
        author: Author,
        target: Step,
    },
    /// The assistant begins an answer.
    Open,
    Append {
        target: Step,
        done: bool,
    },
    Cancel {
        by: User,
        target: Step,
    },
}

/// A message as the cluster shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shown {
    pub id: Step,
    /// `None` for the body `null`.
    pub text: Option<String>,
    pub state: Option<MessageState>,
}

/// A room in the list of a user.
#[derive(Debug, Clone)]
pub struct Listed {
    pub unread: usize,
    pub last: Option<Shown>,
}

#[derive(Debug)]
struct Stored {
    author: Author,
    shown: Shown,
    /// From the first try of its last change to the receipt.
    changed: Range<Instant>,
    /// An edit came when the message may have timed out before.
    has_unknown_end: bool,
}

impl Stored {
    /// Returns true if the message may have ended by itself, and so have become unread in an unknown step.
    fn may_have_timed_out(&self, now: Instant) -> bool {
        self.has_unknown_end
            || self.shown.state == Some(MessageState::Open)
                && now > self.changed.start + CANCEL_TIME.start
    }
}

#[derive(Debug)]
struct Member {
    /// Earlier messages are hidden.
    sees_from: Step,
    /// Each with the step from which it is unread: its own, or that of its end.
    unread: BTreeMap<Step, Step>,
    /// The step that has added it.
    added: Step,
    /// The texts of later messages, as a page would put them together from the events of the member's client.
    screen: BTreeMap<Step, Option<String>>,
    /// The screen must have all messages from this step on. `None`: from the next one that arrives.
    owed_from: Option<Step>,
}

/// What a client reports about a message.
#[derive(Debug, Clone, Copy)]
pub enum Delivery<'a> {
    Message(Option<&'a str>),
    Changed(Option<&'a str>),
    Appended(&'a str),
}

impl<'a> Delivery<'a> {
    /// Returns the text that it carries. A deleted message has none.
    pub fn text(self) -> Option<&'a str> {
        match self {
            Self::Message(text) | Self::Changed(text) => text,
            Self::Appended(text) => Some(text),
        }
    }
}

/// How much was checked, and what was wrong.
#[derive(Debug, Clone, Default)]
pub struct Checks {
    pub actions: usize,
    pub member_lists: usize,
    pub user_lists: usize,
    pub exact_counts: usize,
    pub messages: usize,
    pub edited: usize,
    pub deleted: usize,
    pub completed: usize,
    pub cancelled: usize,
    pub abandoned: usize,
    pub removed_members: usize,
    pub erased_rooms: usize,
    pub deliveries: usize,
    pub screen_texts: usize,
    pub audits_after_faults: usize,
    pub in_feed: usize,
    pub gaps: usize,
    pub given_up: usize,
    pub wrong_members: Violations,
    pub wrong_unread: Violations,
    pub wrong_text: Violations,
    pub wrong_screen: Violations,
    pub leaked: Violations,
}

/// One conversation, from its first member to its erasure.
#[derive(Debug)]
pub struct Room {
    pub name: String,
    /// New members do not see earlier messages.
    pub hides_history: bool,
    /// The step of the latest action, which may still be under way.
    pub step: Step,
    members: BTreeMap<User, Member>,
    /// The steps whose texts may reach each user that has ever been a member.
    allowed: BTreeMap<User, Vec<Range<Step>>>,
    messages: BTreeMap<Step, Stored>,
    /// The answer that the assistant is writing.
    answer: Option<Step>,
    /// The ids of the events that the webhook has got.
    events: BTreeSet<String>,
    /// Each message as a backend would put it together from these events, with the version of the one that counts.
    at_webhook: BTreeMap<Step, (u64, Shown)>,
}

impl Room {
    /// Creates a room without members.
    pub fn new(name: String, hides_history: bool) -> Self {
        Self {
            name,
            hides_history,
            step: 0,
            members: BTreeMap::new(),
            allowed: BTreeMap::new(),
            messages: BTreeMap::new(),
            answer: None,
            events: BTreeSet::new(),
            at_webhook: BTreeMap::new(),
        }
    }

    /// Chooses the next action at random. Members come from `users`, which are more than [`MEMBERS_MIN`].
    pub fn choose(&mut self, users: &[User], now: Instant) -> Action {
        let random = &mut rand::rng();
        let is_fresh =
            |step: &Step| now < self.messages[step].changed.start + CANCEL_TIME.start / 2;
        // The assistant abandons an answer that a fault has held up, and some others.
        self.answer = self
            .answer
            .filter(|step| is_fresh(step) && !rand::random_ratio(1, 50));
        let others = users.iter().filter(|user| !self.members.contains_key(user));
        let add = others.choose(random).copied().map(Action::Add);
        if self.members.len() < MEMBERS_MIN {
            return add.expect("there are enough users");
        }
        let member = *self.members.keys().choose(random).expect("it has members");
        let changeable = self.messages.iter().filter(|(id, stored)| {
            let is_own =
                stored.author == Author::User(member) && **id >= self.members[&member].sees_from;
            stored.shown.text.is_some()
                && (is_own || stored.author == Author::Assistant && rand::random_ratio(1, 10))
        });
        let old = changeable
            .choose(random)
            .map(|(id, stored)| (stored.author, *id));
        let action = match (rand::random_range(0..100), self.answer) {
            (0..4, _) => add,
            (4..8, _) => (self.members.len() > MEMBERS_MIN).then_some(Action::Remove(member)),
            (8..13, _) => old.map(|(author, target)| Action::Edit { author, target }),
            (13..17, _) => old.map(|(author, target)| Action::Delete { author, target }),
            (17..35, _) => Some(Action::Read(member)),
            (35..45, None) => Some(Action::Open),
            (35..37, Some(target)) => {
                let is_visible = target >= self.members[&member].sees_from;
                is_visible.then_some(Action::Cancel { by: member, target })
            }
            (roll @ 37..80, Some(target)) => Some(Action::Append {
                target,
                done: roll < 41,
            }),
            _ => None,
        };
        action.unwrap_or(Action::Send(member))
    }

    fn first_visible(&self) -> Step {
        if self.hides_history { self.step } else { 0 }
    }

    /// Records the first try of an action, and returns its step.
    pub fn begin(&mut self, action: Action) -> Step {
        self.step += 1;
        if let Action::Add(user) = action {
            let steps = self.first_visible()..Step::MAX;
            self.allowed.entry(user).or_default().push(steps);
        }
        self.step
    }

    /// Records that the action which has begun has succeeded. `took` is the time from its first try.
    pub fn complete(&mut self, action: Action, took: Range<Instant>) {
        let step = self.step;
        match action {
            Action::Add(user) => {
                let member = Member {
                    sees_from: self.first_visible(),
                    unread: BTreeMap::new(),
                    added: step,
                    screen: BTreeMap::new(),
                    owed_from: Some(step),
                };
                self.members.insert(user, member);
            }
            Action::Remove(user) => {
                self.members.remove(&user);
                let steps = self
                    .allowed
                    .get_mut(&user)
                    .and_then(|periods| periods.last_mut());
                steps.expect("the user was added").end = step;
            }
            Action::Send(user) => self.store(Author::User(user), None, took),
            // Only `read` knows how far.
            Action::Read(_) => {}
            Action::Edit { target, .. } => {
                self.change(target, Some(MessageState::Edited), took).text = Some(step.to_string());
            }
            Action::Delete { target, .. } => {
                self.change(target, Some(MessageState::Deleted), took).text = None;
                for member in self.members.values_mut() {
                    member.unread.remove(&target);
                }
            }
            Action::Open => {
                self.store(Author::Assistant, Some(MessageState::Open), took);
                self.answer = Some(step);
            }
            Action::Append { target, done } => {
                let shown = self.change(target, (!done).then_some(MessageState::Open), took);
                shown.text = shown.text.take().map(|text| format!("{text} {step}"));
            }
            Action::Cancel { target, .. } => {
                self.change(target, Some(MessageState::Cancelled), took);
            }
        }
    }

    fn store(&mut self, author: Author, state: Option<MessageState>, changed: Range<Instant>) {
        let (id, text) = (self.step, Some(self.step.to_string()));
        let shown = Shown { id, text, state };
        self.messages.insert(
            id,
            Stored {
                author,
                shown,
                changed,
                has_unknown_end: false,
            },
        );
        if state.is_none() {
            self.arrive(id);
        }
    }

    /// Makes a message unread from this step on.
    fn arrive(&mut self, id: Step) {
        let author = self.messages[&id].author;
        for (user, member) in &mut self.members {
            if author != Author::User(*user) && id >= member.sees_from {
                member.unread.insert(id, self.step);
            }
        }
    }

    fn change(
        &mut self,
        id: Step,
        state: Option<MessageState>,
        took: Range<Instant>,
    ) -> &mut Shown {
        if state != Some(MessageState::Open) {
            self.answer.take_if(|answer| *answer == id);
        }
        let has_unknown_end = self.messages[&id].may_have_timed_out(took.end);
        let ends = self.messages[&id].shown.state == Some(MessageState::Open)
            && state != Some(MessageState::Open);
        if ends && !has_unknown_end {
            self.arrive(id);
        }
        let stored = self.messages.get_mut(&id).expect("the target was sent");
        stored.has_unknown_end = has_unknown_end && state != Some(MessageState::Deleted);
        (stored.shown.state, stored.changed) = (state, took);
        &mut stored.shown
    }

    /// Records that a member has read up to the position of a message.
    pub fn read(&mut self, user: User, through: Step) {
        let member = self.members.get_mut(&user).expect("only members read");
        member.unread.retain(|_, from| *from > through);
    }

    /// Returns true if an action continues an answer that its owner may have cancelled by now.
    pub fn is_too_late(&self, action: Action, now: Instant) -> bool {
        let (Action::Append { target, .. } | Action::Cancel { target, .. }) = action else {
            return false;
        };
        now > self.messages[&target].changed.start + CANCEL_TIME.start
    }

    /// Returns the time of the receipt for the delete of a message.
    pub fn deleted_at(&self, id: Step) -> Option<Instant> {
        let stored = self
            .messages
            .get(&id)
            .filter(|stored| stored.shown.text.is_none());
        stored.map(|stored| stored.changed.end)
    }

    /// Records that the client of a user has reconnected. Where it has no position yet, it begins at the read position.
    pub fn reconnected(&mut self, user: User) {
        if let Some(member) = self.members.get_mut(&user)
            && member.screen.is_empty()
        {
            member.owed_from = None;
        }
    }

    /// Records that a client has said that it may lack messages or changes so far.
    pub fn excuse_gap(&mut self, user: User) {
        if let Some(member) = self.members.get_mut(&user) {
            member.owed_from = Some(self.step + 1);
        }
    }

    /// Puts a message or a change on the screen of a user, and checks that the user may get it.
    pub fn deliver(&mut self, user: User, id: Step, what: Delivery<'_>, checks: &mut Checks) {
        checks.deliveries += 1;
        let text = what.text();
        if let Some(member) = self
            .members
            .get_mut(&user)
            .filter(|member| member.added < id)
        {
            let shown = member.screen.entry(id).or_default();
            match what {
                Delivery::Appended(text) => shown.get_or_insert_default().push_str(text),
                Delivery::Message(_) | Delivery::Changed(_) => *shown = text.map(str::to_owned),
            }
            if matches!(what, Delivery::Message(_)) {
                member.owed_from.get_or_insert(id);
            }
        }
        let written = text.and_then(|text| text.rsplit(' ').next()?.parse().ok());
        let (written, allowed) = (written.unwrap_or(id), self.allowed.get(&user));
        if !allowed
            .into_iter()
            .flatten()
            .any(|period| period.contains(&id) && period.contains(&written))
        {
            let name = &self.name;
            checks.leaked.add(format!(
                "{name}: step {written} of message {id} reaches user {user}, who may get {allowed:?}"
            ));
        }
    }

    /// Returns each message that is owed to a member, as it is now.
    fn owed(&self) -> impl Iterator<Item = (User, &Member, &Shown)> {
        self.members.iter().flat_map(|(&user, member)| {
            let messages = self.messages.range(member.owed_from.unwrap_or(Step::MAX)..);
            messages.map(move |(_, stored)| (user, member, &stored.shown))
        })
    }

    /// Describes the first text that a member's screen lacks, or has in another form.
    pub fn screen_difference(&self) -> Option<String> {
        self.owed().find_map(|(user, member, shown)| {
            let (name, found) = (&self.name, member.screen.get(&shown.id));
            (found != Some(&shown.text)).then(|| {
                let added = member.added;
                format!("{name}: user {user}, added in step {added}, has {found:?} for {shown:?}")
            })
        })
    }

    /// Checks that each member has got the final text of each message since its addition.
    pub fn check_screens(&self, checks: &mut Checks) {
        checks.screen_texts += self.owed().count();
        if let Some(example) = self.screen_difference() {
            checks.wrong_screen.add(example);
        }
    }

    /// Applies an event `message` or `changed` by the rules of `docs/reference/webhooks.md`.
    pub fn take_event(&mut self, event_id: String, version: u64, shown: Shown) {
        let is_deleted = |shown: &Shown| shown.state == Some(MessageState::Deleted);
        let counts = self
            .at_webhook
            .get(&shown.id)
            .is_none_or(|(known_version, known)| {
                is_deleted(&shown) || !is_deleted(known) && version >= *known_version
            });
        if self.events.insert(event_id) && counts {
            self.at_webhook.insert(shown.id, (version, shown));
        }
    }

    /// Returns the messages as the webhook knows them, the oldest first.
    pub fn at_webhook(&self) -> Vec<Shown> {
        let known = self.at_webhook.values();
        known.map(|(_, shown)| shown.clone()).collect()
    }

    /// Describes the first difference between the messages and what the webhook or the archive has of them.
    pub fn feed_difference(&self, found: &[Shown]) -> Option<String> {
        let name = &self.name;
        let ids: Vec<_> = found.iter().map(|shown| shown.id).collect();
        if !self.messages.keys().eq(&ids) {
            let sent = self.messages.keys();
            return Some(format!("{name} has the messages {ids:?}, not {sent:?}"));
        }
        found.iter().find_map(|found| {
            let expected = &self.messages[&found.id].shown;
            let is_right = match (expected.state, found.state) {
                // The feed has no appends.
                (Some(MessageState::Open), Some(MessageState::Open)) => {
                    let texts = expected.text.as_ref().zip(found.text.as_ref());
                    texts.is_some_and(|(whole, beginning)| whole.starts_with(beginning))
                }
                // The answer was abandoned. `check_history` judges the time of its end.
                (
                    Some(MessageState::Open),
                    Some(MessageState::Cancelled | MessageState::TimedOut),
                ) => found.text == expected.text,
                _ => found == expected,
            };
            (!is_right).then(|| format!("{name} has {found:?}, not {expected:?}"))
        })
    }

    /// Checks the members, which are sorted.
    pub fn check_members(&self, found: &[User], checks: &mut Checks) {
        checks.member_lists += 1;
        checks.removed_members += self.allowed.len() - self.members.len();
        let (name, members) = (&self.name, self.members.keys());
        if !members.clone().eq(found) {
            let example = format!("{name} has the members {found:?}, not {members:?}");
            checks.wrong_members.add(example);
        }
    }

    /// Checks the whole history, which was read in this time. `was_calm`: no fault came within [`CANCEL_TIME`] before it.
    pub fn check_history(
        &self,
        found: &[Shown],
        read: &Range<Instant>,
        was_calm: bool,
        checks: &mut Checks,
    ) {
        let name = &self.name;
        let ids: Vec<_> = found.iter().map(|shown| shown.id).collect();
        if !self.messages.keys().eq(&ids) {
            let sent = self.messages.keys();
            let example = format!("{name} has the messages {ids:?}, not {sent:?}");
            return checks.wrong_text.add(example);
        }
        for found in found {
            let Stored {
                author,
                shown,
                changed,
                ..
            } = &self.messages[&found.id];
            let has_timed_out = shown.state == Some(MessageState::Open)
                && read.end > changed.start + CANCEL_TIME.start
                && (found.state == Some(MessageState::TimedOut)
                    || was_calm && read.start > changed.end + CANCEL_TIME.end);
            let mut expected = shown.clone();
            checks.messages += 1;
            match shown.state {
                _ if has_timed_out => {
                    expected.state = Some(MessageState::TimedOut);
                    checks.abandoned += 1;
                }
                Some(MessageState::Edited) => checks.edited += 1,
                Some(MessageState::Deleted) => checks.deleted += 1,
                Some(MessageState::Cancelled) => checks.cancelled += 1,
                None if *author == Author::Assistant => checks.completed += 1,
                _ => {}
            }
            if *found != expected {
                let example = format!("{name} has {found:?}, not {expected:?}");
                checks.wrong_text.add(example);
            }
        }
    }

    /// Checks what the list of a user has about the room. `last` is the end of the history.
    pub fn check_listed(
        &self,
        user: User,
        found: Option<&Listed>,
        last: Option<&Shown>,
        checks: &mut Checks,
    ) {
        checks.user_lists += 1;
        let name = &self.name;
        let (found, member) = match (found, self.members.get(&user)) {
            (Some(found), Some(member)) => (found, member),
            (None, None) => return,
            (found, member) => {
                let added = member.map(|member| member.added);
                let example = format!("{name}: user {user}, added in {added:?}, lists {found:?}");
                return checks.wrong_members.add(example);
            }
        };
        let (unread, expected) = (found.unread, member.unread.len());
        let all = self.messages.values();
        let unsure = all
            .filter(|stored| stored.may_have_timed_out(Instant::now()))
            .count();
        checks.exact_counts += usize::from(unsure == 0);
        if !(expected..=expected + unsure).contains(&unread) {
            let (step, ids) = (self.step, &member.unread);
            let example = format!(
                "{name}: in step {step} user {user} has {unread} unread, not {expected}: {ids:?}"
            );
            checks.wrong_unread.add(example);
        }
        // The state may change by itself between two requests.
        let content = |shown: &Shown| (shown.id, shown.text.clone());
        let is_right = match last {
            Some(last) if last.id < member.sees_from => found.last.is_none(),
            _ => found.last.as_ref().map(content) == last.map(content),
        };
        if !is_right {
            let example =
                format!("{name}: user {user} lists {found:?}, the history ends with {last:?}");
            checks.wrong_text.add(example);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn room_after(actions: &[Action], now: Instant) -> Room {
        let mut room = Room::new("r".to_owned(), true);
        for &action in actions {
            room.begin(action);
            room.complete(action, now..now);
        }
        room
    }

    #[test]
    fn only_the_exact_number_of_unread_messages_is_right() {
        let actions = [
            Action::Add(0),
            Action::Send(0),
            Action::Add(1),
            Action::Send(0),
        ];
        let mut room = room_after(&actions, Instant::now());
        let wrong = |room: &Room| {
            [0, 1, 2, 3].map(|unread| {
                let (mut checks, listed) = (Checks::default(), Listed { unread, last: None });
                room.check_listed(1, Some(&listed), None, &mut checks);
                checks.wrong_unread.count
            })
        };
        assert_eq!(wrong(&room), [1, 0, 1, 1]);
        room.read(1, 4);
        assert_eq!(wrong(&room), [0, 1, 1, 1]);
    }

    #[test]
    fn text_from_between_two_memberships_must_not_arrive() {
        let (target, done) = (2, false);
        let append = Action::Append { target, done };
        let actions = [
            Action::Add(0),
            Action::Open,
            Action::Remove(0),
            append,
            Action::Add(0),
            Action::Send(0),
        ];
        let mut room = room_after(&actions, Instant::now());
        // The last is a late append to a message that the second membership hides.
        let texts = [(2, "2"), (2, " 4"), (2, "2 4"), (6, "6"), (2, " 7")];
        let leaked = texts.map(|(id, text)| {
            let mut checks = Checks::default();
            room.deliver(0, id, Delivery::Changed(Some(text)), &mut checks);
            checks.leaked.count
        });
        assert_eq!(leaked, [0, 1, 1, 0, 1]);
    }

    #[test]
    fn a_screen_is_right_only_with_each_append_once() {
        let (target, done) = (2, true);
        let actions = [
            Action::Add(0),
            Action::Open,
            Action::Append { target, done },
        ];
        let mut room = room_after(&actions, Instant::now());
        assert!(room.screen_difference().is_some());
        let append = Delivery::Appended(" 3");
        let is_right = [Delivery::Message(Some("2")), append, append].map(|what| {
            room.deliver(0, target, what, &mut Checks::default());
            room.screen_difference().is_none()
        });
        assert_eq!(is_right, [false, true, false]);
    }

    #[test]
    fn the_webhook_is_right_only_with_the_last_text_and_a_repeat_changes_nothing() {
        let (author, target) = (Author::User(0), 2);
        let actions = [
            Action::Add(0),
            Action::Send(0),
            Action::Edit { author, target },
        ];
        let mut room = room_after(&actions, Instant::now());
        assert!(room.feed_difference(&[]).is_some());
        let (sent, edited) = (("a", "2", None), ("b", "3", Some(MessageState::Edited)));
        let is_right = [sent, edited, sent].map(|(event, text, state)| {
            let (id, text) = (target, Some(text.to_owned()));
            room.take_event(event.to_owned(), 1, Shown { id, text, state });
            room.feed_difference(&room.at_webhook()).is_none()
        });
        assert_eq!(is_right, [false, true, true]);
    }

    #[test]
    fn a_reconnect_excuses_only_what_precedes_the_first_message_of_a_member() {
        let send = Action::Send(0);
        let mut room = room_after(&[Action::Add(0), send, send, send], Instant::now());
        let checks = &mut Checks::default();
        room.reconnected(0);
        room.deliver(0, 3, Delivery::Message(Some("3")), checks);
        room.reconnected(0);
        assert!(room.screen_difference().is_some());
        room.deliver(0, 4, Delivery::Message(Some("4")), checks);
        assert_eq!(room.screen_difference(), None);
    }

    #[test]
    fn an_abandoned_answer_times_out_after_a_minute_and_only_a_fault_delays_that() {
        let now = Instant::now();
        let room = room_after(&[Action::Open], now);
        let wrong = |seconds, was_calm| {
            [MessageState::Open, MessageState::TimedOut].map(|state| {
                let (mut checks, at) = (Checks::default(), now + Duration::from_secs(seconds));
                let (text, state) = (Some("1".to_owned()), Some(state));
                room.check_history(
                    &[Shown { id: 1, text, state }],
                    &(at..at),
                    was_calm,
                    &mut checks,
                );
                checks.wrong_text.count
            })
        };
        assert_eq!(wrong(30, true), [0, 1]);
        assert_eq!(wrong(90, true), [1, 0]);
        assert_eq!(wrong(90, false), [0, 0]);
    }
}
