-- Requires format version 3.

ALTER TABLE messages ADD COLUMN fallback uuid, ADD COLUMN fallback_of uuid;
COMMENT ON COLUMN messages.fallback IS 'The ID of the message that is sent if this one does not arrive.';
COMMENT ON COLUMN messages.fallback_of IS
    'For a fallback message, the ID of the message that it was submitted with. A fallback message has seq 0, '
    'and the status canceled if it was not needed.';
