-- Requires format version 3.

ALTER TABLE messages ADD COLUMN pricing json;
COMMENT ON COLUMN messages.pricing IS
    'For a WhatsApp message, the fields billable, category and type of the pricing that Meta has reported.';
