-- The archive. src/serve/archive/{store,batch}.rs specify its behavior, and
-- docs/reference/postgres.md describes the columns that operators may rely on.
--
-- There are no triggers or foreign keys, because they would stay behind when an operator replaces
-- ringpost_messages with a partitioned table.

CREATE TABLE IF NOT EXISTS ringpost_messages (
    stream text COLLATE "C" NOT NULL,
    sender text COLLATE "C" NOT NULL,
    id text NOT NULL,
    -- Not jsonb, which rejects \u0000 and changes numbers.
    body text NOT NULL,
    state text,
    -- Not jsonb, which would lose the order of the names.
    reactions text,
    ts timestamptz NOT NULL,
    epoch text NOT NULL,
    "offset" bigint NOT NULL,
    version bigint NOT NULL,
    revision bigint NOT NULL,
    meta text,
    -- For each user in `reactions`, the version of that user's first reaction.
    reactors jsonb,
    number bigint NOT NULL DEFAULT 0,
    is_caught_up boolean,
    is_from_backend boolean NOT NULL DEFAULT false,
    -- The position after a restore. Clients may present either one.
    moved_epoch text,
    moved_offset bigint,
    -- A hash of stream, sender and ID. An ID can be reused after the deduplication window, so the
    -- primary key also has a version.
    key uuid NOT NULL,
    first_version bigint NOT NULL,
    PRIMARY KEY (sender, key, first_version)
);

CREATE INDEX IF NOT EXISTS ringpost_messages_order ON ringpost_messages (stream, version);
CREATE INDEX IF NOT EXISTS ringpost_messages_offset
    ON ringpost_messages (stream, coalesce(moved_offset, "offset"));
CREATE INDEX IF NOT EXISTS ringpost_messages_moved
    ON ringpost_messages (stream, "offset") WHERE moved_offset IS NOT NULL;
-- For expiry. An index on `version` would tempt the planner to read history pages through it.
CREATE INDEX IF NOT EXISTS ringpost_messages_expiry ON ringpost_messages (first_version);
CREATE INDEX IF NOT EXISTS ringpost_messages_ts ON ringpost_messages USING brin (ts);
CREATE INDEX IF NOT EXISTS ringpost_messages_reactors
    ON ringpost_messages USING gin (reactors) WHERE reactors IS NOT NULL;

-- Tombstones for messages. They hide rows until those are purged, and keep them from being inserted
-- again.
CREATE TABLE IF NOT EXISTS ringpost_removals (
    -- In either column, '' matches everything.
    stream text COLLATE "C" NOT NULL,
    sender text COLLATE "C" NOT NULL,
    version bigint NOT NULL,
    -- When the last row was purged.
    done_at timestamptz,
    PRIMARY KEY (stream, sender)
);

CREATE INDEX IF NOT EXISTS ringpost_removals_pending
    ON ringpost_removals (version) WHERE done_at IS NULL;

-- Tombstones for all of a user's memberships.
CREATE TABLE IF NOT EXISTS ringpost_erased_users (
    member text COLLATE "C" PRIMARY KEY,
    version bigint NOT NULL,
    -- When the last of the user's rooms was marked as stale.
    done_at timestamptz
);

CREATE INDEX IF NOT EXISTS ringpost_erased_users_pending
    ON ringpost_erased_users (version) WHERE done_at IS NULL;

CREATE TABLE IF NOT EXISTS ringpost_rooms (
    room text COLLATE "C" PRIMARY KEY,
    is_conversation boolean NOT NULL DEFAULT false,
    data text,
    partition integer,
    -- The offsets of the last change that was written out of order, and of the last image. The room
    -- has a checkpoint only if the image is later than all changes.
    changed_offset bigint NOT NULL DEFAULT 0,
    saved_offset bigint NOT NULL DEFAULT 0,
    checkpoint bytea,
    window_start bigint,
    is_stale boolean NOT NULL DEFAULT false
) WITH (fillfactor = 80);

CREATE INDEX IF NOT EXISTS ringpost_rooms_partition
    ON ringpost_rooms (partition) WHERE is_conversation;
CREATE INDEX IF NOT EXISTS ringpost_rooms_stale
    ON ringpost_rooms (partition) WHERE is_conversation AND is_stale;

