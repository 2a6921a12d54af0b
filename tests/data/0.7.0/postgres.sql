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
ringpost	1800597296642194774	256	t	2027-01-09 17:34:29.934916+00	t
\.


--
-- Data for Name: ringpost_erased_users; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_erased_users (member, version, done_at) FROM stdin;
gone	1799516070821964	2027-01-09 17:34:30.863173+00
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
checkpoint	gone	\N	\N	\N	1799516070075321	460676113917528	t	\N	\N	\N	\N	\N
open:checkpoint	ann	rw	{}	\\x0a11120f6f70656e3a636865636b706f696e741206d20203616e6e1a1508a392a3e1e7949903ca020918a392a3e1e794990320838a82a1b8df68	1799516070660387	460676113925379	f	\N	\N	\N	\N	\N
open:journal	ann	rw	{}	\\x0a0e120c6f70656e3a6a6f75726e616c1206d20203616e6e1a150881fad3e1e7949903ca02091881fad3e1e794990320838a82a1b8df68	1799516071460097	460676113925379	f	\N	\N	\N	\N	\N
large	ann	rw	{}	\\x0a0712056c617267651206d20203616e6e1a1508abcefce0e7949903ca020918abcefce0e7949903208f8c81a1b8df68	1799516070029099	460676113909263	f	1799516070032	1799516070032669	1	460676113909253	\\x8dab7065726d697373696f6e73a27277a6756e7265616401a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657300ab646174615f646967657374cf1349cde127705c16a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f666673657400a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb84204608a573696e6365cf000664a67c1f272ba7726563656e637982a574735f6d73cf000001a2fb842090a776657273696f6ecf000664a67c1f351daa6c6173745f6279746573cd0209a46c617374c0
checkpoint	left	\N	\N	\N	1799516070114726	460676113917528	f	\N	\N	\N	\N	\N
journal	gone	\N	\N	\N	1799516070821964	460676113938505	t	\N	\N	\N	\N	\N
journal	left	\N	\N	\N	1799516070964165	460676113938505	f	\N	\N	\N	\N	\N
journal	late	rw	{}	\\x0a0912076a6f75726e616c1207d202046c6174651a2308ebd3b8e1e7949903ca0217100118ebd3b8e1e794990328b2f082a1b8df683006380120cef082a1b8df68	1799516071012843	460676113938510	f	1799516071022	1799516071022853	3	460676113938487	\\x8dab7065726d697373696f6e73a27277a6756e7265616403a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315ab646174615f646967657374cf75e79b48b7655e13a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420b832a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420b837a573696e6365cf000664a67c2e29eba7726563656e637982a574735f6d73cf000001a2fb84246ea776657273696f6ecf000664a67c2e5105aa6c6173745f627974657317a46c617374c0
checkpoint	idle	rw	{}	\\x0a0c120a636865636b706f696e741207d2020469646c651a150891ecfde0e7949903ca02091891ecfde0e794990320dccc81a1b8df68	1799516070049297	460676113917532	f	1799516070174	1799516070174889	7	460676113917498	\\x8dab7065726d697373696f6e73a27277a6756e7265616407a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315ab646174615f646967657374cf7db04fd57553eed3a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f666673657400a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420663aa573696e6365cf000664a67c1f7611a7726563656e637982a574735f6d73cf000001a2fb84211ea776657273696f6ecf000664a67c2160a9aa6c6173745f627974657317a46c617374c0
checkpoint	late	rw	{}	\\x0a0c120a636865636b706f696e741207d202046c6174651a2308d8e884e1e7949903ca0217100118d8e884e1e794990328b5cc81a1b8df683006380120ddcc81a1b8df68	1799516070163544	460676113917533	f	1799516070174	1799516070174889	3	460676113917498	\\x8dab7065726d697373696f6e73a27277a6756e7265616403a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315ab646174615f646967657374cf7db04fd57553eed3a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb84206635a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420663aa573696e6365cf000664a67c213458a7726563656e637982a574735f6d73cf000001a2fb84211ea776657273696f6ecf000664a67c2160a9aa6c6173745f627974657317a46c617374c0
checkpoint	newcomer	rw	{}	\\x0a0c120a636865636b706f696e74120bd202086e6577636f6d65721a210897ce85e1e7949903ca02151897ce85e1e794990328bacc81a1b8df683009780020decc81a1b8df68	1799516070176535	460676113917534	f	1799516070174	1799516070174889	0	460676113917498	\\x8dab7065726d697373696f6e73a27277a6756e7265616400a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315ab646174615f646967657374cf7db04fd57553eed3a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420663aa3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420663aa573696e6365cf000664a67c216717a7726563656e637982a574735f6d73cf000001a2fb84211ea776657273696f6ecf000664a67c2160a9aa6c6173745f627974657317a46c617374c0
journal	newcomer	rw	{}	\\x0a0912076a6f75726e616c120bd202086e6577636f6d65721a21089caeb9e1e7949903ca0215189caeb9e1e794990328b7f082a1b8df683009780020cff082a1b8df68	1799516071024412	460676113938511	f	1799516071022	1799516071022853	0	460676113938487	\\x8dab7065726d697373696f6e73a27277a6756e7265616400a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315ab646174615f646967657374cf75e79b48b7655e13a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420b837a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420b837a573696e6365cf000664a67c2e571ca7726563656e637982a574735f6d73cf000001a2fb84246ea776657273696f6ecf000664a67c2e5105aa6c6173745f627974657317a46c617374c0
checkpoint	ann	rw	{}	\\x0a0c120a636865636b706f696e741206d20203616e6e1a210891ecfde0e7949903ca02151891ecfde0e794990352040802100452040809100920dacc81a1b8df68	1799516070049297	460676113917530	f	1799516070174	1799516070174889	4	460676113917498	\\x8dab7065726d697373696f6e73a27277a6756e7265616404a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315ab646174615f646967657374cf7db04fd57553eed3a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f666673657400a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420663aa573696e6365cf000664a67c1f7611a7726563656e637982a574735f6d73cf000001a2fb84211ea776657273696f6ecf000664a67c2160a9aa6c6173745f627974657317a46c617374c0
checkpoint	checkpoint	rw	{"name":"Zoë"}	\\x0a0c120a636865636b706f696e74120dd2020a636865636b706f696e741a5008e4b9fde0e7949903ca024418e4b9fde0e79499032897cc81a1b8df6830023801620f7b226e616d65223a225a6fc3ab227d6a130802120f7b2270696e6e6564223a747275657d70c98bfee0e794990320dbcc81a1b8df68	1799516070042852	460676113917531	f	1799516070174	1799516070174889	1	460676113917498	\\x8dab7065726d697373696f6e73a27277a6756e7265616405a86d656e74696f6e7301a464617461a27b7da5707265667382a6616c65727473a86d656e74696f6e73a464617461af7b2270696e6e6564223a747275657daa646174615f627974657324ab646174615f646967657374cf1a8248c47abd438ea47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb84206617a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420663aa573696e6365cf000664a67c1f5ce4a7726563656e637982a574735f6d73cf000001a2fb84211ea776657273696f6ecf000664a67c2160a9aa6c6173745f627974657317a46c617374c0
checkpoint	viewer	r	{}	\\x0a0c120a636865636b706f696e741209d202067669657765721a2308b3d3fde0e7949903ca0217080118b3d3fde0e794990328bacc81a1b8df683009380120dfcc81a1b8df68	1799516070046131	460676113917535	f	1799516070174	1799516070174889	0	460676113917498	\\x8dab7065726d697373696f6e73a172a6756e7265616400a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315ab646174615f646967657374cf7db04fd57553eed3a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420663aa3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420663aa573696e6365cf000664a67c1f69b3a7726563656e637982a574735f6d73cf000001a2fb84211ea776657273696f6ecf000664a67c2160a9aa6c6173745f627974657317a46c617374c0
journal	ann	rw	{}	\\x0a0912076a6f75726e616c1206d20203616e6e1a21089dddabe1e7949903ca0215189dddabe1e794990352040802100452040809100920cbf082a1b8df68	1799516070801053	460676113938507	f	1799516071022	1799516071022853	4	460676113938487	\\x8dab7065726d697373696f6e73a27277a6756e7265616404a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315ab646174615f646967657374cf75e79b48b7655e13a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f666673657400a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420b837a573696e6365cf000664a67c2aee9da7726563656e637982a574735f6d73cf000001a2fb84246ea776657273696f6ecf000664a67c2e5105aa6c6173745f627974657317a46c617374c0
journal	idle	rw	{}	\\x0a0912076a6f75726e616c1207d2020469646c651a15089dddabe1e7949903ca0209189dddabe1e794990320ccf082a1b8df68	1799516070801053	460676113938508	f	1799516071022	1799516071022853	7	460676113938487	\\x8dab7065726d697373696f6e73a27277a6756e7265616407a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315ab646174615f646967657374cf75e79b48b7655e13a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f666673657400a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420b837a573696e6365cf000664a67c2aee9da7726563656e637982a574735f6d73cf000001a2fb84246ea776657273696f6ecf000664a67c2e5105aa6c6173745f627974657317a46c617374c0
journal	journal	rw	{"name":"Zoë"}	\\x0a0912076a6f75726e616c120ad202076a6f75726e616c1a5008cbafabe1e7949903ca024418cbafabe1e79499032895f082a1b8df6830023801620f7b226e616d65223a225a6fc3ab227d6a130802120f7b2270696e6e6564223a747275657d70e8fdabe1e794990320cdf082a1b8df68	1799516070795211	460676113938509	f	1799516071022	1799516071022853	1	460676113938487	\\x8dab7065726d697373696f6e73a27277a6756e7265616405a86d656e74696f6e7301a464617461a27b7da5707265667382a6616c65727473a86d656e74696f6e73a464617461af7b2270696e6e6564223a747275657daa646174615f627974657324ab646174615f646967657374cfd3a02d6d1992ab11a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420b815a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420b837a573696e6365cf000664a67c2ad7cba7726563656e637982a574735f6d73cf000001a2fb84246ea776657273696f6ecf000664a67c2e5105aa6c6173745f627974657317a46c617374c0
journal	viewer	r	{}	\\x0a0912076a6f75726e616c1209d202067669657765721a2308a1cbabe1e7949903ca0217080118a1cbabe1e794990328b7f082a1b8df683009380120d0f082a1b8df68	1799516070798753	460676113938512	f	1799516071022	1799516071022853	0	460676113938487	\\x8dab7065726d697373696f6e73a172a6756e7265616400a86d656e74696f6e7300a464617461a27b7da5707265667382a6616c65727473a3616c6ca464617461a27b7daa646174615f627974657315ab646174615f646967657374cf75e79b48b7655e13a47265616482a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420b837a3746f7082a565706f636883aa67656e65726174696f6e01a66e756d62657201aa737461727465645f7573cf000664a67c1c0eeea66f6666736574cf0001a2fb8420b837a573696e6365cf000664a67c2ae5a1a7726563656e637982a574735f6d73cf000001a2fb84246ea776657273696f6ecf000664a67c2e5105aa6c6173745f627974657317a46c617374c0
\.


