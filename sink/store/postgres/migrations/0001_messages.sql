-- Requires format version 1.

-- Forebay's schema. Other applications may read these tables, but only Forebay writes to them.
-- The tables are designed for several hundred million messages.

-- A range of IDs is also a range of time, because the first six bytes of an ID are the time of
-- acceptance in milliseconds. The primary key therefore serves two purposes: it makes inserts
-- idempotent, and it is the partition key that lets retention drop whole days.
CREATE TABLE messages (
    id               uuid        NOT NULL,
    seq              bigint      NOT NULL,
    accepted_at      timestamptz NOT NULL,
    stored_at        timestamptz NOT NULL,
    node             integer     NOT NULL,
    test             boolean     NOT NULL,
    test_event       boolean     NOT NULL DEFAULT false,
    derived          boolean     NOT NULL,
    maybe_sent       boolean     NOT NULL DEFAULT false,
    account          text        NOT NULL,
    channel          text        NOT NULL,
    priority         text        NOT NULL,
    status           text        NOT NULL,
    event            uuid,
    type             text,
    recipient        text,
    other_to         text,
    cc_bcc           text,
    suppression_keys text,
    subject          text,
    body             text,
    html             text,
    parts            json,
    client_ref       text,
    metadata         json,
    callback_url     text,
    idempotency_key  text,
    fingerprint      uuid,
    trace_parent     text,
    request_id       text,
    resend_of        uuid,
    text_expires_at  timestamptz,
    send_at          timestamptz,
    ttl_seconds      integer,
    scheduled_at     timestamptz,
    sent_at          timestamptz,
    delivered_at     timestamptz,
    read_at          timestamptz,
    failed_at        timestamptz,
    next_attempt_at  timestamptz,
    hold_reason      text,
    provider_id      text,
    duplicate_of     uuid,
    error            json,
    attempts         json,
    rejected_payload bytea,
    PRIMARY KEY (id)
) PARTITION BY RANGE (id);

COMMENT ON TABLE messages IS
    'Every message that Forebay accepted, partitioned by UTC day. Empty strings are stored as NULL.';
COMMENT ON COLUMN messages.id IS 'A UUIDv7, which sorts by time of acceptance.';
COMMENT ON COLUMN messages.node IS 'The number of the node that accepted the message.';
COMMENT ON COLUMN messages.seq IS
    'The sequence number that the accepting node assigned: gapless, starting at 1. Derived messages have 0.';
COMMENT ON COLUMN messages.test_event IS
    'True for an example event that was sent to test an endpoint. Test events count as usage.';
COMMENT ON COLUMN messages.derived IS
    'True if Forebay generated this message for another message: a status callback, or the delivery of an event '
    'to one endpoint. Derived messages do not count as usage.';
COMMENT ON COLUMN messages.event IS
    'The ID of the event that this message delivers to the endpoint in the recipient column. '
    'The content is stored in the row of the event.';
COMMENT ON COLUMN messages.type IS
    'The event type of a webhook, such as invoice.paid. A row with a type and no recipient is an event.';
COMMENT ON COLUMN messages.status IS 'One of accepted, queued, sending, sent, delivered, read, undelivered, '
    'failed, rejected, canceled, expired, duplicate, suppressed, scheduled or stored.';
COMMENT ON COLUMN messages.maybe_sent IS
    'True if the outcome of an attempt is unknown, or if a crash or a failover may have lost the record of an attempt. '
    'A message with the status canceled, expired or failed may then have been sent.';
COMMENT ON COLUMN messages.other_to IS
    'The To addresses of an email other than the recipient, in lowercase and separated by spaces.';
COMMENT ON COLUMN messages.cc_bcc IS
    'The Cc and Bcc addresses of an email that are not in recipient or other_to, in lowercase and separated by spaces. '
    'If rejected_payload is set, the column also has the recipient, so that an erasure finds the row.';
COMMENT ON COLUMN messages.suppression_keys IS
    'The recipients in the form of suppressions.address, separated by spaces. '
    'The first recipient is omitted if a lookup in the index messages_recipient finds it.';
COMMENT ON COLUMN messages.fingerprint IS
    '128 bits of the SHA-256 hash of the submitted message. Set only if the message has an idempotency key.';
