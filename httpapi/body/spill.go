package body

import (
	"os"
	"sync"

	"forebay/raftstate/fairshare"
	"forebay/wal/disk"
)

const (
	maxTotalSpillBytes = 4 << 30 // total size of all spill files
	// spillBytesPerBody is the space for each request body in SpillSpace.bodyFile. It must exceed
	// the size of the largest allowed body.
	spillBytesPerBody = 1 << 20
)

// SpillSpace manages disk space for data that does not fit in memory: request bodies, and batch
// results that clients have not read yet. Each account gets a fair share of the space. Spill files
// are unlinked as soon as they are created, so they disappear when the process exits.
type SpillSpace struct {
	dir          string
	resourcesLow func() bool
	diskSpace    fairshare.Pool // shares the available disk space fairly, in bytes

	mu sync.Mutex // guards the fields below
	// bodyFile holds all spilled bodies, each in a fixed-size slot. A file per body would need a
	// second file descriptor for every connection.
	bodyFile       *os.File
	freeSlots      []int64 // offsets of the unused slots in bodyFile
	nextSlotOffset int64
}

// NewSpillSpace returns a SpillSpace that creates its files in dir, or in the default temporary
// directory if dir is empty. The SpillSpace accepts no more data while resourcesLow reports that
// disk space or memory is low.
func NewSpillSpace(dir string, resourcesLow func() bool) *SpillSpace {
	s := &SpillSpace{dir: dir, resourcesLow: resourcesLow}
	s.diskSpace.SetSize(maxTotalSpillBytes)
	return s
}

// Size returns the number of bytes of disk space that are currently reserved.
func (s *SpillSpace) Size() int64 { return s.diskSpace.TotalInUse() }

// reserveAdditionalSpace reserves the disk space needed for owner's data to grow from oldSize to
// newSize bytes. It returns false if the space is not available.
func (s *SpillSpace) reserveAdditionalSpace(owner string, oldSize, newSize int64) bool {
	return newSize <= oldSize ||
		(!s.resourcesLow() && s.diskSpace.TryAcquire(owner, newSize-oldSize))
}

func (s *SpillSpace) createTempFile() (*os.File, error) {
	f, err := os.CreateTemp(s.dir, "spilled-")
	if err == nil {
		_ = os.Remove(f.Name())
	}
	return f, err
}

func (s *SpillSpace) allocateSlot() (offset int64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.bodyFile == nil {
		if s.bodyFile, err = s.createTempFile(); err != nil {
			return 0, err
		}
	}
	if n := len(s.freeSlots); n > 0 {
		offset, s.freeSlots = s.freeSlots[n-1], s.freeSlots[:n-1]
		return offset, nil
	}
	s.nextSlotOffset += spillBytesPerBody
	return s.nextSlotOffset - spillBytesPerBody, nil
}

// spilledBody locates the part of a request body that is on disk.
type spilledBody struct {
	offset      int64 // start of the body's slot in SpillSpace.bodyFile
	size        int64 // bytes on disk; 0 until the body has a slot in SpillSpace.bodyFile
	budgetOwner string
}

func (s *SpillSpace) appendBody(b *spilledBody, owner string, p []byte) (ok bool) {
	newSize := b.size + int64(len(p))
	b.budgetOwner = owner
	if reserved := s.reserveAdditionalSpace(owner, b.size, newSize); !reserved {
		return false
	}
	if b.size == 0 {
		var err error
		if b.offset, err = s.allocateSlot(); err != nil {
			s.diskSpace.Release(owner, newSize)
			return false
		}
	}
	_, err := s.bodyFile.WriteAt(p, b.offset+b.size)
	// Update b.size even if the write failed. Space for newSize bytes is already reserved, and
	// removeBody releases only b.size bytes.
	b.size = newSize
	return err == nil
}

func (s *SpillSpace) readBody(b *spilledBody, p []byte) error {
	_, err := s.bodyFile.ReadAt(p, b.offset)
	return err
}

func (s *SpillSpace) removeBody(b *spilledBody) {
	if b.size == 0 {
		return
	}
	disk.PunchHole(s.bodyFile, b.offset, spillBytesPerBody)
	s.diskSpace.Release(b.budgetOwner, b.size)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.freeSlots = append(s.freeSlots, b.offset)
	b.size = 0
}
