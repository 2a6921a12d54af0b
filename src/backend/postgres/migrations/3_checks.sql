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
