package body

import (
	"fmt"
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

const heldInMemory = 64 << 10 // how many bytes of answers a batch holds back without a file

// Answers hold the answers to a batch until its client reads them. Most clients send all of a body
// first, and some proxies stop sending the body once an answer begins. So answering begins when the
// body has ended, when the client has asked for it, or when the client seems to wait, as it has
// sent nothing for a while. From then on, reading and sending do not wait for each other.
//
// The newest answers are in memory. What does not fit there goes to a file. One goroutine calls
// Put, and another one Take.
type Answers struct {
	// mu guards what follows. It is held during file access, too, as whoever waits for it needs
	// the file.
	mu       sync.Mutex
	changed  sync.Cond // of mu
	spill    *Spill
	account  string
	file     *os.File // made when it is first needed
	size     int64    // of file
	from, to int64    // the part of file that has not been taken yet
	memory   []byte   // the answers that follow those in file
	begun    bool     // answers may be taken
	waited   bool     // the client has sent nothing for a while, so they may be taken, too
	ended    bool     // there will be no more answers, or nobody will take them any more
	err      error    // why they ended, if not regularly
}

// NewAnswers returns the answers to an account's batch. If begun is set, they may be sent at once.
func NewAnswers(s *Spill, account string, begun bool) *Answers {
	a := &Answers{spill: s, account: account, begun: begun}
	a.changed.L = &a.mu
	return a
}

// Waited says whether the client has sent nothing for so long that it seems to wait for answers.
func (a *Answers) Waited(long bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.waited = long
	a.changed.Broadcast()
}

// Put adds a copy of text. If there is no room, it first waits for the client to read. It reports
// false after End.
func (a *Answers) Put(text []byte) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	for !a.ended && len(a.memory) > 0 && len(a.memory)+len(text) > heldInMemory {
		if stored := a.storeLocked(); stored {
			break
		}
		a.begun = true
		a.changed.Broadcast()
		a.changed.Wait()
	}
	a.memory = append(a.memory, text...)
	a.changed.Broadcast()
	return !a.ended
}

// storeLocked moves what is in memory to the file. It reports false if that is not possible.
func (a *Answers) storeLocked() bool {
	if a.from == a.to {
		a.from, a.to = 0, 0
	}
	end := a.to + int64(len(a.memory))
	if !a.spill.take(a.account, a.size, end) {
		return false
	}
	a.size = max(a.size, end)
	if a.file == nil {
		var err error
		if a.file, err = a.spill.create(); err != nil {
			return false
		}
	}
	if _, err := a.file.WriteAt(a.memory, a.to); err != nil {
		return false
	}
	a.to, a.memory = end, a.memory[:0]
	return true
}

// Take waits for answers that may be sent, and returns some of them. It uses the memory of buffer
// again. If it returns nothing, there are no more answers, and the error says why, unless this is
// the regular end.
func (a *Answers) Take(buffer []byte) ([]byte, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for !a.ended && !a.readyLocked() {
		a.changed.Wait()
	}
	a.begun = true
	defer a.changed.Broadcast()
	if a.from == a.to {
		taken := a.memory
		a.memory = buffer[:0]
		if len(taken) == 0 {
			return nil, a.err
		}
		return taken, nil
	}
	taken := append(buffer[:0], make([]byte, min(a.to-a.from, heldInMemory))...)
	if _, err := a.file.ReadAt(taken, a.from); err != nil {
		return nil, fmt.Errorf("read answers that were held back: %w", err)
	}
	a.from += int64(len(taken))
	return taken, nil
}

// readyLocked reports whether there are answers that may be sent.
func (a *Answers) readyLocked() bool {
	some := len(a.memory) > 0 || a.from < a.to
	return some && (a.begun || a.waited)
}

// End says that there will be no more answers or, with an error, that nobody takes them any more.
// Only the first call counts.
func (a *Answers) End(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.ended {
		a.ended, a.err = true, err
	}
	a.changed.Broadcast()
}

// Close gives back the disk space of the answers. It is called when nobody uses them any more.
func (a *Answers) Close() {
	a.spill.shares.Release(a.account, a.size)
	if a.file != nil {
		_ = a.file.Close() // the file has no name, and is gone with this
	}
}
