-- Requires format version 1.

ALTER TABLE messages ADD COLUMN recipient_states json;
COMMENT ON COLUMN messages.recipient_states IS
    'For an email with several recipients, the address, status and error of each. A recipient with '
    'the status queued shares the status of the message. Addresses are deleted with the content.';
COMMENT ON TABLE usage IS
    'Message counts by account, day, channel and status, excluding test messages and derived messages. '
    'A message with recipient_states counts once for each recipient. '
    'The counts lag by up to a minute; add usage_changes to get current values.';
