-- Requires format version 2.

-- Finds each account's due deliveries while more are due than one batch holds; see ../time_index.go.
-- No other statement uses the expression, so the planner cannot choose this index for them.
CREATE INDEX CONCURRENTLY deliveries_due_by_account
    ON deliveries (queue, priority, account, attempted, nullif(due_at, '-infinity'))
    WHERE nullif(due_at, '-infinity') IS NOT NULL;
