//! Decides for each line whether the room has it, gets it, or must ignore it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_replication::Position;

use super::lines::{self, Item, Member, READ_ALL};
use super::portion::{Imported, Portion};
use super::reservation::Ticket;
use crate::context::Context;
use crate::features::backup::SavedMessage;
use crate::features::backup::recall::{RecallQuery, Recalled};
use crate::features::import_progress::Progress;
use crate::features::room_data;
use crate::model::{
    ArchivedRoom, Data, Key, MessageKey, MessageName, MessageRecord, Row, Value, Version, can_grow,
};

const ERASED: &str = "it has been erased or removed";
const DIFFERENT: &str = "it differs from what the room has; --replace overwrites that";
const FOREIGN: &str = "the room already has other messages";
const WRITTEN: &str = "the room has been written to, erased or lost, other than by an import";
const UNFINISHED: &str = "an import of other lines is unfinished; complete it, or use --replace";

/// Whether a line is new, or why it is ignored.
type Verdict = Result<bool, &'static str>;

/// A portion, and what the room has.
#[derive(Debug)]
pub struct Comparison {
    portion: Portion,
    items: Vec<Result<Item, String>>,
    ticket: Ticket,
    archived: ArchivedRoom,
}

impl Comparison {
    /// Parses a portion. `archived` is empty unless the room [exists](Ticket::exists), and must be
    /// read after the ticket was taken.
    pub fn new(portion: Portion, ticket: Ticket, mut archived: ArchivedRoom, now_ms: u64) -> Self {
        let parse = |line| match lines::parse(line, now_ms)? {
            (room, item) if room == portion.room => Ok(item),
            _ => Err("it belongs to another room".to_owned()),
        };
        // Of two rows with the same key, the later one counts.
        archived.rows.extend_from_slice(&ticket.members);
        Self {
            items: portion.lines.lines().map(parse).collect(),
            portion,
            ticket,
            archived,
        }
    }

    /// Returns the query whose result [`Self::plan`] needs.
    pub fn query(&self) -> RecallQuery {
        let mut query = RecallQuery::new(StreamKey::Room(self.portion.room.clone()));
        let may_have_messages = self.ticket.exists() && !self.portion.replaces;
        for item in self.items.iter().flatten() {
            match item {
                Item::Room(_) => {}
                Item::Member(member) => {
                    query.users.insert(member.user.clone());
                    let receipt = member.receipt.clone().filter(|_| may_have_messages);
                    query.messages.extend(receipt);
                }
                Item::Message { saved, .. } => {
                    query.add_users_of(saved);
                    let name = || MessageName::new(saved.message.from(), saved.message.id());
                    query.messages.extend(may_have_messages.then(name));
                }
            }
        }
        query
    }

