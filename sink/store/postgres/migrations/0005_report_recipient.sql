-- Requires format version 1.

ALTER TABLE reports ADD COLUMN recipient_number integer NOT NULL DEFAULT 0;
COMMENT ON COLUMN reports.recipient_number IS
    'The element of messages.recipient_states that the report concerns, counted from 1; 0 for the whole message.';
