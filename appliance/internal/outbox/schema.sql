-- The transactional outbox table. `forebay outbox` polls it and submits each row to Forebay.
-- It requires PostgreSQL 13 or newer.
CREATE TABLE forebay_outbox (
    -- The message's idempotency key: 1 to 255 printable ASCII characters. The default is a UUIDv7.
    id         text        PRIMARY KEY DEFAULT (
        lpad(to_hex(floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint), 12, '0')
        || '7' || substr(gen_random_uuid()::text, 16))::uuid,
    -- The account that the message belongs to. Required only if the poller uses a platform key.
    account    text,
    -- The request body for POST /v1/messages. Unlike jsonb, json preserves a payload byte for byte.
    message    json        NOT NULL,
    -- The message's ttl_seconds counts from this time.
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- Why the row was permanently rejected or has expired. Set the column to NULL to retry the row.
    problem    text
);
-- This index holds the pending rows in the order in which they are submitted. The expression strips
-- escape sequences before it reads the priority, because the ->> operator fails on some of them,
-- such as \u0000, and that error would abort your transaction.
CREATE INDEX forebay_outbox_pending ON forebay_outbox (
    coalesce(account, ''),
    (CASE regexp_replace(message::text, '\\.', '', 'g')::json->>'priority'
        WHEN 'critical' THEN 0 WHEN 'high' THEN 1 WHEN 'low' THEN 3 ELSE 2 END),
    created_at
) WHERE problem IS NULL;
