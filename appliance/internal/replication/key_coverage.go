package replication

import (
	"sync"
	"time"
)

// keyCoverage tracks whether the WAL of a standalone node has every unexpired idempotency key that
// the database has. If it does, a key need not be looked up in the database.
//
// Every key that the node accepts stays in the WAL until the key expires. The database can have
// other keys only from before one of these events:
//
//   - The process started. The WAL may have been lost, restored or salvaged, and the node may have
//     been part of a cluster.
//   - The TTL was raised. The database applies the new TTL to existing keys, but the WAL does not.
//   - The database server changed, which includes a restore.
//
// All such keys have expired one TTL after the event.
type keyCoverage struct {
	mu       sync.Mutex
	serverID string // see sink.Health.ServerID
	ttl      time.Duration
	since    time.Time // the WAL has every unexpired key that was accepted after this time
}

// isComplete reports whether the WAL has all keys, given the current database server and TTL.
func (c *keyCoverage) isComplete(serverID string, ttl time.Duration) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if serverID != c.serverID || ttl > c.ttl {
		c.since = time.Now()
	}
	c.serverID, c.ttl = serverID, ttl
	return time.Since(c.since) >= ttl
}

// markComplete records that there are no earlier keys whose expiry has to be awaited.
func (c *keyCoverage) markComplete(serverID string, ttl time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.serverID, c.ttl, c.since = serverID, ttl, time.Time{}
}
