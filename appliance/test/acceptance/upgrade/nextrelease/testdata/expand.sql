-- Requires format version PREVIOUS_FORMAT.
ALTER TABLE messages ADD COLUMN next_column text, ADD COLUMN next_state text;

-- The simulated release calls a copy of the procedure that every insert needs.
DO $$
BEGIN
    EXECUTE replace(pg_get_functiondef('insert_usage_and_deliveries'::regproc),
        'insert_usage_and_deliveries', 'next_procedure');
END $$;