    /// Classifies the lines. Messages before `oldest_ms` have expired.
    pub fn plan(self, ctx: &Context<'_>, recalled: Recalled, oldest_ms: u64) -> Plan {
        let Self {
            portion,
            items,
            ticket,
            archived,
        } = self;
        let imported = Progress::of(&archived);
        let imported_at = imported.map_or_else(Version::default, |(_, version)| version);
        let is_intact = if let Some((progress, _)) = imported {
            // Only an import can open an unfinished room, so it must be able to start over.
            !archived.is_missing() || portion.replaces && !progress.is_complete
        } else {
            let is_erased = |key| recalled.tombstones.contains_key(key);
            !ticket.has_content
                && !recalled.has_changes
                && ![Key::Messages, Key::Members].iter().any(is_erased)
        };
        let is_writable = is_intact && !archived.rows.iter().any(|row| is_write(row, imported_at));
        let (base, stored) = match imported {
            _ if portion.replaces => (ArchivedRoom::default(), None),
            // It has nothing but tombstones, which stay in the database.
            None if is_writable => (ArchivedRoom::default(), None),
            _ => (archived, imported.map(|(progress, _)| progress)),
        };

        let mut room = Room::new(ctx, &portion, &base, &recalled, oldest_ms);
        let (mut new, mut ignored) = (Vec::new(), Vec::new());
        for (index, item) in (0..).zip(items) {
            match item.map(|mut item| (room.add(&mut item), item)) {
                Ok((Ok(true), item)) => new.push((index, item)),
                Ok((Ok(false), _)) => {}
                Ok((Err(reason), _)) => ignored.push((index, reason.to_owned())),
                Err(reason) => ignored.push((index, reason)),
            }
        }
        let Room {
            digest,
            expired,
            is_caught_up,
            has_lacked,
            ..
        } = room;

        let reached = Progress {
            digest,
            is_complete: portion.is_last,
        };
        let mut plan = Plan {
            room: portion.room,
            // Nobody can have written to a room that is unreachable, but a replacement deletes
            // messages, so it makes sure.
            unchanged_since: imported
                .filter(|(it, _)| it.is_complete || portion.replaces)
                .map(|(_, version)| version),
            discards: portion.replaces && imported.is_some(),
            progress: if is_caught_up { Some(reached) } else { stored },
            // An earlier attempt has written these, but may never have logged its transaction.
            repeated: if ticket.is_reserved() {
                recalled.messages
            } else {
                Vec::new()
            },
            reply: Imported {
                ignored,
                expired,
                digest,
            },
            ticket,
            base,
            new,
        };
        if !is_writable {
            plan.refuse();
            return plan;
        }
        if !is_caught_up && (has_lacked || portion.is_last) {
            // The lines are another conversation, whose members must not see this one.
            plan.ignore_new(FOREIGN);
        }
        if portion.is_last && plan.progress.is_some_and(|it| !it.is_complete) {
            plan.reply.ignored.insert(0, (0, UNFINISHED.to_owned()));
        }
        if plan.new.is_empty() && plan.progress == stored && !plan.ticket.is_reserved() {
            plan.progress = None;
        }
        plan
    }
}

/// Returns whether a row has been written since an import, other than to move a read position or to
/// remove a user. Such removals only filter the lines.
fn is_write(Row { key, state, .. }: &Row, imported: Version) -> bool {
    match (key, &state.value) {
        (_, Value::Member(member)) => state.version.max(member.details.prefs_version) > imported,
        (Key::Member(_) | Key::MessagesFrom(_), _) => false,
        _ => state.version > imported,
    }
}

/// What to do about a portion.
#[derive(Debug)]
pub struct Plan {
    pub room: RoomName,
    pub ticket: Ticket,
    /// Whether the database must delete what it has of the room first, except for tombstones.
    pub discards: bool,
    /// The version of the room's last import, if anyone could have written to it since.
    unchanged_since: Option<Version>,
    /// The room that the new lines are added to.
    pub(super) base: ArchivedRoom,
    pub(super) new: Vec<(u32, Item)>,
    /// Stored messages to write again.
    pub(super) repeated: Vec<MessageRecord>,
    /// `None` if there is nothing to write.
    pub(super) progress: Option<Progress>,
    pub reply: Imported,
}

impl Plan {
    /// Returns whether the room must be reserved and written.
    pub fn writes(&self) -> bool {
        self.progress.is_some()
    }

    /// Returns a query that must find no change, or else the caller must [refuse](Self::refuse) the
    /// plan. It scans the room, because a change to an old message leaves no other trace.
    pub fn check(&self) -> Option<RecallQuery> {
        Some(RecallQuery {
            changed_after: self.unchanged_since.filter(|_| self.writes())?,
            ..RecallQuery::new(StreamKey::Room(self.room.clone()))
        })
    }

    /// Ignores all new lines, because somebody else has written to the room.
    pub fn refuse(&mut self) {
        self.ignore_new(WRITTEN);
        self.progress = None;
    }

    fn ignore_new(&mut self, reason: &str) {
        let lines = self
            .new
            .drain(..)
            .map(|(index, _)| (index, reason.to_owned()));
        self.reply.ignored.extend(lines);
        self.reply.ignored.sort_unstable();
    }

