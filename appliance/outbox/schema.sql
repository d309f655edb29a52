-- The outbox from which Forebay relays messages, for PostgreSQL 13 and newer.
CREATE TABLE forebay_outbox (
    -- The Idempotency-Key: 1 to 255 printable ASCII characters.
    id         text        PRIMARY KEY DEFAULT gen_random_uuid(),
    -- Whose message it is. Only a platform key needs it.
    account    text,
    -- What POST /v1/messages takes. Unlike jsonb, json keeps a payload as it was written.
    message    json        NOT NULL,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- Why the appliance will never take the row. Set it to NULL to have the row tried again.
    problem    text
);
-- The rows that wait, in the order in which they are posted. Escapes are taken out before the
-- priority is read: ->> fails for some, such as \u0000, and would end your transaction.
CREATE INDEX forebay_outbox_waiting ON forebay_outbox (
    coalesce(account, ''),
    (CASE regexp_replace(message::text, '\\.', '', 'g')::json->>'priority'
        WHEN 'critical' THEN 0 WHEN 'high' THEN 1 WHEN 'low' THEN 3 ELSE 2 END),
    created_at
) WHERE problem IS NULL;