--
-- Data for Name: ringpost_messages; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_messages (stream, sender, id, body, state, reactions, ts, epoch, "offset", version, revision, meta, reactors, number, is_caught_up, is_from_backend, moved_epoch, moved_offset, key, first_version) FROM stdin;
room:checkpoint	checkpoint	own	"Where is it?"	\N	\N	2027-01-09 17:34:30.054+00	1-664a67c1c0eee-1	460676113917461	1799516070054905	0	\N	\N	1	t	t	\N	\N	fbb570be-d742-1cfa-f35c-d0bab3798dcf	1799516070054905
room:checkpoint	ann	edited	"typo"	edited	\N	2027-01-09 17:34:30.057+00	1-664a67c1c0eee-1	460676113917463	1799516070057347	1799516070059255	\N	\N	2	f	t	\N	\N	857d954d-c2bd-ffaf-93f8-a6c33339f913	1799516070057347
room:checkpoint	ann	silent	"joined"	\N	\N	2027-01-09 17:34:30.062+00	1-664a67c1c0eee-1	460676113917468	1799516070062893	0	{"is_unsigned":false,"is_silent":true}	\N	0	\N	t	\N	\N	a3917b22-122c-a35d-6881-90dfc944a45e	1799516070062893
room:checkpoint	ann	deleted	null	deleted	\N	2027-01-09 17:34:30.064+00	1-664a67c1c0eee-1	460676113917469	1799516070064508	1799516070066160	\N	\N	4	f	t	\N	\N	86002d5e-6738-e551-8ba0-70c81c7a6134	1799516070064508
room:checkpoint	ann	mention	{"text": "hello", "total": 1.5}	\N	{"👍":{"count":2,"users":["checkpoint","ann"]}}	2027-01-09 17:34:30.061+00	1-664a67c1c0eee-1	460676113917467	1799516070061351	1799516070095778	{"is_unsigned":false,"mentions":["checkpoint"]}	{"ann": 1799516070070018, "checkpoint": 1799516070068023}	3	f	t	\N	\N	ae31e25e-2f17-e0e5-2c8f-fccde2cbf27c	1799516070061351
room:checkpoint	$backend	tagged	{"eta": 3}	\N	\N	2027-01-09 17:34:30.166+00	1-664a67c1c0eee-1	460676113917493	1799516070166265	0	{"tags":"{\\"source\\":\\"van\\"}","is_unsigned":true}	\N	6	\N	t	\N	\N	159599fe-7d89-ea68-5f72-f641017b0f4d	1799516070166265
room:checkpoint	bot	stopped	"It"	cancelled	\N	2027-01-09 17:34:30.167+00	1-664a67c1c0eee-1	460676113917494	1799516070167972	1799516070169631	{"is_unsigned":false,"ended":460676113917495}	\N	7	\N	t	\N	\N	311260d1-ffe4-2203-4092-76db41466423	1799516070167972
room:checkpoint	bot	answer	[{"type": "tool-call"},{"text": "It arrives."}]	\N	\N	2027-01-09 17:34:30.171+00	1-664a67c1c0eee-1	460676113917496	1799516070171603	1799516070173250	{"is_unsigned":false,"ended":460676113917497}	\N	8	\N	t	\N	\N	67af752c-c3ee-2571-03d6-d3c87690ca43	1799516070171603
room:checkpoint	ann	last	"Anything else?"	\N	\N	2027-01-09 17:34:30.174+00	1-664a67c1c0eee-1	460676113917498	1799516070174889	0	\N	\N	9	f	t	\N	\N	47401bbf-1ab5-ab3b-9cf3-37ff83240cfe	1799516070174889
inbox:checkpoint	shop	acknowledged	{"order": 0}	\N	\N	2027-01-09 17:34:30.668+00	1-664a67c1c0eee-1	460676113917505	1799516070668088	0	\N	\N	0	\N	t	\N	\N	902074b3-2c60-3909-fb27-5004248a1bee	1799516070668088
inbox:checkpoint	shop	unread	{"order": 1}	\N	\N	2027-01-09 17:34:30.669+00	1-664a67c1c0eee-1	460676113917506	1799516070669698	0	\N	\N	0	\N	t	\N	\N	ba701462-bf5f-4038-c48b-3c0913e56d33	1799516070669698
inbox:checkpoint	shop	unread too	{"order": 2}	\N	\N	2027-01-09 17:34:30.671+00	1-664a67c1c0eee-1	460676113917507	1799516070671394	0	\N	\N	0	\N	t	\N	\N	456fe5f2-af00-af89-468f-156935a17acb	1799516070671394
room:open:checkpoint	bot	open	"And"	open	\N	2027-01-09 17:34:30.663+00	1-664a67c1c0eee-1	460676113925381	1799516070663041	0	\N	\N	1	\N	t	\N	\N	f9dd17fe-65bc-456f-af49-3e6f6a489668	1799516070663041
room:plain:checkpoint	shop	price	{"tea": 3}	\N	\N	2027-01-09 17:34:30.666+00	1-664a67c1c0eee-1	460676113942530	1799516070666313	0	\N	\N	1	\N	t	\N	\N	57337af0-67c2-2862-360a-48e5b6fb5bad	1799516070666313
room:journal	journal	own	"Where is it?"	\N	\N	2027-01-09 17:34:30.806+00	1-664a67c1c0eee-1	460676113938452	1799516070806854	0	\N	\N	1	t	t	\N	\N	510a1bc7-9ca6-08cf-8f3b-c703d695eb03	1799516070806854
room:journal	ann	edited	"typo"	edited	\N	2027-01-09 17:34:30.808+00	1-664a67c1c0eee-1	460676113938453	1799516070808484	1799516070810140	\N	\N	2	f	t	\N	\N	ba4d331f-c680-fc54-d752-399424101976	1799516070808484
room:journal	ann	silent	"joined"	\N	\N	2027-01-09 17:34:30.812+00	1-664a67c1c0eee-1	460676113938457	1799516070812986	0	{"is_unsigned":false,"is_silent":true}	\N	0	\N	t	\N	\N	e8c4883d-41a3-ed33-61a7-c58a6000b6f9	1799516070812986
room:journal	ann	deleted	null	deleted	\N	2027-01-09 17:34:30.814+00	1-664a67c1c0eee-1	460676113938458	1799516070814224	1799516070815558	\N	\N	4	f	t	\N	\N	a803efbc-f44d-bf92-e852-f93de3b0a73f	1799516070814224
room:journal	ann	mention	{"text": "hello", "total": 1.5}	\N	{"👍":{"count":2,"users":["journal","ann"]}}	2027-01-09 17:34:30.811+00	1-664a67c1c0eee-1	460676113938456	1799516070811635	1799516070912622	{"is_unsigned":false,"mentions":["journal"]}	{"ann": 1799516070818127, "journal": 1799516070816863}	3	f	t	\N	\N	32f3fcdc-6e42-9edc-98a6-2c6927e0495e	1799516070811635
room:journal	$backend	tagged	{"eta": 3}	\N	\N	2027-01-09 17:34:31.015+00	1-664a67c1c0eee-1	460676113938482	1799516071015006	0	{"tags":"{\\"source\\":\\"van\\"}","is_unsigned":true}	\N	6	\N	t	\N	\N	eaec653d-8fcc-a6b5-08d8-3d9125c3b8e5	1799516071015006
room:journal	bot	stopped	"It"	cancelled	\N	2027-01-09 17:34:31.016+00	1-664a67c1c0eee-1	460676113938483	1799516071016403	1799516071018076	{"is_unsigned":false,"ended":460676113938484}	\N	7	\N	t	\N	\N	48c0e1f2-ba2b-c342-0296-8086da74528a	1799516071016403
room:journal	bot	answer	[{"type": "tool-call"},{"text": "It arrives."}]	\N	\N	2027-01-09 17:34:31.019+00	1-664a67c1c0eee-1	460676113938485	1799516071019722	1799516071021231	{"is_unsigned":false,"ended":460676113938486}	\N	8	\N	t	\N	\N	684dd265-d008-b34e-3e92-c8c57e30998b	1799516071019722
room:journal	ann	last	"Anything else?"	\N	\N	2027-01-09 17:34:31.022+00	1-664a67c1c0eee-1	460676113938487	1799516071022853	0	\N	\N	9	f	t	\N	\N	587c12f9-6a45-0728-54eb-3447af8c969a	1799516071022853
room:large	bot	large	"All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. All work and no play. "	\N	\N	2027-01-09 17:34:30.032+00	1-664a67c1c0eee-1	460676113909253	1799516070032669	1799516071481142	{"is_unsigned":false,"ended":460676113909256}	\N	1	\N	t	\N	\N	7cc3d774-2528-c905-8a53-6176d6a45136	1799516070032669
inbox:customer	shop	1	"1"	\N	\N	2027-01-09 17:34:31.509+00	1-664a67c1c0eee-1	460676113914882	1799516071509973	0	\N	\N	0	\N	t	\N	\N	0d385bb5-92ee-ff8d-fcf6-4f0c72c6d21e	1799516071509973
inbox:customer	shop	2	"2"	\N	\N	2027-01-09 17:34:31.518+00	1-664a67c1c0eee-1	460676113914883	1799516071518175	0	\N	\N	0	\N	t	\N	\N	999adb7a-776f-8f05-1f63-0e84083b0a13	1799516071518175
inbox:customer	shop	3	"3"	\N	\N	2027-01-09 17:34:31.531+00	1-664a67c1c0eee-1	460676113914884	1799516071531924	0	\N	\N	0	\N	t	\N	\N	1dfb100f-6168-880b-68a8-4a8004afeece	1799516071531924
room:open:journal	bot	open	"And"	open	\N	2027-01-09 17:34:31.462+00	1-664a67c1c0eee-1	460676113925381	1799516071462854	0	\N	\N	1	\N	t	\N	\N	0e7867b1-dfe3-423d-84e5-3a50fd912fd7	1799516071462854
room:plain:journal	shop	price	{"tea": 3}	\N	\N	2027-01-09 17:34:31.466+00	1-664a67c1c0eee-1	460676113934082	1799516071466173	0	\N	\N	1	\N	t	\N	\N	6347ba5f-87de-75bc-da9f-c6dc14781f56	1799516071466173
inbox:journal	shop	acknowledged	{"order": 0}	\N	\N	2027-01-09 17:34:31.467+00	1-664a67c1c0eee-1	460676113938494	1799516071467655	0	\N	\N	0	\N	t	\N	\N	2fbfabb5-6cd3-5468-2fa9-12e401a5e99e	1799516071467655
inbox:journal	shop	unread	{"order": 1}	\N	\N	2027-01-09 17:34:31.469+00	1-664a67c1c0eee-1	460676113938495	1799516071469017	0	\N	\N	0	\N	t	\N	\N	6daa614c-8067-bf89-b4f2-5e912a1e70c3	1799516071469017
inbox:journal	shop	unread too	{"order": 2}	\N	\N	2027-01-09 17:34:31.47+00	1-664a67c1c0eee-1	460676113938496	1799516071470375	0	\N	\N	0	\N	t	\N	\N	81abe3a2-da79-072f-312c-884f77b07868	1799516071470375
\.


