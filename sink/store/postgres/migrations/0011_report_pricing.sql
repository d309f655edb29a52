-- Requires format version 3.

ALTER TABLE reports ADD COLUMN pricing json;
COMMENT ON COLUMN reports.pricing IS 'The value for messages.pricing, if the report has one.';