COMMENT ON COLUMN messages.duplicate_of IS 'The ID of the earlier message that has the same idempotency key.';
COMMENT ON COLUMN messages.rejected_payload IS
    'The whole message in its WAL encoding. Set only if the database rejected the content of the message.';
COMMENT ON COLUMN messages.text_expires_at IS
    'When retention sets subject, body, html and parts to NULL. Set only if the content expires before the row.';
COMMENT ON COLUMN messages.account IS
    'The account that submitted the message. Empty if the message was erased; the row then only preserves '
    'the sequence number.';
COMMENT ON COLUMN messages.resend_of IS
    'The ID of the original message or event that this message resends, also after several resends.';

-- The JSON columns use json rather than jsonb, because json accepts every string that a message
-- may contain and is faster to insert.

-- Every secondary index that contains id has a predicate, here and in the deliveries table. A
-- lookup by ID then has only the primary key to choose from, whatever the planner's statistics say.

-- Listing an account's messages selects the rows of a page with an index-only scan of this index.
-- Erased messages have no account.
CREATE INDEX messages_account ON messages (account, id) INCLUDE (channel, status, derived, test) WHERE account <> '';
-- The next two indexes contain the account, so that an account's search never reads the entries of
-- other accounts with the same value. The value comes first, because operators search across
-- accounts.
CREATE INDEX messages_client_ref ON messages (client_ref, account, id) WHERE client_ref IS NOT NULL;
-- The recipient is truncated because it may be a long URL, and a B-tree entry must fit in a third
-- of a page. It is lowercased because people capitalize addresses inconsistently.
CREATE INDEX messages_recipient ON messages (lower(left(recipient, 200)), account, id) WHERE recipient IS NOT NULL;
-- A search for an email address also examines the emails that have several To addresses. The
-- channel is always email; it gives this index a sort order that no other index has.
CREATE INDEX messages_other_to ON messages (channel, account, id) WHERE other_to IS NOT NULL;
-- A new suppression looks up pending messages both in messages_recipient and in this index.
-- The keys have the form ACCOUNT:ADDRESS. The CASE keeps the planner from using another partial
-- index for the lookup. With fastupdate, each lookup would read the newest keys of all accounts.
CREATE INDEX messages_suppression_keys ON messages USING gin (
        string_to_array(account || ':' || replace(suppression_keys, ' ', ' ' || account || ':'), ' '))
    WITH (fastupdate = off)
    WHERE CASE WHEN status IN ('accepted', 'scheduled', 'queued', 'sending') THEN suppression_keys END IS NOT NULL;
-- A bulk resend looks up the earlier resends of each message.
CREATE INDEX messages_resend_of ON messages (resend_of) WHERE resend_of IS NOT NULL;
CREATE INDEX messages_cc_bcc ON messages (id) WHERE cc_bcc IS NOT NULL;
-- Most messages succeed, so these partial indexes stay small. Pending messages are searched by
-- account. Unsuccessful messages are searched both by account and across accounts.
CREATE INDEX messages_pending ON messages (account, id) WHERE status IN ('accepted', 'scheduled', 'queued', 'sending');
CREATE INDEX messages_unsuccessful_by_account ON messages (account, status, id)
    WHERE status IN ('undelivered', 'failed', 'rejected', 'canceled', 'expired', 'duplicate', 'suppressed');
CREATE INDEX messages_unsuccessful ON messages (status, id)
    WHERE status IN ('undelivered', 'failed', 'rejected', 'canceled', 'expired', 'duplicate', 'suppressed');
