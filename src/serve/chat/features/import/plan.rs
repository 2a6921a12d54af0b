//! Decides for each line whether the room has it, gets it, skips it or rejects it. A portion with a
//! rejected line is not written at all, because no later import could fill the hole.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_replication::Position;

use super::lines::{self, Item, Member, READ_ALL};
use super::portion::{Imported, Portion};
use super::reservation::Ticket;
use crate::context::{Context, PartitionConfig};
use crate::features::backup::SavedMessage;
use crate::features::backup::recall::{RecallQuery, Recalled};
use crate::features::import_progress::{Progress, has_joined};
use crate::features::room_data;
use crate::model::open_body::Growth;
use crate::model::{
    ArchivedRoom, Data, Key, MembershipRecord, Message, MessageKey, MessageName, MessageRecord,
    Row, Value, Version, can_grow,
};

const DIFFERENT: &str = "it differs from what the room has; --replace overwrites that";
const FOREIGN: &str = "the room already has other messages; --replace overwrites them";
const WRITTEN: &str = "the room has been written to, erased or lost, other than by an import";
const UNFINISHED: &str = "an import of other lines is unfinished; complete it, or use --replace";
const REPEATED: &str = "the file also has a different version of it";
const NAMESAKE: &str = "a message within --dedupe-window has the same sender and ID";

/// What to do with a line.
#[derive(Debug)]
enum Verdict {
    New,
    /// The room has it already, or it has expired.
    Known,
    /// Somebody has since changed what it describes, which an import never undoes.
    Skipped(&'static str),
    Rejected(String),
}

impl Verdict {
    const ERASED: Self = Self::Skipped("it has been erased or removed");