--
-- Data for Name: ringpost_migrations; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_migrations (version) FROM stdin;
1
2
3
\.


--
-- Data for Name: ringpost_outbox; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_outbox (id, message, created_at) FROM stdin;
6	{"from": "shop", "to": {"user": "customer"}, "id": "unsent", "body": "unsent"}	2027-01-09 17:34:37.365099+00
\.


--
-- Data for Name: ringpost_outbox_failed; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_outbox_failed (id, outbox_id, message, created_at, code, reason, failed_at) FROM stdin;
1	5	{"from": "shop", "to": {"user": ""}, "id": "failed", "body": "failed"}	2027-01-09 17:34:31.555171+00	bad_request	not a user id: it is empty	2027-01-09 17:34:31.560244+00
\.


--
-- Data for Name: ringpost_outbox_waiting; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_outbox_waiting (id, outbox_id, stream, message, created_at, code, reason, retries, retry_at) FROM stdin;
1	4	inbox:customer	{"from": "shop", "to": {"user": "customer"}, "id": "waiting", "body": "waiting"}	2027-01-09 17:34:31.540949+00	inbox_full	the recipient's inbox is full until they acknowledge messages; an operator can raise --max-inbox-messages and --max-inbox-bytes, or set --inbox-age	5	2027-01-09 17:34:37.021151+00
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
75	1	5	4294967297	460676113909264	\N	f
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
82	1	1	4294967297	460676113914884	\N	f
149	1	13	4294967297	460676113917536	\N	f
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
32	1	1	4294967297	460676113925381	\N	f
94	1	4	4294967297	460676113922831	\N	f
161	1	1	4294967297	460676113925381	\N	f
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
239	1	1	4294967297	460676113934082	\N	f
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
255	1	1	4294967297	460676113942530	\N	f
181	1	8	4294967297	460676113938513	\N	f
\.


