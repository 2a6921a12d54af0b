-- One row for each message. docs/reference/postgres.md describes the columns.
CREATE TABLE ringpost_messages (
    stream text COLLATE "C" NOT NULL,
    sender text COLLATE "C" NOT NULL,
    id text NOT NULL,
    -- Not jsonb, which refuses \u0000 and changes numbers.
    body text NOT NULL,
    state text,
    ts timestamptz NOT NULL,
    epoch text NOT NULL,
    "offset" bigint NOT NULL,
    version bigint NOT NULL,
    revision bigint NOT NULL,
    meta text,
    -- The position after a restore. Clients may come with either one.
    moved_epoch text,
    moved_offset bigint,
    -- A hash of stream, sender and id. An id names a new message after the dedupe window, so a version is in the key, too.
    key uuid NOT NULL,
    first_version bigint NOT NULL,
    PRIMARY KEY (sender, key, first_version)
);

CREATE INDEX ON ringpost_messages (stream, version);
CREATE INDEX ON ringpost_messages (stream, "offset");
CREATE INDEX ON ringpost_messages (stream, moved_offset) WHERE moved_offset IS NOT NULL;
CREATE INDEX ON ringpost_messages USING brin (ts);

-- Marks of removal. They hide rows until these are deleted, and keep a node that lags from inserting them again.
CREATE TABLE ringpost_removals (
    -- In either column, '' stands for all.
    stream text COLLATE "C" NOT NULL,
    sender text COLLATE "C" NOT NULL,
    version bigint NOT NULL,
    -- When the last of the rows was deleted.
    done_at timestamptz,
    PRIMARY KEY (stream, sender)
);

CREATE INDEX ON ringpost_removals (done_at);

-- Events that the archive never got. Only the operator deletes them.
CREATE TABLE ringpost_gaps (
    id text PRIMARY KEY,
    stream text,
    count bigint NOT NULL,
    first_ts timestamptz NOT NULL,
    last_ts timestamptz NOT NULL
);

-- Applies a batch of the feed. Repeats and any order of batches give the same texts.
CREATE OR REPLACE FUNCTION ringpost_archive(messages json, removals json, gaps json, dedupe_us bigint)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- One writer at a time, so that each sees the rows and marks of the others. A node that stands still cannot hold the lock,
    -- because the whole transaction is one call.
    PERFORM pg_advisory_xact_lock('ringpost_messages'::regclass::oid::bigint);

    INSERT INTO ringpost_removals AS known (stream, sender, version)
    SELECT stream, sender, max(version) FROM json_to_recordset(removals) AS (stream text, sender text, version bigint) GROUP BY 1, 2
    ON CONFLICT (stream, sender) DO UPDATE SET version = excluded.version, done_at = NULL WHERE excluded.version > known.version;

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
        moved_offset = CASE WHEN excluded."offset" = known."offset" THEN known.moved_offset ELSE excluded."offset" END;

    INSERT INTO ringpost_gaps
    SELECT id, stream, count, to_timestamp(first_ts / 1000.0), to_timestamp(last_ts / 1000.0)
    FROM json_to_recordset(gaps) AS (id text, stream text, count bigint, first_ts bigint, last_ts bigint)
    ON CONFLICT DO NOTHING;
END
$$;

-- A delete also takes the text of older messages with the same id, as it does in a node.
CREATE OR REPLACE FUNCTION ringpost_delete_namesakes() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    UPDATE ringpost_messages SET body = 'null', state = 'deleted', meta = NULL
    WHERE sender = NEW.sender AND key = NEW.key AND first_version < NEW.first_version AND state IS DISTINCT FROM 'deleted';
    RETURN NULL;
END
$$;

CREATE TRIGGER ringpost_delete_namesakes AFTER INSERT OR UPDATE ON ringpost_messages
    FOR EACH ROW WHEN (NEW.state = 'deleted') EXECUTE FUNCTION ringpost_delete_namesakes();
