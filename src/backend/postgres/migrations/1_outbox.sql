-- Backends insert here. The sequence has no cache, so a row has a higher id than all that were committed before its insert.
CREATE TABLE ringpost_outbox (
    id bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    message text NOT NULL,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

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