--
-- Data for Name: ringpost_relay; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_relay (holder, renewed_at, is_only_row) FROM stdin;
n1@1799516069800	2027-01-09 17:34:37.206731+00	t
\.


--
-- Data for Name: ringpost_removals; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_removals (stream, sender, version, done_at) FROM stdin;
room:checkpoint	gone	1799516070095778	2027-01-09 17:34:30.121525+00
inbox:gone		1799516070911804	2027-01-09 17:34:30.96388+00
	gone	1799516070911828	2027-01-09 17:34:30.967858+00
room:journal	gone	1799516070912622	2027-01-09 17:34:30.970264+00
\.


--
-- Data for Name: ringpost_rooms; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_rooms (room, is_conversation, data, partition, changed_offset, saved_offset, checkpoint, window_start, is_stale) FROM stdin;
open:checkpoint	t	\N	32	0	0	\N	\N	f
open:journal	t	\N	161	0	0	\N	\N	f
checkpoint	t	{"title":"A parcel"}	149	0	460676113917536	\\x86ad6c6f775f77617465726d61726bcf0001a2fb84206625ae636f6d706c6574655f6166746572cf0001a2fb84206625ab6861735f64726f70706564c3af6d656d626572735f6368616e676564cf0001a2fb8420665fa76d656d6265727306a86d65737361676573c5012a9997cf0001a2fb8420661501c2c0c0c09097cf0001a2fb8420661702c292cf0001a2fb84206619cf000664a67c1f9cf7c0c09097cf0001a2fb8420661b03c2c0c092cf0001a2fb8420662bcf000664a67c202ba29292a4f09f918daa636865636b706f696e7492a4f09f918da3616e6e97cf0001a2fb8420661c00c2c0c0c09097cf0001a2fb8420661d04c292cf0001a2fb8420661ecf000664a67c1fb7f0c0c09097cf0001a2fb8420663506c2c0c0c09097cf0001a2fb8420663607c292cf0001a2fb84206637cf000664a67c214c1f92cf0001a2fb84206637cf000664a67c214c1fc09097cf0001a2fb8420663808c292cf0001a2fb84206639cf000664a67c215a4292cf0001a2fb84206639cf000664a67c215a42c09097cf0001a2fb8420663a09c2c0c0c090	460676113917461	f
journal	t	{"title":"A parcel"}	181	0	460676113938513	\\x86ad6c6f775f77617465726d61726bcf0001a2fb8420b821ae636f6d706c6574655f6166746572cf0001a2fb8420b821ab6861735f64726f70706564c3af6d656d626572735f6368616e676564cf0001a2fb8420b850a76d656d6265727306a86d65737361676573c501279997cf0001a2fb8420b81401c2c0c0c09097cf0001a2fb8420b81502c292cf0001a2fb8420b816cf000664a67c2b121cc0c09097cf0001a2fb8420b81803c2c0c092cf0001a2fb8420b828cf000664a67c2ca26e9292a4f09f918da76a6f75726e616c92a4f09f918da3616e6e97cf0001a2fb8420b81900c2c0c0c09097cf0001a2fb8420b81a04c292cf0001a2fb8420b81bcf000664a67c2b2746c0c09097cf0001a2fb8420b83206c2c0c0c09097cf0001a2fb8420b83307c292cf0001a2fb8420b834cf000664a67c2e3e5c92cf0001a2fb8420b834cf000664a67c2e3e5cc09097cf0001a2fb8420b83508c292cf0001a2fb8420b836cf000664a67c2e4aaf92cf0001a2fb8420b836cf000664a67c2e4aafc09097cf0001a2fb8420b83709c2c0c0c090	460676113938452	f
large	t	\N	75	0	460676113909264	\\x86ad6c6f775f77617465726d61726b00ae636f6d706c6574655f616674657200ab6861735f64726f70706564c2af6d656d626572735f6368616e676564cf0001a2fb8420460fa76d656d6265727301a86d65737361676573c4359197cf0001a2fb8420460501c292cf0001a2fb84204608cf000664a67c354f3692cf0001a2fb84204608cf000664a67c354f36c090	460676113909253	f
\.


