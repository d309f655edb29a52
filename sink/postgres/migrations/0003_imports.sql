-- Requires format version 1.

-- Each batch of an import commits together with the import's row, so the row describes the copy
-- correctly after any crash or failover. The row stays when the import is finished.
CREATE TABLE imports (
    node             integer     PRIMARY KEY,
    stage            integer     NOT NULL DEFAULT 0,
    source_version   text        NOT NULL DEFAULT '',
    source_cursor    bytea,
    copied           bigint      NOT NULL DEFAULT 0,
    merging          boolean     NOT NULL DEFAULT false,
    last_id          uuid        NOT NULL DEFAULT '00000000-0000-0000-0000-000000000000',
    previous_last_id uuid        NOT NULL DEFAULT '00000000-0000-0000-0000-000000000000',
    retention_cutoff timestamptz NOT NULL DEFAULT 'epoch',
    started_at       timestamptz NOT NULL DEFAULT now(),
    epoch            bigint      NOT NULL DEFAULT 0
);
COMMENT ON TABLE imports IS 'The progress of copying the embedded store of each node into this database.';
COMMENT ON COLUMN imports.stage IS '0 awaited, 1 preparation, 2 live data, 3 history, 4 verification, 5 verified.';
COMMENT ON COLUMN imports.copied IS 'The number of items that the current stage has handled.';
COMMENT ON COLUMN imports.merging IS 'True if the database had data from the node before the import began.';
COMMENT ON COLUMN imports.last_id IS 'The highest message ID in the embedded store.';
COMMENT ON COLUMN imports.previous_last_id IS 'The last_id of the previous import from the node, if that import was finished.';
COMMENT ON COLUMN imports.retention_cutoff IS 'The embedded store had deleted no message that was accepted after this time.';
COMMENT ON COLUMN imports.epoch IS 'The value of cluster_owner.epoch when the last batch was written.';

CREATE TABLE imported_usage (
    node    integer NOT NULL,
    account text    NOT NULL,
    day     date    NOT NULL,
    channel text    NOT NULL,
    status  text    NOT NULL,
    count   bigint  NOT NULL
);
CREATE INDEX imported_usage_node ON imported_usage (node);
COMMENT ON TABLE imported_usage IS
    'What the last import from each node added to the usage counts. It is subtracted if the same store is imported again.';
