-- What the appliance stores. Teams behind it read these tables; nobody but the
-- appliance writes them. The tables are made for some hundred million messages.

-- A range of ids is a range of time, because the first six bytes of an id are
-- its time of acceptance in ms. So the key that makes an insert repeatable is
-- also the one that lets whole days be dropped.
CREATE TABLE messages (
    id              uuid        NOT NULL,
    seq             bigint      NOT NULL,
    accepted_at     timestamptz NOT NULL,
    stored_at       timestamptz NOT NULL,
    node            integer     NOT NULL,
    test            boolean     NOT NULL,
    derived         boolean     NOT NULL,
    account         text        NOT NULL,
    channel         text        NOT NULL,
    priority        text        NOT NULL,
    status          text        NOT NULL,
    event           uuid,
    type            text,
    recipient       text,
    copied_to       text,
    subject         text,
    body            text,
    html            text,
    parts           json,
    client_ref      text,
    metadata        json,
    callback_url    text,
    idempotency_key text,
    fingerprint     uuid,
    trace_parent    text,
    request_id      text,
    resend_of       uuid,
    text_until      timestamptz,
    send_at         timestamptz,
    ttl_seconds     integer,
    scheduled_at    timestamptz,
    sent_at         timestamptz,
    delivered_at    timestamptz,
    read_at         timestamptz,
    failed_at       timestamptz,
    next_attempt_at timestamptz,
    hold_reason     text,
    provider_id     text,
    duplicate_of    uuid,
    error           json,
    attempts        json,
    refused         bytea,
    PRIMARY KEY (id)
) PARTITION BY RANGE (id);

COMMENT ON TABLE messages IS 'Every message that forebay accepted, partitioned by days (UTC); empty text is NULL';
COMMENT ON COLUMN messages.id IS 'UUIDv7; sorts by time of acceptance';
COMMENT ON COLUMN messages.node IS 'number of the appliance that accepted the message';
COMMENT ON COLUMN messages.seq IS 'dense number of acceptance on that appliance, from 1; 0: derived';
COMMENT ON COLUMN messages.derived IS
    'made by the appliance for another message: a callback, or the delivery of an event; not counted as usage';
COMMENT ON COLUMN messages.event IS 'the event that this message delivers to the endpoint in recipient; its text is there';
COMMENT ON COLUMN messages.type IS 'what a webhook tells of, such as invoice.paid; without a recipient, it is an event';
COMMENT ON COLUMN messages.status IS 'accepted, queued, sending, sent, delivered, read, undelivered, '
    'failed, rejected, canceled, expired, duplicate, suppressed, scheduled or stored';
COMMENT ON COLUMN messages.copied_to IS 'who gets a copy (cc, bcc): addresses in small letters, with spaces';
COMMENT ON COLUMN messages.fingerprint IS '128 bits of the SHA-256 of what the client asked for; only with an idempotency key';
COMMENT ON COLUMN messages.duplicate_of IS 'the message that had the idempotency key first';
COMMENT ON COLUMN messages.refused IS 'what this message said, as the log has it: the database has refused its texts';
COMMENT ON COLUMN messages.text_until IS
    'from then on subject, body, html and parts are NULL; only where they go before the row does';
COMMENT ON COLUMN messages.account IS 'empty: the message was erased, and only its number is left';
COMMENT ON COLUMN messages.resend_of  IS 'the message or event that this one sends again';

-- json and not jsonb: it takes every text that a message may have, in less time.

-- A list finds by this index alone what it is to show.
CREATE INDEX messages_account ON messages (account, id) INCLUDE (channel, status, derived);
-- Operators look for these, too, and know no account; few accounts have the same.
CREATE INDEX messages_client_ref ON messages (client_ref, id) WHERE client_ref IS NOT NULL;
-- A recipient may be a long URL, and an index entry has to fit a third of a page. People write an address now so, now so.
CREATE INDEX messages_recipient ON messages (lower(left(recipient, 200)), id) WHERE recipient IS NOT NULL;
CREATE INDEX messages_copied_to ON messages (id) WHERE copied_to IS NOT NULL;
-- Most messages end well. Those that have not ended are looked for by account, and those that ended badly also without.
CREATE INDEX messages_open ON messages (account, id) WHERE status IN ('accepted', 'scheduled', 'queued', 'sending');
CREATE INDEX messages_ended_badly ON messages (status, account, id)
    WHERE status IN ('undelivered', 'failed', 'rejected', 'canceled', 'expired', 'duplicate', 'suppressed');
CREATE INDEX messages_ended_badly_all ON messages (status, id)
    WHERE status IN ('undelivered', 'failed', 'rejected', 'canceled', 'expired', 'duplicate', 'suppressed');
