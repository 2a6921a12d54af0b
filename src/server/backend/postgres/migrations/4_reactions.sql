ALTER TABLE ringpost_messages
    -- JSON as in a message, with all users. Not jsonb, which would lose the order of the names.
    ADD COLUMN IF NOT EXISTS reactions text,
    -- For each user in `reactions`, the version of its first reaction. A removal finds its rows by this.
    ADD COLUMN IF NOT EXISTS reactors jsonb;

-- To build an index reads the whole table. For a large one that takes longer than a migration may, so there it is left to
-- the operator; see docs/reference/postgres.md.
DO $$
BEGIN
    IF coalesce((SELECT sum(pg_relation_size(relid)) FROM pg_partition_tree('ringpost_messages')),
                pg_relation_size('ringpost_messages')) < 512 * 1024 * 1024 THEN
        CREATE INDEX IF NOT EXISTS ringpost_messages_reactors ON ringpost_messages USING gin (reactors) WHERE reactors IS NOT NULL;
    END IF;
END
$$;

-- Returns the column `reactions` without these users, or NULL if nothing is left.
CREATE OR REPLACE FUNCTION ringpost_without(reactions text, erased text[]) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN (
        SELECT '{' || string_agg(format('%s:{"count":%s,"users":%s}', to_json(name), cardinality(kept), to_json(kept)), ',' ORDER BY place) || '}'
        FROM (SELECT name, place, array_agg(reactor ORDER BY turn) AS kept
              FROM json_each(reactions::json) WITH ORDINALITY AS names (name, entry, place),
                   json_array_elements_text(entry -> 'users') WITH ORDINALITY AS users (reactor, turn)
              WHERE reactor <> ALL (erased) GROUP BY name, place) AS groups);
EXCEPTION WHEN data_exception THEN
    -- Somebody has changed the column to something else. That must not stop a removal.
    RETURN NULL;
END
$$;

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
    INSERT INTO ringpost_messages AS known (stream, sender, id, body, state, ts, epoch, "offset", version, revision, meta, key,
        reactions, reactors, first_version)
    SELECT stream, sender, id, body, state, to_timestamp(ts / 1000.0), epoch, "offset", version, revision, meta, key,
        CASE WHEN erased IS NULL THEN reactions ELSE ringpost_without(reactions, erased) END,
        CASE WHEN erased IS NULL THEN reactors ELSE nullif(reactors - erased, '{}') END,
        -- After a loss, the repeat of a message is accepted anew, with a version of its own.
        coalesce((SELECT m.first_version FROM ringpost_messages m
                  WHERE m.sender = e.sender AND m.key = e.key AND abs(m.version - e.version) < dedupe_us
                  ORDER BY abs(m.version - e.version) LIMIT 1), version)
    FROM json_to_recordset(messages) AS e (stream text, sender text, id text, body text, state text, ts bigint, epoch text,
        "offset" bigint, version bigint, revision bigint, meta text, key uuid, reactions text, reactors jsonb),
        -- A node that lags may still bring the reactions that a removal has taken.
        LATERAL (SELECT array_agg(r.sender) AS erased FROM jsonb_each_text(e.reactors) AS reactor
                 JOIN ringpost_removals r ON r.stream = ANY (ARRAY[e.stream, '']) AND r.sender = reactor.key
                 WHERE reactor.value::bigint <= r.version) AS marks
    WHERE version > ALL (SELECT r.version FROM ringpost_removals r
                         WHERE r.stream = ANY (ARRAY[e.stream, '']) AND r.sender = ANY (ARRAY[e.sender, '']))
    ON CONFLICT (sender, key, first_version) DO UPDATE SET
        (body, state, meta, reactions, reactors, revision) = (
            SELECT body, state, meta, reactions, reactors, revision
            FROM (VALUES (known.body, known.state, known.meta, known.reactions, known.reactors, known.revision, 0),
                         (excluded.body, excluded.state, excluded.meta, excluded.reactions, excluded.reactors, excluded.revision, 1))
                AS it (body, state, meta, reactions, reactors, revision, turn)
            ORDER BY state IS NOT DISTINCT FROM 'deleted' DESC, revision DESC, turn DESC LIMIT 1),
        version = excluded.version,
        moved_epoch = CASE WHEN excluded."offset" = known."offset" THEN known.moved_epoch ELSE excluded.epoch END,
        moved_offset = CASE WHEN excluded."offset" = known."offset" THEN known.moved_offset ELSE excluded."offset" END
    RETURNING sender, key, first_version, state)
    SELECT * FROM written WHERE state = 'deleted' LOOP
        -- A delete also takes the text of older messages with the same id, as it does in a node. This is no trigger, because
        -- that would stay behind when an operator replaces the table by a partitioned one.
        UPDATE ringpost_messages SET body = 'null', state = 'deleted', meta = NULL, reactions = NULL, reactors = NULL
        WHERE sender = deleted.sender AND key = deleted.key AND first_version < deleted.first_version AND state IS DISTINCT FROM 'deleted';
    END LOOP;

    INSERT INTO ringpost_gaps
    SELECT id, stream, count, to_timestamp(first_ts / 1000.0), to_timestamp(last_ts / 1000.0)
    FROM json_to_recordset(gaps) AS (id text, stream text, count bigint, first_ts bigint, last_ts bigint)
    ON CONFLICT DO NOTHING;
END
$$;