CREATE TABLE IF NOT EXISTS ringpost_members (
    room text COLLATE "C" NOT NULL,
    member text COLLATE "C" NOT NULL,
    -- These three are NULL in a tombstone. Nodes read only `encoded`.
    permissions text,
    data text,
    encoded bytea,
    version bigint NOT NULL,
    "offset" bigint NOT NULL,
    -- Whether the user's erasure has already marked the room as stale.
    is_erased boolean NOT NULL DEFAULT false,
    -- The list row, or NULLs.
    recency_ms bigint,
    recency_version bigint,
    alerting bigint,
    last_offset bigint,
    summary bytea,
    PRIMARY KEY (room, member)
) WITH (fillfactor = 80);

-- A room list reads one page of the first index, and all of the user's entries in the other two.
-- The negations give the three keys one direction, which a row comparison needs. No index mentions
-- `encoded`, so that a new read position is a heap-only update.
CREATE INDEX IF NOT EXISTS ringpost_members_list
    ON ringpost_members (member, (-recency_ms), (-recency_version), room)
    WHERE summary IS NOT NULL;
CREATE INDEX IF NOT EXISTS ringpost_members_alerting
    ON ringpost_members (member) WHERE alerting > 0;
CREATE INDEX IF NOT EXISTS ringpost_members_unlisted ON ringpost_members (member)
    WHERE summary IS NULL AND permissions IS NOT NULL AND NOT is_erased;

-- All other rows of a room, such as its tally and its data.
CREATE TABLE IF NOT EXISTS ringpost_rows (
    room text COLLATE "C" NOT NULL,
    key text COLLATE "C" NOT NULL,
    version bigint NOT NULL,
    is_tombstone boolean NOT NULL,
    "offset" bigint NOT NULL,
    encoded bytea NOT NULL,
    PRIMARY KEY (room, key)
);

-- The rooms whose import is unfinished. The bytes are `is_complete: false` in MessagePack.
CREATE INDEX IF NOT EXISTS ringpost_rows_importing ON ringpost_rows (room)
    WHERE key = E'table:import\n' AND position('\x69735f636f6d706c657465c2'::bytea IN encoded) > 0;

-- The sequence of each ring partition. It is committed together with the partition's events, so it
-- decreases only if the database is rolled back.
CREATE TABLE IF NOT EXISTS ringpost_partitions (
    partition integer PRIMARY KEY,
    generation bigint NOT NULL DEFAULT 0,
    writes bigint NOT NULL DEFAULT 0,
    -- The epoch of the owner that wrote last in this generation.
    fencing_token bigint NOT NULL DEFAULT 0,
    last_offset bigint NOT NULL DEFAULT 0,
    -- The generation that the partition's owner knows, if the database is behind it.
    behind_generation bigint,
    is_loss_accepted boolean NOT NULL DEFAULT false
) WITH (fillfactor = 50);

-- Events that the archive never received. Only the operator deletes them.
CREATE TABLE IF NOT EXISTS ringpost_gaps (
    id text PRIMARY KEY,
    stream text,
    count bigint NOT NULL,
    first_ts timestamptz NOT NULL,
    last_ts timestamptz NOT NULL
);

-- ---- Preconditions ------------------------------------------------------------------------------

-- A restore adds the primary keys after all rows, so a table without one may be incomplete.
CREATE OR REPLACE FUNCTION ringpost_expect_keys() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    incomplete text := (
        SELECT name FROM unnest('{ringpost_cluster, ringpost_messages, ringpost_removals,
            ringpost_erased_users, ringpost_rooms, ringpost_members, ringpost_rows,
            ringpost_partitions, ringpost_gaps}'::text[]) AS name
        WHERE (SELECT indisvalid FROM pg_index WHERE indrelid = to_regclass(name) AND indisprimary)
            IS NOT TRUE
        LIMIT 1);
