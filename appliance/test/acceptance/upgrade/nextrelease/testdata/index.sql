-- Requires format version PREVIOUS_FORMAT.
CREATE INDEX CONCURRENTLY next_index ON messages (next_column) WHERE next_column IS NOT NULL;
