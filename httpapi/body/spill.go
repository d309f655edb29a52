package body

import (
	"os"
	"sync"

	"forebay/raftstate/fairshare"
	"forebay/wal/disk"
)

const (
	maxSpilled = 4 << 30 // bytes in all files
	slotSize   = 1 << 20 // more than the largest body
)

// Spill is the disk space, shared by account, for what finds no room in memory: bodies, and answers
// that clients do not read yet. Its files have no names, so they are gone when the process ends.
type Spill struct {
	dir    string
	short  func() bool
	shares fairshare.Pool // bytes

	mu sync.Mutex // guards what follows
	// All bodies are in one file, each in a slot: with a file for each, every connection would need
	// another descriptor.
	bodies *os.File
	unused []int64 // free slots of bodies, by their offsets
	end    int64
}

// NewSpill returns a Spill that makes its files in dir or, if dir is empty, where temporary files
// are. Nothing more is taken while short reports that disk or memory are short.
func NewSpill(dir string, short func() bool) *Spill {
	s := &Spill{dir: dir, short: short}
	s.shares.SetSize(maxSpilled)
	return s
}

func (s *Spill) Size() int64 { return s.shares.Used() }

// take counts the bytes by which a holder's part of a file grows. It reports false if there is no
// room for them.
func (s *Spill) take(holder string, from, to int64) bool {
	return to <= from || !s.short() && s.shares.TryAcquire(holder, to-from)
}

func (s *Spill) create() (*os.File, error) {
	f, err := os.CreateTemp(s.dir, "spilled-")
	if err == nil {
		_ = os.Remove(f.Name())
	}
	return f, err
}

func (s *Spill) slot() (at int64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.bodies == nil {
		if s.bodies, err = s.create(); err != nil {
			return 0, err
		}
	}
	if n := len(s.unused); n > 0 {
		at, s.unused = s.unused[n-1], s.unused[:n-1]
		return at, nil
	}
	s.end += slotSize
	return s.end - slotSize, nil
}

// spilled is the part of a body that is in a file.
type spilled struct {
	at     int64 // the offset of its slot
	size   int64 // 0 while it has no slot
	holder string
}

func (s *Spill) add(b *spilled, holder string, p []byte) (ok bool) {
	to := b.size + int64(len(p))
	b.holder = holder
	if taken := s.take(holder, b.size, to); !taken {
		return false
	}
	if b.size == 0 {
		var err error
		if b.at, err = s.slot(); err != nil {
			s.shares.Release(holder, to)
			return false
		}
	}
	_, err := s.bodies.WriteAt(p, b.at+b.size)
	b.size = to // also after an error, so that remove gives the space back
	return err == nil
}

func (s *Spill) read(b *spilled, p []byte) error {
	_, err := s.bodies.ReadAt(p, b.at)
	return err
}

func (s *Spill) remove(b *spilled) {
	if b.size == 0 {
		return
	}
	disk.PunchHole(s.bodies, b.at, slotSize)
	s.shares.Release(b.holder, b.size)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unused = append(s.unused, b.at)
	b.size = 0
}