-- Operators list scheduled messages across accounts. Queued messages are left out, because nearly
-- every message is queued for a moment; a list of those messages follows the deliveries table.
CREATE INDEX messages_scheduled_or_sending ON messages (status, id) WHERE status IN ('accepted', 'scheduled', 'sending');
-- Verification (`forebay verify`) checks which sequence numbers exist with an index-only scan of
-- this index. It reads table rows only for messages that have no final status yet.
CREATE INDEX messages_seq ON messages (node, seq) WHERE seq > 0;
-- This index serves retention and applications that poll the table for new rows. A BRIN index
-- costs almost nothing here, because rows are inserted in stored_at order.
CREATE INDEX messages_stored_at ON messages USING brin (stored_at);
-- Delivery reports identify a message by the provider's ID. The ID is truncated because the
-- provider controls its length.
CREATE INDEX messages_provider_id ON messages (left(provider_id, 200)) WHERE provider_id IS NOT NULL;
CREATE INDEX messages_text_expires_at ON messages (text_expires_at) WHERE text_expires_at IS NOT NULL;
-- This index holds the messages that still await a delivery report. A message leaves the index when
-- its report arrives or Forebay stops waiting. Only WhatsApp messages await reports.
CREATE INDEX messages_sent_at ON messages (sent_at) WHERE status = 'sent' AND error IS NULL AND channel = 'whatsapp';

-- The delivery queue has one row for each message that still has to be sent. A row is inserted,
-- updated and deleted in the same transaction that changes its message.
CREATE TABLE deliveries (
    id          uuid        NOT NULL PRIMARY KEY,
    queue       integer     NOT NULL,
    priority    smallint    NOT NULL,
    due_at      timestamptz NOT NULL,
    account     text        COLLATE "C" NOT NULL,
    destination text        COLLATE "C" NOT NULL,
    attempted   boolean     NOT NULL,
    expires_at  timestamptz,
    eligible_at timestamptz NOT NULL DEFAULT now()
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 50000, autovacuum_vacuum_cost_delay = 0);
-- The dispatcher reads deliveries in the order of this index: the ready deliveries of one account
-- and destination are adjacent and sorted by ID. Retries are kept apart from first attempts,
-- because retries may have to wait while first attempts proceed.
CREATE INDEX deliveries_order ON deliveries (queue, priority, account, destination, attempted, id) WHERE due_at = '-infinity';
-- This index finds the deferred deliveries of one account or destination, which deliveries_due_at
-- sorts by due time. A message that succeeds at its first attempt never enters the index. The
-- predicate is spelled differently from due_at > '-infinity', so that the planner cannot choose
-- this index for the statements that look for due deliveries.
CREATE INDEX deliveries_deferred ON deliveries (queue, account, destination, attempted, id) WHERE isfinite(due_at);
CREATE INDEX deliveries_expires_at ON deliveries (queue, expires_at) WHERE expires_at IS NOT NULL;
CREATE INDEX deliveries_due_at ON deliveries (queue, due_at) WHERE due_at > '-infinity';
COMMENT ON TABLE deliveries IS 'One row for each message that still has to be sent.';
COMMENT ON COLUMN deliveries.due_at IS 'When the next attempt is due, or -infinity if the message is ready to be sent.';
COMMENT ON COLUMN deliveries.destination IS
    'The target that can be slow or down independently of other targets: a provider, or a webhook receiver.';
COMMENT ON COLUMN deliveries.eligible_at IS 'When the delivery was first due. No attempt starts before this time.';
COMMENT ON COLUMN deliveries.attempted IS 'True if there has been at least one attempt to send the message.';

-- Each delivery belongs to a queue, and only the queue's owner sends it. The owner is one Forebay
-- process, identified by a random ID. It increments heartbeat every few seconds while it runs.
CREATE TABLE queues (
    queue       integer GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
    created_by  integer NOT NULL,
    node        integer NOT NULL,
    data_dir_id text    NOT NULL,
    owner       uuid    NOT NULL,
    heartbeat   bigint  NOT NULL DEFAULT 0,
    timeout_ms  integer NOT NULL,
    server_id   text    NOT NULL DEFAULT '',
    interrupted_at timestamptz NOT NULL DEFAULT '-infinity'
);
COMMENT ON TABLE queues IS 'The delivery queues, and the node that sends the messages of each queue.';
COMMENT ON COLUMN queues.created_by IS 'The number of the node that created the queue.';
COMMENT ON COLUMN queues.node IS 'The number of the node that owns the queue now.';
COMMENT ON COLUMN queues.data_dir_id IS
    'Identifies the data directory of the owning node. A process that starts with that directory reclaims the queue.';
