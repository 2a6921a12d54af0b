-- The archive. src/server/archive/{store,batch}.rs specify its behavior, and
-- docs/reference/postgres.md describes the columns that operators may rely on.
--
-- There are no triggers or foreign keys, because they would stay behind when an operator replaces
-- ringpost_messages with a partitioned table.

CREATE TABLE ringpost_messages (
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

CREATE INDEX ON ringpost_messages (stream, version);
CREATE INDEX ON ringpost_messages (stream, coalesce(moved_offset, "offset"));
CREATE INDEX ON ringpost_messages (stream, "offset") WHERE moved_offset IS NOT NULL;
-- For expiry. An index on `version` would tempt the planner to read history pages through it.
CREATE INDEX ON ringpost_messages (first_version);
CREATE INDEX ON ringpost_messages USING brin (ts);
CREATE INDEX ON ringpost_messages USING gin (reactors) WHERE reactors IS NOT NULL;

-- Tombstones for messages. They hide rows until those are purged, and keep them from being inserted
-- again.
CREATE TABLE ringpost_removals (
    -- In either column, '' matches everything.
    stream text COLLATE "C" NOT NULL,
    sender text COLLATE "C" NOT NULL,
    version bigint NOT NULL,
    -- When the last row was purged.
    done_at timestamptz,
    PRIMARY KEY (stream, sender)
);

CREATE INDEX ON ringpost_removals (version) WHERE done_at IS NULL;

-- Tombstones for all of a user's memberships.
CREATE TABLE ringpost_erased_users (
    member text COLLATE "C" PRIMARY KEY,
    version bigint NOT NULL,
    -- When the last of the user's rooms was marked as stale.
    done_at timestamptz
);

CREATE INDEX ON ringpost_erased_users (version) WHERE done_at IS NULL;

CREATE TABLE ringpost_rooms (
    room text COLLATE "C" PRIMARY KEY,
    is_conversation boolean NOT NULL DEFAULT false,
    data text,
    partition integer,
    -- The offsets of the last change and the last image. The room has a checkpoint only if the
    -- image is the later one.
    changed_offset bigint NOT NULL DEFAULT 0,
    saved_offset bigint NOT NULL DEFAULT 0,
    checkpoint bytea,
    window_start bigint,
    is_stale boolean NOT NULL DEFAULT false
) WITH (fillfactor = 80);

CREATE INDEX ON ringpost_rooms (partition) WHERE is_conversation;
CREATE INDEX ON ringpost_rooms (partition) WHERE is_conversation AND is_stale;

CREATE TABLE ringpost_members (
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
);

-- A room list reads one page of the first index, and all of the user's entries in the other two.
-- The negations give the three keys one direction, which a row comparison needs.
CREATE INDEX ON ringpost_members (member, (-recency_ms), (-recency_version), room)
    WHERE summary IS NOT NULL;
CREATE INDEX ON ringpost_members (member) WHERE alerting > 0;
CREATE INDEX ON ringpost_members (member)
    WHERE summary IS NULL AND encoded IS NOT NULL AND NOT is_erased;

-- All other rows of a room, such as its tally and its data.
CREATE TABLE ringpost_rows (
    room text COLLATE "C" NOT NULL,
    key text COLLATE "C" NOT NULL,
    version bigint NOT NULL,
    is_tombstone boolean NOT NULL,
    "offset" bigint NOT NULL,
    encoded bytea NOT NULL,
    PRIMARY KEY (room, key)
);

-- The sequence of each ring partition. It is committed together with the partition's events, so it
-- decreases only if the database is rolled back.
CREATE TABLE ringpost_partitions (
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
CREATE TABLE ringpost_gaps (
    id text PRIMARY KEY,
    stream text,
    count bigint NOT NULL,
    first_ts timestamptz NOT NULL,
    last_ts timestamptz NOT NULL
);

-- ---- Preconditions ------------------------------------------------------------------------------

CREATE OR REPLACE FUNCTION ringpost_expect_owner(cluster bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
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

-- Admits one writer at a time, so that each sees the rows and tombstones of the others. The first
-- key is "ring" in ASCII, because an application may use small numbers for its own locks. The queue
-- can be long without being a deadlock, so only the statement timeout applies.
CREATE OR REPLACE FUNCTION ringpost_lock() RETURNS void LANGUAGE sql SET lock_timeout = 0 AS $$
    SELECT pg_advisory_xact_lock(1919512167, 'ringpost_removals'::regclass::oid::integer)
$$;

-- ---- Writing a batch ----------------------------------------------------------------------------
--
-- A session caches these plans, possibly from when the tables were empty. Most statements therefore
-- handle one row at a time and find it by its primary key, which leaves the planner no choice.

-- Returns each partition's new generation and count of writes, in a flat array.
CREATE OR REPLACE FUNCTION ringpost_write_partitions(advances json)
RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    e record;
    known record;
    sequences bigint[] := '{}';
BEGIN
    FOR e IN SELECT * FROM json_to_recordset(advances) AS (partition integer, last_offset bigint,
        from_generation bigint, from_writes bigint, to_generation bigint, to_writes bigint,
        fencing_token bigint)
    LOOP
        SELECT generation, writes, fencing_token INTO known
        FROM ringpost_partitions WHERE partition = e.partition;
        IF NOT FOUND THEN
            INSERT INTO ringpost_partitions (partition) VALUES (e.partition)
            RETURNING generation, writes, fencing_token INTO known;
        END IF;
        IF (known.generation, known.writes) < (e.from_generation, e.from_writes)
            OR known.generation > greatest(e.from_generation, e.to_generation)
            OR e.to_generation IS NULL AND known.fencing_token > e.fencing_token THEN
            RAISE 'the database is behind or ahead' USING ERRCODE = 'RP003';
        ELSIF e.to_generation IS NULL THEN
            known.writes := known.writes + 1;
            known.fencing_token := e.fencing_token;
        ELSIF (known.generation, known.writes) < (e.to_generation, e.to_writes) THEN
            known.generation := e.to_generation;
            known.writes := e.to_writes;
            known.fencing_token := e.fencing_token;
        END IF;
        UPDATE ringpost_partitions SET generation = known.generation, writes = known.writes,
            fencing_token = known.fencing_token,
            last_offset = greatest(last_offset, e.last_offset), is_loss_accepted = false
        WHERE partition = e.partition;
        sequences := sequences || ARRAY[known.generation, known.writes];
    END LOOP;
    RETURN sequences;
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

CREATE OR REPLACE FUNCTION ringpost_write_messages(messages json, dedupe_us bigint)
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
        FROM json_to_recordset(messages) AS e (stream text, sender text, id text, body text,
                state text, ts_ms bigint, epoch text, "offset" bigint, version bigint,
                revision bigint, meta text, number bigint, is_caught_up boolean,
                is_from_backend boolean, key uuid, reactions text, reactors text),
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

-- Deletes a room's list rows.
CREATE OR REPLACE FUNCTION ringpost_unlist(name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    UPDATE ringpost_members
    SET recency_ms = NULL, recency_version = NULL, alerting = NULL, last_offset = NULL,
        summary = NULL
    -- Not `summary IS NOT NULL`, which would let the planner scan the whole partial index.
    WHERE room = name AND recency_ms IS NOT NULL;
END
$$;

CREATE OR REPLACE FUNCTION ringpost_write_rows(name text, rows json)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    e record;
BEGIN
    FOR e IN SELECT * FROM json_to_recordset(rows) AS (key text, member text, version bigint,
        "offset" bigint, is_tombstone boolean, encoded text, permissions text, data text)
    LOOP
        IF e.member IS NULL THEN
            INSERT INTO ringpost_rows AS known
            VALUES (name, e.key, e.version, e.is_tombstone, e."offset", decode(e.encoded, 'base64'))
            ON CONFLICT (room, key) DO UPDATE SET version = e.version,
                is_tombstone = e.is_tombstone, "offset" = e."offset", encoded = excluded.encoded
            WHERE (e.version, e.is_tombstone, e."offset")
                > (known.version, known.is_tombstone, known."offset");
            CONTINUE WHEN NOT FOUND;
            IF e.key = 'tally' THEN
                UPDATE ringpost_rooms SET is_conversation = NOT e.is_tombstone
                WHERE room = name AND is_conversation = e.is_tombstone;
            ELSIF e.key = E'table:room_data\n' THEN
                UPDATE ringpost_rooms SET data = e.data WHERE room = name;
            ELSIF e.key = 'members' THEN
                UPDATE ringpost_members SET permissions = NULL, data = NULL, encoded = NULL,
                    recency_ms = NULL, recency_version = NULL, alerting = NULL, last_offset = NULL,
                    summary = NULL
                WHERE room = name AND version <= e.version AND encoded IS NOT NULL;
            END IF;
        ELSIF e.is_tombstone OR e.version <= (
            SELECT version FROM ringpost_rows WHERE room = name AND key = 'members')
        THEN
            INSERT INTO ringpost_members AS known (room, member, version, "offset")
            VALUES (name, e.member, e.version, e."offset")
            ON CONFLICT (room, member) DO UPDATE SET version = e.version, "offset" = e."offset",
                permissions = NULL, data = NULL, encoded = NULL, recency_ms = NULL,
                recency_version = NULL, alerting = NULL, last_offset = NULL, summary = NULL
            WHERE (e.version, true, e."offset")
                > (known.version, known.encoded IS NULL, known."offset");
        ELSE
            INSERT INTO ringpost_members AS known
            VALUES (name, e.member, e.permissions, e.data, decode(e.encoded, 'base64'), e.version,
                e."offset")
            ON CONFLICT (room, member) DO UPDATE SET version = e.version, "offset" = e."offset",
                permissions = e.permissions, data = e.data, encoded = excluded.encoded,
                is_erased = false
            WHERE (e.version, false, e."offset")
                > (known.version, known.encoded IS NULL, known."offset");
            -- The membership may arrive after its user's erasure has been purged.
            UPDATE ringpost_erased_users SET done_at = NULL
            WHERE member = e.member AND version >= e.version AND done_at IS NOT NULL;
        END IF;
    END LOOP;
END
$$;

CREATE OR REPLACE FUNCTION ringpost_write_rooms(rooms json) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    e record;
    is_outdated boolean;
BEGIN
    FOR e IN SELECT * FROM json_to_recordset(rooms) AS (room text, partition integer,
        changed_offset bigint, rows json, saved_offset bigint, checkpoint text, window_start bigint,
        list_rows jsonb)
    LOOP
        INSERT INTO ringpost_rooms AS known (room, partition, changed_offset)
        VALUES (e.room, e.partition, e.changed_offset)
        ON CONFLICT (room) DO UPDATE SET partition = coalesce(e.partition, known.partition),
            changed_offset = greatest(e.changed_offset, known.changed_offset)
        RETURNING checkpoint IS NOT NULL AND changed_offset > saved_offset INTO is_outdated;

        IF e.rows IS NOT NULL THEN
            PERFORM ringpost_write_rows(e.room, e.rows);
        END IF;

        IF e.saved_offset > (SELECT saved_offset FROM ringpost_rooms WHERE room = e.room) THEN
            UPDATE ringpost_rooms SET saved_offset = e.saved_offset,
                checkpoint = decode(e.checkpoint, 'base64'), window_start = e.window_start
            WHERE room = e.room RETURNING changed_offset > saved_offset INTO is_outdated;
            UPDATE ringpost_members SET is_erased = false,
                (recency_ms, recency_version, alerting, last_offset, summary) = (
                    SELECT recency_ms, recency_version, alerting, last_offset,
                        decode(summary, 'base64')
                    FROM jsonb_to_record(e.list_rows -> member) AS listed (recency_ms bigint,
                        recency_version bigint, alerting bigint, last_offset bigint, summary text))
            WHERE room = e.room AND encoded IS NOT NULL;
            UPDATE ringpost_members SET permissions = NULL, data = NULL, encoded = NULL
            WHERE room = e.room AND encoded IS NOT NULL AND recency_ms IS NULL
                AND "offset" < e.saved_offset;
        END IF;

        IF is_outdated THEN
            UPDATE ringpost_rooms SET checkpoint = NULL, window_start = NULL WHERE room = e.room;
            PERFORM ringpost_unlist(e.room);
        END IF;
    END LOOP;
END
$$;

-- Applies a batch, and returns the result of ringpost_write_partitions. The whole transaction is
-- one call, so a paused node cannot hold the lock.
CREATE OR REPLACE FUNCTION ringpost_write(advances json, removals json, erased_users json,
    messages json, rooms json, gaps json, dedupe_us bigint)
RETURNS bigint[] LANGUAGE plpgsql AS $$
DECLARE
    sequences bigint[];
BEGIN
    PERFORM ringpost_lock();
    sequences := ringpost_write_partitions(advances);

    -- A repeated tombstone is purged again, because ringpost_messages may have been replaced with a
    -- copy that still has its rows.
    INSERT INTO ringpost_removals AS known (stream, sender, version)
    SELECT * FROM json_to_recordset(removals) AS (stream text, sender text, version bigint)
    ON CONFLICT (stream, sender) DO UPDATE SET version = excluded.version, done_at = NULL
    WHERE excluded.version >= known.version;

    INSERT INTO ringpost_erased_users AS known (member, version)
    SELECT * FROM json_to_recordset(erased_users) AS (member text, version bigint)
    ON CONFLICT (member) DO UPDATE SET version = excluded.version, done_at = NULL
    WHERE excluded.version > known.version;

    PERFORM ringpost_write_messages(messages, dedupe_us);
    PERFORM ringpost_write_rooms(rooms);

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
DECLARE
    name text;
BEGIN
    FOREACH name IN ARRAY names LOOP
        UPDATE ringpost_rooms SET is_stale = is_conversation WHERE room = name;
        PERFORM ringpost_unlist(name);
    END LOOP;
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
            AND summary IS NULL AND encoded IS NOT NULL AND NOT is_erased
        LIMIT rooms_max);
BEGIN
    UPDATE ringpost_members SET is_erased = true WHERE room = ANY (rooms) AND member = name;
    IF cardinality(rooms) < rooms_max THEN
        UPDATE ringpost_erased_users SET done_at = now() WHERE member = name;
    END IF;
    RETURN ringpost_invalidate(rooms);
END
$$;
