-- Requires format version 1.

-- Scoped entries have their own table, because release 0.2.0 and other readers of the table
-- suppressions take each of its rows to block all messages. It stays empty at format version 1.
CREATE TABLE scoped_suppressions (
    account    text        COLLATE "C" NOT NULL,
    address    text        COLLATE "C" NOT NULL,
    scope      text        COLLATE "C" NOT NULL,
    provider   text        COLLATE "C" NOT NULL,
    reason     text        NOT NULL,
    created_at timestamptz NOT NULL,
    PRIMARY KEY (account, address, scope, provider)
);
-- START finds the entries of all accounts here. With plain columns instead of the expression, the
-- planner could scan the whole primary key for them.
CREATE INDEX scoped_suppressions_stop ON scoped_suppressions ((provider || ' ' || address)) WHERE provider <> '';
COMMENT ON TABLE scoped_suppressions IS 'The entries of the suppression lists that block only some messages to an address.';
COMMENT ON COLUMN scoped_suppressions.scope IS 'One of bulk_email or sms.';
COMMENT ON COLUMN scoped_suppressions.provider IS 'The provider through which the recipient replied STOP, or empty.';
COMMENT ON TABLE suppression_counts IS
    'The number of rows of each account in suppressions and scoped_suppressions, updated in the same transaction.';
