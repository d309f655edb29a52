package sink

import "time"

// Settings has the keys of the section database, which can change while a store runs. Package config
// explains the tags.
type Settings struct {
	// The pool of connections to PostgreSQL. It has fewer than MaxPoolSize if the server has few.
	MaxPoolSize       int           `yaml:"max_pool_size" default:"200" range:"1 10000" change:"live"`
	MinPoolSize       int           `yaml:"min_pool_size" default:"10" range:"0" change:"live"`
	ConnectionTimeout time.Duration `yaml:"connection_timeout" default:"30s" range:"100ms 10m" change:"live"`
	// A call that takes longer than SlowQuery is counted as slow, and logged. 0 means never.
	SlowQuery time.Duration `yaml:"slow_query" default:"200ms" range:"1ms 10m" change:"live"`
	// Retention is how long messages are kept at least. In the embedded store, 0 means for ever.
	Retention time.Duration `yaml:"retention" default:"90d" range:"1h" change:"live"`

	IdempotencyTTL time.Duration `yaml:"-"` // how long a message holds its idempotency key
	AttemptTimeout time.Duration `yaml:"-"` // the longest that a channel's attempt may take

	// The embedded store refuses inserts while its disk has less free than MinFreeBytes, or it has
	// MaxTables tables (0 means any number). Badger keeps each table open and mapped, and silently
	// loses some when the process may open no more files.
	MinFreeBytes uint64 `yaml:"-"`
	MaxTables    int    `yaml:"-"`
}
