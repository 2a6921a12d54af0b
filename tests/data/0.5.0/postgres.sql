--
-- PostgreSQL database dump
--


-- Dumped from database version 15.18 (Debian 15.18-0+deb12u1)
-- Dumped by pg_dump version 15.18 (Debian 15.18-0+deb12u1)

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;

--
-- Name: ringpost_advance; Type: TYPE; Schema: public; Owner: -
--

CREATE TYPE public.ringpost_advance AS (
	partition integer,
	last_offset bigint,
	from_generation bigint,
	from_writes bigint,
	to_generation bigint,
	to_writes bigint,
	fencing_token bigint
);


--
-- Name: ringpost_change; Type: TYPE; Schema: public; Owner: -
--

CREATE TYPE public.ringpost_change AS (
	room text,
	changed_offset bigint
);


--
-- Name: ringpost_message_write; Type: TYPE; Schema: public; Owner: -
--

CREATE TYPE public.ringpost_message_write AS (
	stream text,
	sender text,
	id text,
	body text,
	state text,
	ts_ms bigint,
	epoch text,
	"offset" bigint,
	version bigint,
	revision bigint,
	meta text,
	number bigint,
	is_caught_up boolean,
	is_from_backend boolean,
	key uuid,
	reactions text,
	reactors text
);


--
-- Name: ringpost_check(text); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_check(cluster text) RETURNS void
    LANGUAGE plpgsql
    AS $$
DECLARE
    owner text := (SELECT name FROM ringpost_cluster);
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE 'the server is a standby' USING ERRCODE = 'RP001';
    ELSIF owner IS DISTINCT FROM cluster THEN
        RAISE 'the tables belong to the cluster "%", and this node to "%"', owner, cluster
            USING ERRCODE = 'RP002';
    END IF;
END
$$;


--
-- Name: ringpost_discard(text); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_discard(name text) RETURNS void
    LANGUAGE sql
    AS $$
    DELETE FROM ringpost_messages WHERE stream = 'room:' || name;
    DELETE FROM ringpost_members WHERE room = name AND encoded IS NOT NULL;
    DELETE FROM ringpost_rows WHERE room = name AND NOT is_tombstone;
    UPDATE ringpost_rooms SET data = NULL WHERE room = name;
$$;


--
-- Name: ringpost_erased_reactors(text, jsonb); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_erased_reactors(in_stream text, reactors jsonb) RETURNS text[]
    LANGUAGE plpgsql STABLE STRICT
    AS $$
BEGIN
    RETURN (
        SELECT array_agg(reactor.key)
        FROM jsonb_each(CASE jsonb_typeof(reactors) WHEN 'object' THEN reactors END) AS reactor
        WHERE reactor.value <= ANY (
            SELECT to_jsonb(version) FROM ringpost_removals
            WHERE stream = ANY (ARRAY[in_stream, '']) AND sender = reactor.key));
END
$$;