    /// Judges a line that describes something that exists, or that an earlier line adds.
    fn known_if(is_same: bool, is_from_line: bool) -> Self {
        match (is_same, is_from_line) {
            (true, _) => Self::Known,
            (false, true) => Self::Rejected(REPEATED.to_owned()),
            (false, false) => Self::Rejected(DIFFERENT.to_owned()),
        }
    }
}

/// Checks that a file may have both of two lines with the same [name](Item::name). `is_close` tells
/// whether they are within `--dedupe-window` of each other.
///
/// # Errors
///
/// Says how they conflict.
pub fn check_repeat(first: &Item, second: &Item, is_close: bool) -> Result<(), &'static str> {
    let is_same = match (first, second) {
        (Item::Room(own), Item::Room(data)) => own == data || own.size().min(data.size()) == 0,
        (Item::Member(own), Item::Member(line)) => {
            (own.read, &own.record, &own.receipt) == (line.read, &line.record, &line.receipt)
        }
        (Item::Message { saved: own, .. }, Item::Message { saved: line, .. }) => {
            if own.message.ts_ms != line.message.ts_ms {
                return if is_close { Err(NAMESAKE) } else { Ok(()) };
            }
            has_content(&own.message, &line.message)
                && own.reactions.to_json() == line.reactions.to_json()
        }
        _ => false,
    };
    is_same.then_some(()).ok_or(REPEATED)
}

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

    /// Returns whether the room has members that have joined since it was imported.
    fn has_joiners(&self) -> bool {
        let joined_after = joined_after(&self.archived);
        let mut rows = self.archived.rows.iter();
        rows.any(|row| joiner(row, joined_after).is_some())
    }

    /// Returns whether importing would lose nothing that somebody else has written, and whether the
    /// messages would follow none of theirs.
    fn is_writable(&self, recalled: &Recalled) -> bool {
        let (archived, replaces) = (&self.archived, self.portion.replaces);
        let Some((progress, imported)) = Progress::of(archived) else {
            let is_erased = |key| recalled.tombstones.contains_key(key);
            let mut rows = archived.rows.iter();
            return !self.ticket.has_content
                && !recalled.has_changes
                && ![Key::Messages, Key::Members].iter().any(is_erased)
                && !rows.any(|row| is_write(row, Version::default()));
        };
        let lines: BTreeMap<_, _> = (self.items.iter().flatten())
            .filter_map(|item| match item {
                Item::Member(line) => Some((&line.user, &line.record)),
                _ => None,
            })
            .collect();
        let joined_after = joined_after(archived);
        let is_kept = |row: &Row| match joiner(row, joined_after) {
            // A replacement keeps only those that it adds itself.
            Some((user, own)) if replaces => {
                own.details.prefs_version <= Version(1)
                    && lines.get(user).is_some_and(|line| has_grant(own, line))
            }
            Some(_) => true,
            None => !is_write(row, imported),
        };
        // Only an import can open an unfinished room, so it must be able to start over.
        (!archived.is_missing() || replaces && !progress.is_complete)
            && archived.rows.iter().all(is_kept)
    }

    /// Classifies the lines. Messages before `oldest_ms` have expired.
    pub fn plan(self, ctx: &Context<'_>, recalled: Recalled, oldest_ms: u64) -> Plan {
        // In a check, an earlier portion would have made the room unreachable for everybody else.
        let is_pending = self.portion.pending.is_some();
        let is_writable = is_pending || self.is_writable(&recalled);
        let has_joiners = self.has_joiners() && !self.portion.replaces;
        let Self {
            portion,
            items,
            ticket,
            archived,
        } = self;
        let imported = Progress::of(&archived);
        let joined_after = joined_after(&archived).filter(|_| has_joiners);
        let (base, stored) = match imported {
            _ if portion.replaces => (ArchivedRoom::default(), None),
            // It has nothing but tombstones, which stay in the database.
            None if is_writable => (ArchivedRoom::default(), None),
            _ => (archived, imported.map(|(progress, _)| progress)),
        };

        let mut room = Room::new(ctx, &portion, &base, &recalled, oldest_ms);
        let (mut new, mut reply) = (Vec::new(), Imported::default());
        for (index, item) in (0..).zip(items) {
            match item.map(|mut item| (room.add(&mut item), item)) {
                Ok((Verdict::New, item)) => new.push((index, item)),
                Ok((Verdict::Known, _)) => {}
                Ok((Verdict::Skipped(reason), _)) => reply.skipped.push((index, reason.into())),
                Ok((Verdict::Rejected(reason), _)) | Err(reason) => {
                    reply.ignored.push((index, reason));
                }
            }
        }
        (reply.digest, reply.expired) = (room.digest, room.expired);
        let (is_caught_up, has_lacked) = (room.is_caught_up, room.has_lacked);

        let reached = Progress {
            digest: reply.digest,
            is_complete: portion.is_last,
            joined_after,
        };
        let progress = if is_caught_up { Some(reached) } else { stored };
        let mut plan = Plan {
            room: portion.room,
            // Nobody can have written to a room that is unreachable, but a replacement deletes
            // messages, so it makes sure.
            unchanged_since: imported
                .filter(|(it, _)| !is_pending && (it.is_complete || portion.replaces))
                .map(|(_, version)| version),
            discards: portion.replaces && imported.is_some(),
            progress: progress.map(|it| Progress { joined_after, ..it }),
            // An earlier attempt has written these, but may never have logged its transaction.
            repeated: if ticket.is_reserved() {
                recalled.messages
            } else {
                Vec::new()
            },
            caught_up_at: is_caught_up.then(|| stored.unwrap_or_default().digest),
            pending: portion.pending,
            reply,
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
            plan.reject_new(FOREIGN);
        }
        if portion.is_last && plan.progress.is_some_and(|it| !it.is_complete) {
            plan.reply.ignored.insert(0, (0, UNFINISHED.to_owned()));
        }
        let is_unchanged = plan.new.is_empty()
            && plan.progress == stored.map(|it| Progress { joined_after, ..it })
            && !plan.ticket.is_reserved();
        if is_unchanged || !plan.reply.ignored.is_empty() {
            plan.progress = None;
        }
        plan
    }
}

/// Returns the version after which a membership may have begun other than by an import, or `None`
/// if the room was never imported.
fn joined_after(room: &ArchivedRoom) -> Option<Version> {
    Progress::of(room).map(|(progress, version)| progress.joined_after.unwrap_or(version))
}

