-- The archive's tables. `columns.rs` describes the values, and `batch.rs` how they are merged.
-- Large columns come last, so that reading the others does not follow overflow pages.

-- One row.
CREATE TABLE archive (
    -- A random number that tells this file from those of other nodes.
    file_id INTEGER NOT NULL,
    -- The cluster that owns the archive, if any.
    cluster_id INTEGER,
    cluster_name TEXT,
    partitions INTEGER,
    is_durable INTEGER,
    claimed_ms INTEGER
) STRICT;

CREATE TABLE partitions (
    id INTEGER PRIMARY KEY,
    generation INTEGER NOT NULL DEFAULT 0,
    writes INTEGER NOT NULL DEFAULT 0,
    -- The epoch of the owner that wrote last in this generation.
    fencing_token INTEGER NOT NULL DEFAULT 0,
    last_offset INTEGER NOT NULL DEFAULT 0,
    is_loss_accepted INTEGER NOT NULL DEFAULT FALSE,
    -- The generation that the partition's owner expects, while the database is behind.
    behind_generation INTEGER
) STRICT;

CREATE TABLE messages (
    serial INTEGER PRIMARY KEY,
    stream TEXT NOT NULL,
    sender TEXT NOT NULL,
    id TEXT NOT NULL,
    -- An ID names a new message after the deduplication window. This orders such namesakes.
    first_version INTEGER NOT NULL,
    version INTEGER NOT NULL,
    epoch TEXT NOT NULL,
    offset INTEGER NOT NULL,
    -- The original position, if a restore or a retry has moved the message.
    first_epoch TEXT,
    first_offset INTEGER,
    number INTEGER NOT NULL,
    is_caught_up INTEGER,
    ts_ms INTEGER NOT NULL,
    revision INTEGER NOT NULL,
    state TEXT,
    is_from_backend INTEGER NOT NULL,
    meta TEXT,
    reactors TEXT,
    reactions TEXT,
    body TEXT NOT NULL
) STRICT;

CREATE INDEX messages_by_name ON messages (sender, stream, id, first_version);
CREATE INDEX messages_by_version ON messages (stream, version, offset);
CREATE INDEX messages_by_offset ON messages (stream, offset);
CREATE INDEX messages_by_first_offset ON messages (stream, first_offset)
    WHERE first_offset IS NOT NULL;
CREATE INDEX messages_by_age ON messages (version);

-- An index of `messages.reactors`, through which a removal finds a user's reactions.
CREATE TABLE reactors (
    message INTEGER NOT NULL REFERENCES messages ON DELETE CASCADE,
    user TEXT NOT NULL,
    stream TEXT NOT NULL,
    version INTEGER NOT NULL,
    PRIMARY KEY (message, user)
) STRICT, WITHOUT ROWID;

CREATE INDEX reactors_by_user ON reactors (user, stream, version);

-- Tombstones for messages. In either name, '' stands for all.
CREATE TABLE removals (
    stream TEXT NOT NULL,
    sender TEXT NOT NULL,
    version INTEGER NOT NULL,
    is_purged INTEGER NOT NULL DEFAULT FALSE,
    PRIMARY KEY (stream, sender)
) STRICT, WITHOUT ROWID;

CREATE INDEX removals_to_purge ON removals (version) WHERE NOT is_purged;

-- The messages that no removal covers.
CREATE VIEW kept_messages AS
SELECT * FROM messages AS m
WHERE NOT EXISTS (
    SELECT 1 FROM removals AS r
    WHERE r.stream IN (m.stream, '') AND r.sender IN (m.sender, '') AND r.version >= m.version
);

-- Tombstones for all of a user's memberships.
CREATE TABLE erased_users (
    user TEXT PRIMARY KEY,
    version INTEGER NOT NULL,
    is_purged INTEGER NOT NULL DEFAULT FALSE
) STRICT, WITHOUT ROWID;

CREATE INDEX erased_users_to_purge ON erased_users (version) WHERE NOT is_purged;

CREATE TABLE rooms (
    room TEXT NOT NULL UNIQUE,
    -- NULL unless the room is a conversation.
    partition_id INTEGER,
    is_stale INTEGER NOT NULL DEFAULT FALSE,
    changed_offset INTEGER NOT NULL DEFAULT 0,
    saved_offset INTEGER NOT NULL DEFAULT 0,
    -- Both are NULL if the room has changed since it was saved.
    window_start INTEGER,
    checkpoint BLOB
) STRICT;

CREATE INDEX conversations ON rooms (partition_id, window_start, room)
    WHERE partition_id IS NOT NULL;
CREATE INDEX stale_rooms ON rooms (partition_id, room) WHERE is_stale;

-- A room's rows, except for its memberships.
CREATE TABLE room_rows (
    room TEXT NOT NULL,
    key TEXT NOT NULL,
    version INTEGER NOT NULL,
    is_tombstone INTEGER NOT NULL,
    offset INTEGER NOT NULL,
    encoded BLOB NOT NULL,
    UNIQUE (room, key)
) STRICT;

-- The rooms whose import is unfinished. The bytes are `is_complete: false` in MessagePack.
CREATE INDEX importing_rooms ON room_rows (room)
    WHERE key = 'table:import' || char(10) AND instr(encoded, x'69735f636f6d706c657465c2') > 0;

CREATE TABLE members (
    room TEXT NOT NULL,
    user TEXT NOT NULL,
    version INTEGER NOT NULL,
    is_tombstone INTEGER NOT NULL,
    offset INTEGER NOT NULL,
    -- Whether the purge has found the user to be erased. Only the room's owner ends the membership.
    is_erased INTEGER NOT NULL DEFAULT FALSE,
    -- The list row. `summary` is NULL if there is none, and the other columns are then meaningless.
    recency_ms INTEGER,
    recency_version INTEGER,
    alerting INTEGER,
    last_offset INTEGER,
    summary BLOB,
    -- NULL for a tombstone.
    encoded BLOB,
    UNIQUE (room, user)
) STRICT;

-- A room list reads only these three, so it skips the passive rooms that it does not need.
CREATE INDEX listed_members ON members (user, recency_ms, recency_version, room DESC)
    WHERE summary IS NOT NULL;
CREATE INDEX unread_members ON members (user, room, version, alerting)
    WHERE summary IS NOT NULL AND alerting > 0;
CREATE INDEX unlisted_members ON members (user, room, version)
    WHERE summary IS NULL AND NOT is_tombstone AND NOT is_erased;

CREATE INDEX live_members ON members (room) WHERE NOT is_tombstone;
CREATE INDEX removed_members ON members (room, version) WHERE is_tombstone;

-- Events that the archive never received. Only an operator deletes them.
CREATE TABLE gaps (
    id TEXT PRIMARY KEY,
    stream TEXT,
    count INTEGER NOT NULL,
    first_ts INTEGER NOT NULL,
    last_ts INTEGER NOT NULL
) STRICT;
