//go:build system

package disk_test

import (
	"encoding/binary"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/wal/disk"
)

const (
	recordSize  = 1500 // in bytes; large enough that most syncs write new disk blocks
	mappingSize = 64 << 20
)

// syncResult is the result of one call to syncRecordsUntilError.
type syncResult struct {
	syncedRecordCount    int   // records that msync reported as durable
	confirmedRecordCount int   // synced records that SyncGuard.CheckWritable also confirmed
	err                  error // the error that stopped the loop
}

// syncRecordsUntilError writes and syncs one record after another through the memory mapping m, as
// Badger does. It closes thresholdReached after recordThreshold syncs have succeeded and passed the
// guard's check.
func syncRecordsUntilError(
	m []byte, guard *disk.SyncGuard, recordThreshold int, thresholdReached chan<- struct{},
) (r syncResult) {
	for i := 1; i*recordSize < len(m); i++ {
		binary.LittleEndian.PutUint64(m[(i-1)*recordSize:], uint64(i))
		if r.err = unix.Msync(m, unix.MS_SYNC); r.err != nil {
			return r
		}
		r.syncedRecordCount = i
		if r.err = guard.CheckWritable(); r.err != nil {
			return r
		}
		r.confirmedRecordCount = i
		if i == recordThreshold {
			close(thresholdReached)
		}
	}
	return r
}

// countIntactRecords returns the number of consecutive intact records in the file.
func countIntactRecords(t *testing.T, path string) (n int) {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for (n+1)*recordSize < len(data) && binary.LittleEndian.Uint64(data[n*recordSize:]) == uint64(n+1) {
		n++
	}
	return n
}

// runFailureRound injects a disk failure while a goroutine is writing and syncing records. It
// returns how many records the syncs reported as durable (in a syncResult), and how many records
// actually exist after a remount.
func runFailureRound(
	t *testing.T, device *appliancetest.DiskImage, injectFailure func(*appliancetest.DiskImage), failAfter int,
) (r syncResult, survivingRecords int) {
	t.Helper()
	path := filepath.Join(device.Path, "log")
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := f.Truncate(mappingSize); err != nil {
		t.Fatal(err)
	}
	if err := f.Sync(); err != nil {
		t.Fatal(err)
	}
	guard, err := disk.OpenSyncGuard(path)
	if err != nil {
		t.Fatal(err)
	}
	m, err := unix.Mmap(int(f.Fd()), 0, mappingSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		t.Fatal(err)
	}
	done, thresholdReached := make(chan syncResult), make(chan struct{})
	go func() { done <- syncRecordsUntilError(m, guard, failAfter, thresholdReached) }()
	<-thresholdReached
	injectFailure(device)
	r = <-done
	if err := guard.CheckWritable(); err == nil {
		t.Error("CheckWritable succeeded on a failed file system")
	}
	if err := unix.Munmap(m); err != nil {
		t.Fatal(err)
	}
	if err := guard.Close(); err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	device.Remount()
	survivingRecords = countIntactRecords(t, path)
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	return r, survivingRecords
}

// TestSyncGuardNeverConfirmsLostData injects each kind of file system failure. Every record for
// which both msync and SyncGuard.CheckWritable succeeded must survive. For comparison, the test
// logs how often msync reported success for data that was lost. That count is 0 on a kernel whose
// msync reports these failures correctly.
func TestSyncGuardNeverConfirmsLostData(t *testing.T) {
	t.Parallel()
	testenv.RequireRoot(t)
	rnd := rand.New(rand.NewPCG(testenv.Seed(t), 0))
	for name, injectFailure := range map[string]func(*appliancetest.DiskImage){
		"power cut":     (*appliancetest.DiskImage).CutPower,
		"journal abort": (*appliancetest.DiskImage).AbortJournal,
	} {
		t.Run(name, func(t *testing.T) {
			device := appliancetest.NewDiskImage(t, 128)
			falseSuccesses, rounds := 0, 0
			for ; rounds < 40 && falseSuccesses < 2; rounds++ {
				r, survivingRecords := runFailureRound(t, device, injectFailure, 20+rnd.IntN(100))
				if r.syncedRecordCount == 0 || r.err == nil {
					t.Fatalf("the disk did not fail during the sync loop: %+v", r)
				}
				if r.syncedRecordCount > survivingRecords {
					falseSuccesses++
				}
				if r.confirmedRecordCount > survivingRecords {
					t.Fatalf("round %d: %d records were confirmed, but only %d survived",
						rounds, r.confirmedRecordCount, survivingRecords)
				}
			}
			t.Logf("msync falsely reported success in %d of %d rounds", falseSuccesses, rounds)
		})
	}
}
