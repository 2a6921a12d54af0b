-- Backends insert here. The sequence has no cache, so a row has a higher id than all that were committed before its insert.
CREATE TABLE ringpost_outbox (
    id bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    message text NOT NULL,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- The function is still there if an operator has dropped the tables to begin anew.
CREATE OR REPLACE FUNCTION ringpost_outbox_notify() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    NOTIFY ringpost_outbox;
    RETURN NULL;
END
$$;

CREATE TRIGGER ringpost_outbox_notify AFTER INSERT ON ringpost_outbox
    FOR EACH STATEMENT EXECUTE FUNCTION ringpost_outbox_notify();

-- Messages that could not be sent at once, each for one recipient. Only the first one of a stream is tried.
CREATE TABLE ringpost_outbox_waiting (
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

CREATE INDEX ON ringpost_outbox_waiting (stream, id);

-- Messages that can never be sent. Only the operator deletes them.
CREATE TABLE ringpost_outbox_failed (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    outbox_id bigint NOT NULL,
    message text NOT NULL,
    created_at timestamptz NOT NULL,
    code text NOT NULL,
    reason text NOT NULL,
    failed_at timestamptz NOT NULL DEFAULT now()
);