COMMENT ON COLUMN queues.server_id IS
    'The start time of the PostgreSQL server and the OID of the messages table at the last heartbeat. '
    'A restart, a failover or a restore changes them.';
COMMENT ON COLUMN queues.interrupted_at IS
    'The outcomes of attempts before this time may be lost, because an owner crashed or server_id changed. '
    'A delivery whose eligible_at is not later than this time may have been sent.';
COMMENT ON COLUMN queues.timeout_ms IS
    'The longest time that a delivery attempt by the owner can take. '
    '0 means that the owner has stopped and no attempt is in flight.';

-- This single-row table records which cluster owns the database. Nodes of any other cluster have
-- different accounts, and do not modify the database.
CREATE TABLE cluster_owner (
    singleton        boolean     PRIMARY KEY DEFAULT true CHECK (singleton),
    cluster_id       text        NOT NULL,
    host             text        NOT NULL,
    started_at       timestamptz NOT NULL DEFAULT now(),
    released         boolean     NOT NULL DEFAULT false,
    epoch            bigint      NOT NULL DEFAULT 0,
    epoch_written_by text        NOT NULL DEFAULT ''
);
COMMENT ON TABLE cluster_owner IS 'The Forebay cluster that owns this database. The table has at most one row.';
COMMENT ON COLUMN cluster_owner.host IS 'The host on which a node of the cluster most recently started.';
COMMENT ON COLUMN cluster_owner.released IS
    'True if the last node of the cluster shut down cleanly. The next cluster that starts may then claim the database.';
COMMENT ON COLUMN cluster_owner.epoch IS
    'A fencing counter that increases while the cluster uses the database. A stale copy of the database has a lower epoch.';
COMMENT ON COLUMN cluster_owner.epoch_written_by IS
    'The start time of the PostgreSQL server and the OID of the messages table when the epoch was written. '
    'A restart or a restore changes them.';

-- The access journal lets a cluster that was restored from a backup find out which changes the
-- restore has undone. Each row holds the latest change to one object, without secrets or URLs.
CREATE TABLE access_changes (
    cluster_id text        COLLATE "C" NOT NULL,
    kind       text        COLLATE "C" NOT NULL,
    object     text        COLLATE "C" NOT NULL,
    account    text        NOT NULL,
    version    bigint      NOT NULL,
    removed    boolean     NOT NULL,
    changed_at timestamptz NOT NULL,
    PRIMARY KEY (cluster_id, kind, object)
);
CREATE INDEX access_changes_removals ON access_changes (cluster_id, account, kind, changed_at) WHERE removed;
COMMENT ON TABLE access_changes IS
    'The latest change to each endpoint, and each revocation of an API key, an operator token or an account.';
COMMENT ON COLUMN access_changes.kind IS 'One of account, endpoint, key or token.';
COMMENT ON COLUMN access_changes.version IS 'The version of an endpoint after the change. 0 for the other kinds.';
COMMENT ON COLUMN access_changes.removed IS 'True if the object was deleted or revoked.';

-- A claim assigns an idempotency key to the first message that used it. The table is not
-- partitioned, because a key must be unique across all days.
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
COMMENT ON TABLE claims IS 'Maps each idempotency key to the message that used it first. Expired rows are deleted.';

-- A provider's delivery report stays here until it is merged into its message. That usually happens
-- immediately. If no message has the report's provider_id yet, the merge happens when that ID is
-- recorded. Reports that remain unmatched for too long are deleted.
CREATE TABLE reports (
    report_id   bigint      GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
    received_at timestamptz NOT NULL DEFAULT now(),
    channel     text        NOT NULL,
    provider_id text,
    message_id  uuid,
    status      text        NOT NULL,
    reported_at timestamptz,
    error       json
);
CREATE INDEX reports_provider_id ON reports (left(provider_id, 200));
CREATE INDEX reports_message_id ON reports (message_id);
CREATE INDEX reports_received_at ON reports (received_at);
COMMENT ON TABLE reports IS 'Delivery reports from providers that have not been merged into their messages yet.';

-- An account's suppression list holds the addresses that the account must not send to. The
-- transaction that inserts a message also checks the list.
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
COMMENT ON TABLE suppression_counts IS
    'The number of addresses on the suppression list of each account, updated in the same transaction as the list.';