BEGIN
    IF incomplete IS NOT NULL THEN
        RAISE 'the table % is missing or has no primary key, as during a restore; if it is gone '
            'for good, drop what is left of it and run `ringpost archive --accept-loss`', incomplete
            USING ERRCODE = 'RP005';
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION ringpost_expect_owner(cluster bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM ringpost_expect_keys();
    IF (SELECT id FROM ringpost_cluster) IS DISTINCT FROM cluster THEN
        RAISE 'the archive does not belong to this node''s cluster' USING ERRCODE = 'RP002';
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION ringpost_expect_sequence(integer, bigint, bigint)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF NOT coalesce((SELECT (generation, writes) >= ($2, $3) FROM ringpost_partitions
                     WHERE partition = $1), ($2, $3) = (0, 0)) THEN
        RAISE 'the database is behind' USING ERRCODE = 'RP003';
    END IF;
END
$$;

-- Ordinary batches share this lock, because the rows of their partitions keep them apart. Whatever
-- affects other partitions' data takes it exclusively, and so sees all earlier writes.
--
-- The first key is "ring" in ASCII, because an application may use small numbers for its own locks.
-- The queue can be long without being a deadlock, so only the statement timeout applies.
CREATE OR REPLACE FUNCTION ringpost_lock(is_shared boolean DEFAULT false)
RETURNS void LANGUAGE sql SET lock_timeout = 0 AS $$
    SELECT CASE WHEN is_shared THEN pg_advisory_xact_lock_shared(1919512167, key)
        ELSE pg_advisory_xact_lock(1919512167, key) END
    FROM CAST('ringpost_removals'::regclass::oid AS integer) AS key
$$;

-- ---- Writing a batch ----------------------------------------------------------------------------
--
-- A cached plan may date from when the tables were empty, so the functions that join a batch with a
-- table plan their statements for each call.

DROP TYPE IF EXISTS ringpost_advance, ringpost_message_write, ringpost_change CASCADE;
CREATE TYPE ringpost_advance AS (partition integer, last_offset bigint, from_generation bigint,
    from_writes bigint, to_generation bigint, to_writes bigint, fencing_token bigint);
CREATE TYPE ringpost_message_write AS (stream text, sender text, id text, body text, state text,
    ts_ms bigint, epoch text, "offset" bigint, version bigint, revision bigint, meta text,
    number bigint, is_caught_up boolean, is_from_backend boolean, key uuid, reactions text,
    reactors text);
CREATE TYPE ringpost_change AS (room text, changed_offset bigint);

-- Returns each partition's new generation and count of writes, in a flat array.
CREATE OR REPLACE FUNCTION ringpost_write_partitions(advances ringpost_advance[], is_exact boolean)
RETURNS bigint[] LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    ids integer[] := ARRAY(SELECT partition FROM unnest(advances));
    locked bigint;
    sequences bigint[];
BEGIN
    -- Locking in order rules out a deadlock between two nodes that both think they own these.
    PERFORM FROM ringpost_partitions WHERE partition = ANY (ids)
    ORDER BY partition FOR NO KEY UPDATE;
    GET DIAGNOSTICS locked = ROW_COUNT;
    IF locked < cardinality(ids) THEN
        INSERT INTO ringpost_partitions (partition) SELECT unnest(ids) ON CONFLICT DO NOTHING;
    END IF;

    WITH advanced AS (
        UPDATE ringpost_partitions p SET
            generation = greatest(generation, to_generation),
            writes = CASE WHEN to_generation IS NULL THEN writes + 1
                WHEN (generation, writes) < (to_generation, to_writes) THEN to_writes
                ELSE writes END,
            fencing_token = CASE WHEN (generation, writes) >= (to_generation, to_writes)
                THEN p.fencing_token ELSE e.fencing_token END,
            last_offset = greatest(p.last_offset, e.last_offset), is_loss_accepted = false
        FROM unnest(advances) AS e
        WHERE p.partition = e.partition
            AND (generation, writes) >= (from_generation, from_writes)
            AND (NOT is_exact OR (generation, writes) = (from_generation, from_writes))
            AND generation <= greatest(from_generation, to_generation)
            AND (to_generation IS NOT NULL OR p.fencing_token <= e.fencing_token)
        RETURNING p.partition, generation, writes)
    SELECT coalesce(array_agg(ARRAY[generation, writes] ORDER BY partition), '{}') INTO sequences
    FROM advanced;
    IF cardinality(sequences) < 2 * cardinality(ids) THEN
        RAISE 'the database is behind or ahead' USING ERRCODE = 'RP003';
    END IF;
    RETURN ARRAY(SELECT unnest(sequences));
END
$$;

-- Returns the column `reactions` without these users, or NULL if nothing is left.
CREATE OR REPLACE FUNCTION ringpost_without(reactions text, erased text[])
RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN (
        SELECT '{' || string_agg(format('%s:{"count":%s,"users":%s}',
            to_json(name), cardinality(kept), to_json(kept)), ',' ORDER BY place) || '}'
        FROM (SELECT name, place, array_agg(reactor ORDER BY turn) AS kept
              FROM json_each(reactions::json) WITH ORDINALITY AS names (name, entry, place),
                   json_array_elements_text(entry -> 'users') WITH ORDINALITY
                       AS users (reactor, turn)
              WHERE reactor <> ALL (erased) GROUP BY name, place) AS groups);
EXCEPTION WHEN data_exception THEN
    -- A column that was edited by hand must not block a removal.
    RETURN NULL;
END
$$;

-- Returns one row: the version up to which a sender's messages in a stream are removed, or -1.
--
-- Each key is looked up separately. Given `= ANY` on both columns, the planner may search by stream
-- alone, and read the tombstone of every erased user for each message. The function returns a set
-- so that PostgreSQL inlines it, because a call would cost several times as much as the lookups.
CREATE OR REPLACE FUNCTION ringpost_removed_through(in_stream text, in_sender text)
RETURNS SETOF bigint LANGUAGE sql STABLE AS $$
    SELECT greatest(-1,
        (SELECT version FROM ringpost_removals WHERE stream = in_stream AND sender = in_sender),
        (SELECT version FROM ringpost_removals WHERE stream = in_stream AND sender = ''),
        (SELECT version FROM ringpost_removals WHERE stream = '' AND sender = in_sender),
        (SELECT version FROM ringpost_removals WHERE stream = '' AND sender = ''))
$$;

-- Returns the users in the column `reactors` whose reactions a removal covers, or NULL.
CREATE OR REPLACE FUNCTION ringpost_erased_reactors(in_stream text, reactors jsonb)
RETURNS text[] LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    RETURN (
        SELECT array_agg(reactor.key)
        FROM jsonb_each(CASE jsonb_typeof(reactors) WHEN 'object' THEN reactors END) AS reactor
        WHERE reactor.value <= ANY (
            SELECT to_jsonb(version) FROM ringpost_removals
            WHERE stream = ANY (ARRAY[in_stream, '']) AND sender = reactor.key));
END
$$;

CREATE OR REPLACE FUNCTION ringpost_write_messages(messages ringpost_message_write[],
    dedupe_us bigint)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    deleted record;
BEGIN
    FOR deleted IN WITH written AS (
        INSERT INTO ringpost_messages AS known (stream, sender, id, body, state, ts, epoch,
            "offset", version, revision, meta, number, is_caught_up, is_from_backend, key,
            reactions, reactors, first_version)
        SELECT stream, sender, id, body, state, to_timestamp(ts_ms / 1000.0), epoch,
            "offset", version, revision, meta, number, is_caught_up, is_from_backend, key,
            CASE WHEN erased IS NULL THEN reactions ELSE ringpost_without(reactions, erased) END,
            CASE WHEN erased IS NULL THEN reactors::jsonb
                ELSE nullif(reactors::jsonb - erased, '{}') END,
            -- After a data loss, a retried message is accepted again with a new version. A removed
            -- row that awaits the purge must not lend it its text.
            coalesce((SELECT m.first_version FROM ringpost_messages m
                      WHERE m.sender = e.sender AND m.key = e.key
                          AND abs(m.version - e.version) < dedupe_us AND m.version > removed
                      ORDER BY abs(m.version - e.version) LIMIT 1), version)
        FROM unnest(messages) AS e,
            ringpost_erased_reactors(e.stream, e.reactors::jsonb) AS erased,
            ringpost_removed_through(e.stream, e.sender) AS removed
        WHERE version > removed
        ON CONFLICT (sender, key, first_version) DO UPDATE SET
            (body, state, meta, is_from_backend, reactions, reactors, revision) = (
                SELECT body, state, meta, is_from_backend, reactions, reactors, revision
                FROM (VALUES
                    (known.body, known.state, known.meta, known.is_from_backend,
                        known.reactions, known.reactors, known.revision, 0),
                    (excluded.body, excluded.state, excluded.meta, excluded.is_from_backend,
                        excluded.reactions, excluded.reactors, excluded.revision, 1))
                    AS it (body, state, meta, is_from_backend, reactions, reactors, revision, turn)
                ORDER BY state IS NOT DISTINCT FROM 'deleted' DESC, revision DESC, turn DESC
                LIMIT 1),
            (moved_epoch, moved_offset) = (
                SELECT excluded.epoch, excluded."offset"
                WHERE (excluded.epoch, excluded."offset") <> (known.epoch, known."offset")),
            version = excluded.version,
            number = excluded.number,
            is_caught_up = coalesce(excluded.is_caught_up, known.is_caught_up)
        RETURNING sender, key, first_version, state)
        SELECT * FROM written WHERE state = 'deleted'
    LOOP
        -- As in a node, a delete also covers the earlier messages with the same ID.
        UPDATE ringpost_messages
        SET body = 'null', state = 'deleted', meta = NULL, reactions = NULL, reactors = NULL
        WHERE sender = deleted.sender AND key = deleted.key
            AND first_version < deleted.first_version AND state IS DISTINCT FROM 'deleted';
    END LOOP;
END
$$;

-- Deletes the list rows of these rooms.
CREATE OR REPLACE FUNCTION ringpost_unlist(names text[])
RETURNS void LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
BEGIN
    UPDATE ringpost_members
    SET recency_ms = NULL, recency_version = NULL, alerting = NULL, last_offset = NULL,
        summary = NULL
    -- Not `summary IS NOT NULL`, which would let the planner scan the whole partial index.
    WHERE room = ANY (names) AND recency_ms IS NOT NULL;
END
$$;

-- Writes the rows that are not memberships.
CREATE OR REPLACE FUNCTION ringpost_write_rows(rows json)
RETURNS void LANGUAGE plpgsql STRICT SET plan_cache_mode = force_custom_plan AS $$
BEGIN
    WITH given AS (
        SELECT * FROM json_to_recordset(rows) AS (room text, key text, version bigint,
            "offset" bigint, is_tombstone boolean, encoded text, data text)),
    written AS (
        INSERT INTO ringpost_rows AS known
        SELECT room, key, version, is_tombstone, "offset", decode(encoded, 'base64') FROM given
        ON CONFLICT (room, key) DO UPDATE SET version = excluded.version,
            is_tombstone = excluded.is_tombstone, "offset" = excluded."offset",
            encoded = excluded.encoded
        WHERE (excluded.version, excluded.is_tombstone, excluded."offset")
            > (known.version, known.is_tombstone, known."offset")
        RETURNING room, key),
    effects AS (
        SELECT room, bool_or(NOT is_tombstone) FILTER (WHERE key = 'tally') AS has_tally,
            bool_or(key = E'table:room_data\n') AS has_new_data,
            min(data) FILTER (WHERE key = E'table:room_data\n') AS new_data,
            min(version) FILTER (WHERE key = 'members') AS members_removed
        FROM given WHERE (room, key) IN (TABLE written) GROUP BY room),
    rooms AS (
        UPDATE ringpost_rooms r SET is_conversation = coalesce(has_tally, is_conversation),
            data = CASE WHEN has_new_data THEN new_data ELSE data END
        FROM effects e WHERE r.room = e.room AND (has_new_data OR has_tally <> is_conversation))
    UPDATE ringpost_members m SET permissions = NULL, data = NULL, encoded = NULL,
        recency_ms = NULL, recency_version = NULL, alerting = NULL, last_offset = NULL,
        summary = NULL
    FROM effects e
    WHERE members_removed IS NOT NULL
        AND m.room = e.room AND version <= members_removed AND encoded IS NOT NULL;
END
$$;

CREATE OR REPLACE FUNCTION ringpost_write_members(members json)
RETURNS void LANGUAGE plpgsql STRICT AS $$
DECLARE
    erased text[];
BEGIN
    WITH given AS (
        SELECT *, NOT is_tombstone AND version > coalesce(
            (SELECT version FROM ringpost_rows r WHERE r.room = e.room AND key = 'members'), -1)
            AS is_live
        FROM json_to_recordset(members) AS e (room text, member text, version bigint,
            "offset" bigint, is_tombstone boolean, encoded text, permissions text, data text)),
    written AS (
        INSERT INTO ringpost_members AS known
        SELECT room, member, CASE WHEN is_live THEN permissions END,
            CASE WHEN is_live THEN data END, CASE WHEN is_live THEN decode(encoded, 'base64') END,
            version, "offset"
        FROM given
        ON CONFLICT (room, member) DO UPDATE SET version = excluded.version,
            "offset" = excluded."offset", permissions = excluded.permissions, data = excluded.data,
            encoded = excluded.encoded, is_erased = known.is_erased AND excluded.encoded IS NULL,
            (recency_ms, recency_version, alerting, last_offset, summary) = (
                SELECT known.recency_ms, known.recency_version, known.alerting, known.last_offset,
                    known.summary
                WHERE excluded.encoded IS NOT NULL)
        WHERE (excluded.version, excluded.encoded IS NULL, excluded."offset")
            > (known.version, known.encoded IS NULL, known."offset"))
    SELECT array_agg(member) INTO erased FROM given
    WHERE is_live
        AND version <= (SELECT version FROM ringpost_erased_users u WHERE u.member = given.member);
    -- A membership may arrive after its user's erasure has been purged.
    IF erased IS NOT NULL THEN
        UPDATE ringpost_erased_users SET done_at = NULL WHERE member = ANY (erased);
    END IF;
END
$$;

CREATE OR REPLACE FUNCTION ringpost_write_saves(saves json)
RETURNS void LANGUAGE plpgsql STRICT SET plan_cache_mode = force_custom_plan AS $$
BEGIN
    WITH saved AS (
        UPDATE ringpost_rooms r SET saved_offset = e.saved_offset,
            checkpoint = decode(e.checkpoint, 'base64'), window_start = e.window_start
        FROM json_to_recordset(saves) AS e (room text, saved_offset bigint, checkpoint text,
            window_start bigint, list_rows jsonb)
        WHERE r.room = e.room AND r.saved_offset < e.saved_offset
        RETURNING e.room, e.saved_offset, list_rows)
    UPDATE ringpost_members m SET is_erased = false,
        (recency_ms, recency_version, alerting, last_offset, summary) = (
            SELECT recency_ms, recency_version, alerting, last_offset, decode(summary, 'base64')
            FROM jsonb_to_record(list_rows -> member) AS listed (recency_ms bigint,
                recency_version bigint, alerting bigint, last_offset bigint, summary text)),
        (permissions, data, encoded) = (
            SELECT permissions, data, encoded WHERE list_rows ? member OR "offset" >= saved_offset)
    FROM saved WHERE m.room = saved.room AND encoded IS NOT NULL;
END
$$;

CREATE OR REPLACE FUNCTION ringpost_discard(name text) RETURNS void LANGUAGE sql AS $$
    DELETE FROM ringpost_messages WHERE stream = 'room:' || name;
    DELETE FROM ringpost_members WHERE room = name AND encoded IS NOT NULL;
    DELETE FROM ringpost_rows WHERE room = name AND NOT is_tombstone;
    UPDATE ringpost_rooms SET data = NULL WHERE room = name;
$$;

-- Applies a batch, and returns the result of ringpost_write_partitions. The whole transaction is
-- one call, so a paused node cannot hold the locks. A JSON argument is NULL if its list is empty.
--
-- `changes` has each room that the batch changes or saves, with the offset of its last change.
CREATE OR REPLACE FUNCTION ringpost_write(is_shared boolean, advances ringpost_advance[],
    removals json, erased_users json, messages ringpost_message_write[], rooms json, rows json,
    members json, saves json, changes ringpost_change[], gaps json, dedupe_us bigint,
    is_exact boolean, discarded text[])
RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    sequences bigint[];
    outdated text[];
BEGIN
    PERFORM ringpost_lock(is_shared);
    sequences := ringpost_write_partitions(advances, is_exact);
    -- Any later wait for a lock is for a row, which must not hold up the other rooms for long.
    LOCK ONLY ringpost_messages, ringpost_rooms, ringpost_members, ringpost_rows
    IN ROW EXCLUSIVE MODE;
    SET LOCAL lock_timeout = 50;
    BEGIN
        PERFORM ringpost_discard(room) FROM unnest(discarded) AS room;

        -- A repeated tombstone is purged again, because ringpost_messages may have been replaced
        -- with a copy that still has its rows.
        INSERT INTO ringpost_removals AS known (stream, sender, version)
        SELECT * FROM json_to_recordset(removals) AS (stream text, sender text, version bigint)
        ON CONFLICT (stream, sender) DO UPDATE SET version = excluded.version, done_at = NULL
        WHERE excluded.version >= known.version;

        INSERT INTO ringpost_erased_users AS known (member, version)
        SELECT * FROM json_to_recordset(erased_users) AS (member text, version bigint)
        ON CONFLICT (member) DO UPDATE SET version = excluded.version, done_at = NULL
        WHERE excluded.version > known.version;

        PERFORM ringpost_write_messages(messages, dedupe_us);

        INSERT INTO ringpost_rooms AS known (room, partition, changed_offset)
        SELECT * FROM json_to_recordset(rooms)
            AS e (room text, partition integer, changed_offset bigint)
        WHERE (SELECT r.partition = e.partition AND r.changed_offset >= e.changed_offset
               FROM ringpost_rooms r WHERE r.room = e.room) IS NOT TRUE
        ON CONFLICT (room) DO UPDATE SET partition = coalesce(excluded.partition, known.partition),
            changed_offset = greatest(excluded.changed_offset, known.changed_offset);
        PERFORM ringpost_write_rows(rows);
        PERFORM ringpost_write_members(members);
        PERFORM ringpost_write_saves(saves);

        SELECT array_agg(room) INTO outdated FROM unnest(changes) AS e
        WHERE (SELECT checkpoint IS NOT NULL
                   AND greatest(r.changed_offset, e.changed_offset) > saved_offset
               FROM ringpost_rooms r WHERE r.room = e.room);
        IF outdated IS NOT NULL THEN
            UPDATE ringpost_rooms SET checkpoint = NULL, window_start = NULL
            WHERE room = ANY (outdated);
            PERFORM ringpost_unlist(outdated);
        END IF;
    EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
        RAISE 'another session has locked a row of the archive' USING ERRCODE = 'RP004';
    END;

    INSERT INTO ringpost_gaps
    SELECT id, stream, count, to_timestamp(first_ts / 1000.0), to_timestamp(last_ts / 1000.0)
    FROM json_to_recordset(gaps) AS (id text, stream text, count bigint, first_ts bigint,
        last_ts bigint)
    ON CONFLICT DO NOTHING;
    RETURN sequences;
END
$$;

-- ---- Purging ------------------------------------------------------------------------------------

-- Marks rooms as stale and deletes their list rows. Returns whether there were any.
CREATE OR REPLACE FUNCTION ringpost_invalidate(names text[]) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    UPDATE ringpost_rooms SET is_stale = is_conversation WHERE room = ANY (names);
    PERFORM ringpost_unlist(names);
    RETURN cardinality(names) > 0;
END
$$;

-- Invalidates up to `rooms_max` rooms of an erased user. Returns whether there were any.
CREATE OR REPLACE FUNCTION ringpost_purge_member(name text, rooms_max integer)
RETURNS boolean LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    erased bigint := (SELECT version FROM ringpost_erased_users WHERE member = name);
    rooms text[] := ARRAY(
        SELECT room FROM ringpost_members
        WHERE member = name AND version <= erased AND summary IS NOT NULL
        UNION ALL
        SELECT room FROM ringpost_members
        WHERE member = name AND version <= erased
            AND summary IS NULL AND permissions IS NOT NULL AND NOT is_erased
        LIMIT rooms_max);
BEGIN
    UPDATE ringpost_members SET is_erased = true WHERE room = ANY (rooms) AND member = name;
    IF cardinality(rooms) < rooms_max THEN
        UPDATE ringpost_erased_users SET done_at = now() WHERE member = name;
    END IF;
    RETURN ringpost_invalidate(rooms);
END
$$;