    /// Returns an upper bound on the number of offsets that [`build`](super::build()) needs. No
    /// line or row takes more than three operations.
    pub fn offsets(&self) -> u64 {
        3 * (self.new.len() + self.base.rows.len()) as u64 + 16
    }
}

/// A room's content, including the new lines so far.
struct Room<'a> {
    ctx: &'a Context<'a>,
    stream: StreamKey,
    recalled: &'a Recalled,
    oldest_ms: u64,
    data: Option<Data>,
    is_conversation: bool,
    /// Each with whether it is as imported, in which case its version tells what its line had read.
    members: BTreeMap<UserId, (Member, bool)>,
    /// The messages that share a sender and an ID with one of the lines.
    namesakes: HashMap<MessageKey, Vec<MessageRecord>>,
    last_version: Version,
    /// The room's [`Progress::digest`].
    imported: u64,
    /// The digest of the lines so far.
    digest: u64,
    /// Whether the lines have repeated all that were imported before. Only then can a message be
    /// new, because it must follow those.
    is_caught_up: bool,
    /// Whether the room lacks a message that precedes that point.
    has_lacked: bool,
    expired: u32,
}

impl<'a> Room<'a> {
    fn new(
        ctx: &'a Context<'a>,
        portion: &Portion,
        base: &ArchivedRoom,
        recalled: &'a Recalled,
        oldest_ms: u64,
    ) -> Self {
        let stream = StreamKey::Room(portion.room.clone());
        let (progress, imported_at) = Progress::of(base).unwrap_or_default();
        let mut namesakes = HashMap::<_, Vec<_>>::new();
        for record in &recalled.messages {
            let key = record.message.key(&stream);
            namesakes.entry(key).or_default().push(record.clone());
        }
        let versions = base.messages.iter().map(|record| record.version);
        let mut room = Self {
            ctx,
            stream,
            recalled,
            oldest_ms,
            data: None,
            is_conversation: false,
            members: BTreeMap::new(),
            namesakes,
            last_version: versions.max().unwrap_or_default(),
            imported: progress.digest,
            digest: portion.digest,
            is_caught_up: portion.digest == progress.digest,
            has_lacked: false,
            expired: 0,
        };
        let erased: BTreeSet<_> = base.erased_users.iter().map(|(user, _)| user).collect();
        for row in &base.rows {
            match (&row.key, &row.state.value) {
                (Key::Member(user), Value::Member(record)) if !erased.contains(user) => {
                    let (record, read) = (record.clone(), row.state.version);
                    let member = Member {
                        user: user.clone(),
                        record,
                        read,
                        receipt: None,
                        marked: None,
                    };
                    room.members
                        .insert(user.clone(), (member, read <= imported_at));
                }
                (_, Value::Tally(_)) => room.is_conversation = true,
                _ => room.data = room.data.take().or_else(|| room_data::in_row(row)),
            }
        }
        room
    }

    fn add(&mut self, item: &mut Item) -> Verdict {
        match item {
            Item::Room(data) => match &self.data {
                _ if *data == Data::default() => Ok(!self.is_conversation),
                Some(own) => (own == data).then_some(false).ok_or(DIFFERENT),
                None => {
                    self.data = Some(data.clone());
                    Ok(true)
                }
            },
            Item::Member(member) => self.add_member(member),
            Item::Message { saved, is_large } => self.add_message(saved, *is_large),
        }
    }

    fn add_member(&mut self, line: &mut Member) -> Verdict {
        if let Some((own, is_imported)) = self.members.get(&line.user) {
            return has_member(own, *is_imported, line)
                .then_some(false)
                .ok_or(DIFFERENT);
        }
        if self
            .recalled
            .tombstones
            .contains_key(&Key::Member(line.user.clone()))
        {
            return Err(ERASED);
        }
        if self.members.len() >= self.ctx.config.room_members_max {
            return Err("the room has as many members as --max-room-members allows");
        }
        line.marked = line.receipt.as_ref().and_then(|name| {
            let key = MessageKey::new(&self.stream, name.sender(), name.id());
            let namesakes = self.namesakes.get(&key)?.iter();
            namesakes.map(|it| (it.version, it.position.offset)).max()
        });
        self.members.insert(line.user.clone(), (line.clone(), true));
        Ok(true)
    }

