-- Files that 0.5.0 created lack this index of schema.sql.
CREATE INDEX IF NOT EXISTS importing_rooms ON room_rows (room)
    WHERE key = 'table:import' || char(10) AND instr(encoded, x'69735f636f6d706c657465c2') > 0;