/// Returns the member of a row, if it has joined or rejoined an imported room.
fn joiner(row: &Row, after: Option<Version>) -> Option<(&UserId, &MembershipRecord)> {
    match (&row.key, &row.state.value) {
        (Key::Member(user), Value::Member(member)) => {
            has_joined(member, row.state.version, after?).then_some((user, member))
        }
        _ => None,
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
    /// The room's digest, if the lines have repeated all that it stands for.
    caught_up_at: Option<u64>,
    /// See [`Portion::pending`].
    pending: Option<u32>,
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

    /// Rejects all new lines, because somebody else has written to the room.
    pub fn refuse(&mut self) {
        self.reject_new(WRITTEN);
        self.progress = None;
    }

    fn reject_new(&mut self, reason: &str) {
        let lines = self
            .new
            .drain(..)
            .map(|(index, _)| (index, reason.to_owned()));
        self.reply.ignored.extend(lines);
        self.reply.ignored.sort_unstable();
    }

    /// Returns the reply to a check. It lets the room's next portion be checked as if this one had
    /// been written.
    pub fn into_checked(self, dedupe_ms: u64) -> Imported {
        let is_member = |(_, item): &&(u32, Item)| matches!(item, Item::Member(_));
        let members = self.new.iter().filter(is_member);
        let members = members.fold(self.pending.unwrap_or(0), |sum, _| sum.saturating_add(1));
        Imported {
            pending: self.writes().then_some(members).or(self.pending),
            digest: self.caught_up_at.unwrap_or(self.reply.digest),
            dedupe_ms: Some(dedupe_ms),
            ..self.reply
        }
    }

    /// Returns an upper bound on the number of offsets that [`build`](super::build()) needs. No
    /// line or row takes more than three operations.
    pub fn offsets(&self) -> u64 {
        3 * (self.new.len() + self.base.rows.len()) as u64 + 16
    }
}

/// How a member, or the room's data, came about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// An earlier line of this portion adds it.
    Line,
    /// It is as imported, so its version tells what its line had read.
    Imported,
    /// The member has joined or rejoined the room since its import.
    Joined,
    Other,
}

/// A room's content, including the new lines so far.
struct Room<'a> {
    ctx: &'a Context<'a>,
    stream: StreamKey,
    recalled: &'a Recalled,
    oldest_ms: u64,
    data: Option<(Data, Origin)>,
    is_conversation: bool,
    members: BTreeMap<UserId, (Member, Origin)>,
    /// In a check, the number of members that earlier portions would have added.
    pending_members: usize,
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
            pending_members: portion.pending.unwrap_or(0) as usize,
            namesakes,
            last_version: versions.max().unwrap_or_default(),
            imported: progress.digest,
            digest: portion.digest,
            is_caught_up: portion.digest == progress.digest,
            has_lacked: false,
            expired: 0,
        };
        let joined_after = joined_after(base);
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
                    let origin = match joiner(row, joined_after) {
                        Some(_) => Origin::Joined,
                        None if read <= imported_at => Origin::Imported,
                        None => Origin::Other,
                    };
                    room.members.insert(user.clone(), (member, origin));
                }
                (_, Value::Tally(_)) => room.is_conversation = true,
                _ => {
                    let stored = || Some((room_data::in_row(row)?, Origin::Other));
                    room.data = room.data.take().or_else(stored);
                }
            }
        }
        room
    }

    fn add(&mut self, item: &mut Item) -> Verdict {
        match item {
            Item::Room(data) => match &self.data {
                _ if *data == Data::default() && self.is_conversation => Verdict::Known,
                _ if *data == Data::default() => Verdict::New,
                Some((own, origin)) => Verdict::known_if(*own == *data, *origin == Origin::Line),
                None => {
                    self.data = Some((data.clone(), Origin::Line));
                    Verdict::New
                }
            },
            Item::Member(member) => self.add_member(member),
            Item::Message { saved, is_large } => self.add_message(saved, *is_large),
        }
    }

    fn add_member(&mut self, line: &mut Member) -> Verdict {
        match self.members.get(&line.user) {
            Some((own, Origin::Joined)) if has_grant(&own.record, &line.record) => {
                return Verdict::Known;
            }
            Some((_, Origin::Joined)) => {
                return Verdict::Skipped("the member has since been added with other settings");
            }
            Some((own, origin)) => {
                let is_same = has_member(own, *origin != Origin::Other, line);
                return Verdict::known_if(is_same, *origin == Origin::Line);
            }
            None => {}
        }
        let key = Key::Member(line.user.clone());
        if self.recalled.tombstones.contains_key(&key) {
            return Verdict::ERASED;
        }
        let members_max = self.ctx.config.room_members_max;
        if self.members.len() + self.pending_members >= members_max {
            return Verdict::Rejected(format!(
                "the room would have more members than --max-room-members allows ({members_max})"
            ));
        }
        line.marked = line.receipt.as_ref().and_then(|name| {
            let key = MessageKey::new(&self.stream, name.sender(), name.id());
            let namesakes = self.namesakes.get(&key)?.iter();
            namesakes.map(|it| (it.version, it.position.offset)).max()
        });
        self.members
            .insert(line.user.clone(), (line.clone(), Origin::Line));
        Verdict::New
    }

    fn add_message(&mut self, saved: &mut SavedMessage, is_large: bool) -> Verdict {
        let (key, ts_ms) = (saved.message.key(&self.stream), saved.message.ts_ms);
        let may_be_new = self.is_caught_up;
        self.digest = chain(self.digest, key, ts_ms);
        self.is_caught_up |= self.digest == self.imported;

        let (config, sent) = (self.ctx.config, self.ctx.sent);
        if ts_ms < self.oldest_ms {
            self.expired += 1;
            return Verdict::Known;
        }
        let kept = self.recalled.unless_removed(saved.clone());
        let Some(kept) = kept.filter(|it| !sent.covers(&it.message, it.version)) else {
            return Verdict::ERASED;
        };
        *saved = kept;
        saved.version = lines::imported_version(saved.version, self.last_version);

        let namesakes = self.namesakes.entry(key).or_default();
        if let Some(own) = namesakes.iter().find(|own| own.message.ts_ms == ts_ms) {
            return Verdict::known_if(has_message(own, saved), own.position == Position::START);
        }
        if let Err(reason) = check_size(config, &saved.message, is_large) {
            return Verdict::Rejected(reason);
        }
        if !may_be_new {
            self.has_lacked = true;
            return Verdict::Rejected(FOREIGN.to_owned());
        }
        // The database would take the two for one message.
        if namesakes
            .iter()
            .any(|own| own.version.is_within(config.ids_ms, saved.version))
        {
            return Verdict::Rejected(NAMESAKE.to_owned());
        }
        namesakes.push(MessageRecord {
            reactions: saved.reactions.clone(),
            ..MessageRecord::new(saved.message.clone(), Position::START, saved.version)
        });
        self.last_version = saved.version;
        Verdict::New
    }
}

