-- Requires format version 1.

ALTER TABLE messages ADD COLUMN expects_report boolean, ADD COLUMN current_provider text;
COMMENT ON COLUMN messages.expects_report IS
    'Whether the provider sends a delivery report for the message. NULL means that only WhatsApp does.';
COMMENT ON COLUMN messages.current_provider IS
    'The fallback provider to which the message has moved, or the HTTP provider that has or may have accepted it.';
