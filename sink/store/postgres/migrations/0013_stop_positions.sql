-- Requires format version 4.

-- A position commits together with the changes that it covers, so a failover or a restore sets both
-- back. A cluster without a row, such as one that has just adopted the database, is at position 0.
CREATE TABLE stop_positions (
    cluster_id text   COLLATE "C" PRIMARY KEY,
    lists      bigint NOT NULL DEFAULT 0,
    messages   bigint NOT NULL DEFAULT 0
);
COMMENT ON TABLE stop_positions IS
    'How far this database has followed a cluster''s journal of cancellations, erasures and opt-outs.';
COMMENT ON COLUMN stop_positions.lists IS 'The suppression lists have all changes up to this position.';
COMMENT ON COLUMN stop_positions.messages IS 'No message is pending that a stop up to this position forbids.';

COMMENT ON TABLE scoped_suppressions IS 'The entries of the suppression lists that have a scope or a provider.';
COMMENT ON COLUMN scoped_suppressions.scope IS 'One of bulk_email or sms, or empty for a STOP on WhatsApp.';