/// Checks that a send, or a series of appends, could have produced a message of this size.
fn check_size(config: &PartitionConfig, message: &Message, is_large: bool) -> Result<(), String> {
    let (meta, body) = message.meta_and_body();
    let sent = (meta.text_bytes() + body.len(), config.message_bytes_max);
    if sent.0 <= sent.1 {
        return Ok(());
    }
    let ((bytes, bytes_max), flag) = if is_large || can_grow(body) {
        let streamed = (Growth::of(body).size, config.open_bytes_max);
        (streamed, "--max-open-message-bytes")
    } else {
        (sent, "--max-message-bytes")
    };
    if bytes <= bytes_max {
        return Ok(());
    }
    Err(format!(
        "`body` has {bytes} bytes, which is larger than {flag} allows ({bytes_max})"
    ))
}

/// Returns whether two memberships agree on what a backend sets when it adds a member.
fn has_grant(own: &MembershipRecord, line: &MembershipRecord) -> bool {
    (own.permissions, own.hides_history) == (line.permissions, line.hides_history)
        && own.details.data == line.details.data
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
    has_grant(stored, given)
        && line.added().is_none_or(is_same_time)
        && (has_own_prefs || stored.details.prefs == given.details.prefs)
        && (!is_imported || read(own) == read(line))
}

/// Returns whether a line says nothing new about a message. Later reactions make no difference.
fn has_message(own: &MessageRecord, line: &SavedMessage) -> bool {
    has_content(&own.message, &line.message)
        && (own.revision > own.version || own.reactions.to_json() == line.reactions.to_json())
}

fn has_content(own: &Message, line: &Message) -> bool {
    let (stored, stored_body) = own.meta_and_body();
    let (given, body) = line.meta_and_body();
    (stored_body, stored.state, stored.is_silent) == (body, given.state, given.is_silent)
        && (stored.mentions, stored.tags) == (given.mentions, given.tags)
}

/// Extends a digest by a message. Its key is already a cryptographic hash, so the chain only has to
/// depend on the order.
fn chain(digest: u64, MessageKey(key): MessageKey, ts_ms: u64) -> u64 {
    let mixed = digest ^ u64::from_le_bytes(std::array::from_fn(|index| key[index])) ^ ts_ms;
    mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
}