--
-- Name: ringpost_expect_keys(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_expect_keys() RETURNS void
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: ringpost_expect_owner(bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_expect_owner(cluster bigint) RETURNS void
    LANGUAGE plpgsql
    AS $$
BEGIN
    PERFORM ringpost_expect_keys();
    IF (SELECT id FROM ringpost_cluster) IS DISTINCT FROM cluster THEN
        RAISE 'the archive does not belong to this node''s cluster' USING ERRCODE = 'RP002';
    END IF;
END
$$;


--
-- Name: ringpost_expect_sequence(integer, bigint, bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_expect_sequence(integer, bigint, bigint) RETURNS void
    LANGUAGE plpgsql
    AS $_$
BEGIN
    IF NOT coalesce((SELECT (generation, writes) >= ($2, $3) FROM ringpost_partitions
                     WHERE partition = $1), ($2, $3) = (0, 0)) THEN
        RAISE 'the database is behind' USING ERRCODE = 'RP003';
    END IF;
END
$_$;


--
-- Name: ringpost_invalidate(text[]); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_invalidate(names text[]) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
BEGIN
    UPDATE ringpost_rooms SET is_stale = is_conversation WHERE room = ANY (names);
    PERFORM ringpost_unlist(names);
    RETURN cardinality(names) > 0;
END
$$;


--
-- Name: ringpost_lock(boolean); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_lock(is_shared boolean DEFAULT false) RETURNS void
    LANGUAGE sql
    SET lock_timeout TO '0'
    AS $$
    SELECT CASE WHEN is_shared THEN pg_advisory_xact_lock_shared(1919512167, key)
        ELSE pg_advisory_xact_lock(1919512167, key) END
    FROM CAST('ringpost_removals'::regclass::oid AS integer) AS key
$$;


--
-- Name: ringpost_purge_member(text, integer); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_purge_member(name text, rooms_max integer) RETURNS boolean
    LANGUAGE plpgsql
    SET plan_cache_mode TO 'force_custom_plan'
    AS $$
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


--
-- Name: ringpost_removed_through(text, text); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_removed_through(in_stream text, in_sender text) RETURNS SETOF bigint
    LANGUAGE sql STABLE
    AS $$
    SELECT greatest(-1,
        (SELECT version FROM ringpost_removals WHERE stream = in_stream AND sender = in_sender),
        (SELECT version FROM ringpost_removals WHERE stream = in_stream AND sender = ''),
        (SELECT version FROM ringpost_removals WHERE stream = '' AND sender = in_sender),
        (SELECT version FROM ringpost_removals WHERE stream = '' AND sender = ''))
$$;


--
-- Name: ringpost_unlist(text[]); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_unlist(names text[]) RETURNS void
    LANGUAGE plpgsql
    SET plan_cache_mode TO 'force_custom_plan'
    AS $$
BEGIN
    UPDATE ringpost_members
    SET recency_ms = NULL, recency_version = NULL, alerting = NULL, last_offset = NULL,
        summary = NULL
    -- Not `summary IS NOT NULL`, which would let the planner scan the whole partial index.
    WHERE room = ANY (names) AND recency_ms IS NOT NULL;
END
$$;


--
-- Name: ringpost_without(text, text[]); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_without(reactions text, erased text[]) RETURNS text
    LANGUAGE plpgsql IMMUTABLE
    AS $$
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


--
-- Name: ringpost_write(boolean, public.ringpost_advance[], json, json, public.ringpost_message_write[], json, json, json, json, public.ringpost_change[], json, bigint, boolean, text[]); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_write(is_shared boolean, advances public.ringpost_advance[], removals json, erased_users json, messages public.ringpost_message_write[], rooms json, rows json, members json, saves json, changes public.ringpost_change[], gaps json, dedupe_us bigint, is_exact boolean, discarded text[]) RETURNS bigint[]
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: ringpost_write_members(json); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_write_members(members json) RETURNS void
    LANGUAGE plpgsql STRICT
    AS $$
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


--
-- Name: ringpost_write_messages(public.ringpost_message_write[], bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_write_messages(messages public.ringpost_message_write[], dedupe_us bigint) RETURNS void
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: ringpost_write_partitions(public.ringpost_advance[], boolean); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_write_partitions(advances public.ringpost_advance[], is_exact boolean) RETURNS bigint[]
    LANGUAGE plpgsql
    SET plan_cache_mode TO 'force_custom_plan'
    AS $$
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


--
-- Name: ringpost_write_rows(json); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_write_rows(rows json) RETURNS void
    LANGUAGE plpgsql STRICT
    SET plan_cache_mode TO 'force_custom_plan'
    AS $$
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


--
-- Name: ringpost_write_saves(json); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.ringpost_write_saves(saves json) RETURNS void
    LANGUAGE plpgsql STRICT
    SET plan_cache_mode TO 'force_custom_plan'
    AS $$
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


SET default_tablespace = '';

SET default_table_access_method = heap;

--
-- Name: ringpost_cluster; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_cluster (
    name text NOT NULL,
    id bigint,
    partitions integer,
    is_durable boolean,
    claimed_at timestamp with time zone,
    is_only_row boolean DEFAULT true NOT NULL,
    CONSTRAINT ringpost_cluster_is_only_row_check CHECK (is_only_row)
);


--
-- Name: ringpost_erased_users; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_erased_users (
    member text NOT NULL COLLATE pg_catalog."C",
    version bigint NOT NULL,
    done_at timestamp with time zone
);


--
-- Name: ringpost_gaps; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_gaps (
    id text NOT NULL,
    stream text,
    count bigint NOT NULL,
    first_ts timestamp with time zone NOT NULL,
    last_ts timestamp with time zone NOT NULL
);


--
-- Name: ringpost_members; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_members (
    room text NOT NULL COLLATE pg_catalog."C",
    member text NOT NULL COLLATE pg_catalog."C",
    permissions text,
    data text,
    encoded bytea,
    version bigint NOT NULL,
    "offset" bigint NOT NULL,
    is_erased boolean DEFAULT false NOT NULL,
    recency_ms bigint,
    recency_version bigint,
    alerting bigint,
    last_offset bigint,
    summary bytea
)
WITH (fillfactor='80');


--
-- Name: ringpost_messages; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_messages (
    stream text NOT NULL COLLATE pg_catalog."C",
    sender text NOT NULL COLLATE pg_catalog."C",
    id text NOT NULL,
    body text NOT NULL,
    state text,
    reactions text,
    ts timestamp with time zone NOT NULL,
    epoch text NOT NULL,
    "offset" bigint NOT NULL,
    version bigint NOT NULL,
    revision bigint NOT NULL,
    meta text,
    reactors jsonb,
    number bigint DEFAULT 0 NOT NULL,
    is_caught_up boolean,
    is_from_backend boolean DEFAULT false NOT NULL,
    moved_epoch text,
    moved_offset bigint,
    key uuid NOT NULL,
    first_version bigint NOT NULL
);


--
-- Name: ringpost_migrations; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_migrations (
    version integer NOT NULL
);


--
-- Name: ringpost_outbox; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_outbox (
    id bigint NOT NULL,
    message text NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);


--
-- Name: ringpost_outbox_failed; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_outbox_failed (
    id bigint NOT NULL,
    outbox_id bigint NOT NULL,
    message text NOT NULL,
    created_at timestamp with time zone NOT NULL,
    code text NOT NULL,
    reason text NOT NULL,
    failed_at timestamp with time zone DEFAULT now() NOT NULL
);


--
-- Name: ringpost_outbox_failed_id_seq; Type: SEQUENCE; Schema: public; Owner: -
--

ALTER TABLE public.ringpost_outbox_failed ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME public.ringpost_outbox_failed_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


--
-- Name: ringpost_outbox_id_seq; Type: SEQUENCE; Schema: public; Owner: -
--

ALTER TABLE public.ringpost_outbox ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME public.ringpost_outbox_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


--
-- Name: ringpost_outbox_waiting; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_outbox_waiting (
    id bigint NOT NULL,
    outbox_id bigint NOT NULL,
    stream text NOT NULL COLLATE pg_catalog."C",
    message text NOT NULL,
    created_at timestamp with time zone NOT NULL,
    code text,
    reason text,
    retries integer DEFAULT 0 NOT NULL,
    retry_at timestamp with time zone DEFAULT now() NOT NULL
);


--
-- Name: ringpost_outbox_waiting_id_seq; Type: SEQUENCE; Schema: public; Owner: -
--

ALTER TABLE public.ringpost_outbox_waiting ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME public.ringpost_outbox_waiting_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


--
-- Name: ringpost_partitions; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_partitions (
    partition integer NOT NULL,
    generation bigint DEFAULT 0 NOT NULL,
    writes bigint DEFAULT 0 NOT NULL,
    fencing_token bigint DEFAULT 0 NOT NULL,
    last_offset bigint DEFAULT 0 NOT NULL,
    behind_generation bigint,
    is_loss_accepted boolean DEFAULT false NOT NULL
)
WITH (fillfactor='50');


--
-- Name: ringpost_relay; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_relay (
    holder text NOT NULL,
    renewed_at timestamp with time zone NOT NULL,
    is_only_row boolean DEFAULT true NOT NULL,
    CONSTRAINT ringpost_relay_is_only_row_check CHECK (is_only_row)
);


--
-- Name: ringpost_removals; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_removals (
    stream text NOT NULL COLLATE pg_catalog."C",
    sender text NOT NULL COLLATE pg_catalog."C",
    version bigint NOT NULL,
    done_at timestamp with time zone
);


--
-- Name: ringpost_rooms; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_rooms (
    room text NOT NULL COLLATE pg_catalog."C",
    is_conversation boolean DEFAULT false NOT NULL,
    data text,
    partition integer,
    changed_offset bigint DEFAULT 0 NOT NULL,
    saved_offset bigint DEFAULT 0 NOT NULL,
    checkpoint bytea,
    window_start bigint,
    is_stale boolean DEFAULT false NOT NULL
)
WITH (fillfactor='80');


--
-- Name: ringpost_rows; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.ringpost_rows (
    room text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    version bigint NOT NULL,
    is_tombstone boolean NOT NULL,
    "offset" bigint NOT NULL,
    encoded bytea NOT NULL
);


--
-- Data for Name: ringpost_cluster; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_cluster (name, id, partitions, is_durable, claimed_at, is_only_row) FROM stdin;
ringpost	-6653257640554053253	256	t	2027-01-08 21:35:35.616557+00	t
\.


--
-- Data for Name: ringpost_erased_users; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_erased_users (member, version, done_at) FROM stdin;
gone	1799444140488261	2027-01-08 21:35:40.559171+00
\.


--
-- Data for Name: ringpost_gaps; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_gaps (id, stream, count, first_ts, last_ts) FROM stdin;
\.


--
-- Data for Name: ringpost_members; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_members (room, member, permissions, data, encoded, version, "offset", is_erased, recency_ms, recency_version, alerting, last_offset, summary) FROM stdin;
open:checkpoint	ann	rw	{}	\\x0a11120f6f70656e3a636865636b706f696e741206d20203616e6e1a15089db4e9e4db929903ca0209189db4e9e4db9299032083f280d4f3de68	1799444137400861	460657698814211	f	\N	\N	\N	\N	\N
checkpoint	gone	\N	\N	\N	1799444136369572	460657698766685	t	\N	\N	\N	\N	\N
checkpoint	left	\N	\N	\N	1799444136626789	460657698766685	f	\N	\N	\N	\N	\N
checkpoint	ann	rw	{}	\\x0a0c120a636865636b706f696e741206d20203616e6e1a2108e7f296e4db929903ca021518e7f296e4db92990352040802100452040809100920dffefdd3f3de68	1799444136048999	460657698766687	f	1799444136847	1799444136847906	4	460657698766655	\\x8cab7065726d697373696f6e73a27277a6756e7265616404a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f666673657400a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a7f7f3fa573696e6365cf00066495bc85b967a7726563656e637982a574735f6d73cf000001a2f73a838fa776657273696f6ecf00066495bc91ea22aa6c6173745f627974657317a46c617374c0
journal	journal	rw	{"name":"Zoë"}	\\x0a0912076a6f75726e616c120ad202076a6f75726e616c1a5008c0f084e6db929903ca024418c0f084e6db92990328968484d4f3de6830023801620f7b226e616d65223a225a6fc3ab227d6a130802120f7b2270696e6e6564223a747275657d70de9992e6db92990320dc8484d4f3de68	1799444139948096	460657698865756	f	1799444141325	1799444141325418	1	460657698865721	\\x8cab7065726d697373696f6e73a27277a6756e7265616405a86d656e74696f6e7301a464617461a27b7da5707265667382a6616c65727473a86d656e74696f6e73a464617461af7b2270696e6e6564223a747275657daa646174615f627974657324a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a810216a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a810239a573696e6365cf00066495bcc13840a7726563656e637982a574735f6d73cf000001a2f73a950da776657273696f6ecf00066495bcd63c6aaa6c6173745f627974657317a46c617374c0
large	ann	rw	{}	\\x0a0712056c617267651206d20203616e6e1a1508d3e089e4db929903ca020918d3e089e4db9299032094d2fcd3f3de68	1799444135833683	460657698744596	f	1799444135886	1799444135886606	1	460657698744581	\\x8cab7065726d697373696f6e73a27277a6756e7265616401a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657300a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f666673657400a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a7f2908a573696e6365cf00066495bc827053a7726563656e637982a574735f6d73cf000001a2f73a7fcea776657273696f6ecf00066495bc833f0eaa6c6173745f6279746573cd0209a46c617374c0
open:journal	ann	rw	{}	\\x0a0e120c6f70656e3a6a6f75726e616c1206d20203616e6e1a1508f4f486e7db929903ca020918f4f486e7db9299032083f280d4f3de68	1799444142078580	460657698814211	f	\N	\N	\N	\N	\N
journal	gone	\N	\N	\N	1799444140488261	460657698865752	t	\N	\N	\N	\N	\N
checkpoint	checkpoint	rw	{"name":"Zoë"}	\\x0a0c120a636865636b706f696e74120dd2020a636865636b706f696e741a5008d3b493e4db929903ca024418d3b493e4db9299032899fefdd3f3de6830023801620f7b226e616d65223a225a6fc3ab227d6a130802120f7b2270696e6e6564223a747275657d70dfb899e4db92990320e0fefdd3f3de68	1799444135991891	460657698766688	f	1799444136847	1799444136847906	1	460657698766655	\\x8cab7065726d697373696f6e73a27277a6756e7265616405a86d656e74696f6e7301a464617461a27b7da5707265667382a6616c65727473a86d656e74696f6e73a464617461af7b2270696e6e6564223a747275657daa646174615f627974657324a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a7f7f19a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a7f7f3fa573696e6365cf00066495bc84da53a7726563656e637982a574735f6d73cf000001a2f73a838fa776657273696f6ecf00066495bc91ea22aa6c6173745f627974657317a46c617374c0
checkpoint	idle	rw	{}	\\x0a0c120a636865636b706f696e741207d2020469646c651a1508e7f296e4db929903ca020918e7f296e4db92990320e1fefdd3f3de68	1799444136048999	460657698766689	f	1799444136847	1799444136847906	7	460657698766655	\\x8cab7065726d697373696f6e73a27277a6756e7265616407a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f666673657400a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a7f7f3fa573696e6365cf00066495bc85b967a7726563656e637982a574735f6d73cf000001a2f73a838fa776657273696f6ecf00066495bc91ea22aa6c6173745f627974657317a46c617374c0
checkpoint	late	rw	{}	\\x0a0c120a636865636b706f696e741207d202046c6174651a2308eec7c1e4db929903ca0217100118eec7c1e4db92990328bafefdd3f3de683006380120e2fefdd3f3de68	1799444136748014	460657698766690	f	1799444136847	1799444136847906	3	460657698766655	\\x8cab7065726d697373696f6e73a27277a6756e7265616403a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a7f7f3aa3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a7f7f3fa573696e6365cf00066495bc9063eea7726563656e637982a574735f6d73cf000001a2f73a838fa776657273696f6ecf00066495bc91ea22aa6c6173745f627974657317a46c617374c0
journal	left	\N	\N	\N	1799444140738974	460657698865752	f	\N	\N	\N	\N	\N
journal	ann	rw	{}	\\x0a0912076a6f75726e616c1206d20203616e6e1a2108a2d98de6db929903ca021518a2d98de6db92990352040802100452040809100920da8484d4f3de68	1799444140092578	460657698865754	f	1799444141325	1799444141325418	4	460657698865721	\\x8cab7065726d697373696f6e73a27277a6756e7265616404a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f666673657400a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a810239a573696e6365cf00066495bcc36ca2a7726563656e637982a574735f6d73cf000001a2f73a950da776657273696f6ecf00066495bcd63c6aaa6c6173745f627974657317a46c617374c0
journal	idle	rw	{}	\\x0a0912076a6f75726e616c1207d2020469646c651a1508a2d98de6db929903ca020918a2d98de6db92990320db8484d4f3de68	1799444140092578	460657698865755	f	1799444141325	1799444141325418	7	460657698865721	\\x8cab7065726d697373696f6e73a27277a6756e7265616407a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f666673657400a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a810239a573696e6365cf00066495bcc36ca2a7726563656e637982a574735f6d73cf000001a2f73a950da776657273696f6ecf00066495bcd63c6aaa6c6173745f627974657317a46c617374c0
journal	late	rw	{}	\\x0a0912076a6f75726e616c1207d202046c6174651a2308a484c7e6db929903ca0217100118a484c7e6db92990328b38484d4f3de683006380120dd8484d4f3de68	1799444141031972	460657698865757	f	1799444141325	1799444141325418	3	460657698865721	\\x8cab7065726d697373696f6e73a27277a6756e7265616403a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a810233a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a810239a573696e6365cf00066495bcd1c224a7726563656e637982a574735f6d73cf000001a2f73a950da776657273696f6ecf00066495bcd63c6aaa6c6173745f627974657317a46c617374c0
checkpoint	newcomer	rw	{}	\\x0a0c120a636865636b706f696e74120bd202086e6577636f6d65721a1f08bbc3c8e4db929903ca021318bbc3c8e4db92990328bffefdd3f3de68300920e3fefdd3f3de68	1799444136862139	460657698766691	f	1799444136847	1799444136847906	0	460657698766655	\\x8cab7065726d697373696f6e73a27277a6756e7265616400a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a7f7f3fa3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a7f7f3fa573696e6365cf00066495bc9221bba7726563656e637982a574735f6d73cf000001a2f73a838fa776657273696f6ecf00066495bc91ea22aa6c6173745f627974657317a46c617374c0
checkpoint	viewer	r	{}	\\x0a0c120a636865636b706f696e741209d202067669657765721a23088dfe94e4db929903ca02170801188dfe94e4db92990328bffefdd3f3de683009380120e4fefdd3f3de68	1799444136017677	460657698766692	f	1799444136847	1799444136847906	0	460657698766655	\\x8cab7065726d697373696f6e73a172a6756e7265616400a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a7f7f3fa3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a7f7f3fa573696e6365cf00066495bc853f0da7726563656e637982a574735f6d73cf000001a2f73a838fa776657273696f6ecf00066495bc91ea22aa6c6173745f627974657317a46c617374c0
journal	newcomer	rw	{}	\\x0a0912076a6f75726e616c120bd202086e6577636f6d65721a1f08d084dce6db929903ca021318d084dce6db92990328b98484d4f3de68300920de8484d4f3de68	1799444141376080	460657698865758	f	1799444141325	1799444141325418	0	460657698865721	\\x8cab7065726d697373696f6e73a27277a6756e7265616400a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a810239a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a810239a573696e6365cf00066495bcd70250a7726563656e637982a574735f6d73cf000001a2f73a950da776657273696f6ecf00066495bcd63c6aaa6c6173745f627974657317a46c617374c0
journal	viewer	r	{}	\\x0a0912076a6f75726e616c1209d202067669657765721a23089fa089e6db929903ca02170801189fa089e6db92990328b98484d4f3de683009380120df8484d4f3de68	1799444140019743	460657698865759	f	1799444141325	1799444141325418	0	460657698865721	\\x8cab7065726d697373696f6e73a172a6756e7265616400a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a810239a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf00066495bc761128a66f6666736574cf0001a2f73a810239a573696e6365cf00066495bcc2501fa7726563656e637982a574735f6d73cf000001a2f73a950da776657273696f6ecf00066495bcd63c6aaa6c6173745f627974657317a46c617374c0
\.


--
-- Data for Name: ringpost_messages; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_messages (stream, sender, id, body, state, reactions, ts, epoch, "offset", version, revision, meta, reactors, number, is_caught_up, is_from_backend, moved_epoch, moved_offset, key, first_version) FROM stdin;
room:checkpoint	checkpoint	own	"Where is it?"	\N	\N	2027-01-08 21:35:36.109+00	1-66495bc761128-1	460657698766615	1799444136109912	0	\N	\N	1	t	t	\N	\N	fbb570be-d742-1cfa-f35c-d0bab3798dcf	1799444136109912
room:checkpoint	ann	edited	"typo"	edited	\N	2027-01-08 21:35:36.136+00	1-66495bc761128-1	460657698766617	1799444136136595	1799444136165558	\N	\N	2	f	t	\N	\N	857d954d-c2bd-ffaf-93f8-a6c33339f913	1799444136136595
room:checkpoint	ann	silent	"joined"	\N	\N	2027-01-08 21:35:36.211+00	1-66495bc761128-1	460657698766623	1799444136211942	0	{"is_unsigned":false,"is_silent":true}	\N	0	\N	t	\N	\N	a3917b22-122c-a35d-6881-90dfc944a45e	1799444136211942
room:checkpoint	ann	deleted	null	deleted	\N	2027-01-08 21:35:36.244+00	1-66495bc761128-1	460657698766625	1799444136244596	1799444136272232	\N	\N	4	f	t	\N	\N	86002d5e-6738-e551-8ba0-70c81c7a6134	1799444136244596
room:checkpoint	ann	mention	{"text": "hello", "total": 1.5}	\N	{"👍":{"count":2,"users":["checkpoint","ann"]}}	2027-01-08 21:35:36.189+00	1-66495bc761128-1	460657698766621	1799444136189997	1799444136524347	{"is_unsigned":false,"mentions":["checkpoint"]}	{"ann": 1799444136322589, "checkpoint": 1799444136294020}	3	f	t	\N	\N	ae31e25e-2f17-e0e5-2c8f-fccde2cbf27c	1799444136189997
room:checkpoint	$backend	tagged	{"eta": 3}	\N	\N	2027-01-08 21:35:36.775+00	1-66495bc761128-1	460657698766650	1799444136776004	0	{"tags":"{\\"source\\":\\"van\\"}","is_unsigned":true}	\N	6	\N	t	\N	\N	159599fe-7d89-ea68-5f72-f641017b0f4d	1799444136776004
room:checkpoint	bot	stopped	"It"	cancelled	\N	2027-01-08 21:35:36.785+00	1-66495bc761128-1	460657698766651	1799444136785611	1799444136804602	{"is_unsigned":false,"ended":460657698766652}	\N	7	\N	t	\N	\N	311260d1-ffe4-2203-4092-76db41466423	1799444136785611
room:checkpoint	bot	answer	[{"type": "tool-call"},{"text": "It arrives."}]	\N	\N	2027-01-08 21:35:36.82+00	1-66495bc761128-1	460657698766653	1799444136821645	1799444136835609	{"is_unsigned":false,"ended":460657698766654}	\N	8	\N	t	\N	\N	67af752c-c3ee-2571-03d6-d3c87690ca43	1799444136821645
room:checkpoint	ann	last	"Anything else?"	\N	\N	2027-01-08 21:35:36.847+00	1-66495bc761128-1	460657698766655	1799444136847906	0	\N	\N	9	f	t	\N	\N	47401bbf-1ab5-ab3b-9cf3-37ff83240cfe	1799444136847906
inbox:checkpoint	shop	acknowledged	{"order": 0}	\N	\N	2027-01-08 21:35:37.556+00	1-66495bc761128-1	460657698766662	1799444137556267	0	\N	\N	0	\N	t	\N	\N	902074b3-2c60-3909-fb27-5004248a1bee	1799444137556267
inbox:checkpoint	shop	unread	{"order": 1}	\N	\N	2027-01-08 21:35:37.584+00	1-66495bc761128-1	460657698766663	1799444137584104	0	\N	\N	0	\N	t	\N	\N	ba701462-bf5f-4038-c48b-3c0913e56d33	1799444137584104
inbox:checkpoint	shop	unread too	{"order": 2}	\N	\N	2027-01-08 21:35:37.611+00	1-66495bc761128-1	460657698766664	1799444137611268	0	\N	\N	0	\N	t	\N	\N	456fe5f2-af00-af89-468f-156935a17acb	1799444137611268
room:open:checkpoint	bot	open	"And"	open	\N	2027-01-08 21:35:37.446+00	1-66495bc761128-1	460657698814213	1799444137458768	0	\N	\N	1	\N	t	\N	\N	f9dd17fe-65bc-456f-af49-3e6f6a489668	1799444137458768
room:plain:checkpoint	shop	price	{"tea": 3}	\N	\N	2027-01-08 21:35:37.532+00	1-66495bc761128-1	460657698889474	1799444137532752	0	\N	\N	1	\N	t	\N	\N	57337af0-67c2-2862-360a-48e5b6fb5bad	1799444137532752
room:journal	journal	own	"Where is it?"	\N	\N	2027-01-08 21:35:40.189+00	1-66495bc761128-1	460657698865685	1799444140189115	0	\N	\N	1	t	t	\N	\N	510a1bc7-9ca6-08cf-8f3b-c703d695eb03	1799444140189115
room:journal	ann	edited	"typo"	edited	\N	2027-01-08 21:35:40.215+00	1-66495bc761128-1	460657698865686	1799444140215331	1799444140243889	\N	\N	2	f	t	\N	\N	ba4d331f-c680-fc54-d752-399424101976	1799444140215331
room:journal	ann	silent	"joined"	\N	\N	2027-01-08 21:35:40.285+00	1-66495bc761128-1	460657698865690	1799444140285619	0	{"is_unsigned":false,"is_silent":true}	\N	0	\N	t	\N	\N	e8c4883d-41a3-ed33-61a7-c58a6000b6f9	1799444140285619
room:journal	ann	deleted	null	deleted	\N	2027-01-08 21:35:40.301+00	1-66495bc761128-1	460657698865691	1799444140301569	1799444140333255	\N	\N	4	f	t	\N	\N	a803efbc-f44d-bf92-e852-f93de3b0a73f	1799444140301569
room:journal	ann	mention	{"text": "hello", "total": 1.5}	\N	{"👍":{"count":2,"users":["journal","ann"]}}	2027-01-08 21:35:40.256+00	1-66495bc761128-1	460657698865689	1799444140256547	1799444140664020	{"is_unsigned":false,"mentions":["journal"]}	{"ann": 1799444140406953, "journal": 1799444140376115}	3	f	t	\N	\N	32f3fcdc-6e42-9edc-98a6-2c6927e0495e	1799444140256547
room:journal	$backend	tagged	{"eta": 3}	\N	\N	2027-01-08 21:35:41.082+00	1-66495bc761128-1	460657698865715	1799444141082975	0	{"tags":"{\\"source\\":\\"van\\"}","is_unsigned":true}	\N	6	\N	t	\N	\N	eaec653d-8fcc-a6b5-08d8-3d9125c3b8e5	1799444141082975
room:journal	bot	stopped	"It"	cancelled	\N	2027-01-08 21:35:41.152+00	1-66495bc761128-1	460657698865717	1799444141152451	1799444141189812	{"is_unsigned":false,"ended":460657698865718}	\N	7	\N	t	\N	\N	48c0e1f2-ba2b-c342-0296-8086da74528a	1799444141152451
room:journal	bot	answer	[{"type": "tool-call"},{"text": "It arrives."}]	\N	\N	2027-01-08 21:35:41.235+00	1-66495bc761128-1	460657698865719	1799444141235955	1799444141272456	{"is_unsigned":false,"ended":460657698865720}	\N	8	\N	t	\N	\N	684dd265-d008-b34e-3e92-c8c57e30998b	1799444141235955
room:journal	ann	last	"Anything else?"	\N	\N	2027-01-08 21:35:41.325+00	1-66495bc761128-1	460657698865721	1799444141325418	0	\N	\N	9	f	t	\N	\N	587c12f9-6a45-0728-54eb-3447af8c969a	1799444141325418
room:open:journal	bot	open	"And"	open	\N	2027-01-08 21:35:42.141+00	1-66495bc761128-1	460657698814213	1799444142141464	0	\N	\N	1	\N	t	\N	\N	0e7867b1-dfe3-423d-84e5-3a50fd912fd7	1799444142141464
room:plain:journal	shop	price	{"tea": 3}	\N	\N	2027-01-08 21:35:42.225+00	1-66495bc761128-1	460657698842626	1799444142225318	0	\N	\N	1	\N	t	\N	\N	6347ba5f-87de-75bc-da9f-c6dc14781f56	1799444142225318
inbox:journal	shop	acknowledged	{"order": 0}	\N	\N	2027-01-08 21:35:42.266+00	1-66495bc761128-1	460657698865729	1799444142266651	0	\N	\N	0	\N	t	\N	\N	2fbfabb5-6cd3-5468-2fa9-12e401a5e99e	1799444142266651
inbox:journal	shop	unread	{"order": 1}	\N	\N	2027-01-08 21:35:42.295+00	1-66495bc761128-1	460657698865730	1799444142295864	0	\N	\N	0	\N	t	\N	\N	6daa614c-8067-bf89-b4f2-5e912a1e70c3	1799444142295864
inbox:journal	shop	unread too	{"order": 2}	\N	\N	2027-01-08 21:35:42.334+00	1-66495bc761128-1	460657698865731	1799444142334599	0	\N	\N	0	\N	t	\N	\N	81abe3a2-da79-072f-312c-884f77b07868	1799444142334599
room:large	bot	large	"All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. "	\N	\N	2027-01-08 21:35:35.886+00	1-66495bc761128-1	460657698744581	1799444135886606	1799444142509925	{"is_unsigned":false,"ended":460657698744584}	\N	1	\N	t	\N	\N	7cc3d774-2528-c905-8a53-6176d6a45136	1799444135886606
inbox:customer	shop	1	"1"	\N	\N	2027-01-08 21:35:42.601+00	1-66495bc761128-1	460657698758146	1799444142602074	0	\N	\N	0	\N	t	\N	\N	0d385bb5-92ee-ff8d-fcf6-4f0c72c6d21e	1799444142602074
inbox:customer	shop	2	"2"	\N	\N	2027-01-08 21:35:42.659+00	1-66495bc761128-1	460657698758147	1799444142659972	0	\N	\N	0	\N	t	\N	\N	999adb7a-776f-8f05-1f63-0e84083b0a13	1799444142659972
inbox:customer	shop	3	"3"	\N	\N	2027-01-08 21:35:42.76+00	1-66495bc761128-1	460657698758149	1799444142760984	0	\N	\N	0	\N	t	\N	\N	1dfb100f-6168-880b-68a8-4a8004afeece	1799444142760984
\.


--
-- Data for Name: ringpost_migrations; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_migrations (version) FROM stdin;
1
2
\.


--
-- Data for Name: ringpost_outbox; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_outbox (id, message, created_at) FROM stdin;
6	{"from": "shop", "to": {"user": "customer"}, "id": "unsent", "body": "unsent"}	2027-01-08 21:35:50.42369+00
\.


--
-- Data for Name: ringpost_outbox_failed; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_outbox_failed (id, outbox_id, message, created_at, code, reason, failed_at) FROM stdin;
1	5	{"from": "shop", "to": {"user": ""}, "id": "failed", "body": "failed"}	2027-01-08 21:35:42.870306+00	bad_request	not a user id: it is empty	2027-01-08 21:35:43.027176+00
\.


--
-- Data for Name: ringpost_outbox_waiting; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_outbox_waiting (id, outbox_id, stream, message, created_at, code, reason, retries, retry_at) FROM stdin;
1	4	inbox:customer	{"from": "shop", "to": {"user": "customer"}, "id": "waiting", "body": "waiting"}	2027-01-08 21:35:42.798983+00	inbox_full	the recipient's inbox is full	6	2027-01-08 21:35:51.681762+00
\.


--
-- Data for Name: ringpost_partitions; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_partitions (partition, generation, writes, fencing_token, last_offset, behind_generation, is_loss_accepted) FROM stdin;
0	1	0	0	0	\N	f
64	1	0	0	0	\N	f
128	1	0	0	0	\N	f
192	1	0	0	0	\N	f
1	1	0	0	0	\N	f
65	1	0	0	0	\N	f
129	1	0	0	0	\N	f
193	1	0	0	0	\N	f
2	1	0	0	0	\N	f
66	1	0	0	0	\N	f
130	1	0	0	0	\N	f
194	1	0	0	0	\N	f
3	1	0	0	0	\N	f
67	1	0	0	0	\N	f
131	1	0	0	0	\N	f
195	1	0	0	0	\N	f
4	1	0	0	0	\N	f
68	1	0	0	0	\N	f
132	1	0	0	0	\N	f
196	1	0	0	0	\N	f
5	1	0	0	0	\N	f
69	1	0	0	0	\N	f
133	1	0	0	0	\N	f
197	1	0	0	0	\N	f
6	1	0	0	0	\N	f
70	1	0	0	0	\N	f
134	1	0	0	0	\N	f
198	1	0	0	0	\N	f
7	1	0	0	0	\N	f
71	1	0	0	0	\N	f
135	1	0	0	0	\N	f
199	1	0	0	0	\N	f
8	1	0	0	0	\N	f
72	1	0	0	0	\N	f
136	1	0	0	0	\N	f
200	1	0	0	0	\N	f
9	1	0	0	0	\N	f
73	1	0	0	0	\N	f
137	1	0	0	0	\N	f
201	1	0	0	0	\N	f
10	1	0	0	0	\N	f
74	1	0	0	0	\N	f
138	1	0	0	0	\N	f
202	1	0	0	0	\N	f
11	1	0	0	0	\N	f
139	1	0	0	0	\N	f
203	1	0	0	0	\N	f
12	1	0	0	0	\N	f
76	1	0	0	0	\N	f
140	1	0	0	0	\N	f
204	1	0	0	0	\N	f
13	1	0	0	0	\N	f
75	1	6	4294967297	460657698744597	\N	f
77	1	0	0	0	\N	f
141	1	0	0	0	\N	f
205	1	0	0	0	\N	f
14	1	0	0	0	\N	f
78	1	0	0	0	\N	f
142	1	0	0	0	\N	f
206	1	0	0	0	\N	f
15	1	0	0	0	\N	f
79	1	0	0	0	\N	f
143	1	0	0	0	\N	f
207	1	0	0	0	\N	f
16	1	0	0	0	\N	f
80	1	0	0	0	\N	f
144	1	0	0	0	\N	f
208	1	0	0	0	\N	f
17	1	0	0	0	\N	f
81	1	0	0	0	\N	f
145	1	0	0	0	\N	f
209	1	0	0	0	\N	f
18	1	0	0	0	\N	f
146	1	0	0	0	\N	f
210	1	0	0	0	\N	f
19	1	0	0	0	\N	f
83	1	0	0	0	\N	f
147	1	0	0	0	\N	f
211	1	0	0	0	\N	f
20	1	0	0	0	\N	f
84	1	0	0	0	\N	f
148	1	0	0	0	\N	f
212	1	0	0	0	\N	f
21	1	0	0	0	\N	f
85	1	0	0	0	\N	f
213	1	0	0	0	\N	f
22	1	0	0	0	\N	f
86	1	0	0	0	\N	f
150	1	0	0	0	\N	f
214	1	0	0	0	\N	f
23	1	0	0	0	\N	f
87	1	0	0	0	\N	f
151	1	0	0	0	\N	f
215	1	0	0	0	\N	f
24	1	0	0	0	\N	f
88	1	0	0	0	\N	f
152	1	0	0	0	\N	f
216	1	0	0	0	\N	f
25	1	0	0	0	\N	f
89	1	0	0	0	\N	f
153	1	0	0	0	\N	f
217	1	0	0	0	\N	f
26	1	0	0	0	\N	f
90	1	0	0	0	\N	f
149	1	17	4294967297	460657698766693	\N	f
82	1	2	4294967297	460657698758149	\N	f
154	1	0	0	0	\N	f
218	1	0	0	0	\N	f
27	1	0	0	0	\N	f
91	1	0	0	0	\N	f
155	1	0	0	0	\N	f
219	1	0	0	0	\N	f
28	1	0	0	0	\N	f
92	1	0	0	0	\N	f
156	1	0	0	0	\N	f
220	1	0	0	0	\N	f
29	1	0	0	0	\N	f
93	1	0	0	0	\N	f
157	1	0	0	0	\N	f
221	1	0	0	0	\N	f
30	1	0	0	0	\N	f
158	1	0	0	0	\N	f
222	1	0	0	0	\N	f
31	1	0	0	0	\N	f
95	1	0	0	0	\N	f
159	1	0	0	0	\N	f
223	1	0	0	0	\N	f
96	1	0	0	0	\N	f
160	1	0	0	0	\N	f
224	1	0	0	0	\N	f
33	1	0	0	0	\N	f
97	1	0	0	0	\N	f
225	1	0	0	0	\N	f
34	1	0	0	0	\N	f
98	1	0	0	0	\N	f
162	1	0	0	0	\N	f
226	1	0	0	0	\N	f
35	1	0	0	0	\N	f
99	1	0	0	0	\N	f
163	1	0	0	0	\N	f
227	1	0	0	0	\N	f
36	1	0	0	0	\N	f
100	1	0	0	0	\N	f
164	1	0	0	0	\N	f
228	1	0	0	0	\N	f
37	1	0	0	0	\N	f
101	1	0	0	0	\N	f
165	1	0	0	0	\N	f
229	1	0	0	0	\N	f
38	1	0	0	0	\N	f
102	1	0	0	0	\N	f
166	1	0	0	0	\N	f
230	1	0	0	0	\N	f
39	1	0	0	0	\N	f
103	1	0	0	0	\N	f
167	1	0	0	0	\N	f
94	1	4	4294967297	460657698795535	\N	f
32	1	2	4294967297	460657698814213	\N	f
161	1	2	4294967297	460657698814213	\N	f
231	1	0	0	0	\N	f
40	1	0	0	0	\N	f
104	1	0	0	0	\N	f
168	1	0	0	0	\N	f
232	1	0	0	0	\N	f
41	1	0	0	0	\N	f
105	1	0	0	0	\N	f
169	1	0	0	0	\N	f
233	1	0	0	0	\N	f
42	1	0	0	0	\N	f
106	1	0	0	0	\N	f
170	1	0	0	0	\N	f
234	1	0	0	0	\N	f
43	1	0	0	0	\N	f
107	1	0	0	0	\N	f
171	1	0	0	0	\N	f
235	1	0	0	0	\N	f
44	1	0	0	0	\N	f
108	1	0	0	0	\N	f
172	1	0	0	0	\N	f
236	1	0	0	0	\N	f
45	1	0	0	0	\N	f
109	1	0	0	0	\N	f
173	1	0	0	0	\N	f
237	1	0	0	0	\N	f
46	1	0	0	0	\N	f
110	1	0	0	0	\N	f
174	1	0	0	0	\N	f
238	1	0	0	0	\N	f
47	1	0	0	0	\N	f
111	1	0	0	0	\N	f
175	1	0	0	0	\N	f
48	1	0	0	0	\N	f
112	1	0	0	0	\N	f
176	1	0	0	0	\N	f
240	1	0	0	0	\N	f
49	1	0	0	0	\N	f
113	1	0	0	0	\N	f
177	1	0	0	0	\N	f
241	1	0	0	0	\N	f
50	1	0	0	0	\N	f
114	1	0	0	0	\N	f
178	1	0	0	0	\N	f
242	1	0	0	0	\N	f
51	1	0	0	0	\N	f
115	1	0	0	0	\N	f
179	1	0	0	0	\N	f
243	1	0	0	0	\N	f
52	1	0	0	0	\N	f
116	1	0	0	0	\N	f
180	1	0	0	0	\N	f
244	1	0	0	0	\N	f
239	1	1	4294967297	460657698842626	\N	f
53	1	0	0	0	\N	f
117	1	0	0	0	\N	f
245	1	0	0	0	\N	f
54	1	0	0	0	\N	f
118	1	0	0	0	\N	f
182	1	0	0	0	\N	f
246	1	0	0	0	\N	f
55	1	0	0	0	\N	f
119	1	0	0	0	\N	f
183	1	0	0	0	\N	f
247	1	0	0	0	\N	f
56	1	0	0	0	\N	f
120	1	0	0	0	\N	f
184	1	0	0	0	\N	f
248	1	0	0	0	\N	f
57	1	0	0	0	\N	f
121	1	0	0	0	\N	f
185	1	0	0	0	\N	f
249	1	0	0	0	\N	f
58	1	0	0	0	\N	f
122	1	0	0	0	\N	f
186	1	0	0	0	\N	f
250	1	0	0	0	\N	f
59	1	0	0	0	\N	f
123	1	0	0	0	\N	f
187	1	0	0	0	\N	f
251	1	0	0	0	\N	f
60	1	0	0	0	\N	f
124	1	0	0	0	\N	f
188	1	0	0	0	\N	f
252	1	0	0	0	\N	f
61	1	0	0	0	\N	f
125	1	0	0	0	\N	f
189	1	0	0	0	\N	f
253	1	0	0	0	\N	f
62	1	0	0	0	\N	f
126	1	0	0	0	\N	f
190	1	0	0	0	\N	f
254	1	0	0	0	\N	f
63	1	0	0	0	\N	f
127	1	0	0	0	\N	f
191	1	0	0	0	\N	f
255	1	1	4294967297	460657698889474	\N	f
181	1	13	4294967297	460657698865760	\N	f
\.


--
-- Data for Name: ringpost_relay; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_relay (holder, renewed_at, is_only_row) FROM stdin;
n1@1799444134715	2027-01-08 21:35:50.00388+00	t
\.


--
-- Data for Name: ringpost_removals; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_removals (stream, sender, version, done_at) FROM stdin;
room:checkpoint	gone	1799444136524347	2027-01-08 21:35:36.648093+00
	gone	1799444140639816	2027-01-08 21:35:40.758496+00
inbox:gone		1799444140639503	2027-01-08 21:35:40.839179+00
room:journal	gone	1799444140664020	2027-01-08 21:35:40.893218+00
\.


--
-- Data for Name: ringpost_rooms; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_rooms (room, is_conversation, data, partition, changed_offset, saved_offset, checkpoint, window_start, is_stale) FROM stdin;
journal	t	{"title":"A parcel"}	181	0	460657698865760	\\x86ad6c6f775f77617465726d61726bcf0001a2f73a810223ae636f6d706c6574655f6166746572cf0001a2f73a810223ab6861735f64726f70706564c3af6d656d626572735f6368616e676564cf0001a2f73a81025fa76d656d6265727306a86d65737361676573c501279997cf0001a2f73a81021501c2c0c0c09097cf0001a2f73a81021602c292cf0001a2f73a810217cf00066495bcc5bbb1c0c09097cf0001a2f73a81021903c2c0c092cf0001a2f73a810229cf00066495bccc24d49292a4f09f918da76a6f75726e616c92a4f09f918da3616e6e97cf0001a2f73a81021a00c2c0c0c09097cf0001a2f73a81021b04c292cf0001a2f73a81021dcf00066495bcc718c7c0c09097cf0001a2f73a81023306c2c0c0c09097cf0001a2f73a81023507c292cf0001a2f73a810236cf00066495bcd42ab492cf0001a2f73a810236cf00066495bcd42ab4c09097cf0001a2f73a81023708c292cf0001a2f73a810238cf00066495bcd56d8892cf0001a2f73a810238cf00066495bcd56d88c09097cf0001a2f73a81023909c2c0c0c090	460657698865685	f
large	t	\N	75	0	460657698744597	\\x86ad6c6f775f77617465726d61726b00ae636f6d706c6574655f616674657200ab6861735f64726f70706564c2af6d656d626572735f6368616e676564cf0001a2f73a7f2914a76d656d6265727301a86d65737361676573c4359197cf0001a2f73a7f290501c292cf0001a2f73a7f2908cf00066495bce84f6592cf0001a2f73a7f2908cf00066495bce84f65c090	460657698744581	f
open:checkpoint	t	\N	32	0	0	\N	\N	f
open:journal	t	\N	161	0	0	\N	\N	f
checkpoint	t	{"title":"A parcel"}	149	0	460657698766693	\\x86ad6c6f775f77617465726d61726bcf0001a2f73a7f7f2aae636f6d706c6574655f6166746572cf0001a2f73a7f7f2aab6861735f64726f70706564c3af6d656d626572735f6368616e676564cf0001a2f73a7f7f64a76d656d6265727306a86d65737361676573c5012a9997cf0001a2f73a7f7f1701c2c0c0c09097cf0001a2f73a7f7f1902c292cf0001a2f73a7f7f1acf00066495bc8780b6c0c09097cf0001a2f73a7f7f1d03c2c0c092cf0001a2f73a7f7f30cf00066495bc8cfa3b9292a4f09f918daa636865636b706f696e7492a4f09f918da3616e6e97cf0001a2f73a7f7f1f00c2c0c0c09097cf0001a2f73a7f7f2104c292cf0001a2f73a7f7f23cf00066495bc892168c0c09097cf0001a2f73a7f7f3a06c2c0c0c09097cf0001a2f73a7f7f3b07c292cf0001a2f73a7f7f3ccf00066495bc9140fa92cf0001a2f73a7f7f3ccf00066495bc9140fac09097cf0001a2f73a7f7f3d08c292cf0001a2f73a7f7f3ecf00066495bc91ba1992cf0001a2f73a7f7f3ecf00066495bc91ba19c09097cf0001a2f73a7f7f3f09c2c0c0c090	460657698766615	f
\.


--
-- Data for Name: ringpost_rows; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_rows (room, key, version, is_tombstone, "offset", encoded) FROM stdin;
open:checkpoint	tally	1799444137400861	f	460657698814210	\\x0a11120f6f70656e3a636865636b706f696e741203c202001a0c089db4e9e4db929903c202002082f280d4f3de68
open:journal	tally	1799444142078580	f	460657698814210	\\x0a0e120c6f70656e3a6a6f75726e616c1203c202001a0c08f4f486e7db929903c202002082f280d4f3de68
checkpoint	tally	1799444135991891	f	460657698766685	\\x0a0c120a636865636b706f696e741203c202001a3108d3b493e4db929903c20225080910bffefdd3f3de681a04080410052213080510aafefdd3f3de6818adf1a8e4db92990320ddfefdd3f3de68
checkpoint	table:room_data\n	1799444136077156	f	460657698766685	\\x0a0c120a636865636b706f696e74120dfa020a726f6f6d5f646174610a1a2108e4ce98e4db929903ea0215b47b227469746c65223a22412070617263656c227d20ddfefdd3f3de68
journal	tally	1799444139948096	f	460657698865752	\\x0a0912076a6f75726e616c1203c202001a3108c0f084e6db929903c20225080910b98484d4f3de681a04080410052213080510a38484d4f3de6818fd81a4e6db92990320d88484d4f3de68
journal	table:room_data\n	1799444140150253	f	460657698865752	\\x0a0912076a6f75726e616c120dfa020a726f6f6d5f646174610a1a2108ed9b91e6db929903ea0215b47b227469746c65223a22412070617263656c227d20d88484d4f3de68
large	tally	1799444135833683	f	460657698744595	\\x0a0712056c617267651203c202001a1608d3e089e4db929903c2020a08011085d2fcd3f3de682093d2fcd3f3de68
\.


--
-- Name: ringpost_outbox_failed_id_seq; Type: SEQUENCE SET; Schema: public; Owner: -
--

SELECT pg_catalog.setval('public.ringpost_outbox_failed_id_seq', 1, true);


--
-- Name: ringpost_outbox_id_seq; Type: SEQUENCE SET; Schema: public; Owner: -
--

SELECT pg_catalog.setval('public.ringpost_outbox_id_seq', 6, true);


--
-- Name: ringpost_outbox_waiting_id_seq; Type: SEQUENCE SET; Schema: public; Owner: -
--

SELECT pg_catalog.setval('public.ringpost_outbox_waiting_id_seq', 1, true);


--
-- Name: ringpost_cluster ringpost_cluster_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_cluster
    ADD CONSTRAINT ringpost_cluster_pkey PRIMARY KEY (is_only_row);


--
-- Name: ringpost_erased_users ringpost_erased_users_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_erased_users
    ADD CONSTRAINT ringpost_erased_users_pkey PRIMARY KEY (member);


--
-- Name: ringpost_gaps ringpost_gaps_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_gaps
    ADD CONSTRAINT ringpost_gaps_pkey PRIMARY KEY (id);


--
-- Name: ringpost_members ringpost_members_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_members
    ADD CONSTRAINT ringpost_members_pkey PRIMARY KEY (room, member);


--
-- Name: ringpost_messages ringpost_messages_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_messages
    ADD CONSTRAINT ringpost_messages_pkey PRIMARY KEY (sender, key, first_version);


--
-- Name: ringpost_migrations ringpost_migrations_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_migrations
    ADD CONSTRAINT ringpost_migrations_pkey PRIMARY KEY (version);


--
-- Name: ringpost_outbox_failed ringpost_outbox_failed_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_outbox_failed
    ADD CONSTRAINT ringpost_outbox_failed_pkey PRIMARY KEY (id);


--
-- Name: ringpost_outbox ringpost_outbox_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_outbox
    ADD CONSTRAINT ringpost_outbox_pkey PRIMARY KEY (id);


--
-- Name: ringpost_outbox_waiting ringpost_outbox_waiting_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_outbox_waiting
    ADD CONSTRAINT ringpost_outbox_waiting_pkey PRIMARY KEY (id);


--
-- Name: ringpost_partitions ringpost_partitions_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_partitions
    ADD CONSTRAINT ringpost_partitions_pkey PRIMARY KEY (partition);


--
-- Name: ringpost_relay ringpost_relay_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_relay
    ADD CONSTRAINT ringpost_relay_pkey PRIMARY KEY (is_only_row);


--
-- Name: ringpost_removals ringpost_removals_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_removals
    ADD CONSTRAINT ringpost_removals_pkey PRIMARY KEY (stream, sender);


--
-- Name: ringpost_rooms ringpost_rooms_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_rooms
    ADD CONSTRAINT ringpost_rooms_pkey PRIMARY KEY (room);


--
-- Name: ringpost_rows ringpost_rows_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.ringpost_rows
    ADD CONSTRAINT ringpost_rows_pkey PRIMARY KEY (room, key);


--
-- Name: ringpost_erased_users_pending; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_erased_users_pending ON public.ringpost_erased_users USING btree (version) WHERE (done_at IS NULL);


--
-- Name: ringpost_members_alerting; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_members_alerting ON public.ringpost_members USING btree (member) WHERE (alerting > 0);


--
-- Name: ringpost_members_list; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_members_list ON public.ringpost_members USING btree (member, ((- recency_ms)), ((- recency_version)), room) WHERE (summary IS NOT NULL);


--
-- Name: ringpost_members_unlisted; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_members_unlisted ON public.ringpost_members USING btree (member) WHERE ((summary IS NULL) AND (permissions IS NOT NULL) AND (NOT is_erased));


--
-- Name: ringpost_messages_expiry; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_messages_expiry ON public.ringpost_messages USING btree (first_version);


--
-- Name: ringpost_messages_moved; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_messages_moved ON public.ringpost_messages USING btree (stream, "offset") WHERE (moved_offset IS NOT NULL);


--
-- Name: ringpost_messages_offset; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_messages_offset ON public.ringpost_messages USING btree (stream, COALESCE(moved_offset, "offset"));


--
-- Name: ringpost_messages_order; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_messages_order ON public.ringpost_messages USING btree (stream, version);


--
-- Name: ringpost_messages_reactors; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_messages_reactors ON public.ringpost_messages USING gin (reactors) WHERE (reactors IS NOT NULL);


--
-- Name: ringpost_messages_ts; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_messages_ts ON public.ringpost_messages USING brin (ts);


--
-- Name: ringpost_outbox_waiting_order; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_outbox_waiting_order ON public.ringpost_outbox_waiting USING btree (stream, id);


--
-- Name: ringpost_removals_pending; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_removals_pending ON public.ringpost_removals USING btree (version) WHERE (done_at IS NULL);


--
-- Name: ringpost_rooms_partition; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_rooms_partition ON public.ringpost_rooms USING btree (partition) WHERE is_conversation;


--
-- Name: ringpost_rooms_stale; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_rooms_stale ON public.ringpost_rooms USING btree (partition) WHERE (is_conversation AND is_stale);


--
-- PostgreSQL database dump complete
--


