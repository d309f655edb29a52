-- Requires format version 1.

ALTER TABLE messages ADD COLUMN expects_report boolean, ADD COLUMN fallback_provider text;
COMMENT ON COLUMN messages.expects_report IS
    'Whether the provider sends a delivery report for the message. NULL means that only WhatsApp does.';
COMMENT ON COLUMN messages.fallback_provider IS
    'The provider to which the message has moved because its own was unavailable.';