-- The audit: which numbers are there. It reads the index alone, and of the messages only
-- those that are not at an end.
CREATE INDEX messages_seq ON messages (node, seq) WHERE seq > 0;
-- Almost free, as rows come in the order of stored_at: for retention, and for
-- readers that follow the table.
CREATE INDEX messages_stored_at ON messages USING brin (stored_at);
-- Providers name a message by their own id. It is theirs to make long.
CREATE INDEX messages_provider_id ON messages (left(provider_id, 200)) WHERE provider_id IS NOT NULL;
CREATE INDEX messages_text_until ON messages (text_until) WHERE text_until IS NOT NULL;
-- Those of which a report may still come; they leave the index when it does, or
-- when it is waited for no more. Only WhatsApp reports (message.Channel.Reported).
CREATE INDEX messages_sent_at ON messages (sent_at) WHERE status = 'sent' AND error IS NULL AND channel = 'whatsapp';

-- What still has to be sent: one row for each such message, inserted, changed and deleted
-- in the transaction that changes the message.
CREATE TABLE deliveries (
    id          uuid        NOT NULL PRIMARY KEY,
    queue       integer     NOT NULL,
    priority    smallint    NOT NULL,
    due         timestamptz NOT NULL,
    account     text        COLLATE "C" NOT NULL,
    destination text        COLLATE "C" NOT NULL,
    tried       boolean     NOT NULL,
    expires     timestamptz
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 50000, autovacuum_vacuum_cost_delay = 0);
-- Who is next: the ready ones of an account and destination lie together, in order of id. Those that
-- were tried before lie apart, as they may have to wait while others have their first try.
CREATE INDEX deliveries_order ON deliveries (queue, priority, due, account, destination, tried, id);
CREATE INDEX deliveries_expires ON deliveries (queue, expires) WHERE expires IS NOT NULL;
COMMENT ON TABLE deliveries IS 'Messages that still have to be sent';
COMMENT ON COLUMN deliveries.due IS '-infinity: ready to be sent';
COMMENT ON COLUMN deliveries.destination IS 'what can be slow or dead by itself: a service, or an endpoint of one';
COMMENT ON COLUMN deliveries.tried IS 'there was an attempt to send it';

-- Who sends what is in a queue. Its owner is one start of an appliance, and raises beat
-- every few seconds while it lives.
CREATE TABLE queues (
    queue      integer GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
    made_by    integer NOT NULL,
    node       integer NOT NULL,
    home       text    NOT NULL,
    owner      uuid    NOT NULL,
    beat       bigint  NOT NULL DEFAULT 0,
    timeout_ms integer NOT NULL
);
COMMENT ON TABLE queues IS 'The queues of deliveries, and which appliance sends from each';
COMMENT ON COLUMN queues.made_by IS 'number of the appliance that made the queue';
COMMENT ON COLUMN queues.node IS 'number of the appliance that has it now';
COMMENT ON COLUMN queues.home IS 'data directory of that appliance: who starts with it gets the queue back';
COMMENT ON COLUMN queues.timeout_ms IS 'how long an attempt of the owner may take; 0: it has stopped, and none is under way';

-- Whose database this is. Appliances of another group, with accounts of its own, leave it alone.
CREATE TABLE holder (
    one        boolean     PRIMARY KEY DEFAULT true CHECK (one),
    holder     text        NOT NULL,
    host       text        NOT NULL,
    started_at timestamptz NOT NULL DEFAULT now(),
    released   boolean     NOT NULL DEFAULT false,
    mark       bigint      NOT NULL DEFAULT 0,
    marked_by  text        NOT NULL DEFAULT ''
);
COMMENT ON TABLE holder IS 'The group of appliances that this database belongs to';
COMMENT ON COLUMN holder.host IS 'where one of them was last started';
COMMENT ON COLUMN holder.released IS 'the last of them has stopped in good order: whoever starts next may have it';
COMMENT ON COLUMN holder.mark IS 'rises while the appliances use the database: an older copy of it has a lower one';
COMMENT ON COLUMN holder.marked_by IS 'the start of the server that wrote the mark, and its table messages';

-- Who has an idempotency key. Unpartitioned: a key must be unique over all days.
CREATE TABLE claims (
    account     text        NOT NULL,
    key         text        NOT NULL,
    id          uuid        NOT NULL,
    fingerprint uuid,
    accepted_at timestamptz NOT NULL,
    expires_at  timestamptz NOT NULL,
    PRIMARY KEY (account, key)
);
CREATE INDEX claims_expires_at ON claims (expires_at);
COMMENT ON TABLE claims IS 'The message that has an idempotency key; rows go when they have expired';

