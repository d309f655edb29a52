-- Requires format version 1.

-- This part of the access journal keeps a restore from giving back withdrawn permissions.
CREATE TABLE permissions (
    cluster_id text        COLLATE "C" NOT NULL,
    subject    text        COLLATE "C" NOT NULL,
    value      json        NOT NULL,
    changed_at timestamptz NOT NULL,
    PRIMARY KEY (cluster_id, subject)
);
COMMENT ON TABLE permissions IS
    'The latest settings of each account, plan and platform, without secrets. Only a restore of a node reads them.';
