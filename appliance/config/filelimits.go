package config

import (
	"fmt"
	"math"

	"golang.org/x/sys/unix"

	"forebay/wal"
	"forebay/wal/badgerfile"
)

// Reserves and minimums for file descriptors and memory mappings. Clients must never exhaust the
// process's descriptor limit, because Badger can silently lose tables when no descriptor is free.
const (
	reservedFileDescriptors = 1024 // for listeners, Raft, pipes and libraries
	// descriptorsForBadgerTables is the number of file descriptors and memory mappings reserved for
	// the embedded store's Badger tables. The store may also use any file descriptors that are left
	// over.
	descriptorsForBadgerTables = 1024
	minConnections             = 16
	mmapsReservedForGoRuntime  = 2048 // memory mappings for the Go runtime's heap and threads
	// reservedForDeliveries is the part of reservedFileDescriptors that deliveries may use. They
	// also get a fifth of the descriptors that nothing else needs.
	reservedForDeliveries = 512
	// A download of attachments needs a socket and a file. reservedFileDescriptors has room for
	// reservedDownloads, and further ones get up to an eighth of the deliveries' descriptors.
	descriptorsPerDownload = 2
	reservedDownloads      = 96
	downloadFileDivisor    = 8
	// Idempotency keys get a twentieth of the remaining descriptors, but at most an eighth of the
	// remaining mappings. Without the embedded store, they also get what connections leave over.
	keyTableFileDivisor, keyTableMappingDivisor = 20, 8
	// connectionsBeforeKeys is the number of remaining descriptors that keys never take from
	// clients, so that a modest limit still allows 10,000 concurrent requests.
	connectionsBeforeKeys = 12_000
)

// FileBudget is the result of Config.FileDescriptorBudget.
type FileBudget struct {
	ClientConnections   int
	DeliveryConnections int // connections to webhook receivers and providers
	Downloads           int // emails whose attachments are being downloaded or wait on disk
	BadgerTables        int // the embedded store's table files
	KeyTables           int // the WAL's table files for idempotency keys
}

// FileDescriptorBudget divides the process's limits on open files and memory mappings between
// connections and table files. It returns the maximum number of each.
// The setting memory.limit may lower the number of connections further. FileDescriptorBudget
// returns an error if the process's limits are too low for a full WAL and a few clients.
func (c Config) FileDescriptorBudget() (b FileBudget, err error) {
	var rlimit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &rlimit); err != nil {
		return b, fmt.Errorf("read open file limit: %w", err)
	}
	return c.divideFileLimit(int(min(rlimit.Max, math.MaxInt32)))
}

func (c Config) divideFileLimit(fileLimit int) (b FileBudget, err error) {
	walTables := int(int64(c.Buffer.MaxDiskBytes) / wal.TableFileSize(int64(c.MemoryBudget().MemTable)))
	neededFiles := reservedFileDescriptors + c.Database.MaxPoolSize + walTables
	// Allow for 12.5% more WAL tables than computed above, because not every table is full.
	neededMappings := mmapsReservedForGoRuntime + walTables + walTables/8
	if c.UsesEmbeddedStore() {
		neededFiles, neededMappings = neededFiles+descriptorsForBadgerTables, neededMappings+descriptorsForBadgerTables
	}

	if badgerfile.MaxMapCount() < neededMappings {
		return b, fmt.Errorf("the process is limited to %d memory mappings but needs %d: "+
			"raise vm.max_map_count (sysctl), or lower buffer.max_disk_bytes",
			badgerfile.MaxMapCount(), neededMappings)
	}
	if fileLimit < neededFiles+minConnections {
		return b, fmt.Errorf("the process is limited to %d open files but needs %d: raise "+
			"LimitNOFILE (ulimit -n), or lower buffer.max_disk_bytes or database.max_pool_size",
			fileLimit, neededFiles+minConnections)
	}

	spareFiles, memory := fileLimit-neededFiles, c.MemoryBudget()
	deliveryFiles := reservedForDeliveries + spareFiles/5
	furtherDownloads := deliveryFiles / downloadFileDivisor / descriptorsPerDownload
	b.Downloads = min(reservedDownloads+furtherDownloads, memory.Downloads)
	downloadFiles := descriptorsPerDownload * max(b.Downloads-reservedDownloads, 0)

	b.DeliveryConnections = min(deliveryFiles-downloadFiles, memory.DeliveryConnections)
	spareFiles -= max(b.DeliveryConnections+downloadFiles-reservedForDeliveries, 0)

	spareMappings := badgerfile.MaxMapCount() - neededMappings
	b.KeyTables = min(spareFiles/keyTableFileDivisor, spareMappings/keyTableMappingDivisor,
		max(spareFiles-connectionsBeforeKeys, 0))
	spareFiles, spareMappings = spareFiles-b.KeyTables, spareMappings-b.KeyTables

	b.ClientConnections = min(spareFiles, memory.MaxConnections)
	leftOver := min(spareFiles-min(b.ClientConnections, c.HTTP.MaxConnections), spareMappings)
	if !c.UsesEmbeddedStore() {
		b.KeyTables += leftOver
	}

	maxTables := descriptorsForBadgerTables + leftOver
	// Lower the limit by an eighth to leave room for compactions, which create new Badger tables
	// before they delete the old ones.
	b.BadgerTables = max(maxTables-maxTables/8, descriptorsForBadgerTables)
	return b, nil
}
