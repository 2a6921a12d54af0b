//! The model of one conversation. It picks the next action, and checks what the cluster returns and
//! delivers against the expected state. It performs no I/O.
//!
//! A room runs one action at a time and retries it until it succeeds, so its state is always known.
//! An action's sequence number, its *step*, is embedded in the request ID and is also the text that
//! the action writes. Any text therefore reveals when it was written.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use ringpost::client::MessageState;
use ringpost_testkit::Rng;
use ringpost_testkit::ledger::User;
use ringpost_testkit::violations::Violations;

pub const WRONG_MEMBERS: &str = "wrong members or room lists";
pub const WRONG_UNREAD: &str = "wrong unread counts";
const WRONG_TEXT: &str = "wrong or missing texts";
const WRONG_TRANSCRIPT: &str = "wrong or missing at a member's client";
const LEAKED: &str = "delivered to a non-member";

/// An owner times out an open message after 60 s without an append. The model assumes that this
/// never happens before the start of this range, and always by its end.
pub const OPEN_TIMEOUT: Range<Duration> = Duration::from_secs(58)..Duration::from_secs(70);
/// Minimum number of members, once a room has reached it.
const MEMBERS_MIN: usize = 2;

/// The sequence number of an action within its room. A message is identified by the step that sent
/// it.
pub type Step = usize;

/// The sender of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author {
    /// A member, using their own connection.
    User(User),
    /// The backend, on behalf of a non-member.
    Assistant,
}

/// An operation on a room.
#[derive(Debug, Clone, Copy)]
pub enum Action {
    Add(User),
    Remove(User),
    Send(User),
    /// The member marks everything up to a recent message as read.
    Read(User),
    Edit {
        author: Author,
        target: Step,
    },
    Delete {
        author: Author,
        target: Step,
    },
    /// The assistant starts a streaming response.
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

/// The externally visible state of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageView {
    pub id: Step,
    /// `None` if the body is `null`.
    pub text: Option<String>,
    pub state: Option<MessageState>,
}

/// A room's entry in a user's room list.
#[derive(Debug, Clone)]
pub struct ListEntry {
    pub unread: usize,
    pub last: Option<MessageView>,
}

#[derive(Debug)]
struct StoredMessage {
    author: Author,
    view: MessageView,
    /// The span from the first attempt of the latest change to its receipt.
    changed: Range<Instant>,
    /// The message was edited at a time when it may already have timed out.
    has_unknown_end: bool,
}

impl StoredMessage {
    /// Returns whether the message may have timed out, and so become unread at an unknown step.
    fn may_have_timed_out(&self, now: Instant) -> bool {
        self.has_unknown_end
            || self.view.state == Some(MessageState::Open)
                && now > self.changed.start + OPEN_TIMEOUT.start
    }
}

#[derive(Debug)]
struct Member {
    /// The first step whose messages are visible to this member.
    sees_from: Step,
    /// Unread messages, each with the step at which it became unread: when it was sent or, for an
    /// open message, closed.
    unread: BTreeMap<Step, Step>,
    /// The step that added this member.
    added: Step,
    /// The text of each message since then, as a frontend would assemble it from the client's
    /// events.
    transcript: BTreeMap<Step, Option<String>>,
    /// The transcript must contain every message from this step on. `None` means from the next
    /// message that arrives.
    owed_from: Option<Step>,
}

/// A client event about a message.
#[derive(Debug, Clone, Copy)]
pub enum Delivery<'a> {
    Message(Option<&'a str>),
    Changed(Option<&'a str>),
    Appended(&'a str),
}

impl<'a> Delivery<'a> {
    /// Returns the text that the event carries, which is `None` for a deleted message.
    pub fn text(self) -> Option<&'a str> {
        match self {
            Self::Message(text) | Self::Changed(text) => text,
            Self::Appended(text) => Some(text),
        }
    }
}

/// How often each conversation check ran, and the violations that they found.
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
    pub canceled: usize,
    pub abandoned: usize,
    pub removed_members: usize,
    pub erased_rooms: usize,
    pub deliveries: usize,
    pub transcript_texts: usize,
    pub audits_after_faults: usize,
    pub in_feed: usize,
    pub gaps: usize,
    pub abandoned_rooms: usize,
    pub violations: Violations,
}

