-- Requires format version 2.

-- Like deliveries_due_by_account, for expired deliveries.
CREATE INDEX CONCURRENTLY deliveries_expiry_by_account
    ON deliveries (queue, priority, account, attempted, nullif(expires_at, '-infinity'))
    WHERE nullif(expires_at, '-infinity') IS NOT NULL;