--
-- Data for Name: ringpost_rows; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.ringpost_rows (room, key, version, is_tombstone, "offset", encoded) FROM stdin;
open:checkpoint	tally	1799516070660387	f	460676113925378	\\x0a11120f6f70656e3a636865636b706f696e741203c202001a0c08a392a3e1e7949903c2020020828a82a1b8df68
open:journal	tally	1799516071460097	f	460676113925378	\\x0a0e120c6f70656e3a6a6f75726e616c1203c202001a0c0881fad3e1e7949903c2020020828a82a1b8df68
checkpoint	tally	1799516070042852	f	460676113917528	\\x0a0c120a636865636b706f696e741203c202001a3108e4b9fde0e7949903c20225080910bacc81a1b8df681a04080410052213080510a5cc81a1b8df6818f6a9ffe0e794990320d8cc81a1b8df68
checkpoint	table:room_data\n	1799516070051684	f	460676113917528	\\x0a0c120a636865636b706f696e74120dfa020a726f6f6d5f646174610a1a2108e4fefde0e7949903ea0215b47b227469746c65223a22412070617263656c227d20d8cc81a1b8df68
journal	tally	1799516070795211	f	460676113938505	\\x0a0912076a6f75726e616c1203c202001a3108cbafabe1e7949903c20225080910b7f082a1b8df681a04080410052213080510a1f082a1b8df6818f0f6ace1e794990320c9f082a1b8df68
journal	table:room_data\n	1799516070803428	f	460676113938505	\\x0a0912076a6f75726e616c120dfa020a726f6f6d5f646174610a1a2108e4efabe1e7949903ea0215b47b227469746c65223a22412070617263656c227d20c9f082a1b8df68
large	tally	1799516070029099	f	460676113909262	\\x0a0712056c617267651203c202001a1608abcefce0e7949903c2020a080110858c81a1b8df68208e8c81a1b8df68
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
-- Name: ringpost_rows_importing; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX ringpost_rows_importing ON public.ringpost_rows USING btree (room) WHERE ((key = 'table:import
'::text) AND (POSITION(('\x69735f636f6d706c657465c2'::bytea) IN (encoded)) > 0));


--
-- PostgreSQL database dump complete
--


