-- Migrations are idempotent, so that running them again replaces the tables that were dropped.

-- The cluster that owns the tables in this schema.
CREATE TABLE IF NOT EXISTS ringpost_cluster (
    name text NOT NULL,
    -- The archive's owner. These are NULL until a cluster uses the archive.
    id bigint,
    partitions integer,
    is_durable boolean,
    claimed_at timestamptz,
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row)
);

-- Runs at the start of every transaction, because a pooler may give each one a different session,
-- even on a different server.
CREATE OR REPLACE FUNCTION ringpost_check(cluster text) RETURNS void LANGUAGE plpgsql AS $$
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

-- Backends insert here. The sequence has no cache, so a row has a higher ID than all rows that were
-- committed before it was inserted.
CREATE TABLE IF NOT EXISTS ringpost_outbox (
    id bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    message text NOT NULL,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- Messages that could not be sent immediately, one per recipient. Only the first one in each stream
-- is retried.
CREATE TABLE IF NOT EXISTS ringpost_outbox_waiting (
    id bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    outbox_id bigint NOT NULL,
    stream text COLLATE "C" NOT NULL,
    message text NOT NULL,
    created_at timestamptz NOT NULL,
    code text,
    reason text,
    retries integer NOT NULL DEFAULT 0,
    retry_at timestamptz NOT NULL DEFAULT now()
);

CREATE INDEX IF NOT EXISTS ringpost_outbox_waiting_order ON ringpost_outbox_waiting (stream, id);

-- Messages that can never be sent. Only the operator deletes them.
CREATE TABLE IF NOT EXISTS ringpost_outbox_failed (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    outbox_id bigint NOT NULL,
    message text NOT NULL,
    created_at timestamptz NOT NULL,
    code text NOT NULL,
    reason text NOT NULL,
    failed_at timestamptz NOT NULL DEFAULT now()
);

-- The lease of the process that relays the outbox.
CREATE TABLE IF NOT EXISTS ringpost_relay (
    holder text NOT NULL,
    renewed_at timestamptz NOT NULL,
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row)
);