    fn add_message(&mut self, saved: &mut SavedMessage, is_large: bool) -> Verdict {
        let (key, ts_ms) = (saved.message.key(&self.stream), saved.message.ts_ms);
        let may_be_new = self.is_caught_up;
        self.digest = chain(self.digest, key, ts_ms);
        self.is_caught_up |= self.digest == self.imported;

        let (config, sent) = (self.ctx.config, self.ctx.sent);
        if ts_ms < self.oldest_ms {
            self.expired += 1;
            return Ok(false);
        }
        let bytes_max = if is_large && can_grow(saved.message.body()) {
            config.message_bytes_max.max(config.open_bytes_max)
        } else {
            config.message_bytes_max
        };
        if saved.message.content_len() > bytes_max {
            return Err(
                "the message is larger than the cluster allows; a streamed one needs `large`",
            );
        }
        let kept = self.recalled.unless_removed(saved.clone());
        *saved = kept
            .filter(|it| !sent.covers(&it.message, it.version))
            .ok_or(ERASED)?;
        saved.version = lines::imported_version(saved.version, self.last_version);

        let namesakes = self.namesakes.entry(key).or_default();
        if let Some(own) = namesakes.iter().find(|own| own.message.ts_ms == ts_ms) {
            return has_message(own, saved).then_some(false).ok_or(DIFFERENT);
        }
        if !may_be_new {
            self.has_lacked = true;
            return Err(FOREIGN);
        }
        // The database would take the two for one message.
        if namesakes
            .iter()
            .any(|own| own.version.is_within(config.ids_ms, saved.version))
        {
            return Err("a message within --dedupe-window has the same sender and ID");
        }
        namesakes.push(MessageRecord {
            reactions: saved.reactions.clone(),
            ..MessageRecord::new(saved.message.clone(), Position::START, saved.version)
        });
        self.last_version = saved.version;
        Ok(true)
    }
}

/// Returns whether a line says nothing new about a member. Whatever the member has read or set since
/// the import makes no difference.
fn has_member(own: &Member, is_imported: bool, line: &Member) -> bool {
    let (stored, given) = (&own.record, &line.record);
    let read = |member: &Member| (member.read != READ_ALL).then(|| member.read.unix_ms());
    let is_same_time = |at: Version| {
        if is_imported && stored.hides_history {
            at == stored.since
        } else {
            at.unix_ms() == stored.since.unix_ms()
        }
    };
    let has_own_prefs = stored.details.prefs_version > Version(1);
    (stored.permissions, stored.hides_history) == (given.permissions, given.hides_history)
        && stored.details.data == given.details.data
        && line.added().is_none_or(is_same_time)
        && (has_own_prefs || stored.details.prefs == given.details.prefs)
        && (!is_imported || read(own) == read(line))
}

/// Returns whether a line says nothing new about a message. Later reactions make no difference.
fn has_message(own: &MessageRecord, line: &SavedMessage) -> bool {
    let (stored, stored_body) = own.message.meta_and_body();
    let (given, body) = line.message.meta_and_body();
    (stored_body, stored.state, stored.is_silent) == (body, given.state, given.is_silent)
        && (stored.mentions, stored.tags) == (given.mentions, given.tags)
        && (own.revision > own.version || own.reactions.to_json() == line.reactions.to_json())
}

/// Extends a digest by a message. Its key is already a cryptographic hash, so the chain only has to
/// depend on the order.
fn chain(digest: u64, MessageKey(key): MessageKey, ts_ms: u64) -> u64 {
    let mixed = digest ^ u64::from_le_bytes(std::array::from_fn(|index| key[index])) ^ ts_ms;
    mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
}