/// One conversation, from its first member to its erasure.
#[derive(Debug)]
pub struct Room {
    pub name: String,
    /// Whether new members are added without access to earlier messages.
    pub hides_history: bool,
    /// The step of the latest action, which may still be in progress.
    pub step: Step,
    members: BTreeMap<User, Member>,
    /// For every past or present member, the ranges of steps whose texts they may receive.
    allowed: BTreeMap<User, Vec<Range<Step>>>,
    messages: BTreeMap<Step, StoredMessage>,
    /// The open message that the assistant is streaming.
    response: Option<Step>,
    /// IDs of the webhook events received so far.
    events: BTreeSet<String>,
    /// Each message as a backend would reconstruct it from webhook events, with its latest version.
    at_webhook: BTreeMap<Step, (u64, MessageView)>,
}

impl Room {
    /// Creates an empty room.
    pub fn new(name: String, hides_history: bool) -> Self {
        Self {
            name,
            hides_history,
            step: 0,
            members: BTreeMap::new(),
            allowed: BTreeMap::new(),
            messages: BTreeMap::new(),
            response: None,
            events: BTreeSet::new(),
            at_webhook: BTreeMap::new(),
        }
    }

    /// Picks a random next action. Members are drawn from `users`, which must have more than
    /// [`MEMBERS_MIN`] elements.
    pub fn choose(&mut self, users: &[User], now: Instant, rng: &Rng) -> Action {
        let is_fresh =
            |step: &Step| now < self.messages[step].changed.start + OPEN_TIMEOUT.start / 2;
        // The assistant abandons any response that a fault has delayed, and occasionally a healthy
        // one.
        self.response = self
            .response
            .filter(|step| is_fresh(step) && !rng.chance(0.02));
        let others = users.iter().filter(|user| !self.members.contains_key(user));
        let add = rng.choose(others).copied().map(Action::Add);
        if self.members.len() < MEMBERS_MIN {
            return add.expect("there are enough users");
        }
        let member = *rng
            .choose(self.members.keys())
            .expect("the room has members");
        let changeable = self.messages.iter().filter(|(id, stored)| {
            let is_own =
                stored.author == Author::User(member) && **id >= self.members[&member].sees_from;
            stored.view.text.is_some()
                && (is_own || stored.author == Author::Assistant && rng.chance(0.1))
        });
        let old = rng
            .choose(changeable)
            .map(|(id, stored)| (stored.author, *id));
        let action = match (rng.range(0..100), self.response) {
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

    /// Records the first attempt of an action, and returns its step.
    pub fn begin(&mut self, action: Action) -> Step {
        self.step += 1;
        if let Action::Add(user) = action {
            let steps = self.first_visible()..Step::MAX;
            self.allowed.entry(user).or_default().push(steps);
        }
        self.step
    }

    /// Applies the current action after it has succeeded. `span` runs from its first attempt to its
    /// receipt.
    pub fn complete(&mut self, action: Action, span: Range<Instant>) {
        let step = self.step;
        match action {
            Action::Add(user) => {
                let member = Member {
                    sees_from: self.first_visible(),
                    unread: BTreeMap::new(),
                    added: step,
                    transcript: BTreeMap::new(),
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
            Action::Send(user) => self.store(Author::User(user), None, span),
            // The read position is recorded by `read`.
            Action::Read(_) => {}
            Action::Edit { target, .. } => {
                self.change(target, Some(MessageState::Edited), span).text = Some(step.to_string());
            }
            Action::Delete { target, .. } => {
                self.change(target, Some(MessageState::Deleted), span).text = None;
                for member in self.members.values_mut() {
                    member.unread.remove(&target);
                }
            }
            Action::Open => {
                self.store(Author::Assistant, Some(MessageState::Open), span);
                self.response = Some(step);
            }
            Action::Append { target, done } => {
                let view = self.change(target, (!done).then_some(MessageState::Open), span);
                view.text = view.text.take().map(|text| format!("{text} {step}"));
            }
            Action::Cancel { target, .. } => {
                self.change(target, Some(MessageState::Cancelled), span);
            }
        }
    }

    fn store(&mut self, author: Author, state: Option<MessageState>, changed: Range<Instant>) {
        let id = self.step;
        let text = Some(self.step.to_string());
        let view = MessageView { id, text, state };
        self.messages.insert(
            id,
            StoredMessage {
                author,
                view,
                changed,
                has_unknown_end: false,
            },
        );
        if state.is_none() {
            self.mark_unread(id);
        }
    }

    /// Marks a message as unread from the current step on.
    fn mark_unread(&mut self, id: Step) {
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
        span: Range<Instant>,
    ) -> &mut MessageView {
        if state != Some(MessageState::Open) {
            self.response.take_if(|response| *response == id);
        }
        let has_unknown_end = self.messages[&id].may_have_timed_out(span.end);
        let ends = self.messages[&id].view.state == Some(MessageState::Open)
            && state != Some(MessageState::Open);
        if ends && !has_unknown_end {
            self.mark_unread(id);
        }
        let stored = self.messages.get_mut(&id).expect("the target was sent");
        stored.has_unknown_end = has_unknown_end && state != Some(MessageState::Deleted);
        (stored.view.state, stored.changed) = (state, span);
        &mut stored.view
    }

    /// Records that a member has read through the given message.
    pub fn read(&mut self, user: User, through: Step) {
        let member = self.members.get_mut(&user).expect("only members read");
        member.unread.retain(|_, from| *from > through);
    }

    /// Returns whether an action targets an open message that may have timed out by now.
    pub fn is_too_late(&self, action: Action, now: Instant) -> bool {
        let (Action::Append { target, .. } | Action::Cancel { target, .. }) = action else {
            return false;
        };
        now > self.messages[&target].changed.start + OPEN_TIMEOUT.start
    }

    /// Returns when the deletion of a message was confirmed, if it has been deleted.
    pub fn deleted_at(&self, id: Step) -> Option<Instant> {
        let stored = self
            .messages
            .get(&id)
            .filter(|stored| stored.view.text.is_none());
        stored.map(|stored| stored.changed.end)
    }

    /// Records a reconnect. A client that has no position in the room yet starts from the member's
    /// read position.
    pub fn reconnected(&mut self, user: User) {
        if let Some(member) = self.members.get_mut(&user)
            && member.transcript.is_empty()
        {
            member.owed_from = None;
        }
    }

    /// Records that a client has reported a gap, which excuses it for everything up to now.
    pub fn excuse_gap(&mut self, user: User) {
        if let Some(member) = self.members.get_mut(&user) {
            member.owed_from = Some(self.step + 1);
        }
    }

    /// Applies a client event to the user's transcript, and checks that the user was allowed to
    /// receive it.
    pub fn deliver(&mut self, user: User, id: Step, delivery: Delivery<'_>, checks: &mut Checks) {
        checks.deliveries += 1;
        let text = delivery.text();
        if let Some(member) = self
            .members
            .get_mut(&user)
            .filter(|member| member.added < id)
        {
            let view = member.transcript.entry(id).or_default();
            match delivery {
                Delivery::Appended(text) => view.get_or_insert_default().push_str(text),
                Delivery::Message(_) | Delivery::Changed(_) => *view = text.map(str::to_owned),
            }
            if matches!(delivery, Delivery::Message(_)) {
                member.owed_from.get_or_insert(id);
            }
        }
        let written = text.and_then(|text| text.rsplit(' ').next()?.parse().ok());
        let written = written.unwrap_or(id);
        let allowed = self.allowed.get(&user);
        if !allowed
            .into_iter()
            .flatten()
            .any(|period| period.contains(&id) && period.contains(&written))
        {
            let name = &self.name;
            let example = format!(
                "{name}: user {user} received step {written} of message {id}, outside {allowed:?}"
            );
            checks.violations.add(LEAKED, example);
        }
    }

    /// Returns the current state of every message that each member must have received.
    fn owed(&self) -> impl Iterator<Item = (User, &Member, &MessageView)> {
        self.members.iter().flat_map(|(&user, member)| {
            let messages = self.messages.range(member.owed_from.unwrap_or(Step::MAX)..);
            messages.map(move |(_, stored)| (user, member, &stored.view))
        })
    }

    /// Describes the first text that is missing from, or wrong in, a member's transcript.
    pub fn transcript_difference(&self) -> Option<String> {
        self.owed().find_map(|(user, member, view)| {
            let name = &self.name;
            let found = member.transcript.get(&view.id);
            (found != Some(&view.text)).then(|| {
                let added = member.added;
                format!("{name}: user {user}, added in step {added}, has {found:?} for {view:?}")
            })
        })
    }

    /// Checks that every member has the final text of every message since they were added.
    pub fn check_transcripts(&self, checks: &mut Checks) {
        checks.transcript_texts += self.owed().count();
        if let Some(example) = self.transcript_difference() {
            checks.violations.add(WRONG_TRANSCRIPT, example);
        }
    }

    /// Applies a `message` or `changed` webhook event, following `docs/reference/webhooks.md`.
    pub fn on_webhook_event(&mut self, event_id: String, version: u64, view: MessageView) {
        let is_deleted = |view: &MessageView| view.state == Some(MessageState::Deleted);
        let is_newest = self
            .at_webhook
            .get(&view.id)
            .is_none_or(|(known_version, known)| {
                is_deleted(&view) || !is_deleted(known) && version >= *known_version
            });
        if self.events.insert(event_id) && is_newest {
            self.at_webhook.insert(view.id, (version, view));
        }
    }

    /// Returns the messages as reconstructed from webhook events, oldest first.
    pub fn at_webhook(&self) -> Vec<MessageView> {
        self.at_webhook
            .values()
            .map(|(_, view)| view.clone())
            .collect()
    }

    /// Describes the first difference between the model and the webhook's or the archive's
    /// messages.
    pub fn feed_difference(&self, found: &[MessageView]) -> Option<String> {
        let name = &self.name;
        let ids: Vec<_> = found.iter().map(|view| view.id).collect();
        if !self.messages.keys().eq(&ids) {
            let sent = self.messages.keys();
            return Some(format!("{name} has the messages {ids:?}, not {sent:?}"));
        }
        found.iter().find_map(|found| {
            let expected = &self.messages[&found.id].view;
            let is_correct = match (expected.state, found.state) {
                // The feed does not carry appends.
                (Some(MessageState::Open), Some(MessageState::Open)) => {
                    let texts = expected.text.as_ref().zip(found.text.as_ref());
                    texts.is_some_and(|(full, prefix)| full.starts_with(prefix))
                }
                // An abandoned response. `check_history` verifies when it timed out.
                (
                    Some(MessageState::Open),
                    Some(MessageState::Cancelled | MessageState::TimedOut),
                ) => found.text == expected.text,
                _ => found == expected,
            };
            (!is_correct).then(|| format!("{name} has {found:?}, not {expected:?}"))
        })
    }

    /// Checks the sorted member list.
    pub fn check_members(&self, found: &[User], checks: &mut Checks) {
        checks.member_lists += 1;
        checks.removed_members += self.allowed.len() - self.members.len();
        let name = &self.name;
        let members = self.members.keys();
        if !members.clone().eq(found) {
            let example = format!("{name} has the members {found:?}, not {members:?}");
            checks.violations.add(WRONG_MEMBERS, example);
        }
    }

    /// Checks the full history, which was fetched during `read`. `was_calm` means that no fault
    /// occurred in the preceding [`OPEN_TIMEOUT`].
    pub fn check_history(
        &self,
        found: &[MessageView],
        read: &Range<Instant>,
        was_calm: bool,
        checks: &mut Checks,
    ) {
        let name = &self.name;
        let ids: Vec<_> = found.iter().map(|view| view.id).collect();
        if !self.messages.keys().eq(&ids) {
            let sent = self.messages.keys();
            let example = format!("{name} has the messages {ids:?}, not {sent:?}");
            return checks.violations.add(WRONG_TEXT, example);
        }
        for found in found {
            let StoredMessage {
                author,
                view,
                changed,
                ..
            } = &self.messages[&found.id];
            let has_timed_out = view.state == Some(MessageState::Open)
                && read.end > changed.start + OPEN_TIMEOUT.start
                && (found.state == Some(MessageState::TimedOut)
                    || was_calm && read.start > changed.end + OPEN_TIMEOUT.end);
            let mut expected = view.clone();
            checks.messages += 1;
            match view.state {
                _ if has_timed_out => {
                    expected.state = Some(MessageState::TimedOut);
                    checks.abandoned += 1;
                }
                Some(MessageState::Edited) => checks.edited += 1,
                Some(MessageState::Deleted) => checks.deleted += 1,
                Some(MessageState::Cancelled) => checks.canceled += 1,
                None if *author == Author::Assistant => checks.completed += 1,
                _ => {}
            }
            if *found != expected {
                let example = format!("{name} has {found:?}, not {expected:?}");
                checks.violations.add(WRONG_TEXT, example);
            }
        }
    }

    /// Checks this room's entry in a user's room list. `last` is the newest message in the history.
    pub fn check_list_entry(
        &self,
        user: User,
        found: Option<&ListEntry>,
        last: Option<&MessageView>,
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
                return checks.violations.add(WRONG_MEMBERS, example);
            }
        };
        let unread = found.unread;
        let expected = member.unread.len();
        let uncertain = self
            .messages
            .values()
            .filter(|stored| stored.may_have_timed_out(Instant::now()))
            .count();
        if uncertain == 0 {
            checks.exact_counts += 1;
        }
        if !(expected..=expected + uncertain).contains(&unread) {
            let step = self.step;
            let ids = &member.unread;
            let example = format!(
                "{name}: in step {step} user {user} has {unread} unread, not {expected}: {ids:?}"
            );
            checks.violations.add(WRONG_UNREAD, example);
        }
        // Ignore the state, because an open message may time out between the two requests.
        let content = |view: &MessageView| (view.id, view.text.clone());
        let is_correct = match last {
            Some(last) if last.id < member.sees_from => found.last.is_none(),
            _ => found.last.as_ref().map(content) == last.map(content),
        };
        if !is_correct {
            let example =
                format!("{name}: user {user} lists {found:?}, the history ends with {last:?}");
            checks.violations.add(WRONG_TEXT, example);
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
    fn only_the_exact_unread_count_passes() {
        let actions = [
            Action::Add(0),
            Action::Send(0),
            Action::Add(1),
            Action::Send(0),
        ];
        let mut room = room_after(&actions, Instant::now());
        let wrong = |room: &Room| {
            [0, 1, 2, 3].map(|unread| {
                let mut checks = Checks::default();
                let entry = ListEntry { unread, last: None };
                room.check_list_entry(1, Some(&entry), None, &mut checks);
                checks.violations.count(WRONG_UNREAD)
            })
        };
        assert_eq!(wrong(&room), [1, 0, 1, 1]);
        room.read(1, 4);
        assert_eq!(wrong(&room), [0, 1, 1, 1]);
    }

    #[test]
    fn text_written_between_two_memberships_is_a_leak() {
        let target = 2;
        let done = false;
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
        // The last one is a late append to a message that is hidden from the second membership.
        let texts = [(2, "2"), (2, " 4"), (2, "2 4"), (6, "6"), (2, " 7")];
        let leaked = texts.map(|(id, text)| {
            let mut checks = Checks::default();
            room.deliver(0, id, Delivery::Changed(Some(text)), &mut checks);
            checks.violations.count(LEAKED)
        });
        assert_eq!(leaked, [0, 1, 1, 0, 1]);
    }

    #[test]
    fn a_transcript_needs_each_append_exactly_once() {
        let target = 2;
        let done = true;
        let actions = [
            Action::Add(0),
            Action::Open,
            Action::Append { target, done },
        ];
        let mut room = room_after(&actions, Instant::now());
        assert!(room.transcript_difference().is_some());
        let append = Delivery::Appended(" 3");
        let is_correct = [Delivery::Message(Some("2")), append, append].map(|delivery| {
            room.deliver(0, target, delivery, &mut Checks::default());
            room.transcript_difference().is_none()
        });
        assert_eq!(is_correct, [false, true, false]);
    }

    #[test]
    fn the_webhook_needs_the_final_text_and_ignores_duplicates() {
        let author = Author::User(0);
        let target = 2;
        let actions = [
            Action::Add(0),
            Action::Send(0),
            Action::Edit { author, target },
        ];
        let mut room = room_after(&actions, Instant::now());
        assert!(room.feed_difference(&[]).is_some());
        let sent = ("a", "2", None);
        let edited = ("b", "3", Some(MessageState::Edited));
        let is_correct = [sent, edited, sent].map(|(event, text, state)| {
            let id = target;
            let text = Some(text.to_owned());
            room.on_webhook_event(event.to_owned(), 1, MessageView { id, text, state });
            room.feed_difference(&room.at_webhook()).is_none()
        });
        assert_eq!(is_correct, [false, true, true]);
    }

    #[test]
    fn a_reconnect_excuses_only_what_precedes_the_first_message_of_a_member() {
        let send = Action::Send(0);
        let mut room = room_after(&[Action::Add(0), send, send, send], Instant::now());
        let checks = &mut Checks::default();
        room.reconnected(0);
        room.deliver(0, 3, Delivery::Message(Some("3")), checks);
        room.reconnected(0);
        assert!(room.transcript_difference().is_some());
        room.deliver(0, 4, Delivery::Message(Some("4")), checks);
        assert_eq!(room.transcript_difference(), None);
    }

    #[test]
    fn an_abandoned_response_times_out_after_a_minute_unless_a_fault_delays_it() {
        let now = Instant::now();
        let room = room_after(&[Action::Open], now);
        let wrong = |seconds, was_calm| {
            [MessageState::Open, MessageState::TimedOut].map(|state| {
                let mut checks = Checks::default();
                let at = now + Duration::from_secs(seconds);
                let text = Some("1".to_owned());
                let state = Some(state);
                room.check_history(
                    &[MessageView { id: 1, text, state }],
                    &(at..at),
                    was_calm,
                    &mut checks,
                );
                checks.violations.count(WRONG_TEXT)
            })
        };
        assert_eq!(wrong(30, true), [0, 1]);
        assert_eq!(wrong(90, true), [1, 0]);
        assert_eq!(wrong(90, false), [0, 0]);
    }
}