COMMENT ON TABLE suppressions IS 'The suppression lists: addresses to which Forebay does not send the messages of an account.';
COMMENT ON COLUMN suppressions.address IS
    'A lowercase email address with its domain in ASCII form, a phone number, or the lowercase ID of a recipient at an HTTP provider.';
COMMENT ON COLUMN suppressions.reason IS
    'One of bounce, complaint, unsubscribe or manual. An unsubscribe entry does not block messages of critical priority.';

-- Usage counts outlive the messages that they count. Each transaction that changes messages appends
-- rows to usage_changes instead of updating usage, so that transactions do not wait for each
-- other's row locks. Once a minute, a background task aggregates those rows into usage.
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
    change_id bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
    account   text   NOT NULL,
    day       date   NOT NULL,
    channel   text   NOT NULL,
    status    text   NOT NULL,
    count     bigint NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, autovacuum_vacuum_cost_delay = 0);
CREATE INDEX usage_changes_account ON usage_changes (account, day);
COMMENT ON TABLE usage IS
    'Message counts by account, day, channel and status, excluding test messages and derived messages. '
    'The counts lag by up to a minute; add usage_changes to get current values.';
COMMENT ON TABLE usage_changes IS 'Changes to the message counts that have not been aggregated into the usage table yet.';

-- This table records the sequence numbers of the messages in dropped partitions, for two reasons.
-- Verification must not report those messages as missing. And a WAL, a WAL replica or a WAL backup
-- that comes back after the retention period must not insert them again.
CREATE TABLE dropped_seq_ranges (
    node           integer NOT NULL,
    id_upper_bound uuid    NOT NULL,
    first_seq      bigint  NOT NULL,
    last_seq       bigint  NOT NULL,
    PRIMARY KEY (node, id_upper_bound, first_seq)
);
COMMENT ON TABLE dropped_seq_ranges IS
    'The sequence numbers of the messages in partitions that retention dropped, as contiguous, inclusive ranges.';
COMMENT ON COLUMN dropped_seq_ranges.id_upper_bound IS 'The exclusive upper bound of the message IDs in the dropped partition.';

-- Nearly every transaction ends with the two inserts below. For a few rows, parsing and planning
-- them costs more than executing them. PostgreSQL caches the query plans of a procedure, even
-- behind a connection pooler that rules out prepared statements. Add a statement to this procedure
-- only if its best plan depends neither on table sizes nor on the arguments.
--
-- The arrays are read by subscript. With unnest, a custom plan for the actual arguments would look
-- cheaper than the generic plan, and PostgreSQL would plan the statements again on every call.
CREATE PROCEDURE insert_usage_and_deliveries(
    usage_accounts text[], days date[], channels text[], statuses text[], counts bigint[],
    target_queue integer, queue_owner uuid, ids uuid[], priorities integer[], delays_ms bigint[],
    accounts text[], destinations text[], attempted_flags boolean[], ttls_ms bigint[])
LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO usage_changes (account, day, channel, status, count)
    SELECT usage_accounts[i], days[i], channels[i], statuses[i], counts[i] FROM generate_subscripts(counts, 1) i;

    -- If queue_owner no longer owns target_queue, the subquery returns NULL and the insert violates
    -- the NOT NULL constraint on deliveries.queue. FOR KEY SHARE makes a takeover of the queue wait
    -- until the caller's transaction ends. A NULL in ttls_ms means that the delivery never expires.
    IF cardinality(ids) > 0 THEN
        INSERT INTO deliveries (id, queue, priority, due_at, account, destination, attempted, expires_at, eligible_at)
        SELECT ids[i], (SELECT queue FROM queues WHERE queue = target_queue AND owner = queue_owner FOR KEY SHARE), priorities[i],
            CASE WHEN delays_ms[i] > 0 THEN now() + delays_ms[i] * interval '1 ms' ELSE '-infinity' END,
            accounts[i], destinations[i], attempted_flags[i], now() + ttls_ms[i] * interval '1 ms',
            now() + delays_ms[i] * interval '1 ms'
        FROM generate_subscripts(ids, 1) i;
    END IF;
END $$;
