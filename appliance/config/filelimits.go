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
	reservedFiles    = 1024 // for listeners, raft, pipes and libraries
	minTables        = 1024 // for the embedded store, which also gets the files that clients do not need
	minConnections   = 16
	reservedMappings = 2048 // for the runtime's heap and threads
)

// FileBudget divides the process's limits for open and mapped files between clients and the tables
// of the embedded store. Clients get no more connections than memory.limit allows. It returns an
// error if there is not enough for a full log and a few clients.
func (c Config) FileBudget() (connections, tables int, err error) {
	var rlimit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &rlimit); err != nil {
		return 0, 0, fmt.Errorf("read the file limit: %w", err)
	}
	fileLimit := int(min(rlimit.Max, math.MaxInt32))
	walTables := int(int64(c.Buffer.MaxDiskBytes) / wal.TableSize(int64(c.MemoryBudget().MemTable)))
	neededFiles := reservedFiles + c.Database.MaxPoolSize + walTables
	neededMappings := reservedMappings + walTables + walTables/8 // an eighth is added, because not every table is full
	if c.UsesEmbeddedStore() {
		neededFiles, neededMappings = neededFiles+minTables, neededMappings+minTables
	}
	if badgerfile.MaxMapCount() < neededMappings {
		return 0, 0, fmt.Errorf("the process may have %d mappings, and needs %d: raise vm.max_map_count (sysctl), "+
			"or lower buffer.max_disk_bytes", badgerfile.MaxMapCount(), neededMappings)
	}
	if fileLimit < neededFiles+minConnections {
		return 0, 0, fmt.Errorf("the process may open %d files, and needs %d for itself: raise LimitNOFILE (ulimit -n), "+
			"or lower buffer.max_disk_bytes or database.max_pool_size", fileLimit, neededFiles+minConnections)
	}
	connections = min(fileLimit-neededFiles, c.MemoryBudget().MaxConnections)
	tables = minTables + min(fileLimit-neededFiles-min(connections, c.HTTP.MaxConnections), badgerfile.MaxMapCount()-neededMappings)
	tables = max(tables-tables/8, minTables) // a compaction creates new tables before it deletes the old ones
	return connections, tables, nil
}
