-- The tables and functions are still there if an operator has dropped only the others to begin anew.

-- The one cluster that may use the tables of this schema.
CREATE TABLE IF NOT EXISTS ringpost_cluster (
    name text NOT NULL,
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row)
);

-- The lease of the process that sends the outbox.
CREATE TABLE IF NOT EXISTS ringpost_relay (
    holder text NOT NULL,
    renewed_at timestamptz NOT NULL,
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row)
);

-- How many events each process has written to the archive. A count is committed together with its events, so it falls
-- only if the database goes back.
CREATE TABLE IF NOT EXISTS ringpost_writers (
    writer text PRIMARY KEY,
    events bigint NOT NULL,
    -- When the oldest event of its first batch and of its last batch happened, in milliseconds since 1970.
    first_ms bigint NOT NULL,
    last_ms bigint NOT NULL,
    written_at timestamptz NOT NULL DEFAULT now()
);

-- Begins each transaction of a node. A pooler may give each one another session, even of another server.
CREATE OR REPLACE FUNCTION ringpost_check(cluster text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    owner text := (SELECT name FROM ringpost_cluster);
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE 'the server is a standby' USING ERRCODE = 'RP001';
    ELSIF owner IS DISTINCT FROM cluster THEN
        RAISE 'the tables belong to the cluster "%", and this node to "%"', owner, cluster USING ERRCODE = 'RP002';
    END IF;
END
$$;

-- Keeps a node from using an archive that lacks some of what the node has written.
CREATE OR REPLACE FUNCTION ringpost_expect(process text, written bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF coalesce((SELECT events FROM ringpost_writers WHERE writer = process), 0) < written THEN
        RAISE 'the database has gone back, and the archive is not whole again yet' USING ERRCODE = 'RP003';
    END IF;
END
$$;

-- These go with their triggers. The relay polls, and the next function does the work of the second one.
DROP FUNCTION IF EXISTS ringpost_outbox_notify() CASCADE;
DROP FUNCTION IF EXISTS ringpost_delete_namesakes() CASCADE;

-- Applies a batch of the feed. Repeats and any order of batches give the same texts.
CREATE OR REPLACE FUNCTION ringpost_archive(messages json, removals json, gaps json, dedupe_us bigint)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    deleted record;
    lock_time text := current_setting('lock_timeout');
BEGIN
    -- One writer at a time, so that each sees the rows and marks of the others. The first key is "ring" in ASCII: an application
    -- may use small numbers such as the second one for locks of its own. The queue of writers may be long, and is no deadlock.
    PERFORM set_config('lock_timeout', '0', true);
    PERFORM pg_advisory_xact_lock(1919512167, 'ringpost_removals'::regclass::oid::integer);
    PERFORM set_config('lock_timeout', lock_time, true);

    -- A repeated mark has its rows sought again: the table may have been replaced by a copy that still has them.
    INSERT INTO ringpost_removals AS known (stream, sender, version)
    SELECT stream, sender, max(version) FROM json_to_recordset(removals) AS (stream text, sender text, version bigint) GROUP BY 1, 2
    ON CONFLICT (stream, sender) DO UPDATE SET version = excluded.version, done_at = NULL WHERE excluded.version >= known.version;

    FOR deleted IN WITH written AS (
    INSERT INTO ringpost_messages AS known (stream, sender, id, body, state, ts, epoch, "offset", version, revision, meta, key, first_version)
    SELECT stream, sender, id, body, state, to_timestamp(ts / 1000.0), epoch, "offset", version, revision, meta, key,
        -- After a loss, the repeat of a message is accepted anew, with a version of its own.
        coalesce((SELECT m.first_version FROM ringpost_messages m
                  WHERE m.sender = e.sender AND m.key = e.key AND abs(m.version - e.version) < dedupe_us
                  ORDER BY abs(m.version - e.version) LIMIT 1), version)
    FROM json_to_recordset(messages) AS e (stream text, sender text, id text, body text, state text, ts bigint, epoch text,
        "offset" bigint, version bigint, revision bigint, meta text, key uuid)
    WHERE version > ALL (SELECT r.version FROM ringpost_removals r
                         WHERE r.stream = ANY (ARRAY[e.stream, '']) AND r.sender = ANY (ARRAY[e.sender, '']))
    ON CONFLICT (sender, key, first_version) DO UPDATE SET
        (body, state, meta, revision) = (
            SELECT body, state, meta, revision
            FROM (VALUES (known.body, known.state, known.meta, known.revision, 0),
                         (excluded.body, excluded.state, excluded.meta, excluded.revision, 1)) AS it (body, state, meta, revision, turn)
            ORDER BY state IS NOT DISTINCT FROM 'deleted' DESC, revision DESC, turn DESC LIMIT 1),
        version = excluded.version,
        moved_epoch = CASE WHEN excluded."offset" = known."offset" THEN known.moved_epoch ELSE excluded.epoch END,
        moved_offset = CASE WHEN excluded."offset" = known."offset" THEN known.moved_offset ELSE excluded."offset" END
    RETURNING sender, key, first_version, state)
    SELECT * FROM written WHERE state = 'deleted' LOOP
        -- A delete also takes the text of older messages with the same id, as it does in a node. This is no trigger, because
        -- that would stay behind when an operator replaces the table by a partitioned one.
        UPDATE ringpost_messages SET body = 'null', state = 'deleted', meta = NULL
        WHERE sender = deleted.sender AND key = deleted.key AND first_version < deleted.first_version AND state IS DISTINCT FROM 'deleted';
    END LOOP;

    INSERT INTO ringpost_gaps
    SELECT id, stream, count, to_timestamp(first_ts / 1000.0), to_timestamp(last_ts / 1000.0)
    FROM json_to_recordset(gaps) AS (id text, stream text, count bigint, first_ts bigint, last_ts bigint)
    ON CONFLICT DO NOTHING;
END
$$;
