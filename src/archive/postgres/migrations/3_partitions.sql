-- The --partitions of the archive's owner. It is NULL until a cluster uses the archive.
ALTER TABLE ringpost_cluster ADD COLUMN partitions integer;

-- Before this migration, every cluster had the same count.
UPDATE ringpost_cluster SET partitions = 4096 WHERE id IS NOT NULL;
