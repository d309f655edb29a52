-- Requires format version 1.

-- Each batch of an import commits together with the import's row, so the row describes the copy
-- correctly after any crash or failover. The row is never deleted once the import has begun,
-- because the database takes only one copy from each node.
CREATE TABLE imports (
    node             integer     PRIMARY KEY,
    stage            integer     NOT NULL DEFAULT 0,
    source_version   text        NOT NULL DEFAULT '',
    source_cursor    bytea,
    copied           bigint      NOT NULL DEFAULT 0,
    last_id          uuid        NOT NULL DEFAULT '00000000-0000-0000-0000-000000000000',
    retention_cutoff timestamptz NOT NULL DEFAULT 'epoch',
    started_at       timestamptz NOT NULL DEFAULT now(),
    epoch            bigint      NOT NULL DEFAULT 0
);
COMMENT ON TABLE imports IS 'The progress of copying the embedded store of each node into this database.';
COMMENT ON COLUMN imports.stage IS '0 awaited, 1 live data, 2 history, 3 verification, 4 verified, 5 abandoned.';
COMMENT ON COLUMN imports.copied IS 'The number of items that the current stage has handled.';
COMMENT ON COLUMN imports.last_id IS 'The highest message ID in the embedded store.';
COMMENT ON COLUMN imports.retention_cutoff IS 'The embedded store had deleted no message that was accepted after this time.';
COMMENT ON COLUMN imports.epoch IS 'The value of cluster_owner.epoch when the last batch was written.';
