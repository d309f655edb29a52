-- Requires format version NEXT_FORMAT.
DROP PROCEDURE insert_usage_and_deliveries;
