package config

import (
	"fmt"
	"math"

	"golang.org/x/sys/unix"

	"forebay/wal"
	"forebay/wal/badgerfile"
)

// These are numbers of open and mapped files. Clients must never use up the process's limit: when
// no descriptor is free, Badger can lose tables without an error.
const (
	reserveFiles = 1024 // for listeners, raft, pipes and libraries
	leastTables  = 1024 // for the embedded store, which also gets the files that clients do not need
	leastClients = 16
	reserveMaps  = 2048 // for the runtime's heap and threads
)

// FileShares divides the process's limits for open and mapped files between clients and the tables
// of the embedded store. Clients get no more connections than memory.limit allows. It returns an
// error if there is not enough for a full log and a few clients.
func (c Config) FileShares() (clients, tables int, err error) {
	var r unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &r); err != nil {
		return 0, 0, fmt.Errorf("read the file limit: %w", err)
	}
	most := int(min(r.Max, math.MaxInt32))
	logTables := int(int64(c.Buffer.MaxDiskBytes) / wal.TableSize(int64(c.Shares().MemTable)))
	needed := reserveFiles + c.Database.MaxPoolSize + logTables
	maps := reserveMaps + logTables + logTables/8 // an eighth is added, because not every table is full
	if c.Embedded() {
		needed, maps = needed+leastTables, maps+leastTables
	}
	if badgerfile.MaxMapCount() < maps {
		return 0, 0, fmt.Errorf("the process may have %d mappings, and needs %d: raise vm.max_map_count (sysctl), "+
			"or lower buffer.max_disk_bytes", badgerfile.MaxMapCount(), maps)
	}
	if most < needed+leastClients {
		return 0, 0, fmt.Errorf("the process may open %d files, and needs %d for itself: raise LimitNOFILE (ulimit -n), "+
			"or lower buffer.max_disk_bytes or database.max_pool_size", most, needed+leastClients)
	}
	clients = min(most-needed, c.Shares().Connections)
	tables = leastTables + min(most-needed-min(clients, c.HTTP.MaxConnections), badgerfile.MaxMapCount()-maps)
	tables = max(tables-tables/8, leastTables) // a compaction creates new tables before it deletes the old ones
	return clients, tables, nil
}
