-- Tables that 0.5.0 created lack this index of 2_archive.sql. `:schema` stands for their schema.
CREATE INDEX CONCURRENTLY IF NOT EXISTS ringpost_rows_importing ON :schema.ringpost_rows (room)
    WHERE key = E'table:import\n' AND position('\x69735f636f6d706c657465c2'::bytea IN encoded) > 0;
