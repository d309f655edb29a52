package body

import (
	"os"
	"sync"

	"forebay/raftstate/fairshare"
	"forebay/wal/disk"
)

const (
	maxSpillBytes = 4 << 30 // bytes in all files
	slotSize      = 1 << 20 // more than the largest body
)

// Spill is the disk space, shared by account, for what finds no room in memory: bodies, and answers
// that clients do not read yet. Its files have no names, so they are gone when the process ends.
type Spill struct {
	dir          string
	resourcesLow func() bool
	diskSpace    fairshare.Pool // bytes

	mu sync.Mutex // guards what follows
	// All bodies are in one file, each in a slot: with a file for each, every connection would need
	// another descriptor.
	bodyFile   *os.File
	freeSlots  []int64 // free slots of bodies, by their offsets
	nextOffset int64
}

// NewSpill returns a Spill that makes its files in dir or, if dir is empty, where temporary files
// are. Nothing more is taken while short reports that disk or memory are short.
func NewSpill(dir string, resourcesLow func() bool) *Spill {
	s := &Spill{dir: dir, resourcesLow: resourcesLow}
	s.diskSpace.SetSize(maxSpillBytes)
	return s
}

func (s *Spill) Size() int64 { return s.diskSpace.Used() }

// reserveGrowth counts the bytes by which a holder's part of a file grows. It reports false if there is no
// room for them.
func (s *Spill) reserveGrowth(owner string, oldSize, newSize int64) bool {
	return newSize <= oldSize || !s.resourcesLow() && s.diskSpace.TryAcquire(owner, newSize-oldSize)
}

func (s *Spill) createTempFile() (*os.File, error) {
	f, err := os.CreateTemp(s.dir, "spilled-")
	if err == nil {
		_ = os.Remove(f.Name())
	}
	return f, err
}

func (s *Spill) allocateSlot() (offset int64, err error) {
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
	s.nextOffset += slotSize
	return s.nextOffset - slotSize, nil
}

// spilledBody is the part of a body that is in a file.
type spilledBody struct {
	offset int64 // the offset of its slot
	size   int64 // 0 while it has no slot
	owner  string
}

func (s *Spill) appendBody(b *spilledBody, owner string, p []byte) (ok bool) {
	newSize := b.size + int64(len(p))
	b.owner = owner
	if reserved := s.reserveGrowth(owner, b.size, newSize); !reserved {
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
	b.size = newSize // also after an error, so that remove gives the space back
	return err == nil
}

func (s *Spill) readBody(b *spilledBody, p []byte) error {
	_, err := s.bodyFile.ReadAt(p, b.offset)
	return err
}

func (s *Spill) removeBody(b *spilledBody) {
	if b.size == 0 {
		return
	}
	disk.PunchHole(s.bodyFile, b.offset, slotSize)
	s.diskSpace.Release(b.owner, b.size)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.freeSlots = append(s.freeSlots, b.offset)
	b.size = 0
}