-- What providers report, until it is merged into its message: as a rule at once, and where the
-- message is not known yet by the provider's id, when that comes. Rows go when they are too old.
CREATE TABLE reports (
    number      bigint      GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
    received_at timestamptz NOT NULL DEFAULT now(),
    channel     text        NOT NULL,
    provider_id text,
    id          uuid,
    status      text        NOT NULL,
    at          timestamptz,
    error       json
);
CREATE INDEX reports_provider_id ON reports (left(provider_id, 200));
CREATE INDEX reports_id ON reports (id);
CREATE INDEX reports_received_at ON reports (received_at);
COMMENT ON TABLE reports IS 'What providers said of messages, until it is merged into them';

-- To whom an account sends nothing. Each insert asks it, in its own transaction.
CREATE TABLE suppressions (
    account    text        COLLATE "C" NOT NULL,
    address    text        COLLATE "C" NOT NULL,
    reason     text        NOT NULL,
    created_at timestamptz NOT NULL,
    PRIMARY KEY (account, address)
);
CREATE TABLE suppression_counts (
    account text COLLATE "C" PRIMARY KEY,
    entries bigint NOT NULL
);
COMMENT ON TABLE suppression_counts IS 'How many addresses each list has; changed in the same transaction as the list';
COMMENT ON TABLE suppressions IS 'Addresses to which nothing of an account is sent';
COMMENT ON COLUMN suppressions.address IS 'in lower case, its domain in ASCII; or a phone number';
COMMENT ON COLUMN suppressions.reason IS 'bounce, complaint, unsubscribe (critical messages are sent all the same) or manual';

-- What was counted of messages, kept when they are gone. Each transaction that changes messages adds rows to
-- usage_changes, so that none waits for another; every minute these are summed up in usage.
CREATE TABLE usage (
    account text   NOT NULL,
    day     date   NOT NULL,
    channel text   NOT NULL,
    status  text   NOT NULL,
    count   bigint NOT NULL,
    PRIMARY KEY (account, day, channel, status)
);
CREATE INDEX usage_day ON usage (day);
CREATE TABLE usage_changes (
    number  bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
    account text   NOT NULL,
    day     date   NOT NULL,
    channel text   NOT NULL,
    status  text   NOT NULL,
    count   bigint NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, autovacuum_vacuum_cost_delay = 0);
CREATE INDEX usage_changes_account ON usage_changes (account, day);
COMMENT ON TABLE usage IS
    'How many messages of a day (without test messages and derived ones) have come to which status, '
    'but for the last minute: add usage_changes';
COMMENT ON TABLE usage_changes IS 'What was counted since usage was last summed up';

-- The numbers of messages whose partitions were dropped. An audit does not miss them. And a log, a copy or a backup of one
-- that comes back after retention must bring none of them again.
CREATE TABLE dropped_numbers (
    node  integer NOT NULL,
    until uuid    NOT NULL,
    first bigint  NOT NULL,
    last  bigint  NOT NULL,
    PRIMARY KEY (node, until, first)
);
COMMENT ON TABLE dropped_numbers IS 'Numbers of messages that were in dropped partitions, in runs without gaps';
COMMENT ON COLUMN dropped_numbers.until IS 'all ids of the partition were lower';

-- Nearly every transaction ends with the two inserts below, and for a few rows it costs more to parse and plan them than to
-- carry them out. A server keeps the plans of a procedure, also behind a pooler, where nothing can be prepared. Only a
-- statement whose best plan does not depend on the size of a table or on its arguments belongs here. The arrays are read
-- by subscripts: with unnest, a plan made for the very arguments would look cheaper, and the server would make it each time.
CREATE PROCEDURE add_following(
    usage_accounts text[], days date[], channels text[], statuses text[], counts bigint[],
    to_queue integer, caller uuid, ids uuid[], priorities integer[], delays bigint[],
    accounts text[], destinations text[], were_tried boolean[], lives bigint[])
LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO usage_changes (account, day, channel, status, count)
    SELECT usage_accounts[i], days[i], channels[i], statuses[i], counts[i] FROM generate_subscripts(counts, 1) i;

    -- If the caller no longer owns the queue, the new rows have none, which the table refuses. The lock makes a take-over
    -- wait for the end of the caller's transaction. Delays and lives are in ms; a life that is NULL never ends.
    IF cardinality(ids) > 0 THEN
        INSERT INTO deliveries (id, queue, priority, due, account, destination, tried, expires)
        SELECT ids[i], (SELECT queue FROM queues WHERE queue = to_queue AND owner = caller FOR KEY SHARE), priorities[i],
            CASE WHEN delays[i] > 0 THEN now() + delays[i] * interval '1 ms' ELSE '-infinity' END,
            accounts[i], destinations[i], were_tried[i], now() + lives[i] * interval '1 ms'
        FROM generate_subscripts(ids, 1) i;
    END IF;
END $$;
